"""Communicators: collectives and point-to-point messages between the ranks of a job."""

from typing import TYPE_CHECKING

from hpc_dl.comm.choice import Choice, choose
from hpc_dl.comm.factory import make
from hpc_dl.comm.protocol import ANY, Communicator, NodeMemory, Op, PointToPoint, Status, Work
from hpc_dl.comm.serial import SerialCommunicator
from hpc_dl.core.lazy import lazy_exports

if TYPE_CHECKING:
    from hpc_dl.comm.threads import ThreadsCommunicator, run_threads
else:
    __getattr__, __dir__ = lazy_exports(
        __name__, {"hpc_dl.comm.threads": ["ThreadsCommunicator", "run_threads"]}
    )

__all__ = [
    "ANY",
    "Choice",
    "Communicator",
    "NodeMemory",
    "Op",
    "PointToPoint",
    "SerialCommunicator",
    "Status",
    "ThreadsCommunicator",
    "Work",
    "choose",
    "make",
    "run_threads",
]
