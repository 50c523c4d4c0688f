"""Placeholders for tensors on another pipeline stage. Reading one raises `OptionError`.

A script may ask for their shapes, and may initialize or freeze them as it does its own parameters,
which has no effect. Anything that needs their values raises an error that says where these are.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NoReturn

import torch
from torch._subclasses.fake_tensor import (
    DataDependentOutputException,
    DynamicOutputShapeException,
    FakeTensor,
    FakeTensorMode,
)
from torch.utils._pytree import tree_leaves, tree_map_only

from hpc_dl.errors import OptionError


def _refuse() -> NoReturn:
    raise OptionError(  # An operator would swallow UnsupportedError, which is a TypeError.
        "this code uses a parameter or an attribute of a layer that is on another rank, or a "
        "tensor that such a layer has computed. To run the model, call the pipeline instead of the "
        "model. To read its weights, use named_parameters() or full_state_dict() of the pipeline. "
        "For a term of the loss, let the layer return it, and let the model return the sum"
    )


def reads_only_metadata(func: Any) -> bool:
    """Return whether an ATen operation creates a tensor like its argument, with other values."""
    name = func.overloadpacket.__name__
    return bool(name.endswith("_like") or name.startswith("new_"))


def _needs_no_values(func: Any, args: Any, kind: type) -> bool:
    """Return whether an operation only writes, views or copies a placeholder."""
    if not args or not isinstance(args[0], kind):
        return False
    is_copy = func.overloadpacket.__name__ in ("clone", "_to_copy") or reads_only_metadata(func)
    return is_copy or func.namespace == "prim" or func._schema.arguments[0].alias_info is not None


class Absent(torch.Tensor):
    """Placeholder for a parameter or buffer of another rank, in a model that is split by names."""

    __torch_function__ = torch._C._disabled_torch_function_impl  # type: ignore[assignment]

    @staticmethod
    def __new__(cls: Any, like: torch.Tensor, device: torch.device) -> Any:
        """Return a tensor without storage, with the shape and dtype of ``like``."""
        return torch.Tensor._make_wrapper_subclass(cls, like.shape, dtype=like.dtype, device=device)

    def __repr__(self) -> str:  # type: ignore[override]
        return f"<tensor of shape {tuple(self.shape)} on another rank of the pipeline>"

    def __deepcopy__(self, memo: Any) -> "Absent":
        return self

    def tolist(self) -> NoReturn:
        """Raise `OptionError`, since the values are on another rank."""
        _refuse()

    def numpy(self, *, force: bool = False) -> NoReturn:
        """Raise `OptionError`, since the values are on another rank."""
        _refuse()

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        if not _needs_no_values(func, args, cls):
            _refuse()
        if func._schema.is_mutable:
            return args[0]
        shapes = tree_map_only(
            cls, lambda x: torch.empty(x.shape, dtype=x.dtype, device="meta"), args
        )
        result = func(*shapes, **{k: x for k, x in (kwargs or {}).items() if k != "device"})
        return tree_map_only(torch.Tensor, lambda x: cls(x, args[0].device), result)


class GuardedFakes(FakeTensorMode):
    """A ``FakeTensorMode`` that allows computation only inside the model's forward pass.

    A fake tensor that the model stores, in whatever place, is therefore never mistaken for a value.
    """

    def __init__(self) -> None:
        super().__init__(allow_non_fake_inputs=True)
        self._is_open = self._is_dispatching = False

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Allow computations with fake tensors in this context."""
        before, self._is_open = self._is_open, True
        try:
            yield
        finally:
            self._is_open = before

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if self._is_dispatching:
            return super().__torch_dispatch__(func, types, args, kwargs or {})
        if not (self._is_open or _needs_no_values(func, args, FakeTensor)) and any(
            isinstance(x, FakeTensor) for x in tree_leaves((args, kwargs))
        ):
            _refuse()
        self._is_dispatching = True
        try:
            return super().__torch_dispatch__(func, types, args, kwargs or {})
        except (DataDependentOutputException, DynamicOutputShapeException) as error:
            raise OptionError(
                f"{func} needs the values of a tensor that only the rank of its layer has"
            ) from error
        finally:
            self._is_dispatching = False


def is_placeholder(x: Any) -> bool:
    """Return whether a value is a placeholder for a tensor on another rank."""
    return isinstance(x, Absent | FakeTensor)
