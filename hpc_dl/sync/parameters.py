"""Compare parameters across ranks, and track the variables that each rank trains locally."""

import json
import logging
import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import xxhash

from hpc_dl.comm.base import uninterrupted
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.small_collectives import differs_across_ranks
from hpc_dl.errors import MismatchError, OptionError, ReplicaDivergenceError
from hpc_dl.sync.replica_guard import NamedArrays, check_replicas, is_due
from hpc_dl.world.calls import CallSignature, broadcast_bytes
from hpc_dl.world.group import Group
from hpc_dl.world.process_sets import ProcessSet

log = logging.getLogger("hpc_dl")
#: The most reductions that may precede the initial broadcast. A Wasserstein GAN's critic has 100.
BROADCAST_STEPS = 100
_BROADCAST_WARNING_STEP = 10
_KERAS_NUMBERS_LAYERS = (
    ". Keras numbers layers as they are created, and one of these ranks created others earlier: "
    "name the layers, or let BroadcastGlobalVariablesCallback copy one rank's model to all"
)


class ParameterSpec(NamedTuple):
    """The name, shape and dtype of a parameter, which must be equal on all ranks."""

    name: str
    shape: tuple[int, ...]
    dtype: str

    def __str__(self) -> str:
        return f"{self.name!r} {tuple(self.shape)} {self.dtype}"


def check_parameters(group: Group, parameters: Sequence[ParameterSpec]) -> str:
    """Compare the names, shapes and dtypes of parameters across ranks, and return their digest.

    Raises:
        MismatchError: On all ranks; names the first parameter that differs, on two ranks.
    """
    comm = group.comm
    # A generated name may know its parameter's position, which tells the user more.
    text = json.dumps([(getattr(name, "position", name), *rest) for name, *rest in parameters])
    digest = xxhash.xxh3_64_intdigest(text.encode())
    row = np.array([digest], np.uint64).view(np.int64)

    def parameters_of(rank: int) -> list[ParameterSpec]:
        theirs = json.loads(broadcast_bytes(comm, text.encode(), rank).tobytes())
        return [ParameterSpec(name, tuple(shape), dtype) for name, shape, dtype in theirs]

    with uninterrupted(comm):
        group.agree(CallSignature("parameters", "parameters"))
        if not differs_across_ranks(comm, row).any():
            return f"{digest:016x}"
        digests = comm.allgather_into_array(row)[:, 0]
        other = int((digests != digests[0]).argmax())
        raise MismatchError(_difference(parameters_of(0), parameters_of(other), other))


def _difference(first: list[ParameterSpec], second: list[ParameterSpec], rank: int) -> str:
    for index, (a, b) in enumerate(zip(first, second, strict=False)):
        if a != b:
            renumbered = _without_numbers(a) == _without_numbers(b) and {*first} != {*second}
            return (
                f"ranks have different parameters: number {index} is {a} on rank 0 and {b} on "
                f"rank {rank}. Build the same model, in the same order, on all ranks"
                f"{_KERAS_NUMBERS_LAYERS if renumbered else ''}"
            )
    longer, names = (first, "rank 0") if len(first) > len(second) else (second, f"rank {rank}")
    extra = longer[min(len(first), len(second))]
    return (
        f"ranks have different numbers of parameters: {len(first)} on rank 0, {len(second)} on "
        f"rank {rank}; {extra} is only on {names}. Build the same model on all ranks"
    )


def _without_numbers(parameter: ParameterSpec) -> ParameterSpec:
    """Return a parameter without the numeric suffixes that Keras adds to names."""
    return parameter._replace(name=re.sub(r"_\d+(?=[/_]|$)", "", parameter.name))


class DeferredReplicaGuard:
    """A replica guard for adapters that see the gradient reduction but not the optimizer step.

    It compares parameters at the next reduction, when the previous step is complete on all ranks.
    The first check therefore comes after a broadcast of the initial parameters that follows the
    first batch, as in Horovod's scripts.
    """

    def __init__(self, group: Group, enabled: bool = True, awaits_broadcast: bool = False):
        """Start counting steps. All ranks of ``group`` must create guards in the same order.

        Args:
            awaits_broadcast: Whether the first batch may have several reductions, as in a custom
                loop. Replicas that differ from the start may then do so for `BROADCAST_STEPS`.
        """
        self._group = group
        self._enabled = enabled
        self._count = group.counter("reductions")
        self._steps = 0
        self._awaits_broadcast = awaits_broadcast
        self._was_equal = False

    def due(self) -> bool:
        """Count a reduction, and return whether to compare the parameters before its step."""
        self._steps = self._count() - 1
        is_first = self._awaits_broadcast and self._steps == 0
        if is_first:  # The count restarts when ranks are admitted, whose guards are new.
            self._was_equal = False
        return self._enabled and (is_first or is_due(self._steps))

    def compare(self, named: NamedArrays) -> None:
        """Compare parameters across ranks, unless any rank has joined.

        Raises:
            ReplicaDivergenceError: On all ranks; names the first parameter that differs.
        """
        try:
            with uninterrupted(self._group.comm):
                if not self._group.none_joined():
                    return
                check_replicas(self._group.comm, named, self._steps)
            self._was_equal = True
        except ReplicaDivergenceError:
            if not self._awaits_broadcast or self._was_equal or self._steps >= BROADCAST_STEPS:
                raise
            if self._steps == _BROADCAST_WARNING_STEP and self._group.comm.rank == 0:
                log.warning(
                    "after %d reductions the ranks still have different variables, which is an "
                    "error after %d. Call broadcast_variables() before or after the first batch; "
                    "if the ranks are meant to differ, pass guard=False",
                    self._steps,
                    BROADCAST_STEPS,
                )


class LocalVariables:
    """A set of variables that each rank trains locally, without reducing their gradients.

    Framework variables are not hashable, so they are compared by identity.
    """

    def __init__(self, process_set: ProcessSet, scale: bool):
        """Create an empty set.

        Args:
            scale: Whether to divide local gradients by the world size, as averaging does to the
                others, so that both belong to the same loss.
        """
        self._process_set = process_set
        self._scale = scale
        self._members: dict[int, Any] = {}

    def add(self, variable: Any) -> None:
        """Make ``variable`` local."""
        self._members[id(unwrap_variable(variable))] = variable

    def __contains__(self, variable: object) -> bool:
        return id(unwrap_variable(variable)) in self._members

    def scaled(
        self, gradient: Any, count_ranks: Callable[[ProcessSet, Any], Any] | None = None
    ) -> Any:
        """Return the gradient that the optimizer applies to a local variable.

        Args:
            count_ranks: Returns the size of a process set as a divisor for a tensor, for graphs
                that must not capture a constant.
        """
        if not self._scale or not self._process_set.included():
            return gradient
        sparse = hasattr(gradient, "indices") and hasattr(gradient, "dense_shape")
        values = gradient.values if sparse else gradient
        if count_ranks is None:
            scaled = values / self._process_set.size()
        else:
            scaled = values / count_ranks(self._process_set, values)
        return type(gradient)(scaled, gradient.indices, gradient.dense_shape) if sparse else scaled


def local_weights(layer: Any) -> list[Any]:
    """Return the trainable variables of a Keras layer that the user has declared local.

    Raises:
        OptionError: The argument is not a layer, or has not been built.
    """
    if not hasattr(layer, "trainable_weights"):
        raise OptionError(f"local_layers: {layer!r} is not a layer; pass Keras layers")
    if not layer.built:
        raise OptionError(
            f"local_layers: {layer!r} has no variables yet; build it first, with "
            "layer.build(input_shape) or by calling the model once"
        )
    return list(layer.trainable_weights)


def unwrap_variable(variable: Any) -> Any:
    """Return the backend variable inside a Keras variable, without waiting for its values."""
    inner = getattr(variable, "_value", None)
    return up_to_date(variable) if inner is None else inner


def up_to_date(variable: Any) -> Any:
    """Return the backend variable for reading or assigning, once a sharded update is complete."""
    inner = getattr(variable, "value", None)
    return variable if inner is None or callable(inner) else inner


def warn_of_constants(
    names: Sequence[str], before: Sequence[Array], after: Sequence[Array]
) -> None:
    """Warn about Keras layers on which a broadcast of their variables has no effect.

    ``Normalization`` derives constants from its variables, and keeps those of the old values.
    """
    paths = [name.removesuffix(":0") for name in names]
    changed = {
        path.rpartition("/")[0]
        for path, old, new in zip(paths, before, after, strict=True)
        if path.endswith(("/mean", "/variance")) and not np.array_equal(old, new)
    }
    for layer in sorted(changed):
        if f"{layer}/count" in paths:
            log.warning(
                "broadcast_variables() changed the adapted statistics of layer %r, but the layer "
                "has cached constants from the old values: call its finalize_state(), or use "
                "hpc_dl.keras.broadcast_global_variables(root_rank, model), which does so",
                layer,
            )
