"""Shard the variables of a Keras model, and overlap their all-gather with the forward pass."""

import functools
import weakref
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple, Protocol

import keras

from hpc_dl.errors import OptionError
from hpc_dl.keras import backend
from hpc_dl.keras.patches import call_before_running_models
from hpc_dl.sync.zero.partition import RowShard, divide, shard_of
from hpc_dl.sync.zero.replicas import Replicas
from hpc_dl.training.keras_api import rename_variable

#: The temporary name of a shard, until it gets that of its variable. Keras numbers unnamed
#: variables, and the ranks create different numbers of shards.
ROWS = "rows"


class VariableShard(NamedTuple):
    """This rank's rows of a variable."""

    whole: Any
    """The model's full variable."""
    own: Any
    """The variable that the optimizer updates: this rank's rows, or ``whole`` itself."""
    rows: tuple[RowShard, ...]
    """The shards of all ranks; empty if every rank updates the full variable."""
    mine: RowShard | None
    """This rank's entry in ``rows``."""

    @property
    def is_here(self) -> bool:
        """Whether this rank updates any rows."""
        return not self.rows or self.mine is not None

    @property
    def is_cut(self) -> bool:
        """Whether the variable is split across several ranks."""
        return len(self.rows) > 1

    def of(self, tensor: Any) -> Any:
        """Return this rank's rows of a tensor or array that has the variable's shape."""
        if self.own is self.whole or tensor is None:
            return tensor
        if self.mine is None and not len(self.whole.shape):
            return keras.ops.zeros((0,), tensor.dtype)
        first, stop = (0, 0) if self.mine is None else self.mine[1:]
        return tensor[first:stop]


class ShardedWeights(Protocol):
    """Creates the shards of Keras variables, and all-gathers them after each step."""

    in_background: bool
    """Whether ``gather`` only starts the all-gathers, and ``wait`` completes them."""

    def follow(self, replicas: Replicas) -> None:
        """Let ``replicas`` decide which rank sends each shard, in an elastic job."""

    def divide(self, parts: Sequence[VariableShard], ranks: int) -> None:
        """Switch to these shards, which were made for a world size of ``ranks``."""

    def cut(self, whole: Any, first: int, stop: int) -> Any:
        """Return a variable with some rows of another. For a scalar, it is empty."""

    def prepare(self, parts: Sequence[VariableShard]) -> None:
        """Refresh the shards from the variables before a step. Collective."""

    def gather(self, parts: Sequence[VariableShard]) -> None:
        """Send these shards, and receive all others. Collective: every rank must call it."""

    def check_received(self) -> None:
        """Make the graph raise an error if the last step's all-gather was not waited for."""

    def wait(self, variable: Any = None) -> None:
        """Wait until one variable, or all of them, hold the weights of the last step."""


def divide_variables(
    variables: Sequence[Any], replicated: Collection[int], uncut: Collection[int], ranks: int
) -> list[tuple[RowShard, ...]]:
    """Return the shards of each variable.

    Args:
        replicated: The indices of the variables that every rank updates. They get no shards.
        uncut: The indices of the variables that must not be split.
        ranks: The world size.
    """
    divided = [number for number in range(len(variables)) if number not in replicated]
    shapes = [tuple(int(n) for n in variables[number].shape) for number in divided]
    whole = [place for place, number in enumerate(divided) if number in uncut]
    rows = dict(zip(divided, divide(shapes, ranks, whole), strict=True))
    return [rows.get(number, ()) for number in range(len(variables))]


def make_parts(
    variables: Sequence[Any],
    rows: Sequence[tuple[RowShard, ...]],
    weights: ShardedWeights,
    rank: int,
) -> list[VariableShard]:
    """Return one rank's shard of each variable.

    Args:
        rows: The result of ``divide_variables``.
        weights: Creates the variables of the shards.
    """
    parts = []
    for variable, known in zip(variables, rows, strict=True):
        mine = shard_of(known, rank)
        own = variable
        if known and (mine is None or len(known) > 1):
            with backend.outside_graph():
                own = weights.cut(variable, *((0, 0) if mine is None else mine[1:]))
            _copy_name(own, variable)
        parts.append(VariableShard(variable, own, known, mine))
    return parts


def _copy_name(own: Any, variable: Any) -> None:
    """Name a shard after its variable, since optimizers choose and name their slots by it."""
    rename_variable(own, variable.name, getattr(variable, "path", variable.name.replace(":", "_")))


Method = Callable[..., Any]
#: On TensorFlow, the model whose training step waits for each set of weights.
_trained_by = weakref.WeakKeyDictionary[ShardedWeights, Callable[[], Any]]()


class AwaitedVariable(keras.Variable):
    """A variable that waits for its pending all-gather before it is read or assigned."""

    _weights: ShardedWeights

    @property
    def value(self) -> Any:
        """The backend's tensor."""
        self._weights.wait(self)
        return super().value

    def assign(self, value: Any) -> Any:
        """Replace the value."""
        self._weights.wait(self)
        return super().assign(value)


def gather_during_forward(model: Any, variables: Sequence[Any], weights: ShardedWeights) -> None:
    """Make each step only start the all-gather, and the model wait for the weights that it uses.

    Args:
        variables: All trainable variables of the optimizer.

    Raises:
        OptionError: A variable cannot be made to wait for these weights.
    """
    for variable in variables:
        is_own = isinstance(variable, AwaitedVariable) and variable._weights is weights
        if type(variable) is not keras.Variable and not is_own:
            raise OptionError(
                f"gather_during_forward(): {variable.name!r} is not a plain keras.Variable, or "
                "already waits for the weights of another optimizer; remove the call"
            )
    weights.wait()
    weights.in_background = True
    for variable in variables:
        variable._weights = weights
        variable.__class__ = AwaitedVariable
    model.export = _after(weights.wait, model.export)
    model.fit = _before(weights.wait, model.fit)
    if backend.NAME == "torch":
        # Torch modules read their parameters directly, bypassing the Keras variables.
        for layer in model._flatten_layers():
            if isinstance(layer, keras.layers.TorchModuleWrapper):
                own = list(layer.trainable_variables)
                layer.register_forward_pre_hook(functools.partial(_wait_for, weights, own))
        model.register_state_dict_pre_hook(lambda *_: weights.wait())
        model.register_load_state_dict_pre_hook(lambda *_: weights.wait())
        return
    # The graph requests all buffers first, and runs each layer once its variables have arrived.
    model.train_step, model.train_function = _after(weights.wait, model.train_step), None
    _trained_by[weights] = weakref.ref(model)
    call_before_running_models(_wait_before_other_graphs)


def _wait_before_other_graphs(model: Any, is_training: bool) -> None:
    """Wait for pending weights before any other graph runs, because it may share their layers."""
    for weights, trained in list(_trained_by.items()):
        if not (is_training and trained() is model):
            weights.wait()


def _wait_for(weights: ShardedWeights, variables: Sequence[Any], *_: Any) -> None:
    for variable in variables:
        weights.wait(variable)


def _after(wait: Callable[[], None], method: Method) -> Method:
    def wait_and_call(*arguments: Any, **options: Any) -> Any:
        backend.without_autograph(wait)()
        return method(*arguments, **options)

    return wait_and_call


def _before(wait: Callable[[], None], method: Method) -> Method:
    def call_and_wait(*arguments: Any, **options: Any) -> Any:
        result = method(*arguments, **options)
        wait()
        return result

    return call_and_wait
