"""Proxies for ``p.grad`` of sharded parameters, which support clipping and loss scaling."""

from __future__ import annotations

import math
import threading
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from numbers import Number
from typing import Any

import numpy as np
import torch
from torch.utils.hooks import RemovableHandle

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import is_host_device
from hpc_dl.core.patches import at_end_of_backward
from hpc_dl.errors import HpcDlError, UnsupportedError
from hpc_dl.torch.patches import allow_foreach
from hpc_dl.torch.zero.agreement import step_call
from hpc_dl.torch.zero.parameters import ShardedParameters
from hpc_dl.world import CallSignature, Group
from hpc_dl.world.group import JoinedStep

aten = torch.ops.aten
#: In-place elementwise operators, which each rank can apply to its own shard.
_ELEMENTWISE = {
    *(aten.mul_.Tensor, aten.mul_.Scalar, aten.div_.Tensor, aten.div_.Scalar),
    *(aten.clamp_.default, aten.clamp_min_.default, aten.clamp_max_.default),
    *(aten.nan_to_num_.default, aten.zero_.default),
}
#: The operators that torch calls with ``foreach=True``, and their single-tensor equivalents.
_FOR_EACH = {
    aten._foreach_norm.Scalar: aten.linalg_vector_norm.default,
    aten._foreach_mul_.Tensor: aten.mul_.Tensor,
    aten._foreach_mul_.Scalar: aten.mul_.Scalar,
    aten._foreach_div_.Tensor: aten.div_.Tensor,
    aten._foreach_div_.Scalar: aten.div_.Scalar,
    aten._foreach_clamp_min_.Scalar: aten.clamp_min_.default,
    aten._foreach_clamp_max_.Scalar: aten.clamp_max_.default,
}


class ShardedGradient(torch.Tensor):
    """Proxy for ``p.grad`` of a sharded parameter. It has no storage.

    It supports norms and in-place elementwise operations, and therefore ``clip_grad_norm_``,
    ``clip_grad_value_`` and ``GradScaler``. Every rank must make the same calls. Any other
    operation raises ``UnsupportedError``.
    """

    # The garbage collector cannot see the reference from a parameter to its gradient, so a strong
    # reference to either of these would keep the model and its optimizer alive forever.
    _weak_owner: weakref.ref[VisibleGradients]
    _parameter_id: int

    @staticmethod
    def __new__(cls, p: torch.Tensor, owner: VisibleGradients) -> ShardedGradient:
        """Create the proxy for a parameter's gradient."""
        made: ShardedGradient = torch.Tensor._make_wrapper_subclass(
            cls, p.shape, strides=p.stride(), dtype=p.dtype, device=p.device
        )
        made._weak_owner, made._parameter_id = weakref.ref(owner), id(p)
        return made

    @property
    def _owner(self) -> VisibleGradients:
        # In torch 2.5, the proxy loses its attributes when its owner is garbage collected.
        owner = self._weak_owner() if "_weak_owner" in vars(self) else None
        if owner is None:
            raise UnsupportedError(
                "the optimizer that held the shards of this gradient (shard=...) was deleted; "
                "remove the gradient with zero_grad(set_to_none=True)"
            )
        return owner

    @property
    def _parameter(self) -> torch.Tensor:
        return self._owner.by_id[self._parameter_id]

    def __repr__(self, **_: Any) -> str:  # type: ignore[override]
        """Show only the shape and dtype, since no rank has all the values."""
        return f"ShardedGradient(shape={tuple(self.shape)}, dtype={self.dtype})"

    @property
    def data(self) -> torch.Tensor:
        """Another proxy for the same gradient."""
        return super().data

    @data.setter
    def data(self, value: torch.Tensor) -> None:
        # `p.grad.data /= 2` assigns the proxy that it has changed in place.
        if not isinstance(value, ShardedGradient) or value._parameter_id != self._parameter_id:
            raise _refusal("assignment to p.grad.data")

    def _refuse_operator(self, other: Any) -> Any:
        if isinstance(other, torch.Tensor | Number):
            raise _refusal("arithmetic or comparison with p.grad")
        return NotImplemented

    # torch's operators swallow every TypeError, and so an UnsupportedError. `+=` would then fail
    # without a reason, and `==` would compare identities. The in-place forms fall back on these.
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = _refuse_operator
    __truediv__ = __rtruediv__ = __pow__ = __rpow__ = _refuse_operator
    __matmul__ = __rmatmul__ = _refuse_operator
    __eq__ = __ne__ = __lt__ = __le__ = __gt__ = __ge__ = _refuse_operator
    __hash__ = torch.Tensor.__hash__

    @classmethod
    def __torch_dispatch__(  # type: ignore[override]
        cls, func: Any, types: Iterable[type], args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        """Run a supported operator on this rank's shard, and reject all others."""
        options: Mapping[str, Any] = kwargs or {}
        own, *rest = args if args else (None,)
        if isinstance(own, ShardedGradient) and own._owner.is_pending:
            raise HpcDlError(
                "the gradients are not reduced yet, because this step has several calls of "
                "backward(). Call optimizer.synchronize() after the last of them, before gradients "
                "that are sharded (shard=...) are clipped, unscaled, read or added to"
            )
        if func in _FOR_EACH:
            return _for_each(func, args[0], rest, options)
        if func is aten._amp_foreach_non_finite_check_and_unscale_.default:
            return _unscale(*args)
        if isinstance(own, ShardedGradient) and not any(isinstance(x, cls) for x in rest):
            if func is aten.linalg_vector_norm.default and not rest[1:]:
                norm = own._owner.norms_of([own._parameter], float(rest[0] if rest else 2))[0]
                return norm.to(options.get("dtype") or own.dtype)
            if func in _ELEMENTWISE:
                own._owner.change(own._parameter, func, *rest, **options)
                return own
            if func is aten.detach.default:
                return ShardedGradient(own._parameter, own._owner)
        if func is aten.add_.Tensor:
            raise UnsupportedError(
                "backward() cannot accumulate into gradients that are already sharded "
                "(shard=...). Call optimizer.zero_grad() first; if several models have "
                "optimizers, as in a GAN, call it for every model that the loss depends on. For "
                "several passes per step, pass backward_passes_per_step to DistributedOptimizer, "
                "and do not use compiled autograd; for several losses, call backward() on their "
                "sum. Call clip_grad_norm_ only after the last pass of a step"
            )
        raise _refusal(str(func))


allow_foreach.install(ShardedGradient)


def _refusal(operation: str) -> UnsupportedError:
    return UnsupportedError(
        f"{operation}: each rank has only a shard of this gradient (shard=...). "
        "torch.nn.utils.clip_grad_norm_, clip_grad_value_, norms and in-place multiplication "
        "are supported; other operations need an optimizer without shard="
    )


def _for_each(
    func: Any, gradients: Sequence[Any], args: Sequence[Any], options: Mapping[str, Any]
) -> list[torch.Tensor] | None:
    """Run a ``_foreach_`` operator, fused if all gradients are proxies of the same optimizer."""
    is_norm = func is aten._foreach_norm.Scalar
    if is_norm and args[1:]:  # Only this operator takes the dtype by position.
        args, options = args[:1], {"dtype": args[1]}
    owner = gradients[0]._owner if isinstance(gradients[0], ShardedGradient) else None
    parameters = None if owner is None else owner.parameters_of(gradients)
    has_proxy = any(isinstance(x, ShardedGradient) for x in args)
    if owner is None or parameters is None or has_proxy or owner.is_pending:
        results = [_FOR_EACH[func](gradient, *args, **options) for gradient in gradients]
        return results if is_norm else None
    if not is_norm:
        owner.change_all(parameters, func, *args)
        return None
    norms: list[torch.Tensor] = owner.norms_of(parameters, float(args[0] if args else 2))
    dtype = options.get("dtype") or owner.common_dtype
    dtypes = [p.dtype for p in parameters] if dtype is None else [dtype] * len(parameters)
    if {*dtypes} == {norms[0].dtype}:  # All norms have the same.
        return norms
    if len({*dtypes}) == len({p.device for p in parameters}) == 1:
        return list(torch.stack(norms).to(dtypes[0]).unbind())
    return [norm.to(dtype) for norm, dtype in zip(norms, dtypes, strict=True)]


def _unscale(gradients: list[torch.Tensor], found: torch.Tensor, factor: torch.Tensor) -> None:
    """Unscale gradients for ``GradScaler``, and set ``found`` if any rank's shard is not finite."""
    norms = torch._foreach_norm(gradients, math.inf)
    found.masked_fill_(~torch.stack(norms).isfinite().all(), 1)
    if not is_host_device(factor.device):
        torch._foreach_mul_(gradients, factor.reshape(()))
    elif (multiplier := factor.item()) != 1:
        torch._foreach_mul_(gradients, multiplier)


class VisibleGradients(dict[torch.Tensor, ShardedGradient]):
    """The gradient proxies of one optimizer, keyed by parameter. They share their collectives."""

    def __init__(
        self,
        parameters: Sequence[torch.Tensor],
        sharded: ShardedParameters,
        group: Group,
        label: str,
    ):
        """Create a proxy for each parameter.

        Args:
            sharded: Holds this rank's gradient shards.
            label: The name of the collectives, which must be the same on all ranks.
        """
        super().__init__((p, ShardedGradient(p, self)) for p in parameters)
        self.by_id = {id(p): p for p in parameters}
        self.proxies = {id(p): proxy for p, proxy in self.items()}
        """The proxies by their parameter's ID, whose hash takes no Python call."""
        self._by_proxy = {id(proxy): p for p, proxy in self.items()}
        self._shards = {id(p): piece.values for p, piece in sharded.pieces.items()}
        """This rank's shards, by their parameter's ID."""
        dtypes = {p.dtype for p in parameters}
        self.common_dtype = dtypes.pop() if len(dtypes) == 1 else None
        """The dtype of all parameters, or None if they differ."""
        self._has_several_devices = len({p.device for p in parameters}) > 1
        self._is_double = any(p.dtype in (torch.float64, torch.complex128) for p in parameters)
        self.is_pending = False
        """Whether the proxies stand for gradients whose reduction has not finished."""
        self._sharded = sharded
        self._group = group
        self._label = label
        sharded.visible.append(self)
        self._joined = JoinedStep(lambda _: self._join_norms())
        group.register(f"{label}.norms", self._joined)

    def parameters_of(self, gradients: Sequence[Any]) -> list[torch.Tensor] | None:
        """Return the parameters of some gradients, or None unless all are proxies of this owner."""
        # Reading an attribute of each proxy would take longer than the operator that follows.
        with suppress(KeyError):
            return [*map(self._by_proxy.__getitem__, map(id, gradients))]
        # `detach()` makes further proxies.
        if all(isinstance(x, ShardedGradient) and x._weak_owner() is self for x in gradients):
            return [self.by_id[x._parameter_id] for x in gradients]
        return None

    def forget_norms(self) -> None:
        """Invalidate the cached norms, because the gradients have changed."""
        self._sharded.norms.clear()

    def norms_of(self, parameters: Sequence[torch.Tensor], order: float) -> list[torch.Tensor]:
        """Return the norms of some full gradients. Collective: every rank must call it."""
        norms, keys = self._sharded.norms.get(order, {}), [*map(id, parameters)]
        if not norms.keys() >= {*keys}:
            norms = self._sharded.norms[order] = self._compute_norms(order)
        return [norms[key] for key in keys]

    def _compute_norms(self, order: float) -> dict[int, torch.Tensor]:
        """Compute the norms of all gradients with a single all-reduce."""
        changes = self._sharded.changes.prepare()

        def combine() -> Sequence[torch.Tensor]:
            changes()
            self._group.tell_joined(order)
            return self._combine_norms(order)

        call = CallSignature(step_call(self._group), f"{self._label}.norms", scale=order)
        norms = self._sharded.agreement.run(call, combine)
        if self._has_several_devices:
            norms = [norm.to(p.device) for p, norm in zip(self, norms, strict=True)]
        return dict(zip(self.by_id, norms, strict=True))

    def _join_norms(self) -> None:
        """Take part in ``_compute_norms`` after ``join()``."""
        self._sharded.changes.receive()
        self._combine_norms(self._group.tell_joined())

    def _combine_norms(self, order: float) -> Sequence[torch.Tensor]:
        """Return the norm of every full gradient, computed from the norms of its shards."""
        here = {key: x for key, shard in self._shards.items() if (x := shard.grad) is not None}
        norms = torch._foreach_norm(list(here.values()), order) if here else ()
        found = dict(zip(here, norms, strict=True))
        neutral = math.inf if order < 0 else 0.0
        if (device := self._sharded.agreement.device) is None:
            values = np.array([float(found.get(key, neutral)) for key in self.by_id])
            return torch.from_numpy(self._combine_on_host(values, order)).unbind()
        # With one type for all of them, stacking takes a single kernel.
        dtype = next(iter(self)).real.dtype
        missing = torch.full((), neutral, dtype=dtype, device=device)
        own = [found.get(key, missing) for key in self.by_id]
        stacked = torch.stack([x.to(device) for x in own] if self._has_several_devices else own)
        stacked = stacked.double() if self._is_double else stacked.float()
        return self._combine_on_device(stacked, order).unbind()

    def _combine_on_device(self, values: torch.Tensor, order: float) -> torch.Tensor:
        comm: Any = self._group.comm
        if math.isinf(order):
            # A maximum over the ranks may lose a NaN.
            sign, is_nan = math.copysign(1, order), values.isnan()
            both = torch.stack([(sign * values).masked_fill_(is_nan, 0), is_nan.to(values.dtype)])
            comm.allreduce(both, Op.MAX)
            return (sign * both[0]).masked_fill_(both[1] > 0, math.nan)
        power = order or 1  # The norm of order 0 is a count.
        comm.allreduce(values.pow_(power), Op.SUM)
        return values.pow_(1 / power)

    def _combine_on_host(self, values: Array, order: float) -> Array:
        if math.isinf(order):
            # A maximum over the ranks may lose a NaN.
            sign, is_nan = math.copysign(1, order), np.isnan(values)
            both = np.concatenate([np.where(is_nan, 0, sign * values), is_nan])
            self._group.comm.allreduce(both, Op.MAX)
            return np.where(both[len(self) :], np.nan, sign * both[: len(self)])
        power = order or 1  # The norm of order 0 is a count.
        with np.errstate(divide="ignore", over="ignore"):
            values **= power
            self._group.comm.allreduce(values, Op.SUM)
            values **= 1 / power
        return values

    def change(self, p: torch.Tensor, call: Any, *args: Any, **options: Any) -> None:
        """Apply an in-place operator to this rank's shard of a gradient."""
        for norms in self._sharded.norms.values():
            # Keep the other norms, so that clipping parameters one by one needs only one
            # collective.
            norms.pop(id(p), None)
        self._sharded.changes.note([p], call, *args, **options)
        self._sharded.change_gradient(p, call, args, options)

    def change_all(self, parameters: Sequence[torch.Tensor], call: Any, *args: Any) -> None:
        """Apply an in-place ``_foreach_`` operator with a scalar to this rank's gradient shards."""
        sharded, keys = self._sharded, [*map(id, parameters)]
        for norms in sharded.norms.values():
            for key in keys:
                norms.pop(key, None)
        sharded.changes.note(parameters, _FOR_EACH[call], *args)
        own = [self._shards[key] for key in keys if key in self._shards]
        if shards := [x for shard in own if (x := shard.grad) is not None]:
            call(shards, *args)


class OpenGradients:
    """Lets further backward passes of a step accumulate into gradients that are already sharded.

    Any pass may turn out to be the last one, so a script must find proxies in ``p.grad`` after each
    of them. Autograd cannot accumulate into a proxy, so they are removed when the next pass reaches
    its first parameter.
    """

    def __init__(self, on_pass: Callable[[Collection[torch.Tensor]], None]):
        """Start without open gradients.

        Args:
            on_pass: A method that is called at the start of a further pass, with the parameters
                whose gradients the script has kept. It is referenced weakly.
        """
        self._on_pass = weakref.WeakMethod(on_pass)
        self._shown: dict[torch.Tensor, torch.Tensor] = {}
        self._hidden: dict[torch.Tensor, torch.Tensor] = {}
        self._hooks: dict[torch.Tensor, RemovableHandle] = {}
        self._lock = threading.RLock()  # Autograd has a thread for each device.

    def open(self, parameters: Iterable[torch.Tensor]) -> None:
        """Allow a further pass to add to the gradients of these parameters."""
        learning = [p for p in parameters if p.requires_grad]
        self._shown = {p: p.grad for p in learning if isinstance(p.grad, ShardedGradient)}
        self._hidden = {}
        for p in learning if self._shown else ():
            if p not in self._hooks:
                # The garbage collector cannot see a cycle through a hook.
                self._hooks[p] = p.register_hook(partial(_call, weakref.WeakMethod(self._hide)))

    def close(self) -> None:
        """Stop tracking the gradients, because the step has ended or a pass has added to them."""
        self._shown, self._hidden = {}, {}

    def _hide(self) -> None:
        with self._lock:
            shown, self._shown = self._shown, {}
            if not shown or (on_pass := self._on_pass()) is None:
                return
            kept = {p: proxy for p, proxy in shown.items() if p.grad is proxy}
            on_pass(kept)
            for p in kept:
                p.grad = None
            self._hidden = kept
            at_end_of_backward(self._restore)

    def _restore(self) -> None:
        """Undo ``_hide`` after ``autograd.grad``, which runs hooks but accumulates nothing."""
        with self._lock:
            if self._hidden:
                self._shown, self._hidden = self._hidden, {}
                for p, proxy in self._shown.items():
                    p.grad = proxy


def _call(method: weakref.WeakMethod[Callable[[], None]], _: torch.Tensor) -> None:
    if (alive := method()) is not None:
        alive()
