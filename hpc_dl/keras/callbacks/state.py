"""Save and restore the state of Keras callbacks, which have no interface for that.

A callback with ``state_dict`` and ``load_state_dict`` uses them. Of any other, the attributes that
have changed since its first ``fit`` began are saved. The remaining ones are its options, which a
restarted script may therefore change. Callbacks in the attributes of others are saved likewise.

An attribute that ``on_train_begin`` has set, and that has not changed since, is *setup*, such as a
start time or the initial learning rate. A restart recomputes it, and warns if it differs.
"""

import copy
import io
import logging
import sys
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

import keras
import numpy as np
import xxhash

from hpc_dl.checkpoint.format.tree import flatten
from hpc_dl.checkpoint.parts.generators import savable_generator
from hpc_dl.checkpoint.parts.on_keras import model_variables
from hpc_dl.checkpoint.saving.snapshot import host_array
from hpc_dl.errors import CheckpointError
from hpc_dl.training.keras_api import is_layer, is_optimizer, optimizer_variables
from hpc_dl.world import is_initialized, rank

log = logging.getLogger("hpc_dl")

#: A kind and its content, in types that a checkpoint can hold.
Encoded = tuple[str, Any]
#: The attributes of each callback. They are pairs because a restore merges the ranks' dicts.
States = dict[str, list[tuple[str, Encoded]]]

#: A value that the script creates again, such as a function, a file or the model.
_REFERENCE: Encoded = ("reference", None)
_FRAMEWORKS = ("keras", "tf_keras", "tensorflow", "torch", "hpc_dl")
#: Keras' callbacks that only write output; their attributes describe this process.
_WRITERS = ("ProgbarLogger", "CSVLogger", "TensorBoard")
_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set, "deque": deque}
#: The attribute in which a callback keeps its `_Changes`, from one ``fit`` to the next.
_CHANGES = "_hpc_dl_changes"
_IGNORED = ("model", "_model", "params", "_metric_states", "_is_fitting", _CHANGES)
_STATE_DICT = "state_dict()"


class _UnsupportedTypeError(Exception):
    """A value may have state that cannot be saved. The argument is its type."""


class _Changes:
    """Tells a callback's state from its options."""

    def __init__(self, callback: Any, initial: Mapping[str, Encoded]):
        self._digests = {name: _digest(value) for name, value in initial.items()}
        self.names: set[str] = set()
        """The attributes that have differed from their initial values at some point."""
        self.arrays = {
            name: getattr(callback, name) for name in initial if initial[name][0] == "array"
        }
        """The initial arrays, which the script or its data source may share with the callback."""
        self.setup: dict[str, bytes] = {}
        """The digests of the attributes that are setup."""

    def select(self, values: Mapping[str, Encoded]) -> list[tuple[str, Encoded]]:
        """Return those of the current attributes that are state."""
        others = values.keys() - self.names
        self.names |= {name for name in others if _digest(values[name]) != self._digests.get(name)}
        setup = self.setup.items()
        self.setup = {name: x for name, x in setup if name in values and _digest(values[name]) == x}
        return [(name, value) for name, value in values.items() if name in self.names]


class CallbackStates:
    """Reads and loads the state of the callbacks of one ``fit``.

    Create it before their ``on_train_begin``.
    """

    def __init__(self, callbacks: Iterable[Any], model: Any):
        self._model, self._warned = model, set[tuple[str, str]]()
        self._callbacks: dict[str, Any] = {}
        self._before_setup: dict[str, dict[str, bytes]] = {}
        counts = Counter[str]()
        for callback in filter(_has_state, with_nested(callbacks)):
            # A best value applies only to its metric, and to the file that holds that model.
            options = (getattr(callback, name, None) for name in ("monitor", "filepath"))
            key = " ".join([type(callback).__name__, *(x for x in options if isinstance(x, str))])
            counts[key] += 1
            key = key if counts[key] == 1 else f"{key} #{counts[key]}"
            self._callbacks[key] = callback
        for key, callback in self._callbacks.items():
            if not hasattr(callback, _CHANGES):
                setattr(callback, _CHANGES, _Changes(callback, self._attributes(key)))

    def read(self) -> States:
        """Return the state, and warn once of each attribute that cannot be saved."""
        return {
            key: getattr(callback, _CHANGES).select(self._attributes(key))
            for key, callback in self._callbacks.items()
        }

    @property
    def has_custom_setup(self) -> bool:
        """Whether the script's own code may derive attributes from the model as training begins."""
        hooks = (type(callback).on_train_begin for callback in self._callbacks.values())
        return any(_package(hook) not in _FRAMEWORKS for hook in hooks)

    def before_setup(self) -> None:
        """Note the attributes just before ``on_train_begin``."""
        self._before_setup = {key: self._digests(key) for key in self._callbacks}

    def note_setup(self) -> None:
        """Note the attributes that ``on_train_begin`` has just set."""
        for key, callback in self._callbacks.items():
            for name, digest in self._digests(key).items():
                if name != _STATE_DICT and digest != self._before_setup[key].get(name):
                    getattr(callback, _CHANGES).setup[name] = digest
                    getattr(callback, _CHANGES).names.add(name)

    def setup(self) -> list[tuple[str, str]]:
        """Return the callback and the name of each attribute that was setup at the last `read`."""
        return [
            (key, name) for key, x in self._callbacks.items() for name in getattr(x, _CHANGES).setup
        ]

    def copy_setup(self) -> States:
        """Return a copy of the attributes that are setup."""
        names = set(self.setup())
        return {key: [x for x in xs if (key, x[0]) in names] for key, xs in self.copy().items()}

    def keep_setup(self, saved: Mapping[str, Any], earlier: States | None) -> States:
        """Return a fit's saved states with this start's setup, just after ``on_train_begin``.

        Args:
            earlier: In a rollback, the setup of the first attempt, to which the callbacks return.
        """
        self.load(earlier or {}, is_saved=False)
        self.note_setup()
        kept = self._compare_setup(saved, "keeps the new value" if earlier is None else "")
        own = {key: dict(values) for key, values in self.copy_setup().items()}
        return {
            key: [(name, own[key][name] if (key, name) in kept else x) for name, x in values]
            for key, values in saved["callbacks"].items()
        }

    def load_with_setup(self, saved: Mapping[str, Any], warns: bool) -> None:
        """Load a fit's saved states, after ``on_train_begin`` has seen the restored model."""
        self.note_setup()
        found = self._compare_setup(saved, "returns to the saved value" if warns else "")
        self.load(saved["callbacks"])
        for key, name in found:
            getattr(self._callbacks[key], _CHANGES).setup[name] = self._digests(key)[name]

    def _compare_setup(self, saved: Mapping[str, Any], outcome: str) -> set[tuple[str, str]]:
        """Return the saved setup that this start has too; warn of an ``outcome`` if it differs."""
        found = set(map(tuple, saved.get("setup", ()))) & set(self.setup())
        for key, name in sorted(found) if outcome else ():
            digest = _digest(dict(saved["callbacks"][key])[name])
            is_equal = digest == getattr(self._callbacks[key], _CHANGES).setup[name]
            if not is_equal and (not is_initialized() or rank() == 0):
                log.warning(
                    "callback %s has set %r to another value in on_train_begin than before the "
                    "restart, and %s. To choose what is restored, give the callback state_dict() "
                    "and load_state_dict()",
                    key,
                    name,
                    outcome,
                )
        return found

    def _digests(self, key: str) -> dict[str, bytes]:
        return {name: _digest(value) for name, value in self._attributes(key).items()}

    def copy(self) -> States:
        """Return a copy of all attributes, to which `load` can return in this process."""
        return copy.deepcopy({key: list(self._attributes(key).items()) for key in self._callbacks})

    def load(self, states: States, is_saved: bool = True) -> None:
        """Load a result of `read`, or one of `copy` if ``is_saved`` is false.

        A callback without a saved state is left as it is.
        """
        for key, callback in self._callbacks.items():
            changes = getattr(callback, _CHANGES)
            for name, value in states.get(key, ()):
                if is_saved:
                    changes.names.add(name)
                if name == _STATE_DICT:
                    self._decode(value, callback, key)
                else:
                    current = getattr(callback, name, None)
                    target = changes.arrays.get(name) if value[0] == "array" else current
                    loaded = self._decode(value, target, f"{key}.{name}")
                    if loaded is not current:
                        setattr(callback, name, loaded)

    def _attributes(self, key: str) -> dict[str, Encoded]:
        callback, found = self._callbacks[key], {}
        values = {_STATE_DICT: callback} if _has_state_dict(callback) else vars(callback)
        changes = getattr(callback, _CHANGES, None)
        for name, value in values.items():
            try:
                if name not in _IGNORED and (encoded := self._encode(value)) is not _REFERENCE:
                    # Writing into an array that has been replaced would corrupt its other users.
                    is_initial = changes is None or changes.arrays.get(name) is value
                    in_place = is_initial and type(value) is np.ndarray and value.flags.writeable
                    found[name] = ("array", value) if in_place else encoded
            except (_UnsupportedTypeError, CheckpointError, RecursionError) as error:
                self._warn(key, name, error)
        return found

    def _warn(self, key: str, name: str, error: Exception) -> None:
        if (key, name) not in self._warned and (not is_initialized() or rank() == 0):
            log.warning(
                "the state of callback %s cannot be saved completely: %r will be lost at a restart "
                "(%s). Give the callback state_dict() and load_state_dict()",
                key,
                name,
                error,
            )
        self._warned.add((key, name))

    def _encode(self, x: Any) -> Encoded:
        if isinstance(x, np.memmap):
            return _REFERENCE
        if x is None or type(x) in (bool, int, float, str, bytes):
            return "value", x
        if isinstance(x, np.ndarray | np.generic):
            flatten(x)  # It rejects arrays of objects.
            return "value", x
        if isinstance(x, dict):
            return "dict", [(self._encode(key), self._encode(value)) for key, value in x.items()]
        for kind, base in _SEQUENCES.items():
            if isinstance(x, base):
                return kind, [self._encode(item) for item in x]
        if (variables := self._variables(x)) is not None:
            return ("variables", list(map(_to_array, variables))) if variables else _REFERENCE
        if keras.ops.is_tensor(x):
            return "tensor", _to_array(x)
        if (generator := savable_generator(x)) is not None:
            return "generator", generator.read()
        if _has_state_dict(x):
            flatten(state := x.state_dict())
            return "state_dict", state
        # Keras chooses this comparison in the first epoch, and then also resets `best`.
        if callable(x) and getattr(x, "__name__", "") in ("less", "greater"):
            return "comparison", (x.__name__, isinstance(x, np.ufunc))
        if _is_callback(x):
            known = {id(callback) for callback in self._callbacks.values()}
            if all(id(each) in known for each in filter(_has_state, with_nested([x]))):
                return _REFERENCE
            raise _UnsupportedTypeError(f"it holds a {type(x).__name__} that was created in fit()")
        if _is_reference(x):
            return _REFERENCE
        raise _UnsupportedTypeError(f"it holds a {type(x).__name__}")

    def _variables(self, x: Any) -> list[Any] | None:
        """Return the variables of an object that are not saved with the model, if it has any."""
        if x is self._model or x is self._model.optimizer:
            return []
        tf = sys.modules.get("tensorflow")
        if is_layer(x):
            variables = model_variables(x)
        elif is_optimizer(x):
            variables = optimizer_variables(x)
        elif isinstance(x, keras.metrics.Metric) or (tf is not None and isinstance(x, tf.Module)):
            variables = x.variables
        elif hasattr(x, "assign_add"):
            variables = [x]
        else:
            return None
        known = {id(v) for v in model_variables(self._model)}
        return [v for v in variables if id(v) not in known]

    def _decode(self, encoded: Encoded, current: Any, where: str) -> Any:
        """Return a saved value. Others may refer to ``current``, so it is updated in place."""
        kind, saved = encoded
        if kind == "array" and current is not None and current.shape == saved.shape:
            current[...] = saved
            return current
        if kind in ("value", "array"):
            return copy.copy(saved)
        if kind == "tensor":
            return keras.ops.convert_to_tensor(np.array(saved))
        if kind == "comparison":
            return getattr(
                np if saved[1] else keras.ops, "less" if saved[0] == "less" else "greater"
            )
        if kind == "dict":
            found = current if isinstance(current, dict) else {}
            pairs = [(self._decode(key, None, where), value) for key, value in saved]
            items = {key: self._decode(value, found.get(key), where) for key, value in pairs}
            found.clear()
            found.update(items)
            return found
        if kind in _SEQUENCES:
            return self._decode_sequence(_SEQUENCES[kind], saved, current, where)
        if kind == "variables" and len(variables := self._variables(current) or ()) == len(saved):
            for variable, value in zip(variables, saved, strict=True):
                variable.assign(np.array(value))
        elif kind == "generator" and (generator := savable_generator(current)) is not None:
            generator.write(saved)
        elif kind == "state_dict" and _has_state_dict(current):
            current.load_state_dict(copy.deepcopy(saved))
        elif kind != "reference":
            raise CheckpointError(
                f"the checkpoint has the {kind} of {where}, which does not exist yet or has "
                "changed; create it as in the run that saved it, in __init__ or on_train_begin"
            )
        return current

    def _decode_sequence(
        self, base: Any, saved: Sequence[Encoded], current: Any, where: str
    ) -> Any:
        is_same = isinstance(current, base)
        old = dict(enumerate(current)) if is_same and base is not set else {}
        items = [self._decode(item, old.get(number), where) for number, item in enumerate(saved)]
        if base is tuple or not is_same:
            return current._make(items) if hasattr(current, "_make") else base(items)
        current.clear()
        if base is set:
            current.update(items)
        else:
            current.extend(items)
        return current


def with_nested(callbacks: Iterable[Any]) -> list[Any]:
    """Return the callbacks, followed by those in their attributes, without ``CallbackList``s."""
    found: dict[int, Any] = {}
    seen, pending = set[int](), deque(callbacks)
    while pending:
        if id(x := pending.popleft()) in seen:
            continue
        if isinstance(x, dict | list | tuple):
            pending.extend(x.values() if isinstance(x, dict) else x)
        elif not _is_callback(x):
            continue
        elif any(kind.__name__ == "CallbackList" for kind in type(x).__mro__):
            pending.extend(x.callbacks)
        else:
            found[id(x)] = x
            if _has_state(x) and not _has_state_dict(x):
                pending.extend(value for name, value in vars(x).items() if name not in _IGNORED)
        seen.add(id(x))
    return list(found.values())


def _is_callback(x: Any) -> bool:
    # Keras also accepts callbacks that do not derive from its class.
    return hasattr(type(x), "on_train_begin") and hasattr(type(x), "set_model")


def _has_state(callback: Any) -> bool:
    if _has_state_dict(callback):
        return True
    kinds = type(callback).__mro__
    writes = any(kind.__name__ in _WRITERS and _package(kind) in _FRAMEWORKS for kind in kinds)
    # Our own callbacks derive everything from the position, except for the best value.
    return not writes and (_package(kinds[0]) != "hpc_dl" or hasattr(callback, "best"))


def _has_state_dict(x: Any) -> bool:
    return hasattr(x, "state_dict") and hasattr(x, "load_state_dict")


def _package(definition: Any) -> str:
    return str(getattr(definition, "__module__", "")).partition(".")[0]


def _is_reference(x: Any) -> bool:
    """Return whether an object is a resource, such as a function, dataset, path or log writer."""
    if isinstance(x, Iterator | SimpleNamespace):
        return isinstance(x, io.IOBase)
    kinds = type(x).__mro__
    # Its variables appear during training, so a restarted script would have none to restore.
    if any(kind.__name__ == "ExponentialMovingAverage" for kind in kinds):
        return False
    return _package(kinds[0]) in sys.stdlib_module_names or any(
        _package(kind) in _FRAMEWORKS for kind in kinds
    )


def _to_array(x: Any) -> Any:
    return np.array(host_array(x))


def _digest(value: Encoded) -> bytes:
    structure, arrays, _ = flatten(value)
    digest = xxhash.xxh3_128(ascii(structure).encode())
    for array in map(host_array, arrays.values()):
        digest.update(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data)
    result: bytes = digest.digest()
    return result
