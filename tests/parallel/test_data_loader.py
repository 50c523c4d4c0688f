"""``hvd.DataLoader`` shards like one process would read, and any loop over it resumes exactly."""

import copy
import itertools
import multiprocessing
import random
from contextlib import suppress

import numpy as np
import pytest
import torch
from support.loader_seeds import start_anew
from torch.utils import data

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import ShardedSampler
from hpc_dl.errors import CheckpointError, OptionError
from hpc_dl.training import omissions

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.filterwarnings("ignore:This DataLoader will create"),
    pytest.mark.filterwarnings("ignore:.*fork"),
]
N = 23
FORK = {"num_workers": 2, "multiprocessing_context": "fork"}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    hvd.init()
    torch.manual_seed(hvd.rank())
    monkeypatch.setattr(omissions, "reported", {})
    return hvd.broadcast_object(tmp_path)


def warnings():
    return hvd.broadcast_object("\n".join(omissions.reported))


def noisy(index):
    return torch.tensor([index, torch.rand(()), np.random.rand(), random.random()]).float()


class Noisy(data.Dataset):
    offset = 0

    def __len__(self):
        return N

    def __getitem__(self, index):
        return noisy(index + self.offset)


class Stream(data.IterableDataset):
    """Ranks and workers have shards of different lengths."""

    def __init__(self, rank=None):
        self.rank = hvd.rank() if rank is None else rank

    def shard(self):
        worker = getattr(data.get_worker_info(), "id", 0)
        first = 100 * self.rank + 30 * worker
        return range(first, first + 7 + 4 * self.rank + 6 * worker)

    def __iter__(self):
        return map(noisy, self.shard())


class StatefulStream(Stream):
    done = 0

    def __iter__(self):
        for index in self.shard()[self.done :]:
            self.done += 1
            yield noisy(index)
        self.done = 0

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]


class Buckets:
    def __len__(self):
        return 6

    def __iter__(self):
        return iter(np.array_split(np.random.permutation(N), 6))


def own_sampler():
    return ShardedSampler(N, hvd.rank(), hvd.size(), 3, remainder="pad")


OPTIONS = {
    "sequential": lambda: {"batch_size": 3},
    "shuffled": lambda: {"batch_size": 3, "shuffle": True},
    "generator": lambda: {"shuffle": True, "generator": torch.Generator().manual_seed(hvd.rank())},
    "unbatched": lambda: {"batch_size": None, "shuffle": True},
    "weighted": lambda: {"sampler": data.WeightedRandomSampler(range(1, N + 1), N, False)},
    "subset": lambda: {"sampler": data.SubsetRandomSampler(range(N), torch.Generator())},
    "distributed": lambda: {"sampler": data.DistributedSampler(Noisy(), hvd.size(), hvd.rank())},
    "sharded": lambda: {"batch_size": 3, "sampler": own_sampler()},
    "sharded batches": lambda: {"batch_sampler": own_sampler().batches},
    "torch's batches": lambda: {"batch_sampler": data.BatchSampler(range(N), 3, False)},
    "custom batches": lambda: {"batch_sampler": Buckets()},
    "global batch": lambda: {"batch_size": 9, "global_batch": True},
    "balance": lambda: {"batch_size": 6, "balance": "speed"},
    "budget": lambda: {"shuffle": True, "costs": np.arange(1, N + 1), "budget": 60},
}


def lists(batches):
    return [batch.tolist() for batch in batches]


def indices_of_all(batches):
    own = [int(x) for batch in batches for x in batch.view(-1, 4)[:, 0]]
    return sorted(itertools.chain(*hvd.allgather_object(own)))


def check_resumes(make):
    loader = make()
    whole = [(x.tolist(), loader.state_dict()) for _ in loader.epochs(2) for x in loader]
    assert len(set(hvd.allgather_object(len(whole)))) == 1
    for done, (_, state) in enumerate(whole, 1):
        torch.seed()  # A script need not seed anything.
        loader = make()
        loader.load_state_dict(state)
        next(iter(loader), None)
        assert lists(x for _ in loader.epochs(2) for x in loader) == [x for x, _ in whole[done:]]


@pytest.mark.parametrize("name", OPTIONS)
def test_any_sampler_is_sharded_and_resumes_at_any_batch(name):
    loader = hvd.DataLoader(dataset := Noisy(), **OPTIONS[name]())
    assert isinstance(loader, data.DataLoader)
    assert loader.dataset is dataset
    length = len(loader)
    batches = list(loader)
    assert hvd.allgather_object(len(batches)) == [length] * hvd.size()
    found = indices_of_all(batches)
    assert set(found) == set(range(N))
    assert len(found) < N + hvd.size()
    check_resumes(lambda: hvd.DataLoader(Noisy(), **OPTIONS[name]()))


@pytest.mark.parametrize("kind", [Stream, StatefulStream])
@pytest.mark.parametrize("workers", [{}, pytest.param(FORK, marks=pytest.mark.slow)])
def test_a_stream_has_torchs_order_and_resumes_at_any_batch(kind, workers):
    ours = hvd.DataLoader(kind(), 3, remainder="uneven", **workers)
    theirs = data.DataLoader(kind(), 3, **workers)
    assert lists(x[:, 0] for x in ours) == lists(x[:, 0] for x in theirs)
    check_resumes(lambda: hvd.DataLoader(kind(), 3, remainder="drop", **workers))
    assert "IterableDataset" not in warnings()


def test_a_stream_warns_of_a_lost_position():
    loader = hvd.DataLoader(Stream(), 2)
    states = [loader.state_dict() for _ in loader]
    loader = hvd.DataLoader(Stream(), 2, rank=0, size=1, **FORK)
    loader.load_state_dict(states[1])
    assert len(list(loader)) == len(list(data.DataLoader(Stream(), 2, **FORK)))
    assert "starts again" in warnings()


def test_noise_is_fresh_independent_of_the_workers_and_apart_from_the_models():
    def collate(samples):
        return torch.stack(samples) + torch.rand(())

    def read(seed=0, **options):
        loader = hvd.DataLoader(Noisy(), 4, collate_fn=collate, seed=seed, **options)
        return lists(loader) + lists(loader)

    def states():
        return torch.get_rng_state().tolist(), repr(np.random.get_state()), random.getstate()

    before = states()
    children = set(multiprocessing.active_children())
    assert read() == read(**FORK) == read(**FORK, persistent_workers=True)
    assert set(multiprocessing.active_children()) <= children
    assert states() == before
    own = read()
    noise = np.array(hvd.allgather_object([batch[0][1:] for batch in own + read(None)]))
    assert len(np.unique(noise)) > 0.99 * noise.size


@pytest.mark.slow
def test_spawned_workers():
    options = {"num_workers": 1, "multiprocessing_context": "spawn", "persistent_workers": True}
    assert lists(hvd.DataLoader(range(N), 3, **options)) == lists(hvd.DataLoader(range(N), 3))


def test_workers_see_the_scripts_dataset():
    def start(_):
        assert type(data.get_worker_info().dataset) is Noisy
        data.get_worker_info().dataset.offset = 100

    assert indices_of_all(hvd.DataLoader(Noisy(), 4, worker_init_fn=start, **FORK))[0] == 100


@pytest.mark.parametrize("samples", [1, N])
def test_an_evaluation_sees_each_sample_once_even_after_break(samples):
    loader = hvd.DataLoader(data.Subset(Noisy(), range(samples)), 2, remainder="uneven")
    for taken in range(4):
        list(itertools.islice(loader, taken))
        assert indices_of_all(loader) == list(range(samples))


def test_an_untracked_loader_follows_the_ranks_of_an_elastic_job(monkeypatch):
    loader = hvd.DataLoader(range(N), 8, remainder="uneven")
    with monkeypatch.context() as patch:
        patch.setattr("hpc_dl.world.rank", lambda: 4)
        patch.setattr("hpc_dl.world.size", lambda: 5)
        assert lists(loader) == [[19, 20, 21, 22]]


def test_drop_last_gives_full_batches_on_another_world_size():
    def make(rank, size):
        return hvd.DataLoader(range(N), 2, drop_last=True, rank=rank, size=size)

    loader = make(0, 2)
    states = [loader.state_dict() for _ in loader]
    loader = make(2, 3)
    loader.load_state_dict(states[0])
    assert lists(loader) == [[8, 9], [14, 15], [20, 21]]


def test_bad_input_is_refused():
    class Private(Buckets):
        generator = np.random.default_rng(0)

        def __iter__(self):
            return iter(self.generator.permutation(N))

    cases = [
        ("repeat its order", Noisy(), {"sampler": Private()}),
        ("__len__", Noisy(), {"sampler": itertools.count()}),
        ("drop_last", Noisy(), {"batch_size": 30, "drop_last": True}),
        ("batch_size", Noisy(), {"batch_size": 2, "sampler": own_sampler()}),
        ("remainder", Noisy(), {"remainder": "all"}),
        ("needs weights=", Noisy(), {"replacement": True}),
        ("size=", Noisy(), {"rank": 0}),
        ("draws", Stream(), {"draws": 3}),
    ]
    if hvd.size() > 1:
        cases += [
            (r"len\(dataset\)", range(8 + hvd.rank()), {}),
            ("Subset", data.random_split(Noisy(), [20, 3])[0], {}),
            ("no sampler that shards", Noisy(), {"sampler": range(hvd.rank(), 18, hvd.size())}),
        ]
    for message, dataset, options in cases:
        with pytest.raises(OptionError, match=message):
            hvd.DataLoader(dataset, **options)


def test_mistakes_in_a_loop_are_named():
    loader = hvd.DataLoader(Noisy(), 3, shuffle=True)
    for _ in range(10):
        next(iter(loader))
    assert "only looks" in warnings()
    stale = iter(loader)
    next(stale)
    assert [list(loader.epochs(n)) for n in (2, 3)] == [[0, 1], [2]]
    with pytest.raises(OptionError, match=r"loader.epochs\(6\)"):
        next(loader.epochs(3))
    with pytest.raises(OptionError, match="cannot continue"):
        next(stale)
    for epoch in loader.epochs(4):
        loader.sampler.set_epoch(epoch + 1)
        with pytest.raises(OptionError, match="set_epoch"):
            list(loader)
    with pytest.raises(OptionError, match="count"):
        list(loader.sampler.count(loader))


def test_a_loader_can_be_copied_but_its_dataset_cannot_grow():
    loader = hvd.DataLoader(samples := list(range(N)), shuffle=True)
    list(loader)
    assert lists(copy.deepcopy(loader)) == lists(loader)
    samples.append(N)
    with pytest.raises(OptionError, match="has changed"):
        list(loader)


class KilledError(Exception):
    pass


def train(folder, kind, seed=None, kill=None, loop="epochs", **saving):
    """Train, with other uses of the loader at the places that ``seed`` selects."""
    dice = random.Random(seed)
    kept = []

    def disturb(may_keep=True):
        use = None if seed is None else dice.choice(["look", "keep", "some", "all", None, None])
        if use == "keep" and may_keep:
            kept.append(iter(loader))
            next(kept[-1], None)
        elif use is not None:
            list(itertools.islice(loader, {"look": 1, "keep": 1, "some": 2, "all": None}[use]))

    start_anew(hvd.rank())
    loader = hvd.DataLoader(kind(), 3, shuffle=kind is Noisy)
    validation = hvd.DataLoader(Noisy(), 2, shuffle=True)
    log = []
    disturb()
    with suppress(KilledError), Checkpointer(folder, async_save=False, **saving) as checkpoint:
        step = checkpoint.track(loader=loader, validation=validation, log=log).restore() or 0
        disturb()
        for _ in loader.epochs(3) if loop == "epochs" else itertools.count():
            disturb()
            if loop != "epochs":
                loader.sampler.set_epoch(loader.sampler.epoch)
            for i, x in enumerate(loader):
                log.append((x + torch.rand(())).tolist())
                disturb(may_keep=i > 0)  # Before a step, the newer iterator takes over.
                checkpoint.step()
                step += 1
                if step == kill:
                    raise KilledError
                if step == 9:
                    return log
                disturb()
            disturb()
            log.append(lists(itertools.islice(validation, 2)))
    return log


@pytest.mark.parametrize("kind", [Noisy, StatefulStream])
@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 60), marks=pytest.mark.slow)])
def test_other_passes_change_neither_training_nor_a_resume(folder, kind, seeds):
    whole = train(folder / "whole", kind)
    for seed in seeds:
        step = 1 + seed % 7
        train(folder / str(seed), kind, seed, kill=step + 1, every_steps=step)
        assert train(folder / str(seed), kind, seed) == whole, seed


@pytest.mark.parametrize(
    "step", [pytest.param(2, marks=pytest.mark.slow), 4, pytest.param(5, marks=pytest.mark.slow)]
)
def test_a_loop_by_steps_resumes(folder, step):
    train(folder / "resumed", Noisy, kill=step + 1, loop="steps", every_steps=step)
    assert train(folder / "resumed", Noisy, loop="steps") == train(folder / "whole", Noisy)


@pytest.mark.parametrize(
    "kind", [Noisy, pytest.param(Stream, marks=pytest.mark.slow), StatefulStream]
)
def test_an_endless_iterator_resumes_from_every_step(folder, kind):
    """A step draws before it reads, a second stage takes over, and evaluations come in between."""

    def run(name, kill=None):
        start_anew(hvd.rank())
        loader = hvd.DataLoader(kind(), 3, shuffle=kind is Noisy)
        log = []
        batches = loader.endless()
        with Checkpointer(folder / name, every_steps=1, async_save=False) as checkpoint:
            done = checkpoint.track(loader=loader, log=log).restore() or 0
            for step in range(done, 10):
                if step == 6:
                    batches = loader.endless()
                noise = torch.rand(())
                x = next(batches)
                if step == kill:
                    return None
                log.append([(x + noise).tolist(), lists(loader) if step % 4 == 0 else None])
                checkpoint.step()
        return log

    whole = run("whole")
    start_anew(hvd.rank())
    loader = hvd.DataLoader(kind(), 3, shuffle=kind is Noisy)
    expected = [x[:, 0] for _ in range(4) for x in loader if hvd.barrier() is None][:10]
    assert [np.floor(np.array(x)[:, 0]).tolist() for x, _ in whole] == lists(expected)
    for step in range(1, 10):
        run(str(step), kill=step)
        assert run(str(step)) == whole, step


def test_the_error_of_one_ranks_stream_adds_no_collective():
    class Damaged(Stream):
        def __iter__(self):
            return map(lambda x: 1 // (x != 2), self.shard())  # noqa: C417 (It outlives errors.)

    batches = iter(hvd.DataLoader(Damaged(), None))
    outcomes = []
    while outcomes[-1:] != [None]:
        try:
            outcomes.append(next(batches, None))
        except ZeroDivisionError:
            outcomes.append("error")
        else:
            hvd.barrier()
    errors = ["error"] * (hvd.rank() == 0)
    assert outcomes == [1, 1, *errors, 1, 1, 1, 1, None]


def test_rank_0_warns_if_only_the_last_ranks_stream_has_changed():
    loader = hvd.DataLoader(Stream(), 2)
    states = [loader.state_dict() for _ in loader]
    loader = hvd.DataLoader(Stream(99 if hvd.rank() == hvd.size() - 1 else None), 2)
    loader.load_state_dict(states[0])
    list(loader)
    assert "yields other samples" in warnings()


@pytest.mark.parametrize("kind", [Noisy, pytest.param(Stream, marks=pytest.mark.slow)])
def test_a_rollback_skips_only_the_offending_batch(folder, kind):
    model = torch.nn.Linear(4, 1)
    hvd.broadcast_parameters(model.state_dict())
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 1e-6))
    loader = hvd.DataLoader(kind(), 2, remainder="drop")
    expected = lists(loader) + lists(loader)
    corrupt = expected.pop(2)
    log = []

    def run(_):
        next(iter(loader))
        for _ in loader.epochs(2):
            for x in loader:
                log.append(x.tolist())
                optimizer.zero_grad()
                (model(x).sum() * (torch.nan if log[-1] == corrupt else 1)).backward()
                optimizer.step()
                checkpoint.step()

    with Checkpointer(folder, every_steps=2, on_divergence="rollback") as checkpoint:
        checkpoint.track(model=model, optimizer=optimizer, loader=loader, log=log).run(run)
    assert log == expected


@pytest.mark.parametrize("kind", [Noisy, pytest.param(Stream, marks=pytest.mark.slow)])
def test_an_untracked_loader_is_refused(folder, kind):
    with Checkpointer(folder, every_steps=1).track(log=[]) as checkpoint:
        checkpoint.restore()
        with pytest.raises(CheckpointError, match=r"track\(loader=loader\)"):  # noqa: PT012
            for _ in hvd.DataLoader(kind(), 2):
                checkpoint.step()
    assert "loader=loader" in warnings()
