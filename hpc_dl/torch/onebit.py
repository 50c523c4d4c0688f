"""1-bit Adam and 1-bit LAMB, which communicate compressed momentum after a warm-up.

Error feedback does not converge with optimizers that divide by a changing variance. These
optimizers therefore average uncompressed gradients for ``freeze_step`` steps and then freeze the
variance. From then on the update is linear in the gradient, so the momentum can be compressed as
aggressively as that of SGD.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar, overload

import torch
from torch.optim.optimizer import ParamsT

from hpc_dl.compress import Policy
from hpc_dl.compress.policy import SchemeSpec, shared_momentum
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.torch.memory import to_dense

log = logging.getLogger("hpc_dl")

State = dict[str, Any]
Group = dict[str, Any]
#: A float on the CPU. On an accelerator it is a 0-dim float64 tensor, so the host need not wait.
Scalar = Any
LossT = TypeVar("LossT")


class SharedMomentum(torch.optim.Optimizer, ABC):
    """Base class of the 1-bit optimizers; it also works without ``DistributedOptimizer``."""

    #: Whether gradients are momentum after ``freeze_step``; ``DistributedOptimizer`` sets it.
    receives_momentum = False
    #: Whether sparse gradients are reduced as dense ones, and so are momentum like all others.
    sparse_as_dense = False

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        *,
        freeze_step: int,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.0,
        floor: float = 0.1,
        compression: SchemeSpec = "onebit",
        others: Mapping[str, Any] | None = None,
    ):
        """Initialize the optimizer; see ``OneBitAdam`` for the arguments.

        Args:
            others: Defaults of further parameter group options, for subclasses.
        """
        self.freeze_step = freeze_step
        self._compression = compression
        defaults = {
            "lr": lr,
            "betas": betas,
            "eps": eps,
            "weight_decay": weight_decay,
            "floor": floor,
            "steps": 0,
            **(others or {}),
        }
        super().__init__(params, defaults)
        self.policy()

    def __getstate__(self) -> State:
        """Return the state for copying and pickling."""
        own = {"freeze_step": self.freeze_step, "_compression": self._compression}
        return {**super().__getstate__(), **own}

    def policy(self) -> Policy:
        """Return the compression policy that ``DistributedOptimizer`` uses for this optimizer.

        Raises:
            OptionError: If the parameter groups differ in ``betas[0]``, or the compression is
                invalid.
        """
        beta = _check_beta(self.param_groups)
        return shared_momentum(self._compression, beta, self.freeze_step)

    @property
    def steps(self) -> int:
        """The number of steps taken, not counting those that a ``GradScaler`` skipped."""
        return int(self.param_groups[0]["steps"])

    def momentum(self, p: torch.Tensor) -> torch.Tensor | None:
        """Return a parameter's momentum, or None before its first step."""
        momentum: torch.Tensor | None = self.state.get(p, {}).get("exp_avg")
        return momentum

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a parameter group; this is allowed only before the first step.

        Raises:
            OptionError: If a step has been taken, since the variance of all parameters is frozen
                together, or if an option is invalid, such as a different ``betas[0]``.
        """
        if self.param_groups and self.steps:
            raise OptionError(
                f"{type(self).__name__} has taken {self.steps} steps; add parameters before the "
                "first one, as the variance of all is frozen together"
            )
        options = {**self.defaults, **param_group}
        _check_options(options)
        _check_beta([*self.param_groups, options])
        super().add_param_group(param_group)

    @overload
    def step(self, closure: None = None) -> None: ...

    @overload
    def step(self, closure: Callable[[], LossT]) -> LossT: ...

    @torch.no_grad()
    def step(self, closure: Callable[[], LossT] | None = None) -> LossT | None:
        """Perform a single optimization step.

        Raises:
            OptionError: If a parameter gets its first gradient after the warm-up.
            UnsupportedError: If a gradient is complex, or sparse without ``sparse_as_dense``.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        frozen = self.steps >= self.freeze_step
        if frozen:
            self._refuse_first_gradients()
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    self._step_one(p, self._dense(p.grad), group, frozen)
            group["steps"] += 1
        if self.steps == self.freeze_step:
            self._warn_without_variance()
        return loss

    def _dense(self, grad: torch.Tensor) -> torch.Tensor:
        if torch.is_complex(grad):
            raise UnsupportedError(
                f"{type(self).__name__} takes real parameters only; this gradient is {grad.dtype}"
            )
        if not grad.is_sparse:
            return grad
        if not self.sparse_as_dense:
            raise UnsupportedError(
                f"{type(self).__name__} got a sparse gradient, but its momentum is dense; create "
                "the embedding with sparse=False, or pass sparse_as_dense=True to "
                "DistributedOptimizer"
            )
        return to_dense(grad)

    def _step_one(self, p: torch.Tensor, grad: torch.Tensor, group: Group, frozen: bool) -> None:
        state = self.state[p]
        if not state:
            state.update(step=0, variance_step=0)
            state["exp_avg"] = torch.zeros_like(p, memory_format=torch.preserve_format)
            state["exp_avg_sq"] = torch.zeros_like(p, memory_format=torch.preserve_format)
        beta1, beta2 = group["betas"]
        state["step"] += 1
        before = state["exp_avg"].clone() if frozen and self._needs_previous_momentum else None
        if frozen and self.receives_momentum:
            state["exp_avg"].copy_(grad)
        else:
            state["exp_avg"].lerp_(grad, 1 - beta1)
        if not frozen:
            state["variance_step"] += 1
            state["exp_avg_sq"].mul_(beta2).addcmul_(grad, grad, value=1 - beta2)
        self._apply(p, state, group, before)

    #: Whether ``_apply`` needs the previous step's momentum after the warm-up.
    _needs_previous_momentum = False

    @abstractmethod
    def _apply(
        self, p: torch.Tensor, state: State, group: Group, before: torch.Tensor | None
    ) -> None:
        """Update a parameter from this step's momentum and variance."""

    def _direction(self, state: State, group: Group) -> torch.Tensor:
        """Return the bias-corrected momentum divided by the bias-corrected standard deviation.

        For a step or two, compression gives entries with little momentum the magnitude of their
        neighbors. Dividing that by a deviation frozen near zero would cause an enormous step, hence
        the floor. Entries with zero deviation do not change.
        """
        bias1 = 1 - group["betas"][0] ** state["step"]
        deviation = _deviation(state["exp_avg_sq"], state["variance_step"], group)
        if state["step"] > state["variance_step"] and group["floor"]:
            typical = deviation.square().mean().sqrt()
            deviation.clamp_(min=group["floor"] * typical)
        no_deviation = deviation == 0
        direction: torch.Tensor = (state["exp_avg"] / bias1).div_(deviation.add_(group["eps"]))
        direction.masked_fill_(no_deviation, 0)
        return direction

    def _refuse_first_gradients(self) -> None:
        """Raise if a parameter should start to learn now, when it can no longer get a variance."""
        for number, group in enumerate(self.param_groups):
            for position, p in enumerate(group["params"]):
                if p.grad is not None and not self.state.get(p):
                    raise OptionError(
                        f"parameter {position} of group {number}, of shape {tuple(p.shape)}, has "
                        f"its first gradient in step {self.steps + 1}, but {type(self).__name__} "
                        "cannot update a parameter that had none in the warm-up. Increase "
                        f"freeze_step={self.freeze_step}, or give it to another optimizer"
                    )

    def _warn_without_variance(self) -> None:
        without = sum(1 for s in self.state.values() if not s["exp_avg_sq"].any())
        if without:
            log.warning(
                "%s: %d parameters have had only zero gradients in the %d steps of the warm-up, "
                "and will not change from now on; increase freeze_step to train them",
                type(self).__name__,
                without,
                self.freeze_step,
            )


class OneBitAdam(SharedMomentum):
    """1-bit Adam: after ``freeze_step`` steps, the ranks average compressed momentum.

    During the warm-up this is Adam (AdamW, with ``weight_decay``). Afterwards the variance is
    frozen. Wrap it in ``DistributedOptimizer``, and do not pass ``compression`` there. See Tang et
    al., "1-bit Adam", ICML 2021.

    After the warm-up, clipping applies to the momentum rather than the gradient, and a parameter
    whose gradients have all been zero no longer changes. Prefer bfloat16 to loss scaling.

    Args:
        params: The parameters or parameter groups to optimize.
        lr: The learning rate.
        freeze_step: The number of warm-up steps. The paper uses 15 to 20% of all steps, and at
            least as many as the learning rate warm-up.
        betas: The decay rates of momentum and variance. The first must be the same in all groups.
        eps: A term added to the denominator for numerical stability.
        weight_decay: Decoupled weight decay, as in AdamW.
        floor: A lower bound on the denominator after the warm-up, relative to its root mean square
            over the parameter. The paper uses 0, which can diverge if inputs are often zero.
        compression: The compression of the momentum, specified as for ``DistributedOptimizer``.

    Raises:
        OptionError: If an option is invalid.

    >>> import hpc_dl.torch as hvd
    >>> hvd.init()
    >>> model = torch.nn.Linear(2, 1)
    >>> optimizer = hvd.OneBitAdam(model.parameters(), lr=1e-3, freeze_step=100)
    >>> optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
    >>> hvd.shutdown()
    """

    def _apply(
        self, p: torch.Tensor, state: State, group: Group, before: torch.Tensor | None
    ) -> None:
        p.mul_(1 - group["lr"] * group["weight_decay"])
        p.add_(self._direction(state, group), alpha=-group["lr"])


class OneBitLamb(SharedMomentum):
    """1-bit LAMB: after ``freeze_step`` steps, the ranks average compressed momentum.

    During the warm-up, each parameter's update is scaled by its trust ratio: the norm of the
    parameter divided by the norm of the update. Afterwards the running average of that ratio is
    frozen, and multiplied by a factor that tracks how much the gradient has shrunk since. See Li et
    al., "1-bit LAMB", 2021.

    Args:
        params: The parameters or parameter groups to optimize.
        lr: The learning rate.
        freeze_step: The number of warm-up steps.
        ratio_range: The minimum and maximum trust ratio.
        ratio_beta: The decay rate of the running average of the trust ratio.
        factor_range: The minimum and maximum factor on the frozen trust ratio.
        factor_change: The maximum relative change of that factor per step.
        **options: ``betas``, ``eps``, ``weight_decay``, ``floor`` and ``compression``, as for
            ``OneBitAdam``. Weight decay is part of the update that is scaled.

    Raises:
        OptionError: If an option is invalid.
    """

    _needs_previous_momentum = True

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        *,
        freeze_step: int,
        ratio_range: tuple[float, float] = (0.01, 10.0),
        ratio_beta: float = 0.9,
        factor_range: tuple[float, float] = (0.5, 4.0),
        factor_change: float = 0.1,
        **options: Any,
    ):
        super().__init__(
            params,
            lr,
            freeze_step=freeze_step,
            others={
                "ratio_range": ratio_range,
                "ratio_beta": ratio_beta,
                "factor_range": factor_range,
                "factor_change": factor_change,
            },
            **options,
        )

    def _apply(
        self, p: torch.Tensor, state: State, group: Group, before: torch.Tensor | None
    ) -> None:
        direction = self._direction(state, group).add_(p, alpha=group["weight_decay"])
        if before is None:
            ratio = _trust_ratio(p, direction, group["ratio_range"])
            average = state.get("ratio", ratio)
            state["ratio"] = average + (1 - group["ratio_beta"]) * (ratio - average)
        else:
            share = _gradient_share(direction, p, group["weight_decay"])
            ratio = state.setdefault("ratio", 1.0) * self._factor(state, group, before, share)
        if isinstance(ratio, torch.Tensor):
            direction, ratio = direction.mul_(ratio), 1.0
        p.add_(direction, alpha=-group["lr"] * ratio)

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer's state; trust ratios and their factors are floats on any device."""
        saved = super().state_dict()
        saved["state"] = {number: {**state} for number, state in saved["state"].items()}
        places = [
            (state, key)
            for state in saved["state"].values()
            for key in ("ratio", "factor")
            if isinstance(state.get(key), torch.Tensor)
        ]
        for device in {state[key].device for state, key in places}:
            here = [(s, key) for s, key in places if getattr(s[key], "device", None) == device]
            values = torch.stack([state[key] for state, key in here]).tolist()
            for (state, key), value in zip(here, values, strict=True):
                state[key] = value
        return saved

    def _factor(self, state: State, group: Group, before: torch.Tensor, share: Scalar) -> Scalar:
        """Estimate the factor by which the gradient has shrunk since the variance was frozen.

        Args:
            share: The fraction of the update that comes from the gradient. The authors' code damps
                the factor with it, although the paper does not mention that.
        """
        beta1, beta2 = group["betas"]
        frozen = state["exp_avg_sq"]
        if "fresh_sq" not in state:
            state["fresh_sq"], state["factor"] = frozen.clone(), 1.0
        gradient = (state["exp_avg"] - beta1 * before).div_(1 - beta1)
        fresh = state["fresh_sq"].mul_(beta2).addcmul_(gradient, gradient, value=1 - beta2)
        then = _deviation(frozen, state["variance_step"], group).add_(group["eps"])
        now = _deviation(fresh, state["step"], group).add_(group["eps"])
        ratios = then.div_(now).masked_fill_(frozen == 0, 0)
        if not ratios.numel():
            return state["factor"]
        least, most = group["factor_range"]
        low, high = (state["factor"] * (1 + sign * group["factor_change"]) for sign in (-1, 1))
        shrunk = 1 + share * (_scalar(ratios.max()) - 1)
        if isinstance(shrunk, torch.Tensor):
            state["factor"] = shrunk.clamp(min=low).clamp(min=least).clamp(max=high).clamp(max=most)
        else:
            state["factor"] = min(max(shrunk, low, least), high, most)
        return state["factor"]


def _deviation(variance: torch.Tensor, steps: int, group: Group) -> torch.Tensor:
    """Return the bias-corrected root of a running average of squares."""
    bias = 1 - group["betas"][1] ** max(steps, 1)
    return variance.sqrt().div_(bias**0.5)


def _scalar(x: torch.Tensor) -> Scalar:
    return float(x) if x.device.type == "cpu" else x.double()


def _trust_ratio(p: torch.Tensor, direction: torch.Tensor, bounds: tuple[float, float]) -> Scalar:
    """Return LAMB's trust ratio, or 1 if either norm is zero."""
    own, change = _scalar(p.norm()), _scalar(direction.norm())
    if isinstance(own, torch.Tensor):
        return torch.where((own > 0) & (change > 0), (own / change).clamp(*bounds), 1.0)
    return min(max(own / change, bounds[0]), bounds[1]) if own > 0 and change > 0 else 1.0


def _gradient_share(direction: torch.Tensor, p: torch.Tensor, decay: float) -> Scalar:
    """Return the fraction of an update that does not come from weight decay, at most 1."""
    if not decay:
        return 1.0
    whole, part = _scalar(direction.norm()), _scalar(direction.sub(p, alpha=decay).norm())
    if isinstance(whole, torch.Tensor):
        return torch.where(whole != 0, (part / whole).clamp(max=1), 1.0)
    return min(1.0, part / whole) if whole else 1.0


def _check_beta(groups: Sequence[Group]) -> float:
    """Return the first beta, which all groups must share."""
    betas = {float(group["betas"][0]) for group in groups}
    if len(betas) > 1:
        raise OptionError(
            f"the parameter groups have different first betas, {sorted(betas)}; use the same for "
            "all, because their momentum is compressed together"
        )
    return betas.pop()


def _check_options(options: dict[str, Any]) -> None:
    """Validate the parameter group options that both optimizers share."""
    for name in ("lr", "eps", "weight_decay", "floor"):
        if not options[name] >= 0:
            raise OptionError(f"{name}={options[name]}; give 0 or more")
    beta1, beta2 = options["betas"]
    if not (0 < beta1 < 1 and 0 <= beta2 < 1):
        raise OptionError(f"betas={options['betas']}; give two numbers between 0 and 1")
