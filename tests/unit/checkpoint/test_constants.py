"""A checkpoint never overrides the constants of an optimizer or a scheduler in silence."""

import warnings
from functools import partial

import pytest
import torch
from torch.optim import SGD, Adam
from torch.optim import lr_scheduler as schedules

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer, CheckpointError
from hpc_dl.checkpoint.script_checks.constants import _flattened
from hpc_dl.checkpoint.storage.directory import CheckpointDirectory
from hpc_dl.comm import run_threads
from hpc_dl.data import ShardedSampler
from hpc_dl.runs.experiment import Decision, Relation

SAMPLES = 32
SCHEDULES = {
    "cosine": lambda x, n: schedules.CosineAnnealingLR(x, n),
    "one cycle": lambda x, n: schedules.OneCycleLR(x, x.defaults["lr"], total_steps=n + 1),
    "milestones": lambda x, n: schedules.MultiStepLR(x, [1, 1, 1, 1, 1, 2, n // 3], 0.9),
    "restarts": lambda x, n: schedules.CosineAnnealingWarmRestarts(x, n // 4),
    "sequence": lambda x, n: schedules.SequentialLR(
        x, [schedules.LinearLR(x, total_iters=2), schedules.CosineAnnealingLR(x, n - 2)], [2]
    ),
    "chain": lambda x, n: schedules.ChainedScheduler(
        [schedules.ExponentialLR(x, 0.9), schedules.PolynomialLR(x, n)]
    ),
    "function": lambda x, n: schedules.LambdaLR(x, lambda step: 1 - step / n),
}


def train(folder, stop, lr=0.1, schedule=None, length=8, kind=SGD, may_change=(), **options):
    """Train up to a step, and return the options of each update."""
    model = torch.nn.Linear(2, 1)
    optimizer = kind(model.parameters(), lr=lr, **options)
    things = {"model": model, "optimizer": optimizer}
    if schedule is not None:
        things["scheduler"] = schedule(optimizer, length)
    used = []
    with Checkpointer(folder, async_save=False, may_change=may_change) as checkpoint:
        for _ in range(checkpoint.track(**things).restore() or 0, stop):
            group = optimizer.param_groups[0]
            used.append((float(group["lr"]), group["weight_decay"]))
            optimizer.step()
            if isinstance(things.get("scheduler"), schedules.ReduceLROnPlateau):
                things["scheduler"].step(1.0)
            elif schedule is not None:
                things["scheduler"].step()
            checkpoint.step()
        checkpoint.save()
    return used


@pytest.fixture
def start_as(monkeypatch):
    """Return a function that decides how later starts relate to their checkpoints."""

    def start_as(start, *may_change):
        monkeypatch.setattr(CheckpointDirectory, "decision", Decision(start, (), may_change))

    return start_as


@pytest.mark.parametrize("stop", [4, 8], ids=["finished", "unfinished"])
@pytest.mark.parametrize("rate", [float, pytest.param(torch.tensor, marks=pytest.mark.slow)])
def test_another_rate_is_refused_with_a_remedy_that_works(tmp_path, monkeypatch, stop, rate):
    train(tmp_path, 4, rate(0.25))
    with pytest.raises(CheckpointError, match=r"0.25 to 0.5.*HPC_DL_MAY_CHANGE=optimizer\.lr"):
        train(tmp_path, stop, rate(0.5))
    assert train(tmp_path, 5, rate(0.25)) == [(0.25, 0)]
    with monkeypatch.context() as patched:
        patched.setenv("HPC_DL_MAY_CHANGE", "optimizer.lr")
        assert train(tmp_path, 6, rate(0.5)) == [(0.5, 0)]
        with pytest.raises(CheckpointError, match=r"=optimizer\.weight_decay,"):
            train(tmp_path, 7, rate(0.5), weight_decay=0.1)
    assert train(tmp_path, 7, rate(0.5)) == [(0.5, 0)]


@pytest.mark.filterwarnings("ignore:The epoch parameter")  # from SequentialLR in torch 2.6
@pytest.mark.parametrize(
    "change",
    [{"length": 16}, pytest.param({"lr": 0.3, "weight_decay": 0.1}, marks=pytest.mark.slow)],
    ids=str,
)
@pytest.mark.parametrize("name", SCHEDULES)
def test_an_accepted_change_gives_the_rates_of_the_new_script(tmp_path, start_as, name, change):
    run = partial(train, schedule=SCHEDULES[name])
    control = run(tmp_path / "control", 8, **change)
    run(tmp_path / "run", 4)
    start_as(Relation.ACCEPTED)
    resumed = run(tmp_path / "run", 6, **change)
    start_as(Relation.EQUAL)
    resumed += run(tmp_path / "run", 8, **change)
    assert resumed == control[4:]


def test_a_restart_keeps_the_saved_constants_and_remembers_them(tmp_path, start_as, caplog):
    run = partial(train, schedule=SCHEDULES["cosine"])
    control = run(tmp_path / "control", 8)
    run(tmp_path / "run", 4)
    start_as(Relation.RESTART)
    assert run(tmp_path / "run", 6, lr=0.7, length=16) == control[4:6]
    assert "scheduler.T_max from 8 to 16" in caplog.text
    start_as(Relation.EQUAL)
    with pytest.raises(CheckpointError, match="T_max from 8 to 16"):
        run(tmp_path / "run", 8, length=16)
    assert run(tmp_path / "run", 8) == control[6:]


def test_a_new_rate_keeps_the_reductions_of_a_plateau(tmp_path):
    def plateau(optimizer, patience):
        return schedules.ReduceLROnPlateau(optimizer, factor=0.5, patience=patience)

    assert train(tmp_path, 3, 1.0, plateau, 0)[-1] == (0.5, 0)
    used = train(tmp_path, 5, 2.0, plateau, 9, may_change=["optimizer.lr", "scheduler.patience"])
    assert used == [(0.5, 0), (0.5, 0)]


def test_a_cell_that_runs_again_may_have_reduced_its_rate(tmp_path):
    model = torch.nn.Linear(2, 1)
    optimizer = SGD(model.parameters(), lr=0.1)
    for step in (1, 2):
        with Checkpointer(tmp_path).track(model=model, optimizer=optimizer) as checkpoint:
            checkpoint.restore()
            optimizer.param_groups[0]["lr"] /= 2
            checkpoint.save(step)
    assert train(tmp_path, 3) == [(0.025, 0)]


class OwnStep(schedules.StepLR):
    def step(self):
        super().step()


@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        ({"kind": Adam}, {"kind": SGD}, "from Adam to SGD"),
        ({"kind": Adam}, {"amsgrad": True}, "selects another algorithm"),
        ({"schedule": OwnStep}, {"length": 2}, "does not take its steps like"),
        ({"schedule": SCHEDULES["one cycle"]}, {"length": 1}, "cannot reach the restored step 4"),
    ],
)
def test_a_change_that_cannot_be_applied_is_refused(tmp_path, start_as, first, second, words):
    train(tmp_path, 4, **first)
    start_as(Relation.ACCEPTED)
    with pytest.raises(CheckpointError, match=words):
        train(tmp_path, 8, **first | second)


def test_a_list_that_a_stored_run_has_abridged_is_not_compared():
    stored = {"schedulers": {"scheduler": {"milestones": "[1, 2, 3, 4, 5 and 2 more]"}}}
    assert not list(_flattened(stored))


# --- another world size -----------------------------------------------------------------


def on_ranks(size, folder, stop, name, unit="step", batch=4, epochs=4, scale=0, **options):
    """Train up to an epoch on threads, and return rank 0's rate at the start of each epoch."""

    def main(comm):
        world.init_framework(comm)
        model = torch.nn.Linear(2, 1)
        torch.nn.init.zeros_(model.weight)
        torch.nn.init.zeros_(model.bias)
        optimizer = SGD(model.parameters(), lr=0.1 * size**scale)
        sampler = ShardedSampler(SAMPLES, comm.rank, size, batch)
        if name == "position":
            scheduler = schedules.LambdaLR(
                optimizer, lambda _: 1 - (sampler.epoch + sampler.step / sampler.steps) / 5
            )
        else:
            length = {"step": epochs * sampler.steps, "epoch": epochs, "fixed": 64}[unit]
            scheduler = SCHEDULES[name](optimizer, length)
        rates = []
        try:
            with Checkpointer(folder, async_save=False, **options) as checkpoint:
                checkpoint.track(model=model, optimizer=optimizer, scheduler=scheduler)
                checkpoint.track(sampler=sampler).restore()
                for _ in range(sampler.epoch, stop):
                    rates.append(optimizer.param_groups[0]["lr"])
                    for _ in sampler.count(sampler.batches):
                        optimizer.step()
                        if unit != "epoch":
                            scheduler.step()
                        checkpoint.step()
                    if unit == "epoch":
                        scheduler.step()
                checkpoint.save()
        except CheckpointError as error:
            return str(error)
        finally:
            world.shutdown()
        return rates

    with warnings.catch_warnings():  # Threads that replay a schedule may mix up the filters.
        results = run_threads(size, main)
    assert all(result == results[0] for result in results)
    return results[0]


@pytest.mark.parametrize("start", [Relation.EQUAL, Relation.RESTART, Relation.ACCEPTED])
@pytest.mark.parametrize("name", ["cosine", "function"])
def test_a_shifted_schedule_is_refused_with_the_batch_that_continues_it(
    tmp_path, start_as, name, start
):
    control = on_ranks(2, tmp_path / "control", 4, name)
    on_ranks(2, tmp_path / "run", 2, name)
    start_as(start, *["*"] * (start is Relation.ACCEPTED))
    assert "pass batch_size=8." in on_ranks(1, tmp_path / "run", 4, name)
    error = on_ranks(4, tmp_path / "run", 4, name)
    assert "pass batch_size=2, or batch_size=8 with global_batch=True" in error
    assert on_ranks(1, tmp_path / "run", 4, name, batch=8) == control[2:]


def test_a_shift_can_be_accepted_by_its_name(tmp_path):
    on_ranks(2, tmp_path, 2, "cosine")
    rates = on_ranks(1, tmp_path, 3, "cosine", may_change=["scheduler.T_max"])
    assert rates == [pytest.approx(0.05 * (1 + 0.5**0.5))]


@pytest.mark.parametrize(
    ("name", "unit", "scale"),
    [("cosine", "epoch", 0), ("cosine", "epoch", 1), ("one cycle", "epoch", 0.5)],
)
def test_a_schedule_by_epochs_and_a_scaled_rate_continue(tmp_path, name, unit, scale):
    control = on_ranks(2, tmp_path / "control", 4, name, unit, scale=scale)
    on_ranks(2, tmp_path / "run", 2, name, unit, scale=scale)
    for size, stop in ((1, 3), (4, 4)):
        rates = on_ranks(size, tmp_path / "run", stop, name, unit, scale=scale)
        assert rates == control[stop - 1 : stop]


@pytest.mark.parametrize(("name", "unit"), [("function", "fixed"), ("position", "step")])
def test_a_schedule_that_does_not_depend_on_the_ranks_continues(tmp_path, name, unit):
    control = on_ranks(2, tmp_path / "control", 3, name, unit)
    on_ranks(2, tmp_path / "run", 2, name, unit)
    assert on_ranks(1, tmp_path / "run", 3, name, unit) == control[2:]


def test_a_schedule_by_epochs_is_extended_on_more_ranks(tmp_path, start_as):
    control = on_ranks(2, tmp_path / "control", 4, "cosine", "epoch", epochs=8)
    on_ranks(1, tmp_path / "run", 2, "cosine", "epoch")
    start_as(Relation.ACCEPTED)
    assert on_ranks(2, tmp_path / "run", 4, "cosine", "epoch", epochs=8) == control[2:]
