"""A communicator that passes its collectives to a group of ranks, and then to another one."""

from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from hpc_dl.comm.base import BaseCommunicator, Counts
from hpc_dl.comm.mailbox import Mailbox, MailboxCommunicator
from hpc_dl.comm.protocol import Array, Op, Work
from hpc_dl.errors import OptionError, UnsupportedError

T = TypeVar("T")


class ReplaceableGroup(MailboxCommunicator):
    """What callers refer to stays the same object, with the rank and size of the present group."""

    _group: BaseCommunicator

    def _use(self, group: BaseCommunicator) -> None:
        """Pass calls to this group from now on."""
        self._group, self.name = group, group.name
        for attribute in ("rank", "size", "local_rank", "local_size", "cross_rank", "cross_size"):
            setattr(self, attribute, getattr(group, attribute))
        self.homogeneous = group.homogeneous
        self.gathers_device_tensors = group.gathers_device_tensors
        self.has_device_streams = group.has_device_streams
        self.watchdog.rank, self.watchdog.size = self.rank, self.size

    # --- collectives ----------------------------------------------------------------

    def check_device(self, x: Any) -> None:
        self._group.check_device(x)

    def note_host_copy(self, x: Any) -> None:
        self._group.note_host_copy(x)

    def _allreduce(self, flat: Array, op: Op, scale: float) -> None:
        self._group._allreduce(flat, op, scale)

    def _allgather(self, x: Array) -> list[Array]:
        return self._group._allgather(x)

    def _broadcast(self, flat: Array, root: int) -> None:
        self._group._broadcast(flat, root)

    def _alltoall(self, parts: list[Array]) -> list[Array]:
        return self._group._alltoall(parts)

    def _allgather_into_array(self, row: Array) -> Array:
        return self._group._allgather_into_array(row)

    def _reduce_parts(self, parts: list[Array], op: Op, scale: float) -> Array:
        return self._group._reduce_parts(parts, op, scale)

    def _reduce_scatter(self, x: Array, op: Op, scale: float) -> Array:
        return self._group._reduce_scatter(x, op, scale)

    def _reduce_scatter_into(self, out: Any, x: Any, op: Op, scale: float) -> None:
        self._group._reduce_scatter_into(out, x, op, scale)

    def _allgather_into(self, out: Any, x: Any) -> None:
        self._group._allgather_into(out, x)

    def _alltoall_into(self, out: Any, x: Any, out_counts: Counts, in_counts: Counts) -> None:
        self._group._alltoall_into(out, x, out_counts, in_counts)

    def _adasum_device(self, x: Any, scale: float) -> None:
        self._group._adasum_device(x, scale)

    def _allreduce_device(self, x: Any, op: Op, scale: float) -> None:
        self._group._allreduce_device(x, op, scale)

    def _broadcast_device(self, x: Any, root: int) -> None:
        self._group._broadcast_device(x, root)

    def _readable(self, x: Array, call: str) -> Array:
        return self._group._readable(x, call)

    # --- messages -------------------------------------------------------------------

    def _deliver(self, x: Array, dest: int, tag: int) -> None:
        self._with_messages()._deliver(x, dest, tag)

    def _mailbox(self) -> Mailbox:
        return self._with_messages()._mailbox()

    def _with_messages(self) -> MailboxCommunicator:
        if not isinstance(self._group, MailboxCommunicator):
            raise UnsupportedError("this rank has not joined the others yet, and has no messages")
        return self._group


class RepeatedCollectives(ReplaceableGroup):
    """A replaceable group whose calls are complete on all ranks, or made again.

    Each attempt calls the method of the base class, as its result depends on the number of ranks.
    """

    @abstractmethod
    def complete(self, call: Callable[[], T], changed: Sequence[Any] = ()) -> T:
        """Make a call until it is complete on all ranks; ``changed`` is what it changes."""

    def allreduce(
        self, x: Array, op: Op = Op.SUM, scale: float = 1.0, name: str | None = None
    ) -> Array:
        call = super().allreduce
        return self.complete(lambda: call(x, op, scale, name), [x])

    def persistent_allreduce(
        self, x: Array, op: Op = Op.SUM, scale: float = 1.0, name: str | None = None
    ) -> Callable[[], Work]:
        self._allreduce_call(x, op, scale)  # checks the arguments
        return lambda: self._start(lambda: self.allreduce(x, op, scale, name), x)

    def allgather(self, x: Array) -> list[Array]:
        call = super().allgather
        return self.complete(lambda: call(x))

    def allgather_async(self, x: Array) -> Work:
        return self._start(lambda: self.allgather(x), x)

    def broadcast(self, x: Array, root: int = 0) -> Array:
        call = super().broadcast
        return self.complete(lambda: call(x, root), [x])

    def broadcast_async(self, x: Array, root: int = 0) -> Work:
        self._broadcast_call(x, root)  # checks the arguments
        return self._start(lambda: self.broadcast(x, root), x)

    def alltoall(self, parts: list[Array]) -> list[Array]:
        call = super().alltoall
        return self.complete(lambda: call(parts))

    def alltoall_async(self, parts: list[Array]) -> Work:
        return self._start(lambda: self.alltoall(parts), parts[0])

    def reduce_scatter(self, x: Array, op: Op = Op.SUM, scale: float = 1.0) -> Array:
        call = super().reduce_scatter
        return self.complete(lambda: call(x, op, scale))

    def reduce_scatter_async(self, x: Array, op: Op = Op.SUM, scale: float = 1.0) -> Work:
        return self._start(lambda: self.reduce_scatter(x, op, scale), x)

    def _run_into(self, name: str, call: Callable[..., None], out: Any, x: Any, *rest: Any) -> None:
        run, size = super()._run_into, self.size

        def attempt() -> None:
            if self.size != size:  # Only a caller that divides the tensors again can repeat it.
                raise OptionError(f"the tensors of {name} are divided into {size} parts")
            run(name, call, out, x, *rest)

        self.complete(attempt)

    def allgather_into_array(self, row: Array) -> Array:
        call = super().allgather_into_array
        return self.complete(lambda: call(row))

    def barrier(self) -> None:
        self.complete(super().barrier)
