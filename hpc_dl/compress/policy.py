"""Which parameter is compressed how: rules on name, shape and size.

Small and one-dimensional parameters (biases, norms) are a thousandth of the bytes, but compressing
them does most of the harm. So they are not compressed unless a rule says so.
"""

import fnmatch
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.compress.casts import Cast, NoCompression
from hpc_dl.compress.scheme import Scheme
from hpc_dl.core.arrays import is_bfloat16
from hpc_dl.errors import OptionError

#: By default parameters of fewer bytes are not compressed,
MIN_BYTES = 64 << 10
#: nor are those of fewer dimensions.
MIN_NDIM = 2
_UNCOMPRESSED = Scheme(NoCompression())
#: Option of ``Limits`` -> test of a number, and the allowed numbers in words.
_ALLOWED: dict[str, tuple[Callable[[float], bool], str]] = {
    "min_cosine": (lambda x: -1 <= x <= 1, "from -1 to 1"),
    "max_residual": (lambda x: x > 0, "above 0"),
    "max_loss": (lambda x: x > 1, "above 1"),
}


@dataclass(frozen=True)
class Limits:
    """Thresholds of the compression guard. If one is exceeded, all ranks fall back to bfloat16.

    Raises:
        OptionError: A value is out of range.
    """

    every: int = 100
    """Steps between checks; 0 disables them."""
    min_cosine: float = 0.0
    """Minimum cosine similarity between the gradient plus residual and its compressed form."""
    max_residual: float = 1000.0
    """Maximum norm of the residual, relative to the norm of the gradient."""
    max_loss: float = 3.0
    """Maximum loss, relative to its running average. Checked only if losses are reported."""
    max_not_finite: int = 3
    """Limit on consecutive checks with non-finite gradients; loss scaling causes isolated ones."""
    pause: int = 500
    """Number of steps for which compression is suspended."""
    tries: int = 3
    """Number of suspensions after which compression stays off."""

    def __post_init__(self) -> None:
        for name, least in (("every", 0), ("max_not_finite", 1), ("pause", 1), ("tries", 1)):
            value = getattr(self, name)
            if type(value) is not int or value < least:
                raise OptionError(f"limits: {name}={value!r}; give a whole number from {least} on")
        for name, (allowed, range_text) in _ALLOWED.items():
            value = getattr(self, name)
            if type(value) not in (int, float) or not allowed(value):
                raise OptionError(f"limits: {name}={value!r}; give a number {range_text}")


class Auto(NamedTuple):
    """Settings of ``compression="auto"``, which picks a scheme by timing uncompressed steps."""

    candidates: tuple[Any, ...] = ("none", "fp16", "int8", "powersgd:rank=4", "topk", "onebit")
    """Schemes in order of preference, starting with the least lossy."""
    steps: int = 10
    """Number of steps to measure before each choice."""
    gain: float = 0.03
    """Fraction of the step time that a scheme must save to beat the earlier candidates."""


class Rule(NamedTuple):
    """A compression scheme and the parameters to which it applies."""

    scheme: Scheme
    pattern: str = "*"
    """Glob pattern for parameter names."""
    min_bytes: int = MIN_BYTES
    min_ndim: int = MIN_NDIM

    def matches(self, name: str, shape: Sequence[int], dtype: Any) -> bool:
        """Return whether the rule applies to a parameter."""
        nbytes = int(np.prod(shape, dtype=np.int64)) * np.dtype(dtype).itemsize
        return (
            fnmatch.fnmatchcase(name, self.pattern)
            and nbytes >= self.min_bytes
            and len(shape) >= self.min_ndim
        )


class WireFormat(NamedTuple):
    """How a gradient is sent."""

    dtype: np.dtype[np.generic]
    """The type of its bucket."""
    scheme: Scheme | None
    """None for an all-reduce of the bucket in its own type."""


def _wire_format(scheme: Scheme, dtype: np.dtype[np.generic]) -> WireFormat:
    momentum = scheme.momentum or scheme.shared_momentum
    plain = scheme.residual == "off" and not scheme.warmup and not momentum
    if scheme.name == "none" and not momentum:
        return WireFormat(dtype, None)
    if plain and isinstance(scheme.compressor, Cast):
        return WireFormat(scheme.compressor.wire_dtype, None)
    return WireFormat(np.dtype(np.float32), scheme)


class Policy(NamedTuple):
    """An ordered list of compression rules. The first rule that matches a parameter applies.

    Parameters that match no rule are not compressed.
    """

    rules: tuple[Rule, ...]
    limits: Limits = Limits()
    """Limits beyond which compression is suspended."""
    seed: int = 0
    """Seed for all random numbers."""
    auto: Auto | None = None
    """If set, the rules are chosen automatically after the first steps."""
    checked: bool = True
    """Whether to reject optimizers with which the compression is known not to converge."""

    @property
    def lossy(self) -> bool:
        """Whether any rule does more than a cast."""
        return any(
            _wire_format(r.scheme, np.dtype(np.float32)).scheme is not None for r in self.rules
        )

    @property
    def takes_momentum(self) -> bool:
        """Whether any rule applies momentum, which the optimizer must not apply again."""
        return any(r.scheme.momentum or r.scheme.compressor.owns_momentum for r in self.rules)

    @property
    def cast(self) -> str | None:
        """The name of the cast if all gradients use the same one, otherwise None."""
        if not self.rules:
            return "none" if self.auto is None else None
        rule = self.rules[0]
        everything = rule.pattern == "*" and not rule.min_bytes and not rule.min_ndim
        return rule.scheme.name if everything and not self.lossy else None

    def describe_type(self, dtype: Any) -> str:
        """Describe a gradient's data type and compression, for comparison between ranks."""
        name = str(getattr(dtype, "name", dtype))
        text = self.describe()
        return f"{name}, {text}" if text else name

    def describe(self) -> str:
        """Return a description that is identical only for equal policies."""
        rules = (
            f"{r.pattern}>={r.min_bytes}B,{r.min_ndim}d: {r.scheme.describe()}" for r in self.rules
        )
        parts = ["; ".join(rules) if self.auto is None else f"auto: {self.auto}"]
        if self.limits != Limits():
            parts.append(str(self.limits))
        if self.seed:
            parts.append(f"seed={self.seed}")
        return "; ".join(parts)

    def wire_format(self, name: str, shape: Sequence[int], dtype: Any) -> WireFormat:
        """Return the format in which a parameter's gradient is sent.

        Only real floating-point gradients are compressed, regardless of the rules. If any rule
        applies momentum before compression, the optimizer has none, so uncompressed gradients get
        the same momentum here (as in Lin et al., 2018).
        """
        dtype = np.dtype(dtype)
        if not _is_real(dtype):
            return WireFormat(dtype, None)
        matching = (r.scheme for r in self.rules if r.matches(name, shape, dtype))
        scheme = next(matching, _UNCOMPRESSED)
        if not (scheme.momentum or scheme.compressor.owns_momentum):
            momentum = next((r.scheme.momentum for r in self.rules if r.scheme.momentum), 0.0)
            scheme = scheme._replace(momentum=momentum)
        return _wire_format(scheme, dtype)

    def travel(self, name: str, shape: Sequence[int], dtype: Any) -> WireFormat:
        """Former name of ``wire_format``."""
        return self.wire_format(name, shape, dtype)


def _is_real(dtype: np.dtype[Any]) -> bool:
    return dtype.kind == "f" or is_bfloat16(dtype)
