"""Reading ahead in a stream is invisible, whether the stream or the loop writes to a batch."""

import collections
import dataclasses
from functools import partial

import numpy as np
import pytest
import torch
from torch.utils import data

import hpc_dl.torch as hvd

Loader = partial(hvd.DataLoader, rank=0, size=1)
Pair = collections.namedtuple("Pair", "x label")


@dataclasses.dataclass
class Record:
    x: object


class Stream(data.IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples())


def identity(sample):
    return sample


#: How to put an array into a batch, and how to take it out again.
CONTAINERS = {
    "bare": (identity, identity),
    "list": (lambda x: [x], lambda batch: batch[0]),
    "named": (lambda x: Pair(x, "label"), lambda batch: batch.x),
    "nested": (lambda x: {"pair": (x, 1)}, lambda batch: batch["pair"][0]),
    "dataclass": (Record, lambda batch: batch.x),
}
TABLES = {
    "tensor": lambda: torch.zeros(4, 3),
    "strided": lambda: torch.zeros(3, 4).T,
    "bfloat16": lambda: torch.zeros(4, 3, dtype=torch.bfloat16),
    "array": lambda: np.zeros((4, 3)),
}
every_container = pytest.mark.parametrize(("wrap", "unwrap"), CONTAINERS.values(), ids=CONTAINERS)
every_table = pytest.mark.parametrize("make_table", TABLES.values(), ids=TABLES)


@every_container
@every_table
@pytest.mark.parametrize("rows", [(0, 1, 2, 3), (0, 0, 0, 1)])
def test_a_loop_updates_the_streams_data_through_its_batches(wrap, unwrap, make_table, rows):
    def train(loader):
        table = make_table()
        table[:, 0] = float("nan")
        stream = Stream(lambda: (wrap(table[row]) for row in rows))
        for step, batch in enumerate(loader(stream, None, collate_fn=identity), 1):
            unwrap(batch)[0] = step
            unwrap(batch)[1] += 1
        return table.tolist()

    np.testing.assert_array_equal(train(Loader), train(data.DataLoader))


@every_container
@every_table
def test_a_stream_may_refill_and_clear_its_buffer(wrap, unwrap, make_table):
    def samples():
        buffer = make_table()[0]
        for value in (1, 2, 2, 3):
            buffer[:] = value
            yield wrap(buffer)
        buffer[:] = 0

    loader = Loader(Stream(samples), None, collate_fn=identity)
    assert [unwrap(batch).tolist() for batch in loader] == [[x] * 3 for x in (1, 2, 2, 3)]


@pytest.mark.parametrize("kind", [list, dict, collections.UserDict, Record])
def test_a_stream_may_refill_its_container(kind):
    def samples():
        container = Record(None) if kind is Record else kind()
        for value in range(4):
            if kind is list:
                container.append(value)
            elif kind is Record:
                container.x = value
            else:
                container.clear()
                container[value] = None
            yield container

    def seen(loader):
        return [repr(batch) for batch in loader(Stream(samples), None, collate_fn=identity)]

    assert seen(Loader) == seen(data.DataLoader)


def test_a_tensor_may_be_refilled_through_numpy():
    def samples():
        buffer = np.zeros(())
        for value in range(4):
            buffer[()] = value
            yield buffer

    assert [batch.item() for batch in Loader(Stream(samples), None)] == [0, 1, 2, 3]


def test_batches_that_the_stream_leaves_alone_keep_their_identity():
    with torch.inference_mode():
        inferred = torch.ones(2)
    batches = [
        {"x": torch.ones(2)},
        [np.array([None, "text"])],
        torch.eye(2).to_sparse(),
        torch.ones(2, dtype=torch.complex64).conj(),
        torch.ones(2, device="meta"),
        torch.ones(0),
        torch.ones(2, 3)[:1, -1],
        torch.ones(()).expand(1),
        np.ones((2, 3))[:, -1],
        np.ones(3, np.dtype("u1,f8", align=True)),
        inferred,
    ]
    loader = Loader(Stream(lambda: batches), None, collate_fn=identity)
    assert list(map(id, loader)) == list(map(id, batches))


def copies(collate_fn):
    """Return the batches of a stream that overwrites each of them."""

    def samples():
        buffer = torch.zeros(1)
        for _ in range(3):
            yield buffer
            buffer += 1

    return list(Loader(Stream(samples), None, collate_fn=collate_fn))


def test_a_copy_keeps_the_attributes_of_the_batch():
    class AttributeDict(dict):
        def __init__(self, **items):
            super().__init__(items)
            self.__dict__ = self

    def collate(x):
        x.lengths = [1]
        return AttributeDict(x=x)

    for number, batch in enumerate(copies(collate)):
        assert (batch.x.item(), batch.x.lengths) == (number, [1])
        batch.x = None
        assert batch == {"x": None}


class TupleBatch(collections.namedtuple("TupleBatch", "x")):
    def __new__(cls, x, scale):
        return super().__new__(cls, x * scale)


class OrderedBatch(collections.OrderedDict):
    def __init__(self, x, scale):
        super().__init__(x=x * scale)


@pytest.mark.parametrize("kind", [TupleBatch, OrderedBatch])
def test_a_batch_may_have_its_own_constructor(kind):
    assert [type(batch) for batch in copies(partial(kind, scale=2))] == [kind] * 3


def test_a_dataclass_in_a_copy_keeps_its_identity():
    @dataclasses.dataclass(eq=False)
    class Task:
        name: str

    task = Task("translate")
    batches = copies(lambda x: (x, task))
    assert [(x.item(), found) for x, found in batches] == [(number, task) for number in range(3)]


@every_container
def test_a_refilled_part_does_not_detach_the_others(wrap, unwrap):
    table = torch.zeros(4, 2)
    buffer = torch.zeros(1)
    stream = Stream(lambda: (wrap([row, buffer.add_(1)]) for row in table))
    for batch in Loader(stream, None, collate_fn=identity):
        row, number = unwrap(batch)
        row += number
    assert table[:, 0].tolist() == [1, 2, 3, 4]


def test_a_stream_may_reshape_its_buffer():
    buffer = torch.zeros(4)
    shapes = [(4,), (2, 2), (1, 4)]
    stream = Stream(lambda: (buffer.resize_(shape) for shape in shapes))
    assert [batch.shape for batch in Loader(stream, None)] == shapes


def test_the_last_batch_ends_the_epoch_despite_many_errors_after_it():
    loader = Loader(Stream(lambda: map(int, ["1"] + ["damaged"] * 99)), None)
    batches = iter(loader)
    assert next(batches) == 1
    assert loader.at_epoch_end
