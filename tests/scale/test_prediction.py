"""The files and messages of ``hvd.predict(to=...)`` in large simulated jobs."""

import random

import numpy as np
import pytest
from predicting import indices, predict

from hpc_dl import prediction
from hpc_dl.checkpoint.scheduling.stop import Reason, StopWatcher
from hpc_dl.comm import Choice
from hpc_dl.core import retries
from hpc_dl.errors import Interrupted
from hpc_dl.prediction import loop
from hpc_dl.prediction.batches import divide
from hpc_dl.world import state
from scale.harness import SIZES, MirrorCommunicator, measured

pytestmark = pytest.mark.system


def first_rank(size, steps, folder, monkeypatch):
    """Count what rank 0 does until it has stopped, with 100 steps between two exchanges."""
    comm = MirrorCommunicator(0, size)
    taken = []
    monkeypatch.setattr(state._thread_worlds, "world", state.World(comm, Choice("", ""), None))
    monkeypatch.setattr(loop, "steps_to_next_exchange", lambda *_: 100)
    monkeypatch.setattr(loop, "active_watcher", StopWatcher)  # It leaves the signals alone.
    monkeypatch.setattr(
        StopWatcher, "reason_to_stop", lambda *_: Reason.SIGUSR1 if len(taken) > steps else None
    )
    monkeypatch.setattr(Interrupted, "raised", False)

    def compute(x, seed):
        taken.append(x[0])
        return np.zeros((len(x), 8), np.float32)

    source = indices(size * 4 * 1000, 4)
    to = folder / f"{size}-{steps}"
    with measured(folder, lines=True) as used, pytest.raises(Interrupted):
        prediction.predict(compute, source, to=to, show=False, compare_ranks=True)
    files = list(folder.glob(f"{size}-{steps}.partial/*.journal"))
    return np.array([comm.calls.total(), comm.received, used.lines, used.files.total(), len(files)])


def test_a_rank_writes_one_file_and_its_steps_cost_the_same_at_any_size(tmp_path, monkeypatch):
    first_rank(SIZES[0], 0, tmp_path, monkeypatch)  # This imports the modules.
    per_exchange = []
    for size in SIZES:
        short, long = (first_rank(size, steps, tmp_path, monkeypatch) for steps in (100, 200))
        messages, received, lines, operations, files = long - short
        print(
            f"{size} ranks: a start has {short.tolist()}, 100 steps add {(long - short).tolist()}"
        )
        assert (messages, operations, files) == (2, 0, 0)  # One agreement, and one all-reduce.
        assert received <= 128
        assert short[0] <= 60
        assert short[1] <= 8 * size + 10_000  # One integer of each rank, and 512 compared values.
        assert short[4] == 1
        per_exchange.append(lines)
    assert max(per_exchange) <= per_exchange[0] + 50


def test_each_start_adds_at_most_one_file_per_rank_and_one_per_gap():
    rng = random.Random(0)
    missing = [range(10_000_000)]
    for size in (8192, 64):
        shares = [divide(missing, rank, size) for rank in range(size)]
        spans = [span for share in shares for span in share]
        assert size <= len(spans) < size + len(missing)
        assert sum(map(len, spans)) == sum(map(len, missing))
        missing = [span[rng.randrange(len(span)) :] for span in spans]


def test_the_result_has_one_file_per_rank(tmp_path, monkeypatch):
    monkeypatch.setattr(retries, "time_left", None)
    results = predict(32, lambda x: x, indices(1000, 4), to=tmp_path / "out")
    assert results == [None] * 32
    assert len(list(tmp_path.glob("out/*.parquet"))) == 32
