"""Compressed training goes on from what the parts of a checkpoint hold, on as many ranks or not."""

import pytest
import torch
from same_training import assert_same_training
from saved_state import saved
from torch_training import batch, equal_on_all_ranks, loss_of, model

import hpc_dl.torch as hvd
from hpc_dl.checkpoint.parts import part_of
from hpc_dl.compress import unchecked

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device="sim", suite="slow"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

OPTIMIZERS = {
    "sgd": lambda p: torch.optim.SGD(p, 0.05, momentum=0.9),
    "adam": lambda p: torch.optim.Adam(p, 0.01),
    "onebit-adam": lambda p: hvd.OneBitAdam(p, 0.01, freeze_step=2),
}


class Run:
    def __init__(self, name: str, device):
        hvd.init()
        self.device = device
        self.net = model(torch.float32, width=160, device=device)
        optimizer = OPTIMIZERS[name](list(self.net.parameters()))
        compression = {} if "onebit" in name else {"compression": unchecked("topk:ratio=0.05")}
        self.optimizer = hvd.DistributedOptimizer(
            optimizer, self.net.named_parameters(), **compression
        )
        self.part = part_of("", {"model": self.net, "optimizer": self.optimizer})

    def go(self, *steps: int) -> "Run":
        for step in steps:
            self.optimizer.zero_grad()
            x, y = batch(step, 4 * hvd.size(), torch.float32, self.device)
            loss_of(self.net, x[hvd.rank() :: hvd.size()], y[hvd.rank() :: hvd.size()]).backward()
            self.optimizer.step()
        return self

    def weights(self):
        return [p.detach().cpu().clone().numpy() for p in self.net.parameters()]


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_resumed_run_ends_as_the_undisturbed_one(name, caplog, device):
    hvd.init()
    caplog.clear()  # It warns if another test file has imported Horovod.
    expected = Run(name, device).go(*range(7)).weights()
    first = Run(name, device).go(*range(4))
    common, own = saved(first.part.state()), saved(first.part.rank_state())
    states = hvd.allgather_object(own)
    for run in (Run(name, device), first.go(4)):
        run.part.load(common)
        run.part.load_rank_states(states, hvd.rank(), hvd.size())
        assert_same_training(run.go(4, 5, 6).weights(), expected)
    assert not caplog.records


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_another_number_of_ranks_goes_on_alike(name, device):
    first = Run(name, device).go(*range(4))
    common, own = saved(first.part.state()), saved(first.part.rank_state())
    states = hvd.allgather_object(own)
    run = Run(name, device)
    run.part.load(common)
    run.part.load_rank_states([*states, *states], hvd.rank(), hvd.size())
    run.go(4, 5, 6)
    assert equal_on_all_ranks(run.net)


@pytest.mark.filterwarnings("ignore:Detected call of:UserWarning")
def test_a_schedule_made_before_the_optimizer_was_wrapped_stays_in_force():
    hvd.init()
    net = model(torch.float32)
    plain = torch.optim.SGD(net.parameters(), 1.0)
    schedule = torch.optim.lr_scheduler.ExponentialLR(plain, 0.5)
    optimizer = hvd.DistributedOptimizer(plain, net.named_parameters())
    optimizer.load_state_dict(optimizer.state_dict())
    loss_of(net, *batch(0, 4, torch.float32)).backward()
    optimizer.step()
    schedule.step()
    assert optimizer.param_groups[0]["lr"] == 0.5
