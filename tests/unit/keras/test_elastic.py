"""Keras in jobs whose ranks are lost and join: ``hvd.elastic``, and ``fit`` with a checkpoint."""

import os

os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")

import threading
from pathlib import Path
from typing import Any

import keras
import numpy as np
import pytest
from elastic_ranks import kill, run_ranks
from waiting import wait_until

import hpc_dl.keras as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.tcp.member import Member
from hpc_dl.data import ShardedSampler

pytestmark = pytest.mark.system

STEPS, EPOCHS = 6, 4


def make_model() -> Any:
    keras.utils.set_random_seed(1)
    model = keras.Sequential([keras.Input((3,), name="x"), keras.layers.Dense(1, name="y")])
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.01, momentum=0.9)), "mse")
    return model


@pytest.mark.slow
def test_a_function_goes_on() -> None:
    """A rank is lost, which the others learn within a graph, and another joins."""
    joins, complete, taken = threading.Event(), threading.Barrier(3), dict[int, list[Any]]()
    waited = {3}
    x = np.random.default_rng(0).normal(size=(STEPS, 3)).astype("f4")

    class Disturb(keras.callbacks.Callback):
        def __init__(self, state: Any, member: Member):
            super().__init__()
            self.state, self.member = state, member

        def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
            state, number = self.state, self.member.number
            taken.setdefault(number, []).append((state.epoch, state.batch))
            if (state.epoch, state.batch) == (1, 3) and number not in waited:
                waited.add(number)
                complete.wait(60)  # what a killed rank has sent last may be lost
                if number == 1:
                    kill(self.member)
            if (state.epoch, state.batch) == (2, 3) and not joins.is_set():
                joins.set()
                wait_until(lambda: self.member.view.waiting, 60)

    def work(comm: ElasticCommunicator, member: Member) -> Any:
        model = make_model()
        state = hvd.elastic.KerasState(model, batch=0, epoch=0)
        resets = []
        state.register_reset_callbacks([lambda: resets.append(hvd.size())])

        @hvd.elastic.run
        def train(state: Any) -> None:
            model.fit(
                x,
                x.sum(axis=1),
                batch_size=1,
                shuffle=False,
                epochs=EPOCHS - state.epoch,
                verbose=0,
                callbacks=[
                    hvd.elastic.UpdateEpochStateCallback(state),
                    hvd.elastic.UpdateBatchStateCallback(state),
                    Disturb(state, member),
                    hvd.elastic.CommitStateCallback(state, batches_per_commit=2),
                ],
            )

        train(state)
        return resets, state.epoch, np.concatenate([w.ravel() for w in model.get_weights()])

    results = run_ranks(3, work, joins)
    assert {number: resets for number, (resets, _, _) in results.items()} == {
        0: [2, 3],
        2: [2, 3],
        3: [3],
    }
    for _, epoch, weights in results.values():
        assert epoch == EPOCHS
        np.testing.assert_array_equal(weights, results[0][2])
    every = [(epoch, batch) for epoch in range(EPOCHS) for batch in range(1, STEPS + 1)]
    lost_at = every.index((1, 3))
    assert taken[0] == taken[2] == every[: lost_at + 1] + every[lost_at:]  # committed after 2
    assert taken[3] == every[-len(taken[3]) :]


class Events:
    """When a rank is lost, and another one joins, in steps of a rank."""

    def __init__(self, lost_at: int, joins_at: int):
        self.lost_at, self.joins_at = lost_at, joins_at
        self.joins, self.complete = threading.Event(), threading.Barrier(3)
        self.steps: dict[int, int] = {}


class Kills(keras.callbacks.Callback):
    """Loses rank 1 after some steps, and lets another one join some steps later."""

    def __init__(self, member: Member, events: Events):
        super().__init__()
        self.member, self.events = member, events

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        events, number = self.events, self.member.number
        steps = events.steps[number] = events.steps.get(number, 0) + 1
        if steps == events.lost_at and number < 3:
            events.complete.wait(60)  # what a killed rank has sent last may be lost
            if number == 1:
                kill(self.member)
        if steps == events.joins_at and number < 3:
            events.joins.set()
            wait_until(lambda: bool(self.member.view.waiting), 60)


class Count(keras.losses.Loss):
    """Lets the weight of a sample, which is a unit vector, count how often it was trained on."""

    def call(self, y: Any, output: Any) -> Any:
        return -output[:, 0]


def make_counter(samples: int) -> Any:
    """Make a model that counts samples over all ranks."""
    model = keras.Sequential(
        [keras.Input((samples,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")]
    )
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(1.0), op=hvd.Sum)
    model.compile(optimizer, Count(reduction="sum"))
    return model


class Batches(keras.utils.PyDataset):
    """The samples of this rank that are left of an epoch."""

    def __init__(self, sampler: ShardedSampler, samples: int):
        super().__init__()
        self.sampler, self.samples = sampler, samples
        self.on_epoch_end()

    def on_epoch_end(self) -> None:
        self.batches = list(self.sampler.batches)

    def __len__(self) -> int:
        return len(self.batches)

    def __getitem__(self, i: int) -> Any:
        x = np.eye(self.samples, dtype="f4")[self.batches[i]]
        return x, x[:, 0]


def test_each_sample_once_in_an_epoch(tmp_path: Path) -> None:
    samples, epochs = 64, 3
    events = Events(lost_at=4, joins_at=14)

    def work(comm: ElasticCommunicator, member: Member) -> Any:
        model = make_counter(samples)
        sampler = ShardedSampler(samples, hvd.rank(), hvd.size(), 2)
        checkpoint = Checkpointer(tmp_path).track(model=model, sampler=sampler)
        done = checkpoint.restore() or 0
        callbacks = [
            keras.callbacks.LambdaCallback(
                on_train_batch_end=lambda batch, logs: sampler.advance()
            ),
            Kills(member, events),
            hvd.callbacks.CheckpointCallback(checkpoint, done),
        ]
        while sampler.epoch < epochs:
            model.fit(
                Batches(sampler, samples),
                initial_epoch=sampler.epoch,
                epochs=sampler.epoch + 1 if sampler.step else epochs,
                shuffle=False,
                callbacks=callbacks,
                verbose=0,
            )
        checkpoint.close()
        return model.get_weights()[0].ravel()

    counts = run_ranks(3, work, events.joins)
    assert set(counts) == {0, 2, 3}
    assert all((c == counts[0]).all() for c in counts.values())
    assert (counts[0] <= epochs).all(), counts[0]
    assert counts[0].sum() > epochs * samples - 3, counts[0]  # fewer than there are ranks are left


@pytest.mark.slow
def test_a_directory_admits_ranks_between_epochs(tmp_path: Path) -> None:
    samples, steps, epochs = 12, 6, 5
    events = Events(lost_at=4, joins_at=14)

    def work(comm: ElasticCommunicator, member: Member) -> Any:
        model, x = make_counter(samples), np.eye(samples, dtype="f4")
        callbacks = [Kills(member, events), hvd.callbacks.CheckpointCallback(tmp_path)]
        history = model.fit(x, x[:, 0], samples // steps, epochs, 0, callbacks)
        return history.epoch, model.get_weights()[0].ravel()

    results = run_ranks(3, work, events.joins)
    assert set(results) == {0, 2, 3}
    assert all(seen == list(range(epochs)) for seen, _ in results.values())
    assert all((weights == results[0][1]).all() for _, weights in results.values())
    trained = 4 * 3 + (3 * steps - 4) * 2 + 2 * steps * 3
    assert results[0][1].sum() == trained * samples // steps


@pytest.mark.slow
def test_ranks_join_between_epochs(tmp_path: Path) -> None:
    """Without a sampler ``fit`` goes on after a loss, and a new rank begins with an epoch."""
    samples, steps, epochs = 12, 6, 5
    events = Events(lost_at=4, joins_at=14)

    def work(comm: ElasticCommunicator, member: Member) -> Any:
        model = make_counter(samples)
        checkpoint = Checkpointer(tmp_path).track(model=model)
        done = checkpoint.restore() or 0
        x = np.eye(samples, dtype="f4")
        model.fit(
            x,
            x[:, 0],
            batch_size=samples // steps,
            initial_epoch=done // steps,
            epochs=epochs,
            callbacks=[Kills(member, events), hvd.callbacks.CheckpointCallback(checkpoint, done)],
            verbose=0,
        )
        checkpoint.close()
        return done, model.get_weights()[0].ravel()

    results = run_ranks(3, work, events.joins)
    assert {number: done for number, (done, _) in results.items()} == {0: 0, 2: 0, 3: 3 * steps}
    assert all((weights == results[0][1]).all() for _, weights in results.values())
    trained = 4 * 3 + (3 * steps - 4) * 2 + 2 * steps * 3
    assert results[0][1].sum() == trained * samples // steps
