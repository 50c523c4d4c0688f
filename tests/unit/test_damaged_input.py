"""Damaged and oversized input gets one of our errors. Most cases are findings of tools/fuzz."""

import gzip
import json
import os
import shutil
from collections.abc import Callable
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
from fuzz import targets
from fuzz.targets import GOLDEN, SEPARATOR, TARGETS, is_accepted

from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.format.files import StorageError
from hpc_dl.checkpoint.format.manifest import FileRecord, Manifest
from hpc_dl.checkpoint.node_local.restore import checkpoints_on_node
from hpc_dl.checkpoint.store import Store
from hpc_dl.cluster.framework_variables import expand_counts, expand_hosts
from hpc_dl.data import PackedDataset
from hpc_dl.data.packed.index import encode_index, verify_shard
from hpc_dl.data.packed.manifest import read_manifest
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.readers.csv_tables import read_csv
from hpc_dl.errors import CheckpointError, HpcDlError, OptionError
from hpc_dl.launch.driver.hostfile import read_host_list, read_hostfile

pytestmark = pytest.mark.system


def short(value: object) -> str:
    return ascii(value)[:30]


def edited(seed: bytes, part: int, path: str, value: Any) -> bytes:
    """Return an input with another value in one of its JSON documents."""
    parts = seed.split(SEPARATOR)
    document = json.loads(parts[part])
    *keys, last = (int(key) if key.isdigit() else key for key in path.split("/"))
    reduce(getitem, keys, document)[last] = value
    parts[part] = json.dumps(document).encode()
    return SEPARATOR.join(parts)


@pytest.mark.parametrize("name", TARGETS)
def test_the_fuzz_targets_accept_their_seeds(name: str, tmp_path: Path) -> None:
    accepted = [is_accepted(TARGETS[name], seed, tmp_path) for seed in TARGETS[name].seeds()]
    # The seeds of text formats include the invalid examples of their tests.
    assert set(accepted) == ({True} if name in ("checkpoint", "packed") else {True, False})


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("step", None),
        ("size", 4.0),
        ("schema", 99),
        ("files/0/0", "\0"),
        ("files/0/0", "\ud800"),
        ("files/0/0", []),
        ("equal", []),
        ("equal/equal/0", "i4,("),
        ("equal/equal/0", "(2,)i4"),
        ("equal/equal/1", [3.0]),
        ("equal/equal/1", [-1, -3]),
        ("equal/equal/1", [3] + [1] * 70),
        ("equal/equal/2/0/1", 0.0),
        ("divided/rows/1/0", 7.0),
        ("offsets", [0.5, 0, 0, 0]),
        ("offsets", [2**63, 0, 0, 0]),
        ("facts", None),
        ("facts/diverged", {}),
        ("facts/diverged", {"step": None, "earliest": 1, "parameter": ""}),
        ("union", {}),
        ("union", {"array": ["x", 9]}),
    ],
    ids=short,
)
def test_a_checkpoint_manifest_with_a_valid_checksum(path: str, value: Any, tmp_path: Path) -> None:
    data = edited(next(targets.checkpoint_seeds()), 0, path, value)
    assert not is_accepted(TARGETS["checkpoint"], data, tmp_path)


@pytest.mark.parametrize(
    "node",
    [{}, {"dict": 1}, {"dict": [[1]]}, {"array": None}, {"float": "00"}, {"complex": [10**400]}],
    ids=short,
)
def test_a_damaged_structure_of_a_state(node: Any, tmp_path: Path) -> None:
    *_, seed = targets.checkpoint_seeds()
    data = edited(seed, 1, "__metadata__/structure", json.dumps(node))
    assert not is_accepted(TARGETS["checkpoint"], data, tmp_path)


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("columns/0/name", []),
        ("columns/0/suffixes/0", {}),
        ("splits/train/0/path", "\0"),
        ("splits/train/0/index", "\ud800"),
        ("splits/train/0/samples", 2**63),
    ],
    ids=short,
)
def test_a_damaged_manifest_of_a_dataset(path: str, value: Any, tmp_path: Path) -> None:
    data = edited(next(targets.packed_seeds()), 0, path, value)
    assert not is_accepted(TARGETS["packed"], data, tmp_path)


def test_a_checkpoint_without_files(tmp_path: Path) -> None:
    assert not is_accepted(TARGETS["checkpoint"], Manifest(1, 0, (), {}).encode(), tmp_path)


def test_a_deeply_nested_manifest_of_a_dataset(tmp_path: Path) -> None:
    assert not is_accepted(TARGETS["packed"], b"[" * 100_000, tmp_path)


@pytest.mark.parametrize("offsets", [[0, 3072, 2**50], [0, 3072, 2**64 - 1], [2**63, 0, 3072]])
def test_an_index_that_leads_out_of_its_shard(offsets: list[int], tmp_path: Path) -> None:
    manifest, _, tar = next(targets.packed_seeds()).split(SEPARATOR)
    data = SEPARATOR.join([manifest, encode_index(offsets), tar])
    assert not is_accepted(TARGETS["packed"], data, tmp_path)


@pytest.mark.parametrize("shape", ["((", "{[]}", f"({2**50},)", f"({2**70},)"])
def test_a_damaged_array_in_a_shard(shape: str, tmp_path: Path) -> None:
    before, mark, after = next(targets.packed_seeds()).rpartition(b"'shape': ")
    data = before + mark + f"{shape}}}".encode().ljust(40) + after[40:]
    assert not is_accepted(TARGETS["packed"], data, tmp_path)


def test_a_lack_of_memory_is_not_taken_for_a_damaged_array(monkeypatch) -> None:
    monkeypatch.setattr(np.lib.format, "read_array", lambda *_, **__: bytearray(2**60))
    with pytest.raises(MemoryError):
        PackedDataset(GOLDEN / "stored/0.3.0/packed")[0]


def test_a_manifest_that_does_not_fit_in_memory() -> None:
    with mock.patch.object(json, "loads", side_effect=MemoryError):
        with pytest.raises(StorageError, match=r"manifest\.json.*not skipped"):
            Store(GOLDEN / "stored/0.3.0/checkpoints").entries()
        with pytest.raises(HpcDlError, match=r"packed\.json"):
            read_manifest(GOLDEN / "stored/0.3.0/packed")


def test_a_lack_of_memory_does_not_hide_a_node_local_checkpoint() -> None:
    level = mock.Mock(store=Store(GOLDEN / "stored/0.3.0/checkpoints"))
    assert checkpoints_on_node(level, 0)
    with mock.patch.object(json, "loads", side_effect=MemoryError), pytest.raises(MemoryError):
        checkpoints_on_node(level, 0)


def test_a_manifest_above_the_limit_is_not_skipped(monkeypatch) -> None:
    monkeypatch.setattr("hpc_dl.checkpoint.format.files.LARGEST_MANIFEST", 100)
    with pytest.raises(StorageError, match=r"manifest\.json.*larger than.*not skipped"):
        Store(GOLDEN / "stored/0.3.0/checkpoints").entries()


@pytest.mark.parametrize("is_local", [False, True])
def test_a_manifest_above_the_limit_is_not_saved(is_local, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("hpc_dl.checkpoint.format.files.LARGEST_MANIFEST", 100_000)
    values = {"w": np.ones(1)}
    local = tmp_path / "local" if is_local else None
    with Checkpointer(tmp_path / "run", keep=1, async_save=False, node_local=local) as checkpoint:
        checkpoint.track(values=values).save(1)
        values["w" * 100_000] = np.ones(1)
        with pytest.raises(CheckpointError, match=r"could not be read back.*100,000"):
            checkpoint.save(2)
        del values["w" * 100_000]
        assert checkpoint.restore() == 1
    assert not list(tmp_path.rglob("step-000000002.*"))


def test_a_manifest_that_the_reader_would_refuse_is_not_saved(tmp_path) -> None:
    store = Store(tmp_path)
    labels = {2: "a", 10: "b"}  # As the strings of JSON, these keys have another order.
    manifest = Manifest(1, 1, (FileRecord("shard", 0, ""),), {}, {"labels": labels})
    with pytest.raises(CheckpointError, match="could not be read back"):
        store.commit(store.begin(1), manifest)
    assert not store.contents().unreadable


def verify_checkpoint(path: Path) -> None:
    store = Store(path.parents[1])
    store.verify(store.entry(path.parent))


def verify_dataset(path: Path) -> None:
    raise HpcDlError(verify_shard(path.parent, read_manifest(path.parent).shards()[0]))


@pytest.mark.parametrize(
    ("pattern", "read"),
    [
        ("checkpoints/*/manifest.json", verify_checkpoint),
        ("checkpoints/*/shard-00001-*", verify_checkpoint),
        ("packed/packed.json", verify_dataset),
        ("packed/*.tar", verify_dataset),
        ("packed/*.npy", lambda path: PackedDataset(path.parent)[0]),
        ("expected.json", read_hostfile),
    ],
)
def test_an_oversized_file(pattern: str, read: Callable[[Path], object], tmp_path: Path) -> None:
    (path,) = shutil.copytree(GOLDEN / "stored/0.3.0", tmp_path / "copy").glob(pattern)
    os.truncate(path, 2**42)  # The file is sparse.
    try:
        with pytest.raises(HpcDlError, match=path.name):
            read(path)
    finally:
        path.unlink()


@pytest.mark.parametrize(
    "text", ["n[a]", "n[]", "n[1,3", "n[3-1]", "n[1-9999999999]", "n" + "[1]" * 2000], ids=short
)
def test_an_invalid_node_list(text: str) -> None:
    with pytest.raises(OptionError, match="host list"):
        expand_hosts(text)


@pytest.mark.parametrize("text", ["1(x99999999999)", "9" * 5000], ids=short)
def test_an_invalid_task_count(text: str) -> None:
    with pytest.raises(OptionError, match="counts"):
        expand_counts(text)


@pytest.mark.parametrize(
    "text",
    ["n[1-600]\n" * 2, "n[1-600]," * 2, "a" + " " * 10**6 + "b", "?" * 10**7],
    ids=short,
)
def test_an_oversized_host_list(text: str, monkeypatch) -> None:
    monkeypatch.setattr("hpc_dl.launch.driver.hostfile.MAX_HOSTS", 1000)
    with pytest.raises(OptionError) as caught:
        read_host_list(text)
    assert len(str(caught.value)) < 1000


@pytest.mark.parametrize("text", [f"topk:ratio={10**400}", "²", "9" * 5000], ids=short)
def test_an_invalid_spec(text: str, tmp_path: Path) -> None:
    assert not is_accepted(TARGETS["specs"], text.encode(), tmp_path)


def test_an_endless_csv_line_is_not_read_to_its_end(tmp_path: Path) -> None:
    # A reader that reached the end would report the truncation instead.
    path = tmp_path / "table.csv.gz"
    path.write_bytes(gzip.compress(b"a,b\n" + b"x" * 30_000_000, 1)[:-100])
    with pytest.raises(HpcDlError, match=r"table\.csv\.gz, line 2 .*--max-sample-size"):
        read_csv([str(path)], PackOptions(max_sample_size=2_000_000))
