"""Where ``hvd.DataLoader`` goes beyond torch's: seeds, long epochs, warnings and refusals."""

import collections
import copy
import dataclasses
import itertools
import random
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest
import torch
from support.loader_seeds import start_anew
from torch.utils import data

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import ShardedSampler
from hpc_dl.errors import OptionError
from hpc_dl.torch.loading import draws, seeds
from hpc_dl.training import omissions
from hpc_dl.training.skip_list import SkipList, Span

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.*fork")

Loader = partial(hvd.DataLoader, rank=0, size=1)
FORK = {"num_workers": 1, "multiprocessing_context": "fork"}


@pytest.fixture(autouse=True)
def fresh(monkeypatch):
    start_anew()
    monkeypatch.setattr(omissions, "reported", {})


def warnings():
    return "\n".join(omissions.reported)


def flat(batches):
    return [x for batch in batches for x in batch.tolist()]


class Simulator(data.Dataset):
    def __init__(self, length, draw=random.random):
        self.length, self.draw = length, draw

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return self.draw()


class Stream(data.IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples())


# --- seeds --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "make",
    [
        lambda n, shuffle: Loader(Simulator(n), 4, shuffle=shuffle),
        lambda n, shuffle: Loader(Simulator(16), 4, shuffle=shuffle),
        lambda n, shuffle: Loader(Simulator(n), 4),
        lambda n, shuffle: Loader(Simulator(24), 4, sampler=data.SubsetRandomSampler(range(n))),
        lambda n, shuffle: Loader(Simulator(n), sampler=data.DistributedSampler(range(n), 1, 0)),
        lambda n, shuffle: hvd.DataLoader(Simulator(n), sampler=ShardedSampler(n, 0, 1, 1)),
    ],
)
def test_training_and_validation_draw_different_numbers(make):
    training, validation = make(16, True), make(8, False)
    assert not set(flat(training)) & set(flat(validation))
    assert not warnings()


def test_an_explicit_seed_decides_the_numbers_and_the_order():
    with seeds.seeded(seeds.derive_seed(7, 0, 0, 0)):
        expected = [random.random(), random.random()]
    assert flat(Loader(Simulator(8), 2, seed=7))[:2] == expected
    assert flat(Loader(range(9), 2, True, seed=7)) == list(ShardedSampler(9, 0, 1, 2, seed=7))


def test_a_state_without_a_salt_keeps_training_and_validation_apart():
    loaders = [Loader(Simulator(8), 2) for _ in range(2)]
    state = {**loaders[0].state_dict(), "unsalted_seeds": True}
    del state["salt"]
    for loader in loaders:
        loader.load_state_dict(state)
    assert not set(flat(loaders[0])) & set(flat(loaders[1]))


def test_only_a_thread_that_prefetches_without_workers_is_refused():
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(lambda: flat(Loader(range(4)))).result() == [0, 1, 2, 3]
        with pytest.raises(OptionError, match="background thread"):
            thread.submit(flat, Loader(range(4))).result()


def test_looks_at_a_simulator_get_a_warning_even_without_shuffling():
    for dataset in (range(8), Simulator(8)):
        assert not warnings()
        loader = Loader(dataset, 2)
        for _ in range(10):
            next(iter(loader))
    assert "only looks" in warnings()


# --- errors -------------------------------------------------------------------------------


def test_a_save_after_an_error_retries_that_batch():
    loader = Loader([1, 1, 0, 1], None, collate_fn=lambda x: 1 // x)
    try:
        for _ in loader:
            pass
    except ZeroDivisionError:
        assert loader.state_dict()["consumed"] == 2
        assert next(iter(loader)) == 1  # The loop has ended, so this one begins a new epoch.


@pytest.mark.parametrize("dataset", [[1, 0, 1, 0], Stream(lambda: [1, 0, 1, 0])])
def test_a_step_after_an_error_uses_up_that_batch(dataset, tmp_path):
    def run(name, stop):
        loader = Loader(dataset, None, collate_fn=lambda x: 1 // x)
        log = []
        with Checkpointer(tmp_path / name, every_steps=1, async_save=False) as checkpoint:
            batches = loader.endless()
            for _ in range(checkpoint.track(loader=loader, log=log).restore() or 0, stop):
                try:
                    log.append(next(batches))
                except ZeroDivisionError:
                    log.append(0)
                checkpoint.step()
        return log

    hvd.init()
    try:
        for stop in range(1, 6):
            run(str(stop), stop)
            assert run(str(stop), 7) == [1, 0, 1, 0, 1, 0, 1]
    finally:
        hvd.shutdown()


def test_an_endless_iterator_passes_over_an_epoch_that_a_rollback_has_blamed():
    loader = Loader(range(2), 2)
    skip_list = SkipList()
    skip_list.spans = [Span("loader", 1, 0, 2)]
    loader.use_skip_list(skip_list, "loader")
    assert len(list(itertools.islice(loader.endless(), 3))) == 3
    assert loader.sampler.epoch == 4


def test_a_copy_of_a_streams_batch_keeps_its_attributes():
    class AttributeDict(dict):
        def __init__(self, **items):
            super().__init__(items)
            self.__dict__ = self

    def collate(samples):
        x = torch.tensor(samples)
        x.lengths = [1]
        return AttributeDict(x=x)

    for batch in Loader(Stream(lambda: range(3)), collate_fn=collate):
        assert batch.x.lengths == [1]
        batch.x = None
        assert batch == {"x": None}


class TupleBatch(collections.namedtuple("TupleBatch", "x")):
    def __new__(cls, samples, scale):
        return super().__new__(cls, torch.tensor(samples) * scale)


class OrderedBatch(collections.OrderedDict):
    def __init__(self, samples, scale):
        super().__init__(x=torch.tensor(samples) * scale)


@pytest.mark.parametrize("kind", [TupleBatch, OrderedBatch])
def test_a_streams_batch_may_have_its_own_constructor(kind):
    loader = Loader(Stream(lambda: range(3)), collate_fn=partial(kind, scale=2))
    assert [type(batch) for batch in loader] == [kind] * 3


def test_a_dataclass_in_a_streams_batch_keeps_its_identity():
    @dataclasses.dataclass(eq=False)
    class Task:
        name: str

    task = Task("translate")
    assert list(Loader(Stream(lambda: [{"task": task}]), None)) == [{"task": task}]


def test_samples_that_refer_to_the_whole_dataset_need_no_memory():
    table = np.zeros(1 << 20, np.float32)
    stream = Stream(lambda: [(table, row) for row in range(128)])
    tracemalloc.start()
    try:
        assert list(Loader(stream, 128, collate_fn=len)) == [128]
        assert tracemalloc.get_traced_memory()[1] < 16 * table.nbytes
    finally:
        tracemalloc.stop()


def test_an_iterator_can_be_listed_whatever_the_length_of_its_stream_raises():
    class Unsized(Stream):
        def __len__(self):
            raise NotImplementedError

    assert flat(list(iter(Loader(Unsized(lambda: range(3)))))) == [0, 1, 2]


@pytest.mark.system
@pytest.mark.parametrize("begin", [iter, hvd.DataLoader.endless])
def test_an_iterator_does_not_report_its_end_after_a_timeout(begin):
    batches = begin(Loader(Simulator(4, partial(time.sleep, 3)), timeout=0.1, **FORK))
    with pytest.raises(RuntimeError, match="timed out"):
        next(batches)
    with pytest.raises(OptionError, match=r"cannot continue after .*timed out"):
        next(batches)


def test_an_iterator_begins_at_its_first_batch_and_can_be_closed():
    loader = Loader(range(8), 2)
    batches = iter(loader)
    loader.load_state_dict({**loader.state_dict(), "consumed": 2})
    assert flat(itertools.islice(batches, 2)) == [2, 3, 4, 5]
    batches.close()
    assert list(batches) == []
    assert flat(loader) == list(range(8))
    assert iter(Loader(Stream(list)))


def test_a_stream_that_always_fails_raises_each_time():
    batches = iter(Loader(Stream(lambda: map(lambda x: 1 // x, itertools.repeat(0)))))  # noqa: C417
    for _ in range(250):
        with pytest.raises(ZeroDivisionError):
            next(batches)


def test_an_endless_iterator_refuses_what_it_cannot_do():
    with pytest.raises(OptionError, match="no batch in epoch 0"):
        next(Loader(Stream(list)).endless())
    loader = Loader(range(4))
    for _ in loader.epochs(1):
        with pytest.raises(OptionError, match="within loader"):
            next(loader.endless())


def test_an_endless_iterator_follows_a_restore_and_tells_a_stream_the_epoch():
    stream = Stream(lambda: [stream.epoch] * 2)
    stream.set_epoch = partial(setattr, stream, "epoch")
    loader = Loader(stream, None)
    batches = loader.endless()
    next(batches)
    state = loader.state_dict()
    assert list(itertools.islice(batches, 4)) == [0, 1, 1, 2]
    loader.load_state_dict(state)
    assert list(itertools.islice(batches, 4)) == [0, 1, 1, 2]


# --- long epochs --------------------------------------------------------------------------


class Counting:
    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length

    def __iter__(self):
        return (random.randrange(50) + int(torch.randint(50, ())) for _ in range(self.length))


class Cheap(Counting):
    def __iter__(self):
        return (number % 100 for number in range(self.length))


@pytest.mark.parametrize(
    "sampler",
    [
        data.SequentialSampler(range(10**10)),
        data.DistributedSampler(range(10**10), 8192, 8191, shuffle=False),
        data.RandomSampler(range(100), True, 10**10),
        data.RandomSampler(range(100), False, 10**10),
        range(10**10),
        Cheap(10**10),
    ],
    ids=lambda sampler: type(sampler).__name__,
)
def test_a_long_epoch_needs_no_memory(sampler):
    tracemalloc.start()
    try:
        loader = hvd.DataLoader(range(10**10), 4, sampler=sampler, rank=8191, size=8192)
        assert len(flat(itertools.islice(loader, 3))) == 12
        assert tracemalloc.get_traced_memory()[1] < 20 << 20
    finally:
        tracemalloc.stop()
    assert len(loader) == -(-(10**10) // (4 * 8192))


@pytest.mark.parametrize("length", [21, 64, 101])
@pytest.mark.parametrize(
    "make",
    [
        lambda n: data.RandomSampler(range(10), True, n),
        lambda n: data.RandomSampler(range(2**40), True, n),
        lambda n: data.RandomSampler(range(10), True, n, torch.Generator()),
        lambda n: data.RandomSampler(range(7), False, n),
        lambda n: data.RandomSampler(range(20), False, n, torch.Generator()),
        Counting,
    ],
)
def test_an_epoch_that_is_drawn_in_chunks_has_the_order_of_0_5_0(make, length, monkeypatch):
    """That release stored all that the sampler yields under the seed of the epoch."""
    monkeypatch.setattr(draws, "_CHUNK", 16)
    monkeypatch.setattr(draws, "MOST_STORED", 30)

    def create():
        return hvd.DataLoader(range(2**40), 2, sampler=make(length), seed=3, rank=2, size=3)

    before = seeds.RandomStates.capture()
    loader = create()
    for epoch in loader.epochs(2):
        sampler = make(length)
        with seeds.seeded(seeds.derive_seed(3, epoch), *draws.generators_of(sampler)):
            order = list(sampler)
        places = ShardedSampler(length, 2, 3, 2, shuffle=False).batches
        expected = [order[place] for batch in places for place in batch]
        found = [(batch.tolist(), loader.state_dict()) for batch in loader]
        assert [x for batch, _ in found for x in batch] == expected
        resumed = create()
        resumed.load_state_dict(found[-3][1])
        assert flat(resumed) == found[-2][0] + found[-1][0]
    assert before.are_current()
    assert not warnings()


@pytest.mark.parametrize("items", [20, 48, 70])
@pytest.mark.parametrize("length", [lambda _: 64, lambda _: 25, lambda _: len(iter(()))])
def test_the_length_of_a_sampler_may_be_an_estimate_or_fail(items, length, monkeypatch):
    monkeypatch.setattr(draws, "_CHUNK", 16)
    monkeypatch.setattr(draws, "MOST_STORED", 30)
    monkeypatch.setattr(Cheap, "__len__", length)
    assert flat(Loader(range(100), sampler=Cheap(items))) == list(range(items))


@pytest.mark.parametrize("items", [40, 48, 70])
def test_the_length_of_a_sampler_that_is_too_long_to_count_must_be_exact(items, monkeypatch):
    monkeypatch.setattr(draws, "_CHUNK", 16)
    monkeypatch.setattr(draws, "MOST_COUNTED", 30)
    monkeypatch.setattr(Cheap, "__len__", lambda _: 64)
    with pytest.raises(OptionError, match="must be exact"):
        list(Loader(range(100), sampler=Cheap(items)))


# --- changes ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("owner", "name", "value"),
    [
        ("loader.sampler", "weights", torch.eye(8)[0]),
        ("loader.sampler", "num_samples", 4),
        ("loader.sampler", "batch_size", 4),
        ("loader.batch_sampler", "batch_size", 4),
        ("loader.batch_sampler", "drop_last", True),
        ("sampler", "weights", torch.eye(8)[0]),
        ("sampler", "num_samples", 4),
        ("sampler", "replacement", False),
    ],
)
def test_a_new_setting_is_refused_at_the_next_epoch(owner, name, value):
    sampler = data.WeightedRandomSampler([1.0] * 8, 8)
    loader = Loader(range(8), 2, sampler=sampler)
    owners = {"loader.sampler": loader.sampler, "loader.batch_sampler": loader.batch_sampler}
    sampler.weights = sampler.weights.clone()
    list(copy.deepcopy(loader))
    loader.sampler.num_samples = 8
    list(loader)
    assert not warnings()
    setattr(owners.get(owner, sampler), name, value)
    with pytest.raises(OptionError, match=f"{name} of the loader's"):
        list(loader)


def test_the_length_does_not_depend_on_the_epochs_that_a_process_has_seen():
    class Growing:
        def set_epoch(self, epoch):
            self.epoch = epoch

        def __len__(self):
            return lengths[self.epoch]

        def __iter__(self):
            return iter(range(len(self)))

    lengths = [4, 4, 5, 4, 6]
    loader = Loader(range(9), sampler=Growing())
    found = [(len(loader), [loader.state_dict() for _ in loader]) for _ in loader.epochs(5)]
    assert [length for length, _ in found] == lengths
    for epoch, (_, states) in enumerate(found):
        loader = Loader(range(9), sampler=Growing())
        loader.load_state_dict(states[1])
        assert len(loader) == 4
        assert [len(loader) for _ in loader.epochs(5)] == lengths[epoch:]


@pytest.mark.parametrize("is_repeated", [False, True])
@pytest.mark.parametrize("is_custom", [False, True])
def test_an_edited_sampler_is_followed_and_a_resume_without_the_edit_warns(is_custom, is_repeated):
    def create(edits):
        sampler = [0, 1] * 4 if is_custom else data.WeightedRandomSampler([1.0, 1.0], 8)
        loader = Loader(range(2), 2, sampler=sampler)
        if edits and is_custom:
            sampler[:] = [0] * 6
        elif edits:
            sampler.weights[1] = 0
        return loader

    loader = create(edits=True)
    found = [(batch.tolist(), loader.state_dict()) for batch in loader]
    assert [batch for batch, _ in found] == [[0, 0]] * (3 if is_custom else 4)
    loader = create(edits=is_repeated)
    loader.load_state_dict(found[0][1])
    assert (flat(loader) == [0] * (2 * len(found) - 2)) == is_repeated
    assert ("another order for epoch 0" in warnings()) != is_repeated


@pytest.mark.parametrize(
    "change",
    [lambda x: x[::-1], lambda x: x[:20], lambda x: x[:30] + x[31:], lambda x: x],
    ids=["reordered", "shorter", "one removed", "unchanged"],
)
def test_skipping_ahead_warns_of_a_changed_stream(change):
    samples = [{"text": f"sample {number}"} for number in range(100)]
    loader = Loader(Stream(lambda: samples), 2)
    state = [loader.state_dict() for _ in loader][19]
    loader = Loader(Stream(lambda: copy.deepcopy(change(samples))), 2)
    loader.load_state_dict(state)
    list(loader)
    assert ("yields other samples" in warnings()) == (change(samples) != samples)


class Buffered(data.IterableDataset):
    """Its state lacks the samples in its buffer."""

    done = 0

    def __iter__(self):
        while self.done < 12:
            self.done += 4
            yield from range(self.done - 4, self.done)

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]


def test_a_stream_with_a_lossy_state_can_skip_ahead():
    for skip_ahead, expected in ((False, 4), (True, 2)):
        loader = Loader(Buffered(), 2, skip_ahead=skip_ahead)
        next(iter(loader))
        states = [loader.state_dict() for _ in loader]
        assert len(states) == 6
        loader = Loader(Buffered(), 2, skip_ahead=skip_ahead)
        loader.load_state_dict(states[0])
        assert flat(loader) == list(range(expected, 12))


@pytest.mark.system
@pytest.mark.parametrize(("steps", "takes_epoch"), [(2, False), (2, True), (6, False)])
def test_a_stream_that_trains_on_the_same_first_batches_gets_a_warning(steps, takes_epoch):
    stream = Stream(lambda: range(stream.first, stream.first + 12))
    loader = Loader(stream, 2, **FORK)
    validation = Loader(Buffered(), 2)
    for epoch in loader.epochs(3):
        stream.first = epoch if takes_epoch else 0
        list(itertools.islice(loader, steps))
        list(itertools.islice(validation, 2))
    assert ("same batch" in warnings()) == (steps < 6 and not takes_epoch)


# --- options ------------------------------------------------------------------------------

N = 26
#: Each option, and what shows that it was honoured. That gets the batches of both ranks.
OPTIONS = {
    "draws": ({"draws": 12}, lambda every, steps: len(every) <= 12),
    "weights": ({"weights": [0] + [1] * (N - 1)}, lambda every, steps: 0 not in every),
    "distinct": (
        {"weights": [0] + [1] * (N - 1), "replacement": False, "draws": 12},
        lambda every, steps: len(set(every)) == len(every),
    ),
    "drop_last": ({"drop_last": True}, lambda every, steps: len(set(map(sum, steps))) == 1),
    "global_batch": ({"global_batch": True}, lambda every, steps: sum(steps[0]) <= 4),
    "costs": ({"costs": [1] * N}, lambda every, steps: True),
    "shuffle": ({"shuffle": True}, lambda every, steps: every[:2] != [0, 1]),
    "reversed": ({"sampler": range(N - 1, -1, -1)}, lambda every, steps: every[0] == N - 1),
    "unbatched": ({"batch_size": None}, lambda every, steps: steps[0] == (1, 1)),
    "skip_ahead": ({"skip_ahead": True}, lambda every, steps: False),
    "replacement": ({"replacement": True}, lambda every, steps: 0 not in every),
}


@pytest.mark.parametrize("names", list(itertools.combinations(OPTIONS, 2)), ids=" ".join)
def test_each_pair_of_options_is_honoured_or_refused(names):
    options = {"batch_size": 4} | OPTIONS[names[1]][0] | OPTIONS[names[0]][0]
    try:
        loaders = [hvd.DataLoader(range(N), rank=rank, size=2, **options) for rank in range(2)]
    except (OptionError, ValueError):
        return
    batches = [[np.atleast_1d(batch).tolist() for batch in loader] for loader in loaders]
    every = [x for own in batches for batch in own for x in batch]
    steps = list(zip(*([len(batch) for batch in own] for own in batches), strict=True))
    assert [name for name in names if not OPTIONS[name][1](every, steps)] == []


def test_a_stream_cannot_end_together_with_ranks_outside_the_job():
    with pytest.raises(OptionError, match="exceeds the ranks of this job"):
        hvd.DataLoader(Stream(list), rank=1, size=5, remainder="drop")
