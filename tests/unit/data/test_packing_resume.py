"""A pack that is killed, disturbed or repeated gives what an undisturbed one gives."""

import errno
import multiprocessing
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from waiting import wait_until

from hpc_dl.data.packed.manifest import MANIFEST, UNFINISHED, read_manifest
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.packing import destination
from hpc_dl.data.packing import pack as estimate
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.pack import pack
from hpc_dl.data.packing.source import Item, Source, SourcePart
from hpc_dl.data.packing.workers import Workers
from hpc_dl.errors import DataError, OptionError
from unit.data.packing_sources import class_folders, files, json_lines, packed, picture, write

pytestmark = pytest.mark.system


SIZE = 8000


def table(root: Path, rows: int = 3) -> Path:
    return json_lines(root / "a.jsonl", ({"text": "x" * 1500, "label": n % 7} for n in range(rows)))


SOURCES = pytest.mark.parametrize("make", [class_folders, table])


@pytest.fixture
def out(tmp_path: Path) -> Path:
    return tmp_path / "out"


def fill_the_disk(source: Path, out: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pack until the first shard is complete."""
    real = os.write

    def write_or_fail(descriptor: int, content: bytes) -> int:
        if any(out.glob(f"{UNFINISHED}/*.receipt")):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return real(descriptor, content)

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", write_or_fail)
        with pytest.raises(DataError, match=r"No space left.*to resume"):
            packed(source, out, shard_size=SIZE)


@SOURCES
def test_a_pack_resumes_from_each_state_that_a_kill_can_leave(
    make: Callable[[Path, int], Path], tmp_path: Path, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, states = make(tmp_path / "source", 3), []

    def copying_first(real: Callable[..., None]) -> Callable[..., None]:
        def call(*arguments: object, **options: object) -> None:
            states.append(shutil.copytree(out, tmp_path / f"state {len(states)}"))
            real(*arguments, **options)

        return call

    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    with monkeypatch.context() as patch:
        for name in ("rename", "unlink", "rmdir"):
            patch.setattr(os, name, copying_first(getattr(os, name)))
        shards = packed(source, out, shard_size=SIZE).shards()
    assert len(shards) > 1
    assert len(states) > 12
    assert set(files(out)) == {MANIFEST, *(path for s in shards for path in (s.path, s.index))}
    for state in states:
        packed(source, state, shard_size=SIZE)
        assert files(state) == files(out), state


def test_finished_shards_are_kept(tmp_path: Path, out: Path, monkeypatch) -> None:
    source = class_folders(tmp_path / "source", 4)
    fill_the_disk(source, out, monkeypatch)
    with pytest.raises(DataError, match="is not completely packed"):
        read_manifest(out)
    with pytest.raises(OptionError, match="--seed was 0 and is 1"):
        packed(source, out, shard_size=SIZE, seed=1)
    os.link(out / "train-000000.tar", tmp_path / "first")
    packed(source, out, shard_size=SIZE)
    assert (out / "train-000000.tar").samefile(tmp_path / "first")


@SOURCES
def test_a_source_may_change_between_two_tries(
    make: Callable[[Path, int], Path], tmp_path: Path, out: Path, monkeypatch, caplog
) -> None:
    fill_the_disk(make(tmp_path / "source", 6), out, monkeypatch)
    shutil.rmtree(tmp_path / "source")
    source = make(tmp_path / "source", 1)
    packed(source, out, shard_size=SIZE)
    packed(source, tmp_path / "fresh", shard_size=SIZE)
    assert files(out) == files(tmp_path / "fresh")
    assert "the source has changed" in caplog.text


def test_a_source_must_not_change_while_it_is_packed(tmp_path: Path, out: Path) -> None:
    source = class_folders(tmp_path / "source", 2)
    other = picture(5, shape=(3, 3))
    with pytest.raises(DataError, match="changed during packing"):
        pack(source, out, announce=lambda plan: write(source / "cat" / "0.png", other))


def test_two_packs_into_one_folder(tmp_path: Path, out: Path, monkeypatch) -> None:
    monkeypatch.setattr(destination, "LOCK_TIMEOUT", 0)
    source, refused = table(tmp_path), []

    def second(plan: object) -> None:
        with pytest.raises(DataError, match="another pack is writing") as error:
            pack(source, out)
        refused.append(error)

    assert pack(source, out, announce=second).samples() == 3
    assert refused


def test_what_is_there_is_never_overwritten(tmp_path: Path, out: Path) -> None:
    source = class_folders(tmp_path / "source", 1)
    manifest = packed(source, out)
    (tmp_path / "link").symlink_to(source)
    before = files(tmp_path)
    assert packed(source, out) == manifest
    for target, options, message in (
        (out, {"seed": 1}, "already holds a packed dataset"),
        (tmp_path / "link" / "out", {}, "is inside the source"),
        (tmp_path, {}, "is not empty"),
        (out / MANIFEST, {}, "is not a directory"),
    ):
        with pytest.raises(OptionError, match=message):
            packed(source, target, **options)
    assert files(tmp_path) == before


def test_sources_without_data(tmp_path: Path) -> None:
    source = tmp_path / "source"
    with pytest.raises(DataError, match="does not exist"):
        pack(source, tmp_path / "out")
    source.mkdir()
    with pytest.raises(DataError, match="is empty"):
        pack(source, tmp_path / "out")
    write(source / "a.mat", "a,b")
    with pytest.raises(DataError, match=r"found 1 \.mat"):
        pack(source, tmp_path / "out")


def test_a_slow_first_sample_does_not_spoil_the_estimate(monkeypatch) -> None:
    clock = [0.0]

    def read() -> Iterator[Item]:
        clock[0] = clock[0] or 100.0  # imports
        for number in range(1, 1001):
            clock[0] += 0.01
            yield Sample("a", {"bin": bytes(512)}), number

    monkeypatch.setattr(estimate, "time", SimpleNamespace(perf_counter=lambda: clock[0]))
    parts = [SourcePart("train", read, 1000, (), "")] * 6
    found = estimate.estimate(Source((), parts, parts_are_shards=True), parts[:3])
    assert (found.samples, found.bytes, found.space) == (6000, 6000 * 1024, 3000 * 1024)
    assert found.processor_seconds == pytest.approx(30)


def test_workers_write_the_same_bytes(tmp_path: Path, out: Path) -> None:
    source, reports = class_folders(tmp_path / "source", 6), []
    packed(source, tmp_path / "alone", shard_size=SIZE)
    pack(
        source,
        out,
        PackOptions(shard_size=SIZE),
        Workers(2, True, lambda *a: reports.append(a[1:])),
    )
    assert files(out) == files(tmp_path / "alone")
    assert reports == sorted(reports)
    assert reports[-1][0] == reports[-1][1] > 0


@pytest.mark.slow
def test_a_lost_worker_is_reported(tmp_path: Path, out: Path) -> None:
    def kill(*progress: object) -> None:
        for child in set(multiprocessing.active_children()) - others:
            child.kill()

    others, source = set(multiprocessing.active_children()), class_folders(tmp_path / "source", 20)
    with pytest.raises(DataError, match="a worker exited with code -9"):
        pack(source, out, PackOptions(shard_size=SIZE), Workers(2, True, kill))
    assert packed(source, out, shard_size=SIZE).samples() == 40


def is_gone(group: int) -> bool:
    """Tell whether all processes of a group have ended."""
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            state, _, own = path.read_text().rpartition(")")[2].split()[:3]
            if int(own) == group and state != "Z":
                return False
    return True


@pytest.mark.slow
@pytest.mark.timeout(1500)
@pytest.mark.parametrize(("make", "count"), [(class_folders, 400), (table, 1000)])
def test_kills_at_random_moments(
    make: Callable[[Path, int], Path], count: int, tmp_path: Path, out: Path
) -> None:
    """25 kills for each source, of all processes or only of the first, some in a resumed pack."""
    source, choose = make(tmp_path / "source", count), random.Random(0)
    expected = packed(source, tmp_path / "undisturbed", shard_size=100_000)
    command = [sys.executable, "-m", "hpc_dl.cli", "data", "pack", str(source), str(out)]
    command += ["--shard-size", "100kB", "--workers", "2"]
    kills = 0
    while kills < 25:
        # Not after a time, which under load would be spent on imports.
        shards, delay = choose.randrange(2 * len(expected.shards())), choose.uniform(0, 0.01)
        shards = shards // 2 if make is class_folders else shards * 3 // 2  # with its parts
        with subprocess.Popen(command, start_new_session=True, stdout=subprocess.DEVNULL) as run:
            while run.poll() is None and written(out) < shards:
                time.sleep(0.002)
            time.sleep(delay)
            if run.poll() is None:
                choose.choice([os.kill, os.killpg])(run.pid, signal.SIGKILL)
        assert run.returncode in (0, -signal.SIGKILL)
        kills += run.returncode != 0
        if run.returncode == 0 or kills == 25 or choose.random() < 0.7:
            packed(source, out, shard_size=100_000)  # at once: workers may still be alive
            assert wait_until(partial(is_gone, run.pid), 60)
            assert files(out) == files(tmp_path / "undisturbed")
            shutil.rmtree(out)


def written(out: Path) -> int:
    """Count the tar files of both stages; -1 before the pack has begun."""
    try:
        return sum(n.endswith(".tar") for f in (out, out / UNFINISHED) for n in os.listdir(f))
    except FileNotFoundError:
        return -1
