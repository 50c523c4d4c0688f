"""The save planner: it decides which rank writes what, and caches that plan between saves.

A tensor, or a box of a sharded tensor, that is equal on several ranks is written once, and its
holders share the work. The plan depends only on shapes and on which tensors are equal. Every save
checks both again, with messages whose size does not depend on the number of ranks.
"""

import json
import logging
import math
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import xxhash

from hpc_dl.checkpoint.format.manifest import (
    BoxTable,
    DividedRecord,
    Integers,
    TensorRecord,
    tiles,
)
from hpc_dl.checkpoint.format.shards import SMALL, WriteAssignment, divide
from hpc_dl.checkpoint.format.tensors import type_name, type_of
from hpc_dl.checkpoint.format.tree import OF_RANK, Flat, Json, content_of
from hpc_dl.checkpoint.ranks.coordination import Ranks
from hpc_dl.errors import CheckpointError


class TensorDivision(NamedTuple):
    """The replicated and sharded tensors of a checkpoint, and the writers of their pieces."""

    equal: Mapping[str, TensorRecord]
    """The replicated tensors."""
    divided: Mapping[str, DividedRecord]
    """The sharded tensors."""
    union: Json = None
    """The structure with the entries of all ranks, if these differ; see `Manifest`."""


def union_of(structures: Iterable[Sequence[Any]], shared: Container[str]) -> Json:
    """Merge structures by key; for other values, the lowest rank wins.

    Args:
        structures: Pairs of a rank and its structure, in any order.
        shared: The paths of the tensors that are equal or sharded.
    """
    union, *others = (
        _with_owner(_without_rank(structure), rank, shared)
        for rank, structure in sorted(structures, key=lambda pair: pair[0])
    )
    for other in others:
        union = _merged(union, other)
    return union


def entries_digest(structure: Json) -> str:
    """Return a hash of the keys in all dicts of a structure; the values do not count."""

    def keys(node: Json) -> Any:
        if not isinstance(node, dict) or not node.get("dict"):
            return None
        return {repr(key): keys(value) for key, value in node["dict"]}

    text = json.dumps(keys(_without_rank(structure)), sort_keys=True)
    return str(xxhash.xxh3_128_hexdigest(text.encode()))


def _items(node: Json) -> dict[str, list[Json]] | None:
    """Return a dict node's items by the JSON of their keys, or None for other nodes."""
    if isinstance(node, dict) and "dict" in node:
        return {json.dumps(item[0], sort_keys=True): item for item in node["dict"]}
    return None


def _without_rank(structure: Json) -> Json:
    if _items(structure) is None:
        return structure
    return {"dict": [item for item in structure["dict"] if item[0] != OF_RANK]}


def _merged(first: Json, other: Json) -> Json:
    """Merge dict nodes by key; for other values, ``first`` wins."""
    own, more = _items(first), _items(other)
    if own is None or more is None:
        return first
    both = dict(own)
    for key, item in more.items():
        both[key] = [item[0], _merged(own[key][1], item[1])] if key in own else item
    return {**first, "dict": list(both.values())}


def _with_owner(node: Json, rank: int, shared: Container[str]) -> Json:
    """Add the rank to the path of each tensor that is not shared."""
    if isinstance(node, list):
        return [_with_owner(item, rank, shared) for item in node]
    if not isinstance(node, dict):
        return node
    kind, value = content_of(node)
    if kind in ("array", "torch"):
        return node if value in shared else {**node, kind: [value, rank]}
    if kind in ("dict", "tuple"):
        return {**node, kind: _with_owner(value, rank, shared)}
    return node


log = logging.getLogger("hpc_dl.checkpoint")

#: At most this many holders write a box, unless their pieces would exceed `_LARGE` bytes.
_WRITERS, _LARGE = 8, 64 << 20
#: The modulus of the checksum that compares the copies of boxes.
_PRIME = 2**127 - 1


class Planner:
    """Plans the saves of one rank, for as long as the job has the same ranks."""

    def __init__(self) -> None:
        self._plan: _RankPlan | None = None
        self._job: _JobPlan | None = None
        """On rank 0, the plan for all ranks."""

    def plan(
        self, state: Callable[[], Flat], digest: Callable[[Any], str], ranks: Ranks
    ) -> tuple[WriteAssignment, TensorDivision | None]:
        """Divide the work of one save. Collective: every rank must call it.

        Args:
            state: Returns this rank's state. If it raises an error, all ranks fail.
            digest: Hashes the bits, dtype and shape of a tensor.

        Returns:
            What this rank writes, and on rank 0 what all ranks write.

        Raises:
            CheckpointError: The boxes of a tensor overlap or leave gaps. Raised on every rank.
        """
        digests: dict[str, str] = {}

        def summarize() -> dict[str, Any]:
            flat, plan = state(), self._plan
            digests.update({path: digest(array) for path, array in flat.tensors.items()})
            is_valid = plan is not None and plan.layout == _describe(flat, plan.equal, plan.sharded)
            return {
                "plan": plan.number if plan is not None and is_valid else None,
                "entries": {entries_digest(flat.structure): ranks.rank},
                "whole": {
                    path: [own, 1] for path, own in digests.items() if path not in flat.places
                },
                "sharded": dict.fromkeys(flat.places),
            }

        def decide(summary: dict[str, Any]) -> Any:
            sharded, plan = summary["sharded"], self._plan
            is_uniform = len(summary["entries"]) == 1 and not sharded
            equal = [
                path
                for path, (common, holders) in summary["whole"].items()
                if common is not None
                and path not in sharded
                and (holders == ranks.size or not is_uniform)
            ]
            senders = [] if is_uniform else list(summary["entries"].values())
            if plan is None or summary["plan"] is None:
                is_valid = False
            else:
                is_valid = plan.equal == set(equal) and plan.sharded == set(sharded)
            number = 1 if plan is None else plan.number + 1
            return senders, None if is_valid else (number, equal, list(sharded))

        what = "comparing the state"
        senders, changed = ranks.run_and_reduce(what, summarize, _merge_summaries, decide)
        flat = state()
        if changed is not None:
            self._replan(flat, ranks, changed[0], frozenset(changed[1]), frozenset(changed[2]))
        plan, divisions = self._plan, list[TensorDivision]()
        assert plan is not None

        def check() -> Any:
            own = [[ranks.rank, flat.structure]] if ranks.rank in senders else []
            return [plan.checksums(flat, digests), own]

        def finish(found: Any) -> Any:
            assert self._job is not None
            different = [path for path, checksum in found[0].items() if checksum]
            if different:
                log.warning(
                    "replicas of the same shard differ for %d tensors, such as %s; the lowest "
                    "rank's copy is saved",
                    *(len(different), different[0]),
                )
            union = union_of(found[1], plan.equal | plan.sharded) if senders else None
            divided = self._job.divided(set(different))
            divisions.append(TensorDivision(self._job.equal, divided, union))
            return different

        different = ranks.run_and_reduce("planning the save", check, _merge_checks, finish)
        return plan.assignment(flat, set(different)), next(iter(divisions), None)

    def _replan(
        self, flat: Flat, ranks: Ranks, number: int, equal: frozenset[str], sharded: frozenset[str]
    ) -> None:
        layout, jobs = _describe(flat, equal, sharded), list[_JobPlan]()

        def describe() -> Any:
            tensors, row = layout
            key = xxhash.xxh3_128_hexdigest(json.dumps(tensors).encode())
            return {key: [tensors, [ranks.rank], list(row)]}

        def plan(groups: Mapping[str, Any]) -> Any:
            jobs.append(_JobPlan(list(groups.values())))
            return jobs[0].messages(ranks.size)

        turns, (pieces, copies) = ranks.run_and_scatter(
            "planning the save", describe, _merge_groups, plan
        )
        own = {
            path: _Holder(copies[2 * column], copies[2 * column + 1], turn)
            for path, (column, turn) in turns.items()
            if copies[2 * column + 1] > 1
        }
        self._plan = _RankPlan(number, equal, sharded, layout, pieces, own)
        self._job = next(iter(jobs), None)


# --- one rank's view ------------------------------------------------------------------


def _describe(
    flat: Flat, equal: Container[str], sharded: Container[str]
) -> tuple[list[Any], list[int]]:
    """Describe the shared tensors of a rank so that most ranks differ only in a row of integers.

    Returns:
        The path, dtype and whole shape of each tensor, with the position of its box in the row if
        it is sharded; and the row, which has the offsets and shape of each distinct box.
    """
    tensors: list[Any] = []
    row: list[int] = []
    columns: dict[Any, int] = {}
    for path, array in flat.tensors.items():
        shape = tuple(array.shape)
        if path in sharded or path in flat.places:
            offsets, whole = flat.places.get(path, ((0,) * len(shape), shape))
            if (offsets, shape, whole) not in columns:
                columns[offsets, shape, whole] = len(row)
                row += [*offsets, *shape]
            tensors.append((path, type_name(array.dtype), whole, columns[offsets, shape, whole]))
        elif path in equal:
            tensors.append((path, type_name(array.dtype), shape, None))
    return tensors, row


class _Holder(NamedTuple):
    """A rank's place among the holders of a box; holder ``turn`` writes the first piece."""

    place: int
    holders: int
    turn: int


class _RankPlan(NamedTuple):
    number: int
    equal: frozenset[str]
    sharded: frozenset[str]
    layout: Any
    """The result of `_describe` for which this plan is valid."""
    pieces: Mapping[str, Sequence[int]]
    """The first element and the length of this rank's pieces of the equal tensors."""
    copies: Mapping[str, _Holder]
    """The boxes that other ranks hold, too."""

    def checksums(self, flat: Flat, digests: Mapping[str, str]) -> dict[str, int]:
        """Return terms whose sum over all ranks is zero if each box has equal copies.

        Every holder adds the hash of its copy, and the first subtracts its own once for each other
        holder. The hash includes the box's position, so that different boxes cannot cancel.
        """
        terms = {}
        for path, (place, holders, _) in self.copies.items():
            text = f"{_offsets(flat, path)} {digests[path]}"
            weight = 1 if place else 1 - holders
            terms[path] = weight * xxhash.xxh3_128_intdigest(text.encode()) % _PRIME
        return terms

    def assignment(self, flat: Flat, different: Container[str]) -> WriteAssignment:
        """Return what this rank writes; of ``different`` copies, only the first is saved."""
        pieces = {path: (first, count) for path, (first, count) in self.pieces.items()}
        offsets = {path: _offsets(flat, path) for path in flat.tensors if path in self.sharded}
        for path in offsets:
            array = flat.tensors[path]
            elements, count = math.prod(array.shape), 1
            place, holders, turn = self.copies.get(path, (0, 1, 0))
            if holders > 1 and path not in different:
                count = int(_count_pieces(elements, array.dtype.itemsize, holders))
                place = (place - turn) % holders
            if elements and place < count:
                first = elements * place // count
                pieces[path] = first, elements * (place + 1) // count - first
        return WriteAssignment(self.equal, offsets, pieces)


def _offsets(flat: Flat, path: str) -> tuple[int, ...]:
    place = flat.places.get(path)
    return (0,) * len(flat.tensors[path].shape) if place is None else place.offsets


def _count_pieces(elements: Any, itemsize: int, holders: Any) -> Any:
    """Return into how many pieces a box is cut, for integers or arrays of them."""
    nbytes = elements * itemsize
    wanted = np.maximum(np.clip(nbytes // SMALL, 1, _WRITERS), nbytes // _LARGE)
    return np.minimum(wanted, np.minimum(holders, elements))


# --- combining messages on their way to rank 0 ------------------------------------------


def _merge_summaries(first: dict[str, Any], second: dict[str, Any]) -> dict[str, Any]:
    if first["plan"] != second["plan"]:
        first["plan"] = None
    for entries, rank in second["entries"].items():
        first["entries"][entries] = min(rank, first["entries"].get(entries, rank))
    for path, (digest, holders) in second["whole"].items():
        known, others = first["whole"].get(path, (digest, 0))
        first["whole"][path] = [digest if digest == known else None, holders + others]
    first["sharded"].update(second["sharded"])
    return first


def _merge_groups(first: dict[str, Any], second: dict[str, Any]) -> dict[str, Any]:
    for key, (tensors, ranks, rows) in second.items():
        group = first.setdefault(key, [tensors, [], []])
        group[1] += ranks
        group[2] += rows
    return first


def _merge_checks(first: list[Any], second: list[Any]) -> list[Any]:
    for path, term in second[0].items():
        first[0][path] = (first[0].get(path, 0) + term) % _PRIME
    return [first[0], first[1] + second[1]]


# --- rank 0's view --------------------------------------------------------------------


class _Sharding:
    """The boxes of a tensor and their holders. Equally sharded tensors share one object.

    Args:
        ranks: The ranks that have the tensor.
        boxes: The offsets and shape of the box on each of them.
    """

    def __init__(self, path: str, shape: tuple[int, ...], ranks: Integers, boxes: Integers):
        filled = boxes[:, len(shape) :].all(axis=1)
        ranks, boxes = ranks[filled], boxes[filled]
        order = np.lexsort((ranks, *boxes.T[::-1]))
        self._ranks, boxes = ranks[order], boxes[order]
        is_first = np.ones(len(boxes), bool)
        is_first[1:] = (boxes[1:] != boxes[:-1]).any(axis=1)
        self._starts, self._boxes = np.flatnonzero(is_first), boxes[is_first]
        self._holders = np.diff(self._starts, append=len(boxes))
        self._elements = self._boxes[:, len(shape) :].prod(axis=1)
        self.period = math.lcm(*np.unique(self._holders).tolist())
        """After this many turns the same holders write again; 1 if no box has copies."""
        self._tables: dict[Any, BoxTable] = {}
        if not tiles(self._boxes, shape):
            shown = ", ".join(
                f"{box[len(shape) :]} at {box[: len(shape)]}" for box in self._boxes[:4].tolist()
            )
            raise CheckpointError(
                f"{path}: the ranks' shards ({shown or 'none'}) overlap or leave gaps in the "
                f"tensor of shape {list(shape)}; each element must belong to exactly one shard"
            )

    def writers(self, itemsize: int) -> int:
        """Return the largest number of pieces of a box."""
        return int(_count_pieces(self._elements, itemsize, self._holders).max(initial=0))

    def copies(self, size: int) -> Integers:
        """Return for each rank its place among the holders of its box, and their number."""
        table = np.zeros((size, 2), np.int64)
        table[self._ranks, 0] = np.arange(len(self._ranks)) - self._starts.repeat(self._holders)
        table[self._ranks, 1] = self._holders.repeat(self._holders)
        return table

    def table(self, itemsize: int, turn: int | None) -> BoxTable:
        """Mirror `_RankPlan.assignment` for all ranks. Without a turn, first holders write."""
        key = None if turn is None or self.period == 1 else (itemsize, turn % self.period)
        if key not in self._tables:
            counts = np.ones_like(self._holders)
            if key is not None:
                counts = _count_pieces(self._elements, itemsize, self._holders)
            box = np.arange(len(counts)).repeat(counts)
            place = np.arange(len(box)) - (counts.cumsum() - counts)[box]
            first, end = (self._elements[box] * at // counts[box] for at in (place, place + 1))
            files = self._ranks[self._starts[box] + (place + (turn or 0)) % self._holders[box]]
            rows = np.column_stack([files, first, end - first, self._boxes[box]])
            self._tables[key] = BoxTable(rows)
        return self._tables[key]


class _JobPlan:
    """The plan for all ranks.

    Args:
        groups: For each distinct tensor list from `_describe`: the list, its ranks and their rows.
    """

    def __init__(self, groups: list[Any]):
        groups.sort(key=lambda group: min(group[1]))
        self._ranks = [np.array(ranks, np.int64) for _, ranks, _ in groups]
        self._rows = [np.array(rows, np.int64).reshape(len(ranks), -1) for _, ranks, rows in groups]
        holders: dict[str, list[tuple[int, int | None]]] = {}
        kinds: dict[str, dict[tuple[str, tuple[int, ...]], int]] = {}
        for number, (tensors, ranks, _) in enumerate(groups):
            lowest = min(ranks)
            for path, dtype, shape, column in tensors:
                holders.setdefault(path, []).append((number, column))
                kinds.setdefault(path, {}).setdefault((dtype, tuple(shape)), lowest)
        self.equal: dict[str, TensorRecord] = {}
        self._sharded: dict[str, tuple[str, tuple[int, ...], _Sharding, int]] = {}
        shardings: dict[Any, _Sharding] = {}
        replicated: dict[Any, dict[str, Any]] = {}
        turn = 0
        for path, found in holders.items():
            dtype, shape = _only_kind(path, kinds[path])
            if found[0][1] is None:
                replicated.setdefault(tuple(found), {})[path] = type_of(dtype), shape
                continue
            key = shape, tuple(found)
            if key not in shardings:
                shardings[key] = self._sharding(path, shape, found)
            self._sharded[path] = dtype, shape, shardings[key], turn
            if shardings[key].period > 1:
                turn += shardings[key].writers(type_of(dtype).itemsize)
        for members, tensors in replicated.items():
            files = np.sort(np.concatenate([self._ranks[number] for number, _ in members])).tolist()
            for path, record in divide(tensors, len(files)).items():
                pieces = tuple(piece._replace(file=files[piece.file]) for piece in record.pieces)
                self.equal[path] = record._replace(pieces=pieces)
        self._rows.clear()

    def _sharding(self, path: str, shape: tuple[int, ...], found: Sequence[Any]) -> _Sharding:
        ranks = np.concatenate([self._ranks[number] for number, _ in found])
        boxes = [self._rows[number][:, at : at + 2 * len(shape)] for number, at in found]
        return _Sharding(path, shape, ranks, np.concatenate(boxes))

    def messages(self, size: int) -> tuple[Any, list[Any]]:
        """Return the part of the plan that all ranks need, and each rank's own part."""
        pieces: list[dict[str, Any]] = [{} for _ in range(size)]
        for path, record in self.equal.items():
            for file, first, elements in record.pieces:
                pieces[file][path] = first, elements
        columns: dict[_Sharding, int] = {}
        turns = {
            path: (columns.setdefault(sharding, len(columns)), turn)
            for path, (_, _, sharding, turn) in self._sharded.items()
            if sharding.period > 1
        }
        copies = np.hstack([np.empty((size, 0), np.int64), *(s.copies(size) for s in columns)])
        return turns, list(zip(pieces, copies.tolist(), strict=True))

    def divided(self, different: Container[str]) -> dict[str, DividedRecord]:
        """Return the manifest's records of the sharded tensors."""
        return {
            path: DividedRecord(
                dtype,
                shape,
                sharding.table(type_of(dtype).itemsize, None if path in different else turn),
            )
            for path, (dtype, shape, sharding, turn) in self._sharded.items()
        }


def _only_kind(
    path: str, kinds: Mapping[tuple[str, tuple[int, ...]], int]
) -> tuple[str, tuple[int, ...]]:
    """Return a tensor's dtype and shape; ``kinds`` maps each variant to its lowest rank."""
    if len(kinds) > 1:
        shown = ", ".join(
            f"{dtype}{list(shape)} on rank {r}" for (dtype, shape), r in kinds.items()
        )
        raise CheckpointError(
            f"{path} is sharded, but its dtype or full shape differs between ranks: {shown}; all "
            "shards must declare the same dtype and full shape"
        )
    return next(iter(kinds))
