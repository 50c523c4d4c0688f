"""Run the steps of a Keras optimizer on this rank's shards of the variables (ZeRO-1)."""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import keras
import numpy as np
from keras import ops

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy
from hpc_dl.core.arrays import is_device_tensor
from hpc_dl.errors import HpcDlError, OptionError
from hpc_dl.keras import backend
from hpc_dl.keras.synchronizer import variable_names
from hpc_dl.keras.zero.slots import Slots, WholeState
from hpc_dl.keras.zero.weights import (
    ShardedWeights,
    VariableShard,
    divide_variables,
    gather_during_forward,
    make_parts,
)
from hpc_dl.sync.options import GradientOptions, is_overwritten_by_gradient
from hpc_dl.sync.parameters import ParameterSpec, check_parameters, unwrap_variable
from hpc_dl.sync.replica_guard import check_replicas
from hpc_dl.sync.zero.partition import RowShard
from hpc_dl.sync.zero.reduce_scatter import FindRows, OwnRows
from hpc_dl.training.keras_api import step_counter
from hpc_dl.world import CallSignature, Group


class ShardedUpdates:
    """Overrides methods of an optimizer, so that it has slots only for this rank's shards.

    A step takes reduced gradients, either full or sharded, and leaves the full variables equal on
    all ranks. Outside its steps the optimizer refers to the full variables, as it does without
    sharding.
    """

    def __init__(
        self,
        optimizer: Any,
        options: GradientOptions,
        elementwise: bool,
        is_local: Callable[[Any], bool],
        label: str,
        shard: str = "optimizer",
    ):
        """Shard an optimizer. If it is already built, it keeps this rank's shard of its state.

        Args:
            optimizer: The optimizer that has the slots, not a ``LossScaleOptimizer`` around it.
            options: The gradient options; the state is sharded across their ``process_set``.
            elementwise: Whether variables may be split.
            is_local: Returns whether each rank trains a variable independently.
            label: The name of the optimizer in error messages.
            shard: With ``"gradients"``, this rank never receives full gradients.
        """
        self.shard = shard
        self._optimizer = optimizer
        self._process_set = options.process_set
        self._group: Group = options.process_set.group()
        self._compares = options.guard
        self._elementwise = elementwise
        self._is_local = is_local
        self._label = label
        self._weights: ShardedWeights = make_sharded_weights(self._group, label)
        self._divide: Callable[[int], list[tuple[RowShard, ...]]] = lambda ranks: []
        """Returns the shards of each variable for a world size."""
        self._parts: dict[int, VariableShard] = {}
        """This rank's shards, by the ``id`` of their variable, in the optimizer's order."""
        self.gets_rows = False
        """Whether dense gradients arrive as shards."""
        self._gradients: list[tuple[Any, VariableShard]] = []
        """The gradients of the current step, for clipping by their global norm."""
        self._own_build = optimizer.build
        self._own_apply = optimizer.apply
        self._own_finalize = optimizer.finalize_variable_values
        self._own_clip = optimizer._clip_gradients
        self.slots = Slots(optimizer, self._group, label)
        self.attach()
        if optimizer.built:
            self._rebuild()

    def attach(self) -> None:
        """Replace the optimizer's methods."""
        optimizer = self._optimizer
        optimizer.build = self.build
        optimizer.apply = self.apply
        optimizer.finalize_variable_values = self.finalize_variable_values
        state = WholeState(optimizer, self.slots)  # Keras also saves an inner optimizer.
        optimizer.save_own_variables = state.save_own_variables
        optimizer.load_own_variables = state.load_own_variables
        if optimizer.global_clipnorm:
            optimizer._clip_gradients = self._clip_by_norm_of_all

    def state_methods(self, optimizer: Any) -> dict[str, Callable[..., Any]]:
        """Return the methods that save and load the optimizer's full state.

        Args:
            optimizer: The script's optimizer, which may be a ``LossScaleOptimizer``.
        """
        state = WholeState(optimizer, self.slots)
        return {
            "check_saving": state.check_saving,
            "save_own_variables": state.save_own_variables,
            "load_own_variables": state.load_own_variables,
            "set_weights": state.set_weights,
            "sharded_variables": state.sharded_variables,
        }

    def _rebuild(self) -> None:
        """Shard the slots of an optimizer that is already built, keeping their values."""
        saved = [backend.to_numpy(v).copy() for v in self._optimizer.variables]
        self._build_again()
        for slot, value in zip(self.slots.all(), saved, strict=True):
            slot.assign(value)

    def _build_again(self) -> None:
        """Replace the slots with new ones for this rank's current shards."""
        optimizer = self._optimizer
        kept = {id(step_counter(optimizer)), id(optimizer._learning_rate)}
        for variable in optimizer.variables:
            if id(variable) not in kept:
                optimizer._untrack_variable(variable)
        optimizer.built = False
        with keras.name_scope(optimizer.name):
            self.build(list(optimizer._trainable_variables))

    def build(self, variables: Sequence[Any]) -> None:
        """Shard the variables, and create the slots of this rank's shards."""
        optimizer, variables = self._optimizer, list(variables)
        if optimizer.built:
            return
        numbers = range(len(variables))
        replicated = [
            n
            for n in numbers
            if self._is_local(variables[n]) or is_overwritten_by_gradient(variables[n])
        ]
        constrained = [n for n in numbers if getattr(variables[n], "constraint", None) is not None]
        may_cut = self._elementwise and not optimizer.clipnorm
        uncut = constrained if may_cut else numbers
        self._divide = partial(divide_variables, variables, replicated, uncut)
        parts = make_parts(variables, self._divide(self._ranks), self._weights, self._place)
        self._parts = {id(unwrap_variable(part.whole)): part for part in parts}
        self._weights.divide(parts, self._ranks)
        self._exclude_from_decay(parts)
        with backend.outside_graph():
            self._own_build([part.own for part in parts])
        self._show_trained(variables)
        self.slots.assign_owners(parts)

    @property
    def _ranks(self) -> int:
        """The number of ranks across which the variables are sharded."""
        return self._group.comm.size

    @property
    def _place(self) -> int:
        """The index of the partition that this object updates."""
        return self._group.comm.rank

    def follow_ranks(self, leaving: Collection[int] = ()) -> None:
        """Reshard after a membership change, which only elastic jobs have. Collective."""

    def _exclude_from_decay(self, parts: Sequence[VariableShard]) -> None:
        """Extend the script's exclusions from weight decay to the shards of those variables."""
        optimizer = self._optimizer
        excluded = getattr(optimizer, "_exclude_from_weight_decay", None) or set()
        excluded |= {
            optimizer._var_key(part.own)
            for part in parts
            if optimizer._var_key(part.whole) in excluded
        }

    def choose_reduction(self, optimizer: Any, options: GradientOptions) -> FindRows | None:
        """Choose between reduce-scatter and all-reduce for the gradients.

        Args:
            optimizer: The script's optimizer, which may be a ``LossScaleOptimizer``.

        Returns:
            A function that returns the shards of a variable, or None if full gradients are needed.
        """
        own = self._optimizer
        comm = self._group.comm
        # Clipping matches a single rank bitwise only with full gradients, and these two
        # communicators may all-reduce on GPUs.
        prefers_whole = own.global_clipnorm or comm.name in ("horovod", "torch")
        # In an elastic job, ranks also update replicas, and repeat steps with other shards.
        self.gets_rows = (
            can_scatter(options)
            and not self._group.is_elastic
            and (self.shard == "gradients" or not prefers_whole)
        )
        if self.gets_rows and optimizer is not own:
            check = optimizer.check_finite
            optimizer.check_finite = partial(finite_on_all_ranks, self._group, self._label, check)
        return self._find_rows if self.gets_rows else None

    def _find_rows(self, variable: Any) -> OwnRows:
        part = self.part_of(variable)
        return OwnRows(part.rows, tuple(map(int, part.own.shape)))

    def prepare(self, variables: Sequence[Any]) -> None:
        """Shard the variables before the first step.

        Raises:
            OptionError: The optimizer was not built for one of the variables.
            HpcDlError: The job was reinitialized after the optimizer was sharded.
        """
        if self._process_set.group() is not self._group:
            raise HpcDlError(
                f"{self._label}: shutdown() and init() were called since the optimizer was "
                "wrapped with shard=..., and the ranks may have changed; create the model and "
                "the optimizer again, and load a checkpoint"
            )
        if not self._optimizer.built:
            with keras.name_scope(self._optimizer.name):
                self.build(variables)
        for variable in variables:
            self.part_of(variable)

    def begin_step(self, variables: Sequence[Any]) -> None:
        """Prepare for a step whose gradients have been computed; see ``prepare``."""
        self.prepare(variables)
        if backend.is_traced():
            self._weights.check_received()

    def gather_during_forward(self, model: Any) -> None:
        """Overlap the all-gather of updated weights with the next forward pass of ``model``."""
        gather_during_forward(model, [part.whole for part in self._all_parts()], self._weights)

    def wait(self) -> None:
        """Wait until the variables hold the weights of the last step."""
        self._weights.wait()

    def apply(self, grads: Sequence[Any], trainable_variables: Iterable[Any] | None = None) -> None:
        """Update this rank's shards, and all-gather the variables. Call ``begin_step`` first.

        Args:
            grads: The reduced gradients; entries may be None.
            trainable_variables: By default, the variables that the optimizer was built for.

        Raises:
            ReplicaDivergenceError: The initial weights differ. It is raised on every rank.
        """
        optimizer = self._optimizer
        variables = list(
            optimizer._trainable_variables if trainable_variables is None else trainable_variables
        )
        parts = [self.part_of(variable) for variable in variables]
        here = [(g, part) for g, part in zip(grads, parts, strict=True) if part.is_here]
        if all(g is None or is_overwritten_by_gradient(part.whole) for g, part in here):
            # The step must still be counted, so the optimizer takes it with an empty shard.
            others = [(g, p) for g, p in zip(grads, parts, strict=True) if not p.is_here]
            here += [pair for pair in others if pair[0] is not None][:1] or others[:1]
        backend.without_autograph(self._compare_once)()
        self._weights.prepare(self._all_parts())
        self._gradients = here if self.gets_rows else list(zip(grads, parts, strict=True))
        self.slots.forget()
        with self._seeing_parts():
            gradients = [self._rows_of(g, part) for g, part in here]
            self._own_apply(gradients, [part.own for _, part in here])
        self._gradients = []
        backend.without_autograph(self._weights.gather)(self._updated_parts())

    def own_rows(self, gradients: Sequence[Any], variables: Sequence[Any]) -> list[Any]:
        """Return this rank's shards of reduced gradients."""
        return [
            self._rows_of(g, self.part_of(v)) for g, v in zip(gradients, variables, strict=True)
        ]

    def _rows_of(self, gradient: Any, part: VariableShard) -> Any:
        """Return this rank's rows of a gradient."""
        are_whole = not self.gets_rows or not part.rows or backend.is_sparse(gradient)
        return part.of(_sliceable(gradient, part)) if are_whole else gradient

    def _compare_once(self) -> None:
        """Compare the variables before the first step, whose all-gather would hide any difference.

        Raises:
            ReplicaDivergenceError: The initial weights differ. It is raised on every rank.
        """
        if not self._compares:
            return
        self._compares = False
        divided = [part.whole for part in self._all_parts() if part.rows]
        with backend.outside_graph():
            arrays = [np.asarray(backend.to_numpy(v)) for v in divided]
        named = list(zip(variable_names(divided), arrays, strict=True))
        specs = [ParameterSpec(name, a.shape, a.dtype.name) for name, a in named]
        check_parameters(self._group, specs)
        self._group.comm.run(lambda: check_replicas(self._group.comm, named, "the start"))

    def part_of(self, variable: Any) -> VariableShard:
        """Return this rank's shard of a variable.

        Raises:
            OptionError: The optimizer was not built for the variable.
        """
        try:
            return self._parts[id(unwrap_variable(variable))]
        except KeyError:
            raise OptionError(
                f"{self._label} was built for other variables than {variable.name!r}; create a "
                "new optimizer for it, or build this one for all variables: "
                "optimizer.build(variables)"
            ) from None

    def _all_parts(self) -> list[VariableShard]:
        return list(self._parts.values())

    def _updated_parts(self) -> list[VariableShard]:
        """Return the shards that this rank updates in a step, including replicas."""
        return self._all_parts()

    @contextmanager
    def _seeing_parts(self) -> Iterator[None]:
        """Make the shards the optimizer's trainable variables, which its moving average reads."""
        self._show_trained([part.own for part in self._all_parts()])
        try:
            yield
        finally:
            self._show_trained([part.whole for part in self._all_parts()])

    def _show_trained(self, variables: list[Any]) -> None:
        # An assignment would make Keras track them as the optimizer's own variables.
        vars(self._optimizer)["_trainable_variables"] = variables

    def _clip_by_norm_of_all(self, grads: Sequence[Any]) -> list[Any]:
        """Clip this rank's gradient shards by the global norm of the full gradients."""
        given = [
            (g, part)
            for g, part in self._gradients
            if g is not None and not is_overwritten_by_gradient(part.whole)
        ]
        if self.gets_rows:
            are_divided, limit = [bool(p.rows) for _, p in given], self._optimizer.global_clipnorm
            return clip_by_global_norm(self._group, self._label, grads, are_divided, limit)
        scale = self._optimizer.loss_scale_factor
        clipped = self._own_clip([g if scale is None else g / scale for g, _ in given])
        rows = [
            part.of(_sliceable(g, part))
            for g, (_, part) in zip(clipped, given, strict=True)
            if part.is_here
        ]
        return rows or list(grads)

    def finalize_variable_values(self, var_list: Sequence[Any]) -> None:
        """Set the variables to their moving averages, if the optimizer keeps any. Collective.

        Args:
            var_list: The variables; Keras passes those of the model.
        """
        if not self._optimizer.use_ema or not self._optimizer.built:
            self._own_finalize(var_list)
            return
        self._weights.prepare(self._all_parts())
        self._own_finalize([part.own for part in self._all_parts()])
        self._weights.gather(self._updated_parts())
        self._weights.wait()


def make_sharded_weights(group: Group, label: str) -> ShardedWeights:
    """Return the backend's implementation of ``ShardedWeights``."""
    if backend.NAME == "torch":
        from hpc_dl.keras.zero.on_torch import TorchWeights

        return TorchWeights(group, label)
    from hpc_dl.keras.zero.on_tensorflow import HostWeights
    from hpc_dl.tensorflow.devices import warn_of_host_copies

    warn_of_host_copies(group, "updated weights", "TensorFlow gathers sharded variables there")
    return HostWeights(group, label)


def can_scatter(options: GradientOptions) -> bool:
    """Return whether gradients with these options can be reduce-scattered."""
    policy = options.compression
    return (
        isinstance(policy, Policy)
        and policy.is_dense_or_cast
        and options.op in (Op.AVERAGE, Op.SUM)
    )


def _sliceable(gradient: Any, part: VariableShard) -> Any:
    """Densify a sparse gradient, such as an embedding's, if rows must be sliced from it."""
    if gradient is None or part.own is part.whole:
        return gradient
    return backend.dense(gradient)


def finite_on_all_ranks(
    group: Group, label: str, check: Callable[[Sequence[Any]], Any], gradients: Sequence[Any]
) -> Any:
    """Return whether the gradient shards of all ranks are finite; ``check`` tests local ones."""
    overflows = ops.cast(ops.logical_not(check(gradients)), "float32")
    return ops.equal(_sum_of_ranks(group, f"{label}.finite", overflows), 0)


def clip_by_global_norm(
    group: Group, label: str, gradients: Sequence[Any], are_divided: Sequence[bool], limit: float
) -> list[Any]:
    """Scale gradient shards so that the global norm over all ranks is at most ``limit``.

    Args:
        are_divided: Whether each gradient is a shard, rather than the full gradient.
    """
    dense = [backend.dense(g) for g in gradients]
    dtype = "float64" if any("float64" in str(g.dtype) for g in dense) else "float32"
    divided = whole = ops.zeros((), dtype)
    for gradient, is_divided in zip(dense, are_divided, strict=True):
        square = ops.sum(ops.square(ops.cast(gradient, dtype)))
        divided, whole = (divided + square, whole) if is_divided else (divided, whole + square)
    norm = ops.sqrt(_sum_of_ranks(group, f"{label}.norm", divided) + whole)
    # As in Keras, a norm that is not finite makes all gradients NaN.
    factor = limit * ops.minimum(1 / norm, 1 / limit) + (norm - norm)
    return [g * ops.cast(factor, g.dtype) for g in dense]


def _sum_of_ranks(group: Group, name: str, number: Any) -> Any:
    """Return the sum of a scalar over the ranks."""
    if is_device_tensor(number):
        total = number.detach().reshape(1).clone()
        group.run(CallSignature("gather", name), lambda: group.comm.allreduce(total, Op.SUM))
        return total[0]

    # TensorFlow adds on the host, because Horovod's operations need equal graphs on all ranks.
    def add(own: Array) -> list[Array]:
        row = np.array([own], np.float64)
        rows = group.run(
            CallSignature("gather", name), lambda: group.comm.allgather_into_array(row)
        )
        return [np.asarray(rows.sum(), own.dtype)]

    return backend.call_on_host(add, [number], like=[number])[0]
