"""Store any torch tensor as dense arrays in C order: strided, sparse, quantized or nested ones."""

import functools
import math
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

#: The dtypes that NumPy or ml_dtypes has under the same name, besides the 8-bit floats.
_ARRAY_TYPES = {
    *("bool", "bfloat16", "float16", "float32", "float64", "complex64", "complex128"),
    *(f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64)),
}


@functools.lru_cache(1024)
@functools.lru_cache(1024)  # Thousands of tensors have only a few shapes.
def c_strides(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return the strides of a shape in C order, in elements.

    >>> c_strides((2, 3, 4))
    (12, 4, 1)
    """
    return tuple(math.prod(shape[axis + 1 :]) for axis in range(len(shape)))


def strides_of(x: Any) -> tuple[int, ...] | None:
    """Return the strides to restore, in elements, or None for C order.

    Like pickle, this keeps only the Fortran order of a NumPy array.
    """
    if isinstance(x, np.ndarray):
        return c_strides(x.shape[::-1])[::-1] if x.flags.fnc else None
    torch = sys.modules.get("torch")
    if torch is None or not isinstance(x, torch.Tensor) or x.numel() < 2:
        return None
    strides = x.stride()
    return None if strides == c_strides(x.shape) else tuple(strides)


def with_strides(x: Any, strides: Sequence[int] | None, device: Any = None) -> Any:
    """Return a copy of a tensor with a result of `strides_of`, optionally on another device."""
    if isinstance(x, np.ndarray):
        return np.array(x, order="C" if strides is None else "F")
    strides = c_strides(x.shape) if strides is None else strides
    result = x.new_empty_strided(x.shape, strides, device=device or x.device)
    if all(strides):
        return result.copy_(x)
    # torch refuses to write to an expanded dimension, whose elements share their memory.
    once = tuple(slice(None if step else 1) for step in strides)
    result[once].copy_(x[once])
    return result


def is_one_array(x: Any) -> bool:
    """Return whether a torch tensor is dense, with values of a dtype that an array can have."""
    return (
        x.layout is sys.modules["torch"].strided
        and _is_array_type(x.dtype)
        and not (x.is_meta or x.is_nested or hasattr(x, "__tensor_flatten__"))
    )


@functools.cache
def _is_array_type(dtype: object) -> bool:
    name = str(dtype).removeprefix("torch.")
    return name in _ARRAY_TYPES or name.startswith("float8")


def take_apart(x: Any) -> tuple[list[Any], dict[str, Any]] | None:
    """Return the description and the dense components of a tensor that is not one array."""
    torch = sys.modules["torch"]
    dtype, layout = (str(name).removeprefix("torch.") for name in (x.dtype, x.layout))
    if x.is_meta or hasattr(x, "__tensor_flatten__"):
        return None
    if x.is_nested:
        return ["nested"], {str(number): part for number, part in enumerate(x.detach().unbind())}
    if layout == "sparse_coo":  # Coalescing would change the order of later sums.
        parts = {"indices": x._indices(), "values": x._values()}
        return [layout, list(x.shape), x.is_coalesced()], parts
    if layout.startswith("sparse"):
        x, by_row = x.detach(), layout.endswith("r")
        parts = {
            "compressed_indices": x.crow_indices() if by_row else x.ccol_indices(),
            "plain_indices": x.col_indices() if by_row else x.row_indices(),
            "values": x.values(),
        }
        return [layout, list(x.shape)], parts
    if layout != "strided" or _is_array_type(x.dtype):
        return None
    if not x.is_quantized:
        return ["bits", dtype], {"values": x.detach().view(getattr(torch, f"int{8 * x.itemsize}"))}
    if dtype not in ("qint8", "quint8", "qint32"):  # torch cannot rebuild packed ones.
        return None
    if x.qscheme() is torch.per_tensor_affine:
        return ["quantized", x.q_scale(), x.q_zero_point()], {"values": x.int_repr()}
    parts = {"scales": x.q_per_channel_scales(), "zero_points": x.q_per_channel_zero_points()}
    return ["quantized_per_channel", x.q_per_channel_axis()], {"values": x.int_repr(), **parts}


@dataclass(frozen=True, eq=False)
class TensorComponents:
    """A result of `take_apart`, whose components may still be in files."""

    description: list[Any]
    components: dict[str, Any]

    def assemble(self) -> Any:
        """Return the tensor. The components must have been read."""
        torch, parts = sys.modules["torch"], list(self.components.values())
        match self.description:
            case ["nested"]:
                return torch.nested.nested_tensor(parts)
            case ["sparse_coo", shape, is_coalesced]:
                return torch.sparse_coo_tensor(
                    *parts, shape, is_coalesced=is_coalesced, check_invariants=True, device="cpu"
                )
            case ["sparse_csr" | "sparse_csc" | "sparse_bsr" | "sparse_bsc" as name, shape]:
                # torch works with unsorted indices, and saves them, although its check fails.
                layout = getattr(torch, name)
                return torch.sparse_compressed_tensor(
                    *parts, shape, layout=layout, check_invariants=False, device="cpu"
                )
            case ["bits", name] if isinstance(vars(torch).get(name), torch.dtype):
                return parts[0].view(vars(torch)[name])
            case ["quantized", scale, zero_point]:
                return torch._make_per_tensor_quantized_tensor(*parts, scale, zero_point)
            case ["quantized_per_channel", axis]:
                return torch._make_per_channel_quantized_tensor(*parts, axis)
        raise ValueError(f"{self.description} is unknown")
