"""Give each rank its own dropout masks and noise, although the script has one seed for all.

JAX needs none of this: there, each rank draws its rows of one global mask.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import keras

from hpc_dl.checkpoint.parts import generators
from hpc_dl.checkpoint.parts.generators import fingerprint_of_state, state_for_rank
from hpc_dl.checkpoint.parts.on_keras import fit_progress, seed_generators
from hpc_dl.core.keras_api import is_keras2
from hpc_dl.keras.backend import NAME
from hpc_dl.keras.callbacks.broadcast import is_built
from hpc_dl.keras.keras2 import Callback
from hpc_dl.world import broadcast_object, rank, size

#: Scripts shuffle and split their data with these, which must stay the same on all ranks.
_DATA_GENERATORS = ("python", "numpy")
#: The states of global generators that have no seed, and so differ between ranks anyway.
_UNSEEDED = (fingerprint_of_state([]), fingerprint_of_state({"seed": None}))


@contextmanager
def separate_global_generators(model: Any) -> Iterator[None]:
    """Reseed the frameworks' global generators that a rank shares with rank 0. Collective.

    Afterwards they are shared again, so that the script's next random split is the same everywhere.
    """
    if NAME == "jax" or size() == 1:
        yield
        return
    if not is_keras2(model):
        keras.random.uniform(())  # Keras creates its global generator on first use.
    own = _framework_states()
    first = broadcast_object(own)
    shared = [
        name
        for name in own.keys() & first.keys()
        if fingerprint_of_state(own[name]) == fingerprint_of_state(first[name])
        if fingerprint_of_state(own[name]) not in _UNSEEDED
    ]
    if rank():
        generators().load_rank_states([{name: own[name] for name in shared}], rank(), 1)
    yield
    first = broadcast_object(_framework_states())
    if rank():
        generators().load_rank_states([{name: first[name] for name in shared}], 0, 1)


def _framework_states() -> dict[str, Any]:
    states = generators().rank_state()
    return {name: state for name, state in states.items() if name not in _DATA_GENERATORS}


class SeparateLayerSeeds(Callback):
    """Reseeds the generators of layers such as ``Dropout``, as soon as the model is built."""

    async_safe = True

    def __init__(self) -> None:
        super().__init__()
        self._is_due = False

    def on_train_begin(self, logs: dict[str, Any] | None = None) -> None:
        """Reseed a built model, unless a checkpoint has restored the seeds of each rank."""
        self._is_due = NAME != "jax" and rank() > 0 and not fit_progress(self.model).is_restored
        if self._is_due and is_built(self.model):
            self._reseed()

    def on_train_batch_end(self, batch: int, logs: dict[str, Any] | None = None) -> None:
        """Reseed a model that its first batch has built."""
        if self._is_due:
            self._reseed()

    def _reseed(self) -> None:
        self._is_due = False
        for generator in seed_generators(self.model):
            generator.write(state_for_rank([generator.read()], rank(), generator))
