"""The communicator ``serial``: one rank, for runs without a launcher."""

import os
import sys

from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.kernels import scale_in_place
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.core.launcher_env import pid_of_rank


class SerialCommunicator(BaseCommunicator):
    """The communicator of a single process: every collective is the identity."""

    name = "serial"

    def __init__(self) -> None:
        super().__init__(rank=0, size=1, threaded=False)

    def _allreduce(self, flat: Array, op: Op, scale: float) -> None:
        scale_in_place(flat, scale)

    def _allgather(self, x: Array) -> list[Array]:
        return [x.copy()]

    def _broadcast(self, flat: Array, root: int) -> None:
        pass

    def _alltoall(self, parts: list[Array]) -> list[Array]:
        return [part.copy() for part in parts]

    def _allgather_into_array(self, row: Array) -> Array:
        return row.copy().reshape(1, -1)

    def _barrier(self) -> None:
        pass

    def split(self, color: int | None, key: int = 0) -> "SerialCommunicator | None":
        """Return a communicator of this one rank, or None without a color."""
        self._check_color(color)
        return None if color is None else SerialCommunicator()


class ChildCommunicator(SerialCommunicator):
    """The communicator of a process that one of several ranks has started."""

    def __init__(self, parent_rank: int) -> None:
        super().__init__()
        self._parent_rank = parent_rank
        self.was_asked = False
        """Whether the script has asked for the rank or the size."""

    def warn_in_loader_worker(self) -> None:
        """Warn if a loader's worker asks for the rank or the size, because it means its parent's.

        A worker that is not forked imports the script, and so repeats a top-level ``init()``.
        """
        torch = sys.modules.get("torch")
        # rank() and size() are part of a compiled graph, and Dynamo cannot trace the rest.
        if torch is None or torch.compiler.is_compiling():
            return
        self.was_asked = True
        worker = torch.utils.data.get_worker_info()
        if worker is None or worker.id > 0:
            return
        import multiprocessing

        from hpc_dl.core.omissions import warn_of_omission

        parent = multiprocessing.parent_process()
        # The loader of a program that the rank has started does have a world of one rank.
        if parent is None or parent.pid != pid_of_rank(os.environ):
            return
        message = (
            "a loader worker that starts with spawn or forkserver is not a rank, so hvd.rank() is "
            "0 and hvd.size() is 1 in the workers of all ranks. Store both in the dataset when you "
            'create it, and ask for them only under `if __name__ == "__main__"`. Or pass '
            'multiprocessing_context="fork" to the loader'
        )
        warn_of_omission("shard", message, self._parent_rank)
