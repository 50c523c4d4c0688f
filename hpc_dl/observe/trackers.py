"""Log a run's metrics to the experiment trackers TensorBoard, MLflow and Weights & Biases.

Each client runs in a child process of rank 0 (`hpc_dl.observe.tracker_process`), and writes into
the run directory. Nothing is sent over the network unless a tracker's own environment variables
request it. A restart continues the tracker's run, whereas a copy of the directory begins a new one.
"""

import importlib.util
import logging
import math
import os
import re
import secrets
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.cluster.launcher_env import TRACKERS
from hpc_dl.errors import Interrupted, MissingComponentError, OptionError
from hpc_dl.observe.metrics import is_number
from hpc_dl.observe.tracker_process import EndStatus, Tracker, TrackerEntry, TrackerProcess
from hpc_dl.stopping import shutdown

log = logging.getLogger("hpc_dl")
#: The variable that lists the enabled trackers, separated by commas.
VARIABLE = TRACKERS
#: Keys that give a record's position and are not metrics.
_POSITION = ("epoch", "step", "seconds")
#: The first version that resumes an offline run. A site's module may provide an older one.
_MIN_WANDB = (0, 31, 3)


class TensorBoard:
    """Writes TensorBoard event files to ``tensorboard`` in the run directory."""

    def __init__(self, folder: Path):
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        self._writer = EventFileWriter(str(folder / "tensorboard"))
        self._step = math.inf

    def write(self, entries: Sequence[TrackerEntry]) -> None:
        from tensorboard.compat.proto.event_pb2 import Event, SessionLog
        from tensorboard.compat.proto.summary_pb2 import Summary

        for step, when, values in entries:
            if step < self._step:  # A start or a rollback hides earlier events from this step on.
                begin = SessionLog(status=SessionLog.START)
                self._writer.add_event(Event(wall_time=when, step=step, session_log=begin))
            self._step = step
            scalars = [Summary.Value(tag=tag, simple_value=v) for tag, v in values.items()]
            self._writer.add_event(Event(wall_time=when, step=step, summary=Summary(value=scalars)))
        self._writer.flush()

    def close(self, status: EndStatus) -> None:
        self._writer.close()


class MLflow:
    """Logs to ``mlflow.db`` in the run directory, or to ``MLFLOW_TRACKING_URI`` if it is set."""

    def __init__(self, folder: Path):
        os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
        from mlflow.tracking import MlflowClient

        uri = os.environ.get("MLFLOW_TRACKING_URI") or f"sqlite:///{folder}/mlflow.db"
        self._client = MlflowClient(tracking_uri=uri)
        self._run = _run_id(folder / "mlflow.run", lambda: self._create_run(folder.name))
        self._client.update_run(self._run, status="RUNNING")  # An earlier start has ended it.

    def _create_run(self, name: str) -> str:
        experiment = self._client.get_experiment_by_name("hpc_dl")
        number = (
            self._client.create_experiment("hpc_dl")
            if experiment is None
            else experiment.experiment_id
        )
        return str(self._client.create_run(number, run_name=name).info.run_id)

    def write(self, entries: Sequence[TrackerEntry]) -> None:
        from mlflow.entities import Metric

        metrics = [
            # MLflow rejects other characters.
            Metric(re.sub(r"[^\w\-./ ]", "_", name), value, int(1000 * when), step)
            for step, when, values in entries
            for name, value in values.items()
        ]
        self._client.log_batch(self._run, metrics=metrics)

    def close(self, status: EndStatus) -> None:
        self._client.set_terminated(self._run, status.value)


class WeightsAndBiases:
    """Logs to ``wandb`` in the run directory, for a later upload with ``wandb sync``."""

    def __init__(self, folder: Path):
        os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
        os.environ.pop("WANDB_SERVICE", None)  # The script's own service ends with the script.
        import wandb

        # When Slurm signals all processes, W&B's service ends, and the client would not replace it.
        with suppress(Exception, SystemExit):
            wandb.teardown()
        mode = os.environ.get("WANDB_MODE", "offline")
        version = tuple(map(int, re.findall(r"\d+", wandb.__version__)[:3]))
        if mode == "offline" and version < _MIN_WANDB:
            # With the ID of an earlier start, `wandb sync` would overwrite that start's metrics.
            run_id = secrets.token_hex(4)
        else:
            run_id = _run_id(folder / "wandb.run", lambda: secrets.token_hex(4))
        self._run = wandb.init(
            project=os.environ.get("WANDB_PROJECT", "hpc_dl"),
            name=folder.name,
            id=run_id,
            dir=folder,
            mode=mode,
            # Without this, each start overwrites the run's history, also in `wandb sync`.
            resume="allow",
        )
        # W&B's own step cannot go back, so it would drop the steps that a run repeats.
        self._run.define_metric("*", step_metric="step")

    def write(self, entries: Sequence[TrackerEntry]) -> None:
        for step, _, values in entries:
            self._run.log({**values, "step": step})

    def close(self, status: EndStatus) -> None:
        self._run.finish(exit_code=int(status is not EndStatus.FINISHED))


def _run_id(file: Path, create: Callable[[], str]) -> str:
    """Return the tracker's ID of a run, which a restart continues and a copy does not.

    Args:
        file: Holds the ID and its own path. A crash may have left it empty or full of zeros.
        create: Returns the ID of a new run.
    """
    content = file.read_bytes() if file.exists() else b""
    known, _, written_at = os.fsdecode(content).partition("\n")
    is_copy = os.path.isfile(written_at) and not file.samefile(written_at)
    if is_copy or not known.isalnum():
        known = create()
    if (new := os.fsencode(f"{known}\n{file}")) != content:
        file.write_bytes(new)
    return known


class _Program(NamedTuple):
    """A tracker's factory, the module that it needs, and the extra that installs that module."""

    make: Callable[[Path], Tracker]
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
    """The enabled trackers of a run. Only `close` waits for them, and no method raises."""

    def __init__(self, folder: Path, names: str | None = None):
        """Select the trackers. They are started by `start` or the first record.

        Args:
            folder: The run directory.
            names: Comma-separated tracker names. Defaults to ``HPC_DL_TRACKERS``.
        """
        given = os.environ.get(VARIABLE, "") if names is None else names
        self._folder, self.names = folder.absolute(), check_trackers(given)
        """The names of the trackers whose processes have not failed."""
        self._processes: dict[str, TrackerProcess] = {}

    def write(self, record: Mapping[str, Any]) -> None:
        """Log the numeric metrics of a ``metrics.jsonl`` record."""
        values = {
            name: float(value)
            for name, value in record.items()
            if name not in _POSITION and is_number(value)
        }
        entry = TrackerEntry(record.get("step", record.get("epoch", 0)), time.time(), values)
        self.start()
        for name in self.names:
            try:
                self._processes[name].send(entry)
            except OSError as error:
                self._disable(name, error)

    def start(self) -> None:
        """Start the processes that are not running yet, which waits for the file system."""
        for name in self.names:
            if name not in self._processes:
                try:
                    self._processes[name] = TrackerProcess(name, _PROGRAMS[name].make, self._folder)
                except OSError as error:
                    self._disable(name, error)

    def _disable(self, name: str, error: OSError) -> None:
        log.warning("the tracker %s failed and is disabled: %s", name, error)
        self.names = tuple(other for other in self.names if other != name)

    def close(self, complete: bool = True) -> None:
        """Wait up to ``HPC_DL_SHUTDOWN_TIMEOUT`` for the trackers to write their last records.

        Args:
            complete: Whether the run has finished, rather than failed or stopped.
        """
        processes, self._processes = self._processes.values(), {}
        if not processes:
            return
        # A failed rank has that time for its whole shutdown, including other exit handlers.
        seconds = shutdown.timeout(os.environ) / (3 if shutdown.has_failed() else 1)
        deadline = time.monotonic() + seconds
        unfinished = EndStatus.KILLED if Interrupted.raised else EndStatus.FAILED
        for process in processes:
            process.finish(deadline, EndStatus.FINISHED if complete else unfinished)
        for process in processes:
            process.wait(deadline)
