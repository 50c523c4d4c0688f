"""Save and restore the ``trainable`` flags that callbacks change during ``fit``.

A traced training function keeps the flags with which it was traced, until a callback makes a new
one. A restart must trace with those, and so they are saved too.
"""

import json
from collections.abc import Mapping
from typing import Any

from hpc_dl.checkpoint.parts.on_keras import sync_variables
from hpc_dl.keras import backend
from hpc_dl.training.keras_api import is_keras2, keras_of

#: The indices of the frozen layers, and of the weights that are not trainable.
Flags = list[list[int]]


class FrozenLayers:
    """Follows the ``trainable`` flags of a model through one ``fit``.

    Create it before the callbacks' ``on_train_begin``.
    """

    def __init__(self, model: Any):
        self._model = model
        self._traced = _read(model)
        self._initial = self._traced[0]
        """The frozen layers of the script. The model may have no weights yet."""
        self._function: Any = None
        """The training function that has the flags `_traced`."""
        self._is_restored = False
        """Whether that function has not run since a restore."""
        self._has_begun = False
        self._count: int | None = None
        """The number of weights before the first step, until that step has run."""

    def state(self) -> str:
        """Return the flags, as one entry of a checkpoint."""
        self._note_function()
        flags = {"initial": self._initial, "traced": self._traced, "now": _read(self._model)}
        return json.dumps(flags)

    def load(self, saved: Mapping[str, Any]) -> None:
        """Restore the flags in the state of a fit, unless the script now sets other ones itself."""
        model = self._model
        if "trainable" in saved:
            flags = json.loads(saved["trainable"])
        elif "frozen" in saved and json.loads(saved["frozen"]) != _read(model)[0]:
            flags = _migrate(model, json.loads(saved["frozen"]), self._initial)
        else:
            return
        if self._initial not in (flags["initial"], flags["now"][0]):
            return
        self._initial = flags["initial"]
        is_changed = flags["traced"] != self._traced or flags["now"] != _read(model)
        sync_variables(model)
        _write(model, flags["now"])
        if is_changed:
            model.make_train_function(force=True)
            backend.raise_original_errors(model)
        self._traced = flags["traced"]
        self._function = model.train_function
        self._is_restored = True

    def before_step(self) -> None:
        """Follow the training function. Call this before any callback wraps it for one batch."""
        self._note_function()
        if not self._has_begun:
            self._has_begun = True
            self._count = len(_weights(self._model))
        if self._is_restored:
            self._is_restored = False
            if backend.NAME == "tensorflow" and not self._model.run_eagerly:
                self._trace_as_before()

    def _note_function(self) -> None:
        # On TensorFlow, the first step may build the model, and create weights that are frozen.
        has_grown = self._count is not None and self._count != len(_weights(self._model))
        self._count = None
        if has_grown or self._model.train_function is not self._function:
            self._function = self._model.train_function
            self._traced = _read(self._model)
            self._is_restored = False

    def _trace_as_before(self) -> None:
        model, train = self._model, self._function

        def trace_and_train(data: Any) -> Any:
            model.train_function = self._function = train
            now = _read(model)
            _write(model, self._traced)
            try:
                return train(data)
            finally:
                _write(model, now)

        model.train_function = self._function = trace_and_train


def _migrate(model: Any, frozen: list[int], initial: list[int]) -> dict[str, Any]:
    """Return the flags for a checkpoint of 0.6, which lists only the frozen layers."""
    before = _read(model)
    for number, layer in enumerate(_layers(model)):  # A layer precedes those inside it.
        if layer.trainable != (number not in frozen):
            layer.trainable = number not in frozen
    now = _read(model)
    _write(model, before)
    return {"initial": initial, "traced": now, "now": now}


def _layers(model: Any) -> list[Any]:
    # In Keras 2, metrics are layers too, and the first step creates some.
    metric = keras_of(model).metrics.Metric
    return [layer for layer in model._flatten_layers() if not isinstance(layer, metric)]


def _weights(model: Any) -> list[Any]:
    """Return the weights whose own flag can change, which it cannot in Keras 2."""
    return [] if is_keras2(model) else list(model.weights)


def _read(model: Any) -> Flags:
    return [
        [number for number, x in enumerate(things) if not x.trainable]
        for things in (_layers(model), _weights(model))
    ]


def _write(model: Any, flags: Flags) -> None:
    if flags == _read(model):
        return
    layers, weights = map(set, flags)
    # A layer's setter would also set the flags of everything inside it.
    for number, layer in enumerate(_layers(model)):
        layer._trainable = number not in layers
    for number, weight in enumerate(_weights(model)):
        if weight.trainable != (number not in weights):
            weight.trainable = number not in weights
