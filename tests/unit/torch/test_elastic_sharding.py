"""Sharded optimizers of elastic jobs train on when ranks, threads of this process, are lost."""

import copy
import os
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from elastic_ranks import Job, KillingJob, kill
from harness.components import require

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.format.reader import CheckpointFiles, TensorInFiles
from hpc_dl.comm.tcp.member import Member

pytestmark = pytest.mark.system

torch.manual_seed(0)
#: The first layer is cut, the others are dealt out.
MODEL = torch.nn.Sequential(torch.nn.Linear(512, 128), torch.nn.Tanh(), torch.nn.Linear(128, 1))
SMALL = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Tanh(), torch.nn.Linear(3, 1))
STEPS = 12
#: A rank is lost at one of so many points. 1 tries all, in some minutes.
EVERY = 23


def train(member: Member, folder: Path, each: Any, **options: Any) -> tuple[int, torch.Tensor]:
    """Train with the same samples on all ranks, so that their number makes no difference."""
    model = copy.deepcopy(MODEL)
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 4)
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    with Checkpointer(folder, every_steps=5, async_save=False) as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer, schedule=schedule)
        step = first = checkpoint.restore() or 0
        while step < STEPS:
            x = torch.full((2, 512), float(step) / STEPS)
            optimizer.zero_grad()
            scaler.scale(model(x).square().mean()).backward()
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            each(step, "backward")
            scaler.step(optimizer)
            scaler.update()
            schedule.step()
            each(step, "update")
            step += 1
            checkpoint.step(step)
    return first, torch.cat([p.detach().reshape(-1) for p in model.parameters()])


@pytest.mark.slow
def test_ranks_are_lost_join_and_leave(tmp_path: Path) -> None:
    """Two that are neighbours leave together; the result is that of one whole optimizer."""
    members: dict[int, Member] = {}

    def retire(member: Member) -> None:
        """Return when it knows: only then does it hand over its part."""
        job.roster.retire(member.number)
        assert member.wait(lambda: member.number in member.view.retiring, 30)

    def main(comm: Any, member: Member) -> Any:
        members[member.number] = member

        def each(step: int, when: str) -> None:
            if (member.number, step, when) in ((1, 2, "backward"), (0, 5, "update")):
                kill(member)
            if member.number == 3 and when == "update" and step in (3, 6):
                job.start()
                assert member.wait(lambda: bool(member.view.waiting), 30)
            if (member.number, step, when) == (2, 8, "update"):
                for number in (3, 4):
                    retire(members[number])

        try:
            return train(member, tmp_path / "job", each, shard="optimizer")
        except SystemExit:
            return None

    job = Job(4, main, "torch")
    results = job.run()
    hvd.init("serial")
    _, expected = train(None, tmp_path / "alone", lambda *_: None)  # type: ignore[arg-type]
    results[10] = train(None, tmp_path / "job", lambda *_: None)  # type: ignore[arg-type]
    hvd.shutdown()
    assert results[10][0] == 10  # the step of the last checkpoint
    assert results.pop(3) is results.pop(4) is None
    assert set(results) == {2, 5, 10}
    assert results[5][0] > 3
    for _, weights in results.values():
        torch.testing.assert_close(weights, expected)


def test_a_large_job_prefetches_only_the_shards_that_it_loads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_prefetched(tensor: Any, *box: Any, read: Any = TensorInFiles.read) -> Any:
        opened.add(tensor.files)
        return read(tensor, *box)

    def main(comm: Any, member: Member) -> Any:
        return train(member, tmp_path, lambda *_: None, shard="optimizer")

    opened = set[CheckpointFiles]()
    monkeypatch.setitem(globals(), "STEPS", 5)
    monkeypatch.setattr("hpc_dl.checkpoint.restoring.restore.FEW_RANKS", 1)
    monkeypatch.setattr(TensorInFiles, "read", read_prefetched)
    expected = Job(3, main, "torch").run()[0][1]
    for first, weights in Job(3, main, "torch").run().values():
        assert first == 5
        assert torch.equal(weights, expected)
    assert len(opened) == 3
    assert not [key for files in opened for key, unread in files.prefetched.items() if unread]


@pytest.mark.slow
def test_a_rank_is_lost_at_any_point_of_a_loop() -> None:
    def main(comm: Any, member: Member) -> torch.Tensor:
        model = copy.deepcopy(SMALL)
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        optimizer = hvd.DistributedOptimizer(optimizer, shard="optimizer")
        for step in range(5):
            optimizer.zero_grad()
            optimizer.count_samples(2)
            model(torch.full((2, 4), float(step))).square().mean().backward()
            optimizer.step()
        return torch.cat([p.detach().reshape(-1) for p in model.parameters()])

    undisturbed = KillingJob(4, main, 1)
    expected = undisturbed.run()[0]
    assert undisturbed.reached > 50
    for last in range(1, undisturbed.reached + 1, EVERY):
        for weights in KillingJob(4, main, last % 4, last).run().values():
            torch.testing.assert_close(weights, expected, msg=f"point {last}")


@pytest.mark.slow
@pytest.mark.parametrize("rolls_back", [False, True])
def test_a_rank_is_lost_while_weights_are_gathered_during_forward(
    rolls_back: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hpc_dl.sync.zero.partition.BUFFER_BYTES", 16)

    def main(comm: Any, member: Member) -> torch.Tensor:
        model = copy.deepcopy(SMALL)
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        optimizer = hvd.DistributedOptimizer(optimizer, shard="optimizer")
        optimizer.gather_during_forward(model)

        def fit(state: Any) -> None:
            while state.step < 3:
                optimizer.zero_grad()
                model(torch.full((2, 4), float(state.step))).square().mean().backward()
                optimizer.step()
                state.step += 1
                if rolls_back and state.step == 2:
                    state.commit()
            optimizer.wait()

        if rolls_back:
            hvd.elastic.run(fit)(hvd.elastic.TorchState(model, optimizer, step=0))
        else:
            fit(SimpleNamespace(step=0))
        return torch.cat([p.detach().reshape(-1) for p in model.parameters()])

    undisturbed = KillingJob(3, main, 1)
    expected = undisturbed.run()[0]
    for last in range(undisturbed.reached // 3, undisturbed.reached, 7):
        for weights in KillingJob(3, main, last % 3, last).run().values():
            torch.testing.assert_close(weights, expected, msg=f"point {last}")


class Decaying(torch.optim.Optimizer):
    """Has a nested state, and a step count that belongs to no parameter."""

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        self.state["count"] = self.state.get("count", 0) + 1
        for p in self.param_groups[0]["params"]:
            history = self.state[p].setdefault("history", [])
            history.append(p.grad.clone())
            p.sub_(0.1 * sum(history) / self.state["count"])


def test_the_state_of_a_third_party_optimizer_survives_a_lost_rank() -> None:
    def fit(member: Member | None) -> torch.Tensor:
        model = copy.deepcopy(SMALL)
        optimizer = Decaying(model.parameters(), {})
        if member is not None:
            optimizer = hvd.DistributedOptimizer(optimizer, shard="optimizer")
        for step in range(5):
            if member is not None and (member.number, step) == (1, 2):
                kill(member)
            optimizer.zero_grad()
            model(torch.full((2, 4), float(step))).square().mean().backward()
            optimizer.step()
        return torch.cat([p.detach().reshape(-1) for p in model.parameters()])

    results = Job(3, lambda _, member: fit(member), "torch").run()
    assert set(results) == {0, 2}
    for weights in results.values():
        torch.testing.assert_close(weights, fit(None))


def test_a_rank_that_has_run_out_of_batches_updates_its_part() -> None:
    def main(comm: Any, member: Member) -> list[torch.Tensor]:
        found = []
        for shard in (None, "optimizer"):
            model = copy.deepcopy(SMALL)
            optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
            optimizer = hvd.DistributedOptimizer(optimizer, shard=shard)
            for step in range(2 + member.number):
                model(torch.full((2, 4), float(step))).square().mean().backward()
                torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01)
                optimizer.step()
                optimizer.zero_grad()
            hvd.join()
            found.append(torch.cat([p.detach().reshape(-1) for p in model.parameters()]))
        return found

    results = Job(4, main, "torch").run()
    for _, divided in results.values():
        torch.testing.assert_close(divided, results[3][0])


def test_a_part_is_lost_with_its_copy(tmp_path: Path) -> None:
    together = threading.Barrier(2, timeout=30)  # Else the second may pass the copy on in time.

    def main(comm: Any, member: Member) -> Any:
        def each(step: int, when: str) -> None:
            if member.number < 2 and (step, when) == (2, "backward"):
                together.wait()
                kill(member)

        with pytest.raises(RuntimeError, match=r"ranks 0, 1 are lost.*last checkpoint"):
            train(member, tmp_path, each, shard="gradients")

    Job(4, main, "torch").run()


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["torch", "tensorflow"])
def test_optimizers_of_keras(backend: str, tmp_path: Path) -> None:
    """They need a process of their own, which has one backend."""
    require("keras", backend)
    script = Path(__file__).parents[2] / "support" / "keras_elastic_sharding.py"
    done = subprocess.run(
        [sys.executable, str(script), str(tmp_path)],
        env={**os.environ, "KERAS_BACKEND": backend},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stderr
