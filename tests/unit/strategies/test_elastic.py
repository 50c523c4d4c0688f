"""Strategies in elastic jobs: ranks are lost at any moment, and the others go on training."""

import copy
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from elastic_ranks import end_view
from thread_members import MemberKilled, run_elastic_members

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.tcp.member import Member
from hpc_dl.testing.strategies import LeastSquares, begin
from unit.checkpoint.test_elastic import Job, Training

pytestmark = pytest.mark.system

STEPS = 40
#: Those in which ranks join below, too, are slow here.
STRATEGIES = [
    "gossip:kind=sgp",
    "gossip:kind=adpsgd",
    *(
        pytest.param(strategy, marks=pytest.mark.slow)
        for strategy in (
            "gossip:kind=dpsgd",
            "gossip:kind=dpsgd,topology=complete",
            "round_robin",
            "parameter_server",
            "parameter_server:mode=ssp,staleness=2",
            "parameter_server:mode=async",
            "downpour:push=2,pull=3",
        )
    ),
]


def train(
    strategy: str, lost_at: int, comm: ElasticCommunicator, member: Member
) -> tuple[LeastSquares, int]:
    """Train for two periods with a collective now and then, as a Checkpointer makes them."""
    model = LeastSquares(dtype="f4", momentum=0.5)
    runner, taken = begin(strategy, comm, model, "none"), 0
    for period in range(2):
        for step in range(STEPS + member.number):
            if member.number == 1 and taken == lost_at:
                member.disconnect()
                end_view(member)  # ends the threads of its server
                raise MemberKilled
            model.compute_gradient(1000 * period + step, member.number)
            runner.step(1.0)
            taken += 1
            if step % 7 == 0 and step < STEPS:
                assert comm.allreduce(np.array([step]))[0] == step * comm.size
        runner.finish()
    assert runner.traffic().steps >= taken
    return model, taken


@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_rank_is_lost(strategy: str) -> None:
    for lost_at in (0, 55):
        results = run_elastic_members(4, partial(train, strategy, lost_at))
        assert results[1] is None
        models = [result[0] for result in results if result is not None]
        assert len(models) == 3
        for model in models:
            assert model.flat.tobytes() == models[0].flat.tobytes()
            assert model.distance() < 0.1 * LeastSquares().distance()


def test_gossip_along_a_ring_that_is_broken_keeps_the_model() -> None:
    """A rank that sends on what it has, and gets nothing, would come to 0 / 0."""

    def stand_still(comm: ElasticCommunicator, member: Member) -> LeastSquares:
        model = LeastSquares(dtype="f4")
        runner = begin("gossip:kind=sgp,topology=ring", comm, model, "none")
        if member.number == 0:
            member.disconnect()
            raise MemberKilled
        for _ in range(160):
            runner.step(1.0)
        runner.finish()
        return model

    _, *left = run_elastic_members(3, stand_still)
    for model in left:
        assert model is not None
        np.testing.assert_allclose(model.flat, LeastSquares(dtype="f4").flat, rtol=1e-4)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")  # of one killed
@pytest.mark.parametrize(
    "strategy",
    ["gossip:kind=dpsgd", "round_robin", "parameter_server", "parameter_server:mode=async"],
)
def test_a_rank_is_lost_and_another_joins(strategy: str, tmp_path: Path) -> None:
    """All begin anew with the common model, and the servers' momentum goes on."""
    ends: dict[int, tuple[int, bytes]] = {}
    losses: dict[int, list[float]] = {}
    torch.manual_seed(0)  # Not on the ranks: as threads they share the generator.
    first = torch.nn.Linear(8, 4)

    def main(training: Training) -> None:
        net, wanted = copy.deepcopy(first), torch.arange(4.0)
        optimizer = hvd.DistributedOptimizer(
            torch.optim.SGD(net.parameters(), 0.02, momentum=0.9),
            net.named_parameters(),
            strategy=strategy,
        )
        number, comm = training.number, training.comm
        with Checkpointer(tmp_path) as checkpoint:
            checkpoint.track(model=net, optimizer=optimizer)
            step = checkpoint.restore() or 0
            joined_at[number] = step
            while step < 40 or (step < 4000 and comm.agreed_members != (0, 2, 3)) or step % 40:
                if (number, step) == (1, 5):
                    end_view(training.comm.member)
                    training.die()
                if (number, step) == (2, 9):
                    training.start_another()
                x = torch.randn(16, 8, generator=torch.Generator().manual_seed(100 * step + number))
                loss = (net(x) - x[:, :4] - wanted).square().mean()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                losses.setdefault(number, []).append(loss.item())
                step += 1
                if step % 40 == 0:
                    optimizer.finish()
                checkpoint.step(step, synchronised=step % 10 == 0)
            weights = torch.cat([p.detach().reshape(-1) for p in net.parameters()])
            ends[number] = step, weights.numpy().tobytes()

    joined_at: dict[int, int] = {}
    Job(3, 3, main).wait()
    assert sorted(ends) == [0, 2, 3]
    assert joined_at[3] > 9
    assert len(set(ends.values())) == 1
    assert losses[3][0] < 0.8 * losses[0][0]
    assert losses[0][-1] < 0.05 * losses[0][0]
