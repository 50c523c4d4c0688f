"""Report what a LightningModule logs, as ``hvd.report`` does in a custom loop."""

from collections.abc import Mapping
from typing import Any

from hpc_dl.observe.write_queue import write_queue
from hpc_dl.torch.lightning.package import Logger
from hpc_dl.world.reports import reporter


class ReportLogger(Logger):
    """Passes logged metrics to ``hvd.report``: ``Trainer(logger=ReportLogger())``."""

    def __init__(self) -> None:
        super().__init__()
        self._trainer: Any = None

    @property
    def name(self) -> str:
        """The name of the directory in which Lightning stores its own checkpoints."""
        return "lightning"

    @property
    def version(self) -> str:
        """An empty string: restarts of a run do not get numbered directories."""
        return ""

    def log_graph(self, model: Any, *args: Any, input_array: object = None) -> None:
        """Remember the model's Trainer; Lightning calls this before the first step."""
        self._trainer = model.trainer

    def log_hyperparams(self, params: object, *args: Any, **kwargs: Any) -> None:
        """Do nothing: the script's command line is recorded instead."""

    def log_metrics(self, metrics: Mapping[str, Any], step: int | None = None) -> None:
        """Report metrics at the Trainer's global step.

        Args:
            metrics: values by name; ``"epoch"`` is the zero-based epoch.
            step: Lightning's step, which is used only if the Trainer is not known yet.
        """
        values = dict(metrics)
        epoch = values.pop("epoch", None)
        trainer = self._trainer
        if trainer is None:
            done = step
            total = None
            show = True
        else:
            done, show = trainer.global_step, trainer.progress_bar_callback is None
            planned = trainer.estimated_stepping_batches
            total = int(planned) if planned < float("inf") else None
        reporter().report(values, done, total, None if epoch is None else int(epoch) + 1, show)

    def finalize(self, status: str) -> None:
        """Wait until all reports are written; Lightning calls this when training has ended."""
        write_queue.flush()
