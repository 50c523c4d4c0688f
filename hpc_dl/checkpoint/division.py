"""What the ranks share in a checkpoint, and the union of states whose entries differ."""

import json
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import xxhash

from hpc_dl.checkpoint.manifest import DividedRecord, TensorRecord
from hpc_dl.checkpoint.tree import OF_RANK, Json


class Division(NamedTuple):
    """The tensors that ranks share, and who writes which of their pieces."""

    equal: Mapping[str, TensorRecord]
    """Whole ones, equal on all ranks that have them."""
    divided: Mapping[str, DividedRecord]
    """Those of which ranks have parts."""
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
        items = _items(node)
        return {key: keys(value) for key, (_, value) in items.items()} if items else None

    text = json.dumps(keys(_without_rank(structure)), sort_keys=True)
    return str(xxhash.xxh3_128_hexdigest(text.encode()))


def _items(node: Json) -> dict[str, list[Json]] | None:
    """Return the items of a dict by a text of their keys; None: it is something else."""
    if isinstance(node, dict) and "dict" in node:
        return {json.dumps(item[0], sort_keys=True): item for item in node["dict"]}
    return None


def _without_rank(structure: Json) -> Json:
    if _items(structure) is None:
        return structure
    return {"dict": [item for item in structure["dict"] if item[0] != OF_RANK]}


def _merged(first: Json, other: Json) -> Json:
    """Merge dicts by key; of other values the first stays."""
    own, more = _items(first), _items(other)
    if own is None or more is None:
        return first
    both = dict(own)
    for key, item in more.items():
        both[key] = [item[0], _merged(own[key][1], item[1])] if key in own else item
    return {"dict": list(both.values())}


def _with_owner(node: Json, rank: int, shared: Container[str]) -> Json:
    """Add the rank to the path of each tensor that is not shared."""
    if isinstance(node, list):
        return [_with_owner(item, rank, shared) for item in node]
    if not isinstance(node, dict):
        return node
    ((kind, value),) = node.items()
    if kind in ("array", "torch"):
        return node if value in shared else {kind: [value, rank]}
    if kind in ("dict", "tuple"):
        return {kind: _with_owner(value, rank, shared)}
    return node
