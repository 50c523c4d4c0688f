"""A save warns of replicas that differ and of a repeated trial, and errors name the mistake."""

import contextlib

import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.core import omissions
from hpc_dl.errors import MismatchError, OptionError

pytestmark = [pytest.mark.ranks(2), pytest.mark.ranks(2, device="sim", suite="system")]


@pytest.fixture(autouse=True)
def _world():
    hvd.shutdown()  # These checks look at all optimizers, joins and process sets of a world.
    hvd.init()
    omissions.reported.clear()
    yield
    hvd.shutdown()


@pytest.fixture
def folder(tmp_path, _world):
    return hvd.broadcast_object(tmp_path)


def warned(kind):
    found = [text for text, its_kind in omissions.reported.items() if its_kind == kind]
    return hvd.broadcast_object(found)


def step(model, optimizer):
    optimizer.zero_grad()
    x = torch.full((2, 4), 1.0 + hvd.rank()).to(next(model.parameters()).device)
    model(x).square().mean().backward()
    optimizer.step()


@pytest.mark.parametrize(
    "case",
    ["unwrapped", "synchronous", "wrapped", "no step", "guard", "shard", "strategy", "join", "set"],
)
def test_a_module_that_each_rank_trains_alone(case, folder, device):
    torch.manual_seed(hvd.rank())
    actor, critic = (torch.nn.Linear(4, 1).to(device) for _ in range(2))
    statistics = torch.nn.BatchNorm1d(4).to(device)  # Its buffers differ, which is usual.
    statistics.running_mean += hvd.rank()
    hvd.broadcast_parameters(actor.state_dict())
    options = {
        "guard": {"guard": False},
        "shard": {"shard": "optimizer"},
        "strategy": {"strategy": "local_sgd:every=1"},
    }.get(case, {})
    first = hvd.DistributedOptimizer(torch.optim.SGD(actor.parameters(), 0.1), **options)
    second = torch.optim.SGD(critic.parameters(), 0.1)
    if case == "wrapped":
        hvd.broadcast_parameters(critic.state_dict())
        second = hvd.DistributedOptimizer(second)
    elif case == "join":
        hvd.join()
    elif case == "set":
        hvd.add_process_set([0])
    with Checkpointer(folder, async_save=case != "synchronous") as checkpoint:
        checkpoint.track(actor=actor, critic=critic, statistics=statistics, first=first)
        checkpoint.save()
        for _ in range(0 if case == "no step" else 2):
            step(actor, first)
            step(critic, second)
            checkpoint.step()
            checkpoint.save()
    first.finish()
    expected = ["the ranks have different parameters in 'critic'"]
    found = [text.partition(", which")[0] for text in warned("replicas")]
    assert found == (expected if case in ("unwrapped", "synchronous") else [])


def test_an_unseeded_split_is_named():
    torch.manual_seed(hvd.rank())
    data, _ = torch.utils.data.random_split(torch.arange(40), [32, 8])
    with pytest.raises(OptionError, match=r"random_split\(.*manual_seed") as raised:
        hvd.DataLoader(data, batch_size=4)
    assert "rank=0" not in str(raised.value)


@pytest.mark.parametrize("then", ["save", "test"])
def test_a_rank_that_leaves_the_loop_early_is_named(then, folder):
    model = torch.nn.Linear(4, 1)
    hvd.broadcast_parameters(model.state_dict())
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1))

    def train():
        with Checkpointer(folder) if then == "save" else contextlib.nullcontext() as checkpoint:
            for _ in range(3 + hvd.rank()):
                step(model, optimizer)
            checkpoint.save() if then == "save" else hvd.allreduce(torch.ones(1))

    with pytest.raises(MismatchError, match="a rank has left a loop early"):
        train()
