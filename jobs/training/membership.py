"""The ranks of an elastic job, as its training loops see them."""

from hpc_dl import world
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.core.launcher_env import find_launcher
from hpc_dl.world.group import as_elastic


def communicator() -> ElasticCommunicator | None:
    """Return the communicator of this job if ranks may leave and join it."""
    return as_elastic(world.current().comm) if world.is_initialized() else None


def planned_size(size: int) -> int:
    """Return the number of ranks that a training is planned for; ``size``: the present one.

    In an elastic job it is that at the start, so that ranks which join later plan alike.
    """
    launcher = find_launcher() if communicator() is not None else None
    return size if launcher is None else launcher.size or size


def members() -> tuple[int, ...]:
    """Return the ranks of an elastic job, by numbers that they keep; () in others.

    They are the same on all ranks after the same calls.
    """
    comm = communicator()
    if comm is None:
        return ()
    found: tuple[int, ...] = comm.run(lambda: comm.agreed_members)
    return found


def present(rank: int, size: int) -> tuple[int, int]:
    """Return the number of this rank and of all, as they are after the last collective.

    Args:
        rank, size: what a job has whose ranks do not change, and a rank that has yet to join.
    """
    comm, found = communicator(), members()
    if comm is None or comm.is_joining:
        return rank, size
    return found.index(comm.member.number), len(found)
