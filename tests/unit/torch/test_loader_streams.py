"""``hvd.DataLoader`` reads the script's own stream when the loop asks, as torch's loader does."""

import itertools
import time
from contextlib import nullcontext, suppress
from functools import partial

import pytest
import torch
from torch.utils import data

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.errors import OptionError

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create", "ignore:.*fork")

Loader = partial(hvd.DataLoader, rank=0, size=1)
FORK = {"num_workers": 2, "multiprocessing_context": "fork"}


@pytest.fixture
def world():
    hvd.init()
    yield
    hvd.shutdown()


class Stream(data.IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples())


class Buffer:
    value = 0


def test_a_stream_may_refill_any_object_and_sees_what_the_loop_writes():
    def seen(kind):
        def samples():
            buffer = Buffer()
            for _ in range(4):
                buffer.value += 1
                yield buffer

        found = []
        for batch in kind(Stream(samples), None):
            found.append(batch.value)
            batch.value *= 10
        return found

    assert seen(Loader) == seen(data.DataLoader) == [1, 11, 111, 1111]


@pytest.mark.parametrize("every", [1, 3, 4, 100])
def test_a_stream_is_read_ahead_only_for_a_save_which_awaits_the_epochs_end(world, tmp_path, every):
    log = []
    ends = []
    early = []

    def rollouts():
        for _ in range(4):
            early.append(is_in_step)
            yield len(log)

    is_in_step = False
    loader = Loader(Stream(rollouts), None)
    with Checkpointer(tmp_path, every_steps=every, keep=None, async_save=False) as checkpoint:
        checkpoint.track(loader=loader, log=log, ends=ends).restore()
        for epoch in loader.epochs(3):
            for version in loader:
                log.append(version)
                is_in_step = True
                checkpoint.step()
                is_in_step = False
            ends.append(epoch)
    assert log == list(range(12))
    assert early == [step % every == 0 and step % 4 > 0 for step in range(12)]
    with Checkpointer(tmp_path).track(loader=loader, log=log, ends=ends) as checkpoint:
        for step in range(every, 12, every):
            checkpoint.restore(step)
            assert ends == list(range(step // 4))


def test_the_last_batch_ends_the_epoch_despite_many_errors_after_it():
    loader = Loader(Stream(lambda: map(int, ["1"] + ["damaged"] * 99)), None)
    batches = iter(loader)
    assert next(batches) == 1
    loader._look_ahead()
    assert loader.at_epoch_end


# --- streams with a state -----------------------------------------------------------------


class Counting(data.IterableDataset):
    """It keeps its place after ``break``, and counts its own epochs."""

    def __init__(self):
        self.state = {"epoch": 0, "done": 0}

    def __iter__(self):
        while self.state["done"] < 4:
            self.state["done"] += 1
            yield 10 * self.state["epoch"] + self.state["done"]
        self.state = {"epoch": self.state["epoch"] + 1, "done": 0}

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


class Sticky(data.IterableDataset):
    """Every pass begins at the last loaded state, as with Hugging Face's streams."""

    start = done = 0

    def __iter__(self):
        for self.done in range(self.start + 1, 5):  # noqa: B020
            yield self.done

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.start = state["done"]


class Once(Sticky):
    """Only the next pass begins at a loaded state."""

    def __iter__(self):
        yield from super().__iter__()
        self.start = 0


class OpenFile(data.IterableDataset):
    def __init__(self, file):
        self.file = file

    def __iter__(self):
        while line := self.file.readline():
            yield int(line)
        self.file.seek(0)

    def state_dict(self):
        return {"offset": self.file.tell()}

    def load_state_dict(self, state):
        self.file.seek(state["offset"])


class KilledError(Exception):
    pass


@pytest.mark.parametrize(
    ("kind", "options"),
    [(kind, {}) for kind in (Counting, Sticky, Once, OpenFile)]
    + [(kind, {"skip_ahead": True}) for kind in (Counting, Sticky)],
)
@pytest.mark.parametrize("looks", [pytest.param(False, marks=pytest.mark.slow), True])
def test_a_stream_with_a_state_has_torchs_epochs_and_resumes(world, tmp_path, kind, options, looks):
    (tmp_path / "lines").write_text("1\n2\n3\n4\n")

    def make():
        file.seek(0)
        return kind(file) if kind is OpenFile else kind()

    def look(loader):
        if looks:
            next(iter(loader), None)

    def train(folder, kill=None):
        loader = Loader(make(), None, **options)
        log = []
        look(loader)
        checkpoint = Checkpointer(tmp_path / folder, every_steps=1, async_save=False)
        with suppress(KilledError), checkpoint:
            checkpoint.track(loader=loader, log=log).restore()
            for _ in loader.epochs(3):
                look(loader)
                for x in loader:
                    if len(log) == kill:
                        raise KilledError
                    log.append(x)
                    checkpoint.step()
                    if len(log) % 4 == 2:
                        look(loader)
                look(loader)
        return log

    with (tmp_path / "lines").open() as file:
        control = data.DataLoader(make(), None)
        expected = [x for _ in range(3) for x in control]
        assert train("whole") == expected
        for kill in (1, 3, 4, 6):
            train(str(kill), kill)
            assert train(str(kill)) == expected, kill


@pytest.mark.parametrize("kind", [Counting, Sticky])
def test_a_look_does_not_change_the_loop_that_follows_a_break(kind):
    loader = Loader(kind(), None)
    control = data.DataLoader(kind(), None)
    for _ in range(3):
        assert list(itertools.islice(loader, 3)) == list(itertools.islice(control, 3))
        next(iter(loader), None)
        next(iter(loader), None)


def test_a_save_does_not_move_a_stream_that_continues_after_break(world, tmp_path):
    loader = Loader(Counting(), None)
    log = []
    with Checkpointer(tmp_path, every_steps=1).track(loader=loader) as checkpoint:
        for _ in loader.epochs(3):
            for x in itertools.islice(loader, 3):
                log.append(x)
                checkpoint.step()
    control = data.DataLoader(Counting(), None)
    assert log == [x for _ in range(3) for x in itertools.islice(control, 3)]


@pytest.mark.system
@pytest.mark.parametrize(
    ("steps", "is_told"),
    [
        (2, False),
        pytest.param(2, True, marks=pytest.mark.slow),
        pytest.param(4, False, marks=pytest.mark.slow),
    ],
)
def test_epochs_that_end_early_and_start_over_in_a_worker_are_refused(steps, is_told):
    stream = Counting()
    loader = Loader(stream, None, **FORK | {"num_workers": 1})
    is_wrong = steps < 4 and not is_told
    with pytest.raises(OptionError, match="endless") if is_wrong else nullcontext():
        for epoch in loader.epochs(2):
            stream.state["epoch"] = epoch * is_told
            list(itertools.islice(loader, steps))


# --- workers ------------------------------------------------------------------------------


def own_share(samples):
    worker = data.get_worker_info()
    return samples[worker.id :: worker.num_workers]


@pytest.mark.system
@pytest.mark.parametrize(
    ("samples", "is_refused"),
    [
        (lambda: range(5), True),
        pytest.param(lambda: [7], True, marks=pytest.mark.slow),
        (lambda: [0] * 5, False),
        pytest.param(lambda: ["header", *own_share(range(6))], False, marks=pytest.mark.slow),
    ],
)
def test_only_workers_that_read_the_same_data_are_refused(samples, is_refused):
    with pytest.raises(OptionError, match="get_worker_info") if is_refused else nullcontext():
        list(Loader(Stream(samples), None, **FORK))


@pytest.mark.system
def test_the_timeout_applies_to_each_batch_that_a_resume_skips():
    def samples():
        for sample in own_share(range(45)):
            time.sleep(pause)
            yield torch.tensor(sample)

    pause = 0.0
    loader = Loader(Stream(samples), None, **FORK)
    states = [loader.state_dict() for _ in loader]
    pause = 0.2
    loader = Loader(Stream(samples), None, timeout=3, **FORK)
    loader.load_state_dict(states[40])
    assert [int(x) for x in loader] == [41, 42, 43, 44]
