"""Saves that the nodes' monitors request near their memory limits."""

import random
import signal
import time

from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.saving.save_session import SaveSession
from hpc_dl.checkpoint.scheduling import save_scheduler
from hpc_dl.cluster.launcher_env import SAVE_SIGNAL


def test_the_requests_of_many_nodes_leave_time_to_train(tmp_path, monkeypatch):
    saved, skipped, monotonic = [], [], time.monotonic

    def save(_self, step, is_explicit):
        saved.append(step)
        skipped.append(100)

    monkeypatch.setattr(save_scheduler, "steps_to_next_exchange", lambda *_: 1)
    monkeypatch.setattr(SaveSession, "save_now", save)
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + sum(skipped))
    with Checkpointer(tmp_path, every_steps=1000).track(rng=random.Random(0)) as checkpoint:
        for step in range(1, 10):
            skipped.append(300)
            if step <= 3:
                signal.raise_signal(SAVE_SIGNAL)
            checkpoint.step(step)
    assert saved == [1, 5], "a later request is postponed, but not dropped"
