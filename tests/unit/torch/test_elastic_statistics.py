"""The ranks of an elastic job, threads of this process, keep equal batch norm statistics."""

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from elastic_ranks import Job, KillingJob, kill

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.comm.tcp.member import Member

pytestmark = pytest.mark.system

#: Only the broadcast can tell the optimizer of a layer without weights.
MODEL = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3, affine=False))


def build(shard: str | None) -> tuple[torch.nn.Module, Any]:
    model = copy.deepcopy(MODEL)
    hvd.broadcast_parameters(model.state_dict())
    return model, hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), shard=shard)


def take_step(model: torch.nn.Module, optimizer: Any, member: Member) -> list[Any]:
    optimizer.zero_grad()
    model(torch.eye(4) * (1 + member.number))[0].sum().backward()
    optimizer.step()
    return [x.tolist() for x in model.buffers()]


@pytest.mark.parametrize("shard", [None, "optimizer"])
def test_the_first_rank_is_lost_and_another_is_admitted(shard: str | None, tmp_path: Path) -> None:
    def main(comm: Any, member: Member) -> dict[int, list[Any]]:
        model, optimizer = build(shard)
        statistics = {}
        with Checkpointer(tmp_path, every_steps=100, async_save=False) as checkpoint:
            checkpoint.track(model=model, optimizer=optimizer)
            for step in range(checkpoint.restore() or 0, 9):
                if (member.number, step) == (0, 2):
                    kill(member)
                statistics[step] = take_step(model, optimizer, member)
                if (member.number, step) == (1, 3):
                    job.start()
                    assert member.wait(lambda: bool(member.view.waiting), 30)
                checkpoint.step(step + 1)
        return statistics

    job = Job(3, main, "torch")
    results = job.run()
    assert set(results) == {1, 2, 3}
    assert results[1] == results[2]
    assert results[3]
    assert results[3].items() <= results[1].items()


@pytest.mark.slow
@pytest.mark.parametrize("shard", [None, "optimizer"])
def test_the_first_rank_is_lost_at_any_point(shard: str | None) -> None:
    def main(comm: Any, member: Member) -> list[list[Any]]:
        model, optimizer = build(shard)
        return [take_step(model, optimizer, member) for _ in range(4)]

    undisturbed = KillingJob(3, main, 0)
    undisturbed.run()
    for last in range(undisturbed.reached // 3, undisturbed.reached, 5):
        results = KillingJob(3, main, 0, last).run()
        assert results[1] == results[2], f"point {last}"
