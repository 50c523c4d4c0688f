"""Strategies with complex weights, an optimizer's options and memory layouts."""

from typing import Any

import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.comm import Communicator, run_threads
from hpc_dl.errors import OptionError
from hpc_dl.torch.parameters import rates_of, using_rates

pytestmark = pytest.mark.system


SIZE = 2


class Counting(torch.optim.Optimizer):
    """Counts its steps among its options, as schedule-free optimizers do."""

    def __init__(self, params: Any, lr: float, every: int | None = None, bounds: Any = (None, 1)):
        super().__init__(params, {"lr": lr, "k": 0, "every": every, "bounds": bounds})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            group["k"] += 1
            assert group["every"] is None
            assert group["bounds"][0] is None
            assert list(range(group["bounds"][1])) == [0]
            for p in group["params"]:
                p.sub_(p.grad, alpha=group["lr"] * group["k"])


def trained(make: Any, weight: torch.Tensor, strategy: str | None, steps: int = 3) -> torch.Tensor:
    """Return a weight after steps whose gradients differ between ranks."""

    def on_rank(comm: Communicator) -> torch.Tensor:
        hvd.init(comm)
        try:
            p = torch.nn.Parameter(weight.clone(memory_format=torch.preserve_format))
            optimizer = hvd.DistributedOptimizer(make([p]), [("w", p)], strategy=strategy)
            schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
            for step in range(steps):
                optimizer.zero_grad()
                generator = torch.Generator().manual_seed(comm.rank + SIZE * step)
                target = torch.randn(p.shape, generator=generator, dtype=p.dtype)
                (p - target).abs().square().sum().backward()
                optimizer.step()
                schedule.step()
            if strategy:
                optimizer.finish()
            return p.detach()
        finally:
            hvd.shutdown()

    return run_threads(SIZE, on_rank)[0]


def random_weight(*shape: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    return torch.randn(shape, dtype=dtype, generator=torch.Generator().manual_seed(100))


def assert_same(one: torch.Tensor, other: torch.Tensor) -> None:
    torch.testing.assert_close(one, other, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize(
    "strategy", ["local_sgd:every=1", "parameter_server", "gossip:topology=complete"]
)
def test_complex_weights_keep_their_imaginary_part(strategy: str) -> None:
    weight = random_weight(5, 3, dtype=torch.complex64)
    make = lambda params: torch.optim.SGD(params, lr=0.1)  # noqa: E731
    assert_same(trained(make, weight, strategy), trained(make, weight, None))


def test_an_optimizer_that_may_treat_complex_weights_otherwise_is_refused() -> None:
    weight = random_weight(2, dtype=torch.complex64)
    with pytest.raises(OptionError, match=r"Counting would run.*'w' is complex.*local_sgd"):
        trained(lambda params: Counting(params, lr=0.1), weight, "parameter_server")


def test_hooks_on_steps_are_refused_where_servers_take_the_steps() -> None:
    def make(params: Any) -> torch.optim.Optimizer:
        optimizer = torch.optim.SGD(params, lr=0.1)
        optimizer.register_step_pre_hook(lambda *_: None)
        return optimizer

    trained(make, torch.ones(2), "local_sgd", steps=1)
    with pytest.raises(OptionError, match="SGD has step hooks"):
        trained(make, torch.ones(2), "parameter_server", steps=1)


def test_options_that_are_none_whole_or_counted_by_steps_stay_so_on_servers() -> None:
    weight = random_weight(4, 3)
    make = lambda params: Counting(params, lr=0.05)  # noqa: E731
    expected = trained(make, weight, "allreduce:weighted=true")
    assert_same(trained(make, weight, "parameter_server"), expected)


def test_a_step_with_the_rates_of_another_rank_keeps_its_counters() -> None:
    p = torch.nn.Parameter(torch.zeros(1))
    p.grad = torch.ones(1)
    optimizer, other = Counting([p], lr=0.5), Counting([p], lr=0.25)
    other.param_groups[0]["k"] = 3
    with using_rates(optimizer, rates_of(other)):
        optimizer.step()
    assert p.item() == -0.25 * 4
    group = optimizer.param_groups[0]
    assert (group["lr"], group["k"], group["bounds"]) == (0.5, 4, (None, 1))


@pytest.mark.parametrize(
    "make",
    [
        lambda params: torch.optim.Adafactor(params, lr=0.05),
        lambda params: torch.optim.Muon(params, lr=0.05),
    ],
    ids=["adafactor", "muon"],
)
def test_optimizers_with_such_options_run_on_servers(make: Any) -> None:
    weight = random_weight(4, 3)
    assert_same(
        trained(make, weight, "parameter_server"), trained(make, weight, "allreduce:weighted=true")
    )


@pytest.mark.parametrize(
    "strategy", ["allreduce:weighted=true", "parameter_server", "local_sgd:every=1"]
)
def test_fused_optimizers_learn_the_same_on_channels_last(strategy: str) -> None:
    """They read weights and gradients in memory order."""
    weight = random_weight(4, 3, 2, 2).to(memory_format=torch.channels_last)
    fused, plain = (
        trained(lambda p, f=f: torch.optim.AdamW(p, lr=0.1, fused=f), weight, strategy)  # type: ignore[misc]
        for f in (True, False)
    )
    assert_same(fused, plain)
