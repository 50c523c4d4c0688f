"""Bring a Trainer's state from an older checkpoint into the form that `TrainerPart` saves."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from hpc_dl.torch.lightning.metrics import NO_METRICS


def migrate(
    state: Mapping[str, Any], rank_states: Sequence[Any], warn: Callable[[str], None]
) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return the shared and the per-rank states with all entries.

    Args:
        state: The shared state. It may be changed.
        rank_states: The per-rank states, which the oldest checkpoints lack.
        warn: Receives the reason if the run cannot continue exactly.
    """
    defaults = {"should_stop": False, "groups": [], "groups_before_epoch": [], "attributes": {}}
    migrated = {**defaults, "constants": "", **state}
    if "modes" not in state:
        migrated["modes"] = _unfrozen(state["lightning"].get("callbacks", {}))
    if not rank_states:
        loop = state["lightning"]["loops"]["fit_loop"]
        epochs = loop["epoch_progress"]["current"]
        # The end of an epoch was saved after the start hooks of the next one.
        if not loop["epoch_loop.batch_progress"]["current"]["completed"]:
            epochs["started"] = epochs["processed"] + 1
        if epochs["started"] > epochs["processed"]:
            warn(
                "an earlier version of hpc_dl wrote this checkpoint, without the random state of "
                "samplers and the metrics of the current epoch"
            )
        rank_states = [{"loaders": {}, "metrics": NO_METRICS}]
    completed = []
    for own in rank_states:
        tensors = {"saved": {}, "too_large": [], "hidden": {}, **own.get("tensors", {})}
        completed.append({"gradients": [], **own, "tensors": tensors})
    return migrated, completed


def _unfrozen(callbacks: Mapping[str, Any]) -> dict[str, bool]:
    """Return the flags of the parameters that a ``BaseFinetuning`` has added to an optimizer."""
    return {
        f"{name}.requires_grad": True
        for state in callbacks.values()
        if isinstance(state, Mapping)
        for groups in state.get("internal_optimizer_metadata", {}).values()
        for group in groups[1:]
        for name in group["params"]
    }
