"""Writing of packed datasets and their shards."""

import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from pathlib import Path

import xxhash

from hpc_dl.core.files import replace_file
from hpc_dl.data.packed.index import encode_index
from hpc_dl.data.packed.manifest import Column, DatasetManifest, Shard, write_manifest
from hpc_dl.data.packed.tar import END, Sample, encode_sample, valid_key

#: Bytes that are written at once: shared file systems are slow with small writes.
_BUFFER = 4 << 20


def shard_name(split: str, number: int) -> str:
    """Return the name of a shard and its index, without their endings."""
    return f"{split}-{number:06d}"


def write_shard(folder: Path, name: str, samples: Iterable[Sample]) -> Shard:
    """Write ``name.tar`` and its index, each atomically.

    Keys are sanitized. A key that equals the previous one gets a number, because WebDataset would
    otherwise merge the two samples.

    Raises:
        DataError: A sample does not fit into a tar file.
        OSError: The files cannot be written.
    """
    offsets, digest = [0], xxhash.xxh3_128()

    def pieces() -> Iterator[bytes]:
        waiting, written, before = list[bytes](), 0, None
        for given, members in samples:
            key = valid_key(given)
            before = key if key != before else valid_key(f"{key}-{len(offsets)}")
            waiting.append(encode_sample(Sample(before, members)))
            offsets.append(offsets[-1] + len(waiting[-1]))
            if offsets[-1] - written >= _BUFFER:
                yield b"".join(waiting)
                waiting, written = [], offsets[-1]
        yield b"".join([*waiting, END])

    def hashed(piece: bytes) -> bytes:
        digest.update(piece)
        return piece

    path, index_path = f"{name}.tar", f"{name}.idx.npy"
    replace_file(folder / path, map(hashed, pieces()))
    index = encode_index(offsets)
    replace_file(folder / index_path, [index])
    return Shard(
        path=path,
        samples=len(offsets) - 1,
        bytes=offsets[-1] + len(END),
        checksum=digest.hexdigest(),
        index=index_path,
        index_bytes=len(index),
        index_checksum=xxhash.xxh3_128_hexdigest(index),
    )


def write_packed(
    folder: str | os.PathLike[str],
    columns: Sequence[Column],
    splits: Mapping[str, Iterable[Sample]],
    shard_samples: int = 10_000,
    details: Mapping[str, object] | None = None,
) -> DatasetManifest:
    """Write samples as a packed dataset, in the given order and in the calling process.

    Args:
        folder: Output directory, created if needed. An existing dataset in it is replaced.
        columns: Column definitions, such as ``Column("label", "class", ("cls",), label=True,
            classes=("cat", "dog"))``.
        splits: The samples of each split, such as ``Sample("0001", {"jpg": content, "cls":
            b"1"})``.
        shard_samples: Number of samples per shard.
        details: Extra metadata for the manifest.

    Raises:
        DataError: A sample cannot be stored in a tar file.
        OSError: The files cannot be written.
    """
    root = Path(folder)
    root.mkdir(parents=True, exist_ok=True)
    written = {}
    for split, samples in splits.items():
        rest = iter(samples)
        written[split] = tuple(
            write_shard(root, shard_name(split, n), chain([first], islice(rest, shard_samples - 1)))
            for n, first in enumerate(rest)
        )
    manifest = DatasetManifest(tuple(columns), written, dict(details or {}))
    write_manifest(root, manifest)
    return manifest
