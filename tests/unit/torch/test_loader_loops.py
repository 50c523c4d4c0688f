"""A loop over a tracked ``hvd.DataLoader`` resumes with its next step, or is refused at once."""

import copy
import itertools
import pickle
from contextlib import nullcontext, suppress
from functools import partial

import pytest
import torch
from torch.utils import data

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import ShardedSampler
from hpc_dl.errors import OptionError

Loader = partial(hvd.DataLoader, seed=0)
EPOCHS = 3


@pytest.fixture(autouse=True)
def world():
    hvd.init()
    yield
    hvd.shutdown()


class Stream(data.IterableDataset):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(range(10 * self.epoch, 10 * self.epoch + 3))


class Rotating:
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 3

    def __iter__(self):
        return ((self.epoch + n) % 3 for n in range(3))


class KilledError(Exception):
    pass


class Run:
    """One start of a script whose steps append to a log."""

    def __init__(self, folder, kill=None):
        self.checkpoint = Checkpointer(folder, every_steps=1, async_save=False)
        self.kill = kill
        self.log = []
        self.progress = {"epoch": 0}

    def track(self, **things):
        self.checkpoint.track(log=self.log, progress=self.progress, **things).restore()

    def train(self, batches):
        for batch in batches:
            if len(self.log) == self.kill:
                raise KilledError
            self.log.append(str(batch))
            self.checkpoint.step()


def start(script, folder, kill=None):
    run = Run(folder, kill)
    with suppress(KilledError), run.checkpoint:
        script(run)
    return run.log


def check_resumes(script, folder):
    whole = start(script, folder / "whole")
    for kill in range(1, len(whole)):
        start(script, folder / "resumed", kill)  # Each start advances by one step.
    assert start(script, folder / "resumed") == whole
    return whole


def shuffled(first, length=3):
    return Loader(range(first, first + length), shuffle=True)


# --- loops that count their own epochs ----------------------------------------------------


def with_sampler(sampler):
    return Loader(range(3), sampler=sampler), sampler


def with_stream():
    return Loader(stream := Stream()), stream


def with_own_sampler():
    return (loader := shuffled(0)), loader.sampler


OWNERS = {
    "loader.sampler": with_own_sampler,
    "distributed": lambda: with_sampler(data.DistributedSampler(range(3), 1, 0)),
    "custom": lambda: with_sampler(Rotating()),
    "batched": lambda: (
        Loader(range(3), batch_sampler=data.BatchSampler(x := Rotating(), 1, False)),
        x,
    ),
    "stream": with_stream,
}
every_owner = pytest.mark.parametrize("make", OWNERS.values(), ids=OWNERS)


@every_owner
@pytest.mark.parametrize("steps_per_epoch", [pytest.param(False, marks=pytest.mark.slow), True])
def test_a_loop_over_a_range_is_refused_in_its_first_step(make, steps_per_epoch, tmp_path):
    run = Run(tmp_path)
    loader, _ = make()
    run.track(loader=loader)
    with pytest.raises(OptionError, match=r"for epoch in loader.epochs"), run.checkpoint:
        run.train([list(loader)] if steps_per_epoch else loader)
    assert len(run.log) == 1


@every_owner
def test_a_script_that_tracks_its_epoch_and_sets_it_resumes(make, tmp_path):
    def script(run):
        loader, owner = make()
        run.track(loader=loader)
        for epoch in range(run.progress["epoch"], EPOCHS):
            owner.set_epoch(epoch)
            run.train(loader)
            run.progress["epoch"] += 1

    assert len(check_resumes(script, tmp_path)) == 9


@every_owner
@pytest.mark.parametrize("kill", [3, pytest.param(4, marks=pytest.mark.slow)])
def test_a_restart_that_sets_an_earlier_epoch_is_refused(make, kill, tmp_path):
    def script(run):
        loader, owner = make()
        run.track(loader=loader)
        for epoch in range(EPOCHS):
            owner.set_epoch(epoch=epoch)
            run.train(loader)

    start(script, tmp_path, kill)
    with pytest.raises(OptionError, match=r"set_epoch\(0\) goes back .* epoch 1"):
        start(script, tmp_path)


@pytest.mark.parametrize(
    "epochs",
    [
        (1, 2),
        pytest.param((0, 0), marks=pytest.mark.slow),
        pytest.param((5, 1), marks=pytest.mark.slow),
    ],
)
def test_a_loop_has_the_epoch_that_the_script_has_given_its_sampler(epochs):
    class Growing(Rotating):
        def __len__(self):
            return 2 + self.epoch

        def __iter__(self):
            return iter(range(len(self)))

    loader = Loader(range(9), None, sampler=(sampler := Growing()))
    for epoch in epochs:
        sampler.set_epoch(epoch)
        assert len(loader) == 2 + epoch
        assert list(loader) == list(loader) == list(range(2 + epoch))


@pytest.mark.parametrize("is_set_first", [pytest.param(False, marks=pytest.mark.slow), True])
def test_a_distributed_sampler_that_is_created_in_each_epoch_reshuffles(is_set_first):
    def order(epoch):
        sampler = data.DistributedSampler(range(20), 1, 0)
        if is_set_first:
            sampler.set_epoch(epoch)
        loader = hvd.DataLoader(range(20), None, sampler=sampler)
        if not is_set_first:
            sampler.set_epoch(epoch)
        return list(loader)

    kept = hvd.DataLoader(range(20), None, sampler=data.DistributedSampler(range(20), 1, 0))
    assert [order(epoch) for epoch in range(3)] == [list(kept) for _ in kept.epochs(3)]


@pytest.mark.parametrize(
    "read", [pytest.param(list, marks=pytest.mark.slow), lambda loader: next(iter(loader))]
)
def test_a_sampler_that_an_earlier_stage_has_used_skips_no_epochs(read):
    sampler = Rotating()
    for _ in range(2):
        loader, _ = with_sampler(sampler)
        read(loader)
        assert [int(next(iter(loader))) for _ in loader.epochs(EPOCHS)] == [0, 1, 2]


def test_the_copy_of_a_loader_follows_the_copy_of_its_sampler():
    original = with_sampler(Rotating())
    original[1].set_epoch(1)
    loader, sampler = copy.deepcopy(original)
    sampler.set_epoch(2)
    assert [int(next(iter(x))) for x in (original[0], loader)] == [1, 2]


def test_a_script_that_counts_its_epochs_from_1_resumes(tmp_path):
    def script(run):
        loader, sampler = with_sampler(Rotating())
        run.track(loader=loader)
        while run.progress["epoch"] < EPOCHS:
            sampler.set_epoch(run.progress["epoch"] + 1)
            run.train(loader)
            run.progress["epoch"] += 1

    assert check_resumes(script, tmp_path)[::3] == ["tensor([1])", "tensor([2])", "tensor([0])"]


def test_a_restored_epoch_is_finished_whatever_number_the_script_gives_it(tmp_path):
    def script(run):
        loader, sampler = with_sampler(Rotating())
        run.track(loader=loader)
        while len(run.log) < 6:
            sampler.set_epoch(len(run.log))
            run.train(loader)

    check_resumes(script, tmp_path)


def test_a_validation_may_return_to_an_earlier_epoch(tmp_path):
    def script(run):
        run.track(
            sampler=(sampler := ShardedSampler(3, 0, 1, 1)), validation=(other := shuffled(9))
        )
        while sampler.epoch < EPOCHS:
            other.sampler.set_epoch(0)
            assert len(list(other)) == 3
            run.train(sampler.count(sampler.batches))

    check_resumes(script, tmp_path)


def test_an_observed_stream_can_be_copied():
    _, stream = with_stream()
    for clone in (copy.copy(stream), pickle.loads(pickle.dumps(stream))):
        clone.set_epoch(5)
        assert (vars(clone), vars(stream)) == ({"epoch": 5}, {})


# --- several loops in an epoch ------------------------------------------------------------


def in_turn(run, epoch, a, b, c):
    for loader in (a, b, c):
        run.train(loader)


def leader_last(run, epoch, a, b, c):
    list(a)
    run.train(b)
    run.train(a)


def with_looks(run, epoch, a, b, c):
    next(iter(a))
    run.train(a)
    assert len(list(a)) == 3
    b.sampler.set_epoch(epoch)
    next(iter(b))
    run.train(b)
    run.train(c)
    assert len(list(a)) == 3


def zipped(run, epoch, a, b, c):
    b.sampler.set_epoch(epoch)
    run.train(zip(a, b, strict=False))
    run.train(c)


def with_stream_between(run, epoch, a, b, c):
    c.dataset.set_epoch(epoch)
    for loader in (a, c, b):
        run.train(loader)


@pytest.mark.parametrize(
    "body",
    [
        in_turn,
        pytest.param(leader_last, marks=pytest.mark.slow),
        pytest.param(with_looks, marks=pytest.mark.slow),
        zipped,
        with_stream_between,
    ],
)
def test_several_loops_of_an_epoch_resume_from_every_step(body, tmp_path):
    def script(run):
        loaders = {"a": shuffled(0), "b": shuffled(100, 4), "c": shuffled(200, 2)}
        if body is with_stream_between:
            loaders["c"] = Loader(Stream())
        run.track(**loaders)
        for epoch in loaders["a"].epochs(2):
            body(run, epoch, **loaders)
            run.log[-1] += f", and the end of epoch {epoch}"

    check_resumes(script, tmp_path)


@pytest.mark.parametrize("saves", [False, True])
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    "length", [pytest.param(2, marks=pytest.mark.slow), 3, pytest.param(5, marks=pytest.mark.slow)]
)
def test_zipped_loaders_resume_without_set_epoch(length, order, saves, tmp_path):
    def script(run):
        run.track(a=(a := shuffled(0)), b=(b := shuffled(100, length)))
        for _ in a.epochs(EPOCHS):
            run.train(zip(*(a, b)[::order], strict=False))
            if saves and run.kill == len(run.log) and not late:
                late.append(True)  # The next start resumes within the loop, and saves after it.
                raise KilledError
            if saves:
                run.checkpoint.save()

    late = []
    whole = start(script, tmp_path / "whole")
    for kill in range(1, len(whole)):
        late.clear()
        for _ in range(1 + saves):
            start(script, tmp_path / "resumed", kill)
    assert start(script, tmp_path / "resumed") == whole


@pytest.mark.parametrize(
    "keep", [pytest.param(iter, marks=pytest.mark.slow), hvd.DataLoader.endless]
)
def test_an_iterator_that_outlives_the_epochs_of_another_loader_goes_on(keep, tmp_path):
    def script(run):
        run.track(a=(a := shuffled(0)), b=(b := shuffled(100, 10)))
        kept = keep(b)
        for _ in a.epochs(EPOCHS):
            run.train(zip(a, kept, strict=False))

    assert len(check_resumes(script, tmp_path)) == 9


def test_a_save_after_a_break_continues_both_zipped_loaders(tmp_path, monkeypatch):
    def script(run, steps=9):
        run.track(a=(a := shuffled(0)), b=(b := shuffled(100, 5)))
        for _ in a.epochs(EPOCHS):
            run.train(itertools.islice(zip(a, b, strict=False), steps - len(run.log)))
            if len(run.log) == steps:
                run.checkpoint.save()
                return

    start(partial(script, steps=4), tmp_path / "extended")
    monkeypatch.setenv("HPC_DL_MAY_CHANGE", "break")
    assert start(script, tmp_path / "extended") == start(script, tmp_path / "whole")


def test_a_save_after_the_loops_resumes_with_the_next_epoch(tmp_path):
    def script(run):
        run.track(a=(a := shuffled(0)), b=(b := shuffled(100)))
        for epoch in a.epochs(2):
            begun.append(epoch)
            run.train(a)
            run.train(b)
            run.checkpoint.save()
            raise KilledError

    begun = []
    start(script, tmp_path)
    assert (len(start(script, tmp_path)), begun) == (12, [0, 1])


def test_a_second_training_loop_over_one_loader_is_refused(tmp_path):
    def script(run, trains_twice):
        run.track(a=(a := shuffled(0)), b=(b := shuffled(100)))
        for _ in a.epochs(2):
            run.train(a)
            next(kept := iter(a))
            run.train(kept if trains_twice else b)

    check_resumes(partial(script, trains_twice=False), tmp_path)
    with pytest.raises(OptionError, match="a second loop"):
        start(partial(script, trains_twice=True), tmp_path / "twice")


# --- looks --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("shuffle", "every", "is_refused"), [(True, 1, True), (True, 10, False), (False, 1, False)]
)
def test_only_a_look_at_a_random_batch_in_each_step_is_refused(shuffle, every, is_refused):
    loader = Loader(torch.ones(8, 1), shuffle=shuffle)
    model = torch.nn.Linear(1, 1)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1))

    def train():
        for _ in range(15):
            for x in itertools.repeat(next(iter(loader)), every):
                optimizer.zero_grad()
                model(x).sum().backward()
                optimizer.step()

    with pytest.raises(OptionError, match="endless") if is_refused else nullcontext():
        train()
