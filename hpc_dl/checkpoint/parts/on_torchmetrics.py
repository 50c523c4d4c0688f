"""Checkpointing of the states that torchmetrics accumulates, which ``state_dict`` leaves out."""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torchmetrics import Metric, MetricCollection
from torchmetrics.utilities import data

from hpc_dl.checkpoint.format.containers import map_values
from hpc_dl.checkpoint.parts.base import Part, PerRank, entries_of_all
from hpc_dl.checkpoint.parts.on_torch import Module
from hpc_dl.errors import CheckpointError
from hpc_dl.training.compiled_names import uncompiled_name

_UPDATES = "_update_count"


def part_of(name: str, thing: object) -> Part | None:
    """Return the part for a module that is or has a metric, or None for any other object."""
    if isinstance(thing, torch.nn.Module) and not isinstance(thing, PerRank) and has_metrics(thing):
        return ModuleWithMetrics(name, thing)
    return None


def has_metrics(module: torch.nn.Module) -> bool:
    """Return whether a module is a metric, or contains one."""
    return any(isinstance(inner, Metric) for inner in module.modules())


class ModuleWithMetrics(Module):
    """A module whose per-rank state is what its metrics have accumulated."""

    def _metrics(self) -> dict[str, Metric]:
        found = {}
        for name, module in self.plain().named_modules():
            if isinstance(module, MetricCollection):
                module.values(copy_state=False)  # It updates only one member of a compute group.
            elif isinstance(module, Metric):
                found[uncompiled_name(name) or "self"] = module
        return found

    def rank_state(self) -> dict[str, Any]:
        return {
            name: {key: getattr(metric, key) for key in (*metric._defaults, _UPDATES)}
            for name, metric in self._metrics().items()
        }

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        for name, metric in self._metrics().items():
            saved = entries_of_all(states, name)
            if not saved:
                continue
            state = saved[rank] if len(saved) == size else self._share(metric, saved, rank, size)
            for key, value in state.items():
                setattr(metric, key, _copied_to(value, metric.device))
            metric._computed = None

    def _share(
        self, metric: Metric, saved: Sequence[Mapping[str, Any]], rank: int, size: int
    ) -> dict[str, Any]:
        """Divide the states among other ranks, so that their reduction over the ranks is kept."""
        state = {_UPDATES: max(x[_UPDATES] for x in saved)}
        for key, default in metric._defaults.items():
            reduce = metric._reductions[key]
            values = [x[key] for x in saved]
            own = values[rank::size]
            if isinstance(default, list):
                state[key] = [item for items in own for item in items]
            elif reduce is data.dim_zero_cat:
                state[key] = data.dim_zero_cat(own) if own else default
            elif reduce is data.dim_zero_sum:
                state[key] = reduce(torch.stack(own)) if own else default
            elif reduce in (data.dim_zero_max, data.dim_zero_min, data.dim_zero_mean):
                state[key] = reduce(torch.stack(values))
            elif all(torch.equal(value, default.cpu()) for value in values):
                state[key] = default
            else:
                raise CheckpointError(
                    f"{self.name}: {type(metric).__name__} has no rule for merging the {key!r} of "
                    f"the {len(saved)} ranks that saved. Resume on {len(saved)} ranks until the "
                    "metric has been reset, and save then"
                )
        return state


def _copied_to(value: Any, device: torch.device) -> Any:
    if isinstance(value, torch.Tensor):
        return value.to(device, copy=True)
    return map_values(lambda item: _copied_to(item, device), value)
