"""Hash the batches of each step, and find the random generators that a loader's dataset holds."""

import functools
import inspect
import random
import sys
import weakref
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import xxhash

from hpc_dl.checkpoint.format.tensors import bytes_of
from hpc_dl.checkpoint.format.tree import flatten
from hpc_dl.checkpoint.parts.generators import savable_generator
from hpc_dl.checkpoint.rehearsal.records import Data
from hpc_dl.checkpoint.saving.snapshot import host_array
from hpc_dl.training.loaded_batches import NotedBatch

#: A script that only saves has a whole epoch of batches in one step.
_MOST_BATCHES = 256
#: The limits of the search for generators. Longer containers hold samples, not transforms.
_MOST_OBJECTS = 10_000
_LONGEST_CONTAINER = 100


class BatchLog:
    """Collects what a rank reads between two steps."""

    def __init__(self) -> None:
        self._loaded = deque[str](maxlen=_MOST_BATCHES)
        self._trained = deque[str](maxlen=_MOST_BATCHES)
        self._generators = weakref.WeakKeyDictionary[object, dict[int, str]]()
        self._used_generators: dict[int, str] = {}
        self._has_workers = False

    def add(self, digest: str) -> None:
        """Add a batch that a trainer trains on. Its loader's batches are then not compared."""
        self._trained.append(digest)

    def add_loaded(self, iterator: Any, batch: object) -> None:
        """Add a batch from the iterator of a torch ``DataLoader``."""
        if not sys.modules["torch"].is_grad_enabled():  # Evaluation may use any order.
            return
        self._loaded.append(digest_of(batch.batch if isinstance(batch, NotedBatch) else batch))
        if iterator not in self._generators:
            sources = [getattr(iterator, name, None) for name in ("_dataset", "_collate_fn")]
            self._generators[iterator] = private_generators(sources)
        self._used_generators |= self._generators[iterator]
        self._has_workers |= bool(getattr(iterator, "_num_workers", 0))

    def end_step(self, tracked: list[object]) -> Data:
        """Return what the step has read, given the tracked objects."""
        # Workers draw from their own copies of a generator, so tracking it does not help.
        saved = set() if self._has_workers else set(map(id, tracked))
        names = {name for key, name in self._used_generators.items() if key not in saved}
        loader = getattr(sys.modules.get("torch.utils.data"), "DataLoader", ())
        is_seeded = any(isinstance(x, loader) and hasattr(x, "epochs") for x in tracked)
        digests = list(self._trained or self._loaded)
        self._loaded.clear()
        self._trained.clear()
        return Data(digests if all(digests) else [], self._has_workers, sorted(names), is_seeded)


def digest_of(batch: object) -> str:
    """Return the hash of a batch, or an empty string if it holds objects that cannot be read."""
    try:
        flat = flatten(_plain(batch))
        digest = xxhash.xxh3_64(ascii(flat.structure).encode())
        for tensor in flat.tensors.values():
            digest.update(bytes_of(host_array(tensor).reshape(-1)))
    except Exception:  # A batch may be any object, and looking at it must not fail the script.
        return ""
    return str(digest.hexdigest())


def _plain(batch: object) -> object:
    if isinstance(batch, Mapping):
        return {str(key): _plain(batch[key]) for key in sorted(batch, key=str)}
    if isinstance(batch, list | tuple):
        return [_plain(x) for x in batch]
    return batch


def private_generators(sources: list[object]) -> dict[int, str]:
    """Return the names of the generators that objects refer to, by ID, except the global ones."""
    shared = vars(random)["_inst"], np.random.mtrand._rand, sys.modules["torch"].default_generator
    seen: dict[int, object] = {id(x): x for x in shared}
    queue = deque(("", x) for x in sources)
    found = {}
    while queue and len(seen) < _MOST_OBJECTS:
        name, thing = queue.popleft()
        if id(thing) in seen:
            continue
        seen[id(thing)] = thing
        with suppress(Exception):  # A proxy or an empty closure cell may raise anything.
            if savable_generator(thing) is None:
                queue.extend(_references(name, thing))
            else:
                found[id(thing)] = name
    return found


def _references(name: str, thing: object) -> Iterator[tuple[str, object]]:
    """Yield the objects that a dataset or transform can reach in one step, with their names."""
    if isinstance(thing, dict | list | tuple):
        if len(thing) <= _LONGEST_CONTAINER:
            items = thing.values() if isinstance(thing, dict) else thing
            yield from ((name, x) for x in items)
    elif isinstance(thing, functools.partial):
        yield from [(name, thing.func), (name, thing.args), *thing.keywords.items()]
    elif inspect.ismethod(thing):
        yield from [(name, thing.__self__), (name, thing.__func__)]
    elif inspect.isfunction(thing):
        if not thing.__module__.startswith(("torch.", "hpc_dl.")):
            variables = inspect.getclosurevars(thing)
            yield from [*variables.nonlocals.items(), *variables.globals.items()]
    elif not (inspect.ismodule(thing) or inspect.isclass(thing)):
        kind = type(thing)
        for method in ("__getitem__", "__iter__", "__call__", "forward"):
            if inspect.isfunction(function := getattr(kind, method, None)):
                yield name, function
        yield from ((f"{kind.__name__}.{key}", x) for key, x in vars(thing).items())
