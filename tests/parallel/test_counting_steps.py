"""A ``Checkpointer`` counts steps, saves only after updates, and names edited schedules."""

import os
import signal
import time
from contextlib import contextmanager, nullcontext

import pytest
import torch
import torch.distributed as dist

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.errors import CheckpointError
from hpc_dl.training import omissions

pytestmark = [pytest.mark.ranks(2), pytest.mark.ranks(1, 3, suite="slow")]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    hvd.init()
    monkeypatch.setattr(omissions, "reported", {})
    return hvd.broadcast_object(tmp_path)


def warnings():
    return hvd.broadcast_object("\n".join(omissions.reported))


def saved_steps(folder):
    hvd.barrier()
    return sorted({int(path.name[5:14]) for path in folder.glob("step-*")})


def build(options):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.9)
    return model, optimizer if options is None else hvd.DistributedOptimizer(optimizer, **options)


def accumulate(folder, options, last=12, after=lambda *_: None, every_steps=2):
    model, optimizer = build(options)
    loader = hvd.DataLoader(torch.randn(12 * hvd.size(), 4), 2, shuffle=True, seed=0)
    saving = {"every_steps": every_steps, "keep": None, "async_save": False}
    with Checkpointer(folder, may_change=["break"], **saving) as checkpoint:
        step = checkpoint.track(model=model, optimizer=optimizer, loader=loader).restore() or 0
        for _ in loader.epochs(2):
            for i, x in enumerate(loader, 1):
                model(x).square().mean().backward()
                if i % 3 == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                checkpoint.step()
                step += 1
                after(checkpoint, step)
                if step == last:
                    return model.weight.tolist()
    raise AssertionError("too few steps")


DECLARED = {"backward_passes_per_step": 3}


@pytest.mark.parametrize(
    "options",
    [
        None,
        {},
        DECLARED,
        {**DECLARED, "shard": "gradients"},
        {**DECLARED, "strategy": "local_sgd"},
    ],
    ids=str,
)
def test_a_save_waits_for_the_update(folder, options):
    whole = accumulate(folder / "whole", options)
    assert saved_steps(folder / "whole") == [3, 6, 9, 12]
    with pytest.raises(ZeroDivisionError):
        accumulate(folder / "resumed", options, after=lambda _, step: 1 / (step - 5))
    assert accumulate(folder / "resumed", options) == whole


@contextmanager
def stopping():
    handlers = {x: signal.getsignal(x) for x in (1, 2, 10, 12, 15)}
    try:
        with pytest.raises(SystemExit):
            yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def test_a_stop_waits_for_the_update(folder):
    def after(_, step):
        if step == 3 and hvd.rank() == 0:
            os.kill(os.getpid(), signal.SIGUSR2)

    with stopping():
        accumulate(folder, DECLARED, after=after)
    assert saved_steps(folder) == [3, 6]


def test_one_rank_that_is_out_of_time_ends_the_wait_of_all(folder):
    def after(checkpoint, step):
        if step == 3 and hvd.rank() == hvd.size() - 1:
            os.kill(os.getpid(), signal.SIGUSR2)
            checkpoint._session.watcher.deadline = time.time()

    with stopping():
        accumulate(folder, DECLARED, after=after)
    assert saved_steps(folder) == [3, 4]
    assert "cannot wait any longer" in warnings()


@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("options", [{}, DECLARED, {"strategy": "local_sgd"}], ids=str)
def test_gradients_that_are_only_measured_delay_no_save(folder, options, set_to_none):
    model, optimizer = build(options)
    with Checkpointer(folder, every_steps=4).track(model=model, optimizer=optimizer) as checkpoint:
        for _ in range(12):
            optimizer.zero_grad(set_to_none)
            model(torch.ones(4)).sum().backward()
            checkpoint.step()
    assert saved_steps(folder) == [4, 8, 12]
    assert not warnings()


@pytest.mark.parametrize("as_views", [False, True])
def test_a_save_waits_for_the_passes_of_ddp_without_sync(folder, as_views):
    creates_group = not dist.is_initialized()
    if creates_group:
        dist.init_process_group(
            "gloo", f"file://{folder}/store", rank=hvd.rank(), world_size=hvd.size()
        )
    model, optimizer = build(None)
    ddp = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=as_views)
    with Checkpointer(folder / "run", every_steps=1, keep=None) as checkpoint:
        checkpoint.track(model=ddp, optimizer=optimizer)
        for step in range(1, 14):
            is_training = step <= 9
            if step % 3 == 1 or not is_training:
                optimizer.zero_grad(set_to_none=False)
            with ddp.no_sync() if is_training and step % 3 else nullcontext():
                ddp(torch.ones(4)).sum().backward()
            if is_training and step % 3 == 0:
                optimizer.step()
            checkpoint.step()
    assert saved_steps(folder / "run") == [3, 6, 9, 12, 13]  # Step 10 may be a left-over batch.
    del ddp
    if creates_group:
        dist.destroy_process_group()


@pytest.mark.parametrize(("argument", "last", "saved"), [(None, 12, 6), (None, 5, 5), (4, 12, 4)])
def test_an_explicit_save_waits_or_warns(folder, argument, last, saved):
    accumulate(folder, DECLARED, last, lambda c, step: step == 4 and c.save(argument), 100)
    assert saved_steps(folder) == sorted({saved, last})
    assert ("accumulated" in warnings()) == (saved != 6)


@pytest.mark.parametrize("loop", ["leftover gradients", "overflow", "manual update"])
def test_other_gradients_delay_no_save(folder, loop):
    model, optimizer = build(None)
    with Checkpointer(folder, every_steps=1).track(model=model, optimizer=optimizer) as checkpoint:
        for _ in range(3):
            optimizer.zero_grad()
            (model.weight.sum() * (torch.inf if loop == "overflow" else 1)).backward()
            if loop == "manual update":
                model.weight.detach().sub_(model.weight.grad)
            elif loop == "leftover gradients":
                optimizer.step()
                model.weight.sum().backward()
            checkpoint.step()
    assert saved_steps(folder) == [1, 2, 3]


@pytest.mark.parametrize("options", [None, {}], ids=str)
def test_an_update_through_data_delays_no_save(folder, options):
    model, optimizer = build(options)
    with Checkpointer(folder, every_steps=2).track(model=model, optimizer=optimizer) as checkpoint:
        for _ in range(6):
            model.zero_grad(set_to_none=False)
            model(torch.ones(4)).sum().backward()
            model.weight.data -= 0.01 * model.weight.grad
            checkpoint.step()
    assert saved_steps(folder) == [2, 4, 6]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")
def test_a_compiled_update_is_noticed(folder):
    model, optimizer = build(None)
    update = torch.compile(lambda: optimizer.step(), backend="eager")
    with Checkpointer(folder, every_steps=1).track(model=model, optimizer=optimizer) as checkpoint:
        for step in range(1, 11):
            model(torch.ones(4)).sum().backward()
            if step % 2 == 0:
                (update if step > 2 else optimizer.step)()
            checkpoint.step()
    assert saved_steps(folder) == [6, 8, 10]


@pytest.mark.parametrize(("keep_every", "saved"), [(None, [2, 3, 5, 6]), (4, [2, 3, 4, 5, 6])])
def test_an_update_for_the_rest_of_an_epoch(folder, keep_every, saved):
    """It does not count for the next pass. A step that is kept for good cannot wait, however."""
    model, optimizer = build(None)
    loader = hvd.DataLoader(torch.randn(3 * hvd.size(), 4))
    with Checkpointer(folder, every_steps=1, keep=9, keep_every=keep_every) as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer, loaders={"train": loader}).restore()
        for _ in loader.epochs(2):
            for i, x in enumerate(loader):
                model(x).sum().backward()
                if i == 1:
                    optimizer.step()
                    optimizer.zero_grad()
                checkpoint.step()
            optimizer.step()
            optimizer.zero_grad()
        if hvd.rank() == 0:  # as for an export; it must start no collective
            next(iter(loader))
        hvd.barrier()
    assert saved_steps(folder) == saved
    assert ("accumulated" in warnings()) == bool(keep_every)


@pytest.mark.parametrize("is_counted", [True, False])
def test_a_save_of_an_uncounted_step_warns(folder, is_counted):
    model, optimizer = build(None)
    with Checkpointer(folder).track(model=model, optimizer=optimizer) as checkpoint:
        checkpoint.restore()
        model.weight.sum().backward()
        optimizer.step()
        if is_counted:
            checkpoint.step()
        checkpoint.save()
    assert ("has not counted" in warnings()) != is_counted


def test_tracking_keeps_the_overlap_of_a_sharded_optimizer(folder, monkeypatch):
    model, optimizer = build({"shard": "gradients"})
    waits = []
    with Checkpointer(folder).track(model=model, optimizer=optimizer), monkeypatch.context() as m:
        optimizer.gather_during_forward(model)
        model(torch.ones(4)).sum().backward()
        m.setattr(optimizer, "wait", lambda: waits.append(1))
        optimizer.step()
    optimizer.wait()
    assert not waits


def test_counting_continues_from_the_last_number(folder):
    for first in (10, None):
        with Checkpointer(folder).track(values={"a": 1}) as checkpoint:
            checkpoint.restore()
            checkpoint.step(first)
            checkpoint.step()
            checkpoint.save()
    assert saved_steps(folder) == [11, 13]


def test_a_loop_that_only_saves_resumes_from_its_newest_save(folder):
    seen = []
    for stop in (2, 4):
        loader = hvd.DataLoader(range(4 * hvd.size()))
        with Checkpointer(folder).track(loader=loader) as checkpoint:
            checkpoint.restore()
            for epoch in loader.epochs(stop):
                seen.append((epoch, len(list(loader))))
                checkpoint.save()
    assert seen == [(epoch, len(loader)) for epoch in range(4)]


def test_the_advice_for_an_added_group_resumes_exactly(folder):
    def train(name, steps, adds_late, every_steps=100):
        model, _ = build(None)
        groups = [{"params": [model.bias]}, {"params": [model.weight], "lr": 0.01}]
        optimizer = torch.optim.Adam(groups[:1] if adds_late else groups)
        optimizer = hvd.DistributedOptimizer(optimizer)
        with Checkpointer(folder / name, every_steps=every_steps) as checkpoint:
            checkpoint.track(model=model, optimizer=optimizer)
            for step in range(checkpoint.restore() or 0, steps):
                model.weight.requires_grad_(step >= 2)
                if adds_late and step == 2:
                    optimizer.add_param_group(groups[1])
                optimizer.zero_grad()
                model(torch.ones(4) + hvd.rank()).square().sum().backward()
                optimizer.step()
                checkpoint.step()
            checkpoint.save()
        return model.weight.tolist()

    with pytest.raises(CheckpointError, match=r"add_param_group\(\) has extended"):
        train("resumed", 6, True, every_steps=4)
    with pytest.raises(CheckpointError, match="add_param_group"):
        train("resumed", 6, True)
    assert saved_steps(folder / "resumed") == [4]
    assert train("resumed", 6, False) == train("late", 6, True) == train("early", 6, False)
