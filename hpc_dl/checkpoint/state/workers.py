"""The state of workers that train separately between the rounds of a strategy such as DiLoCo.

A worker's weights and inner optimizer state differ from those of the other workers. If workers are
sharded, the copies of such a tensor are saved as one sharded tensor with a leading dimension for
the workers. Any other sharding can then read one worker's copy, and never mixes two.

The global model and the outer momentum are the same on all workers. They are ordinary entries of
the optimizer's state, and are written once.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from hpc_dl.checkpoint.format.containers import map_values
from hpc_dl.checkpoint.format.reader import Box, CheckpointFiles, TensorInFiles
from hpc_dl.core.arrays import TensorShard

#: The attribute in which a strategy's optimizer stores a `Worker` on each sharded parameter.
WORKER = "_hpc_dl_worker"
#: The only key of a dict that stands for a tensor, and holds the copies of all workers.
BY_WORKER = "by worker"
#: The entries that a strategy adds to the optimizer state of a parameter.
GLOBAL_WEIGHTS = "global_weights"
OUTER_MOMENTUM = "outer_momentum"
#: The entry beside `GLOBAL_WEIGHTS` with the path of the parameter in the checkpoint, for exports.
PARAMETER_PATH = "global weights of"
#: The entry with the strides of a parameter that is not contiguous.
PARAMETER_STRIDES = "parameter strides"


class Worker(NamedTuple):
    """The worker that a parameter belongs to."""

    number: int
    workers: int
    weights_differ: Callable[[], bool]
    """Returns whether the workers have trained since they last had the same weights."""


def stack(state: Any, worker: Worker) -> Any:
    """Turn each shard in a nested state into a shard of the copies of all workers."""
    if not isinstance(state, TensorShard):
        return map_values(lambda value: stack(value, worker), state)
    offsets, shape = (worker.number, *state.offsets), (worker.workers, *state.shape)
    return {BY_WORKER: TensorShard(state.values[None], offsets, shape)}


def unstack(state: Any, worker: Worker | None = None) -> Any:
    """Select one copy of each stacked tensor in a nested state, without reading it.

    That is the copy of ``worker`` if the number of workers is unchanged, and otherwise the first.
    """
    if type(state) is TensorInFiles or type(state) is int:  # Most values are.
        return state
    if not isinstance(state, dict) or BY_WORKER not in state:
        return map_values(lambda value: unstack(value, worker), state)
    copies = state[BY_WORKER]
    number = worker.number if worker is not None and worker.workers == copies.shape[0] else 0
    return _copy_of(copies, number) if isinstance(copies, TensorInFiles) else copies[number]


def _copy_of(copies: TensorInFiles, number: int) -> TensorInFiles:
    def boxes(offsets: Sequence[int], shape: Sequence[int]) -> list[Box]:
        found = copies.boxes((number, *offsets), (1, *shape))
        return [
            Box(b.offsets[1:], b.shape[1:], b.segments) for b in found if b.offsets[0] == number
        ]

    return replace(copies, shape=copies.shape[1:], boxes=boxes, key=(copies.key[0], number))


def of_first_rank(value: Any) -> Any:
    """Return rank 0's copy of a saved tensor, if every rank saved the same unsharded tensors."""
    # The reader of a DCP checkpoint has no files of single ranks.
    is_ours = isinstance(value, TensorInFiles) and isinstance(value.files, CheckpointFiles)
    if is_ours and value.files.manifest.union is None:
        return value.files.tensor(value.key[0], 0).of_kind(value.kind, value.strides)
    return value


def inner_state(entry: Any) -> Any:
    """Return the optimizer state of a parameter without the entries that we have added."""
    if not isinstance(entry, dict):
        return entry
    outer = (GLOBAL_WEIGHTS, OUTER_MOMENTUM, PARAMETER_PATH, PARAMETER_STRIDES)
    return {key: value for key, value in entry.items() if key not in outer}
