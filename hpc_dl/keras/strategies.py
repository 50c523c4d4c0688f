"""Run a Keras optimizer under a synchronization strategy.

``KerasModel`` exposes the variables and the optimizer to the strategy as flat arrays.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NoReturn

import keras
import numpy as np

from hpc_dl.comm import Communicator
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy, Segment, Unit
from hpc_dl.core.arrays.convert import is_keras_variable
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.keras import backend
from hpc_dl.keras.onebit import SharedMomentum
from hpc_dl.keras.server_optimizer import (
    ApplyFunction,
    Recipe,
    ShardOptimizer,
    apply_arrays,
    count_step,
)
from hpc_dl.keras.synchronizer import variable_names
from hpc_dl.strategies import Piece, Place, Strategy
from hpc_dl.strategies.allreduce import AllReduce, chunks_of
from hpc_dl.strategies.flat import AcceleratorModel
from hpc_dl.strategies.session import AverageOfTrained, StrategySession
from hpc_dl.sync.options import GradientOptions, is_overwritten_by_gradient
from hpc_dl.sync.parameters import unwrap_variable

#: The dense gradient of each variable. On an accelerator, it stays there until a strategy reads it.
Gradients = list[Array | backend.Tensor | None]


class StrategySteps:
    """Takes the steps of one Keras optimizer under a strategy. Every rank must create it.

    Args:
        apply: The optimizer's original ``apply`` method.

    Raises:
        OptionError: The strategy does not support the optimizer or one of the options.
    """

    def __init__(
        self, optimizer: Any, strategy: Strategy, options: GradientOptions, apply: ApplyFunction
    ):
        _check(optimizer, strategy, options.compression)
        self._optimizer = optimizer
        self._apply = apply
        self._policy = options.compression
        self._on_server = strategy.optimizer is not Place.WORKER
        self.session = StrategySession(strategy, options.compression, options.process_set, "keras")
        self.session.check_optimizer(type(getattr(optimizer, "inner_optimizer", optimizer)))
        self._model: KerasModel | None = None
        self._hooks: Any = None
        """The hooks on the torch parameters, from ``watching`` until the step."""

    def finish(self) -> Mapping[int, int]:
        """End a training period; see ``StrategySession.finish``.

        Raises:
            OptionError: The optimizer has no variables yet.
        """
        if not self._optimizer.built:
            raise OptionError(
                "finish() was called on a rank that has taken no step, so its optimizer has no "
                "variables yet: call optimizer.build(model.trainable_variables) first"
            )
        return self.session.finish(self._model_of(self._optimizer._trainable_variables))

    def load_rank_states(self, states: Sequence[Mapping[str, Any]], rank: int, size: int) -> None:
        """Load per-rank state; see ``StrategySession.load_rank_states``."""
        self.session.load_rank_states(states, rank, size)
        if self._model is not None:
            self.session.finish_through(self.finish)

    def average_statistics_of(self, model: Any) -> None:
        """Make `finish` average the statistics of a model, which the optimizer does not know."""
        self.session.after_finish = partial(_average_statistics, model)

    def refuse_local(self, variable: Any) -> NoReturn:
        """Reject a local variable, which only plain all-reduce supports.

        Raises:
            OptionError: Always.
        """
        strategy = self.session.strategy.name
        raise OptionError(
            f"register_local_var({variable.name}): strategy={strategy!r} synchronizes all "
            "variables; local variables are supported only with strategy='allreduce'"
        )

    def _model_of(self, variables: Sequence[Any]) -> "KerasModel":
        if self._model is None:
            _check_variables(self.session.strategy, variables)
            self._model = KerasModel(self._optimizer, variables, self._apply, self._on_server)
        return self._model

    def take(self, gradients: Sequence[Any], variables: Sequence[Any]) -> None:
        """Take one step, given a tensor or None for each variable."""
        if not self._optimizer.built:
            with backend.outside_graph(), keras.name_scope(self._optimizer.name):
                self._optimizer.build(variables)
        model = self._model_of(variables)
        model.check(variables)
        if backend.is_traced():
            from hpc_dl.keras.in_graph import step_on_device, step_on_host

            is_allreduce = isinstance(self.session.strategy, AllReduce)
            chunks = chunks_of(model, self._policy) if is_allreduce else None
            step = partial(self._step, model, True)
            if model.uses_accelerator and not is_allreduce:
                step_on_device(step, _dense(gradients), variables)
            else:
                step_on_host(step, gradients, variables, chunks, self.session.add_chunk)
            return
        hooks, self._hooks = self._hooks, None
        if hooks is not None:
            hooks.flush(gradients)
        is_final = hooks is not None and hooks.first_changed(gradients) is None
        convert = _dense if model.uses_accelerator else _arrays
        self._step(model, is_final, convert(gradients))

    def _step(self, model: "KerasModel", is_final: bool, gradients: Gradients) -> None:
        model.receive(gradients)
        self.session.step(model, is_final)
        if model.uses_accelerator:  # The next backward pass needs the memory.
            model.receive([None] * len(gradients))

    @contextmanager
    def watching(self, variables: Sequence[Any]) -> Iterator[None]:
        """Pass gradients to the strategy during torch's backward pass, if it can overlap them."""
        from hpc_dl.torch.sync.chunk_hooks import ChunkHooks, can_hook

        chunks, tensors = self.session.chunks, [unwrap_variable(v) for v in variables]
        if chunks is None or self._hooks is not None or not can_hook(tensors):
            yield
            return
        self._model_of(variables).check(variables)

        def send(number: int, gradients: Sequence[Any]) -> bool:
            self.session.add_chunk(number, _arrays(gradients))
            return False

        self._hooks = hooks = ChunkHooks(tensors, chunks, send)
        try:
            yield
        finally:
            hooks.remove()
            self._hooks = None


def _average_statistics(model: Any, average: AverageOfTrained) -> None:
    """Average the moving statistics of batch normalization layers, in one collective."""
    variables = [
        variable
        for layer in model._flatten_layers()
        if isinstance(layer, keras.layers.BatchNormalization) and layer.built
        for variable in (layer.moving_mean, layer.moving_variance)
    ]
    arrays = [backend.to_numpy(variable) for variable in variables]
    mean = average(np.concatenate(arrays, dtype=np.float64)) if arrays else None
    if mean is not None:
        parts = np.split(mean, np.cumsum([array.size for array in arrays[:-1]]))
        for variable, array, part in zip(variables, arrays, parts, strict=True):
            variable.assign(part.astype(array.dtype))


def _dense(gradients: Sequence[Any]) -> Gradients:
    return [None if g is None else backend.dense(g) for g in gradients]


def _arrays(gradients: Sequence[Any]) -> list[Array | None]:
    arrays: list[Any] = list(gradients)
    for index, gradient in enumerate(gradients):
        if gradient is not None and not isinstance(gradient, np.ndarray | np.generic):
            arrays[index] = backend.to_numpy(backend.dense(gradient))
    return arrays


def _check(optimizer: Any, strategy: Strategy, compression: Any) -> None:
    """Reject optimizers and options that the strategy would ignore."""
    name, what = type(optimizer).__name__, f"strategy {strategy.name!r}"
    if isinstance(optimizer, SharedMomentum):
        raise OptionError(
            f"{name} averages its momentum over the ranks in each step, which {what} does not do; "
            "use strategy='allreduce', or another optimizer"
        )
    if not isinstance(compression, Policy):
        raise UnsupportedError(
            f"compression={compression!r} is a Horovod-style compressor, which is supported only "
            "with strategy='allreduce'; pass a name such as 'fp8' (hpc-dl compress list)"
        )
    if strategy.optimizer is Place.WORKER:
        return
    if isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
        raise OptionError(
            f"{what} runs the optimizer on servers, which do not know the loss scale of a "
            "LossScaleOptimizer; use the policy mixed_bfloat16, or strategy='local_sgd'"
        )
    if hasattr(optimizer, "optimizers"):
        raise OptionError(
            f"{what} runs the optimizer on servers, and {name} holds several optimizers; use one "
            "for all variables, or strategy='local_sgd'"
        )
    for option in ("global_clipnorm", "use_ema", "gradient_accumulation_steps"):
        if getattr(optimizer, option, None):
            raise OptionError(
                f"{what} runs {name} on servers that each hold only some variables, where "
                f"{option} would have a different meaning; remove it, or use strategy='local_sgd'"
            )


def _check_variables(strategy: Strategy, variables: Sequence[Any]) -> None:
    """Reject float8 scales, which need the maximum over the ranks; strategies only average."""
    scale = next((v for v in variables if is_overwritten_by_gradient(v)), None)
    if scale is not None:
        raise OptionError(
            f"{scale.path!r} is a float8 scale, which needs the maximum over the ranks, but "
            f"strategy {strategy.name!r} averages; remove the strategy option"
        )


#: Keras optimizers that update each element independently, so that variables may be split. The
#: split is stored in checkpoints, so it must not depend on a trial step as ZeRO's does.
_ELEMENTWISE = ("SGD", "Adam", "AdamW", "Adamax", "Nadam", "RMSprop", "Adagrad", "Adadelta", "Lion")


class KerasModel(AcceleratorModel):
    """Exposes Keras variables and their optimizer as flat arrays; implements ``Model``.

    Args:
        on_server: Whether the optimizer also runs on parameter servers.
    """

    def __init__(
        self, optimizer: Any, variables: Sequence[Any], apply: ApplyFunction, on_server: bool
    ):
        self._optimizer, self._variables, self._apply = optimizer, list(variables), apply
        doubles = any(str(v.dtype) == "float64" for v in variables)
        self.dtype = np.dtype(np.float64 if doubles else np.float32)
        segments = []
        end = 0
        for name, v in zip(variable_names(variables), variables, strict=True):
            shape = tuple(int(n) for n in v.shape)
            segments.append(Segment(name, shape, end))
            end = segments[-1].stop
        self.unit = Unit(tuple(segments), end)
        constrained = any(getattr(v, "constraint", None) is not None for v in variables)
        needs_whole = constrained or optimizer.clipnorm is not None
        self.whole = on_server and (needs_whole or type(optimizer).__name__ not in _ELEMENTWISE)
        self._gradients: Gradients = [None] * len(variables)

    @property
    def uses_accelerator(self) -> bool:
        """Whether any variable is on an accelerator."""
        return any(map(backend.is_on_accelerator, self._variables))

    def on_device(self, comm: Communicator, policy: Policy) -> NoReturn:
        """Raise ``UnsupportedError``, so that the strategy goes through the host and logs why."""
        raise UnsupportedError("Keras models are exchanged as NumPy arrays")

    def check(self, variables: Sequence[Any]) -> None:
        """Check that these are the variables of the first step.

        Raises:
            OptionError: The variables or their order have changed.
        """
        if [id(v) for v in variables] != [id(v) for v in self._variables]:
            raise OptionError(
                "with a strategy, apply() must receive the same variables in the same order in "
                "each step; use strategy='allreduce' if they change"
            )

    def receive(self, gradients: Gradients) -> None:
        """Set the gradients of this step."""
        self._gradients = gradients

    def gradient(self) -> Array:
        """Return this step's flat gradient, with zeros for missing gradients."""
        return self._collect(_arrays(self._gradients))

    def touched(self) -> Array:
        """Return which variables have a gradient in this step."""
        return np.array([gradient is not None for gradient in self._gradients], bool)

    def weights(self) -> Array:
        """Return a flat copy of the weights."""
        return self._collect([backend.to_numpy(v) for v in self._variables])

    def _collect(self, arrays: Sequence[Array | None]) -> Array:
        flat = np.zeros(self.unit.size, self.dtype)
        for segment, array in zip(self.unit.segments, arrays, strict=True):
            if array is not None:
                segment.of(flat)[...] = array
        return flat

    def assign(self, weights: Array) -> None:
        """Replace the weights."""
        for segment, v in zip(self.unit.segments, self._variables, strict=True):
            v.assign(segment.of(weights).copy())

    def apply(
        self,
        gradient: Array | None = None,
        rates: Array | None = None,
        touched: Array | None = None,
    ) -> None:
        """Take a step with the user's optimizer, by default with this rank's gradient."""
        arrays: Sequence[Array | None] = self._gradients
        if gradient is not None:
            present = np.ones(len(self._variables), bool) if touched is None else touched
            arrays = [
                segment.of(gradient).copy() if has else None
                for segment, has in zip(self.unit.segments, present, strict=True)
            ]
        with _using_rates(self._optimizer, rates):
            apply_arrays(self._apply, arrays, self._variables)

    def skip(self) -> None:
        """Advance the step counter, on which schedules depend."""
        count_step(self._optimizer)

    def rates(self) -> Array:
        """Return the learning rate, or all learning rates of a ``MultiOptimizer``."""
        rates = [
            backend.to_numpy(part.learning_rate) for part in _rated_optimizers(self._optimizer)
        ]
        return np.array(rates, np.float64)

    def server(self, pieces: Sequence[Piece], weights: Array) -> ShardOptimizer:
        """Create an optimizer like the user's for the pieces of a server."""
        return ShardOptimizer(self._recipe(), pieces, weights)

    def recipe(self) -> dict[str, Any]:
        """Return a JSON description from which another process can recreate the optimizer."""
        return self._recipe().to_json()

    def _recipe(self) -> Recipe:
        names = [segment.name for segment in self.unit.segments]
        return Recipe.of(self._optimizer, dict(zip(names, self._variables, strict=True)))


@contextmanager
def _using_rates(optimizer: Any, rates: Array | None) -> Iterator[None]:
    """Replace the learning rates of an optimizer for one step; None keeps its own."""
    with ExitStack() as replaced:
        if rates is not None:
            for part, rate in zip(_rated_optimizers(optimizer), rates.tolist(), strict=True):
                replaced.enter_context(_using_rate(part, rate))
        yield


@contextmanager
def _using_rate(optimizer: Any, rate: float) -> Iterator[None]:
    own = optimizer._learning_rate
    if is_keras_variable(own):
        before = float(backend.to_numpy(own))
        own.assign(rate)
        try:
            yield
        finally:
            own.assign(before)
    else:  # a schedule
        optimizer.learning_rate = lambda: rate
        try:
            yield
        finally:
            optimizer.learning_rate = own


def _rated_optimizers(optimizer: Any) -> Sequence[Any]:
    """Return the optimizers that have a learning rate: a ``MultiOptimizer`` has several."""
    inner = getattr(optimizer, "inner_optimizer", optimizer)
    return getattr(inner, "optimizers", (inner,))
