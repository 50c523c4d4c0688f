"""Query the membership of an elastic job from a training loop."""

from hpc_dl import world
from hpc_dl.cluster.launcher_env import find_launcher
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.world.group import as_elastic


def communicator() -> ElasticCommunicator | None:
    """Return the job's communicator if it is elastic, and None otherwise."""
    return as_elastic(world.current().comm) if world.is_initialized() else None


def planned_size(size: int) -> int:
    """Return the world size for which a run is planned, given the current ``size``.

    For an elastic job this is the initial size, so that new ranks compute the same plan.
    """
    launcher = find_launcher() if communicator() is not None else None
    return size if launcher is None else launcher.size or size


def members() -> tuple[int, ...]:
    """Return the stable member IDs of an elastic job, or an empty tuple for other jobs.

    All ranks get the same result after the same sequence of collectives.
    """
    comm = communicator()
    if comm is None:
        return ()
    found: tuple[int, ...] = comm.run(lambda: comm.agreed_members)
    return found


def present(rank: int, size: int) -> tuple[int, int]:
    """Return this rank and the world size as of the last collective.

    A job of fixed size, and a rank that is not admitted yet, get the arguments back unchanged.
    """
    comm, found = communicator(), members()
    if comm is None or comm.is_new:
        return rank, size
    return found.index(comm.member.number), len(found)
