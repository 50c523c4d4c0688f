"""A run whose loss has climbed back to chance is no success."""

import math
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
import pytest

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.comm import Communicator, run_threads
from hpc_dl.data import ArrayImages
from hpc_dl.errors import TrainingDivergedError
from hpc_dl.jobs.training import Session, TrainingPlan
from hpc_dl.jobs.training.chance import ChanceWatcher
from hpc_dl.observe import Run
from hpc_dl.observe.divergence import describe_divergence
from hpc_dl.world import Group

pytestmark = pytest.mark.system

CHANCE = math.log(10)
LEARNS = [CHANCE] * 10 + [0.3] * 40
COLLAPSES = LEARNS + [CHANCE] * 30


@pytest.fixture(autouse=True)
def _world() -> Iterator[None]:
    world.init_framework("serial")
    yield
    world.shutdown()


def train(folder: Path, losses: Sequence[float], saves: bool = True, stop: int = -1) -> None:
    """Report these losses to a session, from its latest checkpoint to the step ``stop``."""
    images = ArrayImages(np.zeros((len(losses), 1, 1, 1), "f4"), np.zeros(len(losses), int), 10)
    plan = TrainingPlan(images, None, 0, 1, 1, 1, seed=0)
    checkpoint = Checkpointer(folder / "checkpoints", every_steps=35) if saves else None
    session = Session(Run(None, 1, plan.steps), checkpoint, folder=folder)
    try:
        session.begin(plan)
        for loss in losses[plan.done :]:
            plan.sampler.advance()
            session.step(plan, dict, loss)
            if plan.done == stop:
                return
        session.end(plan)
    finally:
        if checkpoint is not None:
            checkpoint.close()


@pytest.mark.parametrize("saves", [True, False])
def test_a_collapsed_run_fails_and_says_why(tmp_path: Path, saves: bool) -> None:
    reason = "the loss fell to 0.3, and climbed back to chance (ln 10 = 2.3) at step 63"
    with pytest.raises(TrainingDivergedError) as raised:
        train(tmp_path, COLLAPSES, saves)
    assert reason in str(raised.value)
    assert describe_divergence(tmp_path) == reason


def test_the_result_survives_a_resume(tmp_path: Path) -> None:
    train(tmp_path, COLLAPSES, stop=70)
    for _ in range(2):
        with pytest.raises(TrainingDivergedError, match=r"fell to 0\.3, .* at step 63"):
            train(tmp_path, COLLAPSES)


@pytest.mark.parametrize(
    "losses",
    [
        pytest.param([CHANCE] * 60, id="never learned"),
        pytest.param([CHANCE] * 30 + [0.1] * 5 + [CHANCE] * 30, id="a few easy batches"),
        pytest.param([*LEARNS, 100.0], id="a bad last batch"),
        pytest.param(COLLAPSES + LEARNS, id="recovered"),
    ],
)
def test_other_runs_succeed(tmp_path: Path, losses: list[float]) -> None:
    train(tmp_path, losses, saves=False)
    assert not describe_divergence(tmp_path)


@pytest.mark.parametrize(("other", "fails"), [(LEARNS, False), (COLLAPSES, True), ([], True)])
def test_the_ranks_reach_one_result(other: list[float], fails: bool) -> None:
    def judge(comm: Communicator) -> bool:
        watcher = ChanceWatcher(10, Group(comm))
        watcher.load_state_dict({})  # as from the checkpoint of an earlier release
        for step, loss in enumerate(other if comm.rank else COLLAPSES, 1):
            watcher.add(step, loss)
        return watcher.result() is not None

    assert run_threads(2, judge) == [fails, fails]
