"""A folder of checkpoints: its content, and what is removed."""

import errno
import os
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from checkpoints import RANKS, save, state
from hypothesis import given, settings
from hypothesis import strategies as st

from hpc_dl.checkpoint import Checkpointer, load
from hpc_dl.checkpoint.format import files
from hpc_dl.checkpoint.format.manifest import SCHEMA, Manifest
from hpc_dl.checkpoint.format.shards import SMALL, divide
from hpc_dl.checkpoint.format.tree import unflatten
from hpc_dl.checkpoint.store import MANIFEST, Store
from hpc_dl.errors import CheckpointError


def test_each_rank_gets_its_state_back(tmp_path: Path) -> None:
    save(tmp_path, 3)
    store = Store(tmp_path)
    (entry,) = store.entries()
    store.verify(entry)
    assert entry.step == 3
    for rank in range(RANKS):
        np.testing.assert_equal(unflatten(*store.read(entry, rank)), state(3, rank))
    first, second = store.read_ranks(entry)
    assert first.tensors["w"] is second.tensors["w"]
    assert first.tensors["own"] is not second.tensors["own"]
    assert store.read(entry, 0, {"b"}).tensors.keys() == {"b"}
    with pytest.raises(CheckpointError, match=f"ranks 0 to {RANKS - 1} only"):
        store.read(entry, RANKS)


def test_the_newest_is_the_last_that_was_saved(tmp_path: Path) -> None:
    """After a return to an older step, the run resumes from what was saved since."""
    for step in (10, 20, 10, 15):
        save(tmp_path, step, keep=9)
    steps = [(entry.step, entry.attempt) for entry in Store(tmp_path).entries()]
    assert steps == [(15, 4), (10, 3), (20, 2)]
    assert Store(tmp_path).prune(2, spare={20}) == []
    assert [folder.name for folder in Store(tmp_path).prune(2)] == ["step-000000020.2"]


def test_keep_every_keeps_checkpoints_forever(tmp_path: Path) -> None:
    for step in (10, 20, 30, 20, 40, 50):
        save(tmp_path, step, keep=9)
    store = Store(tmp_path)
    assert store.prune(None) == []
    assert [folder.name for folder in store.prune(1, keep_every=20)] == [
        "step-000000030.3",
        "step-000000010.1",
    ]
    assert [entry.step for entry in store.entries()] == [50, 40, 20]


def test_pruning_a_link_leaves_the_checkpoint_that_it_leads_to(tmp_path: Path) -> None:
    original, branch = Store(tmp_path / "original"), Store(tmp_path / "branch")
    save(original.root, 1)
    (entry,) = original.entries()
    branch.root.mkdir()
    (branch.root / entry.folder.name).symlink_to(entry.folder)
    save(branch.root, 2)
    original.verify(original.entry(entry.folder))
    assert list(branch.root.glob("step-*")) == [branch.folder(2, 2)]


def test_a_disk_that_fails_for_a_moment_costs_no_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(tmp_path, 1)
    stat = os.stat

    def fail(path: object, *given: object, **named: object) -> os.stat_result:
        if str(path).endswith(MANIFEST):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return stat(path, *given, **named)

    with monkeypatch.context() as failing:
        failing.setattr("os.stat", fail)
        Store(tmp_path).begin(2)
    assert [entry.step for entry in Store(tmp_path).entries()] == [1]


def test_the_next_save_removes_unfinished_folders_except_running_saves(tmp_path: Path) -> None:
    killed = Store(tmp_path).begin(1)
    (killed / "shard").write_bytes(b"x")
    store = Store(tmp_path)
    running = store.begin(2)
    assert not killed.exists()
    other = store.begin(3)
    store.prune(1)
    assert running.exists()
    store.discard(running)
    assert not running.exists()
    assert store.contents().unfinished == [other]


def test_a_checkpoint_that_has_lost_its_manifest_is_kept_and_named(tmp_path: Path) -> None:
    save(tmp_path, 1)
    lost = Store(tmp_path).folder(1, 1)
    (lost / MANIFEST).unlink()
    shards = set(lost.iterdir())
    with Checkpointer(tmp_path) as checkpoint, pytest.raises(CheckpointError, match="can be read"):
        checkpoint.track(x=np.zeros(1)).restore()
    Store(tmp_path).discard_newest([1])
    for step in (2, 3):
        save(tmp_path, step, keep=1)
    assert set(lost.iterdir()) == shards
    assert "has lost its manifest" in str(Store(tmp_path).contents().unreadable[lost])
    assert Store(tmp_path, is_node_local=True).prune(1) == [lost]


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_text("{")])
@pytest.mark.parametrize("name", [None, "best", "end-of-training"])
def test_load_skips_no_newer_checkpoint(tmp_path: Path, damage, name: str | None) -> None:
    x = np.zeros(1)
    with Checkpointer(tmp_path, async_save=False).track(x=x) as checkpoint:
        for step in (1, 2):
            checkpoint.save(step)
        checkpoint.save(3, name=name)
    store = Store(tmp_path)
    (store.begin(4) / "shard").touch()  # A save in progress is no damage, and nor is an older one.
    damage(store.folder(1, 1) / MANIFEST)
    wanted = "best" if name == "best" else None
    assert load(tmp_path, name=wanted, x=x) == 3
    newest = (store.named(name) if name else store).newest().folder
    damage(newest / MANIFEST)
    with pytest.raises(CheckpointError, match=f"{newest.name}.* its manifest") as raised:
        load(tmp_path, name=wanted, x=x)
    remedy = tmp_path if wanted else str(raised.value).split()[-1]
    assert load(remedy, x=x) == load(tmp_path, step=2, x=x) == 2


def test_a_newer_format_is_an_error_that_names_its_version(tmp_path: Path) -> None:
    save(tmp_path, 1)
    (entry,) = Store(tmp_path).entries()
    newer = replace(entry.manifest, schema=SCHEMA + 1)
    (entry.folder / MANIFEST).write_bytes(newer.encode())
    found = Store(tmp_path).contents()
    assert found.complete == []
    (error,) = found.unreadable.values()
    assert (
        f"hpc_dl {entry.manifest.facts['versions']['hpc_dl']} wrote it in format {SCHEMA + 1}"
        in str(error)
    )
    assert Store(tmp_path).prune(1) == [], "what another version can read is not thrown away"


def test_an_inconsistent_manifest_is_an_error(tmp_path: Path) -> None:
    save(tmp_path, 1)
    (entry,) = Store(tmp_path).entries()
    manifest, record = entry.manifest, entry.manifest.equal["b"]
    lies = [
        replace(manifest, size=9),
        replace(manifest, files=(manifest.files[0]._replace(name="../x"), manifest.files[1])),
        replace(manifest, equal={"b": record._replace(shape=(2**40,))}),
        replace(manifest, equal={"b": record._replace(dtype="O")}),
        replace(manifest, equal={"b": record._replace(pieces=())}),
    ]
    for lie in lies:
        with pytest.raises(CheckpointError, match="is inconsistent"):
            Manifest.decode(lie.encode())


@settings(deadline=None)
@given(
    st.lists(
        st.tuples(st.sampled_from(["f2", "f4", "c16"]), st.integers(0, 4 * SMALL)), max_size=8
    ),
    st.integers(1, 9),
)
def test_ranks_write_nearly_equal_shares(sizes: list[tuple[str, int]], size: int) -> None:
    tensors = {str(i): (np.dtype(kind), (n,)) for i, (kind, n) in enumerate(sizes)}
    shares = [0] * size
    for path, record in divide(tensors, size).items():
        dtype, shape = tensors[path]
        assert sum(piece.elements for piece in record.pieces) == shape[0]
        ends = [piece.first + piece.elements for piece in record.pieces]
        assert [0, *ends][: len(ends)] == [piece.first for piece in record.pieces]
        for piece in record.pieces:
            shares[piece.file] += piece.elements * dtype.itemsize
    total = sum(n * np.dtype(kind).itemsize for kind, n in sizes)
    assert sum(shares) == total
    assert max(shares) <= total / size + SMALL + 16


@pytest.mark.parametrize(
    ("number", "advice"),
    [(errno.ENOSPC, "GB are free"), (errno.EDQUOT, "quota"), (errno.EROFS, "writable directory")],
)
def test_an_error_names_the_next_step(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, number: int, advice: str
) -> None:
    def fail(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr("hpc_dl.checkpoint.format.files.os.write", fail)
    with pytest.raises(CheckpointError, match=advice) as raised:
        files.write_durably(tmp_path / "x", [b"content"])
    assert f"cannot write {tmp_path / 'x'}: {os.strerror(number)}" in str(raised.value)
    assert list(tmp_path.iterdir()) == []
