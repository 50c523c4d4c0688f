"""What staging knows of packed data sets: which files come first, and each node's share."""

from collections.abc import Callable
from pathlib import Path

from hpc_dl.errors import DataError
from hpc_dl.launch.staging.agent import STAGED_FROM
from hpc_dl.launch.staging.listing import Listing

#: Returns for a node, and the number of nodes, the ranges of the files that the node needs.
Shares = Callable[[int, int], list[tuple[int, int]]]


def arrange(source: Path, listing: Listing) -> tuple[Listing, Shares | None]:
    """Put the shards of a packed data set last; return other data as it is, without shares.

    Raises:
        DataError: the data set is not complete, or damaged.
    """
    # Only here: they load NumPy, and a job that stages no data need not wait for it.
    from hpc_dl.data.packed.manifest import is_packed, read_manifest
    from hpc_dl.data.packed.shares import home_shards

    if not is_packed(source):
        return listing, None
    manifest = read_manifest(source)
    others = {file.path: file for file in listing.files}
    others.pop(f"{source.name}/{STAGED_FROM}", None)
    try:
        shards = [others.pop(str(Path(source.name, shard.path))) for shard in manifest.shards()]
    except KeyError as error:
        raise DataError(
            f"{source.parent / error.args[0]} is missing; see `hpc-dl data verify`"
        ) from None

    def shares(node: int, nodes: int) -> list[tuple[int, int]]:
        ranges, first = [(0, len(others))], len(others)
        for split in manifest.splits.values():
            home = home_shards([shard.samples for shard in split], node, nodes)
            ranges.append((first + home.start, first + home.stop))
            first += len(split)
        return ranges

    return Listing(listing.folders, [*others.values(), *shards], len(shards)), shares
