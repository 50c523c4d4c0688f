"""Collective reading of a large job's checkpoint: each shard file is opened by one rank.

Replicated tensors are spread over the files of all their holders, so ranks that read for themselves
would open O(n²) files. Instead, each rank declares the boxes that it is going to load, and
`prefetch` requests their bytes from the ranks that have the files open. The declaration is only a
hint: a box that was not declared is read from the file system.

After a change of the world size, objects receive the per-rank states of all former ranks. Equal
states are sent once, and error-feedback residuals are averaged while they are read.
"""

import base64
import functools
import json
import logging
import math
import operator
import resource
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, NamedTuple, TypeVar

import numpy as np
import xxhash

from hpc_dl.checkpoint.format.containers import map_values
from hpc_dl.checkpoint.format.reader import (
    CheckpointFiles,
    PendingRead,
    WantedBox,
    full_boxes,
    restored,
)
from hpc_dl.checkpoint.format.shards import OWN, SMALL, read_structure
from hpc_dl.checkpoint.format.tensors import Array, bytes_of, type_name, type_of
from hpc_dl.checkpoint.format.tree import (
    GENERATORS,
    OF_RANK,
    Json,
    tensor_of,
    tensor_paths,
    unflatten,
)
from hpc_dl.checkpoint.ranks.coordination import Ranks, Request
from hpc_dl.errors import CheckpointError

log = logging.getLogger("hpc_dl.checkpoint")

#: A rank requests at most this many bytes per round, and about a sixteenth of what it loads.
WINDOW = 32 << 20
#: The entries of a compression state of which `hpc_dl.reduce.reshard` needs only the mean.
_AVERAGED = ("/residual", "/momentum", "/server")
#: Identifies the shards that residuals belong to; only those with equal digests are averaged.
_DIGEST = "/digest"
#: Gradients of an unfinished accumulation, which the optimizer combines itself.
_ACCUMULATED = "/passes/"

T = TypeVar("T")


def _all_boxes(state: Any, union: Any, is_own: bool) -> Iterable[WantedBox]:
    return full_boxes({key: value for key, value in state.items() if key != OF_RANK})


class Needs(NamedTuple):
    """Describes what the objects on this rank are going to load."""

    boxes: Callable[[Any, Any, bool], Iterable[WantedBox]] = _all_boxes
    """Predicts the reads, given the saved state, the union, and whether the world size is equal."""
    averaged: Mapping[str, Callable[[Any], Any]] = MappingProxyType({})
    """The objects that need only the mean of the former ranks' residuals, and the first rank's copy
    of other tensors. Each path maps to a function that selects the entries for this rank."""


def assign_shards(files: CheckpointFiles, ranks: Ranks) -> range:
    """Return the shards that this rank reads, and let them all stay open if the limit allows."""
    mine = range(ranks.rank, files.manifest.size, ranks.size)
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    files.max_open = max(files.max_open, min(len(mine) + 2, limit // 4))
    return mine


def read_together(
    what: str, files: CheckpointFiles, ranks: Ranks, needs: Callable[[], Needs]
) -> tuple[Any, Any, list[Any] | None]:
    """Read what the ranks need of a checkpoint. Collective: every rank must call it.

    Returns:
        This rank's state, or rank 0's if the world size has changed; the union of all ranks'
        entries; and the per-rank states of all former ranks if the world size has changed.

    Raises:
        CheckpointError: A file cannot be read. Raised on every rank.
    """
    is_own = files.manifest.size == ranks.size

    def run(call: Callable[[], T]) -> T:
        results: list[T] = []
        ranks.run_and_reduce(what, lambda: results.append(call()))
        return results[0]

    def describe_union(_: object) -> list[Any]:
        keys = (key for _, key in tensor_paths(files.manifest.union) if isinstance(key, list))
        return [(path, rank, *_header(files, rank, path)) for path, rank in keys]

    for path, rank, dtype, shape in ranks.run_and_reduce(what, lambda: None, finish=describe_union):
        files.headers[path, rank] = type_of(dtype), tuple(shape)
    owner = ranks.rank if is_own else 0
    wanted, state, union = run(lambda: (needs(), files.state(owner), files.union()))
    boxes: list[WantedBox] = []
    try:
        boxes += wanted.boxes(state, union, is_own)
    except Exception as error:  # If the state does not fit, loading it explains why.
        report = log.info if ranks.rank == 0 else log.debug
        report("%s: not all tensors can be prefetched: %s", what, error)
    if is_own:
        prefetch(what, files, ranks, [*boxes, *full_boxes(state.get(OF_RANK))])
        return state, union, None
    former = _FormerRanks(files, ranks, wanted.averaged)
    entries = ranks.run_and_reduce(what, former.describe, _merge_entries)
    boxes += run(lambda: former.select(entries))
    former.average_residuals(what)
    prefetch(what, files, ranks, boxes)
    return state, union, run(former.states)


def _header(files: CheckpointFiles, rank: int, path: str) -> tuple[str, tuple[int, ...]]:
    location = files.file(rank).location(OWN + path)
    return type_name(location.dtype), location.shape


# --- boxes of tensors -----------------------------------------------------------------


def prefetch(what: str, files: CheckpointFiles, ranks: Ranks, boxes: Iterable[WantedBox]) -> None:
    """Read ``boxes`` into ``files.prefetched``. Collective: every rank must call it.

    Raises:
        CheckpointError: A file cannot be read. Raised on every rank.
    """
    if ranks.size == 1:
        return
    targets: list[tuple[WantedBox, Array]] = []
    errors: list[CheckpointError] = []

    def allocate() -> int:
        for box in boxes:
            expected = files.prefetched.setdefault(box.key, [])
            expected.append(expected[0] if expected else box.tensor.allocate(box.shape))
            if len(expected) == 1:
                targets.append((box, expected[0]))
        # Replicas request the same bytes in the same round, so they are read once. Ranks with other
        # shards use another order, so that they do not all turn to the same file at once.
        targets.sort(key=lambda x: (x[0].shape != x[0].tensor.shape, _digest(x[0].key)))
        return sum(array.nbytes for _, array in targets)

    def serve(request: Request) -> Array:
        _, file, name, begin, nbytes = request
        data = np.zeros(nbytes, np.uint8)
        try:
            files.file(file).read_elements(name, begin, data)
        except CheckpointError as error:  # The other ranks are waiting for the reply.
            errors.append(error)
        return data

    def next_round() -> bool:
        if errors:
            raise errors[0]
        batch[:] = next(batches, ())
        return bool(batch)

    largest = ranks.run_and_reduce(what, allocate, max)
    reads = (read for box, array in targets for read in box.tensor.plan_reads(box.offsets, array))
    batches, batch = _batches(reads, min(WINDOW, max(largest // 16, SMALL))), list[PendingRead]()
    while ranks.run_and_reduce(what, next_round, operator.or_):
        requests = [(r.file % ranks.size, r.file, r.name, r.first, len(r.target)) for r in batch]
        replies = ranks.fetch(requests, serve)
        for read, request in zip(batch, requests, strict=True):
            read.target[:] = replies[request]
            read.then()
        replies.clear()


def _batches(reads: Iterable[PendingRead], window: int) -> Iterator[list[PendingRead]]:
    """Convert reads of elements to reads of bytes, in batches of about ``window`` bytes."""
    batch: list[PendingRead] = []
    used = 0
    for file, name, first, target, then in reads:
        data, begin = target.view(np.uint8), first * target.itemsize
        for start in range(0, len(data), window):
            read = PendingRead(file, name, begin + start, data[start : start + window])
            if batch and used + len(read.target) > window:
                yield batch
                batch = []
                used = 0
            batch.append(read if start + window < len(data) else read._replace(then=then))
            used += len(read.target)
    if batch:
        yield batch


def _digest(value: Json) -> str:
    return str(xxhash.xxh3_128_hexdigest(json.dumps(value).encode()))


# --- per-rank states after a change of the world size -----------------------------------


@dataclass(eq=False)
class _Residual:
    """A placeholder for the mean of a residual over the former ranks that have it."""

    path: str
    shape: tuple[int, ...]
    holders: list[int]
    kind: str = "array"
    mean: Any = None

    def of_kind(self, kind: str, strides: tuple[int, ...] | None = None) -> "_Residual":
        self.kind = kind
        return self


class _FormerRanks:
    """Rebuilds the per-rank states of all former ranks; equal states share their objects.

    Call `describe`, `select`, `average_residuals` and `states`, in this order.
    """

    def __init__(
        self, files: CheckpointFiles, ranks: Ranks, averaged: Mapping[str, Callable[[Any], Any]]
    ):
        self._files = files
        self._ranks = ranks
        self._averaged = averaged
        self._mine = assign_shards(files, ranks)
        self._residuals: dict[str, _Residual] = {}
        self._first_holders: dict[str, int] = {}
        self._entries: list[tuple[list[str], Any, Sequence[int]]] = []
        """The keys that lead to an entry, its value, and the former ranks that have it."""

    def describe(self) -> dict[str, list[int]]:
        """Map the JSON of each distinct entry in this rank's files to the ranks that have it."""
        found: dict[str, list[int]] = {}
        for rank in self._mine:
            for keys, node in self._split([], self._rank_node(rank)):
                if keys == [GENERATORS]:
                    text = json.dumps([keys, self._generator_digests(rank, node), {}])
                else:
                    is_averaged = "/".join(keys) in self._averaged
                    text = json.dumps([keys, node, self._describe_tensors(rank, node, is_averaged)])
                found.setdefault(text, []).append(rank)
        return found

    def _rank_node(self, rank: int) -> Json:
        structure = read_structure(self._files.file(rank))
        return next((node for key, node in _items(structure) if key == OF_RANK), None)

    def _split(self, keys: list[str], node: Json) -> Iterator[tuple[list[str], Json]]:
        """Yield each object's entry, and separately those of the averaging objects inside it."""
        for key, inner in _items(node):
            below = "/".join([*keys, key, ""])
            if _items(inner) and any(name.startswith(below) for name in self._averaged):
                yield from self._split([*keys, key], inner)
            else:
                yield [*keys, key], inner

    def _describe_tensors(
        self, rank: int, node: Json, is_averaged: bool = False, limit: float = SMALL
    ) -> dict[str, Any]:
        """Return how to obtain each per-rank tensor: the method, dtype, shape and an argument."""
        file, found = self._files.file(rank), dict[str, Any]()
        paths = [path for _, path in tensor_paths(node) if OWN + path in file.locations]
        group = [
            file.read(OWN + p).tobytes().hex() for p in paths if is_averaged and p.endswith(_DIGEST)
        ]
        for path in paths:
            header = _header(self._files, rank, path)
            if is_averaged and not path.endswith(_DIGEST) and _ACCUMULATED not in path:
                is_mean = path.endswith(_AVERAGED) and header[0] == "float32"
                found[path] = "mean" if is_mean else "first", *header, group
            elif file.location(OWN + path).nbytes < limit:
                text = base64.b64encode(bytes_of(file.read(OWN + path))).decode()
                found[path] = "inline", *header, text
            else:
                found[path] = "file", *header, rank
        return found

    def _generator_digests(self, rank: int, node: Json) -> dict[str, str]:
        return {
            name: _digest([state, self._describe_tensors(rank, state, limit=math.inf)])
            for name, state in _items(node)
        }

    def select(self, entries: Mapping[str, Sequence[int]]) -> list[WantedBox]:
        """Keep the entries that this rank needs, and return the boxes to read for them.

        Of the process's RNGs, `state_for_rank` reads only the state of former rank ``rank % n``,
        and whether all states are equal. A state that differs from that one is left as its hash.
        """
        source = self._ranks.rank % self._files.manifest.size
        node = dict(_items(self._rank_node(source))).get(GENERATORS)
        generators = self._build(node, self._describe_tensors(source, node), [source])
        digests = self._generator_digests(source, node)
        # In the order of their lowest holders, which is the same on all ranks.
        for text, holders in sorted(entries.items(), key=lambda entry: (min(entry[1]), entry[0])):
            keys, node, tensors = json.loads(text)
            if keys == [GENERATORS]:
                value = {k: generators[k] if x == digests.get(k) else x for k, x in node.items()}
            else:
                value = self._build(node, tensors, holders)
                if "/".join(keys) in self._averaged:
                    value = self._averaged["/".join(keys)](value)
            self._entries.append((keys, value, holders))
        boxes = full_boxes([value for _, value, _ in self._entries])
        return list({box.key: box for box in boxes}.values())

    def _build(self, node: Json, described: Mapping[str, Any], holders: Sequence[int]) -> Any:
        """Return an entry's value, with placeholders for the tensors that are not read yet."""
        tensors: dict[str, Any] = {}
        for path in dict.fromkeys(path for _, path in tensor_paths(node)):
            method, dtype, shape, argument = described.get(path, ("shared", "", (), 0))
            key = json.dumps([path, described.get(path)])
            if method == "inline":
                data = bytearray(base64.b64decode(argument))
                tensors[path] = np.frombuffer(data, type_of(dtype)).reshape(shape)
            elif method == "shared" and path.endswith(_DIGEST):  # Objects select by its value.
                tensors[path] = self._files.tensor(path, 0).read()
            elif method == "mean":
                tensors[path] = self._residuals.setdefault(key, _Residual(path, tuple(shape), []))
                tensors[path].holders += holders
            else:
                rank = (
                    self._first_holders.setdefault(key, min(holders))
                    if method == "first"
                    else argument
                )
                if method != "shared":
                    self._files.headers[path, rank] = type_of(dtype), tuple(shape)
                tensors[path] = self._files.tensor(path, rank)
        return unflatten(node, tensors)

    def average_residuals(self, what: str) -> None:
        """All-reduce the residuals in chunks, and keep the means that this rank has selected."""
        selected: set[_Residual] = set()
        _map_residuals([value for _, value, _ in self._entries], selected.add)
        errors: list[CheckpointError] = []
        for residual in self._residuals.values():
            size, own = math.prod(residual.shape), [r for r in residual.holders if r in self._mine]
            step = min(WINDOW // 16, max(size // 16, SMALL // 4))
            mean = np.empty(size if residual in selected else 0, np.float32)
            for start in range(0, size, step):
                total, chunk = np.zeros((2, min(step, size - start)), np.float32)
                try:
                    for rank in sorted(own):
                        self._files.file(rank).read_elements(OWN + residual.path, start, chunk)
                        total += chunk
                except CheckpointError as error:  # The other ranks are waiting for the sum.
                    errors.append(error)
                self._ranks.sum_in_place(total)
                if residual in selected:
                    mean[start : start + step] = total / len(residual.holders)
            if residual in selected:
                residual.mean = tensor_of(residual.kind, mean.reshape(residual.shape))

        def check() -> None:
            if errors:
                raise errors[0]

        self._ranks.run_and_reduce(what, check)

    def states(self) -> list[Any]:
        """Return the state of each former rank."""
        values = restored([value for _, value, _ in self._entries], by_path=True)
        values = _map_residuals(values, operator.attrgetter("mean"))
        states: list[dict[str, Any]] = [{} for _ in range(self._files.manifest.size)]
        for (keys, _, holders), value in zip(self._entries, values, strict=True):
            for holder in holders:
                parent = functools.reduce(
                    lambda x, k: x.setdefault(k, {}), keys[:-1], states[holder]
                )
                parent[keys[-1]] = value
        return [state or None for state in states]


def _items(node: Json) -> list[Any]:
    return node["dict"] if isinstance(node, dict) and "dict" in node else []


def _merge_entries(first: dict[str, Any], second: dict[str, Any]) -> dict[str, Any]:
    for text, ranks in second.items():
        first.setdefault(text, []).extend(ranks)
    return first


def _map_residuals(state: Any, convert: Callable[[_Residual], Any]) -> Any:
    if isinstance(state, _Residual):
        return convert(state)
    return map_values(lambda value: _map_residuals(value, convert), state)
