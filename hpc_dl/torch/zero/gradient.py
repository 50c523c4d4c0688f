"""Proxies for ``p.grad`` of sharded parameters, which support clipping and loss scaling."""

from __future__ import annotations

import math
import threading
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.autograd import Variable
from torch.utils.hooks import RemovableHandle

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import is_host_device
from hpc_dl.errors import HpcDlError, UnsupportedError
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
        if (owner := self._weak_owner()) is None:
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
                "are clipped, unscaled or read"
            )
        if func in _FOR_EACH:
            results = [_FOR_EACH[func](gradient, *rest, **options) for gradient in args[0]]
            return results if func is aten._foreach_norm.Scalar else None
        if func is aten._amp_foreach_non_finite_check_and_unscale_.default:
            return _unscale(*args)
        if isinstance(own, ShardedGradient) and not any(isinstance(x, cls) for x in rest):
            if func is aten.linalg_vector_norm.default and not rest[1:]:
                norm = own._owner.norm_of(own._parameter, float(rest[0] if rest else 2))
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
                "several passes per step, pass backward_passes_per_step to DistributedOptimizer; "
                "for several losses, call backward() on their sum"
            )
        raise UnsupportedError(
            f"{func}: each rank has only a shard of this gradient (shard=...). "
            "torch.nn.utils.clip_grad_norm_, clip_grad_value_, norms and in-place multiplication "
            "are supported; other operations need an optimizer without shard="
        )


def _unscale(gradients: Sequence[torch.Tensor], found: torch.Tensor, factor: torch.Tensor) -> None:
    """Unscale gradients for ``GradScaler``, and set ``found`` if any rank's shard is not finite."""
    norms = [torch.linalg.vector_norm(gradient, math.inf) for gradient in gradients]
    found.masked_fill_(~torch.stack(norms).isfinite().all(), 1)
    multiplier = factor.item() if is_host_device(factor.device) else factor
    if isinstance(multiplier, torch.Tensor) or multiplier != 1:
        for gradient in gradients:
            gradient.mul_(multiplier)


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
        self.is_pending = False
        """Whether the proxies stand for gradients whose reduction has not finished."""
        self._sharded, self._group, self._label = sharded, group, label
        sharded.visible.append(self)
        self._joined = JoinedStep(lambda _: self._join_norms())
        group.register(f"{label}.norms", self._joined)

    def forget_norms(self) -> None:
        """Invalidate the cached norms, because the gradients have changed."""
        self._sharded.norms.clear()

    def norm_of(self, p: torch.Tensor, order: float) -> torch.Tensor:
        """Return the norm of a parameter's full gradient. Collective: every rank must call it."""
        norms = self._sharded.norms
        if p not in norms.get(order, ()):
            norms[order] = self._compute_norms(order)
        return norms[order][p]

    def _compute_norms(self, order: float) -> dict[torch.Tensor, torch.Tensor]:
        """Compute the norms of all gradients with a single all-reduce."""
        changes = self._sharded.changes.prepare()

        def combine() -> Sequence[torch.Tensor]:
            changes()
            self._group.tell_joined(order)
            return self._combine_norms(order)

        call = CallSignature(step_call(self._group), f"{self._label}.norms", scale=order)
        norms = self._sharded.agreement.run(call, combine)
        return {p: norm.to(p.device) for p, norm in zip(self, norms, strict=True)}

    def _join_norms(self) -> None:
        """Take part in ``_compute_norms`` after ``join()``."""
        self._sharded.changes.receive()
        self._combine_norms(self._group.tell_joined())

    def _combine_norms(self, order: float) -> Sequence[torch.Tensor]:
        """Return the norm of every full gradient, computed from the norms of its shards."""
        here = {p: x for p, x in self._sharded.gradients().items() if x is not None and x.numel()}
        norms = torch._foreach_norm(list(here.values()), order) if here else ()
        found = dict(zip(here, norms, strict=True))
        neutral = math.inf if order < 0 else 0.0
        if (device := self._sharded.agreement.device) is None:
            values = np.array([float(found.get(p, neutral)) for p in self])
            return [torch.tensor(x) for x in self._combine_on_host(values, order)]
        # With one type for all of them, stacking takes a single kernel.
        dtype = next(iter(self)).real.dtype
        missing = torch.full((), neutral, dtype=dtype, device=device)
        stacked = torch.stack([found.get(p, missing).to(device) for p in self])
        is_double = any(p.dtype in (torch.float64, torch.complex128) for p in self)
        stacked = stacked.double() if is_double else stacked.float()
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
            norms.pop(p, None)
        self._sharded.changes.note(p, call, *args, **options)
        self._sharded.change_gradient(p, call, args, options)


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
            Variable._execution_engine.queue_callback(self._restore)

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
