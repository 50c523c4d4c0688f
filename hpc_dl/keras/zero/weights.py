"""The part of each variable that an optimizer updates on this rank."""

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

#: The first name of a variable with some rows, until it gets that of the whole. Keras numbers
#: variables without a name, and ranks make different numbers of these.
ROWS = "rows"


class VariableShard(NamedTuple):
    """This rank's rows of a variable."""

    whole: Any
    """The variable of the model."""
    own: Any
    """What the optimizer has instead: the same if the rank has all rows, or one of these rows."""
    rows: tuple[RowShard, ...]
    """Those that the ranks update; none: each rank updates all of it."""
    mine: RowShard | None
    """This rank's."""

    @property
    def is_here(self) -> bool:
        """Whether this rank updates any rows."""
        return not self.rows or self.mine is not None

    @property
    def is_cut(self) -> bool:
        """Whether several ranks have rows of it."""
        return len(self.rows) > 1

    def of(self, tensor: Any) -> Any:
        """Return these rows of a tensor, or of an array, that has the shape of the variable."""
        if self.own is self.whole or tensor is None:
            return tensor
        if self.mine is None and not len(self.whole.shape):
            return keras.ops.zeros((0,), tensor.dtype)
        first, stop = (0, 0) if self.mine is None else self.mine[1:]
        return tensor[first:stop]


class ShardedWeights(Protocol):
    """Keeps the variables of the ranks equal, of which each rank updates some rows."""

    in_background: bool
    """Whether ``gather`` only begins, and ``wait`` ends it."""

    def follow(self, replicas: Replicas) -> None:
        """Let those ranks send rows that have them, where some may be lost."""

    def divide(self, parts: Sequence[VariableShard], ranks: int) -> None:
        """Let so many ranks update the rows of these parts from now on."""

    def cut(self, whole: Any, first: int, stop: int) -> Any:
        """Return a variable with some rows of another one; for one without dimensions none."""

    def prepare(self, parts: Sequence[VariableShard]) -> None:
        """Give the parts what the variables have now, before a step; all ranks call this."""

    def keep_reductions(self, gradients: Sequence[Any]) -> None:
        """Let this rank take part in reducing these gradients, of which it uses only some."""

    def gather(self, parts: Sequence[VariableShard]) -> None:
        """Send the rows of these parts, and receive all others; all ranks call this."""

    def check_received(self) -> None:
        """Have a graph refuse to go on with variables that lack the weights of the last step."""

    def wait(self, variable: Any = None) -> None:
        """Return when a variable, or all, have the weights of the last step."""


def divide_variables(
    variables: Sequence[Any], replicated: Collection[int], uncut: Collection[int], ranks: int
) -> list[tuple[RowShard, ...]]:
    """Return the rows of each variable that the ranks update.

    Args:
        replicated: numbers of the variables that each rank updates by itself; they have no rows.
        uncut: numbers of those that are updated as a whole.
        ranks: how many there are.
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
    """Return the part of each variable that one rank has.

    Args:
        rows: from ``divide_variables``.
        weights: makes the parts.
        rank: that one.
    """
    parts = []
    for variable, known in zip(variables, rows, strict=True):
        mine = shard_of(known, rank)
        own = variable
        if known and (mine is None or len(known) > 1):
            with backend.outside_graph():
                own = weights.cut(variable, *((0, 0) if mine is None else mine[1:]))
            _name_alike(own, variable)
        parts.append(VariableShard(variable, own, known, mine))
    return parts


def _name_alike(own: Any, variable: Any) -> None:
    """Give a part the names of the variable, by which optimizers choose and name their slots."""
    own._name = variable.name
    own._path = getattr(variable, "path", variable.name.replace(":", "_"))


Method = Callable[..., Any]
#: On TensorFlow, the model whose training step receives each of the weights.
_trained_by = weakref.WeakKeyDictionary[ShardedWeights, Callable[[], Any]]()


class AwaitedVariable(keras.Variable):
    """A variable that is read or assigned only when the weights of the last step are there."""

    _weights: ShardedWeights

    @property
    def value(self) -> Any:
        """The tensor of the backend."""
        self._weights.wait(self)
        return super().value

    def assign(self, value: Any) -> Any:
        """Replace the value."""
        self._weights.wait(self)
        return super().assign(value)


def gather_during_forward(model: Any, variables: Sequence[Any], weights: ShardedWeights) -> None:
    """Have a step only begin to exchange weights, and what uses them wait.

    Args:
        variables: all that the optimizer trains.

    Raises:
        OptionError: one would not wait for these weights.
    """
    for variable in variables:
        is_own = isinstance(variable, AwaitedVariable) and variable._weights is weights
        if type(variable) is not keras.Variable and not is_own:
            raise OptionError(
                f"gather_during_forward(): {variable.name!r} is no plain keras.Variable, or waits "
                "for the weights of another optimizer already; leave the call out"
            )
    weights.wait()
    weights.in_background = True
    for variable in variables:
        variable._weights, variable.__class__ = weights, AwaitedVariable
    model.export = _after(weights.wait, model.export)
    model.fit = _before(weights.wait, model.fit)
    if backend.NAME == "torch":
        # Torch reads the parameters of its own modules, past Keras' variables.
        for layer in model._flatten_layers():
            if isinstance(layer, keras.layers.TorchModuleWrapper):
                own = list(layer.trainable_variables)
                layer.register_forward_pre_hook(functools.partial(_wait_for, weights, own))
        model.register_state_dict_pre_hook(lambda *_: weights.wait())
        model.register_load_state_dict_pre_hook(lambda *_: weights.wait())
        return
    # A graph receives all buffers first, and runs each layer as soon as that has its variables.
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
