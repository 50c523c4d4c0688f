"""Checkpoints on the nodes: what is lost with some of them is rebuilt.

Ranks are threads, and each node is a folder.
"""

import errno
import itertools
import shutil
import sys
import tempfile
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from thread_cluster import Cluster, check, straight

from hpc_dl.checkpoint import Checkpointer, CheckpointError
from hpc_dl.checkpoint.format import shards
from hpc_dl.checkpoint.format.files import disk_error, write_durably
from hpc_dl.checkpoint.format.manifest import FileRecord
from hpc_dl.checkpoint.node_local import nodes as level
from hpc_dl.checkpoint.node_local import redundancy as code
from hpc_dl.checkpoint.node_local import redundancy as rebuild
from hpc_dl.checkpoint.node_local import restore
from hpc_dl.checkpoint.node_local.redundancy import (
    FileAvailability,
    NodeLayout,
    RedundancyScheme,
    divide_into_sets,
    rebuild_files,
    write_parity,
)
from hpc_dl.checkpoint.ranks.coordination import RanksOverCollectives, RanksOverMessages
from hpc_dl.checkpoint.saving import save
from hpc_dl.checkpoint.storage import directory as run_folder
from hpc_dl.comm import Communicator, PointToPoint, run_threads
from hpc_dl.errors import MissingComponentError, OptionError

pytestmark = pytest.mark.system


@pytest.mark.parametrize(
    ("redundancy", "nodes", "lost"),
    [
        ("partner", 2, 1),
        pytest.param("partner", 3, 1, marks=pytest.mark.slow),
        ("xor:set=4", 4, 1),
        ("rs:k=2", 4, 2),
        pytest.param("rs:k=2", 3, 2, marks=pytest.mark.slow),
    ],
)
def test_the_files_of_lost_nodes_are_rebuilt(
    tmp_path: Path, redundancy: str, nodes: int, lost: int, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = Cluster(tmp_path, redundancy)
    steps = 1
    cluster.run(range(nodes), steps)
    for gone in itertools.combinations(range(nodes), lost):
        cluster.lose_shared_checkpoints()
        for node in gone:
            shutil.rmtree(cluster.disk(node))
        check(cluster.run(range(nodes), steps + 1), steps, steps + 1)
        steps += 1
    assert "shared has no checkpoint, so the run resumes" in caplog.text


def files_of(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.glob("hpc_dl-*/step-*/*")}


def test_a_replaced_node_gets_the_files_of_the_lost_one(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, "xor:set=3")
    cluster.run(range(3), 1, per_node=2)
    before = files_of(cluster.disk(1))
    shutil.rmtree(cluster.disk(1))
    check(cluster.run(range(3), 1, per_node=2), 1, 1)
    assert files_of(cluster.disk(1)) == before


@pytest.mark.parametrize("name", ["shard-00002*", "parity-00001", "manifest.json"])
def test_damaged_files_are_rebuilt(
    tmp_path: Path, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = Cluster(tmp_path, "partner")
    cluster.run(range(2), 1, per_node=2)
    cluster.lose_shared_checkpoints()
    (path,) = cluster.disk(1).glob(f"*/step-*/{name}")
    whole = path.read_bytes()
    path.write_bytes(whole[:-1] + bytes([whole[-1] ^ 1]))
    check(cluster.run(range(2), 1, per_node=2), 1, 1)
    assert path.read_bytes() == whole
    assert str(path.parent) in caplog.text


@pytest.mark.parametrize("redundancy", [None, "xor:set=4"])
@pytest.mark.parametrize(
    "nodes", [[3, 1, 0, 2], pytest.param([1, 2, 3, 0], marks=pytest.mark.slow)]
)
def test_nodes_may_come_in_another_order(
    tmp_path: Path, redundancy: str | None, nodes: list[int]
) -> None:
    cluster = Cluster(tmp_path, redundancy)
    cluster.run(range(4), 1)
    cluster.lose_shared_checkpoints()
    check(cluster.run(nodes, 3), 1, 3)


@pytest.mark.parametrize(("nodes", "per_node"), [([2, 0, 1], 1), ([1, 3], 2), ([3, 4, 2, 1, 0], 1)])
def test_another_number_of_ranks_gets_the_states_of_all(
    tmp_path: Path, nodes: list[int], per_node: int
) -> None:
    """Also where lost nodes are not replaced, and where there are new ones."""
    cluster = Cluster(tmp_path, "rs:k=2")
    cluster.run(range(4), 1, per_node=2)
    cluster.lose_shared_checkpoints()
    for start, weights in Cluster(tmp_path).run(nodes, 1, per_node):
        assert start == 1
        np.testing.assert_array_equal(weights.shared, straight(0, 1).shared)
        for rank, state in enumerate(weights.of_ranks):
            np.testing.assert_array_equal(state, straight(rank, 1).own)
        assert len(weights.of_ranks) == 8


def test_one_node_restores_the_checkpoint_of_two(tmp_path: Path) -> None:
    Cluster(tmp_path, "partner").run(range(2), 1)
    Cluster(tmp_path).lose_shared_checkpoints()
    ((start, weights),) = Cluster(tmp_path).run([1], 1)
    assert start == 1
    assert [len(state) for state in weights.of_ranks] == [100, 200]


def test_when_too_much_is_lost_the_shared_folder_is_read(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = Cluster(tmp_path, "xor:set=4")
    cluster.run(range(4), 2)
    for node in (0, 2):
        shutil.rmtree(cluster.disk(node))
    check(cluster.run(range(4), 2), 2, 2)
    assert "more than 1 of the 4 nodes" in caplog.text
    shutil.rmtree(next(cluster.shared.glob("step-000000002*")))
    check(cluster.run(range(4), 1), 1, 1)


def test_a_full_shared_disk_leaves_the_checkpoint_on_the_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = Cluster(tmp_path, "partner")
    cluster.run(range(2), 1)
    write = save.write_durably

    def full(path: Path, chunks: Any) -> Any:
        if path.is_relative_to(cluster.shared) and "shard-00001" in path.name:
            raise disk_error("write", path, OSError(errno.ENOSPC, "No space left on device"))
        return write(path, chunks)

    monkeypatch.setattr(save, "write_durably", full)
    with pytest.raises(CheckpointError, match=r"rank 1 of 2: .*No space left"):
        cluster.run(range(2), 2)
    monkeypatch.undo()
    assert len(list(cluster.shared.glob("step-*"))) == 1
    shutil.rmtree(cluster.disk(0))
    check(cluster.run(range(2), 3), 2, 3)


@pytest.mark.parametrize("module", [shards, rebuild])
def test_with_full_nodes_a_save_goes_to_the_shared_disk(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    module: Any,
) -> None:
    cluster = Cluster(tmp_path, "rs:k=2")
    name = "write_tensors" if module is shards else "write_durably"
    write = getattr(module, name)

    def full(path: Path, *rest: Any) -> Any:
        if path.is_relative_to(cluster.disk(2)):
            raise disk_error("write", path, OSError(errno.ENOSPC, "No space left on device"))
        return write(path, *rest)

    monkeypatch.setattr(module, name, full)
    cluster.run(range(3), 1)
    assert "No space left" in caplog.text
    assert "Step 1 is saved only to" in caplog.text
    assert not any(files_of(cluster.disk(node)) for node in range(3))
    check(cluster.run(range(3), 2), 1, 2)


@pytest.mark.parametrize(("module", "name"), [(restore, "make_folder"), (rebuild, "write_durably")])
def test_a_full_node_that_cannot_rebuild_files_does_not_block_the_others(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    module: Any,
    name: str,
) -> None:
    cluster = Cluster(tmp_path, "xor:set=3")
    cluster.run(range(3), 1)
    shutil.rmtree(cluster.disk(1))

    def full(path: Path, *rest: Any) -> Any:
        raise disk_error("write", path, OSError(errno.ENOSPC, "No space left on device"))

    monkeypatch.setattr(module, name, full)
    check(cluster.run(range(3), 1), 1, 1)
    assert "rebuilding shard-00001-of-00003.safetensors failed" in caplog.text


def test_saves_with_the_same_number_are_distinguished(tmp_path: Path) -> None:
    """Nodes that missed a restart still have their old files."""
    cluster = Cluster(tmp_path)
    cluster.run([0, 1], 2)
    shutil.rmtree(next(cluster.shared.glob("step-000000002*")))
    check(cluster.run([2, 3], 2), 1, 2)
    assert {p.parent.name for p in tmp_path.glob("node*/*/step*/*")} == {"step-000000002.2"}
    check(cluster.run([0, 3], 3), 2, 3)


@pytest.mark.parametrize("steps", [0, 1])
def test_the_copies_of_a_former_run_with_the_same_path_are_ignored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, steps: int
) -> None:
    cluster = Cluster(tmp_path)
    monkeypatch.setenv("HPC_DL_RUN_DIR", str(tmp_path))
    (tmp_path / "submit.json").write_text('{"run_id": "former"}')
    cluster.run([0], 3)
    shutil.rmtree(cluster.shared)
    (tmp_path / "submit.json").write_text('{"run_id": "new"}')
    cluster.run([1], steps)
    check(cluster.run([0], 4), steps, 4)
    # A run keeps its own copies, and so does one that continues it.
    shutil.rmtree(next(cluster.shared.glob("step-000000004.*")))
    (tmp_path / "submit.json").write_text('{"run_id": "continued"}')
    check(cluster.run([0], 5), 4, 5)
    cluster.lose_shared_checkpoints()
    check(cluster.run([0], 5), 5, 5)


def test_a_node_keeps_one_save_and_its_parity(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, "xor:set=4")
    cluster.run(range(4), 3)
    for node in range(4):
        sizes = {
            name.split("-")[0]: len(data) for name, data in files_of(cluster.disk(node)).items()
        }
        assert set(sizes) == {"shard", "parity", "manifest.json"}
        assert sizes["parity"] == pytest.approx(sizes["shard"] / 3, rel=0.1)


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@given(st.data())
def test_lost_files_of_any_sizes_are_rebuilt(data: st.DataObject) -> None:
    """Tests parity and rebuilding alone, without the rest of a checkpoint."""
    nodes = data.draw(st.integers(2, 6))
    lost = data.draw(st.integers(1, nodes - 1))
    sizes = data.draw(st.lists(st.integers(0, 5 << 19), min_size=nodes, max_size=nodes))
    gone = data.draw(st.permutations(range(nodes)))[:lost]
    with tempfile.TemporaryDirectory() as name:
        run_threads(nodes, lambda comm: _lose(Path(name), comm, sizes, lost, gone))


def _lose(root: Path, comm: Communicator, sizes: list[int], lost: int, gone: Sequence[int]) -> None:
    assert isinstance(comm, PointToPoint)
    ranks, size = RanksOverMessages(comm), comm.size
    folder = root / str(comm.rank)
    folder.mkdir()
    content = np.random.default_rng(comm.rank).bytes(sizes[comm.rank])
    own = FileRecord(f"own-{comm.rank}", *write_durably(folder / f"own-{comm.rank}", [content]))
    files = [FileRecord(*record) for record in ranks.run_on_all_ranks("", lambda: own)]
    layout = NodeLayout(
        [[rank] for rank in range(size)], divide_into_sets(size, RedundancyScheme(size, lost)), lost
    )
    parity = write_parity(folder, files, layout, range(size), ranks)
    layout = layout._replace(
        parity=[FileRecord(*record) for record in ranks.run_on_all_ranks("", lambda: parity)]
    )
    before = {path.name: path.read_bytes() for path in folder.iterdir()}
    if comm.rank in gone:
        shutil.rmtree(folder)
        folder.mkdir()
    readers = {
        r.name: [n] for n in range(size) if n not in gone for r in (files[n], layout.parity[n])
    }
    available = FileAvailability(files, layout, readers)
    for which in (False, True):
        while (found := available.next_lost(range(size), parity=which)) is not None:
            rebuild_files(found, folder, files, layout, ranks)
            available.add(found)
    assert {path.name: path.read_bytes() for path in folder.iterdir()} == before


@pytest.mark.parametrize(
    ("redundancy", "message"),
    [
        ("raid", "unknown redundancy 'raid'; valid: partner, rs, xor"),
        ("xor:k=2", "unknown option 'k' for redundancy 'xor'; valid options: set"),
        ("xor:set=1", "set must be an integer from 2 to 128"),
        ("rs:k=0", "k must be an integer from 1 to 128"),
        ("rs:k=two", "k must be an integer"),
        ("rs:k=4,set=4", "can lose at most 3"),
        ("rs:k=3", "needs at least 4 nodes, but this job has 2"),
    ],
)
def test_invalid_redundancy_is_refused(tmp_path: Path, redundancy: str, message: str) -> None:
    with pytest.raises(OptionError, match=message):
        Cluster(tmp_path, redundancy).run(range(2), 1)


def test_one_node_cannot_repair_itself(tmp_path: Path) -> None:
    with pytest.raises(OptionError, match="needs at least 2 nodes, but this job has 1"):
        Cluster(tmp_path, "partner").run([0], 1, per_node=2)


def test_redundancy_needs_a_node_local_folder(tmp_path: Path) -> None:
    with pytest.raises(OptionError, match="node_local"):
        Checkpointer(tmp_path, redundancy="partner")


def test_a_folder_that_hosts_share_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(level.socket, "gethostname", lambda: threading.current_thread().name)
    with pytest.raises(OptionError, match="is shared by the hosts"):
        Cluster(tmp_path).run([0], 1, per_node=2)


def test_a_missing_library_is_an_error_that_names_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = Cluster(tmp_path, "rs:k=2")
    cluster.run(range(3), 1)
    code._coders.cache_clear()
    monkeypatch.setitem(sys.modules, "zfec", None)
    with pytest.raises(MissingComponentError, match=r"hpc_dl\[reed-solomon\]"):
        cluster.run(range(3), 1)
    shutil.rmtree(cluster.disk(1))
    check(Cluster(tmp_path, "rs:k=1").run(range(3), 2), 1, 2)
    assert "hpc_dl[reed-solomon]" in caplog.text


@pytest.mark.parametrize("redundancy", [None, "partner"])
def test_without_messages_between_ranks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, redundancy: str | None
) -> None:
    monkeypatch.setattr(run_folder, "ranks_of", RanksOverCollectives)
    cluster = Cluster(tmp_path, redundancy)
    if redundancy:
        with pytest.raises(MissingComponentError, match=r"hpc_dl\[mpi\]"):
            cluster.run(range(2), 1)
    else:
        cluster.run(range(2), 1)
        cluster.lose_shared_checkpoints()
        check(cluster.run([1, 0], 2), 1, 2)
