"""The buffers that a model needs in order to predict, and that are therefore checked for NaN."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from hpc_dl.training import keras_api

#: The names of the statistics of normalization layers, in torch and in Keras.
_STATISTICS = ("running_mean", "running_var", "moving_mean", "moving_variance")


class BufferSlot(NamedTuple):
    """The place of a buffer. A model may replace the tensor itself in every step."""

    name: str
    holder: Mapping[str, Any]
    key: str

    @property
    def must_be_finite(self) -> bool:
        """Whether infinity is an error too. In masks and running minima, it is not."""
        return self.name.endswith(_STATISTICS)


def buffer_slots(model: Any, prefix: str = "") -> Iterator[BufferSlot]:
    """Yield the persistent floating-point buffers of a torch module, or Keras' moving statistics.

    Other objects have none.
    """
    torch = sys.modules.get("torch")
    if keras_api.is_layer(model):  # On torch, it is a module too.
        with suppress(ValueError):  # Keras 2 refuses to list the variables of an unbuilt model.
            for variable in model.non_trainable_weights:
                if not hasattr(variable, "name"):  # Keras 2 lists vocabularies too.
                    continue
                if (path := keras_api.variable_path(variable)).endswith(_STATISTICS):
                    yield BufferSlot(prefix + path, {path: variable}, path)
    elif torch is not None and isinstance(model, torch.nn.Module):
        for path, module in model.named_modules():
            for key, buffer in module._buffers.items():
                is_saved = key not in module._non_persistent_buffers_set
                if is_saved and buffer is not None and buffer.is_floating_point():
                    name = f"{path}.{key}" if path else key
                    yield BufferSlot(prefix + name, module._buffers, key)
