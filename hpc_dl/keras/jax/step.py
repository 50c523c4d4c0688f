"""The training step on JAX, in which XLA computes on the batches of all ranks as on one.

The step runs under ``keras.distribution.DataParallel``, on global arrays that share the memory of
each rank's own. The distribution is active nowhere else, because it makes collectives of
``evaluate``, ``predict`` and every assignment to a variable, which scripts often call on one rank.
"""

import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import keras
from jax.experimental.sparse import JAXSparse
from jax.sharding import NamedSharding, PartitionSpec, Sharding

from hpc_dl.comm.protocol import Array
from hpc_dl.errors import MismatchError, UnsupportedError
from hpc_dl.keras.jax import STEP_ATTRIBUTE, is_global, local_copy, to_host, unsupported
from hpc_dl.keras.jax.patches import compile_train_step, make_train_functions_with
from hpc_dl.keras.optimizer import distributions_of
from hpc_dl.sync.parameters import ParameterSpec, check_parameters
from hpc_dl.sync.replica_guard import check_replicas, is_due
from hpc_dl.world import CallSignature, broadcast_object, current, is_initialized, size

#: The values of a model's variables, as one list for each field of `_GlobalState`.
State = Any


class _GlobalState(NamedTuple):
    """The state that a step returns, whose arrays are all global.

    Keras passes it to the next step, unless a callback has accessed the model. In that case, it
    builds a plain tuple from the variables, which hold local arrays.
    """

    trainable_variables: list[Any]
    non_trainable_variables: list[Any]
    optimizer_variables: list[Any]
    metrics_variables: list[Any]


@functools.cache
def _data_parallel() -> Any:
    """Return a distribution over one device of each rank."""
    first: dict[int, Any] = {}
    for device in jax.devices():
        first.setdefault(device.process_index, device)
    devices = [device for _, device in sorted(first.items())]
    return keras.distribution.DataParallel(devices=devices, auto_shard_dataset=False)


@functools.cache
def _sharding(batch_axis: int | None) -> NamedSharding:
    """Return the sharding of an array that is split along an axis, or else replicated."""
    distribution = _data_parallel()
    axes = [] if batch_axis is None else [*[None] * batch_axis, distribution.batch_dim_name]
    return NamedSharding(distribution.device_mesh.backend_mesh, PartitionSpec(*axes))


def _to_global(x: Any, batch_axis: int | None = None) -> Any:
    """Return the global array of which ``x`` is this rank's part. No data is copied or compared."""
    if x is None or not getattr(x, "is_fully_addressable", True):
        return x
    shape, sharding = list(x.shape), _sharding(batch_axis)
    if batch_axis is not None:
        shape[batch_axis] *= size()
    (device,) = sharding.addressable_devices
    if not isinstance(x, jax.Array) or x.devices() != {device}:
        x = jax.device_put(x, device)
    return jax.make_array_from_single_device_arrays(tuple(shape), sharding, [x])


@functools.lru_cache(maxsize=256)
def _describe(dtype: Any, shape: tuple[int, ...], sharding: Sharding) -> str:
    """Return the dtype and shape of this rank's part of an array. Formatting a dtype is slow."""
    return f"{dtype}{list(sharding.shard_shape(shape))}"


class GlobalStep:
    """A model's ``train_function``, with the checks of what XLA only assumes about the ranks."""

    def __init__(self, model: Any):
        self._model = model
        self._calls = 0
        self.function: Any = None
        """Keras' own training function, which takes global arrays."""
        self.shares_seeds = False
        """Whether the ranks have had the same seeds since this ``fit`` began."""

    def train_step(self, own_step: Callable[..., Any], state: State, data: Any) -> Any:
        """Run the model's step under the distribution, and keep its results replicated."""
        with _data_parallel().scope():
            return jax.lax.with_sharding_constraint(own_step(state, data), _sharding(None))

    def __call__(self, state: State, iterator: Iterator[Any]) -> tuple[Any, State]:
        """Train on the next batch of every rank. Collective, but it does not wait for the device.

        Raises:
            MismatchError: The batches differ in shape or number. Raised on every rank.
            ReplicaDivergenceError: The variables differ between ranks. Raised on every rank.
        """
        try:
            batch = self._next_batch(iterator)
            is_converted = isinstance(state, _GlobalState)
            state = tuple(state) if is_converted else jax.tree.map(_to_global, state)
            if not self.shares_seeds:
                self._check_variables()
                self._share_seeds(state)
        except BaseException:
            self._restore(state)
            raise
        logs, state = self.function(state, iter([batch]))
        self._calls += 1
        try:
            if is_due(self._calls):
                check_replicas(current().comm, self._replicated(state), self._calls)
        except BaseException:
            self._restore(state)
            raise
        return jax.tree.map(local_copy, logs), _GlobalState(*state)

    def _next_batch(self, iterator: Iterator[Any]) -> Any:
        """Return the global batch. With other shapes, the ranks would run different programs."""
        batch: Any = next(iterator, None)
        # The batches of one execution are stacked, except for the last few of an epoch.
        is_list = type(batch).__name__ == "PartialBatchList"
        parts = list(batch) if is_list else [batch]
        arrays, structure = jax.tree.flatten(parts, lambda x: isinstance(x, JAXSparse))
        if not all(isinstance(x, jax.Array) and x.ndim for x in arrays):
            raise unsupported("a batch with sparse arrays or scalars", "pass dense arrays")
        shapes = ", ".join(_describe(x.dtype, x.shape, x.sharding) for x in arrays)
        group, call = current().group, CallSignature("train", shapes or "no further batch")
        try:
            group.run(call, lambda: None)
        except MismatchError as error:
            raise MismatchError(
                "on JAX, all ranks must train on batches of the same shape, and on the same number "
                "of them; give them equal shares of the data, or drop the last partial batch. The "
                f"{error}"
            ) from error
        if batch is None:
            raise StopIteration
        axis = int(self._model.steps_per_execution > 1 and not is_list)
        parts = structure.unflatten([_to_global(x, axis) for x in arrays])
        return type(batch)(parts) if is_list else parts[0]

    def _check_variables(self) -> None:
        """Compare the models, whose paths may differ in the numbers that Keras gives to layers."""
        variables = [*self._model.trainable_variables, *self._model.non_trainable_variables]
        specs = [
            ParameterSpec(f"{i}: {v.name}{'' if v.trainable else ' (frozen)'}", v.shape, v.dtype)
            for i, v in enumerate(variables)
        ]
        check_parameters(current().group, specs)

    def _share_seeds(self, state: State) -> None:
        """Adopt rank 0's seeds. Each rank then draws its own rows of one global dropout mask."""
        values, weights = state[1], {id(v) for v in self._model.weights}
        seeds = [
            i for i, v in enumerate(self._model.non_trainable_variables) if id(v) not in weights
        ]
        received = broadcast_object([to_host(values[i]) for i in seeds]) if seeds else []
        for i, seed in zip(seeds, received, strict=True):
            values[i] = jax.make_array_from_callback(
                seed.shape, values[i].sharding, seed.__getitem__
            )
        self.shares_seeds = True

    def _replicated(self, state: State) -> Iterator[tuple[str, Array]]:
        """Yield the variables that the guard compares."""
        model = self._model
        if all(distribution._options.guard for distribution in distributions_of(model)):
            parts = (model.trainable_variables, model.non_trainable_variables)
            for variables, values in zip((*parts, model.optimizer.variables), state, strict=False):
                yield from ((v.path, to_host(x)) for v, x in zip(variables, values, strict=True))

    def _restore(self, state: State) -> None:
        """Put the state back into the variables, which Keras has emptied for the epoch."""
        self._model._jax_state = _GlobalState(*state)._asdict()
        self._model._jax_state_synced = False
        self._model.state_sync()


def _make_train_function(model: Any, make_own: Callable[..., None], force: bool) -> None:
    """Set ``model.train_function``. Keras calls this at the start of every ``fit``."""
    if not (distributions_of(model) and is_initialized() and size() > 1):
        make_own(model, force=vars(model).pop(STEP_ATTRIBUTE, None) is not None or force)
        return
    if keras.config.is_nnx_enabled():
        raise unsupported("KERAS_NNX_ENABLED", "unset it")
    for layer in model._flatten_layers():
        if getattr(layer, "stateful", False):  # Its state has a row for each sample of one rank.
            raise unsupported(f"the stateful layer {layer.name!r}", "pass stateful=False")
    has_distribution = keras.distribution.distribution() is not None
    if has_distribution and not is_global():
        raise UnsupportedError(
            "the script's keras.distribution covers only this rank's devices, so the ranks would "
            "train independently; remove it, or create it over all devices after hvd.init()"
        )
    step = vars(model).setdefault(STEP_ATTRIBUTE, GlobalStep(model))
    step.shares_seeds = False
    if force or model.train_function is None or step.function is None:
        own = model.train_step
        run = own if has_distribution else functools.partial(step.train_step, own)
        step.function = compile_train_step(model, make_own, run)
        model.train_function = step


def install() -> None:
    """Give the step to all models with a distributed optimizer."""
    make_train_functions_with.install(_make_train_function)
