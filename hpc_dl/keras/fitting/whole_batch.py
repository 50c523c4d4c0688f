"""The training step of ``hvd.fit``, which makes the ranks' shares count as one batch.

On JAX, the step has the rows of all ranks, so it only cuts off the filler rows. On TensorFlow and
torch, it gives each rank a weight (``hpc_dl.keras.rank_weights``), which the optimizer, the losses
and batch norm apply.
"""

from collections.abc import Callable
from typing import Any

import keras

from hpc_dl.comm import Op
from hpc_dl.keras.backend import NAME, Tensor, outside_graph, without_autograph
from hpc_dl.keras.callbacks.metrics import model_metrics
from hpc_dl.keras.fitting import patches
from hpc_dl.keras.fitting.marks import Marked, Nested, count_own_rows, read_mark
from hpc_dl.keras.optimizer import distributions_of
from hpc_dl.keras.rank_weights import WeightedStep, current_step, running
from hpc_dl.training.dynamo import calls_user_code
from hpc_dl.training.keras_api import is_keras2, keras_of
from hpc_dl.world import is_initialized, rank, size

#: A model's ``train_step`` on TensorFlow or torch.
Step = Callable[[Nested], Any]


def train_on_whole_batches(model: Any) -> None:
    """Wrap a model's ``train_step``. The wrapper stays, so that a later fit is not traced again."""
    package = keras_of(model)
    patches.install(package.__name__)
    if isinstance(model.train_step, _Wrapper):
        return
    if is_keras2(model):
        for metric in model.metrics:
            if type(metric) is package.metrics.Mean:
                patches.weigh_existing_mean(metric)
    kind = {"jax": _JaxStep, "torch": _TorchStep, "tensorflow": _TensorFlowStep}[NAME]
    vars(model)["train_step"] = kind(model)
    model.train_function = None


def last_weight(model: Any) -> float:
    """Return this rank's weight in the last training step."""
    step = model.train_step
    return float(step.weight) if isinstance(step, _Wrapper) else 1.0


class _Wrapper:
    """Base class of the replacements for ``train_step``."""

    weight: Any = 1.0

    def __init__(self, model: Any):
        self._model = model
        self.step = model.train_step
        """The model's own step."""
        self._is_builtin = self._inherits("train_step")
        self._findings: dict[Any, Any] = {}

    def _inherits(self, name: str) -> bool:
        """Return whether the model has Keras' own method."""
        method = getattr(getattr(self._model, name), "__func__", None)
        return method is getattr(keras_of(self._model).Model, name)

    def _is_needed(self) -> bool:
        # A second wrapper appears if the script wraps the step between two fits.
        return is_initialized() and size() > 1 and current_step() is None

    def _describe(self, marked: Marked, is_even: bool) -> WeightedStep:
        distributions = distributions_of(self._model)
        return WeightedStep(
            self._model,
            self.weight,
            is_even,
            marked.is_divided,
            is_synchronous=all(x.strategy_steps is None for x in distributions),
            is_builtin=self._is_builtin and self._inherits("compute_loss"),
            sums_gradients=any(x._options.op is Op.SUM for x in distributions),
            batch=marked.share,
            findings=self._findings,
        )

    def _metric_values(self) -> list[tuple[Any, Tensor]]:
        """Return the variables of the model's metrics, each with a copy of its value."""
        variables = [v for metric in model_metrics(self._model) for v in metric.variables]
        return [(v, keras.ops.copy(keras.ops.convert_to_tensor(v))) for v in variables]


class _JaxStep(_Wrapper):
    def __call__(self, state: Any, data: Nested) -> Any:
        share, mark, _ = read_mark(data)
        if mark is not None:
            rows = len(mark) // size()  # The global array holds the marks of all ranks.
            share = keras.tree.map_structure(lambda x: x if x is None else x[:rows], share)
        return self.step(state, share)


class _TorchStep(_Wrapper):
    @calls_user_code
    def __call__(self, data: Nested) -> Any:
        from hpc_dl.torch.patches import keep_compiling

        step = keep_compiling(self.step)
        marked = read_mark(data)
        if not self._is_needed():
            return step(marked.share)
        rows = size() if marked.mark is None else len(marked.mark)
        self.weight = count_own_rows(rows, rank(), size()) * size() / rows
        kept = [] if self.weight else self._metric_values()
        with running(self._describe(marked, is_even=rows % size() == 0)):
            logs = step(marked.share)
        for variable, value in kept:  # A filler row counts in no metric.
            variable.assign(value)
        return logs


class _TensorFlowStep(_Wrapper):
    def __init__(self, model: Any):
        import tensorflow as tf

        super().__init__(model)
        with outside_graph():
            self.weight = tf.Variable(1.0, trainable=False, name="rank_weight")

    @without_autograph
    def __call__(self, data: Nested) -> Any:
        from hpc_dl.keras.xla import traceable

        step = self.step if self._model.run_eagerly else traceable(self._model, self.step)
        return self._run(step, read_mark(data))

    def around(self, step: Step) -> Step:
        """Return this wrapper around another form of the model's step, such as a compiled one."""
        return without_autograph(lambda data: self._run(step, read_mark(data)))

    def _run(self, step: Step, marked: Marked) -> Any:
        import tensorflow as tf

        if not self._is_needed():
            return step(marked.share)
        known = size() if marked.mark is None else marked.mark.shape[0]
        rows = tf.shape(marked.mark)[0] if known is None else known
        own = count_own_rows(rows, rank(), size())
        weight = tf.cast(own * size() / rows, tf.float32)
        self.weight.assign(weight)
        # A custom step may apply gradients in a tf.function, whose trace serves all batches.
        is_even = known is not None and known % size() == 0 and self._is_builtin
        described = self._describe(marked, is_even)
        with running(described):
            if known is not None and own:
                return step(marked.share)
            return self._without_filler(lambda: step(marked.share), weight > 0)

    def _without_filler(self, step: Callable[[], Any], is_real: Tensor) -> Any:
        """Take a step, which leaves the metrics unchanged if this rank has only a filler row."""
        import tensorflow as tf

        if not tf.executing_eagerly():  # Tracing builds the metrics, whose values are read first.
            step = tf.function(step, autograph=False).get_concrete_function()
        before = {id(variable): value for variable, value in self._metric_values()}
        logs = step()
        for variable, value in self._metric_values():
            earlier = before.get(id(variable), tf.zeros_like(value))
            variable.assign(tf.where(is_real, value, earlier))
        return logs
