"""The communicator ``serial``: one rank, for runs without a launcher."""

import sys

from hpc_dl.comm.base import BaseCommunicator
from hpc_dl.comm.kernels import scale_in_place
from hpc_dl.comm.protocol import Array, Op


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

    def warn_in_loader_worker(self) -> None:
        """Warn if a loader's worker asks for the rank or the size, because it means its parent's.

        A worker that is not forked imports the script, and so repeats a top-level ``init()``.
        """
        data = sys.modules.get("torch.utils.data")
        if data is None or (worker := data.get_worker_info()) is None or worker.id > 0:
            return
        import multiprocessing

        from hpc_dl.core.omissions import warn_of_omission

        if multiprocessing.get_start_method() == "fork":  # Its parent is no rank either.
            return
        message = (
            "a loader worker that starts with spawn or forkserver is not a rank, so hvd.rank() is "
            "0 and hvd.size() is 1 in the workers of all ranks. Store both in the dataset when you "
            'create it, or pass multiprocessing_context="fork" to the loader'
        )
        warn_of_omission("shard", message, self._parent_rank)
