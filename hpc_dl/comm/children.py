"""Processes that a rank starts are no ranks: each is alone, and does not disturb the job.

One exception: where the script of a rank only starts another program, that one may be the rank.
"""

import faulthandler
import gc
import logging
import os
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from hpc_dl.core.launcher_env import process_group_size, state_of_parent

log = logging.getLogger("hpc_dl.comm")

#: Seconds for the other ranks to start a program, too, that joins in the place of their script.
JOIN_TIMEOUT = 600

# A forked child, such as a worker of a DataLoader, must not collect garbage that it inherits: a
# process group of gloo then waits for ever for its threads, which only the rank has.
os.register_at_fork(after_in_child=gc.freeze)


def is_child_of_rank(communicator: str, rank: int, environ: Mapping[str, str]) -> bool:
    """Tell whether the variables of a rank are those of another process, which has started this.

    Args:
        communicator: the one that this process would join; ``torch`` has one port with the script.
        rank: what the variables say.
        environ: the environment of this process.
    """
    state = state_of_parent(environ)
    meets_there = communicator == "torch" and rank > 0
    return state == "joined" or (state == "started" and not meets_there and _has_group(environ))


def _has_group(environ: Mapping[str, str]) -> bool:
    """Tell whether other processes are the ranks of a process group of torch.distributed."""
    if process_group_size():  # made by this one
        return False
    try:
        address = environ["MASTER_ADDR"], int(environ["MASTER_PORT"])
        socket.create_connection(address, timeout=5).close()
    except (KeyError, ValueError, OverflowError, OSError):
        return False
    return True


@contextmanager
def limited_wait(rank: int, environ: Mapping[str, str]) -> Iterator[None]:
    """End this process if it joins in the place of its parent, and the other ranks do not come."""
    if state_of_parent(environ) != "started":
        yield
        return
    log.warning(
        "the script of rank %d has started this process, which joins the job in its place; it ends "
        "if the other ranks start none within %d minutes",
        *(rank, JOIN_TIMEOUT // 60),
    )
    # A thread of Python could not run while MPI waits.
    faulthandler.dump_traceback_later(JOIN_TIMEOUT, exit=True)
    try:
        yield
    finally:
        faulthandler.cancel_dump_traceback_later()
