"""Staging with real agents on this machine, each with a folder as its disk."""

import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st
from staged import contents, make_data, make_environment, make_packed

from hpc_dl.data import PackedDataset
from hpc_dl.launch.slurm import stage as slurm_stage
from hpc_dl.launch.staging import archive, broadcast
from hpc_dl.launch.staging import nodes as nodes_module
from hpc_dl.launch.staging.agent import StagingAgent
from hpc_dl.launch.staging.broadcast import PIECE_BYTES, BroadcastPeer, FileBroadcast, Trees, cut
from hpc_dl.launch.staging.connection import SECRET, Connection, Listener, connect
from hpc_dl.launch.staging.coordinator import Coordinator
from hpc_dl.launch.staging.disk import Disk, file_system
from hpc_dl.launch.staging.listing import File, StagingListing, list_data
from hpc_dl.launch.staging.nodes import AgentConnections, write_agent
from hpc_dl.launch.staging.wrapper import Copies

pytestmark = pytest.mark.system

TIMEOUT = 120
NAMES = ["a", "b", "c"]
#: An agent on the host "full", whose disk takes the listing and three pieces.
FILLING_AGENT = """
import errno, itertools, os, runpy, socket, sys
real, writes = os.open, itertools.count()
def open_or_fail(path, flags, *rest, **options):
    if flags & os.O_WRONLY and "/parts/" in str(path) and next(writes) > 3:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return real(path, flags, *rest, **options)
os.open, socket.gethostname = open_or_fail, lambda: "full"
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


class Job(NamedTuple):
    """One start of a job."""

    coordinator: Coordinator
    agents: dict[str, "subprocess.Popen[bytes]"]
    lines: list[str]
    copies: Copies


@contextmanager
def started(here: Path, keep: bool = True, names: list[str] = NAMES) -> Iterator[Job]:
    nodes, lines = AgentConnections(names, "127.0.0.1"), list[str]()
    write_agent(here / "agent.pyz")
    command = [here / "agent.pyz", "127.0.0.1", str(nodes.port), "7"]
    agents, copies = {}, Copies(str(here / "data"))
    for name in names:
        (here / name).mkdir(exist_ok=True)
        own = {SECRET: nodes.secret, "SLURMD_NODENAME": name, "HPC_DL_SCRATCH": str(here / name)}
        python = [sys.executable, "-IS", *(["-c", FILLING_AGENT] if name == "full" else [])]
        agents[name] = subprocess.Popen([*python, *command], env=os.environ | own)
    try:
        nodes.wait_for_agents(lambda: True)
        coordinator = Coordinator(nodes, here, copies, lines.append)
        coordinator.claim(names, ended=["5"])
        yield Job(coordinator, agents, lines, copies)
    finally:
        nodes.end(keep)
        for agent in agents.values():
            agent.wait(TIMEOUT)


def folder_of(here: Path, name: str) -> Path:
    return here / name / f"hpc-dl-{os.getuid()}-7"


def copy_of(here: Path, name: str) -> Path:
    return folder_of(here, name) / "data" / "data"


def stage(job: Job, names: list[str] = NAMES) -> str:
    job.coordinator.stage_data(names, len(names), False, lambda: None)
    return "\n".join(job.lines)


def test_the_source_is_read_once_and_again_only_if_it_has_changed(tmp_path: Path) -> None:
    data = make_data(tmp_path / "data", [2 * PIECE_BYTES + 1, 0, *[1000] * 300])
    (data / "empty").mkdir()
    (data / "link").symlink_to("class 1")
    (data / "loop").symlink_to(".")
    (data / "broken").symlink_to("none")
    others = [tmp_path / "a" / f"hpc-dl-{os.getuid()}-{job}" for job in (5, 6)]
    for folder in others:
        folder.mkdir(0o700, parents=True)
    with started(tmp_path) as job:
        said = stage(job)
    assert "8.79 MB copied to 3 nodes" in said
    assert "; 8.79 MB read from the shared file system" in said
    assert "lack 2 broken links, loops or special files" in said
    assert [folder.exists() for folder in others] == [False, True]
    linked = {f"link/{name}": digest for name, digest in contents(data / "class 1").items()}
    assert all(contents(copy_of(tmp_path, name)) == contents(data) | linked for name in NAMES)
    assert (copy_of(tmp_path, "a") / "empty").is_dir()

    (copy_of(tmp_path, "b") / "class 2" / "2.bin").write_bytes(b"by the script")
    with started(tmp_path) as job:
        said = stage(job)
    assert "still on 2 nodes" in said
    assert "1 kB copied to 1 node" in said
    assert "; 0 bytes read" in said
    assert contents(copy_of(tmp_path, "b")) == contents(data) | linked

    changed = data / "class 2" / "2.bin"
    before = changed.stat()
    changed.write_bytes(bytes(1000))
    os.utime(changed, ns=(before.st_atime_ns, before.st_mtime_ns))  # as by `cp -p`
    with started(tmp_path, keep=False) as job:
        assert "still on" not in stage(job)
        assert all(contents(copy_of(tmp_path, name)) == contents(data) | linked for name in NAMES)
    assert not any(folder_of(tmp_path, name).exists() for name in NAMES)


def test_nothing_is_replaced_through_a_link_that_the_script_has_made(tmp_path: Path) -> None:
    data, others = make_data(tmp_path / "data", [10]), make_data(tmp_path / "others", [20])
    before, inside = contents(others), copy_of(tmp_path, "a") / "class 0"
    with started(tmp_path, names=["a"]) as job:
        stage(job, ["a"])
    shutil.rmtree(inside)
    inside.symlink_to(others / "class 0")
    with started(tmp_path, names=["a"]) as job:
        stage(job, ["a"])
    assert contents(others) == before
    assert contents(copy_of(tmp_path, "a")) == contents(data)


def test_an_empty_folder_is_not_taken_for_a_copy_of_the_last_start(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    with started(tmp_path, names=["a"]) as job:
        said = stage(job, ["a"])
    assert said == f"data: read from the shared file system on a: {tmp_path}/data holds no files"


def test_no_environment_goes_to_a_disk_that_runs_no_programs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The Python of a venv would start, as it is a link, but load no compiled module."""
    agent = StagingAgent(Disk("7", {"TMPDIR": str(tmp_path)}), "127.0.0.1", "s")
    agent.rest()
    agent.claim(())
    state = os.statvfs(tmp_path)
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((*state[:8], os.ST_NOEXEC, 0)))
    with pytest.raises(OSError, match=r"is mounted with noexec; .*--set scratch="):
        agent.has_environment("key", 1, 1)


def test_the_cleanup_job_follows_no_link(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is queued before the folders are made, and in /tmp another user may be faster."""
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(slurm_stage, "sbatch", lambda *_: "8")
    own, link = make_data(tmp_path / "it's own", [1]), tmp_path / "link"
    link.symlink_to(make_data(tmp_path / "others", [1]))
    slurm_stage.CleanupJobs(tmp_path, tmp_path, (), print).cover({"a": str(own), "b": str(link)})
    srun = 'srun() { while [[ $1 == -* ]]; do shift; done; "$@"; }; . ./cleanup.sbatch'
    subprocess.run(["bash", "-c", srun], cwd=tmp_path, timeout=TIMEOUT, check=True)
    assert not own.exists()
    assert len(contents(link)) == 1


def test_one_file(tmp_path: Path) -> None:
    (tmp_path / "data").write_text("one")
    with started(tmp_path, names=["a"]) as job:
        stage(job, ["a"])
    assert copy_of(tmp_path, "a").read_text() == "one"


@pytest.mark.parametrize("packed", [False, True])
def test_data_can_be_read_while_it_is_copied_and_a_node_is_lost(
    tmp_path: Path, packed: bool
) -> None:
    data = tmp_path / "data"
    make_packed(data, 6, 1000) if packed else make_data(data, [PIECE_BYTES] * 3)
    copy, calls = copy_of(tmp_path, "b"), []

    def ready() -> None:
        calls.append(1)
        if packed:
            assert not list(copy.glob("*.tar"))
            assert PackedDataset(copy).batch(range(24)) == PackedDataset(data).batch(range(24))
        else:
            assert all(path.is_symlink() for path in copy.rglob("*.bin"))
            assert contents(copy) == contents(data)
        job.agents["a"].kill()

    with started(tmp_path) as job:
        job.coordinator.stage_data(NAMES, 3, True, ready)
    assert calls == [1]
    assert any("the rest is read from the shared file system on a: " in line for line in job.lines)
    for name in "bc":
        assert contents(copy_of(tmp_path, name)).items() >= contents(data).items()
        assert not any(path.is_symlink() for path in copy_of(tmp_path, name).rglob("*"))


def test_a_node_whose_disk_hangs_is_left_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "data").write_text("one")

    def ready() -> None:
        os.mkfifo(folder_of(tmp_path, "a") / "parts" / "0")  # opening it blocks
        monkeypatch.setattr(nodes_module, "STALL_TIMEOUT", 0.1)

    with started(tmp_path, names=["a"]) as job:
        job.coordinator.stage_data(["a"], 1, True, ready)
    assert job.lines[-1].endswith(f"the shared file system on a: {nodes_module.LOST}")
    assert copy_of(tmp_path, "a").read_text() == "one"


@pytest.mark.timeout(TIMEOUT)
@pytest.mark.parametrize("background", [False, True])
def test_a_node_whose_disk_fills_reads_the_original(tmp_path: Path, background: bool) -> None:
    data, names = make_data(tmp_path / "data", [PIECE_BYTES + 1] * 3), ["full", "b"]
    copy = copy_of(tmp_path, "full")
    with started(tmp_path, keep=False, names=names) as job:
        job.coordinator.stage_data(names, 2, background, lambda: None)
        said = "\n".join(job.lines)
        assert "read from the shared file system on full: No space left on device" in said
        assert "copied to 1 node" in said
        assert contents(copy_of(tmp_path, "b")) == contents(data)
        assert not any(path.is_symlink() for path in copy_of(tmp_path, "b").rglob("*"))
        assert job.copies.data.pop(socket.gethostname()) == str(copy_of(tmp_path, "b"))
        if background:  # its ranks use the copy already
            assert job.copies.data == {"full": str(copy)}
            assert contents(copy) == contents(data)
            assert sum(path.is_symlink() for path in copy.rglob("*.bin")) >= 2
        else:
            assert not job.copies.data
            assert not contents(folder_of(tmp_path, "full"))
    assert not any(folder_of(tmp_path, name).exists() for name in names)


def test_a_packed_set_that_lacks_a_shard_is_not_staged(tmp_path: Path) -> None:
    (make_packed(tmp_path / "data", 2, 10) / "train-000001.tar").unlink()
    with started(tmp_path, names=["a"]) as job:
        said = stage(job, ["a"])
    assert "data: read from the shared file system on a: " in said
    assert "train-000001.tar is missing" in said


def test_the_archive_of_an_environment_is_cached_until_it_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    prefix, copy = make_environment(tmp_path / "env"), folder_of(tmp_path, "a") / "environment"

    def staged(keep: bool) -> str:
        with started(tmp_path, keep, ["a"]) as job:
            job.coordinator.stage_environment(["a"], prefix, tmp_path / "run")
            assert (copy / "bin" / "where").read_text().count(str(copy)) == 1
        return "\n".join(job.lines)

    assert "packing" in staged(keep=False)
    (prefix / "bin" / "__pycache__").mkdir()  # as by an import
    assert "packing" not in staged(keep=True)
    (prefix / "bin" / "new").touch()
    assert "packing" in staged(keep=True)
    assert (copy / "bin" / "new").exists()
    assert len(list(tmp_path.glob("cache/hpc_dl/environments/env-*"))) == 1


def test_the_partial_archive_of_a_job_on_another_node_is_kept(tmp_path: Path) -> None:
    environment = archive.list_environment(make_environment(tmp_path / "env"))
    path = archive.archive_path(environment, tmp_path)
    active, abandoned = (path.with_name(f"{path.name}.{token}.part") for token in "ab")
    active.touch()
    abandoned.touch()
    os.utime(abandoned, (0, 0))
    archive.pack(environment, path, threading.Event())
    assert [file.exists() for file in (path, active, abandoned)] == [True, True, False]


def test_a_source_that_changes_meanwhile_is_not_copied(tmp_path: Path) -> None:
    data = make_data(tmp_path / "data", [10])
    listing = list_data(data)[0]
    make_data(data, [11])
    where = {"source": tmp_path, "target": tmp_path / "copy", "parts": tmp_path}
    alone = [BroadcastPeer("", 0, [(0, 1)])]
    with pytest.raises(OSError, match=r"0\.bin has changed while it was copied"):
        FileBroadcast("", listing, **where, present=(), peers=alone, node=0, secret="").copy()


@given(st.lists(st.integers(0, 3 * PIECE_BYTES), max_size=20), st.integers(0, 20))
def test_pieces_cover_each_byte_once(sizes: list[int], shards: int) -> None:
    shards = min(shards, len(sizes))
    pieces = cut(StagingListing([], [File("", size, 0, 0, 0) for size in sizes], shards))
    ends: dict[int, int] = {}
    for piece in pieces:
        assert sum(extent.size for extent in piece) <= PIECE_BYTES
        assert len(piece) == 1 or piece[-1].file < len(sizes) - shards
        for extent in piece:
            assert extent.offset == ends.get(extent.file, 0)
            ends[extent.file] = extent.offset + extent.size
    assert ends == dict(enumerate(sizes))


def test_on_1000_nodes_one_reads_a_piece_and_none_serves_more_than_two() -> None:
    trees = Trees(
        [BroadcastPeer("", 0, [(0, 1)] if node % 10 else [(1, 2)]) for node in range(1000)]
    )
    assert trees.ancestors(10, 0, 1) == [0]
    wanting, roots = [node for node in range(1000) if node % 10], set()
    for piece in (0, 901):
        above = {node: trees.ancestors(node, piece, 0) for node in wanting}
        assert max(map(len, above.values())) <= 10
        assert {node for nodes in above.values() for node in nodes} <= set(wanting)
        parents = [nodes[0] for nodes in above.values() if nodes]
        assert max(map(parents.count, parents)) == 2
        (root,) = {nodes[-1] if nodes else node for node, nodes in above.items()}
        roots.add(root)
    assert len(roots) == 2


def test_a_node_that_hangs_is_passed_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(broadcast, "PEER_TIMEOUT", 0.1)
    (tmp_path / "data").write_text("one")
    (tmp_path / "copy").mkdir()
    silent = Listener("127.0.0.1", "s", lambda peer: [peer.receive(), peer.receive()])
    peers = [BroadcastPeer("127.0.0.1", silent.port, [(0, 1)]), BroadcastPeer("", 0, [(0, 1)])]
    where = {"source": tmp_path, "target": tmp_path / "copy", "parts": tmp_path}
    listing = list_data(tmp_path / "data")[0]
    FileBroadcast("", listing, **where, present=(), peers=peers, node=1, secret="s").copy()
    silent.close()
    assert (tmp_path / "copy" / "data").read_text() == "one"


def test_a_variable_extends_the_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes_module, "STALL_TIMEOUT", -1.0)
    nodes, interrupted = AgentConnections(["a"], "127.0.0.1"), []
    nodes.end(keep=True)
    nodes._connections["a"] = SimpleNamespace(interrupt=lambda: interrupted.append(1))
    nodes._heard["a"] = nodes._progressed["a"] = time.monotonic() - 1
    for seconds, count in (("3600", 0), ("", 1)):
        monkeypatch.setenv("HPC_DL_STAGING_TIMEOUT", seconds)
        nodes._lives("a")
        assert len(interrupted) == count


def test_an_invalid_timeout_ends_the_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HPC_DL_STAGING_TIMEOUT", "30m")
    monkeypatch.setenv("HPC_DL_RUN_DIR", str(tmp_path))
    monkeypatch.setenv("HPC_DL_OUTCOME", str(tmp_path / "outcome"))
    assert slurm_stage.main([]) == 2
    assert "TIMEOUT='30m'; use a whole number" in (tmp_path / "outcome").read_text()


def test_only_the_job_is_served() -> None:
    served: list[Connection] = []
    listener = Listener("127.0.0.1", "right", lambda peer: (served.append(peer), peer.send(1)))
    with pytest.raises(ConnectionError):
        connect("127.0.0.1", listener.port, "wrong")
    connection = connect("127.0.0.1", listener.port, "right")
    assert connection.receive() == 1
    connection.close()
    listener.close()
    assert len(served) == 1


def test_a_folder_that_is_not_this_nodes_alone_is_refused(tmp_path: Path) -> None:
    disk = Disk("7", {"TMPDIR": str(tmp_path)})
    disk.folder.symlink_to(tmp_path)
    with pytest.raises(OSError, match="not a directory that only this user"):
        disk.claim(())
    assert not disk.is_claimed
    disk.folder.unlink()
    disk.folder.mkdir(0o700)
    (disk.folder / "node").symlink_to(f"not-{socket.gethostname()}")
    with pytest.raises(OSError, match=r"other nodes have the same .*--set scratch="):
        disk.claim(())
    assert not disk.is_claimed


def test_the_type_of_a_file_system(tmp_path: Path) -> None:
    mounts = tmp_path / "mounts"
    mounts.write_text("a / ext4 rw\nb /our\\040data lustre rw\nc /our\\040data/x tmpfs rw\n")
    kinds = [file_system(Path(p), mounts) for p in ("/our", "/our data/xy", "/our data/x/y")]
    assert kinds == ["ext4", "lustre", "tmpfs"]
