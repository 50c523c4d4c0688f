"""Check that the ranks predict with the same samples and the same model.

Each rank computes only some of the batches. If the ranks had different data or weights, the result
would be a mixture that looks like any other.
"""

from collections.abc import Iterable

import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import is_bfloat16
from hpc_dl.errors import MismatchError
from hpc_dl.prediction.outputs import Outputs, Path, name_of
from hpc_dl.prediction.team import Team

#: The difference between ranks that proves a mismatch, relative to an output's largest value. It is
#: wide, because ranks may choose different kernels, and compute with 16 bits.
TOLERANCE = 0.1
#: A function is random if its output for one batch varies by this much on one rank.
_NOISE = 0.01
#: How often a batch is computed again to find that out. A random flip repeats itself half the time.
REPEATS = 8
_COMPARED_VALUES = 256


def check_same_selection(team: Team, selection: int) -> None:
    """Raise a `MismatchError` on all ranks unless they have the same `Indexed.selection`."""
    highest, lowest = team.maxima("selection", [selection, -selection])
    if highest != -lowest:
        raise MismatchError(
            "predict(): the Subset's indices differ between the ranks, so some samples would be "
            "repeated and others lost. If it is a random split, give it one seed: "
            "random_split(data, lengths, torch.Generator().manual_seed(0)). If it is this rank's "
            "shard, pass the whole dataset instead"
        )


def check_same_outputs(
    team: Team, first: Outputs, own: Outputs, is_holder: bool, repeats: Iterable[Outputs]
) -> None:
    """Compare the ranks' floating-point arrays for a batch that all of them have computed.

    Other outputs prove nothing, because rounding can change a class, a token or a number of boxes.

    Args:
        first: Shows the structure of the outputs.
        own: This rank's outputs.
        is_holder: Whether they count, unlike those of a pipeline's earlier stages.
        repeats: Computes the batch again for each item. It is read only after a difference.

    Raises:
        MismatchError: The outputs differ between the ranks, but not within one. Raised on all.
    """
    paths = [path for path, column in first.columns.items() if _has_floats(column)]
    if not paths:
        return
    values = _sample(own, paths)
    bounds = np.stack([values, -values])
    if not is_holder:
        bounds[:] = -np.inf
    highest, negated = np.reshape(team.maxima("values", bounds.ravel().tolist()), bounds.shape)
    largest = np.maximum(highest, negated).max(axis=1)
    spread = (highest + negated).max(axis=1)
    differs = spread > TOLERANCE * largest
    if not differs.any():
        return
    for again in repeats:
        noise = np.abs(_sample(again, paths) - values).max(axis=1)
        if team.maxima("random", [is_holder and bool((noise > _NOISE * largest).any())])[0]:
            return
    worst = int(differs.argmax())
    raise MismatchError(
        f"predict(): the ranks have different data or weights. All have computed batch "
        f"{own.number}, and its {name_of(paths[worst])} differs by up to {spread[worst]:.3g}, with "
        f"values of up to {largest[worst]:.3g}.\n"
        "- Pass the whole dataset on every rank, in the same order: sort lists of files, and seed "
        "random splits.\n"
        "- Load the model on every rank, or call hvd.broadcast_parameters(model.state_dict(), 0).\n"
        "- If the ranks are meant to differ, as during local SGD, pass verify=False"
    )


def _has_floats(column: object) -> bool:
    return isinstance(column, np.ndarray) and (
        column.dtype.kind == "f" or is_bfloat16(column.dtype)
    )


def _sample(outputs: Outputs, paths: list[Path]) -> Array:
    """Return equally many values of each output, with 0 for those that are not finite."""
    values = np.zeros((len(paths), _COMPARED_VALUES))
    for row, path in zip(values, paths, strict=True):
        column = outputs.columns.get(path)
        if isinstance(column, np.ndarray) and column.size and _has_floats(column):
            places = np.linspace(0, column.size - 1, _COMPARED_VALUES).round().astype(np.int64)
            row[:] = column.flat[places].astype(np.float64)
    return np.nan_to_num(values, nan=0, posinf=0, neginf=0)
