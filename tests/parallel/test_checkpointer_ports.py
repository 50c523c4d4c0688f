"""A save warns of a repeated trial, and errors name the mistake."""

import contextlib

import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.errors import MismatchError, OptionError
from hpc_dl.training import omissions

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
