"""Metrics as TensorBoard, MLflow and Weights & Biases read them.

`make test` installs none of these: `pip install -e '.[tensorboard,mlflow,wandb]'` before.
"""

import importlib.util
import struct
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from hpc_dl.observe.reporter import Reporter

Steps = dict[int, float]


def in_tensorboard(folder: Path) -> Steps:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(folder / "tensorboard"))
    events.Reload()
    return {event.step: round(event.value, 4) for event in events.Scalars("loss")}


def in_mlflow(folder: Path) -> Steps:
    from mlflow.tracking import MlflowClient

    client = MlflowClient(tracking_uri=f"sqlite:///{folder}/mlflow.db")
    (experiment,) = (one for one in client.search_experiments() if one.name == "hpc_dl")
    (run,) = client.search_runs([experiment.experiment_id])
    assert run.info.status == "FINISHED"
    history = client.get_metric_history(run.info.run_id, "loss")
    return {metric.step: metric.value for metric in history}


def log_records(data: bytes) -> Iterator[bytes]:
    """Yield the records of a log of LevelDB, which has blocks of 32 KiB, after a header."""
    place, record = 7, b""
    while place + 7 <= len(data):
        if 32768 - place % 32768 < 7:
            place += 32768 - place % 32768
        length, kind = struct.unpack_from("<HB", data, place + 4)
        record += data[place + 7 : place + 7 + length]
        place += 7 + length
        if kind in (1, 4):  # whole, or the last part
            yield record
            record = b""


def in_wandb(folder: Path) -> Steps:
    """Read what ``wandb sync`` would upload."""
    from wandb.proto import wandb_internal_pb2 as messages

    found: Steps = {}
    files = sorted(folder.glob("wandb/offline-run-*/*.wandb"))
    assert len({file.stem for file in files}) == 1, "both starts are one run"
    for file in files:
        for data in log_records(file.read_bytes()):
            record = messages.Record()
            record.ParseFromString(data)
            values = {item.key or item.nested_key[0]: item for item in record.history.item}
            if "loss" in values:
                found[int(values["_step"].value_json)] = float(values["loss"].value_json)
    return found


@pytest.mark.parametrize(
    ("name", "read"), [("tensorboard", in_tensorboard), ("mlflow", in_mlflow), ("wandb", in_wandb)]
)
@pytest.mark.filterwarnings("ignore")
def test_metrics_arrive_and_a_restart_continues_the_run(
    name: str, read: Callable[[Path], Steps], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if importlib.util.find_spec(name) is None:
        pytest.skip(f"{name} is not installed")
    monkeypatch.setenv("HPC_DL_TRACKERS", name)
    for variable in ("MLFLOW_TRACKING_URI", "WANDB_MODE"):
        monkeypatch.delenv(variable, raising=False)
    with warnings.catch_warnings():
        for first, value in ((1, 0.25), (3, 0.5)):
            reporter = Reporter(tmp_path, 0, 1)
            for step in range(first, first + 3):
                reporter.report({"loss": value, "accuracy": float("nan")}, step, 10)
            assert reporter.recorder is not None
            assert reporter.recorder.trackers.names == (name,), "it has failed"
            reporter.close(complete=False)
        assert read(tmp_path) == {1: 0.25, 2: 0.25, 3: 0.5, 4: 0.5, 5: 0.5}
