"""Select the weights to export. Between the rounds of a strategy, these are the global model's."""

from collections.abc import Iterator
from typing import Any

from hpc_dl.checkpoint.export.weights import ComputedTensor, Weights, select_part
from hpc_dl.checkpoint.format.reader import CheckpointFiles, TensorInFiles
from hpc_dl.checkpoint.format.shards import read_structure
from hpc_dl.checkpoint.format.tree import Json
from hpc_dl.checkpoint.state.workers import BY_WORKER, GLOBAL_WEIGHTS, PARAMETER_PATH, unstack
from hpc_dl.core.arrays import StoredTensor


def exported_weights(files: CheckpointFiles, part: str) -> tuple[Weights, bool]:
    """Return the weights of a tracked object, and whether they are only the first worker's.

    Raises:
        OptionError: The checkpoint has no such object.
    """
    manifest, first = files.manifest, read_structure(files.file(0))
    tensors: dict[tuple[str, ...], TensorInFiles] = {}
    local = set()  # the paths of the tensors that differ between workers
    for place, (path, tensor) in files.tensors().items():
        is_stacked = place[-1] == BY_WORKER
        if is_stacked or (path not in manifest.equal and path not in manifest.divided):
            local.add(path)
        tensors[place[:-1] if is_stacked else place] = (
            unstack({BY_WORKER: tensor}) if is_stacked else tensor
        )
    # Tensors are matched by their paths in the files, which tied weights share.
    paths = {"/".join(place): tensor.key[0] for place, tensor in tensors.items()}
    saved = [
        (paths.get(entry.get(PARAMETER_PATH, "")), tensors[(*place, GLOBAL_WEIGHTS)])
        for place, entry in nested_dicts(manifest.union or first)
        if (*place, GLOBAL_WEIGHTS) in tensors
    ]
    global_weights = dict(saved)
    own: dict[str, Any] = dict(select_part(tensors, part))
    weights = {
        name: _cast(global_weights[x.key[0]], x) if x.key[0] in global_weights else x
        for name, x in own.items()
    }
    own_paths = {x.key[0] for x in own.values()}
    # Buffers, such as the statistics of batch normalization, always stay those of rank 0.
    is_global = None not in global_weights and not own_paths.isdisjoint(global_weights)
    is_unfinished = any(
        x.get("finished") is False and "strategy" in x for _, x in nested_dicts(first)
    )
    return weights, is_unfinished and not is_global and not own_paths.isdisjoint(local)


def _cast(values: StoredTensor, like: StoredTensor) -> StoredTensor:
    return ComputedTensor(like.shape, like.dtype, lambda: values)


def nested_dicts(
    node: Json, place: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], dict[str, Json]]]:
    """Yield the nested dicts of a structure with their positions; this needs no framework."""
    if isinstance(node, dict) and "dict" in node:
        entries = {str(key): value for key, value in node["dict"]}
        yield place, entries
        for key, value in entries.items():
            yield from nested_dicts(value, (*place, key))
