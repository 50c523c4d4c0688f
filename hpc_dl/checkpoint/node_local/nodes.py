"""Find the nodes of a job, and the folders for checkpoints on their own disks.

Ranks are on the same node if they see the same folder on its disk.
"""

import itertools
import os
import secrets
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import xxhash

from hpc_dl.checkpoint.coordination import Ranks
from hpc_dl.checkpoint.format.files import make_folder, remove_file, write_durably
from hpc_dl.checkpoint.node_local.redundancy import check_installed, divide_into_sets, parse_scheme
from hpc_dl.checkpoint.store import Store
from hpc_dl.errors import OptionError

#: Prefix of the file by which a rank shows that it sees a folder; its number and a token follow.
_MARKER = "rank-"


class Nodes(NamedTuple):
    """The nodes of a job, by number, as the ranks on them; the first one acts for its node."""

    ranks: Sequence[Sequence[int]]

    def members(self, rank: int) -> Sequence[int]:
        """Return the ranks on the node of a rank."""
        return next(ranks for ranks in self.ranks if rank in ranks)

    def leads(self, rank: int) -> bool:
        """Return whether a rank acts for its node."""
        return rank == self.members(rank)[0]


class Level(NamedTuple):
    """Checkpoints on the nodes.

    Attributes:
        store: this node's folder; the first rank of each node changes it.
        nodes: which ranks share one.
        sets: nodes that repair each other, by number; none without redundancy.
        lost: how many of a set may be lost.
        attempts: the numbers of the next saves, the same on all ranks.
    """

    store: Store
    nodes: Nodes
    sets: list[list[int]]
    lost: int
    attempts: Iterator[int]


def open_level(
    node_local: str | os.PathLike[str] | None, redundancy: str | None, shared: Store, ranks: Ranks
) -> Level | None:
    """Open the folders on the nodes; all ranks call it.

    Args:
        node_local: a folder on each node's own disk; None: there is no such level.
        redundancy: against the loss of nodes; see `parse_scheme`.
        shared: the run's checkpoints that all ranks see.
        ranks: those of the job.

    Raises:
        OptionError: on all ranks: an unknown scheme, too few nodes for it, or a folder that hosts
            share.
        MissingComponentError: on all ranks: a library that the scheme needs is missing.
        CheckpointError: on all ranks: a folder cannot be written.
    """
    scheme = parse_scheme(redundancy) if redundancy else None
    if node_local is None:
        if scheme is not None:
            raise OptionError(
                f"redundancy {redundancy!r} protects checkpoints on the nodes' own disks; say with "
                "node_local, or --checkpoint-local of a job, where those are"
            )
        return None
    if scheme is not None:
        check_installed(scheme.lost, ranks)
    folder, nodes = find_nodes(Path(node_local), shared.root, ranks)
    sets = divide_into_sets(len(nodes.ranks), scheme) if scheme else []
    store = Store(folder)

    def last_attempt() -> int:
        return max(store.last_attempt(), shared.last_attempt() if ranks.rank == 0 else 0)

    attempt = ranks.run_on_all_ranks(f"reading {folder}", last_attempt, max)
    lost = scheme.lost if scheme else 0
    return Level(store, nodes, sets, lost, itertools.count(attempt + 1))


def node_folder(shared: Path, node_local: Path) -> Path:
    """Return where a node keeps the checkpoints of the run that has the folder ``shared``."""
    return node_local / f"hpc_dl-{xxhash.xxh3_64_hexdigest(str(shared.resolve()).encode())}"


def find_nodes(node_local: Path, shared: Path, ranks: Ranks) -> tuple[Path, Nodes]:
    """Return the folder of this run on the node, and which ranks share one. All ranks call it.

    Args:
        node_local: the folder; each rank may give another. It is created if necessary.
        shared: the run's folder of checkpoints, which tells it from other runs on these nodes.
        ranks: those of the job.

    Raises:
        CheckpointError: on all ranks: one of the folders cannot be written.
        OptionError: on all ranks: hosts share it.
    """
    what = f"opening {node_local}"

    def names() -> tuple[str, str]:
        return node_folder(shared, node_local).name, secrets.token_hex(8)

    name, token = ranks.run_on_all_ranks(what, names, lambda names: names[0])
    folder = node_local / name
    marker = folder / f"{_MARKER}{ranks.rank}.{token}"

    def write_marker() -> None:
        make_folder(folder)
        write_durably(marker, [])

    def lowest_rank() -> Any:
        found = []
        for path in folder.glob(_MARKER + "*"):
            if path.suffix == marker.suffix:
                found.append(int(path.stem.removeprefix(_MARKER)))
            else:  # from a job that was killed here
                remove_file(path)
        return min(found), socket.gethostname()

    ranks.run_on_all_ranks(what, write_marker)
    seen = ranks.run_on_all_ranks(what, lowest_rank)
    ranks.run_on_all_ranks(what, lambda: remove_file(marker))
    nodes: dict[int, list[int]] = {}
    for rank, (first, _) in enumerate(seen):
        nodes.setdefault(first, []).append(rank)
    for members in nodes.values():
        hosts = sorted({seen[rank][1] for rank in members})
        if len(hosts) > 1:
            raise OptionError(
                f"node_local {str(node_local)!r} is one folder for the hosts "
                f"{', '.join(hosts[:8])}; name one on each node's own disk, or /dev/shm"
            )
    return folder, Nodes(list(nodes.values()))
