"""Write one checkpoint with all ranks together.

`save` shows the steps: compare the ranks' states, divide what is equal among the ranks, write a
file from each, and complete the checkpoint by its manifest.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import xxhash

from hpc_dl.checkpoint.coordination import Ranks
from hpc_dl.checkpoint.device_state import DeviceTensor, to_host
from hpc_dl.checkpoint.division import Division
from hpc_dl.checkpoint.files import digest_of
from hpc_dl.checkpoint.manifest import FileRecord, Manifest
from hpc_dl.checkpoint.packs import SMALL_SHARD, write_shards
from hpc_dl.checkpoint.planner import Planner
from hpc_dl.checkpoint.shards import Assignment, encode_shard, pieces_to_write, write_shard
from hpc_dl.checkpoint.store import Store
from hpc_dl.checkpoint.tensors import Array, bytes_of
from hpc_dl.checkpoint.tree import Flat
from hpc_dl.comm.protocol import FEW_RANKS
from hpc_dl.errors import CheckpointError
from hpc_dl.observe.divergence import Divergence


class Saved(NamedTuple):
    """A complete checkpoint, and the files that this rank wrote."""

    step: int
    folder: Path
    own: Sequence[FileRecord]
    divergence: Divergence | None = None
    """Set if the parameters of any rank are not finite."""


def save(
    step: int,
    state: Callable[[], Flat],
    store: Store,
    ranks: Ranks,
    facts: Mapping[str, Any],
    attempt: int = 0,
    planner: Planner | None = None,
) -> Saved:
    """Write one checkpoint. All ranks call it.

    Tensors that are equal, bit for bit, on all ranks are written once, each rank writing a part.

    Args:
        step: training steps that are complete.
        state: returns this rank's, in memory that does not change meanwhile. If it raises an error,
            all ranks fail.
        store: the folder of checkpoints that all ranks see.
        ranks: those that save together.
        facts: what the manifest says of the run.
        attempt: the number of the save; 0: the next one.
        planner: that of the previous save with these ranks, whose plan may still be valid.

    Raises:
        CheckpointError: on all ranks, if it failed on any. What was there before is untouched.
    """
    share, begun = divide_state(state, ranks, lambda: str(store.begin(step, attempt)), planner)
    folder = Path(begun)
    # Ranks that cannot send messages would have to all-gather the shards.
    packs = ranks.size > FEW_RANKS and ranks.concurrent

    def describe(files: Sequence[FileRecord], offsets: Sequence[int | None]) -> Manifest:
        return share.manifest(step, files, facts, offsets)

    return write_checkpoint(
        step, folder, store, ranks, lambda: share.write(folder, ranks, packs), describe
    )


class RankShare(NamedTuple):
    """The part of a state that one rank writes."""

    state: Flat
    """The whole state of this rank."""
    assignment: Assignment
    division: Division | None
    """On rank 0, which rank writes which piece."""

    def write(self, folder: Path, ranks: Ranks, packs: bool = False) -> FileRecord | bytes:
        """Write this rank's shard; with ``packs``, return a small one instead."""
        pieces = pieces_to_write(self.state, self.assignment)
        arrays = to_host(pieces, self.state.tensors)
        if packs and sum(piece.nbytes for piece in pieces.values()) < SMALL_SHARD:
            return encode_shard(self.state.structure, arrays)
        return write_shard(folder, ranks.rank, ranks.size, self.state.structure, arrays)

    def manifest(
        self,
        step: int,
        files: Sequence[FileRecord],
        facts: Mapping[str, Any],
        offsets: Sequence[int | None] = (),
    ) -> Manifest:
        """On rank 0, return the manifest for the shards of all ranks."""
        assert self.division is not None
        equal, divided, union = self.division
        packed = tuple(offsets) if any(offset is not None for offset in offsets) else ()
        return Manifest(
            step,
            len(files),
            tuple(files),
            equal,
            facts,
            divided=divided,
            union=union,
            offsets=packed,
        )


def divide_state(
    state: Callable[[], Flat],
    ranks: Ranks,
    begin: Callable[[], str] = str,
    planner: Planner | None = None,
) -> tuple[RankShare, str]:
    """Return what this rank writes, and the result of ``begin``; see `Planner.plan`."""
    assignment, division, begun = (planner or Planner()).plan(state, digest, ranks, begin)
    return RankShare(state(), assignment, division), begun


def write_checkpoint(
    step: int,
    folder: Path,
    store: Store,
    ranks: Ranks,
    write: Callable[[], FileRecord | bytes],
    describe: Callable[[Sequence[FileRecord], Sequence[int | None]], Manifest],
) -> Saved:
    """Write the files of all ranks and then the manifest; all ranks call it.

    Args:
        step: training steps that are complete.
        folder: what ``store.begin`` has created on rank 0.
        store: the folder of checkpoints that all ranks see.
        ranks: those that save together.
        write: see `write_shards`.
        describe: returns the manifest for the shards of all ranks and their offsets; called on
            rank 0.

    Raises:
        CheckpointError: on all ranks, if it failed on any; ``folder`` is removed.
    """

    def commit(files: Sequence[FileRecord], offsets: Sequence[int | None]) -> None:
        store.commit(folder, describe(files, offsets))

    try:
        own = write_shards(f"saving step {step}", folder, ranks, write, commit)
    except CheckpointError:
        if ranks.rank == 0:
            store.discard(folder)
        raise
    return Saved(step, folder, own)


def read_back(saved: Saved) -> None:
    """Read the files that this rank wrote again, and compare their hashes.

    Raises:
        CheckpointError: they differ.
    """
    for own in saved.own:
        if digest_of(saved.folder / own.name) != own[1:]:
            raise CheckpointError(
                f"{saved.folder / own.name} is not what was written a moment ago: the disk "
                "or its server fails. Older checkpoints are kept"
            )


def digest(array: Array | DeviceTensor) -> str:
    """Return a hash of a tensor's bits, type and shape."""
    if isinstance(array, DeviceTensor):
        return array.digest
    data = xxhash.xxh3_128(bytes_of(array))
    data.update(f"{array.dtype} {array.shape}".encode())
    return data.hexdigest()


def common_paths(digests: list[Mapping[str, str]]) -> list[str]:
    """Return the paths, in the order of rank 0, whose tensor is equal on all ranks.

    Saves no longer call it; it remains because it could be imported from earlier releases.
    """
    first, *others = digests
    return [path for path, own in first.items() if all(d.get(path) == own for d in others)]
