"""Find the state that differed between the ranks that saved, which another world size loses."""

import logging
from collections.abc import Iterable, Iterator

from hpc_dl.checkpoint.format.manifest import Manifest
from hpc_dl.checkpoint.format.tree import AS, OF_RANK, VALUES, Json, content_of, tensor_paths
from hpc_dl.checkpoint.script_checks.resume import HAS_REPLICAS, Resume
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.core.text import plural, shortened
from hpc_dl.errors import CheckpointError
from hpc_dl.runs.experiment import how_to_accept
from hpc_dl.training.omissions import RESIZE_REFUSED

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


def check_rank_state(tracked: TrackedObjects, paths: Iterable[str], resume: Resume) -> None:
    """Refuse another world size if it loses state of some ranks, unless that is meant to differ.

    Args:
        tracked: The objects that will load the state.
        paths: The `differing_paths` of the checkpoint.
        resume: The checkpoint, and what the user accepts.

    Raises:
        CheckpointError: An object would lose state, and that is not accepted.
    """
    exempt = tuple(f"{name}/" for name in tracked.may_differ())
    # The script's own objects may hold copies of a model's buffers, as its best weights do.
    buffers = tuple(f"/{name}" for name in tracked.buffer_names())
    own = tuple(f"{name}/" for name in tracked.script_state())
    # Under a strategy, parameters are meant to differ, and all ranks load the global model.
    parameters = dict(tracked.named_parameters()) if resume.settings.get(HAS_REPLICAS) else {}
    harmless: list[str] = []
    lost: dict[str, list[str]] = {}
    for path in sorted(paths):
        if f"{path}/".startswith(exempt):
            continue
        if path in parameters or (f"{path}/".startswith(own) and not path.endswith(buffers)):
            lost.setdefault(path.partition("/")[0], []).append(path)
        else:
            harmless.append(path)
    reasons = {name: f"differed between them in {shortened(x, 2)}" for name, x in lost.items()}
    for path in tracked.data_sources():
        reasons[path.partition("/")[0]] = (
            "is a position in their division of the data, so this epoch would skip or repeat "
            "samples (hvd.DataLoader resumes on any world size)"
        )
    if refused := [name for name in reasons if not resume.accepts_loss(name)]:
        ranks = plural(resume.saved_size, "rank")
        found = "; ".join(f"{name!r} {reasons[name]}" for name in refused)
        raise CheckpointError(
            f"{RESIZE_REFUSED}, because {ranks} saved it, and {found}. Resume on {ranks}, or give "
            "the object rank_state() and load_rank_states() to redistribute its state. To give "
            f"every rank the lowest rank's state, {how_to_accept(refused)}"
        )
    if taken := [*reasons, *harmless]:
        log.warning(
            "the world size has changed from %d, so every rank loads the lowest rank's state of %s",
            resume.saved_size,
            shortened(taken),
        )
