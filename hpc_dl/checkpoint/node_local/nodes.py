"""Discovery of the job's nodes and their local checkpoint directories.

Ranks count as being on one node if they see the same local directory.
"""

import itertools
import logging
import os
import secrets
import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import xxhash

from hpc_dl.checkpoint.format.files import (
    StorageError,
    make_folder,
    on_disk,
    remove_file,
    write_durably,
)
from hpc_dl.checkpoint.node_local.redundancy import check_installed, divide_into_sets, parse_scheme
from hpc_dl.checkpoint.ranks.coordination import Ranks
from hpc_dl.checkpoint.store import Store
from hpc_dl.cluster.launcher_env import real_path
from hpc_dl.core.files import is_own_folder, make_private_folder, sync_folder
from hpc_dl.errors import CheckpointError, OptionError

log = logging.getLogger("hpc_dl.checkpoint")

#: The prefix of a rank's marker file, which is followed by the rank and a token.
_MARKER = "rank-"


class Nodes(NamedTuple):
    """The ranks on each node. The first rank of a node is its leader."""

    ranks: Sequence[Sequence[int]]

    def members(self, rank: int) -> Sequence[int]:
        """Return the ranks on the node of a rank."""
        return next(ranks for ranks in self.ranks if rank in ranks)

    def leads(self, rank: int) -> bool:
        """Return whether a rank is its node's leader."""
        return rank == self.members(rank)[0]


class Level(NamedTuple):
    """The node-local checkpoint level.

    Attributes:
        store: This node's directory, which only the leader modifies.
        nodes: The ranks on each node.
        sets: The redundancy sets, as node numbers. Empty without redundancy.
        lost: The number of node failures that a set survives.
        attempts: The sequence numbers of the next saves, equal on all ranks.
    """

    store: Store
    nodes: Nodes
    sets: list[list[int]]
    lost: int
    attempts: Iterator[int]


def open_level(
    node_local: str | os.PathLike[str] | None, redundancy: str | None, shared: Store, ranks: Ranks
) -> Level | None:
    """Open the node-local directories. Collective: every rank must call it.

    Args:
        node_local: A directory on each node's local disk, or None for no such level.
        redundancy: The redundancy scheme; see `parse_scheme`.
        shared: The run's shared checkpoint directory.

    Returns:
        None without ``node_local``, or if another user is in the way on some node.

    Raises:
        OptionError: The scheme is unknown or needs more nodes, or hosts share the directory.
        MissingComponentError: The scheme needs a library that is not installed.
        CheckpointError: A disk has failed. All errors are raised on every rank.
    """
    scheme = parse_scheme(redundancy) if redundancy else None
    if node_local is None:
        if scheme is not None:
            raise OptionError(
                f"redundancy {redundancy!r} applies only to node-local checkpoints; set "
                "node_local, or pass --checkpoint-local to the job"
            )
        return None
    if scheme is not None:
        check_installed(scheme.lost, ranks)
    if (found := find_nodes(Path(node_local), shared.root, ranks)) is None:
        return None
    folder, nodes = found
    sets = divide_into_sets(len(nodes.ranks), scheme) if scheme else []
    store = Store(folder, is_node_local=True)

    def last_attempt() -> int:
        return max(store.last_attempt(), shared.last_attempt() if ranks.rank == 0 else 0)

    attempt = ranks.run_on_all_ranks(f"reading {folder}", last_attempt, max)
    lost = scheme.lost if scheme else 0
    return Level(store, nodes, sets, lost, itertools.count(attempt + 1))


def node_folder(shared: Path, node_local: Path) -> Path:
    """Return the node-local directory of the run whose checkpoint directory is ``shared``.

    Raises:
        CheckpointError: Another user has taken its name.
    """
    folder = _of_this_user(node_local / _run_name(shared))
    if os.path.lexists(folder) and not is_own_folder(folder):
        raise CheckpointError(f"{folder} is not a directory of this user, so it is not used")
    return folder


def _run_name(shared: Path) -> str:
    return f"hpc_dl-{xxhash.xxh3_64_hexdigest(real_path(shared).encode())}"


def _of_this_user(folder: Path) -> Path:
    """Add the user to a name, unless a release up to 0.5.0 has left this user's copies there."""
    own = folder.with_name(f"{folder.name}-{os.getuid()}")
    return folder if is_own_folder(folder) and not is_own_folder(own) else own


def _claim(folder: Path) -> str:
    """Create a private node-local directory; return why this user may not, or ""."""

    def make() -> None:
        if is_own_folder(folder) and folder.lstat().st_mode & 0o077:
            folder.chmod(0o700)  # Earlier releases followed the umask.
        make_private_folder(folder)
        sync_folder(folder.parent)

    try:
        make_folder(folder.parent)
        on_disk("create the directory", folder, make)
    except StorageError as error:
        if not isinstance(error.__cause__, PermissionError):
            raise
        return f"{socket.gethostname()}: {error.__cause__}"
    return ""


def find_nodes(node_local: Path, shared: Path, ranks: Ranks) -> tuple[Path, Nodes] | None:
    """Return this run's node-local directory, and the ranks on each node. Collective.

    Args:
        node_local: The parent directory, created if necessary. It may differ between ranks.
        shared: The run's checkpoint directory, which distinguishes it from other runs.

    Returns:
        None, with a warning, if some node refuses this user a private directory.

    Raises:
        CheckpointError: A disk has failed. Raised on every rank.
        OptionError: Several hosts share the directory. Raised on every rank.
    """
    what = f"opening {node_local}"

    def names() -> tuple[str, str]:
        return _run_name(shared), secrets.token_hex(8)

    name, token = ranks.run_on_all_ranks(what, names, lambda names: names[0])
    folder = node_local / name
    marker = folder / f"{_MARKER}{ranks.rank}.{token}"

    def write_marker() -> str:
        nonlocal folder, marker
        folder = on_disk("read", node_local, lambda: _of_this_user(node_local / name))
        marker = folder / marker.name
        if not (obstacle := _claim(folder)):
            write_durably(marker, [])
        return obstacle

    def lowest_rank() -> Any:
        found = []
        names = on_disk("read", folder, lambda: os.listdir(folder))
        for path in (folder / name for name in names if name.startswith(_MARKER)):
            if path.suffix == marker.suffix:
                found.append(int(path.stem.removeprefix(_MARKER)))
            else:  # from a job that was killed here
                remove_file(path)
        return min(found), socket.gethostname()

    if obstacle := ranks.run_on_all_ranks(what, write_marker, max):
        if ranks.rank == 0:
            log.warning(
                "%s. Checkpoints are saved only to %s; choose another node_local", obstacle, shared
            )
        with suppress(CheckpointError, OSError):
            if is_own_folder(folder):
                remove_file(marker)
        return None
    seen = ranks.run_on_all_ranks(what, lowest_rank)
    ranks.run_on_all_ranks(what, lambda: remove_file(marker))
    nodes: dict[int, list[int]] = {}
    for rank, (first, _) in enumerate(seen):
        nodes.setdefault(first, []).append(rank)
    for members in nodes.values():
        hosts = sorted({seen[rank][1] for rank in members})
        if len(hosts) > 1:
            raise OptionError(
                f"node_local {str(node_local)!r} is shared by the hosts {', '.join(hosts[:8])}; "
                "use a directory on each node's local disk, or /dev/shm"
            )
    return folder, Nodes(list(nodes.values()))
