"""Tell whether a checkpoint belongs to this call of ``fit``, by what the call trains.

The fits of a script find their directories by their order. A restarted script that skips finished
work, such as folds, trials or stages, therefore arrives at the checkpoint of an earlier fit. The
settings of the layers and the optimizer, and the data, reveal that.
"""

import functools
import inspect
import itertools
import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import keras
import numpy as np
import xxhash

from hpc_dl.checkpoint.parts.base import is_model_parallel
from hpc_dl.checkpoint.parts.on_keras import trainable_variables
from hpc_dl.core.files import replace_file
from hpc_dl.keras.backend import to_numpy
from hpc_dl.training.keras_api import inner_optimizer, keras_of, learning_rate_variable

#: The groups of settings. Scripts derive the last two from the world size, and the last from the
#: number of epochs too.
MODEL = "model"
OPTIMIZER = "optimizer"
SCHEDULE = "schedule"
#: The file in which each fit after the first describes itself.
_RECORD = "fit.json"
#: Keras numbers names per process, and seeds may differ between ranks and starts.
_UNSTABLE = ("name", "seed")
#: The base classes of arguments that have settings of their own.
_WITH_SETTINGS = ("Loss", "Regularizer", "Constraint")

#: Plain values by group and name.
Settings = dict[str, dict[str, Any]]


def fit_folder(root: Path, number: int) -> Path:
    """Return the directory of the fit that follows ``number`` others."""
    return root / f"fit-{number + 1}" if number else root


def read_settings(model: Any) -> Settings:
    """Return the settings of a model's layers, loss and optimizer. Call this before restoring."""
    package = keras_of(model)
    ignored = (package.layers.InputLayer, package.metrics.Metric)
    layers = [x for x in model._flatten_layers() if not isinstance(x, ignored)]
    of_model: dict[str, Any] = {"the number of layers": len(layers)}
    for number, layer in enumerate(layers):
        # A custom model often has arguments such as a path, or the total number of steps.
        config = {} if isinstance(layer, package.Model) else _arguments(layer)
        config |= {"the class": type(layer).__name__, "trainable": layer.trainable}
        of_model |= _plain(config, f"layer {number}")
    losses = vars(model).get("_compile_loss", vars(model).get("compiled_loss"))
    compiled = {
        "loss": _as_tuple(getattr(model, "loss", None)),
        "loss_weights": _as_tuple(getattr(losses, "_user_loss_weights", None)),
    }
    of_model |= _plain(compiled, "compile()")
    optimizer = inner_optimizer(model.optimizer)
    rate = learning_rate_variable(optimizer)
    config = _arguments(optimizer) | (
        {} if rate is None else {"learning_rate": float(to_numpy(rate))}
    )
    schedule = vars(optimizer).get("_learning_rate") if rate is None else None
    return {
        MODEL: of_model,
        OPTIMIZER: {"the optimizer": type(optimizer).__name__} | _plain(config, "the optimizer"),
        SCHEDULE: _plain(_arguments(schedule), "the schedule"),
    }


def _arguments(thing: Any) -> dict[str, Any]:
    """Return the attributes that hold the arguments of an object's constructors.

    Custom classes may lack ``get_config``, and Keras' own imports TensorFlow on every backend.
    """
    attributes = getattr(thing, "__dict__", {})
    names = [name for kind in type(thing).__mro__ for name in _parameters(kind)]
    return {name: attributes[name] for name in names if name in attributes}


@functools.cache
def _parameters(kind: type) -> list[str]:
    constructor = vars(kind).get("__init__")
    is_python = inspect.isfunction(constructor)
    return list(inspect.signature(constructor).parameters) if constructor and is_python else []


def _plain(config: Mapping[str, Any], owner: str) -> dict[str, Any]:
    """Flatten numbers, strings, tuples, losses, regularizers and constraints.

    Lists and arrays are left out: they hold what a layer has learned, such as its vocabulary.
    """
    found: dict[str, Any] = {}
    for name, value in config.items():
        key = f"{name} of {owner}"
        if name in _UNSTABLE:
            continue
        is_scalar = isinstance(value, np.generic | np.ndarray) and value.ndim == 0
        if is_scalar and value.dtype.kind in "iuf":
            found[key] = value.item()
        elif value is None or isinstance(value, bool | int | float | str):
            found[key] = value
        elif inspect.isfunction(value):
            found[key] = value.__name__
        elif isinstance(value, tuple):
            found[key] = f"{len(value)} items"
            found |= _plain({f"item {number}": x for number, x in enumerate(value)}, key)
        elif any(kind.__name__ in _WITH_SETTINGS for kind in type(value).__mro__):
            found |= {key: type(value).__name__} | _plain(_arguments(value), key)
    return found


def _as_tuple(values: Any) -> Any:
    """Convert a list or dict. The keys may be the names of outputs, which Keras numbers."""
    if isinstance(values, dict):
        return tuple(values.values())
    return tuple(values) if isinstance(values, list) else values


def changed_setting(saved: Settings, now: Settings, groups: list[str]) -> str:
    """Describe the first setting that differs, or return an empty string.

    A setting that only one side has does not count, because versions of Keras add some.
    """
    for group in groups:
        for name, value in now[group].items():
            before = saved[group].get(name, value)
            if before != value and repr(before) != repr(value):  # NaN differs from itself.
                return f"{name} was {before!r} and is now {value!r}"
    return ""


def array_digest(arguments: Mapping[str, Any]) -> str | None:
    """Hash the training data in the arguments of ``fit``, if it consists of arrays in memory."""
    digest = xxhash.xxh3_64()
    digest.update(ascii(arguments.get("class_weight")).encode())
    data = [arguments.get(name) for name in ("x", "y", "sample_weight")]
    if data[0] is None or not all(map(_is_in_memory, data)):
        return None
    for array in keras.tree.flatten(data):
        if array is not None:
            digest.update(ascii((array.shape, array.dtype.str)).encode())
            # Only a block at a time is copied, if the array is a strided view.
            for block in np.array_split(np.atleast_1d(array), 1 + array.nbytes // 2**26):
                digest.update(np.ascontiguousarray(block).reshape(-1).view(np.uint8).data)
    result: str = digest.hexdigest()
    return result


def weight_digest(model: Any) -> str:
    """Hash the trainable weights, which tell apart the seeded members of an ensemble."""
    digest = xxhash.xxh3_64()
    for variable in [] if is_model_parallel() else trainable_variables(model):
        digest.update(np.ascontiguousarray(to_numpy(variable)).reshape(-1).view(np.uint8).data)
    result: str = digest.hexdigest()
    return result


def _is_in_memory(data: Any) -> bool:
    if isinstance(data, dict | list | tuple):
        return all(map(_is_in_memory, data.values() if isinstance(data, dict) else data))
    return data is None or (type(data) is np.ndarray and not data.dtype.hasobject)


def record_fit(folder: Path, settings: Settings, is_finished: bool) -> None:
    """Describe a fit in its directory, for `is_before_interrupted_fit`."""
    record = {"settings": _digest(settings), "is_finished": is_finished}
    with suppress(OSError):  # Without the record, a doubtful restart is refused.
        replace_file(folder / _RECORD, [json.dumps(record).encode()])


def is_before_interrupted_fit(root: Path, number: int, settings: Settings) -> bool:
    """Return whether the later fits all have other settings, and the last of them is unfinished.

    A script that skips finished work would then have come with the settings of one of those.
    """
    try:
        records = [json.loads((x / _RECORD).read_bytes()) for x in _later_folders(root, number)]
    except (OSError, ValueError):
        return False
    is_unique = all(record["settings"] != _digest(settings) for record in records)
    return bool(records) and is_unique and not records[-1]["is_finished"]


def _later_folders(root: Path, number: int) -> Iterator[Path]:
    folders = (fit_folder(root, later) for later in itertools.count(number + 1))
    return itertools.takewhile(Path.is_dir, folders)


def _digest(settings: Settings) -> str:
    result: str = xxhash.xxh3_64_hexdigest(json.dumps(settings, sort_keys=True).encode())
    return result
