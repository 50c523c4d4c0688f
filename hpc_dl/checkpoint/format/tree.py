"""Flatten a nested state into JSON and tensors by path, and back. Unlike pickle, this runs no code.

Values that JSON has are stored as they are. All others are objects with one key, their type::

    {"lr": 0.1, "betas": (0.9, nan), 0: tensor}
    {"dict": [["lr", 0.1], ["betas", {"tuple": [0.9, {"float": "000000000000f87f"}]}],
              [0, {"torch": "0"}]]}

A second key, ``as``, refines the type: a dict may be a ``Counter``, or a tensor transposed.
"""

import base64
import json
import math
import struct
import sys
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol, TypeGuard

import numpy as np

from hpc_dl.checkpoint.format.containers import Code, build_container, describe_container
from hpc_dl.checkpoint.format.layouts import (
    TensorComponents,
    is_one_array,
    strides_of,
    take_apart,
    with_strides,
)
from hpc_dl.checkpoint.format.tensors import MALFORMED, Array, is_ml_dtype, type_name, type_of
from hpc_dl.core.arrays import TensorShard, torch_view
from hpc_dl.core.arrays.convert import is_keras_variable
from hpc_dl.errors import CheckpointError

type Json = Any

#: The key of the per-rank entries in a state, such as RNG states and residuals.
OF_RANK = "of rank"
#: The key of the process's RNG states.
GENERATORS = "generators"
#: The key of the gradients that await an update. Most checkpoints have none.
GRADIENTS = "pending gradients"
#: The only key in the state of a script's own values, such as a dict with the best loss.
VALUES = "plain values"
#: The key of a node that refines its type.
AS = "as"
#: The first item under `AS` if a dict holds the components of one tensor.
TENSOR = "tensor"
#: The types of torch whose instances are attributes of that module, such as ``torch.strided``.
_CONSTANTS = ("layout", "memory_format", "qscheme")
#: The largest integer that every JSON parser reads exactly; larger ones are written in hex.
_EXACT = 2**53


class ShardPosition(NamedTuple):
    """The position of a rank's shard in the full tensor."""

    offsets: tuple[int, ...]
    shape: tuple[int, ...]
    """The shape of the full tensor."""


class Flat(NamedTuple):
    """A flattened state.

    Attributes:
        structure: Everything except the tensors, as JSON.
        tensors: The tensors by path, such as ``model/layers.0.weight``.
        places: The positions of the tensors that are shards.
    """

    structure: Json
    tensors: dict[str, Any]
    places: Mapping[str, ShardPosition] = MappingProxyType({})


def flatten(state: Any) -> Flat:
    """Split a nested state into its structure and its tensors.

    Args:
        state: Standard containers of values for which `is_scalar` is true, NumPy arrays, torch
            and TensorFlow tensors, Keras variables, and shards as ``TensorShard``.

    Returns:
        The tensors themselves, not copies. One that occurs several times has one path.

    Raises:
        CheckpointError: The state holds something else; the error names its path.
    """
    flattening = _Flattening()
    try:
        structure = flattening.node(state, "")
        return Flat(structure, flattening.tensors, flattening.places)
    except RecursionError:
        raise CheckpointError("the state contains itself; it must be a tree") from None


class _Flattening:
    """The state of one call of `flatten`."""

    def __init__(self) -> None:
        self.tensors: dict[str, Any] = {}
        self.places: dict[str, ShardPosition] = {}
        self._paths: dict[Any, str] = {}
        self._torch_tensor = getattr(sys.modules.get("torch"), "Tensor", ())

    def node(self, x: Any, path: str) -> Json:
        kind = type(x)
        if x is None or kind is bool or kind is str:
            return x
        if kind is int:
            return x if abs(x) <= _EXACT else {"int": hex(x)}
        if kind is float:
            return x if math.isfinite(x) else {"float": struct.pack("<d", x).hex()}
        if kind is list:
            return [self.node(item, f"{path}/{i}") for i, item in enumerate(x)]
        if kind is dict:
            return {"dict": self._items(x, path)}
        if isinstance(x, self._torch_tensor) and is_one_array(x):
            if x.is_conj() or x.is_neg():
                x = x.resolve_conj().resolve_neg()
            return self._strided(x, "torch", path)
        if kind is bytes:
            return {"bytes": base64.b64encode(x).decode()}
        if isinstance(x, np.generic) and not x.dtype.hasobject:
            return {"scalar": [type_name(x.dtype), x.tobytes().hex()]}
        if kind is bytearray:
            return {"bytearray": base64.b64encode(x).decode()}
        if kind is complex:
            return {"complex": self.node([x.real, x.imag], path)}
        if kind is range or kind is slice:
            return {kind.__name__: [self._key(n, path) for n in (x.start, x.stop, x.step)]}
        if kind is set or kind is frozenset:
            # The order of iteration differs between processes, which compare their structures.
            return {kind.__name__: sorted((self._key(item, path) for item in x), key=json.dumps)}
        if kind is Code:
            return {"code": x.name}
        if isinstance(x, TensorShard):
            place = _place_of(x, path)
            is_whole = place.shape == tuple(x.values.shape)
            return self._tensor(
                x.values, _kind_of(x.values, path), path, None if is_whole else place
            )
        if isinstance(x, list | tuple | deque):
            items = [self.node(item, f"{path}/{i}") for i, item in enumerate(x)]
            if isinstance(x, list):
                return items
            node = {"size" if _is_torch(x, "Size") else "tuple": items}
            return _refined(node, describe_container(x))
        if isinstance(x, Mapping):
            return _refined({"dict": self._items(x, path)}, describe_container(x))
        if _is_torch(x, "Tensor"):
            if (found := take_apart(x)) is not None:
                return _refined(self.node(found[1], path), [TENSOR, *found[0]])
        elif isinstance(x, np.ndarray):
            return self._strided(x, _kind_of(x, path), path)
        elif isinstance(x, np.dtype) and not x.hasobject and x.fields is None:
            return {"numpy dtype": type_name(x)}
        for name in ("dtype", "device", *_CONSTANTS):
            if _is_torch(x, name):
                return {name: str(x).removeprefix("torch.")}
        return self._strided(x, _kind_of(x, path), path)

    def _items(self, x: Mapping[Any, Any], path: str) -> list[Json]:
        items = []
        for key in x:
            inner = f"{path}/{key}"
            items.append(
                [key if type(key) is str else self._key(key, inner), self.node(x[key], inner)]
            )
        return items

    def _key(self, key: Any, path: str) -> Json:
        if type(key) is int:
            return self.node(key, path)
        node = None if isinstance(key, Mapping | list) else self.node(key, path)
        # A restored tensor is another object, so no lookup would find it.
        if key is not None and (node is None or any(tensor_paths(node))):
            raise _unsupported(path, key, "a key or a set")
        return node

    def _strided(self, x: Any, kind: str, path: str) -> Json:
        node = self._tensor(x, kind, path)
        if (strides := strides_of(x)) is not None:
            node[AS] = ["strides", *strides]
        return node

    def _tensor(self, x: Any, kind: str, path: str, place: ShardPosition | None = None) -> Json:
        memory = _memory_key(x, kind), place
        if (known := self._paths.get(memory)) is not None:
            return {kind: known}
        path = path.removeprefix("/")
        # Tensor names must be valid UTF-8 and unique, even for keys such as 1 and "1".
        if not path.isascii():
            path = path.encode(errors="replace").decode()
        while path in self.tensors:
            path += "'"
        self.tensors[path] = x
        self._paths[memory] = path
        if place is not None:
            self.places[path] = place
        return {kind: path}


def _refined(node: Json, description: list[Any] | None) -> Json:
    return node if description is None else {**node, AS: description}


def content_of(node: dict[str, Json]) -> tuple[str, Json]:
    """Return the type and the value of a node that is a JSON object."""
    ((kind, value),) = [x for x in node.items() if x[0] != AS] if AS in node else node.items()
    return kind, value


def parse_structure(text: str, ranks: int = 0) -> Json:
    """Parse the JSON of a structure, and check what `tensor_paths` relies on.

    Args:
        ranks: The world size, if a tensor may be given as a path and a rank.

    Raises:
        ValueError: It is malformed.
    """

    def checked(node: dict[str, Json]) -> Json:
        kind, value = content_of(node)
        if kind == "dict":
            is_valid = type(value) is list and all(type(x) is list and len(x) == 2 for x in value)
        elif kind in ("array", "torch") and type(value) is not str:
            match value:
                case [str(), int(rank)]:
                    is_valid = 0 <= rank < ranks
                case _:
                    is_valid = False
        else:
            is_valid = True
        if not is_valid:
            raise ValueError(f"a node of type {kind} is malformed")
        return node

    return json.loads(text, object_hook=checked)


def is_scalar(x: Any) -> bool:
    """Return whether `flatten` accepts a value as one without tensors, such as a number or set."""
    builtin = (bool, int, float, complex, str, bytes, bytearray, range, slice, set, frozenset)
    if x is None or type(x) in builtin or isinstance(x, np.generic | np.dtype):
        return True
    return any(_is_torch(x, name) for name in ("dtype", "device", *_CONSTANTS))


def _unsupported(path: str, x: object, role: str) -> CheckpointError:
    return CheckpointError(
        f"{path.strip('/') or 'the state'} is of type {type(x).__name__}, which {role} cannot "
        "hold; use numbers, strings, bytes, None, tensors with values, or standard containers of "
        "them, with numbers, strings or tuples as keys"
    )


def _place_of(shard: TensorShard, path: str) -> ShardPosition:
    place = ShardPosition(*(tuple(map(int, numbers)) for numbers in shard[1:]))
    own = tuple(map(int, shard.values.shape))
    if not (len(own) == len(place.offsets) == len(place.shape)) or any(
        not 0 <= first <= first + length <= whole
        for first, length, whole in zip(place.offsets, own, place.shape, strict=True)
    ):
        raise CheckpointError(
            f"{path.strip('/')}: a shard of shape {list(own)} at offsets {list(place.offsets)} "
            f"does not fit in a tensor of shape {list(place.shape)}; pass the shard's offsets and "
            "the shape of the full tensor"
        )
    return place


def _is_torch(x: object, name: str) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(x, getattr(torch, name))


def _kind_of(x: Any, path: str) -> str:
    """Return the result of `_is_tensor`, or raise an error for another object."""
    kind = _is_tensor(x)
    if not kind:
        raise _unsupported(path, x, "a state")
    return kind


def _is_tensor(x: Any) -> str:
    """Return the kind as which a tensor is restored, "torch" or "array"; "" for other objects."""
    if _is_torch(x, "Tensor"):
        dense = x.layout is sys.modules["torch"].strided and not hasattr(x, "__tensor_flatten__")
        stored = dense and not (x.is_meta or x.is_quantized or x.is_nested)
        return "torch" if stored else ""
    if isinstance(x, np.ndarray):
        return "" if x.dtype.hasobject or x.dtype.fields is not None else "array"
    tf = sys.modules.get("tensorflow")
    if tf is not None and isinstance(x, tf.Tensor | tf.Variable):
        return "" if np.dtype(x.dtype.as_numpy_dtype).hasobject else "array"
    return "array" if is_keras_variable(x) else ""


def _memory_key(x: Any, kind: str) -> Any:
    """Return a key that is equal for two tensors if they are identical views of the same memory."""
    if kind == "torch" and x.numel() and (address := x.data_ptr()):
        return (x.device, address, x.dtype, x.shape, x.stride(), x.is_conj(), x.is_neg())
    if isinstance(x, np.ndarray) and x.size:
        return (x.ctypes.data, x.dtype, x.shape, x.strides)
    return id(x)


def tensor_paths(
    structure: Json, place: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield (keys, path) for each tensor in a structure, including tensors that share memory."""
    if isinstance(structure, list):
        for number, item in enumerate(structure):
            yield from tensor_paths(item, (*place, str(number)))
    elif isinstance(structure, dict):
        kind, value = content_of(structure)
        if kind == "dict":
            for key, item in value:
                yield from tensor_paths(item, (*place, str(key)))
        elif kind == "tuple":
            yield from tensor_paths(value, place)
        elif kind in ("array", "torch"):
            yield place, value


def unflatten(
    structure: Json,
    tensors: Mapping[Any, Any],
    places: Mapping[str, ShardPosition] = MappingProxyType({}),
    what: str = "the state",
) -> Any:
    """Rebuild a nested state: the inverse of `flatten`.

    Args:
        structure: From `flatten`.
        tensors: NumPy arrays by path; they are not copied. A `LazyTensor` stays one.
        places: The positions of the arrays that are shards.
        what: The name of the state in error messages.

    Returns:
        The state; torch's tensors on the CPU, those of TensorFlow and Keras as NumPy arrays.

    Raises:
        CheckpointError: A tensor is missing, or the structure is not from `flatten`.
    """
    made: dict[Any, Any] = {}  # a tensor that occurs several times is made once

    def tensor(path: Any, kind: str, strides: tuple[int, ...] | None = None) -> Any:
        path = tuple(path) if isinstance(path, list) else path
        if path not in made:
            found = tensors[path]
            if _is_lazy(found):
                made[path] = found.of_kind(kind, strides)
            else:
                made[path] = tensor_of(kind, found, strides)
            if path in places:
                made[path] = TensorShard(made[path], *places[path])
        return made[path]

    def build(node: Json) -> Any:
        if not isinstance(node, dict):
            return list(map(build, node)) if isinstance(node, list) else node
        kind, value = content_of(node)
        match node.get(AS):
            case None:
                return build_plain(kind, value)
            case ["strides", *strides] if kind in ("array", "torch"):
                return tensor(value, kind, tuple(strides))
            case [first, *description] if first == TENSOR:
                _torch()
                parts = TensorComponents(description, build_plain(kind, value))
                is_lazy = any(map(_is_lazy, parts.components.values()))
                return parts if is_lazy else parts.assemble()
        return build_container(node[AS], build_plain(kind, value))

    def build_plain(kind: str, value: Json) -> Any:
        match kind, value:
            case "dict", items:
                return {build(key): build(value) for key, value in items}
            case "array" | "torch", path:
                return tensor(path, kind)
            case "tuple", items:
                return tuple(build(items))
            case "int", text:
                return int(text, 16)
            case "float", text:
                return struct.unpack("<d", bytes.fromhex(text))[0]
            case "bytes", text:
                return base64.b64decode(text, validate=True)
            case "scalar", (name, text):
                return np.ndarray((), type_of(name), bytes.fromhex(text))[()]
            case "size", items:
                return _torch().Size(items)
            case "dtype", name:
                return torch_type(name)
            case "device", name:
                return _torch().device(name)
            case _, name if kind in _CONSTANTS and _is_torch(vars(_torch()).get(name), kind):
                return getattr(_torch(), name)
            case "numpy dtype", name:
                return type_of(name)
            case "bytearray", text:
                return bytearray(base64.b64decode(text, validate=True))
            case "complex" | "range" | "slice", items:
                return {"complex": complex, "range": range, "slice": slice}[kind](*build(items))
            case "set", items:
                return set(build(items))
            case "frozenset", items:
                return frozenset(build(items))
            case "code", name:
                return Code(name)
        raise ValueError(f"{kind} {value} is unknown")

    try:
        return build(structure)
    except (*MALFORMED, RuntimeError, struct.error) as error:
        raise CheckpointError(f"{what} cannot be rebuilt: {error!r}") from error
    finally:
        made.clear()  # The functions above refer to each other, so they outlive this call.


class LazyTensor(Protocol):
    """A tensor that is not read yet."""

    def of_kind(self, kind: str, strides: tuple[int, ...] | None = None) -> Any:
        """Return this tensor, to be restored as ``kind``, "array" or "torch", with strides."""


def _is_lazy(x: object) -> TypeGuard[LazyTensor]:
    return hasattr(x, "of_kind")  # `isinstance` with a protocol takes a hundred times as long.


def tensor_of(kind: str, array: Array, strides: Sequence[int] | None = None) -> Any:
    """Return an array as a tensor of the kind that was saved, "torch" or "array"."""
    tensor = _torch_tensor(array) if kind == "torch" else np.asarray(array)
    return tensor if strides is None else with_strides(tensor, strides)


def _torch() -> Any:
    if "torch" not in sys.modules:
        raise CheckpointError(
            "the checkpoint contains torch tensors; import torch before restoring it"
        )
    return sys.modules["torch"]


def torch_type(dtype: Any) -> Any:
    """Return the torch dtype for a name, or for a dtype of NumPy or ml_dtypes."""
    torch, name = _torch(), str(dtype).removeprefix("torch.")
    found = getattr(torch, name)
    if not isinstance(found, torch.dtype):
        raise ValueError(f"torch.{name} is not a dtype")
    return found


def _torch_tensor(array: Array) -> Any:
    """View an array as a torch tensor; torch and ml_dtypes use the same dtype names."""
    _torch()
    if not is_ml_dtype(array.dtype):
        return torch_view(array)
    bits = array.view(f"i{array.dtype.itemsize}")
    return torch_view(bits).view(torch_type(array.dtype.name))
