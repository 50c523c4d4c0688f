"""An elastic job whose disk is full for some steps says so, goes on, and saves again afterwards."""

import errno
import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from waiting import wait_until

from hpc_dl.checkpoint import Store
from hpc_dl.checkpoint.format import files as checkpoint_files
from hpc_dl.core import files
from hpc_dl.data import ArrayImages
from hpc_dl.jobs.training import TrainingPlan, session
from hpc_dl.jobs.training.session import Saving
from unit.checkpoint.test_elastic import Job, Training

pytestmark = pytest.mark.system

SAMPLES = 96
#: Numbers of complete steps after which the disk has no room.
FULL = range(3, 9)


class Disk:
    """Stands for ``os`` where files are written."""

    is_full = False

    def __getattr__(self, name: str) -> Any:
        if self.is_full and name in ("write", "mkdir"):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return getattr(os, name)


@pytest.mark.parametrize(
    ("change", "left"),
    [
        ("none", {0, 1, 2}),
        pytest.param("1 is lost", {0, 2}, marks=pytest.mark.slow),
        ("0 is lost", {1, 2}),  # The next one has to lock the folder, on the full disk.
        pytest.param("3 joins", {0, 1, 2, 3}, marks=pytest.mark.slow),
    ],
)
def test_training_goes_on_while_the_disk_is_full(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    change: str,
    left: set[int],
) -> None:
    images = ArrayImages(np.zeros((SAMPLES, 1, 1, 1), np.float32), np.arange(SAMPLES), SAMPLES)
    disk, store = Disk(), Store(tmp_path / "checkpoints")
    for module in (files, checkpoint_files):
        monkeypatch.setattr(module, "os", disk)

    def main(training: Training) -> None:
        comm, seen = training.comm, training.model["seen"]
        plan = TrainingPlan(images, None, comm.rank, comm.size, epochs=1, batch_size=2, seed=1)
        with session("test", {}, plan, tmp_path, Saving(every=2)) as running:
            running.begin(plan, model=training)
            checkpoint = running._checkpoint
            assert checkpoint is not None
            for batch in plan.counted_batches():
                # The disk changes between two saves, and so it is known which of them fail.
                assert wait_until(lambda: not checkpoint._session.writer.busy, 30)
                comm.barrier()
                disk.is_full = running.steps in FULL
                if running.steps == 5 and change == f"{training.number} is lost":
                    training.die()
                if running.steps == 5 and (change, training.number) == ("3 joins", 0):
                    training.start_another()
                if running.steps == FULL[-1]:
                    kept.add(tuple(entry.step for entry in store.contents().complete))
                seen += comm.allreduce(np.bincount(batch.labels, minlength=len(seen)))
                running.step(plan, dict)
            running.end(plan)
            steps[training.number] = running.steps
            running.run.finish({})

    steps: dict[int, int] = {}
    kept: set[tuple[int, ...]] = set()
    job = Job(3, 4, main)
    job.wait()
    assert set(steps) == left
    assert kept == {(2,)}
    assert {store.contents().complete[0].step} == set(steps.values())
    for number in left:
        seen = job.trainings[number].model["seen"]
        assert seen.max() == 1
        assert seen.sum() > SAMPLES - len(left)  # too few for all ranks wait for the next epoch
    warnings = [text for text in caplog.messages if "continues without this checkpoint" in text]
    assert warnings
    assert all("No space left on device" in text and "free some space" in text for text in warnings)
