"""The ``horovod`` communicator: Horovod's collectives over NCCL, MPI or Gloo.

Only plain collectives are used, never Horovod's optimizers. Horovod itself checks the names, dtypes
and shapes of all-reduces and handles ranks that have joined, so callers need no agreement.
"""

import functools
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol

import numpy as np

from hpc_dl.comm.base import BaseCommunicator, warn_once
from hpc_dl.comm.kernels import combine
from hpc_dl.comm.protocol import Array, Op, Work
from hpc_dl.comm.stall import REMEDY
from hpc_dl.core.arrays import gpu_module, is_bfloat16, is_device_tensor
from hpc_dl.errors import LaunchError, MismatchError, RanksJoinedError, UnsupportedError


def make_horovod(framework: str) -> "HorovodCommunicator":
    """Initialize Horovod for ``torch`` or ``tensorflow``, and return the world communicator."""
    os.environ.setdefault("HOROVOD_DYNAMIC_PROCESS_SETS", "1")
    binding: Binding
    if framework == "torch":
        from hpc_dl.comm.horovod.on_torch import TorchBinding

        binding = TorchBinding()
    else:
        from hpc_dl.comm.horovod.on_tensorflow import TensorFlowBinding

        binding = TensorFlowBinding()
    if not binding.hvd.is_initialized():
        _process_sets.clear()
        with _ready_for_timeline():
            binding.hvd.init()
    ranks = list(range(binding.hvd.size()))
    return HorovodCommunicator(binding, binding.hvd.global_process_set, ranks)


@contextmanager
def _ready_for_timeline() -> Iterator[None]:
    """Put Horovod's timeline in dynamic mode if the user has requested a timeline.

    Otherwise Horovod would write the file in ``HOROVOD_TIMELINE`` itself, with only its own events.
    """
    given = os.environ.get("HOROVOD_TIMELINE")
    if given:
        os.environ["HOROVOD_TIMELINE"] = "DYNAMIC"
    try:
        yield
    finally:
        if given:
            os.environ["HOROVOD_TIMELINE"] = given


#: Horovod refuses to register the same ranks twice, and keeps sets until it shuts down.
_process_sets: dict[tuple[int, ...], Any] = {}


class Binding(Protocol):
    """Horovod's functions for one framework, on NumPy arrays (or CUDA tensors)."""

    hvd: Any
    reducible: frozenset[str]
    """The dtypes that Horovod's all-reduce supports."""
    blocks: bool
    """Whether collectives are complete when their call returns."""

    def allreduce_starter(
        self, x: Any, op: Op, scale: float, name: str, group: Any
    ) -> Callable[[], Any]:
        """Return a function that starts an all-reduce in place and returns its handle."""

    def broadcast_start(self, x: Any, root: int, name: str, group: Any) -> Any:
        """Start a broadcast in place and return its handle."""

    def finish(self, handle: Any) -> None:
        """Wait for a started collective."""

    def poll(self, handle: Any) -> bool:
        """Return whether a started collective has completed."""

    def allgather(self, x: Array, name: str, group: Any) -> Array:
        """Concatenate every rank's rows."""

    def alltoall(self, x: Array, rows: Array, name: str, group: Any) -> tuple[Array, Array]:
        """Send ``rows[i]`` rows to rank ``i``; return the rows received and their counts."""

    def join(self) -> int:
        """Take part in all-reduces until all ranks have joined; return the last rank to join."""


class HorovodCommunicator(BaseCommunicator):
    """Collectives over Horovod, which has no point-to-point messages."""

    name = "horovod"
    negotiates = True

    def __init__(self, binding: Binding, group: Any, ranks: list[int], label: str = "world"):
        """Wrap a Horovod process set.

        Args:
            binding: The binding for the framework whose Horovod build is used.
            group: Horovod's process set.
            ranks: The global ranks of the set, in ascending order.
            label: Prefix of the collectives' names. It must be equal on all ranks of the set.
        """
        self.hvd, self._binding = binding.hvd, binding
        super().__init__(ranks.index(self.hvd.rank()), len(ranks))
        self._group, self._ranks, self._label = group, ranks, label
        self._has_all_ranks = len(ranks) == self.hvd.size()
        self._started, self._splits, self._joins = 0, 0, 0
        if self._has_all_ranks:
            self.local_rank, self.local_size = self.hvd.local_rank(), self.hvd.local_size()
            self.cross_rank, self.cross_size = self.hvd.cross_rank(), self.hvd.cross_size()
            self.homogeneous = self.hvd.mpi_ops.is_homogeneous()

    @property
    def process_set(self) -> Any:
        """Horovod's process set of these ranks, for callers of Horovod's own operations."""
        return self._group

    def _name(self, collective: str) -> str:
        # Queued calls run sequentially, so they can share a name, under which Horovod and
        # TensorFlow cache what they have prepared.
        return f"hpc_dl.{self._label}.{collective}"

    # --- all-reduce -----------------------------------------------------------------

    def allreduce(
        self, x: Array, op: Op = Op.SUM, scale: float = 1.0, name: str | None = None
    ) -> Array:
        # A nested call must not use the counter, which the caller's thread increments concurrently:
        # the names would differ between ranks.
        if self._binding.blocks or self._queue.is_here():
            return super().allreduce(x, op, scale, name)
        self.allreduce_async(x, op, scale, name).wait()
        return x

    def persistent_allreduce(
        self, x: Array, op: Op = Op.SUM, scale: float = 1.0, name: str | None = None
    ) -> Callable[[], Work]:
        """Return a function that starts ``allreduce`` in Horovod's own background thread.

        Inputs that Horovod cannot reduce itself go through the communication thread.
        """
        if self._binding.blocks:
            return super().persistent_allreduce(x, op, scale)
        resolved, factor = self._resolve(x, Op(op), scale, "allreduce")
        if name is None:
            self._started += 1
            name = f"async.{self._started}"
        label = f"hpc_dl.{self._label}.{name}"
        rescaled = self._is_rescaled(x, resolved, factor)
        if (
            not self._is_reducible(x)
            or (resolved is Op.ADASUM and not self._has_all_ranks)
            or (rescaled and x.dtype.itemsize < 8)  # summed in 64 bits
        ):
            call = self._allreduce_call(x, op, scale)

            def run() -> Array:
                self._compare_calls(x, label)
                call()
                return x

            return lambda: self._queue.submit(run)
        if not is_device_tensor(x):
            # Only a check: Horovod receives the original shape, and compares it.
            self._flat(x, "allreduce")
        else:
            self._check_gpu_count(x)
        rescale: Callable[[], None] | None = None
        if rescaled:
            rescale = functools.partial(self._rescale, x, resolved, factor)
            resolved, factor = Op.SUM, 1.0
        if is_device_tensor(x) and not self._has_kernel(x):
            return functools.partial(self._start_widened, x, resolved, factor, label)
        start = self._binding.allreduce_starter(x, resolved, factor, label, self._group)
        return lambda: _HorovodWork(self, start(), x, rescale)

    def _check_gpu_count(self, x: Any) -> None:
        """Reject more ranks than GPUs, which NCCL would report only as "invalid usage"."""
        gpus = gpu_module(x.device).device_count()
        # A rank that sees one GPU may have been given its own.
        if 1 < gpus < self.local_size and self.hvd.nccl_built():
            raise LaunchError(
                f"this node has {self.local_size} ranks and {gpus} GPUs, but NCCL needs one for "
                "each rank. Start no more ranks on a node than it has GPUs; to share GPUs on "
                "purpose, use hvd.init('torch:backend=gloo')"
            )

    def _has_kernel(self, x: Any) -> bool:
        """Return whether Horovod's all-reduce takes the dtype of a torch tensor."""
        return str(x.dtype).removeprefix("torch.") in self._binding.reducible

    def _start_widened(self, x: Any, op: Op, scale: float, name: str) -> Work:
        """Start reducing a device tensor in a wider dtype, such as float32 for bfloat16."""
        if x.is_complex():
            raise UnsupportedError(
                f"Horovod cannot reduce {x.dtype} on {x.device.type}; pass torch.view_as_real(x), "
                "or use hvd.init('torch')"
            )
        wide = x.float() if x.is_floating_point() else x.int()
        if x.is_floating_point():
            warn_once(
                self.rank,
                f"Horovod has no {x.dtype}, so these tensors are sent as float32. To send them as "
                "they are, use hvd.init('torch')",
            )
        handle = self._binding.allreduce_starter(wide, op, scale, name, self._group)()
        return _HorovodWork(self, handle, x, lambda: x.copy_(wide))

    def _allreduce(self, flat: Array, op: Op, scale: float) -> None:
        name = self._name("allreduce")
        if self._is_reducible(flat):
            self._run(self._binding.allreduce_starter(flat, op, scale, name, self._group))
            return
        if self._binding.blocks:
            self._compare_calls(flat, name)
        self._allreduce_otherwise(flat, op, scale)

    def _is_reducible(self, x: Any) -> bool:
        """Return whether Horovod reduces ``x`` natively, and therefore checks for mismatches."""
        native = is_device_tensor(x) or x.dtype.name in self._binding.reducible
        return bool(native and np.prod(x.shape) != 0)

    def _compare_calls(self, x: Array, label: str) -> None:
        """Raise an error, instead of hanging, if other ranks reduce a different dtype under
        ``label``.

        Horovod compares dtypes and shapes, so this all-reduces a marker whose unusual shape encodes
        the dtype.
        """
        number = 0 if is_device_tensor(x) else x.dtype.num
        mark = np.zeros((1,) * 9 + (1 + number,), np.int32)
        try:
            self._run(self._binding.allreduce_starter(mark, Op.SUM, 1.0, label, self._group))
        except MismatchError as error:
            raise MismatchError(
                f"{error} Here it is {x.dtype} of shape {tuple(x.shape)}, which Horovod knows as "
                f"int32 of shape {mark.shape}"
            ) from None

    def _allreduce_otherwise(self, flat: Array, op: Op, scale: float) -> None:
        """Reduce dtypes that Horovod lacks: bfloat16 as float32, and others with an all-gather."""
        if is_bfloat16(flat.dtype) and flat.size:
            wide = flat.astype(np.float32)
            self._allreduce(wide, op, scale)
            flat[:] = wide.astype(flat.dtype)
            return
        if flat.dtype.name in self._binding.reducible:
            return  # The array is empty on all ranks.
        arrays = self._allgather(flat)
        lengths = [len(array) for array in arrays]
        if len(set(lengths)) > 1:
            raise MismatchError(
                f"ranks called different things: allreduce of {flat.dtype} with different shapes, "
                f"of {lengths} elements by rank"
            )
        flat[:] = combine(arrays, op, scale)

    def _allreduce_device(self, x: Any, op: Op, scale: float) -> None:
        name = self._name("allreduce")
        if self._has_kernel(x):
            self._run(self._binding.allreduce_starter(x, op, scale, name, self._group))
        else:
            self._start_widened(x, op, scale, name).wait()

    def _adasum(self, flat: Array, scale: float) -> None:
        if self._has_all_ranks and self._is_reducible(flat):
            self._allreduce(flat, Op.ADASUM, scale)
        else:
            super()._adasum(flat, scale)

    def _adasum_device(self, x: Any, scale: float) -> None:
        if self._has_all_ranks:
            self._allreduce_device(x, Op.ADASUM, scale)
        else:
            super()._adasum_device(x, scale)

    # --- the other collectives --------------------------------------------------------

    def check_device(self, x: Any) -> None:
        """Accept every tensor: Horovod takes it, or it is copied through the host."""

    def _broadcast(self, flat: Array, root: int) -> None:
        if flat.size:
            # Horovod has few dtypes, and a broadcast needs only the bytes.
            self._broadcast_device(flat.view(np.uint8), root)

    def _broadcast_device(self, x: Any, root: int) -> None:
        if is_device_tensor(x):
            self._check_gpu_count(x)
            x = x.as_strided((x.numel(),), (1,)).view(sys.modules["torch"].uint8)
        name = self._name("broadcast")
        self._run(lambda: self._binding.broadcast_start(x, self._ranks[root], name, self._group))

    def _allgather(self, x: Array) -> list[Array]:
        shape = x.shape[1:] if x.ndim else ()
        row_bytes = x.itemsize * int(np.prod(shape))
        rows = self._allgather_into_array(np.array([len(x) if x.ndim else 1], np.int64)).ravel()
        if row_bytes == 0 or rows.sum() == 0:
            return [np.empty((int(n), *shape), x.dtype) for n in rows]
        sent = x.reshape(-1).view(np.uint8).reshape(-1, row_bytes)
        received = self._gather(sent, "allgather")
        whole = np.ascontiguousarray(received).reshape(-1).view(x.dtype).reshape(-1, *shape)
        arrays = np.split(whole, np.cumsum(rows)[:-1])
        return [array.reshape(()) for array in arrays] if x.ndim == 0 else arrays

    def _alltoall(self, parts: list[Array]) -> list[Array]:
        shape, dtype = parts[0].shape[1:], parts[0].dtype
        row_bytes = dtype.itemsize * int(np.prod(shape))
        rows = np.array([len(part) for part in parts], np.int32)
        # Horovod exchanges the counts itself, but must not be called without any data.
        if not self._allgather_into_array(np.array([rows.any()], np.uint8)).any():
            return [np.empty((0, *shape), dtype) for _ in parts]
        if row_bytes == 0:
            sent = rows.view(np.uint8).reshape(self.size, -1)
            counts, _ = self._exchange_rows(sent, np.ones_like(rows))
            rows = np.ascontiguousarray(counts).reshape(-1).view(np.int32)
            return [np.empty((int(n), *shape), dtype) for n in rows]
        sent = np.concatenate(parts).reshape(-1).view(np.uint8).reshape(-1, row_bytes)
        incoming, received = self._exchange_rows(sent, rows)
        whole = np.ascontiguousarray(incoming).reshape(-1).view(dtype).reshape(-1, *shape)
        return np.split(whole, np.cumsum(received)[:-1])

    def _exchange_rows(self, sent: Array, rows: Array) -> tuple[Array, Array]:
        try:
            return self._binding.alltoall(sent, rows, self._name("alltoall"), self._group)
        except Exception as error:
            self._raise_if_mismatch(error)
            raise

    def _allgather_into_array(self, row: Array) -> Array:
        sent = row.view(np.uint8).reshape(1, -1)
        rows = self._gather(sent, "exchange")
        return np.ascontiguousarray(rows).reshape(-1).view(row.dtype).reshape(self.size, -1)

    def _gather(self, sent: Array, collective: str) -> Array:
        try:
            return self._binding.allgather(sent, self._name(collective), self._group)
        except Exception as error:
            if "not supported with Join" in str(error):
                raise RanksJoinedError(
                    "a rank has joined; over Horovod only all-reduce goes on after join(). Use "
                    "the communicator 'mpi', which also serves gathers"
                ) from error
            self._raise_if_mismatch(error)
            raise

    def _finish(self, handle: Any) -> None:
        """Wait for a collective that has started."""
        self._run(lambda: handle)

    def _run(self, start: Callable[[], Any]) -> None:
        """Start a collective, wait for it, and translate Horovod's errors."""
        try:
            self._binding.finish(start())
        except Exception as error:
            self._raise_if_mismatch(error)
            raise

    def _raise_if_mismatch(self, error: Exception) -> None:
        text = str(error)
        for line in text.splitlines():  # TensorFlow puts stacks around Horovod's sentence.
            if "Mismatched" in line:
                raise MismatchError(f"ranks called different collectives: {line}") from error
        if "has been shut down" in text:
            raise MismatchError(
                f"another rank ended the program or called shutdown(), while rank {self.rank} "
                f"waits for it in {self.watchdog.describe_call()}. {REMEDY}"
            ) from error

    def join(self) -> int:
        """Contribute zeros to the other ranks' all-reduces until all ranks have joined."""
        last = self._binding.join()
        # Resynchronize the call counter, which is part of the names.
        self._joins += 1
        counts = np.array([[self._started]], np.int64).view(np.uint8)
        name = f"hpc_dl.{self._label}.joined.{self._joins}"
        table = self._binding.allgather(counts, name, self._group).view(np.int64)
        self._started = int(table.max())
        return last

    # --- groups -----------------------------------------------------------------------

    def split(self, color: int | None, key: int = 0) -> "HorovodCommunicator | None":
        """Create process sets of the ranks that pass the same color, in rank order.

        Raises:
            UnsupportedError: This communicator is itself a subset (Horovod registers process sets
                on all ranks of the job), or the keys request a different order.
        """
        self._check_color(color)
        if not self._has_all_ranks:
            raise UnsupportedError(
                "Horovod registers a process set with all ranks of the job, so a group of some "
                "of them cannot be split; split the communicator of all ranks"
            )
        row = np.array([color is not None, color or 0, key], np.int64)
        table = self.allgather_into_array(row)
        self._splits += 1
        own: HorovodCommunicator | None = None
        for group_color in sorted({int(c) for colored, c, _ in table if colored}):
            ranks = [r for r, (colored, c, _) in enumerate(table) if colored and c == group_color]
            keys = [int(table[r][2]) for r in ranks]
            if keys != sorted(keys):
                raise UnsupportedError(
                    f"Horovod keeps the ranks of a process set in ascending order; got keys {keys} "
                    f"for ranks {ranks}. Leave the keys out, or use the communicator 'mpi'"
                )
            group = self._process_set(ranks)
            if color == group_color:
                label = f"split{self._splits}.{group_color}"
                own = HorovodCommunicator(self._binding, group, ranks, label)
        return own

    def _process_set(self, ranks: list[int]) -> Any:
        if len(ranks) == self.size:
            return self.hvd.global_process_set
        known = _process_sets.get(tuple(ranks))
        if known is None:
            known = _process_sets[tuple(ranks)] = self.hvd.add_process_set(ranks)
        return known


class _HorovodWork:
    """Handle of an all-reduce in Horovod's background thread."""

    def __init__(
        self, owner: HorovodCommunicator, handle: Any, x: Array, then: Callable[[], object] | None
    ):
        self._owner, self._handle, self._x, self._then = owner, handle, x, then
        self._finished = False

    def done(self) -> bool:
        return self._finished or self._owner._binding.poll(self._handle)

    def wait(self) -> Array:
        if not self._finished:
            self._finished = True
            self._owner._finish(self._handle)
            if self._then is not None:
                self._then()
        return self._x
