"""A rollback ends with the weights of a run that never saw the offending batches."""

import math
import signal
from collections.abc import Collection, Iterator, Mapping
from contextlib import nullcontext
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader

from hpc_dl.checkpoint import Checkpointer, CheckpointError, Interrupted, Store
from hpc_dl.checkpoint.divergence.local_gradients import LocalGradients
from hpc_dl.checkpoint.divergence.spikes import SpikeDetector
from hpc_dl.checkpoint.scheduling import save_scheduler
from hpc_dl.checkpoint.scheduling.stop import SIGNALS
from hpc_dl.data import ShardedSampler
from hpc_dl.errors import OptionError, TrainingDivergedError
from hpc_dl.observe.divergence import ROLLBACKS, read_divergence, read_rollbacks
from hpc_dl.training.skip_list import SkipList, Span

pytestmark = pytest.mark.system

SAMPLES, BATCH, EPOCHS = 48, 4, 3
STEPS = SAMPLES // BATCH


@pytest.fixture(autouse=True)
def handlers() -> Iterator[None]:
    """Undo what a process does before it exits with code 75."""
    before = {number: signal.getsignal(number) for number in SIGNALS}
    yield
    Interrupted.raised = False
    for number, handler in before.items():
        signal.signal(number, handler)


class Training:
    """A run with dropout, batch norm, and schedulers for steps and for epochs.

    Args:
        faults: What goes wrong in a batch, by its number in the run, counted from 1.
    """

    def __init__(self, faults: Mapping[int, str] = {}):
        torch.manual_seed(0)
        self.faults, self.x = faults, torch.randn(SAMPLES, 6)
        self.model = nn.Sequential(
            nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1)
        )
        self.optimizer = torch.optim.AdamW(self.model.parameters(), 0.01)
        self.schedulers = [
            torch.optim.lr_scheduler.ExponentialLR(self.optimizer, gamma) for gamma in (0.99, 0.8)
        ]
        self.sampler = ShardedSampler(SAMPLES, 0, 1, BATCH)
        self.loader = DataLoader(range(SAMPLES), batch_sampler=self.sampler.batches)
        self.batches: dict[int, list[int]] = {}

    def open(self, folder: Path, **options: Any) -> Checkpointer:
        options = {"on_divergence": "rollback", "every_steps": 5, **options}
        return Checkpointer(folder, **options).track(
            model=self.model,
            optimizer=self.optimizer,
            schedulers=self.schedulers,
            sampler=self.sampler,
        )

    def learn(self, number: int, indices: torch.Tensor) -> torch.Tensor:
        fault, x = self.faults.get(number), self.x[indices]
        self.batches[number] = indices.tolist()
        loss = (self.model(x * math.nan if fault == "data" else x) - x[:, :1]).square().mean()
        loss = loss * 1000 if fault == "spike" else loss
        factors = {"gradient": math.nan, "large gradient": 1e6, "huge gradient": 1e30}
        (loss * factors.get(fault, 1)).backward()
        self.optimizer.step()
        self.schedulers[0].step()
        if fault == "weights":
            self.model[0].bias.data[0] = math.inf
        return loss

    def train(self, checkpoint: Checkpointer | None, step: int, drop: Collection[int] = ()) -> None:
        while self.sampler.epoch < EPOCHS:
            for indices in self.sampler.count(self.loader):
                number = self.sampler.epoch * STEPS + self.sampler.step
                if number not in drop:
                    loss, step = self.learn(number, indices), step + 1
                    if checkpoint is not None:
                        checkpoint.step(step, loss=loss)
                    self.optimizer.zero_grad()  # A rollback must not leave these gradients.
            self.schedulers[1].step()

    def run(self, folder: Path, **options: Any) -> "Training":
        with self.open(folder, **options) as checkpoint:
            checkpoint.run(lambda step: self.train(checkpoint, step))
        return self

    def assert_never_saw(self, numbers: Collection[int]) -> None:
        clean = Training()
        clean.train(None, 0, numbers)
        torch.testing.assert_close(
            self.model.state_dict(), clean.model.state_dict(), rtol=0, atol=0
        )


@pytest.mark.parametrize(
    "faults",
    [
        {},
        {1: "data"},
        {3: "gradient"},
        {15: "spike"},
        {18: "large gradient"},
        {STEPS: "weights", STEPS + 1: "data"},
        {7: "data", 20: "spike", 21: "spike"},
        {EPOCHS * STEPS: "spike"},
    ],
    ids=str,
)
def test_the_run_ends_as_if_it_had_never_seen_the_batches(tmp_path, faults):
    training = Training(faults).run(tmp_path)
    training.assert_never_saw(faults)
    records = read_rollbacks(tmp_path)
    assert [r.samples for r in records] == [training.batches[number] for number in faults]
    assert [r.epoch for r in records] == [(number - 1) // STEPS for number in faults]
    assert all(r.to_step < r.step <= r.detected_step for r in records)
    assert read_divergence(tmp_path) is None, "Slurm would not requeue the job"


@pytest.mark.slow
@pytest.mark.parametrize("script_starts_them", [False, True])
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_return_to_step_0_repeats_the_start_of_persistent_workers(tmp_path, script_starts_them):
    def make(faults: Mapping[int, str]) -> Training:
        training = Training(faults)
        options = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
        batches = training.sampler.batches
        training.loader = DataLoader(range(SAMPLES), batch_sampler=batches, **options)
        if script_starts_them:
            next(iter(training.loader))
        return training

    training, clean = make({3: "data"}).run(tmp_path), make({})
    clean.train(None, 0, [3])
    torch.testing.assert_close(
        training.model.state_dict(), clean.model.state_dict(), rtol=0, atol=0
    )


def test_a_loop_outside_run_restarts_and_then_skips(tmp_path):
    faults = {17: "spike", 19: "spike"}  # The second comes before a restart has a history.
    for is_last in (False, False, True):
        training = Training(faults)
        ending = nullcontext() if is_last else pytest.raises(Interrupted, match="75")
        with ending, training.open(tmp_path) as checkpoint:
            training.train(checkpoint, checkpoint.restore() or 0)
    assert [(r.step, r.to_step) for r in checkpoint.rollbacks] == [(17, 15), (18, 15)]
    training.assert_never_saw(faults)


@pytest.mark.parametrize("on_nodes", [False, True])
def test_a_checkpoint_with_the_spike_is_not_good_although_finite(tmp_path, on_nodes):
    model = nn.Linear(1, 1, bias=False)
    model.weight.data.zero_()
    local = tmp_path / "node" if on_nodes else None
    with Checkpointer(tmp_path / "run", 1, node_local=local, on_divergence="rollback") as saver:

        def train(done: int) -> None:
            for step in range(done + 1, 21):
                if not saver.skips(step):
                    model.weight.data += 2**step
                    if step % 5 == 0:
                        saver.save(step)  # before the loss is reported
                    saver.step(step, loss=100.0 if step == 15 else 1.0)

        saver.track(model=model).run(train)
    assert model.weight.item() == 2**21 - 2 - 2**15
    assert [(r.steps, r.to_step) for r in saver.rollbacks] == [([15], 10)]
    assert 15 not in [entry.step for entry in Store(tmp_path / "run").entries()]


def test_it_gives_up_after_the_limit_also_across_restarts(tmp_path):
    faults = dict.fromkeys((4, 9, 14), "data")
    for _ in range(2):
        with pytest.raises(TrainingDivergedError, match=r"step 12 .*after 2 rollbacks"):
            Training(faults).run(tmp_path, max_rollbacks=2)
        assert len(read_rollbacks(tmp_path)) == 2
        assert read_divergence(tmp_path).step == 12
    Training(faults).run(tmp_path, max_rollbacks=3).assert_never_saw(faults)
    assert read_divergence(tmp_path) is None


@pytest.mark.parametrize(("fault", "text"), [("spike", "loss spiked"), ("data", "being finite")])
def test_stop_saves_nothing_after_the_offending_step(tmp_path, fault, text):
    with pytest.raises(TrainingDivergedError, match=f"{text}.* at step 15"):
        Training({15: fault}).run(tmp_path, on_divergence="stop")
    assert Store(tmp_path).entries()[0].step == 10
    assert text in str(read_divergence(tmp_path))


def test_warn_logs_a_spike_once_and_continues(tmp_path, caplog):
    Training({15: "spike"}).run(tmp_path, on_divergence="warn")
    assert caplog.text.count("the loss spiked") == 1
    assert Store(tmp_path).entries()[0].step == 36
    assert read_divergence(tmp_path) is None


def test_the_overflows_of_a_gradient_scaler_are_no_divergence(tmp_path):
    torch.manual_seed(0)
    model, scaler = nn.Linear(4, 1), torch.amp.GradScaler("cpu", 2.0**127, growth_interval=3)
    optimizer, scales = torch.optim.SGD(model.parameters(), 1e-4), []
    with Checkpointer(tmp_path, on_divergence="stop").track(model=model) as checkpoint:
        for step in range(1, 60):
            optimizer.zero_grad()
            loss = model(10 * torch.randn(64, 4)).square().mean()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            scales.append(scaler.get_scale())
            checkpoint.step(step, loss=loss)
    assert any(b < a for a, b in pairwise(scales[20:])), "none overflowed"
    assert not model.weight._backward_hooks


@pytest.mark.parametrize(("step_seconds", "hooked"), [(1e-3, 9), (1.0, 24)])
def test_hooks_that_would_slow_training_down_are_removed(step_seconds, hooked):
    model, now = nn.Sequential(*(nn.Linear(2, 2) for _ in range(12))), [0.0]
    gradients = LocalGradients(has_budget=True, clock=lambda: now[0])
    for _ in range(20):
        gradients.watch(model.parameters())
        model(torch.ones(2)).sum().backward()
        now[0] += step_seconds
        assert math.isfinite(*gradients.take())
    assert sum(bool(p._backward_hooks) for p in model.parameters()) == hooked
    assert model[0].weight._backward_hooks, "a NaN anywhere in backward reaches the first layer"
    model(torch.full((2,), math.nan)).sum().backward()
    assert math.isnan(*gradients.take())


def test_loops_that_cannot_roll_back_are_refused(tmp_path):
    def opened() -> Checkpointer:
        checkpoint = Checkpointer(tmp_path, async_save=False, on_divergence="rollback")
        return checkpoint.track(model=nn.Linear(1, 1))

    with pytest.raises(OptionError, match=r"call restore\(\) before"), opened() as checkpoint:
        checkpoint.step(1)
    with pytest.raises(OptionError, match="cannot skip a batch"), opened() as checkpoint:
        checkpoint.run(lambda done: checkpoint.step(1))

    def forgets_to_count(step: int) -> None:
        while True:
            if not checkpoint.skips(step + 1):
                step += 1
                checkpoint.step(step, loss=math.nan)

    with pytest.raises(OptionError, match="count a skipped step"), opened() as checkpoint:
        checkpoint.run(forgets_to_count)
    (tmp_path / ROLLBACKS).write_text("{")
    with pytest.raises(CheckpointError, match="is damaged"):
        opened()


@pytest.mark.parametrize(
    "option", [{"on_divergence": "skip"}, {"max_rollbacks": -1}, {"spike_factor": 1}], ids=str
)
def test_invalid_options_are_named(tmp_path, option):
    with pytest.raises(OptionError, match=next(iter(option))):
        Checkpointer(tmp_path, **option)


def test_another_world_size_drops_the_batches_that_hold_the_same_samples():
    skip_list = SkipList()
    skip_list.spans = [Span("sampler", 0, 8, 16)]
    sampler = ShardedSampler(24, 0, 3, 2, shuffle=False)
    sampler.use_skip_list(skip_list, "sampler")
    assert list(sampler.count(sampler.batches)) == [[0, 1], [18, 19]]
    assert len(list(sampler.count(sampler.batches))) == 4


def test_a_hard_batch_after_convergence_is_no_spike():
    detector = SpikeDetector(5)
    losses = [2.3] * 10 + [0.001] * 200 + [0.5, 0.001, 30.0]
    assert [n for n, loss in enumerate(losses) if detector.judge(n, loss)] == [212]


@pytest.mark.parametrize("interruption", ["restart", "rollback"])
def test_a_loss_that_has_grown_slowly_is_no_spike_after_a_restore(tmp_path, interruption):
    """The losses of RL and GANs start small. A rollback this far back empties the window too."""
    for last in (110, 120) if interruption == "restart" else (225,):
        with Checkpointer(tmp_path, every_steps=110, on_divergence="rollback") as saver:

            def train(done: int, last: int = last) -> None:
                for step in range(done + 1, last + 1):
                    if not saver.skips(step):
                        saver.step(step, loss=1e4 if step == 219 else float(step))

            saver.track(model=nn.Linear(1, 1)).run(train)
    assert [r.step for r in saver.rollbacks] == [219] * (interruption == "rollback")


def rolled_back_steps(folder: Path, losses: list[float], **options: Any) -> list[int]:
    """Report these losses, and return the offending steps."""
    options = {"every_steps": 10, "async_save": False, "on_divergence": "rollback", **options}
    with Checkpointer(folder, **options) as checkpoint:

        def train(done: int) -> None:
            for step, loss in enumerate(losses[done:], done + 1):
                if not checkpoint.skips(step):
                    checkpoint.step(step, loss=loss)

        checkpoint.track(model=nn.Linear(1, 1)).run(train)
    return [record.step for record in checkpoint.rollbacks]


CALM = [1.0] * 19
LOSSES = {
    "rounding noise": ([5.13e-7] * 19 + [2.9e-6] + [4e-7] * 9, []),
    "advantages that do not cancel": ([1e-8, -1e-8] * 9 + [0.3] + [1e-8] * 9, []),
    "a signed loss": ([0.01, -0.02] * 9 + [0.9] + [0.01] * 9, []),
    "a spike in a signed loss": ([0.01, -0.02] * 9 + [90.0] + [0.01] * 9, [19]),
    "a new term, at a save": (CALM + [40.0] * 15, []),
    "a new term near the end": (CALM + [40.0] * 4, []),
    "a new term that is learned": (CALM + [1 + 40 * 0.7**n for n in range(15)], []),
    "a new term that ramps up": (CALM + [10.0 * n for n in range(1, 15)], []),
    "a spike after a new term": (CALM + [40.0] * 12 + [900.0] + [40.0] * 5, [32]),
    "a burst": (CALM + [40.0] * 5 + CALM, [20, 21, 22, 23, 24]),
    "a spike that leaves damage": (CALM + [900.0] + [4.0] * 9, [20]),
    "an overflow in the first steps": ([1.0, 1.0, 1e30, *CALM], [3]),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LOSSES)
def test_only_spikes_cause_a_rollback(tmp_path, name):
    losses, expected = LOSSES[name]
    assert rolled_back_steps(tmp_path, losses) == expected


def test_a_jump_that_explodes_or_ends_in_nan_is_blamed(tmp_path):
    for number, after in enumerate(([1e2, 1e3, 1e4, 1e5], [10.0, 10.0, 10.0, math.nan])):
        with pytest.raises(TrainingDivergedError, match=r"from 1 to 10 at step 20"):
            rolled_back_steps(tmp_path / str(number), [*CALM, 10.0, *after, *CALM], max_rollbacks=0)


def test_saves_before_a_spike_is_confirmed_displace_no_checkpoint(tmp_path):
    losses = CALM + [40.0] * 3 + CALM
    assert rolled_back_steps(tmp_path, losses, every_steps=1, keep=2) == [20, 21, 22]
    assert [record.to_step for record in read_rollbacks(tmp_path)] == [19] * 3
    assert len(Store(tmp_path).entries()) == 2


@pytest.mark.slow
@pytest.mark.parametrize("step", [3, 30])
def test_a_gradient_whose_norm_overflows_is_a_spike(tmp_path, step):
    Training({step: "huge gradient"}).run(tmp_path).assert_never_saw([step])


def scale_gradient(gradient: torch.Tensor) -> torch.Tensor:
    return gradient / 2


def add_group(model: nn.Sequential, optimizer: torch.optim.Optimizer) -> None:
    optimizer.add_param_group({"params": model[0].requires_grad_().parameters()})


def add_layer(model: nn.Sequential, optimizer: torch.optim.Optimizer) -> None:
    optimizer.add_param_group({"params": model.append(nn.Linear(1, 1))[-1].parameters()})


CHANGES = {
    "unfreeze": lambda model, _: model[0].requires_grad_(),
    "freeze": lambda model, _: model[3].bias.requires_grad_(False),
    "group": add_group,
    "layer": add_layer,
    "eval": lambda model, _: model[1].eval(),
    "dropout": lambda model, _: setattr(model[2], "p", model[2].p / 2),
    "replace": lambda model, _: model.__setitem__(2, nn.Tanh()),
    "hook": lambda model, _: model[0].register_forward_hook(lambda m, x, y: y / 2),
    "tensor hook": lambda model, _: model[3].weight.register_hook(scale_gradient),
    "buffer": lambda model, _: model.gain.mul_(0.5),
    "parametrize": lambda model, _: nn.utils.parametrize.register_parametrization(
        model[3], "weight", nn.Tanh()
    ),
    "prune": lambda model, _: prune.l1_unstructured(model[3], "weight", 0.5),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "changed_at"),
    # The save is at step 5. Training may not go on after one with an added group.
    [(x, step) for x in CHANGES for step in (3, 7) if step > 5 or x not in ("group", "layer")],
)
def test_a_rollback_undoes_what_the_script_has_changed_since_the_save(tmp_path, change, changed_at):
    def run(checkpoint: Checkpointer | None) -> dict[str, torch.Tensor]:
        training = Training()
        model = training.model
        model.register_buffer("gain", torch.ones(()), persistent=False)
        model[0].requires_grad_(False)
        optimizer = torch.optim.AdamW((model[1:] if change == "group" else model).parameters())

        def train(done: int) -> None:
            for step in range(done + 1, 11):
                if step == changed_at:
                    CHANGES[change](model, optimizer)
                if checkpoint.skips(step) if checkpoint else step == 9:
                    continue
                x = training.x[4 * step :][:4] * (math.nan if step == 9 else model.gain)
                model(x).square().mean().backward()
                optimizer.step()
                if checkpoint:
                    checkpoint.step(step)
                model.zero_grad()

        if checkpoint:
            checkpoint.track(model=model, optimizer=optimizer).run(train)
        else:
            train(0)
        return model.state_dict()

    with Checkpointer(tmp_path, every_steps=5, on_divergence="rollback") as checkpoint:
        found = run(checkpoint)
    assert [(record.step, record.to_step) for record in checkpoint.rollbacks] == [(9, 5)]
    torch.testing.assert_close(found, run(None), rtol=0, atol=0)


def test_a_rollback_keeps_neither_the_eval_mode_of_a_save_nor_a_hook_that_train_removes(tmp_path):
    model, seen = nn.Linear(1, 1), []
    with Checkpointer(tmp_path, on_divergence="rollback") as checkpoint:

        def train(done: int) -> None:
            with model.register_forward_hook(lambda *_: None):
                for step in range(done + 1, 12):
                    seen.append((model.training, len(model._forward_hooks)))
                    if not checkpoint.skips(step):
                        checkpoint.step(step, loss=math.nan if step == 10 else 1.0)
                    if step % 2 == 0:
                        model.eval()
                        checkpoint.save(step)
                        model.train()

        checkpoint.track(model=model).run(train)
    assert [(record.step, record.to_step) for record in checkpoint.rollbacks] == [(10, 8)]
    assert set(seen) == {(True, 1)}
    assert not model._forward_hooks


def test_a_rollback_forgets_objects_that_were_tracked_after_the_save(tmp_path):
    with Checkpointer(tmp_path, every_steps=5, on_divergence="rollback") as checkpoint:

        def train(done: int) -> None:
            for step in range(done + 1, 12):
                if step == 7:
                    checkpoint.track(average=nn.Linear(1, 1))
                if not checkpoint.skips(step):
                    checkpoint.step(step, loss=math.nan if step == 9 else 1.0)

        checkpoint.track(model=nn.Linear(1, 1)).run(train)
    assert [record.step for record in checkpoint.rollbacks] == [9]


@pytest.mark.parametrize("feeds_training", ["sampler", "steps"])
def test_a_rollback_drops_no_validation_batch(tmp_path, feeds_training):
    training, validation = Training({STEPS + 1: "data"}), ShardedSampler(8, 0, 1, BATCH)
    validated = []

    def validate() -> None:
        validated.append(len(list(validation.count(validation.batches))))

    def over_sampler(step: int) -> None:
        while training.sampler.epoch < 2:
            for indices in training.sampler.count(training.loader):
                number, step = training.sampler.epoch * STEPS + training.sampler.step, step + 1
                checkpoint.step(step, loss=training.learn(number, indices))
            validate()

    def over_steps(done: int) -> None:
        for step in range(done + 1, 2 * STEPS + 1):
            if not checkpoint.skips(step):
                checkpoint.step(step, loss=training.learn(step, torch.arange(BATCH)))
            if step % STEPS == 0:
                validate()

    with training.open(tmp_path).track(validation=validation) as checkpoint:
        checkpoint.run(over_sampler if feeds_training == "sampler" else over_steps)
    assert [record.step for record in checkpoint.rollbacks] == [STEPS + 1]
    assert set(validated) == {2}


class Strict(Training):
    """A run that raises when it meets NaN, before the checkpointer has reacted."""

    def __init__(self, faults: Mapping[int, str], refuses: str):
        super().__init__(faults)

        def check_output(module: nn.Module, inputs: Any, output: torch.Tensor) -> None:
            torch.distributions.Normal(output, 1.0, validate_args=True)

        def check_gradients(*_: Any) -> None:
            nn.utils.clip_grad_norm_(self.model.parameters(), math.inf, error_if_nonfinite=True)

        if refuses == "output":
            self.model.register_forward_hook(check_output)
        else:
            self.optimizer.register_step_pre_hook(check_gradients)


@pytest.fixture
def late_exchanges(monkeypatch):
    """Let the ranks exchange their status only at saves, as they do when steps are short."""
    monkeypatch.setattr(save_scheduler, "steps_to_next_exchange", lambda *_: 1000)


@pytest.mark.usefixtures("late_exchanges")
@pytest.mark.parametrize("refuses", ["output", "gradients"])
def test_an_error_after_a_divergence_causes_a_rollback(tmp_path, refuses):
    Strict({17: "gradient"}, refuses).run(tmp_path).assert_never_saw([17])
    assert [(r.step, r.to_step) for r in read_rollbacks(tmp_path)] == [(17, 15)]


@pytest.mark.usefixtures("late_exchanges")
def test_an_error_outside_run_is_rolled_back_by_the_next_start(tmp_path):
    for ending in (pytest.raises(Interrupted, match="75"), nullcontext()):
        training = Strict({17: "gradient"}, "output")
        with ending, training.open(tmp_path) as checkpoint:
            training.train(checkpoint, checkpoint.restore() or 0)
    training.assert_never_saw([17])


@pytest.mark.usefixtures("late_exchanges")
def test_other_errors_pass_and_name_an_earlier_divergence(tmp_path):
    with pytest.raises(ValueError, match="to satisfy the constraint") as raised:
        Strict({17: "gradient"}, "output").run(tmp_path / "warn", on_divergence="warn")
    assert "stopped being finite at step 17" in raised.value.__notes__[0]
    with pytest.raises(ZeroDivisionError) as other, Training().open(tmp_path) as checkpoint:
        checkpoint.run(lambda done: 1 / done)
    assert not checkpoint.rollbacks
    assert not hasattr(other.value, "__notes__")


def test_nan_in_a_replaced_buffer_is_blamed_on_its_step(tmp_path):
    model = nn.Linear(1, 1)
    model.register_buffer("average", torch.zeros(()))
    with Checkpointer(tmp_path, every_steps=5, on_divergence="rollback") as checkpoint:

        def train(done: int) -> None:
            for step in range(done + 1, 12):
                if not checkpoint.skips(step):
                    model.average = model.average + (math.nan if step == 7 else 1)
                    checkpoint.step(step)

        checkpoint.track(model=model).run(train)
    assert model.average == 10


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [torch.fx.symbolic_trace, partial(torch.compile, backend="eager")])
def test_wrapped_models_are_rolled_back(tmp_path, wrap):
    def training(faults: Mapping[int, str]) -> Training:
        made = Training(faults)
        made.model = wrap(made.model)
        return made

    clean = training({})
    clean.train(None, 0, [7])
    found = training({7: "data"}).run(tmp_path, every_steps=None)
    torch.testing.assert_close(found.model.state_dict(), clean.model.state_dict(), rtol=0, atol=0)
