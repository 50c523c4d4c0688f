"""Log a run's metrics to the experiment trackers TensorBoard, MLflow and Weights & Biases.

Rank 0 writes into the run directory. Nothing is sent over the network unless a tracker's own
environment variables request it.
"""

import importlib.util
import logging
import os
import re
import secrets
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from hpc_dl.errors import MissingComponentError, OptionError
from hpc_dl.observe.metrics import is_number

log = logging.getLogger("hpc_dl")
#: The variable that lists the enabled trackers, separated by commas.
VARIABLE = "HPC_DL_TRACKERS"
#: Keys that give a record's position and are not metrics.
_POSITION = ("epoch", "step", "seconds")


class Tracker(Protocol):
    """The interface of an experiment tracker."""

    def write(self, step: int, values: Mapping[str, float]) -> None:
        """Write the metrics of a step."""

    def close(self) -> None:
        """Flush and close the tracker."""


class TensorBoard:
    """Writes TensorBoard event files to ``tensorboard`` in the run directory."""

    def __init__(self, folder: Path, step: int):
        """Start at ``step``, which hides an earlier start's events from that step on."""
        from tensorboard.compat.proto.event_pb2 import Event, SessionLog
        from tensorboard.compat.proto.summary_pb2 import Summary
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        self._event, self._summary = Event, Summary
        self._writer = EventFileWriter(str(folder / "tensorboard"))
        begin = SessionLog(status=SessionLog.START)
        self._writer.add_event(Event(wall_time=time.time(), step=step, session_log=begin))

    def write(self, step: int, values: Mapping[str, float]) -> None:
        entries = [self._summary.Value(tag=tag, simple_value=v) for tag, v in values.items()]
        event = self._event(wall_time=time.time(), step=step, summary=self._summary(value=entries))
        self._writer.add_event(event)

    def close(self) -> None:
        self._writer.close()


class MLflow:
    """Logs to ``mlflow.db`` in the run directory, or to ``MLFLOW_TRACKING_URI`` if it is set."""

    def __init__(self, folder: Path, step: int):
        from mlflow.entities import Metric
        from mlflow.tracking import MlflowClient

        self._metric = Metric
        uri = os.environ.get("MLFLOW_TRACKING_URI") or f"sqlite:///{folder.absolute()}/mlflow.db"
        self._client = MlflowClient(tracking_uri=uri)
        known = folder / "mlflow.run"  # A restart continues the same MLflow run.
        if known.exists():
            self._run = known.read_text()
            return
        experiment = self._client.get_experiment_by_name("hpc_dl")
        number = (
            self._client.create_experiment("hpc_dl")
            if experiment is None
            else experiment.experiment_id
        )
        self._run = self._client.create_run(number, run_name=folder.name).info.run_id
        known.write_text(self._run)

    def write(self, step: int, values: Mapping[str, float]) -> None:
        now = int(1000 * time.time())
        # MLflow rejects other characters.
        names = {re.sub(r"[^\w\-./ ]", "_", name): value for name, value in values.items()}
        metrics = [self._metric(name, value, now, step) for name, value in names.items()]
        self._client.log_batch(self._run, metrics=metrics)

    def close(self) -> None:
        self._client.set_terminated(self._run)


class WeightsAndBiases:
    """Logs to ``wandb`` in the run directory, for a later upload with ``wandb sync``."""

    def __init__(self, folder: Path, step: int):
        import wandb

        known = folder / "wandb.run"
        name = known.read_text() if known.exists() else secrets.token_hex(4)
        known.write_text(name)
        mode = os.environ.get("WANDB_MODE", "offline")
        self._run = wandb.init(
            project=os.environ.get("WANDB_PROJECT", "hpc_dl"),
            name=folder.name,
            id=name,
            dir=folder,
            mode=mode,
            # Without this, a requeued job overwrites the run's history on the server. Offline,
            # there is no server to resume from, and `wandb sync` joins the starts by their id.
            resume=None if mode in ("offline", "dryrun", "disabled") else "allow",
        )

    def write(self, step: int, values: Mapping[str, float]) -> None:
        self._run.log(dict(values), step=step)

    def close(self) -> None:
        self._run.finish()


class _Program(NamedTuple):
    """A tracker's factory, the module that it needs, and the extra that installs that module."""

    make: Callable[[Path, int], Tracker]
    module: str
    extra: str


_PROGRAMS = {
    "tensorboard": _Program(TensorBoard, "tensorboard", "tensorboard"),
    "mlflow": _Program(MLflow, "mlflow", "mlflow"),
    "wandb": _Program(WeightsAndBiases, "wandb", "wandb"),
}


def check_trackers(names: str) -> tuple[str, ...]:
    """Parse and validate a comma-separated list of trackers, before training starts.

    Raises:
        OptionError: A name is unknown.
        MissingComponentError: A tracker's package is not installed.
    """
    found = tuple(dict.fromkeys(name.strip() for name in names.split(",") if name.strip()))
    for name in found:
        if name not in _PROGRAMS:
            raise OptionError(f"tracker {name!r}; valid: {', '.join(_PROGRAMS)}")
        program = _PROGRAMS[name]
        if importlib.util.find_spec(program.module) is None:
            raise MissingComponentError(
                f"the tracker {name} needs the package {program.module}, which is not installed "
                f"for {sys.executable}; run `pip install 'hpc_dl[{program.extra}]'`, or remove "
                "the tracker"
            )
    return found


class Trackers:
    """The enabled trackers of a run. One that fails is disabled, and training continues."""

    def __init__(self, folder: Path, names: str | None = None):
        """Select the trackers. Each is opened at the first record.

        Args:
            folder: The run directory.
            names: Comma-separated tracker names. Defaults to ``HPC_DL_TRACKERS``.
        """
        given = os.environ.get(VARIABLE, "") if names is None else names
        self._folder, self.names = folder, check_trackers(given)
        """The names of the trackers that have not failed."""
        self._open: dict[str, Tracker] = {}

    def _begin(self, name: str, step: int) -> None:
        self._open[name] = _PROGRAMS[name].make(self._folder, step)

    def write(self, record: Mapping[str, Any]) -> None:
        """Log the numeric metrics of a ``metrics.jsonl`` record."""
        step = record.get("step", record.get("epoch", 0))
        for name in self.names:
            if name not in self._open:
                self._try(name, partial(self._begin, name, step))
        values = {
            name: float(value)
            for name, value in record.items()
            if name not in _POSITION and is_number(value)
        }
        for name, tracker in list(self._open.items()):
            self._try(name, partial(tracker.write, step, values))

    def close(self) -> None:
        """Flush and close all trackers."""
        for name, tracker in list(self._open.items()):
            self._try(name, tracker.close)
        self._open.clear()

    def _try(self, name: str, call: Callable[[], object]) -> None:
        try:
            call()
        except Exception as error:  # No tracker error is a reason to stop training.
            log.warning("the tracker %s failed and is disabled: %s", name, error)
            self._open.pop(name, None)
            self.names = tuple(other for other in self.names if other != name)
