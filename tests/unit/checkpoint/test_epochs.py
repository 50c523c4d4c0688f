"""`Checkpointer.epochs` resumes between epochs, and a step's checkpoint holds only that step."""

import gc
import weakref
from contextlib import suppress
from functools import partial

import pytest
import torch
from torch.utils import data

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer, CheckpointError, Interrupted, Store, load
from hpc_dl.checkpoint.saving import save_session, unclosed
from hpc_dl.checkpoint.scheduling.save_scheduler import SaveScheduler
from hpc_dl.checkpoint.scheduling.stop import StopWatcher
from hpc_dl.checkpoint.storage import directory
from hpc_dl.errors import OptionError
from hpc_dl.runs import admission
from hpc_dl.runs.experiment import Decision, Relation
from unit.checkpoint.test_whole_resume import on_ranks

SAMPLES = torch.linspace(-1, 1, 48).view(12, 4)
LOADERS = {
    "torch": lambda: data.DataLoader(SAMPLES, batch_size=4, shuffle=True),
    "ours": lambda: hvd.DataLoader(SAMPLES, batch_size=4, shuffle=True, seed=0, rank=0, size=1),
}


class Script:
    """The objects of one start."""

    def __init__(self, folder, loader="torch", tracks_loader=True, **options):
        admission.trained_models.clear()  # As in a new process.
        torch.manual_seed(0)
        layers = torch.nn.Linear(4, 8), torch.nn.Dropout(), torch.nn.Linear(8, 1)
        self.model = torch.nn.Sequential(*layers)
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.1)
        self.loader = LOADERS[loader]()
        self.checkpoint = Checkpointer(folder, **{"every_steps": 1, **options})
        self.checkpoint.track(model=self.model, optimizer=self.optimizer)
        if loader == "ours" and tracks_loader:
            self.checkpoint.track(loader=self.loader)

    def train(self, after_update=lambda: None):
        self.model.train()
        for batch in self.loader:
            self.optimizer.zero_grad()
            self.model(batch).square().mean().backward()
            self.optimizer.step()
            after_update()
        self.model.eval()

    def by_epochs(self, stop, leave_in=None):
        trained = []
        with self.checkpoint:
            for epoch in self.checkpoint.epochs(stop):
                self.train()
                trained.append(epoch)
                if epoch == leave_in:
                    break
        return trained

    def by_steps(self, stop, leave_in=None):
        trained = []
        with self.checkpoint:
            self.checkpoint.restore()
            for epoch in self.loader.epochs(stop):
                self.train(self.checkpoint.step)
                trained.append(epoch)
                if epoch == leave_in:
                    break
        return trained

    @property
    def weights(self):
        return [p.tolist() for p in self.model.parameters()]


def steps_of(folder):
    return [entry.step for entry in Store(folder).entries()]


def loaded_weights(folder):
    script = Script(folder / "unused")
    with script.checkpoint:
        load(folder, model=script.model)
    return script.weights


@pytest.fixture
def start_as(monkeypatch):
    """Return a function that decides how later starts relate to their checkpoints."""

    def start_as(start, *changes):
        monkeypatch.setattr(directory.CheckpointDirectory, "decision", Decision(start, changes))

    return start_as


@pytest.mark.parametrize("loader", LOADERS)
def test_an_exception_repeats_only_its_epoch(tmp_path, loader):
    control = Script(tmp_path / "control", loader)
    assert control.by_epochs(4) == [0, 1, 2, 3]
    first = Script(tmp_path / "run", loader, async_save=False)
    with suppress(ZeroDivisionError), first.checkpoint:
        for epoch in first.checkpoint.epochs(4):
            first.train(partial(divmod, 1, 2 - epoch))
    assert (steps_of(tmp_path / "run"), Store(tmp_path / "run").names()) == ([2, 1], [])
    second = Script(tmp_path / "run", loader)
    assert second.by_epochs(4) == [2, 3]
    assert second.weights == control.weights


def test_the_first_epoch_is_saved_and_later_ones_as_the_overhead_allows(tmp_path):
    Script(tmp_path, every_steps=None, overhead=1e-9, async_save=False).by_epochs(4)
    assert steps_of(tmp_path) == [4, 1]


@pytest.mark.parametrize("by_steps", [False, True])
@pytest.mark.promise("The end of training is on disk")
def test_the_end_of_a_loop_is_on_disk_with_the_modes(tmp_path, by_steps):
    first = Script(tmp_path, "ours", every_steps=100)
    with first.checkpoint as checkpoint:
        checkpoint.restore()
        for _ in (first.loader if by_steps else checkpoint).epochs(2):
            first.train(checkpoint.step if by_steps else lambda: None)
            first.model[0].train()
        assert steps_of(tmp_path) == [6 if by_steps else 2]
        trained = first.weights
        torch.nn.init.zeros_(first.model[0].weight)
    second = Script(tmp_path, "ours")
    assert (second.by_steps if by_steps else second.by_epochs)(2) == []
    assert second.weights == trained
    assert [x.training for x in second.model.modules()] == [False, True, False, False]


def test_a_save_during_a_validation_does_not_resume_in_eval_mode(tmp_path):
    first = Script(tmp_path, every_steps=100)
    with first.checkpoint as checkpoint:
        checkpoint.restore()
        first.train(checkpoint.step)
        checkpoint.save()
    second = Script(tmp_path)
    with second.checkpoint as checkpoint:
        assert checkpoint.restore() == 3
    assert second.model.training


def test_a_break_saves_a_result_that_no_restart_continues(tmp_path):
    first = Script(tmp_path)
    first.by_epochs(9, leave_in=2)
    assert (steps_of(tmp_path), Store(tmp_path).names()) == ([2, 1], ["end-of-training"])
    assert loaded_weights(tmp_path) == first.weights
    second = Script(tmp_path)
    assert second.by_epochs(9, leave_in=2) == [2]
    assert second.weights == first.weights
    longer = Script(tmp_path)
    assert longer.by_epochs(4) == [2, 3]
    assert loaded_weights(tmp_path) == longer.weights


def test_a_break_without_unsaved_training_saves_nothing(tmp_path):
    for _ in range(2):
        script = Script(tmp_path)
        with script.checkpoint as checkpoint:
            for epoch in checkpoint.epochs(9):
                if epoch == 2:
                    break
                script.train()
    assert (steps_of(tmp_path), Store(tmp_path).names()) == ([2, 1], [])


@pytest.mark.parametrize("is_closed", [False, True])
def test_loading_the_best_model_after_a_break_keeps_the_last_one(tmp_path, is_closed):
    script = Script(tmp_path)
    checkpoint = script.checkpoint
    for _ in checkpoint.epochs(9):
        checkpoint.save(name="best")
        script.train()
        break
    last = script.weights
    load(tmp_path, name="best", model=script.model)
    if not is_closed:
        unclosed.finish_all()
    checkpoint.close()
    assert steps_of(tmp_path) == []
    assert loaded_weights(tmp_path) == last


def test_a_save_within_an_epoch_waits_for_its_end(tmp_path):
    script = Script(tmp_path, every_steps=100)
    with script.checkpoint as checkpoint:
        for epoch in checkpoint.epochs(3):
            script.train(checkpoint.save if epoch == 1 else lambda: None)
    assert steps_of(tmp_path) == [3, 2]


def test_stages_are_numbered_together(tmp_path):
    with Checkpointer(tmp_path).track(state={}) as checkpoint:
        assert [list(checkpoint.epochs(stop)) for stop in (2, 3)] == [[0, 1], [2]]
        with pytest.raises(OptionError, match=r"epochs\(6\)"):
            next(checkpoint.epochs(3))
        for _ in checkpoint.epochs(5):
            with pytest.raises(OptionError, match=r"remove checkpoint\.step"):
                checkpoint.step()
            break
        with pytest.raises(OptionError, match="has not finished epoch 3"):
            next(checkpoint.epochs(9))


def test_a_finished_loop_does_not_keep_its_model_alive(tmp_path):
    models = []
    for fold in "ab":
        script = Script(tmp_path / fold)
        for _ in script.checkpoint.epochs(1):
            script.train()
        models.append(weakref.ref(script.model))
        script.checkpoint._session.watcher.__exit__(None, None, None)  # The test's own handlers.
    gc.collect()
    assert models[0]() is None
    script.checkpoint.close()


def test_a_strategy_keeps_its_final_average_as_the_result(tmp_path):
    def main(rank):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = hvd.DistributedOptimizer(optimizer, strategy="local_sgd:every=8")
        with Checkpointer(tmp_path).track(model=model, optimizer=optimizer) as checkpoint:
            for _ in checkpoint.epochs(3):
                optimizer.zero_grad()
                model(SAMPLES[rank]).square().sum().backward()
                optimizer.step()
            optimizer.finish()
        return model.weight.tolist()

    average = on_ranks(2, main)[0]
    model = torch.nn.Linear(4, 1)
    assert load(tmp_path, model=model) == 3
    assert model.weight.tolist() == average


def test_a_rollback_needs_steps(tmp_path):
    with pytest.raises(OptionError, match="use 'stop'"):
        Script(tmp_path, on_divergence="rollback").by_epochs(2)
    assert Script(tmp_path, on_divergence="stop").by_epochs(2) == [0, 1]


def test_steps_are_not_taken_for_epochs(tmp_path):
    Script(tmp_path / "steps", "ours").by_steps(2)
    with pytest.raises(CheckpointError, match="counted 6 calls"):
        Script(tmp_path / "steps", "ours").by_epochs(4)
    Script(tmp_path / "epochs").by_epochs(3)
    assert Script(tmp_path / "epochs").by_epochs(2) == []


def test_an_untracked_loader_of_ours_must_be_given_its_epoch(tmp_path):
    control = Script(tmp_path / "control", "ours")
    control.by_epochs(3)
    Script(tmp_path / "run", "ours", tracks_loader=False).by_epochs(2)
    with pytest.raises(CheckpointError, match=r"set_epoch\(epoch\)"):
        Script(tmp_path / "run", "ours", tracks_loader=False).by_epochs(3)
    script = Script(tmp_path / "run", "ours", tracks_loader=False)
    with script.checkpoint as checkpoint:
        for epoch in checkpoint.epochs(3):
            script.loader.sampler.set_epoch(epoch)
            script.train()
    assert script.weights == control.weights


@pytest.mark.parametrize(("stop", "expected"), [(9, [0, 1, 2, "stopped"]), (3, [0, 1, 2])])
def test_it_stops_before_an_epoch_that_would_not_fit(tmp_path, monkeypatch, stop, expected):
    now = 0.0
    monkeypatch.setattr(save_session, "SaveScheduler", partial(SaveScheduler, now=lambda: now))
    monkeypatch.setattr(save_session, "StopWatcher", partial(StopWatcher, now=lambda: now))
    monkeypatch.setattr(directory, "find_deadline", lambda _: 3500)
    seen = []

    def main(rank):
        nonlocal now
        try:
            with Checkpointer(tmp_path, every_steps=100).track(state={}) as checkpoint:
                for epoch in checkpoint.epochs(stop):
                    now += 1000
                    seen.append(epoch)
        except Interrupted:
            seen.append("stopped")

    on_ranks(1, main)  # On a thread, the stop leaves the signal handlers of this process alone.
    assert (seen, steps_of(tmp_path)) == (expected, [3])


# --- a break from loader.epochs() ---------------------------------------------------------


def test_a_run_that_has_stopped_early_continues_only_on_request(tmp_path, monkeypatch):
    control = Script(tmp_path / "control", "ours")
    control.by_steps(4)
    Script(tmp_path / "run", "ours").by_steps(4, leave_in=1)
    with pytest.raises(CheckpointError, match="HPC_DL_MAY_CHANGE=break"):
        Script(tmp_path / "run", "ours").by_steps(4)
    monkeypatch.setenv("HPC_DL_MAY_CHANGE", "break")
    continued = Script(tmp_path / "run", "ours")
    assert continued.by_steps(4) == [2, 3]
    assert continued.weights == control.weights
    monkeypatch.delenv("HPC_DL_MAY_CHANGE")
    assert Script(tmp_path / "run", "ours").by_steps(5) == [4]


@pytest.mark.parametrize(
    ("start", "expected"), [(Relation.RESTART, []), (Relation.ACCEPTED, [2, 3])]
)
def test_a_restart_after_an_early_stop_trains_nothing(tmp_path, start_as, start, expected):
    Script(tmp_path, "ours").by_steps(4, leave_in=1)
    start_as(start)
    script = Script(tmp_path, "ours")
    assert script.by_steps(4) == expected
    assert not script.model.training


def test_an_early_stop_at_the_start_of_an_epoch_is_not_refused(tmp_path):
    for _ in range(2):
        script = Script(tmp_path, "ours")
        with script.checkpoint as checkpoint:
            checkpoint.restore()
            for epoch in script.loader.epochs(9):
                if epoch == 2:
                    break
                script.train(checkpoint.step)
    assert steps_of(tmp_path)[0] == 6


def test_a_new_checkpointer_starts_its_loaders_afresh(tmp_path):
    loader = LOADERS["ours"]()
    orders = []
    for name in ("first", "second"):
        orders.append([])
        with Checkpointer(tmp_path / name).track(loader=loader) as checkpoint:
            checkpoint.restore()
            for _ in loader.epochs(2):
                for batch in loader:
                    orders[-1].append(batch.tolist())
                    checkpoint.step()
    assert len(orders[0]) == 6
    assert orders[0] == orders[1]


# --- a run that gains state ---------------------------------------------------------------


def restored(folder, change=lambda: None, may_change=(), **things):
    """Restore, take a step that makes a ``change``, and return the objects."""
    with Checkpointer(folder, may_change=may_change).track(**things) as checkpoint:
        checkpoint.restore()
        change()
        checkpoint.step()
    return things


@pytest.mark.parametrize("way", ["accepted", "restarted", "named"])
def test_a_new_object_keeps_its_state(tmp_path, start_as, way):
    first = torch.nn.Linear(1, 1)
    restored(tmp_path, models={"first": first})
    admission.trained_models.clear()
    models = {"first": torch.nn.Linear(1, 1), "second": torch.nn.Linear(1, 1)}
    initial = models["second"].weight.item()
    with pytest.raises(CheckpointError, match="HPC_DL_MAY_CHANGE=history"):
        restored(tmp_path, models=models, history=[1])
    if way != "named":
        start_as(Relation.ACCEPTED if way == "accepted" else Relation.RESTART, "train.py")
    names = ["history", "models/second"] if way == "named" else []
    assert restored(tmp_path, may_change=names, models=models, history=[1])["history"] == [1]
    assert [x.weight.item() for x in models.values()] == [first.weight.item(), initial]


def test_a_renamed_object_is_still_refused(tmp_path, start_as):
    restored(tmp_path, old=[1])
    start_as(Relation.ACCEPTED, "train.py")
    with pytest.raises(CheckpointError, match="unexpected entry 'old'"):
        restored(tmp_path, new=[1])


def test_an_accepted_change_reaches_only_what_training_has_left_alone(tmp_path, start_as):
    def train():
        state["best"] = 0.5
        del state["pending"]

    def create(epochs, **more):
        arguments = {"epochs": epochs, "sizes": [epochs]}
        return {"best": 9.0 * epochs, "pending": 1, "args": arguments, **more}

    state = create(2)
    restored(tmp_path, train, state=state)
    saved = {"best": 0.5, "args": {"epochs": 2, "sizes": [2]}}
    assert restored(tmp_path, state=create(3))["state"] == saved
    start_as(Relation.ACCEPTED, "--epochs")
    for epochs in (5, 5, 2):
        expected = {"best": 0.5, "args": {"epochs": epochs, "sizes": [epochs]}, "log": {"a": []}}
        assert restored(tmp_path, state=create(epochs, log={"a": []}))["state"] == expected


@pytest.mark.parametrize("carries", [False, True])
def test_gradients_that_await_an_update_resume(tmp_path, carries):
    def train(folder, epochs):
        script = Script(folder)
        with script.checkpoint as checkpoint:
            for _ in checkpoint.epochs(epochs):
                for index, batch in enumerate(script.loader):
                    if index == 0 and not carries:
                        script.optimizer.zero_grad()
                    script.model(batch).square().mean().backward()
                    if index == 1:  # The third batch is left over.
                        script.optimizer.step()
                        script.optimizer.zero_grad()
        return script.weights

    trained = train(tmp_path / "run", 2)
    assert loaded_weights(tmp_path / "run") == trained
    assert train(tmp_path / "run", 4) == train(tmp_path / "control", 4)


@pytest.mark.parametrize(("passes", "size"), [(1, 2), (1, 3), (3, 2)])
def test_pending_gradients_resume_on_several_ranks(tmp_path, passes, size):
    def train(folder, epochs, rank):
        model = torch.nn.Linear(4, 1, bias=False)
        torch.nn.init.ones_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = hvd.DistributedOptimizer(optimizer, backward_passes_per_step=passes)
        with Checkpointer(folder).track(model=model, optimizer=optimizer) as checkpoint:
            for epoch in checkpoint.epochs(epochs):
                for index, batch in enumerate(SAMPLES.chunk(2), 2 * epoch):
                    model(batch[rank :: hvd.size()]).square().mean().backward()
                    if index % 3 == 2:
                        optimizer.step()
                        optimizer.zero_grad()
        return model.weight[0].tolist()

    def start(size, name, epochs):
        admission.trained_models.clear()
        return on_ranks(size, partial(train, tmp_path / name, epochs))[0]

    start(2, "run", 2)
    assert start(size, "run", 3) == pytest.approx(start(2, "control", 3), abs=1e-6)


def test_gradients_that_an_update_has_applied_are_not_saved(tmp_path):
    Script(tmp_path).by_epochs(1)
    script = Script(tmp_path)
    assert script.by_epochs(1) == []
    assert all(p.grad is None for p in script.model.parameters())
