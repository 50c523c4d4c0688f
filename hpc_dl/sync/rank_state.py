"""The compression state of a rank in a checkpoint: its format, resharding and renaming.

Every optimizer saves and loads this state. Without compression, it is empty.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from hpc_dl.comm.protocol import Array, Op
from hpc_dl.errors import OptionError
from hpc_dl.training.compiled_names import renamed_like

#: Compression state by parameter: ``saved[name]["residual"]`` is flat and has the parameter's size.
Saved = dict[str, dict[str, Array]]
#: Marks a state that ``reshard`` made for all ranks, from which each takes its own shard.
RESHARDED = "resharded"
#: The entry of a state that holds the choice; no parameter has this name.
CHOICE_KEY = "compression=auto"
#: The entry of a parameter's state that holds its warm-up, if its compressor has one by default.
WARMUP_KEY = "warmup"
#: Returns the optimizer's current step number, which is the same on all ranks.
Clock = Callable[[], int]


def describe_mismatch(name: str, key: str, value: Array, size: int) -> str:
    """Return the error message for a state entry whose size differs from its parameter's."""
    return (
        f"compression state of {name!r}: {key} has {value.size} values, the parameter has {size}; "
        "load the state of the same model"
    )


def reshard(states: Sequence[Saved], *, op: Op = Op.AVERAGE, size: int | None = None) -> Saved:
    """Merge the compression states of all ranks into one state for a different world size.

    The total residual is preserved, so nothing is lost or counted twice. With averaging, each new
    rank gets the mean of the residuals. With summing, each gets an equal share of their sum. Server
    residuals, which belong to the shard that each rank sums, cover different elements on different
    ranks and are added up.

    Args:
        op: How gradients are combined: AVERAGE or SUM.
        size: The new world size. Required for SUM.

    Raises:
        OptionError: ``op`` is SUM and ``size`` is missing.
    """
    if not states:
        return {}
    share = 1.0
    if op is Op.SUM:
        if size is None:
            raise OptionError(
                f"reshard() of the states of {len(states)} ranks with op=Sum; give size=, the "
                "number of ranks that share their residuals"
            )
        share = len(states) / size
    result: Saved = {}
    # The stages of a pipeline have different parameters.
    for name in dict.fromkeys(name for state in states for name in state):
        every = [state[name] for state in states if name in state]
        first = every[0]
        result[name] = {
            key: _merge(key, [state[key] for state in every if key in state], share)
            for key in first
        }
        if "server" in first:
            result[name][RESHARDED] = np.array(True)
    return result


def _merge(key: str, every: Sequence[Array], share: float) -> Array:
    if key not in ("server", "residual", "momentum"):
        return every[0]
    if all(x is every[0] for x in every):
        # A large job averages these while it reads a checkpoint.
        return np.asarray(every[0] * (share * (len(every) if key == "server" else 1)), np.float32)
    total = np.array(every[0])
    for x in every[1:]:  # Stacking them would need a copy per rank.
        total += x
    return np.asarray((total if key == "server" else total / len(every)) * share, np.float32)


def state_of_rank(states: Sequence[Saved], rank: int, size: int, op: Op) -> Saved:
    """Return the state with which a rank resumes: its own, or all states resharded.

    Args:
        states: The saved states, by rank.
        rank: This rank.
        size: The current world size.
        op: The reduction operation of the gradients.
    """
    return states[rank] if len(states) == size else reshard(states, op=op, size=size)


def rename_by_position(saved: Saved, before: Sequence[str], names: Sequence[str]) -> Saved:
    """Rename the parameters of a state to the current names at the same positions.

    Keras keeps numbering unnamed layers, so ``dense_2`` becomes ``dense_4`` in a process's next
    model.

    Args:
        saved: The state, by the former names.
        before: The former names of all parameters, in order.
        names: The current names. If their number differs, this is another model, and nothing is
            renamed.
    """
    if len(before) != len(names):
        return saved
    now = dict(zip(before, names, strict=True))
    return {
        now.get(old, old): rename_state_keys(state, old, now.get(old, old))
        for old, state in saved.items()
    }


def with_current_names(saved: Saved, names: Iterable[str]) -> Saved:
    """Rename the parameters of a state that was saved when other modules were compiled."""
    return rename_by_position(saved, list(saved), list(renamed_like(saved, names)))


def rename_state_keys(state: Mapping[str, Any], old: str, new: str) -> dict[str, Any]:
    """Rename the entries of a parameter's state that contain its name."""
    return {
        key.removesuffix(old) + new if key.endswith(f".{old}") else key: value
        for key, value in state.items()
    }
