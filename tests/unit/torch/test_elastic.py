"""Functions under ``hvd.elastic.run`` go on when ranks are lost, at whatever point, or join."""

import copy
import threading
from collections.abc import Iterator
from functools import partial
from itertools import chain
from typing import Any

import pytest
import torch
from elastic_ranks import Job, KillingJob, kill

import hpc_dl.torch as hvd
from hpc_dl.comm.tcp.member import Member
from hpc_dl.torch import elastic

pytestmark = pytest.mark.system

STEPS = 6
#: A rank is lost at one of so many points. 1 tries all, in some minutes.
EVERY = 13
torch.manual_seed(0)
MODEL = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Tanh(), torch.nn.Linear(3, 1))


def train(comm: Any, member: Member, shard: str | None) -> tuple[list[int], torch.Tensor]:
    """Train with the same samples on all ranks, so that their number makes no difference."""
    model = copy.deepcopy(MODEL)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), shard=shard)

    @hvd.elastic.run
    def run(state: Any) -> None:
        while state.step < STEPS:
            x = torch.full((2, 4), float(state.step))
            loss = model(x).square().mean()
            if shard is None:
                optimizer.count_samples(1 + member.number)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            state.steps.append(state.step)
            state.step += 1
            if state.step % 2 == 0:
                state.commit()

    state = hvd.elastic.TorchState(model, optimizer, step=0, steps=[])
    run(state)
    return state.steps, torch.cat([p.detach().reshape(-1) for p in model.parameters()])


@pytest.fixture
def alone() -> Iterator[None]:
    hvd.init("serial")
    yield
    hvd.shutdown()


@pytest.mark.usefixtures("alone")
def test_a_state_returns_to_its_last_commit() -> None:
    model = copy.deepcopy(MODEL)
    optimizer = hvd.DistributedOptimizer(torch.optim.Adam(model.parameters()))
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)

    def train_a_step() -> None:
        optimizer.zero_grad()
        model(torch.ones(1, 4)).square().sum().backward()
        optimizer.step()
        schedule.step()
        state.losses.append(1)

    def snapshot() -> Any:
        parts = model.state_dict(), optimizer.state_dict(), schedule.state_dict(), state.losses
        return copy.deepcopy(parts)

    state = hvd.elastic.TorchState(model, optimizer, schedule=schedule, losses=[])
    train_a_step()
    state.commit()
    committed = snapshot()
    for _ in range(2):  # What was restored does not share its memory with the copy.
        train_a_step()
        assert not same(snapshot(), committed)
        state.restore()
        assert same(snapshot(), committed)


def same(one: Any, other: Any) -> bool:
    if isinstance(one, torch.Tensor):
        return torch.equal(one, other)
    if isinstance(one, dict):
        return one.keys() == other.keys() and all(same(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(same, one, other))
    return bool(one == other)


@pytest.mark.usefixtures("alone")
def test_the_samples_that_are_left_are_distributed_anew(monkeypatch: pytest.MonkeyPatch) -> None:
    sampler = hvd.elastic.ElasticSampler(range(21), seed=3)

    def shares(ranks: int) -> list[list[int]]:
        found = []
        for rank in range(ranks):
            monkeypatch.setattr(elastic, "rank", lambda rank=rank: rank)
            monkeypatch.setattr(elastic, "size", lambda: ranks)
            sampler.reset()
            found.append(list(sampler))
            assert len(sampler) == len(found[-1])
        return found

    begin = shares(3)
    assert sorted(chain(*begin)) == list(range(21))
    sampler.record_batch(0, 2)
    sampler.record_batch(1, 2)
    seen = {i for share in begin for i in share[:4]}
    rest = shares(2)
    assert set(rest[0]) | set(rest[1]) == set(range(21)) - seen
    assert len(rest[0]) == len(rest[1]) == 5  # One comes twice.
    sampler.record_indices(rest[0])
    assert not set(chain(*shares(4))) & {*seen, *rest[0]}
    sampler.set_epoch(1)
    assert sorted(chain(*shares(3))) == list(range(21))
    assert shares(3) != begin


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ranks_per_node", "shard"), [(0, None), (1, None), (0, "optimizer"), (1, "optimizer")]
)
def test_a_rank_is_lost_at_any_point(ranks_per_node: int, shard: str | None) -> None:
    work = partial(train, shard=shard)
    undisturbed = KillingJob(3, work, 1, ranks_per_node=ranks_per_node)
    steps, expected = undisturbed.run()[0]
    assert steps == list(range(STEPS))
    assert undisturbed.reached > 50
    for last in range(1, undisturbed.reached + 1, EVERY):
        job = KillingJob(3, work, last % 2, last, ranks_per_node)
        for steps, weights in job.run().values():
            assert steps == list(range(STEPS)), last
            torch.testing.assert_close(weights, expected)


def test_a_rank_joins_while_another_is_lost() -> None:
    """The new one first calls the function alone, up to its first step, and gets the state then."""
    calls: dict[int, list[tuple[int, int]]] = {}
    job: Job

    def train_longer(comm: Any, member: Member) -> list[int]:
        model = copy.deepcopy(MODEL)
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())
        sizes: list[int] = []

        @hvd.elastic.run
        def run(state: Any) -> None:
            calls.setdefault(member.number, []).append((state.step, hvd.size()))
            while state.step < 20 or hvd.size() < 3:
                model(torch.ones(2, 4)).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                state.step += 1
                if state.step == 5 and member.number == 0:
                    job.start()
                if state.step == 6 and member.number == 1:
                    kill(member)
                state.commit()

        state = hvd.elastic.TorchState(model, optimizer, step=0)
        state.register_reset_callbacks([lambda: sizes.append(hvd.size())])
        run(state)
        return sizes

    job = Job(3, train_longer, "torch")
    results = job.run()
    assert sorted(results) == [0, 2, 3]
    assert results[0] == results[2]
    assert results[0][-1] == 3
    assert calls[3][0] in [(0, 3), (0, 4)]
    assert calls[3][1:] == calls[0][-len(calls[3]) + 1 :]


def test_a_rank_that_cannot_train_does_not_join() -> None:
    """After it has joined, its error would end the job."""
    calls: list[int] = []
    tried = threading.Event()

    def read_data(member: Member) -> None:
        calls.append(member.number)
        if member.number == 2:
            raise FileNotFoundError("data")

    def main(comm: Any, member: Member) -> int:
        @hvd.elastic.run
        def run(state: Any) -> None:
            read_data(member)
            if state.step == 0 and member.number == 0:
                job.start()
            while not state.done:
                state.step += 1
                state.done = bool(hvd.allreduce(torch.tensor(float(tried.is_set())), op=hvd.Min))
                state.commit()

        state = hvd.elastic.ObjectState(step=0, done=False)
        if member.number < 2:
            run(state)
            return hvd.size()
        with pytest.raises(FileNotFoundError):
            run(state)
        tried.set()
        return kill(member)

    job = Job(2, main, "torch")
    assert job.run() == {0: 2, 1: 2}
    assert sorted(calls) == [0, 1, 2]


def test_a_loss_before_the_function_begins_undoes_nothing() -> None:
    """Such as a checkpoint that the script has loaded into the state."""
    complete = threading.Barrier(3)

    def main(comm: Any, member: Member) -> int:
        state = hvd.elastic.ObjectState(step=0)
        state.step = 7
        complete.wait(60)
        if member.number == 0:
            kill(member)
        result: int = hvd.elastic.run(lambda state: state.step)(state)
        return result

    assert Job(3, main, "torch").run() == {1: 7, 2: 7}


def test_a_rank_of_a_process_set_is_lost_within_a_step() -> None:
    def main(comm: Any, member: Member) -> int:
        model = copy.deepcopy(MODEL)

        @hvd.elastic.run
        def run(state: Any) -> None:
            pair = hvd.add_process_set([0, 1])
            if not pair.included():
                return
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            optimizer = hvd.DistributedOptimizer(
                optimizer, model.named_parameters(), process_set=pair
            )
            while state.step < 4:
                if state.step == 2 and member.number == 1:
                    kill(member)
                model(torch.ones(2, 4)).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
                state.step += 1

        state = hvd.elastic.TorchState(model, step=0)
        run(state)
        return hvd.size()

    assert Job(4, main, "torch").run() == {0: 3, 2: 3, 3: 3}


def test_a_rollback_restores_the_mode_of_a_schedule_free_optimizer() -> None:
    optimizer = torch.optim.SGD(MODEL.parameters())
    optimizer.train_mode = True
    state = elastic.TorchState(optimizer=optimizer)
    optimizer.train_mode = False
    state.restore()
    assert optimizer.train_mode
