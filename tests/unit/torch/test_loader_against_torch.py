"""On one rank and in the same order, a script cannot tell ``hvd.DataLoader`` from torch's.

Each seed draws a dataset, a sampler and the other arguments. The two loaders must give the same
batches and errors, and show the dataset the same calls. Ours must then resume from every batch.
On several ranks, their batches together must be those of torch's loader with the global batch.
"""

import copy
import itertools
import random
from collections import Counter, namedtuple

import numpy as np
import pytest
import torch
from support.loader_seeds import start_anew
from torch.utils import data

import hpc_dl.torch as hvd
from hpc_dl.errors import OptionError
from hpc_dl.training import omissions

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.*fork")

Pair = namedtuple("Pair", "x y")
EPOCHS = 2
SAMPLES = {
    "number": lambda i: i,
    "tensor": lambda i: torch.full((2,), i),
    "array": lambda i: np.full(2, i),
    "nested": lambda i: {"name": f"s{i}", "pair": Pair(torch.tensor(i), [i, 0.5])},
}
COLLATE = {"default": None, "list": list, "object": lambda x: {"samples": x}}


class Logged:
    """A dataset that logs its calls, and fails at some samples."""

    def __init__(self, length, sample, damaged):
        self.length, self.sample, self.damaged = length, sample, damaged
        self.log = []
        self.offset = 0

    def read(self, index):
        self.log.append(("read", index))
        if index in self.damaged:
            raise OSError(f"sample {index} is damaged")
        return SAMPLES[self.sample](index + self.offset)

    def shard(self):
        info = data.get_worker_info()
        return range(info.id, self.length, info.num_workers) if info else range(self.length)


class Indexed(Logged, data.Dataset):
    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return self.read(index)


class Batched(Indexed):
    def __getitems__(self, indices):
        self.log.append(("read together", list(indices)))
        return [self.read(index) for index in indices]


class Generator(Logged, data.IterableDataset):
    """An error ends this stream."""

    def __iter__(self):
        self.log.append("begin")
        for index in self.shard():
            yield self.read(index)


class Persistent(Logged, data.IterableDataset):
    """This stream is its own iterator, and goes on after an error."""

    def __len__(self):
        return self.length

    def __iter__(self):
        self.log.append("begin")
        self.indices = iter(self.shard())
        return self

    def __next__(self):
        return self.read(next(self.indices))


class Refilled(Logged, data.IterableDataset):
    def __iter__(self):
        tensor, array = torch.zeros(2), np.zeros(2)
        for index in self.shard():
            self.read(index)
            array[:] = index
            yield {"tensor": tensor.fill_(index), "pair": Pair(array, index)}


class Stateful(Logged, data.IterableDataset):
    done = 0

    def __iter__(self):
        for index in self.shard()[self.done :]:
            self.done += 1
            yield self.read(index)
        self.done = 0

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]


class WithArguments(Generator):
    def state_dict(self, delivered):
        raise AssertionError

    def load_state_dict(self, state):
        raise AssertionError


STREAMS = (Generator, Persistent, Refilled, Stateful, WithArguments)


class Buckets:
    """Its epochs differ in their number of batches, and its length is an estimate."""

    def __init__(self, length):
        self.length = length
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 3

    def __iter__(self):
        dice = random.Random(self.epoch)
        indices = dice.sample(range(self.length), self.length)
        while indices:
            yield [indices.pop() for _ in range(min(len(indices), dice.randint(1, 4)))]


class Shrinking(Buckets):
    def __iter__(self):
        return iter(range(self.epoch, self.length))


#: The orders of these do not depend on a seed, so both loaders can be given the same.
FIXED = {
    "none": lambda n: {},
    "list": lambda n: {"sampler": [n - 1, *range(n), 0]},
    "range": lambda n: {"sampler": range(n - 1, -1, -2)},
    "sequential": lambda n: {"sampler": data.SequentialSampler(range(n))},
    "distributed": lambda n: {"sampler": data.DistributedSampler(range(n), 1, 0, shuffle=False)},
    "shrinking": lambda n: {"sampler": Shrinking(n)},
    "lists": lambda n: {"batch_sampler": [[0], list(range(n)), [n - 1, 0]]},
    "batch sampler": lambda n: {"batch_sampler": data.BatchSampler(range(n), 2, n % 2 == 0)},
    "buckets": lambda n: {"batch_sampler": Buckets(n)},
}
RANDOM = {
    "shuffle": lambda n: {"shuffle": True},
    "generator": lambda n: {"shuffle": True, "generator": torch.Generator().manual_seed(n)},
    "some": lambda n: {"sampler": data.RandomSampler(range(n), num_samples=n - 1)},
    "more": lambda n: {"sampler": data.RandomSampler(range(n), num_samples=2 * n + 1)},
    "replacement": lambda n: {"sampler": data.RandomSampler(range(n), True, n + 3)},
    "weighted": lambda n: {"sampler": data.WeightedRandomSampler(range(1, n + 1), n + 2)},
    "subset": lambda n: {"sampler": data.SubsetRandomSampler(range(1, n))},
}


class Replay:
    """Gives torch's loader the order that ours has chosen."""

    def __init__(self, epochs):
        self.epochs = epochs
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return len(self.epochs[self.epoch])

    def __iter__(self):
        return iter(self.epochs[self.epoch])


def set_offset(worker):
    data.get_worker_info().dataset.offset = 100


class Case:
    def __init__(self, seed, has_workers):
        dice = random.Random(seed)
        self.kind = dice.choice([Indexed, Batched] * 4 + list(STREAMS))
        self.length = dice.randint(5, 11)
        self.sample = dice.choice(list(SAMPLES))
        self.damaged = dice.sample(range(self.length), dice.choice([0, 0, 1, 3]))
        self.sampler = "none" if self.kind in STREAMS else dice.choice([*FIXED, *RANDOM])
        self.options = {"collate_fn": COLLATE[dice.choice(list(COLLATE))]}
        if "batch_sampler" not in self.sampling():
            size = self.options["batch_size"] = dice.choice([None, 1, 2, 3])
            self.options["drop_last"] = size is not None and dice.random() < 0.3
            if size is None and self.options["collate_fn"] is list:
                self.options["collate_fn"] = lambda sample: [sample]
        if self.kind is Stateful:  # torch's would keep its place after an error.
            self.damaged = []
        if has_workers and self.kind is not Refilled:  # A worker sends its buffer when it likes.
            self.options.update(num_workers=dice.randint(1, 3), multiprocessing_context="fork")
            self.options.update(prefetch_factor=dice.choice([None, 1, 3]), timeout=60)
            self.options["worker_init_fn"] = dice.choice([None, set_offset])
            self.options["persistent_workers"] = self.kind not in STREAMS and dice.random() < 0.5

    def sampling(self):
        return {**FIXED, **RANDOM}[self.sampler](self.length)

    def dataset(self):
        return self.kind(self.length, self.sample, self.damaged)

    def ours(self):
        start_anew()
        return hvd.DataLoader(self.dataset(), **self.sampling(), **self.options, rank=0, size=1)

    def torchs(self):
        sampling = self.sampling()
        if self.sampler in RANDOM:
            start_anew()
            probe = hvd.DataLoader(range(self.length), None, **sampling, rank=0, size=1)
            epochs = [list(probe) for _ in range(EPOCHS)]
            control = data.DataLoader(range(self.length), None, **self.sampling())
            assert [len(order) for order in epochs] == [len(control)] * EPOCHS
            sampling = {"sampler": Replay(epochs)}
        return data.DataLoader(self.dataset(), **sampling, **self.options), sampling


def described(batch):
    if isinstance(batch, torch.Tensor | np.ndarray):
        return type(batch).__name__, str(batch.dtype), batch.tolist()
    if isinstance(batch, dict):
        return {key: described(value) for key, value in batch.items()}
    if isinstance(batch, list | tuple):
        return type(batch).__name__, [described(x) for x in batch]
    return batch


def outcomes(batches, log):
    """Yield each batch or error, as a script that catches the errors would see them."""
    while True:
        log.append("next")
        try:
            yield described(next(batches))
        except StopIteration:
            assert next(batches, None) is None
            return
        except OSError as error:
            yield "error", str(error).splitlines()[-1], "worker process" in str(error)


def is_error(outcome):
    return isinstance(outcome, tuple) and outcome[0] == "error"


def compare(case):
    ours = case.ours()
    theirs, sampling = case.torchs()
    steps = []
    for epoch in ours.epochs(EPOCHS):
        for sampler in sampling.values():
            getattr(sampler, "set_epoch", lambda _: None)(epoch)
        # Our iterator starts at its first `next()`, and so does torch's within a chain.
        expected = list(outcomes(itertools.chain(theirs), theirs.dataset.log))
        if case.kind not in STREAMS:
            assert len(ours) == len(expected)
            assert case.sampler in ("buckets", "shrinking") or len(iter(ours)) == len(theirs)
        found = []
        for outcome in outcomes(iter(ours), ours.dataset.log):
            found.append(outcome)
            if not is_error(outcome):
                steps.append((outcome, copy.deepcopy(ours.state_dict())))
        assert found == expected
    assert ours.dataset.log == theirs.dataset.log
    return steps


def check_resumes(case, steps, every):
    batches = [batch for batch, _ in steps]
    for done, (_, state) in list(enumerate(steps, 1))[::every]:
        loader = case.ours()
        loader.load_state_dict(state)
        if done % 2:
            rest = (x for _ in loader.epochs(EPOCHS) for x in outcomes(iter(loader), []))
        else:
            rest = outcomes(loader.endless(), [])
        rest = itertools.filterfalse(is_error, rest)
        if done % 2 == 0:
            rest = itertools.islice(rest, len(steps) - done)
        assert list(rest) == batches[done:], done


@pytest.fixture(autouse=True)
def no_warning(monkeypatch):
    monkeypatch.setattr(omissions, "reported", {})
    yield
    assert not omissions.reported


@pytest.mark.parametrize(
    ("seeds", "has_workers", "every"),
    [
        (range(30), False, 1),
        pytest.param(range(3), True, 5, marks=pytest.mark.system),
        pytest.param(range(30, 2000), False, 1, marks=pytest.mark.slow),
        pytest.param(range(3, 100), True, 1, marks=[pytest.mark.slow, pytest.mark.timeout(1800)]),
    ],
)
def test_the_loaders_agree_and_ours_resumes_from_every_batch(seeds, has_workers, every):
    for seed in seeds:
        case = Case(seed, has_workers)
        try:
            check_resumes(case, compare(case), every)
        except BaseException as error:
            error.add_note(f"seed {seed}: {vars(case)}")
            raise


class RanksCase:
    """A map-style dataset on 1 to 5 ranks. A step takes one batch of a batch sampler per rank."""

    def __init__(self, seed):
        dice = random.Random(seed)
        self.size = dice.randint(1, 5)
        self.length = dice.randint(5, 40)
        self.sampler = dice.choice([name for name in {**FIXED, **RANDOM} if name != "distributed"])
        self.has_batches = "batch_sampler" in self.sampling() and self.sampler != "batch sampler"
        self.options = {}
        self.per_step = self.size * (2 if self.sampler == "batch sampler" else 1)
        self.drops_last = self.sampler == "batch sampler" and self.length % 2 == 0
        if "batch_sampler" not in self.sampling():
            is_global = dice.random() < 0.3
            batch = dice.randint(self.size, 12) if is_global else dice.randint(1, 4)
            self.per_step = batch if is_global else batch * self.size
            self.drops_last = dice.random() < 0.2
            self.options = {"batch_size": batch, "drop_last": self.drops_last}
            self.options["global_batch"] = is_global

    def sampling(self):
        return {**FIXED, **RANDOM}[self.sampler](self.length)

    def ours(self, rank):
        options = {"collate_fn": list, "seed": 3, "rank": rank, "size": self.size}
        return hvd.DataLoader(range(self.length), **self.sampling(), **self.options, **options)

    def torchs(self):
        """Return the global batches of each epoch, and the number of items that they come from."""
        sampling = self.sampling()
        if self.sampler in RANDOM:
            probe = hvd.DataLoader(range(self.length), None, **sampling, seed=3, rank=0, size=1)
            sampling = {"sampler": Replay([list(probe) for _ in range(EPOCHS)])}
        source = next(iter(sampling.values()), range(self.length))
        source = source.sampler if self.sampler == "batch sampler" else source
        epochs = []
        for epoch in range(EPOCHS):
            getattr(source, "set_epoch", lambda _: None)(epoch)
            items = [item if self.has_batches else [item] for item in source]
            loader = data.DataLoader(
                items, self.per_step, drop_last=self.drops_last, collate_fn=joined
            )
            epochs.append((list(loader), len(items)))
        return epochs


def joined(batches):
    return [sample for batch in batches for sample in batch]


def compare_ranks(case):
    """Return how each epoch compares with that of one process."""
    expected = case.torchs()
    try:
        ranks = [case.ours(rank) for rank in range(case.size)]
    except OptionError as error:
        batches, items = expected[0]
        is_short = case.sampler in FIXED and items < len(batches) * case.size
        assert ("would be dropped" if not batches else is_short and "remainder=") in str(error)  # noqa: PT017
        return ["refused"]
    verdicts = []
    steps = []
    for batches, items in expected:
        found = []
        for step in zip(*ranks, strict=True):
            weights = [loader.sampler.weight for loader in ranks]
            found.append(joined(itertools.compress(step, weights)))
            steps.append((step, copy.deepcopy(ranks[0].state_dict())))
        assert len(found) == len(batches)
        last = 0 if case.drops_last else items % case.per_step
        if case.options.get("global_batch"):
            verdicts.append("equal")
            assert found == batches
        elif last and items < len(batches) * case.size:
            verdicts.append("padded")
            assert found[:-1] == batches[:-1]
            assert found[-1][: len(batches[-1])] == batches[-1]
        elif found == batches:
            verdicts.append("equal")
        else:
            verdicts.append("spread")
            assert last < 2 * case.size > 2
            assert joined(found) == joined(batches)
    for done, (_, state) in enumerate(steps, 1):
        loader = case.ours(rank := done % case.size)
        loader.load_state_dict(state)
        # Only a loop that reads the weights gets fillers.
        rest = [(x, loader.sampler.weight) for _ in loader.epochs(EPOCHS) for x in loader]
        assert [x for x, _ in rest] == [step[rank] for step, _ in steps[done:]], done
    return verdicts


@pytest.mark.parametrize(
    "seeds", [range(120), pytest.param(range(120, 2000), marks=pytest.mark.slow)]
)
def test_the_ranks_have_the_batches_of_one_process_and_resume_from_every_step(seeds):
    verdicts = Counter()
    for seed in seeds:
        case = RanksCase(seed)
        try:
            verdicts.update(compare_ranks(case))
        except BaseException as error:
            error.add_note(f"seed {seed}: {vars(case)}")
            raise
    assert set(verdicts) == {"equal", "spread", "padded", "refused"}


@pytest.mark.parametrize(
    "options",
    [
        {"batch_size": 0},
        {"num_workers": -1},
        {"prefetch_factor": 2},
        {"persistent_workers": True},
        {"shuffle": True, "sampler": [0]},
        {"batch_size": 2, "batch_sampler": [[0]]},
        {"batch_size": None, "drop_last": True},
        {"timeout": 1},
        {"unknown": 1},
    ],
)
def test_bad_arguments_get_torchs_error(options):
    with pytest.raises((ValueError, TypeError, AssertionError)) as expected:
        list(data.DataLoader(range(4), **options))
    with pytest.raises(expected.type) as found:
        list(hvd.DataLoader(range(4), rank=0, size=1, **options))
    assert str(found.value) == str(expected.value)
