"""Find the state that differed between the ranks that saved, which another world size loses."""

import logging
from collections.abc import Iterable, Iterator

from hpc_dl.checkpoint.format.manifest import Manifest
from hpc_dl.checkpoint.format.tree import AS, OF_RANK, VALUES, Json, content_of, tensor_paths
from hpc_dl.core.text import shortened

log = logging.getLogger("hpc_dl.checkpoint")


def differing_paths(manifest: Manifest, first: Json, structures: Iterable[Json]) -> dict[str, None]:
    """Return the paths at which some ranks' states differ from the one that all ranks will load.

    Args:
        manifest: The checkpoint's manifest.
        first: The structure of rank 0.
        structures: The structures of any ranks.
    """
    if manifest.size == 1:
        return {}
    loaded = dict(_leaves(manifest.union or first))
    # A tensor that is equal on all ranks that have it is listed in the manifest.
    return {
        path: None
        for structure in structures
        for path, node in _leaves(structure)
        if _without_tensors(node) != _without_tensors(loaded.get(path))
        or any(x not in manifest.equal and x not in manifest.divided for _, x in tensor_paths(node))
    }


def _leaves(node: Json, path: str = "") -> Iterator[tuple[str, Json]]:
    """Yield the values in nested dicts. The ranks' dicts are merged by key, which loses nothing."""
    if isinstance(node, dict) and "dict" in node:
        for key, value in node["dict"]:
            if path or key != OF_RANK:
                yield from _leaves(value, path if key == VALUES else f"{path}/{key}")
    else:
        yield path.removeprefix("/"), node


def _without_tensors(node: Json) -> Json:
    if isinstance(node, list):
        return list(map(_without_tensors, node))
    if not isinstance(node, dict):
        return node
    kind, value = content_of(node)
    return kind if kind in ("array", "torch") else [kind, _without_tensors(value), node.get(AS)]


def warn_of_differences(
    paths: Iterable[str], manifest: Manifest, size: int, may_differ: Iterable[str]
) -> None:
    """Log one warning that names the objects with `differing_paths`, unless they ``may_differ``."""
    exempt = tuple(f"{name}/" for name in may_differ)
    by_object: dict[str, list[str]] = {}
    for path in sorted(paths):
        if not f"{path}/".startswith(exempt):
            by_object.setdefault(path.partition("/")[0], []).append(path)
    if by_object:
        log.warning(
            "the state of %s differed between the %d ranks that saved step %d (%s). With a world "
            "size of %d, every rank loads the lowest rank's values. To keep those of each "
            "rank, resume on %d ranks, or give the object rank_state() and load_rank_states()",
            *(", ".join(by_object), manifest.size, manifest.step),
            *("; ".join(shortened(own, 2) for own in by_object.values()), size, manifest.size),
        )
