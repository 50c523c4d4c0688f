"""Take the steps of a Keras optimizer by a synchronisation strategy.

``KerasModel`` gives strategies the variables and the optimizer as flat arrays.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NoReturn

import keras
import numpy as np

from hpc_dl.comm import Communicator
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy, Segment, Unit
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
from hpc_dl.strategies.session import StrategySession
from hpc_dl.sync.chunks import Chunks
from hpc_dl.sync.options import GradientOptions, is_overwritten_by_gradient
from hpc_dl.sync.parameters import unwrap_variable

Arrays = list[Array | None]


class StrategySteps:
    """Takes the steps of one optimizer by a strategy."""

    def __init__(
        self, optimizer: Any, strategy: Strategy, options: GradientOptions, apply: ApplyFunction
    ):
        """Prepare; all ranks must call this.

        Args:
            apply: the optimizer's own method.

        Raises:
            OptionError: an optimizer or option that the strategy would ignore.
        """
        _check(optimizer, strategy, options.compression)
        self._optimizer, self._apply, self._policy = optimizer, apply, options.compression
        self._on_server = strategy.optimizer is not Place.WORKER
        self.session = StrategySession(strategy, options.compression, options.process_set, "keras")
        self._model: KerasModel | None = None
        self._hooks: Any = None
        """Those of torch's parameters, from ``watching`` to the step."""

    def finish(self) -> Mapping[int, int]:
        """End a period of training; see ``StrategySession.finish``.

        Raises:
            OptionError: the optimizer has no variables yet.
        """
        if not self._optimizer.built:
            raise OptionError(
                "finish() on a rank that has taken no step, so that its optimizer has no variables "
                "yet: call optimizer.build(model.trainable_variables) before"
            )
        return self.session.finish(self._model_of(self._optimizer._trainable_variables))

    def refuse_local(self, variable: Any) -> NoReturn:
        """Refuse a variable that each rank trains by itself.

        Raises:
            OptionError: names the strategy that supports them.
        """
        strategy = self.session.strategy.name
        raise OptionError(
            f"register_local_var({variable.name}): with strategy={strategy!r} the ranks agree on "
            "all variables; local ones go with strategy='allreduce'"
        )

    def _model_of(self, variables: Sequence[Any]) -> "KerasModel":
        if self._model is None:
            _check_variables(self.session.strategy, variables)
            self._model = KerasModel(self._optimizer, variables, self._apply, self._on_server)
        return self._model

    def take(self, gradients: Sequence[Any], variables: Sequence[Any]) -> None:
        """Take one step.

        Args:
            gradients: tensors or None, one for each variable.
        """
        if not self._optimizer.built:
            with backend.outside_graph(), keras.name_scope(self._optimizer.name):
                self._optimizer.build(variables)
        model = self._model_of(variables)
        model.check(variables)
        if backend.is_traced():
            is_allreduce = isinstance(self.session.strategy, AllReduce)
            chunks = chunks_of(model, self._policy) if is_allreduce else None
            step = partial(self._step, model, True)
            step_on_host(step, gradients, variables, chunks, self.session.add_chunk)
            return
        hooks, self._hooks = self._hooks, None
        if hooks is not None:
            hooks.flush(gradients)
        is_final = hooks is not None and hooks.first_changed(gradients) is None
        self._step(model, is_final, _arrays(gradients))

    def _step(self, model: "KerasModel", is_final: bool, gradients: list[Array | None]) -> None:
        model.receive(gradients)
        self.session.step(model, is_final)

    @contextmanager
    def watching(self, variables: Sequence[Any]) -> Iterator[None]:
        """Give the strategy the gradients of torch during backward, if it takes them."""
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


def step_on_host(
    step: Callable[[Arrays], object],
    gradients: Sequence[Any],
    variables: Sequence[Any],
    chunks: Chunks | None = None,
    add_chunk: Callable[[int, Arrays], object] = lambda number, arrays: None,
) -> None:
    """Call a function that changes variables, with the values of their gradients.

    Args:
        gradients: tensors or None.
        chunks: by default one of all gradients.
        add_chunk: gets the number and the values of each before that, as soon as the graph has it.
    """
    import tensorflow as tf

    from hpc_dl.tensorflow import host

    every = chunks or [range(len(gradients))]
    present = [[n for n in chunk if gradients[n] is not None] for chunk in every]
    native = [unwrap_variable(v) for v in variables]
    received: dict[int, Array] = {}

    def add(number: int, arrays: Sequence[Array]) -> None:
        received.update(zip(present[number], arrays, strict=True))
        add_chunk(number, [received.get(n) for n in every[number]])

    def finish() -> list[Array]:
        step([received.pop(n, None) for n in range(len(native))])
        return [v.numpy() for v in native]

    tensors = [[tf.convert_to_tensor(gradients[n]) for n in chunk] for chunk in present]
    types, shapes = [v.dtype for v in native], [v.shape for v in native]
    # They are assigned once more, so that the graph orders later reads after the step.
    for v, value in zip(
        native, host.call_by_chunks(add, finish, tensors, types, shapes), strict=True
    ):
        v.assign(value)


def _arrays(gradients: Sequence[Any]) -> list[Array | None]:
    return [None if g is None else backend.to_numpy(backend.dense(g)) for g in gradients]


def _check(optimizer: Any, strategy: Strategy, compression: Any) -> None:
    """Refuse optimizers and options that the strategy would ignore."""
    name, what = type(optimizer).__name__, f"strategy {strategy.name!r}"
    if isinstance(optimizer, SharedMomentum):
        raise OptionError(
            f"{name} averages its momentum over the ranks in each step, which {what} does not do; "
            "use strategy='allreduce', or another optimizer"
        )
    if not isinstance(compression, Policy):
        raise UnsupportedError(
            f"compression={compression!r} is a class of Horovod's kind, which goes with "
            "strategy='allreduce' only; give a name such as 'int8' (hpc-dl compress list)"
        )
    if strategy.optimizer is Place.WORKER:
        return
    if isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
        raise OptionError(
            f"{what} runs the optimizer on servers, which know nothing of the loss that a "
            "LossScaleOptimizer scales; use the policy mixed_bfloat16, or strategy='local_sgd'"
        )
    if hasattr(optimizer, "optimizers"):
        raise OptionError(
            f"{what} runs the optimizer on servers, and {name} holds several; use one for all "
            "variables, or strategy='local_sgd'"
        )
    for option in ("global_clipnorm", "use_ema", "gradient_accumulation_steps"):
        if getattr(optimizer, option, None):
            raise OptionError(
                f"{what} runs {name} on servers that hold some of the variables each, where "
                f"{option} would mean something else; leave it out, or use strategy='local_sgd'"
            )


def _check_variables(strategy: Strategy, variables: Sequence[Any]) -> None:
    """Refuse float8 scales: strategies average, and the maximum of all ranks is needed."""
    scale = next((v for v in variables if is_overwritten_by_gradient(v)), None)
    if scale is not None:
        raise OptionError(
            f"{scale.path!r} is a scale of float8, of which ranks need the largest, and strategy "
            f"{strategy.name!r} averages; leave strategy out"
        )


#: Keras optimizers that treat each element by itself, so that variables may be divided.
_ELEMENTWISE = ("SGD", "Adam", "AdamW", "Adamax", "Nadam", "RMSprop", "Adagrad", "Adadelta", "Lion")


class KerasModel(AcceleratorModel):
    """Variables and optimizer as flat arrays; implements ``hpc_dl.strategies.Model``."""

    def __init__(
        self, optimizer: Any, variables: Sequence[Any], apply: ApplyFunction, on_server: bool
    ):
        """Lay the variables out in flat arrays.

        Args:
            on_server: the optimizer runs on servers, too.
        """
        self._optimizer, self._variables, self._apply = optimizer, list(variables), apply
        doubles = any(str(v.dtype) == "float64" for v in variables)
        self.dtype = np.dtype(np.float64 if doubles else np.float32)
        segments, end = [], 0
        for name, v in zip(variable_names(variables), variables, strict=True):
            shape = tuple(int(n) for n in v.shape)
            segments.append(Segment(name, shape, end))
            end = segments[-1].stop
        self.unit = Unit(tuple(segments), end)
        constrained = any(getattr(v, "constraint", None) is not None for v in variables)
        needs_whole = constrained or optimizer.clipnorm is not None
        self.whole = on_server and (needs_whole or type(optimizer).__name__ not in _ELEMENTWISE)
        self._gradients: list[Array | None] = [None] * len(variables)

    @property
    def uses_accelerator(self) -> bool:
        """Whether any variable is on an accelerator."""
        return any(map(backend.is_on_accelerator, self._variables))

    def on_device(self, comm: Communicator, policy: Policy) -> NoReturn:
        """Refuse, so that the strategy goes through the host and logs why."""
        raise UnsupportedError("Keras models are exchanged as NumPy arrays")

    def check(self, variables: Sequence[Any]) -> None:
        """Refuse other variables than those of the first step.

        Raises:
            OptionError: others, or in another order.
        """
        if [id(v) for v in variables] != [id(v) for v in self._variables]:
            raise OptionError(
                "with a strategy apply() gets the same variables in the same order in each step; "
                "use strategy='allreduce' where they change"
            )

    def receive(self, gradients: list[Array | None]) -> None:
        """Set the gradients of this step."""
        self._gradients = gradients

    def gradient(self) -> Array:
        """Return this step's gradient; zeros where there is none."""
        return self._collect(self._gradients)

    def touched(self) -> Array:
        """Return which variables have a gradient in this step."""
        return np.array([gradient is not None for gradient in self._gradients], bool)

    def weights(self) -> Array:
        """Return the weights."""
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
        """Take the optimizer's own step, with this gradient or that of the step."""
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
        """Count a step, on which schedules depend."""
        count_step(self._optimizer)

    def rates(self) -> Array:
        """Return the learning rate; of a ``MultiOptimizer`` those of all that it holds."""
        rates = [
            backend.to_numpy(part.learning_rate) for part in _rated_optimizers(self._optimizer)
        ]
        return np.array(rates, np.float64)

    def server(self, pieces: Sequence[Piece], weights: Array) -> ShardOptimizer:
        """Create an optimizer like the user's for the pieces of a server."""
        return ShardOptimizer(self._recipe(), pieces, weights)

    def recipe(self) -> dict[str, Any]:
        """Return, as JSON, what another process needs to create such an optimizer."""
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
    if isinstance(own, keras.Variable):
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
