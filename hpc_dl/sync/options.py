"""Validate the options that the optimizers and tapes of all frameworks share."""

import functools
import itertools
import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from hpc_dl.comm import Op
from hpc_dl.compress import Policy, policy_of
from hpc_dl.compress.policy import PolicySpec
from hpc_dl.errors import OptionError
from hpc_dl.sync.parameters import unwrap_variable
from hpc_dl.sync.reducer import DENSE, check_op
from hpc_dl.world.process_sets import ProcessSet
from hpc_dl.world.state import current

if TYPE_CHECKING:
    from hpc_dl.compress.compatibility import OptimizerTraits

Names = tuple[str, ...]
log = logging.getLogger("hpc_dl.compress")


class HorovodCompressor(Protocol):
    """A class or object with Horovod's compressor interface, for the tensors of one framework."""

    def compress(self, tensor: Any, /) -> tuple[Any, Any]:
        """Return the tensor to send, and the context for ``decompress``."""

    def decompress(self, tensor: Any, ctx: Any, /) -> Any:
        """Restore a reduced tensor, given the context from ``compress``."""


#: Any value that the ``compression`` argument of an optimizer or a gradient tape accepts.
CompressionSpec = PolicySpec | HorovodCompressor


class GradientOptions(NamedTuple):
    """The validated reduction options of an optimizer or tape; see ``gradient_options``."""

    op: Op
    compression: Any
    predivide: float
    sparse_as_dense: bool
    groups: int | tuple[tuple[Any, ...], ...]
    """A number of groups, or the variables of each group."""
    process_set: ProcessSet
    guard: bool

    @property
    def takes_momentum(self) -> bool:
        """Whether the compression applies momentum instead of the optimizer, even on one rank."""
        return isinstance(self.compression, Policy) and self.compression.takes_momentum

    @property
    def combines(self) -> bool:
        """Whether this rank reduces gradients; a lone rank does if that applies momentum."""
        several = not self.process_set.is_single()
        return self.process_set.included() and (several or self.takes_momentum)


def gradient_options(
    op: Op | str,
    compression: Any,
    predivide: float,
    sparse_as_dense: bool,
    groups: Any,
    process_set: ProcessSet,
    guard: bool,
) -> GradientOptions:
    """Validate the options of ``DistributedOptimizer`` and ``DistributedGradientTape``.

    Raises:
        OptionError: A value is invalid, or two options are incompatible.
    """
    try:
        op = Op(op)
    except ValueError:
        raise OptionError.unknown("op", op, [o.value for o in Op]) from None
    if compresses(compression) and op is not Op.ADASUM:
        from hpc_dl.compress.compatibility import check_error_feedback

        check_error_feedback(compression)
        if compression.lossy:
            check_op(op)
    if predivide <= 0:
        raise OptionError(f"gradient_predivide_factor={predivide}; give a number > 0")
    if predivide != 1.0 and op is not Op.AVERAGE:
        raise OptionError(
            f"gradient_predivide_factor={predivide} requires op=Average; got op={op.value}"
        )
    return GradientOptions(
        op, compression, predivide, sparse_as_dense, _groups(groups), process_set, guard
    )


def _groups(groups: Any) -> int | tuple[tuple[Any, ...], ...]:
    if groups is None:
        return 0
    if isinstance(groups, int) and groups >= 0:
        return groups
    if (
        isinstance(groups, list | tuple)
        and all(isinstance(g, list | tuple) for g in groups)
        and not any(isinstance(member, str) for g in groups for member in g)
    ):
        return tuple(tuple(group) for group in groups)
    raise OptionError(
        f"groups={groups!r}: give a number of groups, 0 or more, or a list of lists of variables "
        "(not of their names)"
    )


def group_names(
    groups: int | tuple[tuple[Any, ...], ...], names: Sequence[str], variables: Sequence[Any]
) -> tuple[Names, ...]:
    """Return the names of the gradients in each group that shares a bucket.

    Args:
        groups: A number of groups, or the variables of each group.
        names: The names of ``variables``, whose gradients are reduced.

    Raises:
        OptionError: A variable is in two groups.
    """
    if isinstance(groups, int):
        if groups == 0:
            return ()
        count = min(groups, len(names))
        bounds = [len(names) * i // max(count, 1) for i in range(count + 1)]
        return tuple(tuple(names[a:b]) for a, b in itertools.pairwise(bounds))
    name_of = {id(unwrap_variable(v)): name for name, v in zip(names, variables, strict=True)}
    resolved = tuple(
        tuple(name_of[id(unwrap_variable(v))] for v in group if id(unwrap_variable(v)) in name_of)
        for group in groups
    )
    flat = [name for group in resolved for name in group]
    twice = next((name for name in flat if flat.count(name) > 1), None)
    if twice is not None:
        raise OptionError(f"groups: {twice!r} is in two groups; list each variable only once")
    return resolved


def gradient_compression(given: Any, casts: Mapping[Any, str]) -> Any:
    """Resolve the ``compression`` argument to a ``Policy`` or a Horovod-style compressor.

    Args:
        given: Anything that ``policy_of`` accepts, or a class with ``compress`` and ``decompress``.
        casts: Maps each of Horovod's classes to the name of the equivalent compressor.

    Raises:
        OptionError: The value has an unsupported type, or an invalid name or option.
    """
    if isinstance(given, type) and given in casts:
        return policy_of(casts[given])
    if hasattr(given, "compress") and hasattr(given, "decompress"):
        return given
    return policy_of(given)


class CastTable(dict[str, Any]):
    """The built-in Horovod-style compressors of one framework, by name.

    A Horovod-style compressor is a class with ``compress(tensor) -> (tensor, context)`` and
    ``decompress(tensor, context) -> tensor``. Each adapter defines its own classes for the built-in
    casts, because their ``wire_dtype`` is a dtype of the framework.
    """

    def find_compressor(self, compression: Any) -> Any:
        """Return the compressor for a single collective, given as a class or by name.

        Raises:
            OptionError: ``compression`` is neither a compressor nor a known name.
        """
        if isinstance(compression, str):
            if compression not in self:
                raise OptionError.unknown("compression", compression, self)
            return self[compression]
        if not (hasattr(compression, "compress") and hasattr(compression, "decompress")):
            raise OptionError(
                f"compression={compression!r}: pass Compression.none, .fp16 or .bf16, or a class "
                "with compress(tensor) and decompress(tensor, ctx)"
            )
        return compression

    def parse_gradient_compression(self, compression: Any) -> Any:
        """Parse the ``compression`` argument of an optimizer or a gradient tape.

        Returns:
            A ``Policy``, or the user's own Horovod-style compressor.

        Raises:
            OptionError: ``compression`` is neither.
        """
        return gradient_compression(compression, {cast: name for name, cast in self.items()})


def compresses(compression: Any) -> bool:
    """Return whether a resolved compression is a ``Policy`` that has rules, or will choose some."""
    return isinstance(compression, Policy) and bool(compression.rules or compression.auto)


def host_policy(compression: Any) -> Policy:
    """Return the policy for compressors on the host; DENSE for casts, which adapters apply."""
    if isinstance(compression, Policy) and not compression.is_dense_or_cast:
        return compression
    return DENSE


def compresses_on_device(policy: Policy, rank: int) -> bool:
    """Return whether every compressor that a policy may use has device kernels; log it if not."""
    from hpc_dl.compress.device import stays_on_device  # It imports torch.

    policies = [policy, *map(policy_of, policy.auto.candidates if policy.auto else ())]
    return all(stays_on_device(rule.scheme.compressor, rank) for p in policies for rule in p.rules)


def compatible_compression(optimizer: "OptimizerTraits", compression: Any) -> Any:
    """Adapt a compression to an optimizer, and warn if the pair may not converge.

    Args:
        compression: A ``Policy``, or a user's own class, which is not checked.

    Raises:
        OptionError: The pair is known not to converge.
    """
    if not compresses(compression):
        return compression
    from hpc_dl.compress.compatibility import check_optimizer

    policy, warnings = check_optimizer(optimizer, compression)
    if current().comm.rank == 0:
        for text in warnings:
            _warn(text)
    return policy


@functools.cache
def _warn(text: str) -> None:
    """Log a warning once per process."""
    log.warning("%s", text)


def check_shared_momentum(name: str, given: Any, op: Op, predivide: float) -> None:
    """Validate the options with which a 1-bit optimizer is wrapped.

    Args:
        name: The optimizer's class name.
        given: The compression passed to ``DistributedOptimizer``.

    Raises:
        OptionError: An option is incompatible with the optimizer.
    """
    if not isinstance(given, Policy) or given.rules or given.auto is not None:
        raise OptionError(
            f"{name} has its own compression; write {name}(..., compression='onebit'), and pass "
            "no compression to DistributedOptimizer"
        )
    if op is not Op.AVERAGE or predivide != 1:
        raise OptionError(
            f"op={op.value}, gradient_predivide_factor={predivide}: {name} needs averages, so "
            "leave both at their defaults"
        )


class Gradient(NamedTuple):
    """A gradient, the name by which ranks compare it, and its variable."""

    name: str
    value: Any
    """A dense or sparse framework tensor, or None if there is no gradient."""
    source: Any
    """The variable or tensor with respect to which the gradient was taken."""


def unique_names(names: Sequence[str]) -> list[str]:
    """Append a number to each repeated name."""
    seen: dict[str, int] = {}
    result = []
    for name in names:
        number = seen[name] = seen.get(name, 0) + 1
        result.append(name if number == 1 else f"{name}#{number}")
    return result


def is_overwritten_by_gradient(source: Any) -> bool:
    """Return whether Keras replaces a variable with its gradient.

    Such variables are float8 scales and running maxima. They are reduced by maximum, which is also
    how Keras accumulates them over backward passes.
    """
    return bool(getattr(source, "overwrite_with_gradient", False))
