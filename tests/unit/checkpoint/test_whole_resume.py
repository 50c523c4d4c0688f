"""A resume is whole or an error, and the closest correct script passes."""

import io
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
from torch.optim import Adam
from torch.optim.lr_scheduler import CosineAnnealingWarmRestarts, ExponentialLR, LambdaLR

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer, CheckpointError
from hpc_dl.comm import run_threads
from hpc_dl.data import ShardedSampler
from hpc_dl.errors import UnsupportedError
from hpc_dl.launch.driver import request
from hpc_dl.launch.driver.request import JobResult, Request, launch_with_restarts
from hpc_dl.training.omissions import RESIZE_REFUSED


def update(model, optimizer):
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()


def on_ranks(size, main):
    def rank_main(comm):
        world.init_framework(comm)
        try:
            return main(comm.rank)
        finally:
            world.shutdown()

    return run_threads(size, rank_main)


@pytest.mark.parametrize("passes", [1, 3])
def test_an_untracked_optimizer_fails_in_its_second_update(tmp_path, passes):
    model = torch.nn.Linear(2, 1)
    optimizer = Adam(model.parameters())
    with Checkpointer(tmp_path, async_save=False).track(model=model) as checkpoint:
        checkpoint.restore()
        for step in range(1, 2 * passes):
            if step == passes:
                update(model, optimizer)
            checkpoint.step()
        update(model, optimizer)
        with pytest.raises(CheckpointError, match="Adam that trains 'model/weight' is not"):
            checkpoint.step()


def test_an_optimizer_that_begins_later_fails_after_a_save(tmp_path):
    body, head = torch.nn.Linear(2, 1), torch.nn.Linear(2, 1)
    first, second = Adam(head.parameters()), Adam(body.parameters())
    checkpoint = Checkpointer(tmp_path, every_steps=4, async_save=False)
    checkpoint.track(body=body, head=head, optimizer=first).restore()
    with pytest.raises(CheckpointError, match="use a new directory"), checkpoint:  # noqa: PT012
        for step in range(1, 9):
            if step >= 4:
                update(body, second)
            update(head, first)
            checkpoint.step()
    assert step == 5


@pytest.mark.parametrize("is_tracked", [False, True])
def test_the_optimizer_of_a_later_stage_does_not_wait_for_a_save(tmp_path, is_tracked):
    # If the first save of that stage were a stop, the next start would use the first optimizer.
    model = torch.nn.Linear(2, 1)
    first, second = Adam([model.bias]), Adam(model.parameters())
    with Checkpointer(tmp_path, every_steps=100).track(model=model, first=first) as checkpoint:
        checkpoint.track(**{"second": second} if is_tracked else {}).restore()
        for optimizer in (first, first, first, second):
            update(model, optimizer)
            checkpoint.step()
        update(model, second)
        if is_tracked:
            checkpoint.step()
        else:
            with pytest.raises(CheckpointError, match="Adam that trains 'model/weight' is not"):
                checkpoint.step()
    assert second.state[model.weight]["step"] == 2


@pytest.mark.parametrize("use", ["anew", "once", "no restore"])
def test_an_optimizer_whose_state_is_not_needed_may_be_untracked(tmp_path, use):
    model = torch.nn.Linear(2, 1)
    with Checkpointer(tmp_path, every_steps=2).track(model=model) as checkpoint:
        if use != "no restore":
            checkpoint.restore()
        for step in range(5):
            if use == "anew" or not step:
                optimizer = Adam(model.parameters())
            if use != "once" or not step:
                update(model, optimizer)
            checkpoint.step()


def schedule(folder, stop, make, epoch=1, resume=lambda scheduler, step: None, pass_epoch=False):
    """Train with an untracked scheduler that steps after each ``epoch``; return the last rate."""
    model = torch.nn.Linear(2, 1)
    optimizer = Adam(model.parameters())
    scheduler = make(optimizer)
    with Checkpointer(folder).track(model=model, optimizer=optimizer) as checkpoint:
        done = checkpoint.restore() or 0
        resume(scheduler, done // epoch)
        for step in range(done + 1, stop + 1):
            update(model, optimizer)
            if step % epoch == 0:
                scheduler.step(*[step] * pass_epoch)
            checkpoint.step()
        checkpoint.save()
    return optimizer.param_groups[0]["lr"]


def halving(optimizer):
    return LambdaLR(optimizer, lambda n: 0.5**n)


@pytest.mark.parametrize("epoch", [1, 4])
def test_an_untracked_scheduler_that_starts_again_is_refused(tmp_path, epoch):
    schedule(tmp_path / "run", 5, halving, epoch)
    schedule(tmp_path / "run", 5 if epoch == 1 else 6, halving, epoch)  # It does not step here.
    with pytest.raises(CheckpointError, match="LambdaLR of 'optimizer' is not tracked"):
        schedule(tmp_path / "run", 9, halving, epoch)
    rate = schedule(tmp_path / "run", 9, halving, epoch, lambda x, n: setattr(x, "last_epoch", n))
    assert rate == schedule(tmp_path / "control", 9, halving, epoch)


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize(
    ("make", "options"),
    [
        (halving, {"resume": lambda scheduler, steps: [scheduler.step() for _ in range(steps)]}),
        (lambda x: ExponentialLR(x, 0.5), {}),
        (lambda x: CosineAnnealingWarmRestarts(x, 7), {"pass_epoch": True}),
    ],
    ids=["replayed", "stateless", "given its epoch"],
)
def test_a_scheduler_that_finds_its_position_may_be_untracked(tmp_path, make, options):
    schedule(tmp_path / "run", 5, make, **options)
    control = schedule(tmp_path / "control", 9, make, **options)
    assert schedule(tmp_path / "run", 9, make, **options) == control


@pytest.mark.parametrize("done", [1, 3])
def test_an_untracked_sampler_must_skip_its_batches(tmp_path, done):
    def train(stop, skips):
        sampler, seen = ShardedSampler(16, 0, 1, 2), []
        with Checkpointer(tmp_path).track(seen=seen) as checkpoint:
            if (step := checkpoint.restore()) and skips:
                sampler.advance(step)
            for batch in sampler.count(sampler.batches):
                seen.append(list(map(int, batch)))
                checkpoint.step()
                if len(seen) == stop:
                    checkpoint.save()
                    break
        return seen

    train(done, skips=False)
    if done > 1:
        with pytest.raises(CheckpointError, match=r"repeats the batches.*track\(loader=loader\)"):
            train(6, skips=False)
    assert len({index for batch in train(6, skips=True) for index in batch}) == 12


@pytest.mark.parametrize("use", ["training", "validation", "tracked", "whole epochs", "epochs"])
def test_an_untracked_sampler_is_refused_after_a_save_if_it_trains(tmp_path, use):
    sampler, steps = ShardedSampler(16, 0, 1, 2), []
    batches = (x for _ in range(2) for x in sampler.count(sampler.batches))
    every_steps = 8 if use == "whole epochs" else 2
    with Checkpointer(tmp_path, every_steps=every_steps).track(steps=steps) as checkpoint:
        checkpoint.track(**{"sampler": sampler} if use == "tracked" else {}).restore()
        with pytest.raises(CheckpointError, match="track") if use == "training" else nullcontext():
            for step in checkpoint.epochs(12) if use == "epochs" else range(12):
                if use != "validation" or step % 2 == 0:
                    next(batches)
                steps.append(step)
                if use != "epochs":
                    checkpoint.step()
    assert len(steps) == (4 if use == "training" else 12)


@pytest.mark.parametrize("loop", ["steps", "epochs", "saves"])
@pytest.mark.parametrize("stop", [2, 3])
def test_an_added_group_is_refused_if_training_goes_on_after_its_save(tmp_path, loop, stop):
    model = torch.nn.Linear(2, 1)
    optimizer = Adam([model.bias])
    checkpoint = Checkpointer(tmp_path, every_steps=1, async_save=False)
    checkpoint.track(model=model, optimizer=optimizer).restore()
    refusal = pytest.raises(CheckpointError, match="add_param_group")
    with refusal if stop == 3 else nullcontext(), checkpoint:
        for step in checkpoint.epochs(stop) if loop == "epochs" else range(stop):
            if step == 1:
                optimizer.add_param_group({"params": [model.weight]})
            update(model, optimizer)
            if loop == "steps":
                checkpoint.step()
            elif loop == "saves":
                checkpoint.save(step + 1)
    assert max(int(path.name[5:14]) for path in tmp_path.glob("step-*")) == 2


@pytest.mark.parametrize(
    ("size", "step", "fails"),
    [(1, 1, True), (1, 5, True), (1, 9, False), (2, 1, True), (2, 5, False)],
)
def test_a_counter_may_go_back_only_with_larger_steps(tmp_path, size, step, fails):
    def main(rank, step):
        with Checkpointer(tmp_path).track(progress={}) as checkpoint:
            checkpoint.restore()
            checkpoint.step(step)
            checkpoint.save()

    on_ranks(1, lambda rank: main(rank, 8))
    if fails:
        with pytest.raises(CheckpointError, match=f"step 8, but .* with step {step}"):
            on_ranks(size, lambda rank: main(rank, step))
    else:
        on_ranks(size, lambda rank: main(rank, step))


def test_buffers_and_their_copies_may_differ_but_parameters_may_not(tmp_path):
    def main(rank, folder, own):
        model = torch.nn.BatchNorm1d(2)
        getattr(model, own).data += rank
        best = {"weights": {"running_mean": model.running_mean.clone()}}
        things = {"model": model, "best": best, "rng": torch.Generator().manual_seed(rank)}
        with Checkpointer(folder).track(**things) as checkpoint:
            checkpoint.restore()
            checkpoint.step()
            checkpoint.save()

    for size in (2, 3):
        on_ranks(size, lambda rank: main(rank, tmp_path / "buffer", "running_mean"))
    on_ranks(2, lambda rank: main(rank, tmp_path / "parameter", "bias"))
    with pytest.raises(CheckpointError, match="'model' differed between them in model/bias"):
        on_ranks(3, lambda rank: main(rank, tmp_path / "parameter", "bias"))


# --- torchmetrics -----------------------------------------------------------------------

SCORES = torch.rand(12, 8, generator=torch.Generator().manual_seed(0))
LABELS = (torch.rand(12, 8, generator=torch.Generator().manual_seed(1)) < SCORES).long()


def make_metrics():
    metrics = pytest.importorskip("torchmetrics")
    grouped = [kind(task="binary") for kind in (metrics.Precision, metrics.Recall, metrics.AUROC)]
    model = torch.nn.ModuleDict({"scores": metrics.MetricCollection(grouped)})
    return {"model": model, "best": metrics.MaxMetric(), "mean": metrics.MeanMetric()}


def measure(things, batch):
    things["model"]["scores"].update(SCORES[batch], LABELS[batch])
    things["best"].update(SCORES[batch])
    things["mean"].update(SCORES[batch])


@pytest.mark.parametrize("sizes", [(1, 1), (2, 2, 1), (3, 2, 1), (1, 3, 1)], ids=str)
@pytest.mark.system
def test_tracked_metrics_resume_on_any_world_size(tmp_path, sizes):
    def main(rank, size, batches):
        things = make_metrics()
        with Checkpointer(tmp_path).track(**things) as checkpoint:
            checkpoint.restore()
            for batch in batches[rank::size]:
                measure(things, batch)
            checkpoint.step()
            checkpoint.save()
        return things

    for number, size in enumerate(sizes):
        batches = range(12)[number :: len(sizes)]
        resumed = on_ranks(size, lambda rank, n=size, x=batches: main(rank, n, x))[0]
    control = make_metrics()
    for batch in range(12):
        measure(control, batch)
    for pick in (lambda x: x["model"]["scores"], lambda x: x["best"], lambda x: x["mean"]):
        torch.testing.assert_close(pick(resumed).compute(), pick(control).compute())


@pytest.mark.system
def test_a_metric_without_a_reduction_resumes_only_on_its_world_size(tmp_path):
    kind = pytest.importorskip("torchmetrics").PearsonCorrCoef

    def main(rank):
        metric = kind()
        with Checkpointer(tmp_path).track(metric=metric) as checkpoint:
            if checkpoint.restore() is None:
                metric.update(SCORES[rank], SCORES[rank + 2])
                checkpoint.save(1)
        return metric.mean_x

    assert on_ranks(2, main) == on_ranks(2, main)
    with pytest.raises(CheckpointError, match="Resume on 2 ranks"):
        on_ranks(1, main)


# --- other entry points -----------------------------------------------------------------


@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("saves_head", [False, True])
@pytest.mark.system
def test_a_sharded_adapter_must_hold_all_that_is_trained(is_sharded, saves_head):
    peft = pytest.importorskip("peft")
    from hpc_dl.torch.transformers.adapters import check_trained

    layers = torch.nn.ModuleDict({"body": torch.nn.Linear(2, 2), "head": torch.nn.Linear(2, 2)})
    config = peft.LoraConfig(target_modules=["body"], modules_to_save=["head"] * saves_head)
    model = peft.get_peft_model(layers, config)
    if not saves_head:
        model.head.requires_grad_()
    trainer = SimpleNamespace(model=model, is_fsdp_enabled=is_sharded, is_deepspeed_enabled=False)
    if is_sharded and not saves_head:
        with pytest.raises(UnsupportedError, match=r"head\.weight.*modules_to_save"):
            check_trained(trainer)
    else:
        check_trained(trainer)


def test_launch_ends_a_job_that_cannot_continue_on_fewer_ranks(tmp_path, monkeypatch):
    sizes = []

    def launch(job, *_):
        sizes.append(job.ranks)
        if len(sizes) == 1:
            return JobResult(1, "failed", failure=request.Failure(request.DEVICE_ERROR, "ECC"))
        return JobResult(1, "failed", traceback=f"CheckpointError: {RESIZE_REFUSED}: ...")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(request, "launch", launch)
    monkeypatch.setattr(request, "find_faulty_hosts", lambda *_: {"b": "it fails the check"})
    monkeypatch.setattr(request, "_remote_shell", lambda _: ())
    monkeypatch.setattr(request, "FIRST_PAUSE", 0)
    err = io.BytesIO()
    job = Request(script=__file__, ranks=2, hosts=("a:1", "b:1"))
    assert launch_with_restarts(job, 5, io.BytesIO(), err).code == 1
    assert sizes == [2, 1]
    assert b"not continuing on 1 rank" in err.getvalue()
