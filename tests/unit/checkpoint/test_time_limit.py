"""A run stops before a validation that would outlast its time limit."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from hpc_dl.checkpoint import Checkpointer, Interrupted
from hpc_dl.checkpoint.saving import save_session
from hpc_dl.checkpoint.scheduling.save_scheduler import SaveScheduler
from hpc_dl.checkpoint.scheduling.stop import StopWatcher
from hpc_dl.checkpoint.storage import directory
from unit.checkpoint.test_checkpointer import on_ranks

EPOCH_STEPS, STEP_SECONDS, VALIDATION_SECONDS = 20, 50, 400
#: Trains with a time limit, and returns the seconds after which the run has stopped.
Start = Callable[..., float]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Start:
    now = 0.0
    monkeypatch.setattr(save_session, "SaveScheduler", partial(SaveScheduler, now=lambda: now))
    monkeypatch.setattr(save_session, "StopWatcher", partial(StopWatcher, now=lambda: now))

    def train(limit: float, counts_per_epoch: bool = False) -> float:
        nonlocal now
        now = 0.0
        monkeypatch.setattr(directory, "find_deadline", lambda _: limit)
        with suppress(Interrupted), Checkpointer(tmp_path, every_steps=1000) as checkpoint:
            for done in range(checkpoint.track(state={}).restore() or 0, 100):
                now += STEP_SECONDS
                checkpoint.step(1 + (done % EPOCH_STEPS if counts_per_epoch else done))
                if (done + 1) % EPOCH_STEPS == 0:
                    now += VALIDATION_SECONDS
        return now

    # On a thread, the stop leaves the signal handlers of this process alone.
    return lambda *arguments: on_ranks(1, lambda _: train(*arguments))[0]


@pytest.mark.parametrize("counts_per_epoch", [False, True])
def test_a_validation_of_this_start_is_allowed_for(start: Start, counts_per_epoch: bool) -> None:
    assert 2000 < start(2600, counts_per_epoch) < 2600  # The second one would begin at 2,400 s.


def test_a_validation_of_an_earlier_start_is_allowed_for(start: Start) -> None:
    assert start(1900) == 1450
    assert 600 < start(1200) < 1200  # The next one would begin at 950 s.


def test_an_earlier_gap_leaves_a_short_job_time_to_train(start: Start) -> None:
    start(1900)
    assert 200 <= start(400) < 400
