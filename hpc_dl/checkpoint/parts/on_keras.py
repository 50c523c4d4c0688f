"""Checkpointing of Keras models and optimizers: Keras 3 on any backend, and Keras 2.

An optimizer may be passed to ``compile``, stored in a model attribute, or tracked separately. A
model with its own ``train_step`` also saves the distributed optimizers of the models inside it.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, runtime_checkable
from weakref import WeakKeyDictionary

import keras

from hpc_dl.checkpoint.format.reader import WantedBox, full_boxes, matching_boxes, restored
from hpc_dl.checkpoint.parts.base import (
    LOAD_FIRST,
    LibraryPart,
    Part,
    PerRank,
    entries_of_all,
    is_model_parallel,
    state_for_new_rank,
    type_and_shape,
)
from hpc_dl.checkpoint.parts.generators import (
    KerasSeedGenerator,
    TensorFlowGenerator,
    state_for_rank,
)
from hpc_dl.checkpoint.parts.keras_layers import read_layers, without_layer_state, write_layers
from hpc_dl.core.arrays import StoredTensor
from hpc_dl.core.arrays.convert import is_keras_variable
from hpc_dl.errors import CheckpointError, UnsupportedError
from hpc_dl.training import keras_api
from hpc_dl.world import current, is_initialized

#: The name of the variable in which a layer such as Dropout has its seed.
SEED_VARIABLE = "seed_generator_state"
#: The key of an optimizer's unsharded variables in the state for a new rank.
ON_ALL_RANKS = "on all ranks"
#: The key of this rank's shard of a variable in the state of a sharded optimizer.
PART = "part"


def part_of(name: str, thing: object) -> Part | None:
    """Return the part for a Keras object, or None for any other object.

    Raises:
        CheckpointError: The variables are sharded on a backend other than torch.
    """
    if not (keras_api.is_layer(thing) or keras_api.is_optimizer(thing)):
        return None
    check_distribution(name)
    return ModelPart(name, thing) if keras_api.is_layer(thing) else Optimizer(name, thing)


def weights_of(name: str, thing: object) -> object:
    """Return the part for only the weights of a Keras model, or any other object as it is."""
    return ModelWeights(name, thing) if isinstance(part_of(name, thing), ModelPart) else thing


def link_parts(parts: Sequence[Part]) -> None:
    """Link the models and optimizers that are saved together.

    An optimizer needs its model's variables, and a model omits optimizers that are tracked
    separately.
    """
    models = [part for part in parts if isinstance(part, ModelPart)]
    optimizers = [part for part in parts if isinstance(part, Optimizer)]
    for model in models:
        model.others = [part.thing for part in optimizers]
    for optimizer in optimizers:
        optimizer.models = [part.thing for part in models]


def sync_variables(thing: Any) -> None:
    """Return the values to the variables of a model, which JAX empties during an epoch.

    This waits for no device, and ``fit`` continues with whatever is assigned afterwards.
    """
    if keras.config.backend() == "jax":
        # Keras has renamed the method; layers and optimizers have neither.
        sync = getattr(thing, "state_sync", None) or getattr(thing, "jax_state_sync", None)
        if sync is not None:
            sync()


def _check_filled(name: str, variables: Sequence[Any]) -> None:
    """Refuse emptied variables, for which Keras would return newly initialized values."""
    if keras.config.backend() == "jax" and any(getattr(v, "_value", 0) is None for v in variables):
        raise UnsupportedError(
            f"{name} has no values at the moment, because on JAX a running fit() keeps them in its "
            "model; also track the model whose fit() is running"
        )


class RunningFit(Protocol):
    """A call of ``fit`` whose progress is saved with its model."""

    def state(self) -> dict[str, Any]:
        """Return the position in the data and the state of the callbacks."""

    def rank_state(self) -> dict[str, Any] | None:
        """Return the progress that differs between ranks."""


@dataclass
class FitProgress:
    """Passes the progress of ``fit`` between a model's checkpoints and ``CheckpointCallback``.

    A script may restore before it creates the callback, so the state waits here.
    """

    running: Callable[[], RunningFit | None] = lambda: None
    """A weak reference, because the fit refers to the model."""
    state: dict[str, Any] | None = None
    """The state that was restored, or with which the last fit has ended."""
    rank_state: dict[str, Any] | None = None
    """This rank's restored state, unless the world size has changed."""
    is_restored: bool = False
    """Whether the model was restored after its last fit."""


_progress: WeakKeyDictionary[Any, FitProgress] = WeakKeyDictionary()


def fit_progress(model: Any) -> FitProgress:
    """Return the progress that is saved with a model."""
    return _progress.setdefault(model, FitProgress())


class SlotOfRanks(Protocol):
    """A variable of a sharded optimizer, of which a rank holds all, some or no rows.

    ``dtype`` and ``shape`` describe the full variable; a rank without rows may not know the shape.
    """

    @property
    def path(self) -> str:
        """The variable's name, the same on all ranks."""

    def own(self) -> Any:
        """Return the variable, this rank's ``TensorShard`` of it, or None."""

    def assign(self, value: Any) -> None:
        """Assign from the full value, which may be a ``StoredTensor``."""


@runtime_checkable
class ShardedOptimizer(Protocol):
    """An optimizer whose state is sharded (ZeRO)."""

    def sharded_variables(self) -> Sequence[SlotOfRanks]:
        """Return all variables, in the order of the unsharded optimizer."""


class Optimizer(LibraryPart):
    """The part for a Keras optimizer: its slots, step count and learning rate."""

    reads_parts = True
    #: The models that are tracked together with it.
    models: Sequence[Any] = ()

    def state(self) -> dict[str, Any]:
        """Return the variables by path.

        For a sharded optimizer each value is a dict, which is empty on ranks without this variable.
        """
        self._build()
        _check_filled(self.name, keras_api.optimizer_variables(self.thing))
        return optimizer_state(self.thing)

    def state_for_new_rank(self) -> dict[str, Any]:
        """Return the state without the shards, which the optimizer transfers itself."""
        if not self.replicated():
            return self.state()
        self._build()
        return {ON_ALL_RANKS: {path: slot.own() for path, slot in self._on_all_ranks().items()}}

    def named_parameters(self) -> Iterator[tuple[str, Any]]:
        """Yield the variables that the optimizer trains; their model need not be tracked."""
        return ((keras_api.variable_path(v), v) for v in keras_api.optimized_variables(self.thing))

    def rank_state(self) -> Any:
        return self._distributed().rank_state()

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        self._distributed().load_rank_states(states, rank, size)

    def _distributed(self) -> LibraryPart:
        """Look inside the ``LossScaleOptimizer`` that ``compile`` adds, until ``fit`` adopts it."""
        is_outer = isinstance(self.thing, PerRank)
        return LibraryPart(
            self.name, self.thing if is_outer else keras_api.inner_optimizer(self.thing)
        )

    def _on_all_ranks(self) -> dict[str, Any]:
        slots = [slot for slot in self.thing.sharded_variables() if slot.is_everywhere]
        return _slots_by_path(self.thing, slots)

    def load(self, state: Mapping[str, Any]) -> None:
        """Assign the saved variables, building the optimizer first if necessary.

        Raises:
            CheckpointError: The state belongs to a different optimizer or model.
        """
        self._build()
        variables = keras_api.optimizer_variables(self.thing)
        _check_filled(self.name, variables)
        if not keras_api.is_optimizer_built(self.thing) and len(state) > len(variables):
            raise CheckpointError(
                f"{self.name}: this {type(self.thing).__name__} is not built yet, so it cannot "
                "load the checkpoint's state; call optimizer.build(model.trainable_variables) "
                "first"
            )
        if ON_ALL_RANKS in state:
            assign(self.name, restored(state[ON_ALL_RANKS]), self._on_all_ranks())
            return
        lacking = [path for path, value in state.items() if isinstance(value, dict) and not value]
        if lacking:
            raise CheckpointError(
                f"{self.name}: this is only one rank's state of a sharded optimizer, and it lacks "
                f"{lacking[0]!r}; load the states of all ranks with Checkpointer.restore()"
            )
        saved = {k: v[PART] if isinstance(v, dict) else v for k, v in state.items()}
        if isinstance(self.thing, ShardedOptimizer):
            variables = list(self.thing.sharded_variables())
        own = by_path(variables)  # Releases before 0.3.0 saved the numbered paths.
        if own.keys() != saved.keys():
            own = _slots_by_path(self.thing, variables)
        try:
            assign(self.name, saved, own)
        except CheckpointError as error:
            raise CheckpointError(
                f"{error}. If the script changes the trainable layers or calls compile() again, "
                "pass CheckpointCallback(directory) to each fit(), instead of calling restore()"
            ) from None

    def boxes_to_load(self, state: Mapping[str, Any]) -> Iterator[WantedBox]:
        """Yield the boxes that `load` is going to read."""
        if not isinstance(self.thing, ShardedOptimizer) and not is_model_parallel():
            return full_boxes(state)
        saved, own = (
            {path: x.get(PART) if isinstance(x, dict) else x for path, x in variables.items()}
            for variables in (state, self.state())
        )
        return _variable_boxes(saved, own)

    def _build(self) -> None:
        if keras_api.is_optimizer_built(self.thing) or len(self.models) != 1:
            return
        if variables := trainable_variables(self.models[0]):
            keras_api.build_optimizer(self.thing, variables)


class ModelOptimizer(LibraryPart):
    """An optimizer that trains some of the variables of a model."""

    def __init__(self, name: str, thing: Any, model: Any):
        """Wrap an optimizer of ``model``; errors call it ``name``."""
        super().__init__(name, thing)
        self._model = model

    def state(self) -> dict[str, Any]:
        """Return the optimizer's variables by path, and which variables of the model it trains."""
        trains = trained_variables(self.thing, self._model)
        return {"trains": trains, "variables": optimizer_state(self.thing)}

    def state_for_new_rank(self) -> dict[str, Any]:
        """Return the state without the shards, which the optimizer transfers itself."""
        variables = Optimizer(self.name, self.thing).state_for_new_rank()
        return {**self.state(), "variables": variables}

    def load(self, state: Mapping[str, Any]) -> None:
        """Assign the saved variables, building the optimizer first if necessary.

        Raises:
            CheckpointError: The state belongs to a different optimizer or set of variables.
        """
        if state["trains"]:
            build_optimizer(self.thing, self._model, state["trains"])
        Optimizer(self.name, self.thing).load(state["variables"])

    def boxes_to_load(self, state: Mapping[str, Any]) -> Iterator[WantedBox]:
        """Yield the boxes that `load` is going to read."""
        return Optimizer(self.name, self.thing).boxes_to_load(state["variables"])


class ModelPart(LibraryPart):
    """The part for a Keras model or layer, including the optimizers that train it."""

    #: A rehearsal skips the notes on how to resume, which differ between a first and a later start.
    #: So do the shapes from which a model is built, if the script has loaded it from a file.
    _not_compared = "shapes|fit/(?!callbacks$)[^/]*"
    load_order = LOAD_FIRST
    reads_parts = True
    #: Optimizers that have parts of their own.
    others: Sequence[Any] = ()

    def state(self) -> dict[str, Any]:
        """Return the variables by path, the other state of layers, and that of the optimizers."""
        return self._state_with(lambda optimizer: optimizer.state())

    def state_for_new_rank(self) -> dict[str, Any]:
        """Return the state without optimizer shards, which the optimizers transfer themselves."""
        return self._state_with(state_for_new_rank)

    def named_parameters(self) -> Iterator[tuple[str, Any]]:
        """Yield the trainable variables by path."""
        return ((keras_api.variable_path(v), v) for v in trainable_variables(self.thing))

    def sync(self) -> None:
        """Make the variables hold the current state, before any part reads or assigns them."""
        sync_variables(self.thing)

    def _state_with(self, state_of: Callable[[Any], dict[str, Any]]) -> dict[str, Any]:
        layers = read_layers(self.thing)
        own = {name: state_of(part) for name, part in self._own_optimizers().items()}
        optimizer, progress = self._optimizer(), fit_progress(self.thing)
        running = progress.running()
        fit = progress.state if running is None else running.state()
        return {
            "shapes": _plain(self.thing.get_build_config()),
            "variables": own_parts(self.name, self._variables()),
            **({"learned": layers} if any(state for _, state in layers) else {}),
            **({} if optimizer is None else {"optimizer": state_of(optimizer)}),
            **({"optimizers": own} if own else {}),
            **({} if fit is None else {"fit": fit}),
        }

    def replicated(self) -> list[Any]:
        """Return the optimizers whose state is sharded with replicas."""
        optimizer = self._optimizer()
        parts = [*self._own_optimizers().values(), *([] if optimizer is None else [optimizer])]
        return [thing for part in parts for thing in part.replicated()]

    def load(self, state: Mapping[str, Any]) -> None:
        """Assign the saved variables, building the model first if necessary.

        Raises:
            CheckpointError: The state belongs to a different model.
        """
        self._load_variables(state)
        progress = fit_progress(self.thing)
        progress.state, progress.is_restored = restored(state.get("fit")), True

    def _load_variables(self, state: Mapping[str, Any]) -> None:
        in_parts = ("variables", "optimizer", "optimizers", "fit")
        state = {key: value if key in in_parts else restored(value) for key, value in state.items()}
        if not self.thing.built and state["shapes"]:
            self.thing.build_from_config(state["shapes"])
        assign(self.name, state["variables"], self._variables())
        layers = read_layers(self.thing)
        saved = state.get("learned", [(name, None) for name, _ in layers])
        if len(saved) != len(layers):
            raise CheckpointError(
                f"{self.name}: the checkpoint has {len(saved)} layers with state outside their "
                f"variables, such as StringLookup, but this model has {len(layers)}; create the "
                "same model as in the run that saved it, or start a new run in another directory"
            )
        write_layers(self.thing, saved)
        optimizer = self._optimizer()
        if optimizer is not None and "optimizer" in state:
            optimizer.load(state["optimizer"])
        for name, part in self._own_optimizers().items():
            if name in state.get("optimizers", {}):
                part.load(state["optimizers"][name])

    def boxes_to_load(self, state: Mapping[str, Any]) -> Iterator[WantedBox]:
        """Yield the boxes that `load` is going to read."""
        yield from full_boxes([state.get("learned"), state.get("fit")])
        if is_model_parallel():
            yield from _variable_boxes(state["variables"], own_parts(self.name, self._variables()))
        else:
            yield from full_boxes(state["variables"])
        optimizer = self._optimizer()
        if optimizer is not None and "optimizer" in state:
            yield from optimizer.boxes_to_load(state["optimizer"])
        for name, part in self._own_optimizers().items():
            if name in state.get("optimizers", {}):
                yield from part.boxes_to_load(state["optimizers"][name])

    def averaging_objects(self) -> dict[str, Any]:
        """Return the optimizers by their paths in `rank_state`."""
        found = {f"/optimizers/{name}": x.thing for name, x in self._own_optimizers().items()}
        return {**found, "/optimizer": getattr(self.thing, "optimizer", None)}

    def rank_state(self) -> dict[str, Any] | None:
        """Return the seeds of layers such as Dropout, and the rank states of the optimizers."""
        optimizer = self._optimizer()
        own = {name: part.rank_state() for name, part in self._own_optimizers().items()}
        progress = fit_progress(self.thing)
        running = progress.running()
        state = {
            "fit": progress.rank_state if running is None else running.rank_state(),
            "seeds": [generator.read() for generator in seed_generators(self.thing)] or None,
            "optimizer": None if optimizer is None else optimizer.rank_state(),
            "optimizers": {name: kept for name, kept in own.items() if kept is not None} or None,
        }
        return {key: kept for key, kept in state.items() if kept is not None} or None

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        """Load the seeds and the optimizers' per-rank states; additional ranks get fresh seeds."""
        fits = entries_of_all(states, "fit")
        fit_progress(self.thing).rank_state = fits[rank] if len(fits) == size else None
        seeds = entries_of_all(states, "seeds")
        for number, generator in enumerate(
            seed_generators(self.thing)[: len(seeds[0])] if seeds else ()
        ):
            generator.write(state_for_rank([state[number] for state in seeds], rank, generator))
        optimizer = self._optimizer()
        if optimizer is not None:
            optimizer.load_rank_states(entries_of_all(states, "optimizer"), rank, size)
        for name, part in self._own_optimizers().items():
            part.load_rank_states(
                entries_of_all(entries_of_all(states, "optimizers"), name), rank, size
            )

    def _variables(self) -> dict[str, Any]:
        variables = model_variables(self.thing)
        _check_filled(self.name, variables)
        return by_path([v for v in variables if v.name != SEED_VARIABLE])

    def _optimizer(self) -> Optimizer | None:
        optimizer = getattr(self.thing, "optimizer", None)
        if optimizer is None or any(optimizer is other for other in self.others):
            return None
        part = Optimizer(f"{self.name}/optimizer", optimizer)
        part.models = [self.thing]
        return part

    def _own_optimizers(self) -> dict[str, ModelOptimizer]:
        """Return the other optimizers that a custom ``train_step`` may use."""
        optimizers = _other_optimizers(self.thing)
        return {
            name: ModelOptimizer(f"{self.name}/{name}", optimizer, self.thing)
            for name, optimizer in optimizers.items()
            if not any(optimizer is other for other in self.others)
        }


class ModelWeights(ModelPart):
    """The part that loads a model without its optimizers, its seeds and the progress of ``fit``."""

    def load(self, state: Mapping[str, Any]) -> None:
        """Assign the saved variables; see `ModelPart.load`."""
        self._load_variables(state)

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        """Load nothing."""

    def _optimizer(self) -> None:
        return None

    def _own_optimizers(self) -> dict[str, ModelOptimizer]:
        return {}


def _variable_boxes(saved: Mapping[str, Any], own: Mapping[str, Any]) -> Iterator[WantedBox]:
    """Match variables as `assign` does: by path, or by position if the paths differ."""
    if saved.keys() == own.keys():
        return matching_boxes(dict(saved), dict(own))
    return matching_boxes(list(saved.values()), list(own.values()))


def _plain(config: Any) -> Any:
    """Return shapes without the containers in which Keras tracks the attributes of layers."""
    if isinstance(config, dict):
        return {key: _plain(value) for key, value in config.items()}
    if isinstance(config, list | tuple):
        kind = tuple if isinstance(config, tuple) else list
        return kind(_plain(value) for value in config)
    return config


def model_variables(model: Any) -> list[Any]:
    """Return the variables that a model has created so far."""
    return without_layer_state(model, model.variables) if _has_variables(model) else []


def seed_generators(model: Any) -> Sequence[KerasSeedGenerator | TensorFlowGenerator]:
    """Return the generators of a model's layers, such as ``Dropout``."""
    if keras_api.is_keras2(model):
        sources = (getattr(x, "_random_generator", None) for x in model._flatten_layers())
        generators = (getattr(source, "_generator", None) for source in sources)
        return [TensorFlowGenerator(x) for x in generators if x is not None]
    return [KerasSeedGenerator(v) for v in model_variables(model) if v.name == SEED_VARIABLE]


def trainable_variables(model: Any) -> list[Any]:
    """Return the trainable variables that a model has created so far."""
    return list(model.trainable_variables) if _has_variables(model) else []


def _has_variables(model: Any) -> bool:
    try:
        if hasattr(model, "_assert_weights_created"):
            model._assert_weights_created()
    except ValueError:  # Keras 2 refuses to list the variables of some unbuilt models.
        return False
    return True


def trained_variables(optimizer: Any, model: Any) -> list[int] | None:
    """Return the indices of the model's variables that an optimizer was built for.

    Returns None if the optimizer also trains variables outside the model.
    """
    places = {id(v): place for place, v in enumerate(model_variables(model))}
    trained = keras_api.optimized_variables(optimizer, model_variables(model))
    numbers = [places[id(v)] for v in trained if id(v) in places]
    return numbers if len(numbers) == len(trained) else None


def build_optimizer(optimizer: Any, model: Any, numbers: Sequence[int]) -> None:
    """Build an optimizer for the indices from `trained_variables`, unless it is already built."""
    variables = model_variables(model)
    keras_api.build_optimizer(optimizer, [variables[number] for number in numbers])


def model_optimizers(model: Any) -> dict[str, Any]:
    """Return the optimizers in attributes of a model, or in lists and dicts there, by name.

    The optimizer of ``compile`` is excluded.
    """
    compiled = getattr(model, "optimizer", None)
    known = (compiled, getattr(compiled, "inner_optimizer", None))
    return {
        name: value
        for attribute, inside in vars(model).items()
        for name, value in _members(attribute, inside)
        # Keras 2 also lists every attribute in a private one.
        if attribute != "_self_tracked_trackables"
        if keras_api.is_optimizer(value) and not any(value is k for k in known)
    }


def saved_optimizers(model: Any) -> dict[str, Any]:
    """Return the optimizers that are saved with a model, by name."""
    compiled = getattr(model, "optimizer", None)
    others = _other_optimizers(model)
    return others if compiled is None else {"optimizer": compiled, **others}


def learning_rates(things: Mapping[str, Any]) -> dict[str, Any]:
    """Return the rate variables that are saved with the Keras objects among these, by path.

    A schedule is not saved, and neither are an optimizer's other options.
    """
    optimizers = {}
    for name, thing in things.items():
        if keras_api.is_optimizer(thing):
            optimizers[name] = thing
        elif keras_api.is_layer(thing):
            sync_variables(thing)
            optimizers |= {f"{name}/{key}": x for key, x in saved_optimizers(thing).items()}
    # An optimizer may be tracked both with its model and on its own.
    names = {id(optimizer): name for name, optimizer in optimizers.items()}.values()
    rates = {name: keras_api.learning_rate_variable(optimizers[name]) for name in names}
    return {name: rate for name, rate in rates.items() if rate is not None}


def _other_optimizers(model: Any) -> dict[str, Any]:
    """Return the optimizers that are saved with a model, besides the compiled one.

    An inner model's plain optimizer is left out: it usually comes with a pretrained model, perhaps
    on one rank.
    """
    distributed = {
        name: optimizer
        for name, optimizer in submodel_optimizers(model).items()
        if isinstance(optimizer, PerRank)
        or isinstance(keras_api.inner_optimizer(optimizer), PerRank)
    }
    return model_optimizers(model) | distributed


def has_custom_step(model: Any) -> bool:
    """Return whether a model has a ``train_step`` of its own, which may call any optimizer."""
    usual = keras_api.keras_of(model).Model.train_step
    return "train_step" in vars(model) or getattr(type(model), "train_step", usual) is not usual


def submodel_optimizers(model: Any) -> dict[str, Any]:
    """Return the optimizers of the models inside a model with its own ``train_step``, by name."""
    if not has_custom_step(model):
        return {}
    model_class = keras_api.keras_of(model).Model
    seen = {id(keras_api.inner_optimizer(x)) for x in all_optimizers(model)}
    found: dict[str, Any] = {}
    # The keys follow the model's structure: a restart may skip the stage that compiles a submodel.
    layers = model._flatten_layers(include_self=False)
    for number, submodel in enumerate(x for x in layers if isinstance(x, model_class)):
        for index, optimizer in enumerate(all_optimizers(submodel)):
            inner = keras_api.inner_optimizer(optimizer)
            if id(inner) not in seen:
                seen.add(id(inner))
                found[f"submodels.{number}.{index}"] = optimizer
    return found


def all_optimizers(model: Any) -> list[Any]:
    """Return the optimizers in the attributes of a model, or of another optimizer."""
    compiled = getattr(model, "optimizer", None)
    return [x for x in (compiled, *model_optimizers(model).values()) if x is not None]


def _members(name: str, value: Any) -> list[tuple[str, Any]]:
    if isinstance(value, dict):
        return [(f"{name}.{key}", each) for key, each in value.items()]
    if isinstance(value, list | tuple):
        return [(f"{name}.{number}", each) for number, each in enumerate(value)]
    return [(name, value)]


def optimizer_state(optimizer: Any) -> dict[str, Any]:
    """Return this rank's variables or shards of an optimizer, by path."""
    if not isinstance(optimizer, ShardedOptimizer):
        variables = _slots_by_path(optimizer, keras_api.optimizer_variables(optimizer))
        return own_parts(keras_api.optimizer_name(optimizer), variables)
    slots = _slots_by_path(optimizer, optimizer.sharded_variables())
    parts = {path: slot.own() for path, slot in slots.items()}
    return {path: {} if part is None else {PART: part} for path, part in parts.items()}


def _slots_by_path(optimizer: Any, variables: Sequence[Any]) -> dict[str, Any]:
    """Return an optimizer's variables by path, such as ``adam/iteration`` for ``adam_2/iteration``.

    Keras 3 numbers optimizers per process, and a broadcast renames only the variables that exist.
    If the paths differed between ranks, a checkpoint would hold each variable once for every name.
    """
    if keras_api.is_keras2(optimizer):
        return by_path(variables)
    return by_path(variables, lambda v: re.sub(r"_\d+(?=/)", "", keras_api.variable_path(v)))


def by_path(
    variables: Sequence[Any], path_of: Callable[[Any], str] = keras_api.variable_path
) -> dict[str, Any]:
    """Return variables by path, in their order; a repeated path gets a number."""
    found: dict[str, Any] = {}
    for variable in variables:
        path = name = path_of(variable)
        number = 1
        while path in found:
            number += 1
            path = f"{name}#{number}"
        found[path] = variable
    return found


def assign(name: str, saved: Mapping[str, Any], own: Mapping[str, Any]) -> None:
    """Assign saved values to variables, by path or, if the paths differ, by position.

    Paths may differ because Keras numbers layers per process (``dense_4``), and renames them when a
    model is loaded from a file.

    Raises:
        CheckpointError: A variable does not match.
    """
    pairs = list(zip(saved, own, strict=False))
    if set(saved) == set(own):
        pairs = [(path, path) for path in own]
    for there, here in pairs:
        old, new = type_and_shape(saved[there]), type_and_shape(own[here])
        # Counters such as an optimizer's steps have 64 bits on TensorFlow, and otherwise 32.
        is_equal = old == new or {old, new} == {"int32[]", "int64[]"}
        if _variable_role(there) != _variable_role(here) or (new and not is_equal):
            raise CheckpointError(
                f"{name}: the checkpoint has {there!r}, {old}, where this object has {here!r}, "
                f"{new}; create the same model and optimizer as in the run that saved it, or "
                "start a new run in another directory"
            )
    if len(saved) != len(own):
        more, what = (saved, "here") if len(saved) > len(own) else (own, "in the checkpoint")
        raise CheckpointError(
            f"{name}: the checkpoint has {len(saved)} variables, but this object has {len(own)}; "
            f"{list(more)[len(pairs)]!r} is missing {what}. Create the same model and optimizer "
            "as in the run that saved it, or start a new run in another directory"
        )
    for there, here in pairs:
        set_variable(own[here], saved[there])


def _variable_role(path: str) -> str:
    """Return a variable's role in its layer, such as ``kernel`` for ``net/dense_4/kernel``."""
    return re.split(r"[/_]", re.sub(r"[_#]\d+", "", path))[-1]


# --- variables sharded by ModelParallel -------------------------------------------------


def check_distribution(name: str) -> None:
    """Check that an object's variables can be saved.

    Raises:
        CheckpointError: The variables are sharded on a backend other than torch.
    """
    backend = keras.config.backend()
    if backend != "torch" and is_model_parallel() and is_initialized() and current().comm.size > 1:
        raise CheckpointError(
            f"{name}: keras.distribution.ModelParallel shards the variables, and a Checkpointer "
            f"supports sharded variables only on the torch backend, not on {backend}; set "
            "KERAS_BACKEND=torch, or do not use ModelParallel"
        )


def own_parts(name: str, variables: Mapping[str, Any]) -> dict[str, Any]:
    """Return an object's variables, with a ``TensorShard`` for each sharded one."""
    found = dict(variables)
    for path, variable in variables.items():
        if _is_divided(variable):
            from hpc_dl.checkpoint.parts.tensor_subclasses import shard_of

            found[path] = shard_of(f"{name}/{path}", variable.value.detach())
    return found


def set_variable(variable: Any, saved: Any) -> None:
    """Assign a full value, which may be a ``StoredTensor``; only this rank's shard is read."""
    if _is_divided(variable):
        from hpc_dl.checkpoint.parts.tensor_subclasses import read_into

        read_into(variable.value, saved)
    elif not hasattr(variable, "own") and isinstance(saved, StoredTensor):
        variable.assign(saved.read())  # Read as an array, which does not need torch.
    else:
        variable.assign(saved)


def _is_divided(variable: Any) -> bool:
    if keras.config.backend() != "torch" or not is_keras_variable(variable):
        return False
    from hpc_dl.checkpoint.parts.tensor_subclasses import is_dtensor

    return is_dtensor(variable.value)
