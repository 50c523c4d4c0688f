"""Identify the validation samples of a fit, so that a restart can tell whether they have changed.

A script that splits its data without a seed gets another split in each start. A resumed run would
then validate on samples that it has trained on.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import keras
import numpy as np
import xxhash

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array
from hpc_dl.keras.backend import NAME
from hpc_dl.keras.fitting.arrays import Nested
from hpc_dl.keras.fitting.dealing import DealtValidation
from hpc_dl.keras.fitting.division import Divided, is_function
from hpc_dl.keras.fitting.readers import on_host
from hpc_dl.keras.fitting.shares import Share, generators_kept, is_pipeline
from hpc_dl.world import global_process_set, rank, size
from hpc_dl.world.collectives import allreduce_now

#: Each rank's sum has this range, so that the total of a million ranks fits into an int64.
_RANGE = 2**42


def digest_validation(
    given: Any, validation: Divided, steps: int | None, training: Iterable[Any]
) -> dict[str, int]:
    """Return a digest of the samples that ignores their order, if they are repeatable. Collective.

    Args:
        given: The validation data as the script has passed it.
        steps: The argument ``validation_steps``.
        training: The training data, in every form that may be a pipeline.

    Returns:
        The digest, under a key that names what it depends on besides the samples; or no entry.
    """
    data = validation.data
    if data is None or isinstance(given, Iterator):  # A generator cannot be read again.
        return {}
    pipelines = [[x for x in found if is_pipeline(x)] for found in ((given, data), training)]
    has_arrays = getattr(data, "samples", None) is not None
    digests: list[tuple[int, int] | None] = [None]
    if not (all(pipelines) and _share_a_shuffle(*pipelines)):
        with generators_kept():
            digests = [_digest(_own_batches(validation)) for _ in range(1 if has_arrays else 2)]
    total, rows = digests[0] or (0, 0)
    is_unknown = digests[0] is None or digests[0] != digests[-1]
    sums = np.array([is_unknown, total, 0 if rank() else rows], np.int64)
    allreduce_now(sums, Op.SUM, 1.0, None, global_process_set)
    # A script may derive these from the world size, and they decide which samples are left out.
    key = f"{NAME}, batch size {sums[2]}, steps {steps}"
    if is_function(given):
        key += f", {size()} ranks"
    return {} if sums[0] else {key: int(sums[1]) % _RANGE}


def _share_a_shuffle(first: list[Any], second: list[Any]) -> bool:
    """Return whether a pass over one of some pipelines changes the order of one of the others."""
    from hpc_dl.keras.fitting.pipelines import reshuffling_stages

    own = {id(stage) for data in first for stage in reshuffling_stages(data)}
    return any(id(stage) in own for data in second for stage in reshuffling_stages(data))


def _own_batches(validation: Divided) -> Iterator[Nested]:
    """Yield the batches that this rank reads in a validation, except for filler."""
    data = validation.data
    if isinstance(data, DealtValidation):
        yield from data.read_alone()
    elif rank() < (validation.count() or size()):
        yield from (data[i] for i in range(len(data))) if isinstance(data, Share) else data


def _digest(batches: Iterator[Nested]) -> tuple[int, int] | None:
    """Return the sum of the rows' hashes and the batch size, or None if rows cannot be compared."""
    total = longest = 0
    shapes = set()
    try:
        for batch in batches:
            arrays = [on_host(x) for x in keras.tree.flatten(batch)]
            # Sparse and ragged parts are left out.
            arrays = [x for x in arrays if isinstance(x, np.ndarray) and x.ndim]
            shapes.add(tuple(x.shape[1:] for x in arrays))
            rows = np.concatenate([_as_bytes(x) for x in arrays], axis=1)
            total += sum(map(xxhash.xxh3_64_intdigest, rows))
            longest = max(longest, len(rows))
    except Exception:  # The parts have no common rows, or the validation will raise this again.
        return None
    # Batches of several shapes are padded to their longest row.
    return (total % _RANGE, longest) if len(shapes) <= 1 else None


def _as_bytes(array: Array) -> Array:
    """Return a matrix with the bytes of each row."""
    if array.dtype.kind in "OSU":  # Their width is that of the longest string.
        hashes = [xxhash.xxh3_64_intdigest(repr(_plain(x)).encode()) for x in array.tolist()]
        array = np.array(hashes, np.uint64)
    elif array.dtype == np.float64:  # Keras 2 gets it as float32 only if rank 0 deals it out.
        array = array.astype(np.float32)
    return np.ascontiguousarray(array).reshape(len(array), -1).view(np.uint8)


def _plain(value: Any) -> Any:
    """Remove the objects whose representation may contain an address."""
    if isinstance(value, list):
        return [_plain(x) for x in value]
    return value if isinstance(value, str | bytes | int | float) else None
