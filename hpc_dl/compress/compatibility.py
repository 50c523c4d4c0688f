"""What compressors go with: error feedback, optimizers, and strategies that send messages.

The compressors' class attributes say what they can do; here is what follows from them. Pairs that
are known not to converge are refused.

Error feedback delays what is not sent. Optimizers that are linear in the gradient tolerate that.
Those that divide by a running size of the gradient take the delayed sum for a larger gradient. And
momentum before compression must not be applied again after it.
"""

from collections.abc import Callable, Iterable
from typing import Any, Literal, NamedTuple

from hpc_dl.compress.base import Compressor
from hpc_dl.compress.policy import Policy, policy_of
from hpc_dl.compress.registry import BUILT_IN, make
from hpc_dl.compress.scheme import Scheme
from hpc_dl.errors import OptionError

Family = Literal["sgd", "adaptive", "sign", "other"]
_ANYWAY = "hpc_dl.compress.unchecked(compression) lets it pass"


class OptimizerTraits(NamedTuple):
    """The properties of an optimizer that matter to compression."""

    name: str
    """The name of its class."""
    family: Family
    momentum: float = 0.0
    """Its own momentum, the largest of its groups; not the averages of an adaptive optimizer."""
    shared_momentum: float = 0.0
    """The beta of the momentum that it expects instead of gradients after the warm-up."""


#: An optimizer of which nothing is known.
UNKNOWN = OptimizerTraits("optimizer", "other")


def unchecked(compression: Any) -> Policy:
    """Allow a compressor with any optimizer, even if the pair is known not to converge.

    Args:
        compression: Any value accepted by ``policy_of``.

    >>> unchecked("topk:error_feedback=off").checked
    False
    """
    return policy_of(compression)._replace(checked=False)


def check_error_feedback(policy: Policy) -> None:
    """Refuse schemes that converge with no optimizer.

    Raises:
        OptionError: names the remedy.
    """
    if not policy.checked:
        return
    candidates = () if policy.auto is None else policy.auto.candidates
    for rule in (*policy.rules, *(rule for c in candidates for rule in policy_of(c).rules)):
        reason = error_feedback_error(rule.scheme)
        if reason is not None:
            raise OptionError(f"{reason}. {_ANYWAY}")


def check_optimizer(optimizer: OptimizerTraits, policy: Policy) -> tuple[Policy, list[str]]:
    """Check that an optimizer and a policy go together.

    Returns:
        The policy, of an automatic choice without the candidates that are refused; and warnings.

    Raises:
        OptionError: a pair that is known not to converge; names the remedy.
    """
    if not policy.checked:
        return policy, []
    if policy.auto is None:
        errors, warnings = _examine(optimizer, policy)
        if errors:
            raise OptionError(f"{errors[0]}. {_ANYWAY}")
        return policy, warnings
    fitting, warnings, reason = [], [], ""
    for candidate in policy.auto.candidates:
        errors, found = _examine(optimizer, policy_of(candidate))
        if errors:
            reason = errors[0]
        else:
            fitting.append(candidate)
            warnings += found
    if not fitting:
        raise OptionError(f"none of the candidates of compression='auto' fits: {reason}")
    auto = policy.auto._replace(candidates=tuple(fitting))
    return policy._replace(auto=auto), list(dict.fromkeys(warnings))


def _examine(optimizer: OptimizerTraits, policy: Policy) -> tuple[list[str], list[str]]:
    """Return the errors and the warnings of all rules."""
    schemes = [rule.scheme for rule in policy.rules]
    errors = (error_feedback_error(s) or optimizer_error(optimizer, s) for s in schemes)
    warnings = (optimizer_warning(optimizer, s) for s in schemes)
    return [e for e in errors if e], list(dict.fromkeys(w for w in warnings if w))


def error_feedback_error(scheme: Scheme) -> str | None:
    """Return why a scheme converges with no optimizer, with the remedy."""
    inner = scheme.compressor
    if inner.needs_feedback and scheme.residual == "off":
        return (
            f"compression={scheme.name!r} with error_feedback=off loses for good what it does "
            "not send, and does not converge (Karimireddy et al., ICML 2019); leave "
            "error_feedback at its default"
        )
    if not inner.keeps_scale and scheme.residual != "off":
        return (
            f"compression={scheme.name!r} with error_feedback={scheme.residual}: what it sends "
            "is not as large as the gradient, so the residual grows without bound; use 'onebit', "
            "whose signs have a scale, or error_feedback=off"
        )
    return None


def optimizer_error(optimizer: OptimizerTraits, scheme: Scheme) -> str | None:
    """Return why a scheme does not go with an optimizer, with the remedy."""
    tests: tuple[Callable[[OptimizerTraits, Scheme], str | None], ...] = (
        _momentum_error,
        _shared_momentum_error,
        _variance_error,
    )
    return next((text for test in tests if (text := test(optimizer, scheme))), None)


def _momentum_error(optimizer: OptimizerTraits, scheme: Scheme) -> str | None:
    """Momentum before compression excludes momentum in the optimizer."""
    if not scheme.momentum and not scheme.compressor.owns_momentum:
        return None
    subject = f"compression={scheme.name!r} takes momentum before it compresses"
    if optimizer.family in ("adaptive", "sign"):
        return (
            f"{subject}, which {optimizer.name} would take for a gradient; use SGD with "
            "momentum=0, or a compression without momentum"
        )
    if optimizer.momentum:
        return (
            f"{subject}, and {optimizer.name} has momentum={optimizer.momentum:g}: it would be "
            f"taken twice; give {optimizer.name} momentum=0 and keep that of the compression"
        )
    return None


def _shared_momentum_error(optimizer: OptimizerTraits, scheme: Scheme) -> str | None:
    """The ranks must average what the optimizer expects."""
    if scheme.shared_momentum != optimizer.shared_momentum:
        return (
            f"compression={scheme.name!r} averages momentum with beta={scheme.shared_momentum:g}, "
            f"and {optimizer.name} expects beta={optimizer.shared_momentum:g} (0: gradients); "
            "use OneBitAdam or OneBitLamb with the compression that they bring along"
        )
    if optimizer.shared_momentum and not scheme.compressor.keeps_scale:
        return (
            f"compression={scheme.name!r} sends signs without a scale, and {optimizer.name} "
            "divides momentum by the size of the gradient; use 'onebit'"
        )
    return None


def _variance_error(optimizer: OptimizerTraits, scheme: Scheme) -> str | None:
    """Adaptive optimizers need the variance of the gradient."""
    corrected = scheme.residual != "off" and not optimizer.shared_momentum
    if optimizer.family == "adaptive" and corrected and not scheme.compressor.keeps_variance:
        return (
            f"compression={scheme.name!r} with {optimizer.name} does not converge: the variance "
            "of what is sent is not that of the gradient (Tang et al., ICML 2021); use OneBitAdam "
            "or OneBitLamb of this package, which compress the momentum, or SGD"
        )
    return None


def optimizer_warning(optimizer: OptimizerTraits, scheme: Scheme) -> str | None:
    """Return what to check with a pair that may well converge."""
    if optimizer.family not in ("adaptive", "sign") or optimizer.shared_momentum:
        return None
    if scheme.residual != "off":
        remedy = ", or use OneBitAdam" if optimizer.family == "adaptive" else ""
        return (
            f"compression={scheme.name!r} keeps what it does not send for later, which suits "
            f"optimizers that are linear in the gradient; {optimizer.name} is not. Compare the "
            f"accuracy with a run without compression{remedy}"
        )
    if not scheme.compressor.keeps_scale:
        return (
            f"{optimizer.name} with compression={scheme.name!r} is signSGD with momentum "
            "(Bernstein et al., ICML 2018): all averaged values have one magnitude, so there is "
            "nothing for it to adapt to. Choose the learning rate for that, or use SGD"
        )
    return None


def check_messages(policy: Policy) -> None:
    """Refuse compression that does not go with messages between two ranks.

    Raises:
        OptionError: says why, and what is valid.
    """
    errors = [(rule.scheme.name, message_error(rule.scheme)) for rule in policy.rules]
    if policy.auto is not None:
        errors = [("auto", "is chosen by the time of all-reduces")]
    for name, reason in errors:
        if reason is not None:
            valid = [n for n in BUILT_IN if n != "none" and message_error(make(n)) is None]
            raise OptionError(
                f"compression={name!r} {reason}, and this strategy sends messages from rank to "
                f"rank; valid here: {', '.join(valid)}"
            )


def device_support(kind: type[Compressor]) -> str:
    """Say where a compressor with default options runs when gradients are on an accelerator."""
    if not vars(kind).get("device_kernels"):
        return "through the host"
    if getattr(kind, "fixed", True):
        return "on the device"
    return "on the device, one synchronization per bucket"


def message_error(scheme: Scheme) -> str | None:
    """Return why a scheme does not go with messages of gradients or of changes of weights."""
    inner = scheme.compressor
    if scheme.momentum or inner.owns_momentum:
        return "takes momentum before it compresses"
    if not inner.point_to_point:
        return "needs all-reduces"
    if not inner.keeps_scale:
        return "sends signs without a scale"
    if scheme.warmup:
        return "begins after a warm-up, which counts the steps of all-reduces"
    return None


def family_of(names: Iterable[str]) -> Family:
    """Return an optimizer's family by the names of its class and its base classes."""
    lower = [name.lower() for name in names]
    if any(part in name for name in lower for part in _ADAPTIVE):
        return "adaptive"
    if any(name in _ADAPTIVE_NAMES for name in lower):
        return "adaptive"
    if any(part in name for name in lower for part in _SIGN):
        return "sign"
    return "sgd" if any("sgd" in name for name in lower) else "other"


#: Parts of the names of optimizers that divide by a running size of the gradient, or of its
#: second moments (Shampoo, SOAP), or of the curvature (Sophia, AdaHessian).
_ADAPTIVE = (
    "adabelief",
    "adabound",
    "adadelta",
    "adafactor",
    "adagrad",
    "adahessian",
    "adam",
    "adan",
    "adasmooth",
    "ademamix",
    "adopt",
    "diffgrad",
    "ftrl",
    "lamb",
    "laprop",
    "madgrad",
    "novograd",
    "prodigy",
    "ranger",
    "rmsprop",
    "shampoo",
    "soap",
    "sophia",
    "yogi",
)
#: Whole names of adaptive optimizers that are parts of other words.
_ADAPTIVE_NAMES = ("came",)
#: Parts of the names of optimizers that take the sign of the gradient or of a momentum.
_SIGN = ("lion", "rprop", "signsgd", "signum", "tiger")
