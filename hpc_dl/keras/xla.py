"""Keep XLA on for a distributed model on TensorFlow, in Keras 3 and Keras 2.

XLA cannot compile a collective, so a step with ``jit_compile`` runs in three parts:

1. The model's own ``train_step`` is compiled. Its calls of a distributed optimizer are postponed,
   and their gradients become outputs.
2. The surrounding graph reduces the gradients, as it does without XLA.
3. The optimizer's update is compiled.

Postponing an update changes nothing if the rest of the step does not depend on it, which the traced
graphs show. Otherwise the step runs without XLA, as it does if it has a collective of its own or
another operation that XLA lacks.

Under ``hvd.fit``, the divisor of a masked loss is reduced in part 2 as well, and weights the ranks'
gradients. That is possible if the loss has no other term that depends on the rows.
"""

import contextlib
import functools
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import tensorflow as tf

from hpc_dl.keras.accumulation import ApplyStep
from hpc_dl.keras.keras2 import update_result
from hpc_dl.keras.optimizer import OptimizerWrapper, distributions_of
from hpc_dl.keras.patches import compile_steps_with
from hpc_dl.keras.rank_weights import LOSS_SCOPE, current_step, postponing_divisor
from hpc_dl.sync.parameters import unwrap_variable
from hpc_dl.tensorflow.host import without_autograph
from hpc_dl.tensorflow.xla import find_unsupported_node, noting_collectives
from hpc_dl.training.keras_api import (
    build_optimizer,
    inner_optimizer,
    is_keras2,
    is_optimizer_built,
    learning_rate_variable,
    optimizer_variables,
    variable_path,
)
from hpc_dl.world import global_process_set, is_initialized, rank

log = logging.getLogger("hpc_dl")

#: The name scope of an optimizer's call that could not be postponed.
_NESTED = "NestedOptimizerCall"

#: ``train_step``, ``test_step`` or ``predict_step``.
Step = Callable[[Any], Any]


@dataclass
class Postponed:
    """A call of a distributed optimizer that was left out of the compiled step."""

    wrapper: OptimizerWrapper
    update: ApplyStep
    gradients: list[Any]
    position: int
    """The number of operations that the step had before the call."""


@dataclass
class Accesses:
    """The variables that some operations read and write, by the IDs of their handles."""

    reads: set[int]
    writes: set[int]

    def conflicts(self, other: "Accesses") -> set[int]:
        """Return the variables for which the order of the two matters."""
        return self.writes & (other.reads | other.writes) | other.writes & self.reads


def traceable(model: Any, step: Step) -> Step:
    """Return a step that is traced into the caller's graph, with Keras' use of AutoGraph."""
    from tensorflow.python.autograph.impl.api import convert

    # Calls in a nested tf.function could not be postponed, and its trace would be reused.
    if isinstance(step, tf.types.experimental.GenericFunction):
        step = convert(recursive=True)(step.python_function)
    elif is_keras2(model):  # Keras 3 does not apply AutoGraph.
        step = convert(recursive=True)(step)
    return step


class CompiledStep:
    """A step of a model that is compiled with XLA, except for the reduction of its gradients.

    Args:
        name: ``"train_step"``, ``"test_step"`` or ``"predict_step"``.
        step: That method of the model.
    """

    def __init__(self, model: Any, name: str, step: Step):
        self._model = model
        self._name = name
        self._step = traceable(model, step)
        self._updates: dict[tuple[int, ...], Any] = {}
        self._has_xla = True

    @without_autograph
    def __call__(self, data: Any) -> Any:
        """Add the step to the graph that is being traced, and return its results."""
        compiled = self._trace(data) if self._has_xla else None
        return self._step(data) if compiled is None else compiled()

    def _trace(self, data: Any) -> Callable[[], Any] | None:
        """Return the step with its updates postponed, or None if that is not possible."""
        wrappers = distributions_of(self._model)
        were_built = [is_optimizer_built(wrapper._optimizer) for wrapper in wrappers]
        calls: list[Postponed] = []

        def compute_gradients() -> tuple[Any, list[list[Any]], Any]:
            calls.clear()  # A function that creates variables is traced twice.
            with contextlib.ExitStack() as stack:
                for wrapper in wrappers:
                    stack.enter_context(_postponing(wrapper, calls))
                weighted = stack.enter_context(postponing_divisor())
                results = self._step(data)
            divisor = None if weighted is None else weighted.divisor
            return results, [call.gradients for call in calls], divisor

        with noting_collectives() as scopes:
            first = _concrete(compute_gradients, jit_compile=True)
        if scopes:
            self._give_up(self._describe_collective(scopes[0]))
        self._check_kernels(first)
        if not self._has_xla:
            return None
        has_divisor = first.structured_outputs[2] is not None
        if not calls and not has_divisor:
            return lambda: first()[0]
        updates: list[Accesses] = []

        def take_step() -> Any:
            graph = tf.compat.v1.get_default_graph()
            if has_divisor:
                results, gradients = _weigh_by_divisor(self._model, first)
            else:
                results, gradients, _ = first()
            updates.clear()
            for call, values in zip(calls, gradients, strict=True):
                start = len(graph.get_operations())
                with call.wrapper._updating_with(self._update):
                    call.update(values)
                updates.append(_accesses(graph, start))
            return results

        whole = _concrete(take_step, jit_compile=False)
        if not self._has_xla:
            return None
        if were_built != [is_optimizer_built(wrapper._optimizer) for wrapper in wrappers]:
            # As tf.function does after creating variables. The step has seen an optimizer without
            # state, whose loss scale, for example, is a constant.
            return self._trace(data)
        for call, update in zip(calls, updates, strict=True):
            # A strategy changes the optimizer's state in Python, where the graph does not see it.
            optimizer = call.wrapper._optimizer
            state, rate = optimizer_variables(optimizer), learning_rate_variable(optimizer)
            update.reads |= {_handle(v) for v in state}
            update.writes |= {_handle(v) for v in state if v is not rate}
            conflicts = update.conflicts(_accesses(first.graph, call.position))
            if conflicts:
                known = [v for v in (*self._model.weights, *state) if _handle(v) in conflicts]
                what = f"the variable {variable_path(known[0])!r}" if known else "a variable"
                self._give_up(f"it uses {what} after calling the optimizer")
                return None
        return whole  # type: ignore[no-any-return]

    def _update(
        self, optimizer: Any, update: ApplyStep, gradients: Sequence[Any], variables: Sequence[Any]
    ) -> object:
        """Call the compiled update of an optimizer. All batch sizes share one compilation."""
        build_optimizer(optimizer, variables)
        key = (id(optimizer), *map(_handle, variables))

        def without_result(values: list[Any]) -> None:
            update(values)

        if key not in self._updates:
            self._updates[key] = tf.function(without_result, jit_compile=True)
        padded = [_padded(gradient) for gradient in gradients]
        self._updates[key](padded)
        self._check_kernels(self._updates[key].get_concrete_function(padded))
        return update_result(inner_optimizer(optimizer))

    def _check_kernels(self, function: Any) -> None:
        """Give up on XLA if it cannot compile an operation of a concrete function."""
        if self._has_xla and (node := find_unsupported_node(function)) is not None:
            self._give_up(f"XLA cannot compile its {node.op} operation {node.name!r}")

    def _describe_collective(self, scope: str) -> str:
        named = {layer.name: layer for layer in self._model._flatten_layers(include_self=False)}
        layers = [named[name] for name in scope.split("/") if name in named]
        if any(wrapper.gathers_during_forward for wrapper in distributions_of(self._model)):
            return "with gather_during_forward(), the layers wait for the other ranks"
        if _NESTED in scope:
            return "it calls the optimizer in a tf.cond, a loop or another tf.function"
        if LOSS_SCOPE in scope:
            return (
                "its loss needs the rows, or the number of unmasked values, of all ranks. A custom "
                "loss needs no other rows if it returns one value for each row, from that row alone"
            )
        if layers and hasattr(layers[-1], "moving_mean"):
            return f"the layer {layers[-1].name!r} normalizes with the statistics of all ranks"
        if layers:
            return f"the layer {layers[-1].name!r} communicates with the other ranks"
        return (
            "it calls a collective, such as allreduce or that of a DistributedGradientTape. Leave "
            "the gradients to a DistributedOptimizer that is an attribute of the model"
        )

    def _give_up(self, cause: str) -> None:
        self._has_xla = False
        if rank() == 0:
            _warn_once(self._name, self._model.name, cause)


@functools.cache
def _warn_once(step: str, model: str, cause: str) -> None:
    log.warning(
        "the %s of model %r runs without XLA, which may be slower: %s. To silence this "
        "warning, pass jit_compile=False to model.compile()",
        step,
        model,
        cause,
    )


def _weigh_by_divisor(model: Any, step: Callable[[], Any]) -> tuple[Any, list[list[Any]]]:
    """Run a step whose loss has this rank's divisor, and weight the rank by that divisor.

    Returns:
        The step's logs, and its gradients, to which the optimizer applies the new weight.
    """
    weighted = current_step()
    assert weighted is not None
    tracker = model.compiled_loss._total_loss_mean if is_keras2(model) else model._loss_tracker
    before = tf.identity(tf.convert_to_tensor(tracker.total))
    logs, gradients, divisor = step()
    weight = weighted.relative(divisor)
    added = tf.convert_to_tensor(tracker.total) - before
    factor = tf.cast(weight, added.dtype) * weighted.inverse_like(added)
    tracker.total.assign(before + added * factor)
    weighted.weight.assign(weight)
    weighted.is_even = False
    return {**logs, tracker.name: tracker.result()}, gradients


def _concrete(function: Callable[[], Any], jit_compile: bool) -> Any:
    return tf.function(function, jit_compile=jit_compile, autograph=False).get_concrete_function()


@contextlib.contextmanager
def _postponing(wrapper: OptimizerWrapper, calls: list[Postponed]) -> Iterator[None]:
    """Record the calls of an optimizer in the current graph, instead of making them."""
    graph, optimizer = tf.compat.v1.get_default_graph(), wrapper._optimizer

    def postpone(update: ApplyStep, gradients: Iterable[Any]) -> object:
        if tf.compat.v1.get_default_graph() is not graph:  # Gradients cannot leave a tf.cond.
            with tf.name_scope(_NESTED):
                return update(list(gradients))
        values = [
            g if g is None or isinstance(g, tf.IndexedSlices) else tf.convert_to_tensor(g)
            for g in gradients
        ]
        calls.append(Postponed(wrapper, update, values, len(graph.get_operations())))
        return optimizer.iterations if is_keras2(optimizer) else None

    if is_keras2(optimizer):
        own_apply = optimizer.apply_gradients
        own_minimize = optimizer.minimize

        def apply_gradients(grads_and_vars: Iterable[Any], *args: Any, **kwargs: Any) -> object:
            pairs = list(grads_and_vars)
            variables = [variable for _, variable in pairs]
            return postpone(
                lambda gs: own_apply(list(zip(gs, variables, strict=True)), *args, **kwargs),
                [gradient for gradient, _ in pairs],
            )

        def minimize(*args: Any, **kwargs: Any) -> object:
            with wrapper._reducing_when_applied():
                return own_minimize(*args, **kwargs)

        methods: dict[str, Any] = {"apply_gradients": apply_gradients, "minimize": minimize}
    else:
        own_apply = optimizer.apply

        def apply(grads: Iterable[Any], trainable_variables: Any = None) -> object:
            variables = None if trainable_variables is None else list(trainable_variables)
            return postpone(lambda gs: own_apply(gs, variables), grads)

        methods = {"apply": apply}
    attributes = vars(optimizer)
    earlier = {name: attributes[name] for name in methods if name in attributes}
    attributes.update({name: without_autograph(method) for name, method in methods.items()})
    try:
        yield
    finally:
        for name in methods:
            del attributes[name]
        attributes.update(earlier)


def _accesses(graph: Any, start: int) -> Accesses:
    """Return the variables that the operations of a graph use, from the given one to the last."""
    from tensorflow.python.framework.auto_control_deps_utils import get_read_write_resource_inputs

    handles = {id(inner): id(outer) for outer, inner in graph.captures}
    found = Accesses(set(), set())
    for operation in graph.get_operations()[start:]:
        reads, writes = get_read_write_resource_inputs(operation)
        found.reads |= {handles[id(handle)] for handle in reads if id(handle) in handles}
        found.writes |= {handles[id(handle)] for handle in writes if id(handle) in handles}
    return found


def _handle(variable: Any) -> int:
    return id(unwrap_variable(variable).handle)


def _padded(gradient: Any) -> Any:
    """Pad a sparse gradient to a power of two, because XLA compiles again for each number of rows.

    The added rows are zero and repeat the first index, so the same rows are updated.
    """
    if not isinstance(gradient, tf.IndexedSlices):
        return gradient
    values = gradient.values
    indices = gradient.indices
    rows = tf.shape(indices, tf.int64)[0]
    sizes = tf.constant([0, *(2**n for n in range(40))], tf.int64)
    missing = tf.reduce_min(tf.where(sizes >= rows, sizes, sizes[-1])) - rows
    return tf.IndexedSlices(
        tf.pad(values, [[0, missing], *[[0, 0]] * (values.shape.rank - 1)]),
        tf.concat([indices, tf.tile(indices[:1], [missing])], 0),
        gradient.dense_shape,
    )


def _compiled_step(model: Any, name: str) -> Step | None:
    """Return the step that replaces a model's own, or None if Keras can compile that itself."""
    if not model.jit_compile or model.run_eagerly or not is_initialized():
        return None
    if model.distribute_strategy.num_replicas_in_sync > 1:
        return None
    # A strategy takes its steps in Python, even on a single rank.
    has_strategy = any(wrapper.strategy_steps is not None for wrapper in distributions_of(model))
    if global_process_set.is_single() and not has_strategy:
        return None
    step = getattr(model, name)
    if hasattr(step, "around"):  # The wrapper of hvd.fit.
        wrapped: Step = step.around(CompiledStep(model, name, step.step))
        return wrapped
    return CompiledStep(model, name, step)


def install() -> None:
    """Take over the compilation of steps, in Keras 3 and in Keras 2."""
    compile_steps_with.install(_compiled_step)
