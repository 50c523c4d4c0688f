"""A script is told once what it omits, and the correct form of the same script is told nothing."""

import logging
import sys
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import LambdaLR

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer, CheckpointError
from hpc_dl.data import ShardedSampler
from hpc_dl.errors import MismatchError
from hpc_dl.health.instrumentation import watch_steps
from hpc_dl.training import omissions

pytestmark = [pytest.mark.ranks(2), pytest.mark.ranks(2, device=("sim", "mock"), suite="slow")]

DATA = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))


class Script:
    """A training script with epochs of four steps."""

    def __init__(self, folder, kind=AdamW, lr=0.01, schedule=False, wrap=True, **options):
        torch.manual_seed(0)
        self.folder, self.model = folder, torch.nn.Linear(4, 2)
        self.optimizer = kind(self.model.parameters(), lr=lr)
        if wrap:
            self.optimizer = hvd.DistributedOptimizer(self.optimizer, **options)
        self.scheduler = LambdaLR(self.optimizer, lambda n: (n + 1) / 20) if schedule else None
        self.sampler = ShardedSampler(32, hvd.rank(), hvd.size(), 4)

    def run(self, steps, omit="", start=lambda step: step, saves=True, passes=1, **more):
        names = [x for x in ("model", "optimizer", "scheduler", "sampler") if x not in omit]
        things = {name: x for name in names if (x := getattr(self, name)) is not None}
        with Checkpointer(self.folder, every_steps=2).track(**things, **more) as checkpoint:
            step = start(checkpoint.restore() or 0)
            while step < steps:
                for number, batch in enumerate(self.sampler.count(self.sampler.batches), 1):
                    if number % passes:
                        continue
                    self.optimizer.zero_grad()
                    self.model(DATA[batch]).square().mean().backward()
                    self.optimizer.step()
                    if self.scheduler is not None:
                        self.scheduler.step()
                    step += 1
                    checkpoint.step(step)
                    if step == steps:
                        break
            if saves:
                checkpoint.save(step)


@pytest.fixture
def script(tmp_path):
    hvd.init()
    return partial(Script, hvd.broadcast_object(str(tmp_path)))


@pytest.fixture
def expect(caplog):
    """Return a check that rank 0 alone has logged one warning with these words, or none."""
    hvd.init()
    omissions.reported.clear()

    def expect(words):
        said = [x.getMessage() for x in caplog.records if x.name == omissions.log.name]
        assert [words in x for x in said] == ([True] if words and hvd.rank() == 0 else []), said

    return expect


@pytest.mark.parametrize("options", [{}, {"shard": "optimizer"}, {"wrap": False}], ids=str)
@pytest.mark.parametrize("omit", ["", "optimizer", "scheduler", "sampler"])
def test_an_untracked_object_is_named(script, expect, omit, options):
    watch_steps()  # as under the launcher
    run = script(schedule=True, **options)
    if omit == "optimizer":
        with pytest.raises(CheckpointError, match=r"track\(optimizer=optimizer\)"):
            run.run(3, omit)
    else:
        run.run(3, omit)
        expect(omit and f"track({omit}={omit})")


@pytest.mark.parametrize("name", ["optimizer", "scheduler", "sampler"])
def test_another_object_may_save_it(script, expect, name):
    run = script(schedule=True)
    held = getattr(run, name)
    holder = SimpleNamespace(state_dict=lambda: [held.state_dict()], load_state_dict=None)
    run.run(3, name, holder=holder)
    expect("")


def test_an_optimizer_may_keep_bare_tensors_as_its_state(script, expect):
    run = script(SGD)
    run.optimizer.state["history"] = torch.ones(3)
    run.run(2)
    expect("")


def test_the_optimizer_of_an_earlier_stage_needs_no_tracking(script, expect):
    watch_steps()
    run, encoder = script(), torch.nn.Linear(4, 4)
    earlier = AdamW(encoder.parameters())
    encoder(DATA).sum().backward()
    earlier.step()
    run.run(2, encoder=encoder)
    expect("")


def test_objects_without_state_to_lose_need_no_tracking(script, expect):
    validation = ShardedSampler(32, hvd.rank(), hvd.size(), 4)
    batches = validation.count(validation.batches)
    script(SGD).run(3, "optimizer", start=lambda step: next(batches) and step)
    expect("")


@pytest.mark.parametrize(
    ("epoch", "step", "words"),
    [(1, 6, ""), (0, 6, "set_epoch(0) discards")],
)
def test_a_discarded_position_is_named(script, expect, epoch, step, words):
    script().run(6)
    run = script()
    run.run(7, start=lambda _: run.sampler.set_epoch(epoch) or step)
    expect(words)


@pytest.mark.parametrize("reads", [False, True])
def test_a_loop_that_ignores_the_epoch_gets_a_note(script, expect, caplog, reads):
    script().run(6)
    run = script()
    with caplog.at_level(logging.INFO, "hpc_dl"):
        run.run(9, start=lambda step: step if not reads or run.sampler.epoch else 0)
    assert caplog.text.count("sampler.epoch == 1") == (not reads and hvd.rank() == 0)
    expect("")


@pytest.mark.parametrize("options", [{}, {"shard": "optimizer"}], ids=str)
@pytest.mark.parametrize("schedule", [False, True])
def test_an_edited_rate_is_refused_or_takes_effect(script, monkeypatch, schedule, options):
    script(schedule=schedule, **options).run(2)
    with pytest.raises(CheckpointError, match=r"lr from 0\.01 to 0\.1"):
        script(schedule=schedule, lr=0.1, **options).run(3)
    monkeypatch.setenv("HPC_DL_MAY_CHANGE", "optimizer.lr")
    run = script(schedule=schedule, lr=0.1, **options)
    run.run(3)
    assert run.optimizer.param_groups[0]["lr"] == pytest.approx(0.02 if schedule else 0.1)


def test_a_script_may_set_its_own_rates(script, expect):
    for steps, assigned in enumerate([0.002, 0.002, 0.02], 1):
        run = script()
        group = run.optimizer.param_groups[0]
        run.run(steps, start=lambda step, group=group, lr=assigned: group.update(lr=lr) or step)
    expect("")


@pytest.mark.parametrize(
    ("batch", "passes", "words"), [(4, 1, "from 8 to 4"), (8, 1, ""), (4, 2, "")]
)
def test_a_global_batch_that_follows_the_size_is_named(script, expect, batch, passes, words):
    script().run(1)
    run = script()
    run.sampler = ShardedSampler(32, 0, 1, batch)
    run.run(2, passes=passes)
    expect(words)


@pytest.mark.parametrize(
    ("remainder", "words"),
    [("uneven", "remainder='drop' or 'pad' when you create it"), ("drop", "")],
)
def test_uneven_steps_are_named_before_they_fail(script, expect, remainder, words):
    run = script()
    run.sampler = ShardedSampler(33, hvd.rank(), hvd.size(), 4, remainder=remainder)
    run.run(1)
    expect(words)


def train_on(batches, device, dtype=torch.float32, kind=SGD, **options):
    model = torch.nn.Linear(4, 2).to(device, dtype)
    hvd.broadcast_parameters(model.state_dict())
    optimizer = hvd.DistributedOptimizer(kind(model.parameters(), 0.01), **options)
    for x in batches:
        optimizer.zero_grad()
        model(x.to(device, dtype)).square().mean().backward()
        optimizer.step()
    return optimizer


@pytest.mark.parametrize(
    "options", [{}, {"shard": "gradients"}, {"dtype": torch.bfloat16}], ids=str
)
@pytest.mark.parametrize("slices", [False, True])
def test_ranks_with_the_same_data_are_named(expect, device, slices, options):
    torch.manual_seed(0)
    own = hvd.rank() if slices else 0
    train_on((torch.randn(2, 8, 4)[own] for _ in range(11)), device, **options)
    expect("" if slices else "identical gradients")


@pytest.mark.parametrize(
    ("noise", "own_seed", "samples", "words"),
    [
        (torch.randn, False, 20, "same random numbers"),
        (torch.randn, True, 20, ""),
        (torch.zeros, False, 12, ""),
        (torch.zeros, False, 4, ""),
    ],
)
def test_ranks_with_the_same_noise_are_named(expect, device, noise, own_seed, samples, words):
    torch.manual_seed(hvd.rank() if own_seed else 0)
    sampler = ShardedSampler(samples, hvd.rank(), hvd.size(), 2)
    loader = torch.utils.data.DataLoader(DATA, batch_sampler=sampler.batches)
    epochs = range(60 // samples)
    train_on((x + noise(4) for _ in epochs for x in sampler.count(loader)), device)
    expect(words)


def test_an_optimizer_may_draw_the_same_noise_on_all_ranks(expect, device):
    class Langevin(SGD):
        def step(self, closure=None):
            super().step(closure)
            for p in self.param_groups[0]["params"]:
                p.data += 0.01 * torch.randn(p.shape).to(device)

    torch.manual_seed(0)
    sampler = ShardedSampler(64, hvd.rank(), hvd.size(), 2)
    train_on((DATA[batch] for batch in sampler.count(sampler.batches)), device, kind=Langevin)
    expect("")


def test_a_head_may_train_on_the_gathered_batch(expect, device):
    sampler = ShardedSampler(64, hvd.rank(), hvd.size(), 2)
    train_on((hvd.allgather(DATA[batch]) for batch in sampler.count(sampler.batches)), device)
    expect("")


@pytest.mark.parametrize("shard", [None, "gradients"])
def test_observed_gradients_stay_on_the_device(expect, device, counted, shard):
    model = torch.nn.Linear(4, 1000).to(device)
    hvd.broadcast_parameters(model.state_dict())
    optimizer = hvd.DistributedOptimizer(SGD(model.parameters(), 0.01), shard=shard)
    x, waits = DATA.to(device), []
    for _ in range(10):
        optimizer.zero_grad()
        with counted() as counts:
            model(x).square().mean().backward()
        waits.append(counts.syncs)
        optimizer.step()
    assert max(waits[8:]) <= max(waits[3:8])
    expect("identical gradients")


@pytest.mark.parametrize("steps", [7, 8, 9, 10])
def test_a_rank_may_join_while_its_gradients_are_observed(expect, steps):
    optimizer = train_on([DATA + hvd.rank()] * (11 if hvd.rank() else steps), "cpu")
    hvd.join()
    optimizer.step()
    assert not optimizer._synchronizer.reduction.observers
    expect("")


def test_steps_may_be_skipped_and_parameters_added_while_gradients_are_observed(expect):
    torch.manual_seed(0)
    model, scaler = torch.nn.Linear(4, 2), torch.amp.GradScaler("cpu")
    optimizer = hvd.DistributedOptimizer(SGD([model.weight], 0.01))
    for step in range(14):
        model.zero_grad()
        if step == 11:
            optimizer.add_param_group({"params": [model.bias]})
        overflow = torch.inf if step in (9, 10) and hvd.rank() else 1
        scaler.scale(model(DATA[hvd.rank()]).sum() * overflow).backward()
        scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() == 2**14
    assert not optimizer._synchronizer.reduction.observers
    expect("")


def test_the_ranks_outside_a_process_set_take_no_part(expect):
    alone = hvd.add_process_set([0])
    train_on([DATA] * (11 if alone.included() else 0), "cpu", process_set=alone)
    hvd.remove_process_set(alone)
    expect("")


class Corrupt(torch.utils.data.Dataset):
    """Has a sample that cannot be read, or is NaN, in the third batch."""

    def __init__(self, raises=False):
        self.raises = raises

    def __len__(self):
        return len(DATA)

    def __getitem__(self, index):
        if index == 17 and self.raises:
            raise OSError
        return DATA[index] * (torch.nan if index == 17 else 1)


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("loop", ["epochs", "endless", "sharded", "prepared"])
def test_a_batch_that_one_rank_skips_is_named(script, loop, together):
    run = script(**{"shard": "optimizer"} if loop == "sharded" else {})
    model, optimizer, steps = run.model, run.optimizer, 0
    checkpoint = Checkpointer(run.folder, every_steps=1000)
    if loop == "prepared":
        loader = torch.utils.data.DataLoader(Corrupt(), 8)
        model, optimizer, batches = hvd.prepare(model, SGD(model.parameters(), 0.1), loader)
    else:
        loader = hvd.DataLoader(Corrupt(), 8, global_batch=True)
        checkpoint.track(loader=loader).restore()
        epochs = (x for _ in loader.epochs(1) for x in loader)
        batches = loader.endless() if loop == "endless" else epochs
    refusal = pytest.raises(MismatchError, match=r"skipped a batch.*batch [34] of.*allreduce")
    with nullcontext() if together else refusal, checkpoint:
        for _, x in zip(range(8), batches, strict=False):
            optimizer.zero_grad()
            loss = model(x).square().mean()
            if not (hvd.allreduce(loss.detach()) if together else loss).isfinite():
                continue
            loss.backward()
            optimizer.step()
            checkpoint.step()
            steps += 1
    assert steps == (7 if together else 3)


@pytest.mark.parametrize("case", ["no batch", "prefetch", "validation", "join"])
def test_ranks_may_differ_within_a_step_or_make_up_with_join(script, case):
    run = script()
    loader = hvd.DataLoader(Corrupt(raises=case == "no batch"), 8, global_batch=True)
    validation = hvd.DataLoader(DATA, 2).endless()
    with Checkpointer(run.folder, every_steps=1000).track(loader=loader) as checkpoint:
        checkpoint.restore()
        for _ in loader.epochs(2):
            batches = iter(loader)
            for _ in range(4):
                run.optimizer.zero_grad()
                try:
                    x = next(batches)
                except OSError:
                    x = torch.tensor(torch.nan)
                if case == "validation" and hvd.rank() == 0:
                    next(validation)
                if x.isfinite().all():
                    run.model(x).square().mean().backward()
                elif case == "join":
                    continue
                if case == "prefetch":
                    next(batches)
                run.optimizer.step()
                if case != "join":
                    checkpoint.step()
            hvd.join()
    assert run.optimizer.traffic().steps >= 6


def test_a_steady_step_calls_no_check(script):
    run, called = script(), set()
    with Checkpointer(run.folder, every_steps=1000, async_save=False) as checkpoint:
        checkpoint.track(model=run.model, optimizer=run.optimizer).restore()
        try:
            for step in range(1, 15):
                if step == 11:
                    sys.setprofile(lambda frame, *_: called.add(frame.f_code.co_qualname))
                run.model(DATA[hvd.rank()]).sum().backward()
                run.optimizer.step()
                checkpoint.step(step)
        finally:
            sys.setprofile(None)
    assert "Checkpointer.step" in called
    assert not [x for x in called if x.startswith(("OmissionChecks", "DuplicateWorkCheck"))]
