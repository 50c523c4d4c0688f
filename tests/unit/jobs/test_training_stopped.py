"""Ranks that do not wait for each other save soon after a signal to stop, at any position."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.scheduling.stop import Reason
from hpc_dl.comm import Communicator, run_threads
from hpc_dl.data import ArrayImages
from hpc_dl.errors import Interrupted
from hpc_dl.jobs.training import Outcome, Session, TrainingPlan
from hpc_dl.jobs.training.schedule import Cosine
from hpc_dl.jobs.training.torch_loop import Learner, fit
from hpc_dl.observe import Run

pytestmark = pytest.mark.system

SIZE, EPOCHS = 3, 2


class SignalledRun(Run):
    """Counts its steps, and gets a signal to stop in one of them."""

    def __init__(self, plan: TrainingPlan, told_in: int | None):
        super().__init__(None, plan.epochs, plan.steps)
        self.taken, self.told_in = 0, told_in
        self.checkpoint: Any = None

    def step(self, *args: Any) -> None:
        super().step(*args)
        self.taken += 1
        if self.taken == self.told_in:
            self.checkpoint._session.watcher._reason = Reason.SIGTERM


def train(
    comm: Communicator, strategy: str, folder: Path, told_in: int | None
) -> tuple[int, Outcome | None]:
    """Train on one rank until the signal to stop, or to the end; return its steps."""
    hvd.init(comm)
    try:
        images = np.random.default_rng(0).normal(size=(72, 1, 2, 2)).astype(np.float32)
        data = ArrayImages(images, np.arange(72) % 3, 3)
        plan = TrainingPlan(data, None, comm.rank, comm.size, EPOCHS, 4, seed=1)
        model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(4, 3))
        optimizer = hvd.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), 0.1), strategy=strategy
        )
        learner = Learner(model, optimizer, Cosine(plan.epochs * plan.steps), cross_entropy)
        run = SignalledRun(plan, told_in)
        with run, Checkpointer(folder, async_save=False) as run.checkpoint:
            try:
                outcome = fit(learner, plan, Session(run, run.checkpoint, within_epochs=False))
            except Interrupted:
                return run.taken, None
        return run.taken, outcome
    finally:
        hvd.shutdown()


@pytest.mark.parametrize("strategy", ["gossip:kind=adpsgd", "parameter_server:mode=async"])
@pytest.mark.parametrize("told_in", [(2, 4, 1), (3, None, 2)])
def test_each_rank_resumes_from_its_own_position(
    strategy: str, told_in: tuple[int | None, ...], tmp_path: Path
) -> None:
    stopped = run_threads(SIZE, lambda comm: train(comm, strategy, tmp_path, told_in[comm.rank]))
    steps = 6
    assert stopped == [(told or steps, None) for told in told_in]
    again = run_threads(SIZE, lambda comm: train(comm, strategy, tmp_path, None))
    for (before, _), (after, outcome) in zip(stopped, again, strict=True):
        assert before + after == EPOCHS * steps
        assert outcome is not None
    assert len({outcome.weights_digest for _, outcome in again if outcome}) == 1
