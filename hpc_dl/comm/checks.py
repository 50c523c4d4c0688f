"""Check the arguments of communicators, before any rank waits for another."""

import functools
import logging
from typing import Any

import numpy as np

from hpc_dl.comm import adasum
from hpc_dl.comm.protocol import ANY, Array, Op
from hpc_dl.core.arrays import is_bfloat16, is_device_tensor
from hpc_dl.errors import OptionError, UnsupportedError

log = logging.getLogger("hpc_dl.comm")


@functools.cache
def warn_once(rank: int, message: str) -> None:
    """Log a warning on rank 0, once for each message."""
    if rank == 0:
        log.warning("%s", message)


class Checks:
    """The checks, as methods of a communicator."""

    name: str
    size: int

    def _resolve(self, x: Array, op: Op, scale: float, call: str) -> tuple[Op, float]:
        """Check op and scale against the type of ``x``.

        Returns:
            For AVERAGE a scaled SUM, except of integers; see ``BaseCommunicator._rescale``.
        """
        if is_device_tensor(x):
            dtype: Any = x.dtype
            real = bool(dtype.is_floating_point or dtype.is_complex)
            # The checks depend only on the kind of number, and NumPy lacks some of torch's dtypes.
            kind = np.complex64 if dtype.is_complex else np.float32 if real else np.int64
            check_number_type(np.dtype(np.bool_ if str(dtype) == "torch.bool" else kind), op)
        else:
            self._check_array(x, call)
            real = check_number_type(x.dtype, op)
        if op is Op.ADASUM:
            adasum.check_size(self.size)
            return (Op.SUM if self.size == 1 else op), scale
        if op is Op.AVERAGE and real:
            return Op.SUM, scale / self.size
        if scale != 1.0 and op in (Op.MIN, Op.MAX, Op.PRODUCT):
            raise UnsupportedError(
                f"a scale factor ({scale}) goes with the ops sum and average, not with {op.value}"
            )
        return op, scale

    def _check_array(self, x: Array, call: str) -> None:
        if not isinstance(x, np.ndarray):
            raise UnsupportedError(
                f"{call} over {self.name!r} takes NumPy arrays; got {type(x).__name__}. "
                "hpc_dl.arrays.host_view gives the array of a torch or TensorFlow tensor"
            )
        if x.dtype.hasobject:
            raise UnsupportedError(
                f"{call} moves the bytes of an array, and one of type object holds addresses; "
                "use hpc_dl.torch.allgather_object or broadcast_object"
            )

    def _flat(self, x: Array, call: str) -> Array:
        """Return a view of one dimension; tensors on GPUs as they are."""
        if is_device_tensor(x):
            tensor: Array = self._contiguous_tensor(x, call)
            return tensor
        self._check_array(x, call)
        if not x.flags.c_contiguous:
            raise UnsupportedError(
                f"{call} works in place and needs a contiguous array; got strides {x.strides} "
                f"for shape {x.shape}. Pass numpy.ascontiguousarray(x) and use its result"
            )
        if not x.flags.writeable:
            raise UnsupportedError(f"{call} works in place; got a read-only array. Pass a copy")
        return x.reshape(-1)

    def _contiguous_tensor(self, x: Any, call: str) -> Any:
        if x.device.type == "meta":
            raise UnsupportedError(self._no_device(x, call))
        if not x.is_contiguous():
            raise UnsupportedError(
                f"{call} works in place and needs a contiguous tensor; got strides {x.stride()} "
                f"for shape {tuple(x.shape)}. Pass x.contiguous() and use its result"
            )
        return x

    def _readable(self, x: Array, call: str) -> Array:
        if is_device_tensor(x):
            raise UnsupportedError(self._no_device(x, call))
        self._check_array(x, call)
        return x if x.flags.c_contiguous else np.ascontiguousarray(x)

    def _no_device(self, x: Any, call: str = "this collective") -> str:
        if x.device.type == "meta":
            return (
                "a tensor on the device 'meta' has no values; let its module have some first, by "
                "module.to_empty(device='cpu') and what initialises it"
            )
        return (
            f"{call} over {self.name!r} cannot take a tensor on {x.device}; use the "
            "communicator 'torch', which has NCCL from torch's wheel (hvd.init('torch')), a CUDA-"
            "aware MPI (mpi:cuda=aware), or let it be copied through the host (mpi:cuda=stage)"
        )

    def _check_rank(self, rank: int, argument: str) -> None:
        if not 0 <= rank < self.size:
            raise OptionError(
                f"{argument} {rank} is no rank of this group; valid: 0..{self.size - 1}"
            )

    def _check_address(self, rank: int, argument: str, tag: int) -> None:
        allows_any = argument == "source"
        if not (allows_any and rank == ANY):
            self._check_rank(rank, argument)
        if tag < 0 and not (allows_any and tag == ANY):
            raise OptionError(f"tag {tag} of a message; valid: 0 or more")

    def _check_color(self, color: int | None) -> None:
        if color is not None and color < 0:
            raise OptionError(f"split: color {color}; valid: 0 or more, or None to stay outside")


def check_number_type(dtype: np.dtype[Any], op: Op) -> bool:
    """Refuse a type that ``op`` is not defined for, before any rank waits for another.

    Returns:
        Whether values of this type can be divided: whether they have an average.

    Raises:
        UnsupportedError: the message lists what is defined.
    """
    if dtype.kind == "b":
        if op not in (Op.MIN, Op.MAX):
            raise UnsupportedError(
                f"{op.value} is not defined for bool; valid ops: min (all), max (any). To count, "
                "convert to an integer type"
            )
        return False
    if dtype.kind not in "iufc" and not is_bfloat16(dtype):
        raise UnsupportedError(
            f"{op.value} is not defined for {dtype}; valid types: bool (min, max), integers, "
            "floats, bfloat16, complex (sum, average, product)"
        )
    if not dtype.isnative:
        raise UnsupportedError(
            f"{dtype.str} is not in this machine's byte order; pass "
            "x.astype(x.dtype.newbyteorder('='))"
        )
    if dtype.kind == "c" and op not in (Op.SUM, Op.AVERAGE, Op.PRODUCT):
        raise UnsupportedError(
            f"{op.value} is not defined for {dtype}; valid ops: sum, average, product"
        )
    if dtype.kind in "iu" and op is Op.ADASUM:
        raise UnsupportedError(
            f"adasum is not defined for {dtype}; valid ops: sum, average, min, max, product"
        )
    return dtype.kind not in "iu"
