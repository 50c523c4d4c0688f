"""Find the training state inside a module's or callback's helper objects, to warn when it is lost.

It is not restored: only an object's own code knows which of its attributes belong together.
"""

import random
import sys
import zlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from hpc_dl.checkpoint.format.tree import flatten
from hpc_dl.checkpoint.parts.generators import savable_generator

LIBRARIES = ("lightning", "pytorch_lightning", "hpc_dl")
#: The search follows this many references, and visits this many items at each end of a container.
_DEPTH = 12
_ITEMS = 500
#: The search visits at most this many values.
_VALUES = 200_000
#: A CRC covers at most this many evenly spaced elements of a tensor, and of an array.
_SAMPLED_ELEMENTS, _SAMPLED_IN_ARRAYS = 2**16, 2**22
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32}
_CONTAINERS = (list, tuple, deque, dict)
_GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_MODULE_TABLES = ("_parameters", "_buffers", "_modules")
_MODULE_INTERNALS = frozenset(vars(torch.nn.Module()))


def checksums(roots: Mapping[str, Any], skipped: Iterable[Any]) -> dict[str, int]:
    """Return checksums of the state that some values refer to, by path.

    This covers tensors, arrays and random number generators, and the public numbers and container
    lengths in objects of the script's own classes.

    Args:
        roots: The values by name.
        skipped: Objects that are saved in another way.
    """
    found, seen = {}, {id(x) for x in skipped}
    queue, budget = deque((path, x, 0) for path, x in roots.items()), _VALUES
    while queue:
        path, value, depth = queue.popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))
        kind, children = type(value), []  # ``isinstance`` fails on a dead ``weakref.proxy``.
        if issubclass(kind, torch.Tensor | np.ndarray) or kind in _GENERATORS:
            found[path] = _checksum(value)
        elif issubclass(kind, _CONTAINERS):
            children = [(f"{path}[{key!r}]", x) for key, x in _items(value)]
        elif _is_helper(kind):
            for name, x in _attributes(value):
                children.append((f"{path}.{name}", x))
                if _is_of_script(kind) and not name.startswith("_"):
                    if type(x) in (bool, int, float):
                        found[f"{path}.{name}"] = _crc(x)
                    elif issubclass(type(x), (*_CONTAINERS, set)):
                        found[f"len({path}.{name})"] = len(x)
        for name, x in children if depth < _DEPTH else ():
            if budget and type(x) not in (type(None), bool, int, float, str):
                budget -= 1
                queue.append((name, x, depth + 1))
    return found


def _items(container: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the first and last items. Keys other than strings may differ between processes."""
    is_dict = isinstance(container, dict)
    items = list(dict.items(container) if is_dict else container)
    for index in (*islice(range(len(items)), _ITEMS), *range(_ITEMS, len(items))[-_ITEMS:]):
        key, x = items[index] if is_dict else (index, items[index])
        yield key if type(key) is str else index, x


def _package(kind: type) -> str:
    return str(kind.__module__).partition(".")[0]


def _is_helper(kind: type) -> bool:
    """Return whether to search an object. Trainers, optimizers and datasets are saved elsewhere."""
    if issubclass(kind, torch.nn.Module | SimpleNamespace):
        return True
    if _package(kind) in sys.stdlib_module_names or issubclass(kind, type):
        return False
    return not any(_package(base) in ("torch", *LIBRARIES) for base in kind.__mro__)


def _is_of_script(kind: type) -> bool:
    file = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
    return "site-packages" not in file and "dist-packages" not in file


def _attributes(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield an object's attributes without running its ``__getattr__``."""
    slots = (vars(base).get("__slots__", ()) for base in type(value).__mro__)
    names = [name for names in slots for name in ([names] if isinstance(names, str) else names)]
    found: dict[Any, Any] = {}
    for name in ("__dict__", *names):
        try:
            x = object.__getattribute__(value, name)
        except AttributeError:
            continue
        found |= x if name == "__dict__" else {name: x}
    if isinstance(value, torch.nn.Module):
        tables = [found.get(name, {}) for name in _MODULE_TABLES]
        found = {name: x for name, x in found.items() if name not in _MODULE_INTERNALS}
        found |= {name: x for table in tables for name, x in table.items()}
    return ((str(name), x) for name, x in found.items())


def _checksum(value: Any) -> int:
    if isinstance(value, torch.Tensor):
        return tensor_checksum(value) if is_dense(value) else 0
    if isinstance(value, np.ndarray):
        if value.dtype.kind not in "biufc" or isinstance(value, np.memmap):
            return 0
        stride = (value.size // _SAMPLED_IN_ARRAYS + 1) | 1
        return zlib.crc32(np.asarray(value).flat[::stride].tobytes())
    generator = savable_generator(value)
    assert generator is not None
    structure, arrays, _ = flatten(generator.read())
    return _crc((structure, [_checksum(x) for x in arrays.values()]))


def _crc(value: Any) -> int:
    return zlib.crc32(ascii(value).encode())


def is_dense(x: Any) -> bool:
    """Return whether a value is an ordinary tensor or parameter with values in strided memory."""
    is_plain = type(x) in (torch.Tensor, torch.nn.Parameter) and x.layout is torch.strided
    return is_plain and not (x.is_meta or x.is_quantized or x.is_nested)


def tensor_checksum(x: torch.Tensor) -> int:
    """Return a checksum of a dense tensor, without copying a large one to the host.

    The version counter would miss writes through ``.data``, and count those that change nothing.
    """
    flat, total = x.detach().resolve_conj().resolve_neg().reshape(-1), 0
    if len(flat) > _SAMPLED_ELEMENTS:  # The sum finds sparse updates, and the sample permutations.
        words = flat.contiguous().view(_INTEGERS.get(flat.element_size(), torch.int64))
        total = int(words.sum(dtype=words.dtype))
        flat = flat[:: (len(flat) // _SAMPLED_ELEMENTS + 1) | 1]
    host = torch.empty(flat.shape, dtype=flat.dtype, device="cpu").copy_(flat)
    sample = zlib.crc32(host.view(torch.uint8).numpy().data) if len(host) else 0
    return _crc((tuple(x.shape), x.dtype, total, sample))
