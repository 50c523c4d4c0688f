"""The fuzz targets and their seeds. This module does not need atheris.

The targets only parse: they start no program and contact no host. They recompute checksums, so
that a mutation reaches the code behind them.
"""

import ast
import json
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import click
import numpy as np
import xxhash

from hpc_dl.checkpoint.format.manifest import FileRecord, Manifest, _checksum
from hpc_dl.checkpoint.format.reader import CheckpointFiles, full_boxes
from hpc_dl.checkpoint.format.shards import OWN, encode_shard, shard_name
from hpc_dl.checkpoint.format.tree import flatten
from hpc_dl.checkpoint.node_local.redundancy import parse_scheme
from hpc_dl.checkpoint.store import MANIFEST, Store
from hpc_dl.cli import options
from hpc_dl.cluster.framework_variables import expand_counts, expand_hosts
from hpc_dl.compress.registry import COMPRESSORS
from hpc_dl.compress.registry import make as make_compression
from hpc_dl.data.packed.dataset import PackedDataset
from hpc_dl.data.packed.manifest import read_manifest
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.readers.csv_tables import read_csv
from hpc_dl.data.sampling.batch_split import parse_balance
from hpc_dl.errors import HpcDlError, OptionError
from hpc_dl.launch.driver.hostfile import read_host_list, read_hostfile
from hpc_dl.launch.elastic.slots import parse_limits
from hpc_dl.strategies.registry import STRATEGIES
from hpc_dl.strategies.registry import make as make_strategy

ROOT = Path(__file__).parents[2]
GOLDEN = ROOT / "tests/golden"
#: Separates the parts of an input that consists of several files.
SEPARATOR = b"\n--part--\n"
PACKED_FILES = "packed.json", "train-000000.idx.npy", "train-000000.tar"
#: The errors of a manifest whose checksums cannot be recomputed. It is then used as it is.
MALFORMED = ValueError, TypeError, LookupError, RecursionError
#: Imported here, since atheris instruments only what this module imports.
COMPONENTS = {name: each.find(name) for each in (COMPRESSORS, STRATEGIES) for name in each.names()}


class Target(NamedTuple):
    """A function that parses an input in a scratch directory, and the inputs to start from."""

    parse: Callable[[bytes, Path], None]
    seeds: Callable[[], Iterator[bytes]]


def is_accepted(target: Target, data: bytes, folder: Path) -> bool:
    """Return whether an input is valid. Any exception is a finding."""
    try:
        target.parse(data, folder)
    except HpcDlError as error:
        if target.parse is not specs and str(folder) not in str(error):
            raise  # It does not name the file.
        return False
    return True


def literals(pattern: str, containing: bytes) -> Iterator[bytes]:
    """Yield the strings in some unit tests, which include the files that these tests write."""
    for path in sorted((ROOT / "tests/unit").glob(pattern)):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Constant) and isinstance(value := node.value, str | bytes):
                data = value.encode(errors="replace") if isinstance(value, str) else value
                if containing in data:
                    yield data


def checkpoint(data: bytes, folder: Path) -> None:
    """Read a manifest, followed by the header and the data of each shard."""
    text, *parts = data.split(SEPARATOR)
    pairs = zip(parts[::2], parts[1::2], strict=False)
    shards = [len(header).to_bytes(8, "little") + header + rest for header, rest in pairs]
    with suppress(*MALFORMED):
        stored = json.loads(text)
        del stored["xxh3"]
        for record, shard in zip(stored["files"], shards, strict=False):
            record[1] = record[1] or len(shard)
            record[2] = xxhash.xxh3_128_hexdigest(shard)
        text = json.dumps({**stored, "xxh3": _checksum(stored)}).encode()
    store = Store(folder)
    step = store.folder(1, 1)
    step.mkdir(exist_ok=True)
    (step / MANIFEST).write_bytes(text)
    for rank, shard in enumerate(shards):
        (step / shard_name(rank, len(shards))).write_bytes(shard)
    entry = store.entry(step)
    _ = f"{entry.step:d} {entry.manifest.divergence}"  # Messages show these fields.
    files = CheckpointFiles(step, entry.manifest)
    store.verify(entry, reader=files)
    files.tensors()
    for box in full_boxes([files.union(), *map(files.state, range(entry.manifest.size))]):
        box.tensor.read()
    store.read_ranks(entry)


def checkpoint_input(manifest: Manifest, shards: list[bytes]) -> bytes:
    """Return an input for `checkpoint`, which fills in the sizes that are zero."""
    files = tuple(record._replace(bytes=0) for record in manifest.files)
    parts = [replace(manifest, files=files).encode()]
    for shard in shards:
        end = 8 + int.from_bytes(shard[:8], "little")
        parts += [shard[8:end], shard[end:]]
    return SEPARATOR.join(parts)


def checkpoint_seeds() -> Iterator[bytes]:
    for name in ("sharded_checkpoint_91a63e8", "stored/0.3.0/checkpoints"):
        (entry,) = Store(GOLDEN / name).entries()
        shards = [(entry.folder / record.name).read_bytes() for record in entry.manifest.files]
        yield checkpoint_input(entry.manifest, shards)
        newest = replace(entry.manifest, offsets=(0,) * len(shards))
        yield checkpoint_input(newest, shards)
    values = [2**60, np.inf, b"a", 1j, range(3), {1}, np.int8(1), deque([1], 2), Counter("a")]
    flat = flatten([*values, FileRecord("", 0, ""), np.ones((2, 3), np.complex64).T])
    shard = encode_shard(flat.structure, {OWN + path: x for path, x in flat.tensors.items()})
    facts = {"diverged": {"step": 1, "earliest": 1, "parameter": "w"}}
    yield checkpoint_input(
        Manifest(1, 1, (FileRecord(shard_name(0, 1), 0, ""),), {}, facts), [shard]
    )


def packed(data: bytes, folder: Path) -> None:
    """Read the manifest, the index and the tar file of a packed dataset."""
    text, index, tar, *_ = *data.split(SEPARATOR), b"", b""
    with suppress(*MALFORMED):
        stored = json.loads(text)
        shard = stored["splits"]["train"][0]
        shard["index_checksum"], shard["checksum"] = map(xxhash.xxh3_128_hexdigest, (index, tar))
        text = json.dumps(stored).encode()
    for name, content in zip(PACKED_FILES, (text, index, tar), strict=True):
        (folder / name).write_bytes(content)
    for split in read_manifest(folder).splits:
        dataset = PackedDataset(folder, split)
        numbers = range(min(len(dataset), 4))
        dataset.batch(numbers)
        PackedDataset(folder, split, transform=dict).batch(numbers)


def packed_seeds() -> Iterator[bytes]:
    for folder in sorted(GOLDEN.glob("stored/*/packed")):
        yield SEPARATOR.join((folder / name).read_bytes() for name in PACKED_FILES)


# With the real limit, the fuzzer would spend its time on valid lists of a million hosts.
@mock.patch("hpc_dl.cluster.framework_variables.MAX_HOSTS", 1000)
@mock.patch("hpc_dl.launch.driver.hostfile.MAX_HOSTS", 1000)
def hosts(data: bytes, folder: Path) -> None:
    for parse in (read_host_list, expand_hosts, expand_counts):
        with suppress(OptionError):
            parse(data.decode(errors="surrogateescape"))
    (folder / "hosts").write_bytes(data)
    read_hostfile(folder / "hosts")


def specs(data: bytes, folder: Path) -> None:
    text = data.decode(errors="surrogateescape")
    quantities = options.parse_bandwidth, options.parse_size, options.parse_time
    for parse in (parse_scheme, parse_balance, parse_limits, *quantities):
        with suppress(OptionError, click.BadParameter):
            parse(text)
    is_strategy = text.partition(":")[0] in STRATEGIES.names()
    (make_strategy if is_strategy else make_compression)(text)


def spec_seeds() -> Iterator[bytes]:
    yield from (b"rs:k=2,set=8", b"speed:multiple_of=8", b"2:8", b"100Gb/s", b"2999-12-18T18:30")
    for pattern in ("compress/*.py", "strategies/*.py"):
        for text in literals(pattern, b"="):
            if text.partition(b":")[0].decode() in COMPONENTS:
                yield text
    for name, kind in COMPONENTS.items():
        yield from (f"{name}:{option}=1".encode() for option in kind.__dataclass_fields__)


def csv(data: bytes, folder: Path) -> None:
    (folder / "table.csv").write_bytes(data)
    # The length selects --header, and the small shards split the file into several chunks.
    chosen = PackOptions(header=(None, None, 0, 2)[len(data) % 4], shard_size=400)
    table = read_csv([str(folder / "table.csv")], chosen)
    for chunk in table.chunks:
        list(chunk.read(list(table.found)))


TARGETS = {
    "checkpoint": Target(checkpoint, checkpoint_seeds),
    "packed": Target(packed, packed_seeds),
    "hosts": Target(hosts, partial(literals, "launch/test_hostfile.py", b"")),
    "specs": Target(specs, spec_seeds),
    "csv": Target(csv, partial(literals, "data/test_packing_csv.py", b"\n")),
}
