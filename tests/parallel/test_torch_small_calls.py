"""Small calls on CPUs take few collectives of MPI."""

import pytest
import torch
from torch import nn

import hpc_dl.torch as hvd
from hpc_dl.errors import MismatchError, UnsupportedError
from hpc_dl.world import current

pytestmark = [pytest.mark.ranks(2), pytest.mark.ranks(3, suite="slow")]

AGREEMENT = "Iallgather"


class Recording:
    """An MPI communicator that lists the names of its calls."""

    def __init__(self, comm):
        self._comm = comm
        self.calls = []

    def __getattr__(self, name):
        if name[0].isupper():
            self.calls.append(name)
        return getattr(self._comm, name)


@pytest.fixture
def calls(monkeypatch):
    hvd.init()
    comm = current().comm
    if comm.name != "mpi":
        pytest.skip("The test counts the calls of MPI.")
    recording = Recording(comm._comm)
    monkeypatch.setattr(comm, "_comm", recording)
    return recording.calls


def test_an_allgather_takes_one_agreement_and_one_exchange(calls):
    gathered = hvd.allgather(torch.full((hvd.rank(), 3), hvd.rank()))
    assert gathered[:, 0].tolist() == [r for r in range(hvd.size()) for _ in range(r)]
    assert hvd.allgather_object(hvd.rank()) == list(range(hvd.size()))
    assert calls == [AGREEMENT, "Iallgather"] * 2


def test_an_alltoall_takes_one_agreement_and_one_exchange(calls):
    splits = torch.arange(hvd.size())
    received, counts = hvd.alltoall(torch.full((int(splits.sum()),), hvd.rank()), splits)
    assert received.tolist() == [r for r in range(hvd.size()) for _ in range(hvd.rank())]
    assert counts.tolist() == [hvd.rank()] * hvd.size()
    assert calls == [AGREEMENT, "Alltoall"]


@pytest.mark.parametrize("rows", [1, 7, 6001])
def test_a_reducescatter_takes_one_agreement_and_one_exchange(rows, calls):
    x = torch.arange(rows * 5.0).view(rows, 5)
    shard = hvd.reducescatter(x, op=hvd.Sum)
    assert torch.equal(shard, x.tensor_split(hvd.size())[hvd.rank()] * hvd.size())
    assert calls == [AGREEMENT, "Alltoallv"]


def test_one_rank_with_many_rows_makes_all_exchange_again(calls):
    x = torch.ones(1000 if hvd.rank() == 1 else 1)
    assert hvd.allgather(x).sum() == 999 + hvd.size()
    assert calls == [AGREEMENT, "Iallgather", "Allgatherv"]


def mixed_tensors(seed):
    generator = torch.Generator().manual_seed(seed)

    def draw(*shape):
        return 100 * torch.rand(shape, generator=generator)

    with torch.inference_mode():
        frozen = draw(2)
    tensors = {f"small.{i}": draw(i % 5, 3) for i in range(100)}
    tensors |= {f"half.{i}": draw(3).bfloat16() for i in range(3)}
    tensors |= {f"count.{i}": draw().long() for i in range(3)}
    return tensors | {
        "transposed": draw(3, 4).t(),
        "strided": draw(8)[::2],
        "frozen": frozen,
        "parameter": nn.Parameter(draw(3)),
        "large": draw(1 << 20),
    }


def test_small_parameters_are_broadcast_together(calls):
    tensors = mixed_tensors(hvd.rank())
    hvd.broadcast_parameters(tensors, root_rank=1)
    assert calls.count("Bcast") == 4  # one for each dtype, and the large tensor
    torch.testing.assert_close(tensors, mixed_tensors(1), rtol=0, atol=0)
    assert tensors["parameter"]._version == 0


def test_errors_name_a_tensor_within_a_bucket(calls):
    tensors = {"a": torch.ones(2), "b": torch.ones((2, 3) if hvd.rank() else (3, 2))}
    with pytest.raises(MismatchError, match="'b'"):
        hvd.broadcast_parameters(tensors)
    numbers = torch.ones(2, dtype=torch.complex64)
    with pytest.raises(UnsupportedError, match=r"'b'.*lazy conjugate"):
        hvd.broadcast_parameters({"a": numbers, "b": numbers.conj()})


@pytest.mark.parametrize("size", [2, 1 << 20])
def test_a_refused_tensor_leaves_no_other_broadcast_in_flight(size, calls):
    numbers = torch.full((size,), hvd.rank() + 1, dtype=torch.complex64)
    with pytest.raises(UnsupportedError, match="'b'"):
        hvd.broadcast_parameters({"a": numbers, "b": numbers.clone().conj()})
    assert calls.count("Bcast") == 1
    assert (numbers == 1).all()


def test_an_optimizers_state_is_broadcast_together(calls):
    model = nn.Sequential(*[nn.Linear(2, 2) for _ in range(20)])
    optimizer = torch.optim.Adam(model.parameters())
    if hvd.rank() == 0:
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    hvd.broadcast_optimizer_state(optimizer)
    assert calls.count("Bcast") == 3  # the length of the structure, the structure, and the values
    moments = torch.cat([state["exp_avg"].view(1, -1) for state in optimizer.state.values()], 1)
    assert (hvd.allgather(moments) == moments).all()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_batch_norm_takes_one_allreduce_in_each_direction(dtype, calls):
    x = (torch.randn(4, 3, 5) + 2).to(dtype).requires_grad_()
    output = hvd.SyncBatchNorm(3).to(dtype)(x)
    assert calls == [AGREEMENT, "Allreduce"]
    output.sum().backward()
    assert calls == [AGREEMENT, "Allreduce"] * 2
