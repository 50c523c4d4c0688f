"""The loops of the jobs resume in the middle of an epoch as if they had not stopped."""

import os
import shutil

os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import keras
import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

import hpc_dl.keras
import hpc_dl.torch
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import ArrayImages
from hpc_dl.errors import TrainingDivergedError
from hpc_dl.jobs.training import Outcome, Session, TrainingPlan, keras_loop, torch_loop
from hpc_dl.jobs.training.schedule import Cosine
from hpc_dl.observe import Run
from hpc_dl.observe.divergence import read_divergence, read_rollbacks

pytestmark = [
    pytest.mark.system,
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
]

EPOCHS, STEPS, RATE = 2, 5, 0.5


class KilledError(Exception):
    """Stands for the end of a process."""


class Trainee(NamedTuple):
    """A network, always the same."""

    fit: Callable[[TrainingPlan, Session], Outcome]
    rate: Callable[[], float]


class KilledRun(Run):
    """Records images and learning rates, and raises an error after some steps."""

    def __init__(self, plan: TrainingPlan, rate: Callable[[], float], most: int):
        super().__init__(None, plan.epochs, plan.steps)
        self.images: list[int] = []
        self.rates: list[float] = []
        self._rate_now, self._most = rate, most

    def step(self, images: int, values: Callable[[], Any], pace: Callable[[], Any] = dict) -> None:
        super().step(images, values, pace)
        self.images.append(images)
        self.rates.append(self._rate_now())
        if len(self.images) == self._most:
            raise KilledError


def plan(epochs: int = EPOCHS, batch_size: int = 4) -> TrainingPlan:
    generator = np.random.default_rng(0)
    images = generator.normal(size=(18, 1, 2, 2)).astype(np.float32)
    return TrainingPlan(
        ArrayImages(images, np.arange(18) % 3, 3), None, 0, 1, epochs, batch_size, seed=1
    )


def in_torch(rate: float, steps: int) -> Trainee:
    hpc_dl.torch.init(comm="serial")
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Dropout(0.2), torch.nn.Linear(4, 3))
    optimizer = hpc_dl.torch.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=rate, momentum=0.9)
    )
    learner = torch_loop.Learner(model, optimizer, Cosine(steps), cross_entropy)
    return Trainee(
        lambda plan, session: torch_loop.fit(learner, plan, session),
        lambda: optimizer.param_groups[0]["lr"],
    )


def in_keras(rate: float, steps: int) -> Trainee:
    hpc_dl.keras.init(comm="serial")
    keras.utils.set_random_seed(0)
    last = keras.config.image_data_format() == "channels_last"
    layers = [keras.layers.Flatten(), keras.layers.Dropout(0.2), keras.layers.Dense(3)]
    shape = (2, 2, 1) if last else (1, 2, 2)
    model = keras.Sequential([keras.layers.Input(shape), *layers])
    optimizer = hpc_dl.keras.DistributedOptimizer(keras.optimizers.SGD(rate, momentum=0.9))
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(optimizer, loss, metrics=["accuracy"])
    return Trainee(
        lambda plan, session: keras_loop.fit(model, plan, session, Cosine(steps)),
        lambda: float(model.optimizer.learning_rate),
    )


Make = Callable[[float, int], Trainee]


def train(
    make: Make, folder: Path, plan: TrainingPlan, most: int = 99, rate: float = RATE
) -> tuple[KilledRun, Outcome | None]:
    """Resume the run in the folder, and train until killed in a step or to the end."""
    trainee = make(rate, plan.epochs * plan.steps)
    run = KilledRun(plan, trainee.rate, most)
    try:
        with run, Checkpointer(folder, every_steps=1, async_save=False) as checkpoint:
            return run, trainee.fit(plan, Session(run, checkpoint))
    except KilledError:
        return run, None


@pytest.fixture(autouse=True)
def _world() -> Iterator[None]:
    yield
    hpc_dl.torch.shutdown()


@pytest.mark.parametrize("make", [in_torch, pytest.param(in_keras, marks=pytest.mark.slow)])
def test_a_killed_training_ends_with_the_weights_of_an_uninterrupted_one(
    make: Make, tmp_path: Path
) -> None:
    run, undisturbed = train(make, tmp_path / "undisturbed", plan())
    assert run.images == EPOCHS * [4, 4, 4, 4, 2]
    for killed_in in (3, STEPS + 1, STEPS + 4):
        folder = tmp_path / str(killed_in)
        first, none = train(make, folder, plan(), killed_in)
        assert none is None
        rest, outcome = train(make, folder, plan())
        assert outcome == undisturbed
        assert first.images[:-1] + rest.images == run.images
        assert first.rates[:-1] + rest.rates == run.rates


@pytest.mark.parametrize("saves", [True, False])
@pytest.mark.parametrize("make", [in_torch, in_keras])
def test_a_training_that_diverges_ends_with_an_error(
    make: Make, saves: bool, tmp_path: Path
) -> None:
    planned = plan()
    trainee = make(float("inf"), EPOCHS * STEPS)
    run = KilledRun(planned, trainee.rate, 99)
    checkpoint = Checkpointer(tmp_path / "checkpoints") if saves else None
    with pytest.raises(TrainingDivergedError, match="at step 1 "):
        trainee.fit(planned, Session(run, checkpoint, folder=tmp_path))
    assert len(run.images) == (1 if saves else STEPS)
    assert read_divergence(tmp_path)[:2] == (1, 1)


@pytest.mark.parametrize("sample", [0, 7])
@pytest.mark.parametrize("make", [in_torch, pytest.param(in_keras, marks=pytest.mark.slow)])
def test_a_rollback_skips_a_corrupt_sample_in_every_epoch(
    make: Make, sample: int, tmp_path: Path
) -> None:
    def fit(is_corrupt: bool) -> Outcome:
        planned, folder = plan(), tmp_path / str(is_corrupt)
        if is_corrupt:
            planned.train.images[sample] = np.nan
        else:  # This run skips the same batches from the start.
            folder.mkdir()
            shutil.copy(tmp_path / "True" / "rollbacks.jsonl", folder)
        trainee = make(RATE, EPOCHS * STEPS)
        run = KilledRun(planned, trainee.rate, 99)
        with run, Checkpointer(folder, every_steps=3, on_divergence="rollback") as checkpoint:
            return trainee.fit(planned, Session(run, checkpoint, on_divergence="rollback"))

    assert fit(True) == fit(False)
    records = read_rollbacks(tmp_path / "False")
    assert [(r.epoch, sample in r.samples) for r in records] == [(0, True), (1, True)]


@pytest.mark.parametrize("make", [in_torch, in_keras])
def test_the_learning_rate_follows_the_options_of_this_start(make, tmp_path, monkeypatch):
    """With fewer steps, as on more ranks, with more epochs and with another rate."""
    train(make, tmp_path, plan(), 4)  # 12 of 18 images are done
    monkeypatch.setenv("HPC_DL_MAY_CHANGE", "*")  # as a job does for its run directory
    longer = plan(epochs=3, batch_size=6)
    rest, _ = train(make, tmp_path, longer, rate=0.1)
    steps = 3 * 3
    expected = [0.1 * Cosine(steps)(step) for step in range(3, steps + 1)]
    np.testing.assert_allclose(rest.rates, expected, rtol=1e-6, atol=1e-9)
