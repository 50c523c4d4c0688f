"""Compare the files of a packed data set with its manifest."""

from collections.abc import Callable
from pathlib import Path

import xxhash

from hpc_dl.data.packed.manifest import Shard

_CHUNK = 4 << 20


def verify_shard(
    folder: Path, shard: Shard, report: Callable[[int], None] = lambda count: None
) -> list[str]:
    """Return what is wrong with a shard and its index; ``report`` gets the bytes of each read."""
    wrong = []
    for name, size, checksum in (
        (shard.path, shard.bytes, shard.checksum),
        (shard.index, shard.index_bytes, shard.index_checksum),
    ):
        digest, path = xxhash.xxh3_128(), folder / name
        try:
            with open(path, "rb", buffering=0) as file:
                while chunk := file.read(_CHUNK):
                    digest.update(chunk)
                    report(len(chunk))
                found = file.tell()
        except OSError as error:
            wrong.append(f"{path}: cannot be read ({error.strerror})")
            continue
        if found != size:
            wrong.append(f"{path} has {found} bytes instead of {size}")
        elif digest.hexdigest() != checksum:
            wrong.append(f"{path} does not match its checksum")
    return wrong
