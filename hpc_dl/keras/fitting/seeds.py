"""Give each rank its own dropout masks and noise, although the script has one seed for all.

Training on JAX needs none of this: there, each rank draws its rows of one global mask.
"""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import keras

from hpc_dl.checkpoint.parts import generators
from hpc_dl.checkpoint.parts.base import is_model_parallel
from hpc_dl.checkpoint.parts.generators import (
    TensorFlowSeed,
    fingerprint_of_state,
    global_keras_generator,
    state_for_rank,
)
from hpc_dl.checkpoint.parts.on_keras import fit_progress, seed_generators, sync_variables
from hpc_dl.keras.backend import NAME
from hpc_dl.keras.keras2 import Callback
from hpc_dl.keras.optimizer import distributions_of
from hpc_dl.training.keras_api import is_keras2, is_layer
from hpc_dl.world import broadcast_object, is_initialized, rank, size

#: Scripts shuffle and split their data with these, which must stay the same on all ranks.
_DATA_GENERATORS = ("python", "numpy")
#: The states of global generators that have no seed, and so differ between ranks anyway.
_UNSEEDED = (fingerprint_of_state([]), fingerprint_of_state({"seed": None}))
#: TensorFlow's global seed, which also enters the seed of every later ``Dataset.shuffle``.
_GLOBAL_SEED = "tensorflow.seeds"
#: For each model in ``fit``, the earlier states of the global generators. They outlast the
#: callback, because a rollback begins the training again.
_before_fit: WeakKeyDictionary[Any, dict[str, Any]] = WeakKeyDictionary()


@contextmanager
def separate_global_generators(model: Any) -> Iterator[None]:
    """Reseed the frameworks' global generators that a rank shares with rank 0. Collective.

    Afterwards they are shared again, so that the script's next random split is the same everywhere.
    """
    if NAME == "jax" or size() == 1:
        yield
        return
    if not is_keras2(model):
        _draw_from_keras()
    own = _framework_states()
    first = broadcast_object(own)
    shared = [
        name
        for name in own.keys() & first.keys()
        if fingerprint_of_state(own[name]) == fingerprint_of_state(first[name])
        if fingerprint_of_state(own[name]) not in _UNSEEDED
    ]
    if rank():
        _load({name: own[name] for name in shared}, rank())
    yield
    first = broadcast_object(_framework_states())
    if rank():
        _load({name: first[name] for name in shared}, 0)


@contextmanager
def separate_for_inference(model: Any) -> Iterator[None]:
    """Give each rank its own random numbers for a model that samples, as with Monte Carlo dropout.

    Afterwards the layers have their own seeds again, and have advanced as on rank 0. Collective.
    """
    layers = seed_generators(model)
    before = [generator.read() for generator in layers]
    for generator, state in zip(layers, before, strict=True):
        generator.write(state_for_rank([state], rank(), generator))
    with separate_global_generators(model):
        yield
    sync_variables(model)
    drawn = [generator.read() - state for generator, state in zip(layers, before, strict=True)]
    for generator, state, advance in zip(layers, before, broadcast_object(drawn), strict=True):
        generator.write(state + advance)


def _draw_from_keras() -> None:
    """Draw from Keras' global generator, which Keras creates on first use.

    Its seed comes from Python's generator, as do those of initializers. That generator is left
    unchanged, so that layers which are created later get the weights that they have in one process.
    """
    state = random.getstate()
    random.seed(random.getrandbits(64))  # Or else the next layer would get the same seed.
    keras.random.uniform(())
    random.setstate(state)


def _load(states: dict[str, Any], stream: int) -> None:
    """Set global generators to these states if ``stream`` is 0, or else to derived ones."""
    others = {name: state for name, state in states.items() if name != _GLOBAL_SEED}
    generators().load_rank_states([others], stream, 1)
    if _GLOBAL_SEED in states:
        seed = TensorFlowSeed()
        seed.switch(state_for_rank([states[_GLOBAL_SEED]], stream, seed))


def _framework_states() -> dict[str, Any]:
    states = generators().rank_state()
    return {name: state for name, state in states.items() if name not in _DATA_GENERATORS}


class SeparateLayerSeeds(Callback):
    """Reseeds the generators of layers such as ``Dropout``. It needs no communication."""

    async_safe = True

    def __init__(self) -> None:
        super().__init__()
        self._reseeded: set[int] | None = None
        """The generators that are done, until the first batch has created the remaining ones."""

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Reseed the layers, unless they continue from a fit that has saved each rank's seeds."""
        self._reseeded = None
        if NAME != "jax" and rank() > 0 and fit_progress(self.model).state is None:
            self._reseeded = self._reseed(set())

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Reseed the layers that the first batch has built."""
        reseeded, self._reseeded = self._reseeded, None
        if reseeded is not None:
            self._reseed(reseeded)

    def _reseed(self, done: set[int]) -> set[int]:
        found = {id(x.generator): x for x in seed_generators(self.model)}
        for key, generator in found.items():
            if key not in done:
                generator.write(state_for_rank([generator.read()], rank(), generator))
        return set(found)


class SeparateSeeds(SeparateLayerSeeds):
    """Also reseeds the frameworks' global generators, for the duration of ``model.fit``.

    The ranks need not meet, since they may be asynchronous, or have joined. A generator that was
    the same on all ranks before is the same again afterwards.

    Args:
        lasts: Leave the generators separate after ``fit``. A script that restores a checkpoint
            itself does not know their earlier states, and its resume must be exact too.
    """

    def __init__(self, lasts: bool):
        super().__init__()
        self._lasts = lasts
        self._reseeded_states: dict[str, Any] = {}

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Give this rank streams of its own."""
        super().on_train_begin(logs)
        if self._lasts and fit_progress(self.model).state is not None:
            return
        if not is_keras2(self.model) and global_keras_generator() is None:
            _draw_from_keras()
        states = _framework_states()
        seeded = {name: x for name, x in states.items() if fingerprint_of_state(x) not in _UNSEEDED}
        if not self._lasts:
            seeded = _before_fit.setdefault(self.model, seeded)
        if rank():
            _load(seeded, rank())
        self._reseeded_states = _framework_states()

    def on_train_end(self, logs: dict[str, Any] | None = None) -> None:
        """Give each generator a state that depends only on the one that it had before ``fit``."""
        states = _framework_states()
        for name, before in _before_fit.pop(self.model, {}).items():
            start = self._reseeded_states.get(name)
            has_drawn = fingerprint_of_state(states.get(name)) != fingerprint_of_state(start)
            # The stream that a further rank would get repeats none of the numbers that were drawn.
            _load({name: before}, size() if has_drawn else 0)
            if name == _GLOBAL_SEED:
                TensorFlowSeed().switch(TensorFlowSeed().read() | {"seed": before["seed"]})


def add_seed_callback(callbacks: list[Any], model: Any) -> None:
    """Append `SeparateSeeds` to the callbacks of a model that several ranks train together."""
    if NAME == "jax" or not is_initialized() or size() == 1 or not is_layer(model):
        return
    # The ranks of a sharded model must drop the same units, and hvd.fit has its own callback.
    if is_model_parallel() or any(isinstance(x, SeparateLayerSeeds) for x in callbacks):
        return
    if distributions_of(model) or any(getattr(x, "of_all_ranks", False) for x in callbacks):
        has_checkpointer = any(getattr(x, "resumes_fit", None) is False for x in callbacks)
        callbacks.append(SeparateSeeds(lasts=has_checkpointer))
        callbacks[-1].set_model(model)
