"""The ranks end a stream together unless its loop is idle, and refuse one that is not sharded."""

import itertools
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch.utils import data

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.errors import OptionError

pytestmark = [pytest.mark.ranks(2), pytest.mark.ranks(3, suite="slow")]


@pytest.fixture(autouse=True)
def folder(tmp_path):
    hvd.init()
    return hvd.broadcast_object(tmp_path)


class Stream(data.IterableDataset):
    done = 0

    def __init__(self, samples=None):
        """By default, each rank has two samples more than the previous one."""
        own = range(100 * hvd.rank(), 102 * hvd.rank() + 3)
        self.samples = own if samples is None else samples

    def __iter__(self):
        for sample in self.samples[self.done :]:
            self.done += 1
            yield sample
        self.done = 0

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]


def read(body, **options):
    """Return the batches of two epochs, whose loop calls ``body`` after the second."""
    loader = hvd.DataLoader(Stream(), None, **options)
    epochs = [[], []]
    for seen in epochs:
        for x in loader:
            seen.append(x)
            if len(seen) == 2:
                body()
    return epochs


@pytest.mark.parametrize("mode", [nullcontext, torch.no_grad, torch.inference_mode])
def test_a_validation_gets_all_samples(mode):
    model = torch.nn.Linear(1, 1)
    with mode():
        assert read(lambda: model(torch.ones(1))) == [list(Stream().samples)] * 2


def backward_on_the_last_rank():
    if hvd.rank() == hvd.size() - 1:
        torch.ones((), requires_grad=True).exp().backward()


@pytest.mark.parametrize(
    "body",
    [
        backward_on_the_last_rank,
        lambda: hvd.allreduce(torch.ones(1)),
        lambda: hvd.synchronize(hvd.allreduce_async(torch.ones(1))),
    ],
)
def test_any_other_loop_ends_together(body):
    assert read(body) == [list(Stream().samples[:3])] * 2


def test_drop_and_endless_and_steps_end_together(folder):
    shortest = list(Stream().samples[:3])
    assert read(int, remainder="drop") == [shortest] * 2
    assert list(itertools.islice(hvd.DataLoader(Stream(), None).endless(), 6)) == shortest * 2
    with Checkpointer(folder) as checkpoint:
        assert read(checkpoint.step) == [shortest] * 2


@pytest.mark.parametrize("backend", ["gloo", "hpc_dl"])
def test_torchs_collectives_count_too(backend, folder):
    store = dist.FileStore(str(folder / "store"), hvd.size())
    dist.init_process_group(backend, store=store, rank=hvd.rank(), world_size=hvd.size())
    try:
        assert read(lambda: dist.all_reduce(torch.ones(1))) == [list(Stream().samples[:3])] * 2
        assert read(int) == [list(Stream().samples)] * 2
    finally:
        dist.destroy_process_group()


@pytest.mark.ranks(3)
def test_replicas_end_together_with_drop():
    replica = hvd.rank() // 2
    stream = Stream(range(100 * replica, 102 * replica + 3))
    loader = hvd.DataLoader(stream, None, rank=replica, size=2, remainder="drop")
    assert list(loader) == list(stream.samples[:3])


@pytest.mark.parametrize("remainder", [None, "uneven"])
@pytest.mark.parametrize("length", [1, 8])
def test_an_unsharded_stream_is_refused_on_all_ranks(length, remainder):
    loader = hvd.DataLoader(Stream(range(length)), None, remainder=remainder)
    next(iter(loader))
    with pytest.raises(OptionError, match=r"hvd.rank\(\) :: hvd.size\(\)"):
        list(loader)


def test_ranks_may_share_a_header_or_a_constant_or_say_that_they_share_the_data():
    for samples in (["header", hvd.rank(), 9], [0] * 4):
        assert list(hvd.DataLoader(Stream(samples), None)) == samples
    assert list(hvd.DataLoader(Stream(range(3)), None, rank=0, size=1)) == [0, 1, 2]


def test_a_rank_without_a_batch_needs_uneven():
    stream = Stream(range(hvd.rank()))
    with pytest.raises(OptionError, match="no batch on some ranks"):
        list(hvd.DataLoader(stream, None))
    stream.done = 0
    assert list(hvd.DataLoader(stream, None, remainder="uneven")) == list(stream.samples)
