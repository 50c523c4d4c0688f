"""Save the metrics that accumulate during an epoch, which Lightning's checkpoint leaves out."""

from collections.abc import Callable, Mapping
from typing import Any

import torch
from lightning_utilities.core.apply_func import apply_to_collection
from torchmetrics import Metric

from hpc_dl.training.compiled_names import uncompiled_keys

#: The dicts of Lightning's logger connector that hold the latest value of each metric.
_LATEST = ("_callback_metrics", "_logged_metrics", "_progress_bar_metrics")
#: The state of `EpochMetrics` before anything is logged.
NO_METRICS: Mapping[str, Any] = {"logged": {}, "modules": {}, "latest": {x: {} for x in _LATEST}}
_LOG_OPTIONS = (
    *("fx", "name", "prog_bar", "logger", "on_step", "on_epoch"),
    *("add_dataloader_idx", "metric_attribute"),
)


class EpochMetrics:
    """This rank's ``log(on_epoch=True)`` accumulators, torchmetrics and latest metric values.

    An accumulator is restored when its metric is first logged again. If it were created earlier,
    Lightning would refuse a ``log`` call whose options have changed since the checkpoint, as
    ``sync_dist`` does when a run moves from one rank to several.
    """

    def __init__(self, trainer: Any):
        self._trainer = trainer
        self.results = trainer.fit_loop.epoch_loop._results
        self._pending: dict[str, Any] = {}

    def state(self) -> dict[str, Any]:
        """Return the state, without computing or synchronizing any metric."""
        logged = {
            key: _result_state(result)
            for key, result in self.results.items()
            if result.meta.on_epoch and not result.has_reset
        }
        connector = self._trainer._logger_connector
        return {
            "logged": self._pending | logged,
            "modules": {name: _metric_state(metric) for name, metric in self._metrics().items()},
            "latest": {name: getattr(connector, name) for name in _LATEST},
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Load the result of `state`."""
        device = self._trainer.strategy.root_device
        state = apply_to_collection(state, torch.Tensor, lambda tensor: tensor.to(device))
        modules = uncompiled_keys(state["modules"])
        for name, metric in self._metrics().items():
            _load_metric(metric, modules.get(name, {}), metric.device)
        for name in _LATEST:
            getattr(self._trainer._logger_connector, name).update(state["latest"][name])
        self._pending = dict(state["logged"])
        for key in self.results:
            self._restore(key)

    def update(self, original: Callable[..., None], key: str, *args: Any, **kwargs: Any) -> None:
        """Wrap ``update_metrics`` of the results, to restore an accumulator before its update."""
        self._restore(key)
        original(key, *args, **kwargs)

    def end_epoch(self, original: Callable[[], None]) -> None:
        """Wrap the end of an epoch, to include metrics that were logged only before the resume."""
        pending, self._pending = self._pending, {}
        for key, saved in pending.items():
            options = saved["options"]
            attribute = options["metric_attribute"]
            zero = torch.zeros((), device=self._trainer.strategy.root_device)
            value = zero if attribute is None else self._metrics().get(attribute)
            if value is not None:
                reduce = self._trainer.strategy.reduce
                self.results.log(value=value, batch_size=1, sync_dist_fn=reduce, **options)
                _load_metric(self.results[key], saved["state"], zero.device)
        original()
        for key in pending:
            self.results.pop(key, None)

    def _restore(self, key: str) -> None:
        if (saved := self._pending.pop(key, None)) is not None:
            _load_metric(self.results[key], saved["state"], self._trainer.strategy.root_device)

    def _metrics(self) -> dict[str, Metric]:
        modules = uncompiled_keys(dict(self._trainer.lightning_module.named_modules())).items()
        return {name: module for name, module in modules if isinstance(module, Metric)}


def _result_state(result: Any) -> dict[str, Any]:
    meta = result.meta
    options = {name: getattr(meta, name) for name in _LOG_OPTIONS} | {
        "reduce_fx": meta.reduce_fx.__name__,
        "sync_dist": meta.sync.should,
        "rank_zero_only": meta.sync.rank_zero_only,
    }
    return {"options": options, "state": _metric_state(result)}


def _metric_state(metric: Metric) -> dict[str, Any]:
    # `state_dict` leaves out these states unless the user has made them persistent.
    return {name: getattr(metric, name) for name in (*metric._defaults, "_update_count")}


def _load_metric(metric: Metric, state: Mapping[str, Any], device: torch.device) -> None:
    for name, value in state.items():
        setattr(metric, name, apply_to_collection(value, torch.Tensor, lambda x: x.to(device)))
    metric._computed = None
