"""Sparse embeddings that ranks skip, weight or zero train as in one process."""

from collections.abc import Callable
from typing import Any

import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.comm import run_threads

pytestmark = pytest.mark.system

#: For each step, the rows that each of two ranks looks up.
Lookups = list[tuple[list[int], list[int]]]


class Tables(torch.nn.Module):
    def __init__(self, rows: int = 5):
        super().__init__()
        weights = torch.linspace(1, 2, 2 * rows, dtype=torch.float64).view(rows, 2)
        self.table = torch.nn.Embedding.from_pretrained(weights, freeze=False, sparse=True)
        self.bias = torch.nn.Parameter(torch.ones((), dtype=torch.float64))

    def forward(self, rows: list[int]) -> torch.Tensor:
        """Return a sum over the rows, without touching the table if there are none."""
        loss = len(rows) * self.bias.square()
        return loss + self.table(torch.tensor(rows)).square().sum() if rows else loss


def sgd(model: Tables) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)


def on_two_ranks(function: Callable[[int], Any]) -> list[Any]:
    def rank_main(comm: Any) -> Any:
        hvd.init(comm)
        try:
            return function(comm.rank)
        finally:
            hvd.shutdown()

    return run_threads(2, rank_main)


@pytest.mark.parametrize(
    ("lookups", "set_to_none"),
    [
        ([([], []), ([], []), ([1], []), ([], [2]), ([1, 3], [3])], True),
        ([([1], [2]), ([], []), ([3], []), ([], [])], False),
        ([([1], [2]), ([], []), ([3], []), ([], [])], True),
    ],
    ids=["first used later", "zeroed and unused", "removed and unused"],
)
def test_ranks_may_skip_a_table(lookups: Lookups, set_to_none: bool) -> None:
    def train(rank: int | None) -> dict[str, Any]:
        model = Tables()
        optimizer = sgd(model) if rank is None else hvd.DistributedOptimizer(sgd(model))
        for shares in lookups:
            optimizer.zero_grad(set_to_none)
            (model(shares[0] + shares[1]) / 2 if rank is None else model(shares[rank])).backward()
            optimizer.step()
        return model.state_dict()

    torch.testing.assert_close(on_two_ranks(train), [train(None)] * 2)


def test_a_table_that_is_first_used_later_leaves_the_buckets() -> None:
    def bytes_of_last_step(rank: int) -> int:
        model = Tables(10_000)
        optimizer = hvd.DistributedOptimizer(sgd(model))
        for rows in [], [rank], [rank]:
            before = optimizer.traffic().bytes_sent
            optimizer.zero_grad()
            model(rows).backward()
            optimizer.step()
        return int(optimizer.traffic().bytes_sent - before)

    assert max(on_two_ranks(bytes_of_last_step)) < 1000


def test_a_table_may_first_be_used_while_a_rank_has_joined() -> None:
    def train(rank: int) -> dict[str, Any]:
        model = Tables()
        plain = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = hvd.DistributedOptimizer(plain)
        for epoch in [[], [1]][: 1 + rank], [[2 + rank], [4]]:
            for rows in epoch:
                optimizer.zero_grad()
                model(rows).backward()
                optimizer.step()
            hvd.broadcast_parameters(model.state_dict(), hvd.join())
        return model.state_dict()

    first, second = on_two_ranks(train)
    torch.testing.assert_close(first, second)
    factors = first["table.weight"] / Tables().table.weight.detach()
    torch.testing.assert_close(factors[:, 0].tolist(), [1.0, 0.9, 0.9, 0.9, 0.8])


def test_count_samples_weights_sparse_gradients() -> None:
    lookups: Lookups = [([0], [1, 2, 3]), ([1, 1], [4]), ([], [2])]

    def train(rank: int | None) -> dict[str, Any]:
        model = Tables()
        optimizer: Any = sgd(model) if rank is None else hvd.DistributedOptimizer(sgd(model))
        for shares in lookups:
            optimizer.zero_grad()
            rows = shares[0] + shares[1] if rank is None else shares[rank]
            if rank is not None:
                optimizer.count_samples(len(rows))
            (model(rows) / len(rows)).backward()
            optimizer.step()
        return model.state_dict()

    torch.testing.assert_close(on_two_ranks(train), [train(None)] * 2)


@pytest.mark.parametrize("passes_per_step", [1, 2])
def test_two_optimizers_send_their_counts_in_one_order(passes_per_step: int) -> None:
    """Only rank 0 uses the second table, and only in the second of two passes."""

    def train(rank: int) -> dict[str, Any]:
        first, second = models = torch.nn.ModuleList([Tables(), Tables()])
        optimizers = [
            hvd.DistributedOptimizer(
                torch.optim.SGD(parameters, 0.1),
                backward_passes_per_step=passes_per_step,
                sparse_as_dense=True,
            )
            for parameters in ([first.table.weight, second.table.weight], [first.bias])
        ]
        for _ in range(3):
            for optimizer in optimizers:
                optimizer.zero_grad()
                optimizer.count_samples(1 + rank)
            for number in range(2):
                x = first.table(torch.tensor([rank]))
                if rank < number:
                    x = x + second.table(torch.tensor([0]))
                (x * first.bias).sum().backward()
            for optimizer in optimizers:
                optimizer.step()
        return models.state_dict()

    torch.testing.assert_close(*on_two_ranks(train))
