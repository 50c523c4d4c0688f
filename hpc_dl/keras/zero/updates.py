"""The steps of a Keras optimizer that updates this rank's rows of the variables."""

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
from hpc_dl.world import CallSignature, Group


class ShardedUpdates:
    """Replaces methods of an optimizer, so that it has slots for this rank's rows only.

    It gets combined gradients, or this rank's rows of them, and leaves whole variables, equal on
    all ranks.
    Outside its steps it knows the whole variables, as it would without sharding.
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
        """Divide the optimizer; one that is built already keeps this rank's part of its state.

        Args:
            optimizer: the one that has the slots, inside of a ``LossScaleOptimizer``.
            options: with the ranks among which it is divided.
            elementwise: whether variables may be cut.
            is_local: returns whether each rank trains a variable by itself.
            label: names the optimizer in error messages.
            shard: with ``"gradients"`` this rank never gets more than its rows of them.
        """
        self.shard = shard
        self._optimizer, self._process_set = optimizer, options.process_set
        self._group: Group = options.process_set.group()
        self._compares = options.guard
        self._elementwise, self._is_local, self._label = elementwise, is_local, label
        self._weights: ShardedWeights = make_sharded_weights(self._group, label)
        self._divide: Callable[[int], list[tuple[RowShard, ...]]] = lambda ranks: []
        """Returns the rows of each variable for a number of ranks."""
        self._parts: dict[int, VariableShard] = {}
        """By the variable, in the order in which the optimizer was built."""
        self.gets_rows = False
        """Whether dense gradients come as this rank's rows."""
        self._gradients: list[tuple[Any, VariableShard]] = []
        """Those of the present step, for clipping by the norm of all."""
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
        optimizer.build, optimizer.apply = self.build, self.apply
        optimizer.finalize_variable_values = self.finalize_variable_values
        state = WholeState(optimizer, self.slots)  # Keras saves one in a LossScaleOptimizer, too.
        optimizer.save_own_variables = state.save_own_variables
        optimizer.load_own_variables = state.load_own_variables
        if optimizer.global_clipnorm:
            optimizer._clip_gradients = self._clip_by_norm_of_all

    def state_methods(self, optimizer: Any) -> dict[str, Callable[..., Any]]:
        """Return the methods by which an optimizer is saved whole.

        Args:
            optimizer: the one that the script has, which may be a ``LossScaleOptimizer``.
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
        """Build an optimizer again that has slots for all rows, and keep its state."""
        saved = [backend.to_numpy(v).copy() for v in self._optimizer.variables]
        self._build_again()
        for slot, value in zip(self.slots.all(), saved, strict=True):
            slot.assign(value)

    def _build_again(self) -> None:
        """Make slots for the rows that this rank has now."""
        optimizer = self._optimizer
        kept = {id(optimizer._iterations), id(optimizer._learning_rate)}
        for variable in optimizer.variables:
            if id(variable) not in kept:
                optimizer._untrack_variable(variable)
        optimizer.built = False
        with keras.name_scope(optimizer.name):
            self.build(list(optimizer._trainable_variables))

    def build(self, variables: Sequence[Any]) -> None:
        """Divide variables, and make the slots of this rank's parts."""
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
        """The number of ranks among which variables are divided."""
        return self._group.comm.size

    @property
    def _place(self) -> int:
        """The number of the rank whose parts this object updates."""
        return self._group.comm.rank

    def follow_ranks(self, leaving: Collection[int] = ()) -> None:
        """Divide the state anew if others are there than before; all ranks call this."""

    def _exclude_from_decay(self, parts: Sequence[VariableShard]) -> None:
        """Exclude the parts of variables that the script has excluded from weight decay."""
        optimizer = self._optimizer
        excluded = getattr(optimizer, "_exclude_from_weight_decay", None) or set()
        excluded |= {
            optimizer._var_key(part.own)
            for part in parts
            if optimizer._var_key(part.whole) in excluded
        }

    def choose_reduction(self, optimizer: Any, options: GradientOptions) -> FindRows | None:
        """Choose what the ranks exchange of gradients.

        Args:
            optimizer: the one that the script has, which may be a ``LossScaleOptimizer``.

        Returns:
            Which rows of a variable's gradient this rank needs; None: it needs whole gradients.
        """
        own, comm = self._optimizer, self._group.comm
        # Clipping gives the bits of one rank by whole gradients; and these may reduce on GPUs.
        prefers_whole = own.global_clipnorm or comm.negotiates or comm.name == "torch"
        # In an elastic job ranks have parts of others, too, and repeat steps with other parts.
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
        """Divide the variables before the first step.

        Raises:
            OptionError: a variable for which the optimizer was not built.
            HpcDlError: the ranks have changed since the optimizer was divided.
        """
        if self._process_set.group() is not self._group:
            raise HpcDlError(
                f"{self._label}: shutdown() and init() were called since the optimizer was wrapped "
                "with shard=..., and the ranks may have changed; make model and optimizer again, "
                "and load a checkpoint"
            )
        if not self._optimizer.built:
            with keras.name_scope(self._optimizer.name):
                self.build(variables)
        for variable in variables:
            self.part_of(variable)

    def begin_step(self, variables: Sequence[Any]) -> None:
        """Prepare for a step whose gradients are computed; see ``prepare``."""
        self.prepare(variables)
        if backend.is_traced():
            self._weights.check_received()

    def gather_during_forward(self, model: Any) -> None:
        """Let steps only begin to exchange the weights, and a model wait for each that it reads."""
        gather_during_forward(model, [part.whole for part in self._all_parts()], self._weights)

    def wait(self) -> None:
        """Return when the variables have all weights of the last step."""
        self._weights.wait()

    def apply(self, grads: Sequence[Any], trainable_variables: Iterable[Any] | None = None) -> None:
        """Update this rank's parts, and receive those of the others; after ``begin_step``.

        Args:
            grads: combined; None where there is none.
            trainable_variables: by default those that the optimizer was built for.

        Raises:
            ReplicaDivergenceError: on all ranks, if these begin with different weights.
        """
        optimizer = self._optimizer
        variables = list(
            optimizer._trainable_variables if trainable_variables is None else trainable_variables
        )
        parts = [self.part_of(variable) for variable in variables]
        here = [(g, part) for g, part in zip(grads, parts, strict=True) if part.is_here]
        if all(g is None or is_overwritten_by_gradient(part.whole) for g, part in here):
            # The step counts all the same: the optimizer takes it with no rows.
            others = [(g, p) for g, p in zip(grads, parts, strict=True) if not p.is_here]
            here += [pair for pair in others if pair[0] is not None][:1] or others[:1]
        backend.without_autograph(self._compare_once)()
        self._weights.keep_reductions(grads)
        self._weights.prepare(self._all_parts())
        self._gradients = here if self.gets_rows else list(zip(grads, parts, strict=True))
        self.slots.forget()
        with self._seeing_parts():
            gradients = [self._rows_of(g, part) for g, part in here]
            self._own_apply(gradients, [part.own for _, part in here])
        self._gradients = []
        backend.without_autograph(self._weights.gather)(self._updated_parts())

    def own_rows(self, gradients: Sequence[Any], variables: Sequence[Any]) -> list[Any]:
        """Return this rank's rows of combined gradients."""
        return [
            self._rows_of(g, self.part_of(v)) for g, v in zip(gradients, variables, strict=True)
        ]

    def _rows_of(self, gradient: Any, part: VariableShard) -> Any:
        """Return this rank's rows of a gradient."""
        are_whole = not self.gets_rows or not part.rows or backend.is_sparse(gradient)
        return part.of(_sliceable(gradient, part)) if are_whole else gradient

    def _compare_once(self) -> None:
        """Compare the variables before the first step, after which they would be equal in any case.

        Raises:
            ReplicaDivergenceError: on all ranks, if these begin with different weights.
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
        """Return this rank's part of a variable.

        Raises:
            OptionError: the optimizer was not built for it.
        """
        try:
            return self._parts[id(unwrap_variable(variable))]
        except KeyError:
            raise OptionError(
                f"{self._label} was built for other variables than {variable.name!r}; make a new "
                "optimizer for others, or build it for all: optimizer.build(variables)"
            ) from None

    def _all_parts(self) -> list[VariableShard]:
        return list(self._parts.values())

    def _updated_parts(self) -> list[VariableShard]:
        """Return all of which this rank has new weights after a step."""
        return self._all_parts()

    @contextmanager
    def _seeing_parts(self) -> Iterator[None]:
        """Show the optimizer its parts as the variables that it trains; it averages these."""
        self._show_trained([part.own for part in self._all_parts()])
        try:
            yield
        finally:
            self._show_trained([part.whole for part in self._all_parts()])

    def _show_trained(self, variables: list[Any]) -> None:
        # Not by an assignment, which would have Keras track them as the optimizer's own.
        vars(self._optimizer)["_trainable_variables"] = variables

    def _clip_by_norm_of_all(self, grads: Sequence[Any]) -> list[Any]:
        """Clip gradients by the norm of whole ones, and return this rank's rows.

        Args:
            grads: these rows.
        """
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
        """Set the variables to their moving averages, if the optimizer has them; all ranks call it.

        Args:
            var_list: the variables; Keras gives those of the model.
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
    """Return whether each rank can get only its rows of gradients that are reduced so."""
    is_cast = isinstance(options.compression, Policy) and options.compression.cast is not None
    return is_cast and options.op in (Op.AVERAGE, Op.SUM)


def _sliceable(gradient: Any, part: VariableShard) -> Any:
    """Return a gradient from which rows can be taken: one of an embedding has some rows only."""
    if gradient is None or part.own is part.whole:
        return gradient
    return backend.dense(gradient)


def finite_on_all_ranks(
    group: Group, label: str, check: Callable[[Sequence[Any]], Any], gradients: Sequence[Any]
) -> Any:
    """Return whether the rows of all ranks are finite; ``check`` tells that of this rank's."""
    overflows = ops.cast(ops.logical_not(check(gradients)), "float32")
    return ops.equal(_sum_of_ranks(group, f"{label}.finite", overflows), 0)


def clip_by_global_norm(
    group: Group, label: str, gradients: Sequence[Any], are_divided: Sequence[bool], limit: float
) -> list[Any]:
    """Scale gradients so that the norm of all, with the rows of the other ranks, is within a limit.

    Args:
        are_divided: for each, whether other ranks have the rest; else it is whole.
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
