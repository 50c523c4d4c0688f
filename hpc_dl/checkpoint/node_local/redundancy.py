"""Erasure coding across nodes: redundancy sets, parity files, and rebuilding lost files.

A `RedundancyScheme` says how many nodes form a set, and how many of them may be lost. Each of the S
nodes of a set has S blocks of one length: its own files, one after the other, fill the first S - k,
and the last k are parity, from which other nodes are repaired. Block i of the p-th node belongs to
stripe p - i (mod S). So each stripe has one block of every node, which is its i-th, and with k
nodes it loses k blocks. For k = 1 this is the layout of SCR (Moody et al., "Design, Modeling, and
Evaluation of a Scalable Multi-level Checkpointing System", SC 2010).
"""

import functools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import chain, pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.checkpoint.format.files import OpenFile, write_durably
from hpc_dl.checkpoint.format.manifest import FileRecord, Manifest
from hpc_dl.checkpoint.ranks.coordination import Ranks, RanksOverMessages, wait_polling
from hpc_dl.comm.protocol import Array, Work
from hpc_dl.core.spec import Value, check_options, parse
from hpc_dl.errors import CheckpointError, MissingComponentError, OptionError

#: Name -> its options and their defaults: nodes in a set, and how many of them may be lost.
SCHEMES: dict[str, dict[str, Value]] = {
    "partner": {},
    "xor": {"set": 8},
    "rs": {"k": 2, "set": 8},
}
#: Sets get up to twice as many nodes, and Reed-Solomon codes of bytes have at most 256 blocks.
LARGEST = 128
#: Key of the `NodeLayout` among the facts of a manifest.
LAYOUT_KEY = "nodes"
_TAG = 3


class RedundancyScheme(NamedTuple):
    """A redundancy scheme: sets of at least ``set`` nodes, each surviving ``lost`` failures."""

    set: int
    lost: int


def parse_scheme(text: str) -> RedundancyScheme:
    """Parse ``partner``, ``xor:set=4`` or ``rs:k=2,set=8``.

    Raises:
        OptionError: An unknown scheme or option, or a number out of range.

    >>> parse_scheme("partner"), parse_scheme("rs:k=3")
    (RedundancyScheme(set=2, lost=1), RedundancyScheme(set=8, lost=3))
    """
    spec = parse(text)
    if spec.name not in SCHEMES:
        raise OptionError.unknown("redundancy", spec.name, SCHEMES)
    check_options(spec, "redundancy", SCHEMES[spec.name])
    options = {"set": 2, "k": 1, **SCHEMES[spec.name], **spec.options}
    size, lost = options["set"], options["k"]
    for name, value, least in (("set", size, 2), ("k", lost, 1)):
        if type(value) is not int or not least <= value <= LARGEST:
            raise OptionError(
                f"redundancy {text!r}: {name} must be an integer from {least} to {LARGEST}"
            )
    assert isinstance(size, int)
    assert isinstance(lost, int)
    if lost >= size:
        raise OptionError(
            f"redundancy {text!r}: a set of {size} nodes can lose at most {size - 1}; use a "
            "smaller k or a larger set"
        )
    return RedundancyScheme(size, lost)


def divide_into_sets(nodes: int, scheme: RedundancyScheme) -> list[list[int]]:
    """Divide nodes into sets of nearly equal size.

    Nodes that follow each other often share a chassis or a switch, and go into different sets.

    Raises:
        OptionError: There are too few nodes.

    >>> divide_into_sets(5, RedundancyScheme(set=2, lost=1))
    [[0, 2, 4], [1, 3]]
    """
    if nodes <= scheme.lost:
        raise OptionError(
            f"redundancy with k={scheme.lost} needs at least {scheme.lost + 1} nodes, but this "
            f"job has {nodes}; omit it, or use more nodes"
        )
    count = max(1, nodes // scheme.set)
    return [list(range(first, nodes, count)) for first in range(count)]


class NodeLayout(NamedTuple):
    """The placement of a checkpoint's files on the nodes of the job that wrote it.

    Attributes:
        ranks: The ranks on each node.
        sets: The nodes that repair each other; none without redundancy.
        lost: How many of a set may be lost.
        parity: The parity file of each node.
    """

    ranks: Sequence[Sequence[int]]
    sets: Sequence[Sequence[int]] = ()
    lost: int = 0
    parity: Sequence[FileRecord] = ()

    @classmethod
    def of(cls, manifest: Manifest) -> "NodeLayout":
        """Read the layout from a manifest.

        Raises:
            CheckpointError: It has none.
        """
        try:
            layout = cls(**manifest.facts[LAYOUT_KEY])
        except (KeyError, TypeError) as error:
            raise CheckpointError("its manifest lacks the layout of the nodes") from error
        return layout._replace(parity=[FileRecord(*record) for record in layout.parity])

    def own(self, node: int, files: Sequence[FileRecord]) -> list[FileRecord]:
        """Return the files that a node wrote."""
        return [files[rank] for rank in self.ranks[node]]

    def node_sets(self, files: Sequence[FileRecord]) -> dict[int, "NodeSet"]:
        """Return the set of each node, with blocks that are large enough for its files."""
        result = {}
        for members in self.sets:
            sizes = [sum(file.bytes for file in self.own(node, files)) for node in members]
            node_set = NodeSet(members, self.lost, -(-max(sizes) // (len(members) - self.lost)))
            result.update(dict.fromkeys(members, node_set))
        return result

    def node_files(self, files: Sequence[FileRecord], folder: Path) -> dict[int, "NodeFiles"]:
        """Return a reader for each node's files in ``folder``."""
        return {
            node: NodeFiles(
                folder,
                self.own(node, files),
                parity_name(node),
                node_set.code.data * node_set.length,
            )
            for node, node_set in self.node_sets(files).items()
        }


def parity_name(node: int) -> str:
    """Return the name of a node's parity file."""
    return f"parity-{node:05d}"


class NodeBlock(NamedTuple):
    """A block of a node's data, identified by the node's index in the job and the block's index."""

    node: int
    number: int


class NodeSet(NamedTuple):
    """A redundancy set: nodes that can rebuild each other's files.

    Attributes:
        nodes: Their numbers in the job.
        lost: How many of them may be lost.
        length: Bytes of a block.
    """

    nodes: Sequence[int]
    lost: int
    length: int

    @property
    def code(self) -> "ErasureCode":
        """The code that computes a block of a stripe from the others."""
        return ErasureCode(len(self.nodes) - self.lost, self.lost)

    def stripe(self, block: NodeBlock) -> list[NodeBlock]:
        """Return the blocks of the stripe that contains ``block``, in order."""
        stripe = self.nodes.index(block.node) - block.number
        size = len(self.nodes)
        return [NodeBlock(self.nodes[(stripe + number) % size], number) for number in range(size)]


class NodeFiles:
    """Reads a node's shards, followed by its parity file, as one byte sequence."""

    def __init__(self, folder: Path, own: Sequence[FileRecord], parity: str, parity_begin: int):
        """Read from the checkpoint directory ``folder``.

        Args:
            own: The node's shards.
            parity: The name of its parity file, which need not exist.
            parity_begin: The offset at which the parity starts.
        """
        self.error: CheckpointError | None = None
        """The first read error. The data was replaced by zeros, because other ranks wait for it."""
        self._files: list[tuple[int, int, Path]] = []
        begin = 0
        for record in own:
            self._files.append((begin, begin + record.bytes, folder / record.name))
            begin += record.bytes
        self._files.append((parity_begin, 1 << 62, folder / parity))

    def read(self, begin: int, end: int) -> Array:
        """Return a range of bytes, with zeros between the files."""
        result = np.zeros(end - begin, np.uint8)
        for first, last, path in self._files:
            low, high = max(begin, first), min(end, last)
            if low < high:
                try:
                    _fill(result[low - begin : high - begin].data, path, low - first)
                except CheckpointError as error:
                    self.error = self.error or error
        return result


def _fill(target: memoryview, path: Path, offset: int) -> None:
    with closing(OpenFile(path)) as file:
        if file.read_at(target, offset) < len(target):
            raise CheckpointError(f"{path} is damaged: it is truncated")


class ErasureCode(NamedTuple):
    """An erasure code over stripes of ``data`` data blocks and ``parity`` parity blocks.

    Any ``data`` of them determine all (Reed and Solomon, "Polynomial Codes over Certain Finite
    Fields", 1960). With one parity this is the exclusive or, as in RAID 5.
    """

    data: int
    parity: int

    @property
    def piece(self) -> int:
        """The number of bytes of each block to compute at a time.

        Reed-Solomon holds the GIL for a few milliseconds per piece, which blocks training.
        """
        return 1 << 20 if self.parity == 1 else 1 << 18

    def rebuild(self, wanted: int, numbers: Sequence[int], blocks: Sequence[Array]) -> Any:
        """Compute a block from the other blocks of its stripe.

        Args:
            wanted: The index of the block to compute.
            numbers: The indices of ``data`` known blocks, in ascending order.
            blocks: The contents of the known blocks, all of equal length.
        """
        if self.parity == 1:
            return functools.reduce(np.bitwise_xor, blocks)
        encoder, decoder = _coders(self.data, self.data + self.parity)
        if numbers[-1] >= self.data:
            blocks = decoder.decode(tuple(blocks), tuple(numbers))
        if wanted < self.data:
            return blocks[wanted]
        return encoder.encode(tuple(blocks), (wanted,))[0]


@functools.lru_cache(8)
def _coders(data: int, blocks: int) -> tuple[Any, Any]:
    import zfec

    return zfec.Encoder(data, blocks), zfec.Decoder(data, blocks)


def check_installed(parity: int, ranks: Ranks) -> None:
    """Check that all ranks can rebuild blocks, because the others would wait for one that cannot.

    Raises:
        MissingComponentError: zfec is missing, or the communicator cannot send messages in the
            background. Raised on every rank.
    """
    if not ranks.concurrent:
        raise MissingComponentError(
            "redundancy needs point-to-point messages from a background thread, which this "
            "communicator does not support; run `pip install 'hpc_dl[mpi]'` and start the job "
            "with `hpc-dl launch`, mpirun or srun, or omit redundancy"
        )
    if parity > 1 and not ranks.run_on_all_ranks("looking for zfec", _has_zfec, all):
        raise MissingComponentError(
            "redundancy 'rs' needs zfec, which cannot be imported on all nodes; run `pip install "
            "'hpc_dl[reed-solomon]'`, or use 'xor', which survives one node failure per set"
        )


def _has_zfec() -> bool:
    try:
        _coders(1, 3)
    except ImportError:
        return False
    return True


# --- writing parity and rebuilding files ------------------------------------------------


class BlockRebuild(NamedTuple):
    """A block that ``rank`` computes, and its source blocks, each with a rank that reads it."""

    block: NodeBlock
    rank: int
    node_set: NodeSet
    sources: Sequence[tuple[int, NodeBlock]]


class LostFiles(NamedTuple):
    """One node's lost files, the rank that rewrites them, and the blocks to rebuild."""

    files: Sequence[FileRecord]
    rank: int
    rebuilds: Sequence[BlockRebuild]


def write_parity(
    folder: Path,
    files: Sequence[FileRecord],
    layout: NodeLayout,
    leaders: Sequence[int],
    ranks: RanksOverMessages,
) -> FileRecord:
    """Write this node's parity file. Every node leader must call it.

    Args:
        folder: The checkpoint's directory on this node.
        files: The complete shards of all ranks.
        leaders: The leader of each node.

    Raises:
        CheckpointError: The file cannot be written, or this node's shards cannot be read.
    """
    node_sets = layout.node_sets(files)

    def parity_block(node: int, number: int) -> BlockRebuild:
        node_set = node_sets[node]
        block = NodeBlock(node, node_set.code.data + number)
        data = node_set.stripe(block)[: node_set.code.data]
        return BlockRebuild(block, leaders[node], node_set, [(leaders[b.node], b) for b in data])

    own = leaders.index(ranks.rank)
    name, length = parity_name(own), layout.lost * node_sets[own].length
    waves = ([parity_block(node, number) for node in node_sets] for number in range(layout.lost))
    with rebuilt_bytes(waves, {own: layout.node_files(files, folder)[own]}, ranks) as stream:
        written = write_durably(folder / name, stream.take(length))
    return FileRecord(name, *written)


def rebuild_files(
    lost: LostFiles,
    folder: Path,
    files: Sequence[FileRecord],
    layout: NodeLayout,
    ranks: RanksOverMessages,
) -> None:
    """Rebuild lost files in ``folder`` on one node. Every rank that reads files must call it.

    Raises:
        CheckpointError: They cannot be written, or do not match their checksums.
    """
    waves = [[rebuild] for rebuild in lost.rebuilds]
    with rebuilt_bytes(waves, layout.node_files(files, folder), ranks) as stream:
        for file in lost.files if ranks.rank == lost.rank else ():
            written = write_durably(folder / file.name, stream.take(file.bytes))
            if written != file[1:]:
                raise CheckpointError(f"{file.name} was rebuilt and does not match its checksum")


class FileAvailability:
    """Tracks which ranks can read each file of a checkpoint. It is equal on all ranks."""

    def __init__(
        self, files: Sequence[FileRecord], layout: NodeLayout, readers: Mapping[str, Sequence[int]]
    ):
        """Start from ``readers``, which maps each intact file to the ranks that can read it."""
        self._own = [layout.own(node, files) for node in range(len(layout.ranks))]
        self._parity = [[file] for file in layout.parity]
        self._sets = layout.node_sets(files)
        self._readers = {name: list(ranks) for name, ranks in readers.items()}

    def reader(self, node: int) -> int | None:
        """Return a rank that can read all shards of a node, or None."""
        return self._reader(self._own[node])

    def add(self, lost: LostFiles) -> None:
        """Record that files have been rebuilt."""
        for file in lost.files:
            self._readers.setdefault(file.name, []).append(lost.rank)

    def next_lost(self, writers: Sequence[int], *, parity: bool) -> LostFiles | None:
        """Return the lost files of one node, or None if no file is lost.

        Args:
            writers: For each node, the rank that rewrites its files.
            parity: Look for parity files instead of shards.

        Raises:
            CheckpointError: Too many files are lost to be rebuilt.
        """
        for node, files in enumerate(self._parity if parity else self._own):
            if self._reader(files) is None:
                if node not in self._sets:
                    raise CheckpointError(
                        f"{files[0].name} is lost, and the checkpoint has no redundancy"
                    )
                node_set = self._sets[node]
                data, size = node_set.code.data, len(node_set.nodes)
                numbers = range(data, size) if parity else range(data)
                rebuilds = [
                    self._rebuild(NodeBlock(node, n), writers[node], node_set) for n in numbers
                ]
                return LostFiles(files, writers[node], rebuilds)
        return None

    def _rebuild(self, block: NodeBlock, rank: int, node_set: NodeSet) -> BlockRebuild:
        sources = []
        for other in node_set.stripe(block):
            by_node = self._own if other.number < node_set.code.data else self._parity
            reader = self._reader(by_node[other.node])
            if reader is not None:
                sources.append((reader, other))
        if len(sources) < node_set.code.data:
            raise CheckpointError(
                f"{self._own[block.node][0].name} cannot be rebuilt: more than {node_set.lost} of "
                f"the {len(node_set.nodes)} nodes in its redundancy set are lost"
            )
        return BlockRebuild(block, rank, node_set, sources[: node_set.code.data])

    def _reader(self, files: Sequence[FileRecord]) -> int | None:
        first, *others = [self._readers.get(file.name, []) for file in files]
        return next((rank for rank in first if all(rank in ranks for ranks in others)), None)


@contextmanager
def rebuilt_bytes(
    waves: Iterable[Sequence[BlockRebuild]],
    node_files: Mapping[int, NodeFiles],
    ranks: RanksOverMessages,
) -> Iterator["ByteStream"]:
    """Yield a stream of the blocks that this rank computes in all ``waves``.

    Args:
        waves: Groups of blocks that are rebuilt concurrently; see `rebuild_blocks`.
        node_files: The files that this rank reads, by node.
        ranks: The ranks of the job.

    Raises:
        CheckpointError: On exit, if this rank could not read a file.
    """
    pieces = chain.from_iterable(rebuild_blocks(wave, node_files, ranks) for wave in waves)
    try:
        yield ByteStream(pieces)
    finally:
        for _ in pieces:  # the others wait for what this rank sends, even if it has failed
            pass
    for files in node_files.values():
        if files.error is not None:
            raise files.error


class ByteStream:
    """A stream over chunks of bytes, which can be consumed in any lengths."""

    def __init__(self, pieces: Iterator[memoryview]):
        self._pieces = pieces
        self._rest = memoryview(b"")

    def take(self, count: int) -> Iterator[memoryview]:
        """Yield the next ``count`` bytes, in pieces."""
        while count:
            if not self._rest:
                self._rest = next(self._pieces).cast("B")
            piece, self._rest = self._rest[:count], self._rest[count:]
            count -= len(piece)
            yield piece


def rebuild_blocks(
    rebuilds: Sequence[BlockRebuild], node_files: Mapping[int, NodeFiles], ranks: RanksOverMessages
) -> Iterator[memoryview]:
    """Yield the block that this rank computes, in pieces.

    All ranks that read or compute call it with the same rebuilds, at most one for each rank, and
    must exhaust the iterator whatever happens to them: others wait for what they send.
    """
    own = ranks.rank
    rebuilds = [r for r in rebuilds if own in (r.rank, *(rank for rank, _ in r.sources))]
    if not rebuilds:
        return
    step = rebuilds[0].node_set.code.piece
    exchanges = (
        _PieceExchange(rebuilds, begin, begin + step, node_files, ranks)
        for begin in range(0, max(rebuild.node_set.length for rebuild in rebuilds), step)
    )
    # Overlap the next exchange with the computation on this one.
    for exchange, _ in pairwise(chain(exchanges, [None])):
        assert exchange is not None
        yield from exchange.finish()


class _PieceExchange:
    """The messages for one piece of each block that is being rebuilt."""

    def __init__(
        self,
        rebuilds: Sequence[BlockRebuild],
        begin: int,
        end: int,
        node_files: Mapping[int, NodeFiles],
        ranks: RanksOverMessages,
    ):
        """Start to send and receive the bytes from ``begin`` to ``end`` of each block."""
        self._pending: list[Work] = []
        self._own: BlockRebuild | None = None
        self._pieces: list[Array] = []
        for rebuild in rebuilds:
            size = min(end, rebuild.node_set.length) - begin
            if size <= 0:
                continue
            computed_here = rebuild.rank == ranks.rank
            if computed_here:
                self._own = rebuild
            for rank, block in rebuild.sources:
                if rank == ranks.rank:
                    start = block.number * rebuild.node_set.length + begin
                    piece = node_files[block.node].read(start, start + size)
                    if not computed_here:
                        assert ranks.comm is not None
                        self._pending.append(ranks.comm.isend(piece, rebuild.rank, _TAG))
                elif computed_here:
                    piece = np.empty(size, np.uint8)
                    assert ranks.comm is not None
                    self._pending.append(ranks.comm.irecv(piece, rank, _TAG))
                if computed_here:
                    self._pieces.append(piece)

    def finish(self) -> Iterator[memoryview]:
        """Wait for the messages, and yield this rank's computed piece, if any."""
        for work in self._pending:
            wait_polling(work)
        if self._own is not None:
            numbers = [block.number for _, block in self._own.sources]
            code = self._own.node_set.code
            yield memoryview(code.rebuild(self._own.block.number, numbers, self._pieces))
