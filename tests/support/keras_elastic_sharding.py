"""Sharded Keras optimizers of elastic jobs, whose ranks are threads of this process.

KERAS_BACKEND=tensorflow python tests/support/keras_elastic_sharding.py FOLDER
"""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import keras
import numpy as np
from elastic_ranks import Job, kill

import hpc_dl.keras as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.comm.tcp.member import Member
from hpc_dl.keras import backend as keras_backend
from hpc_dl.sync.zero import partition as division
from hpc_dl.world import state as worlds

STEPS = 12
WEIGHTS = [np.random.default_rng(n).normal(size=s) * 0.1 for n, s in enumerate([(96, 64), (64, 3)])]


def make_model(**options: Any) -> Any:
    """Make a model of which one variable is cut, and the others are dealt out."""
    layers = [keras.layers.Dense(64, "tanh", name="a"), keras.layers.Dense(3, name="b")]
    model = keras.Sequential([keras.Input((96,), name="x"), *layers], name="net")
    model.set_weights([WEIGHTS[0], np.zeros(64), WEIGHTS[1], np.zeros(3)])
    optimizer = keras.optimizers.Adam(0.01, global_clipnorm=0.1, use_ema=True, name="adam")
    model.compile(hvd.DistributedOptimizer(optimizer, **options), "mse")
    return model


def train_a_step(model: Any, step: int) -> None:
    """Train with the same samples on all ranks, so that their number makes no difference."""
    model.optimizer.learning_rate = 0.01 / (1 + step // 4)
    model.train_on_batch(np.full((2, 96), step / STEPS, "f4"), np.ones((2, 3), "f4"))


def loop(folder: Path, each: Callable[[int], None], **options: Any) -> tuple[int, list[Any]]:
    """Train in a plain loop; return the first step, and the weights."""
    model = make_model(**options)
    with Checkpointer(folder, every_steps=5, async_save=False) as checkpoint:
        checkpoint.track(model=model)
        step = first = checkpoint.restore() or 0
        while step < STEPS:
            train_a_step(model, step)
            each(step)
            step += 1
            checkpoint.step(step)
    model.optimizer.finalize_variable_values(model.trainable_variables)
    return first, model.get_weights()


def function(member: Member) -> tuple[int, list[Any]]:
    """Train in a function that begins again after a loss; return its steps, and the weights."""
    model = make_model(shard="optimizer")

    @hvd.elastic.run
    def run(state: Any) -> None:
        while state.step < STEPS:
            if (member.number, state.step) == (2, 5):
                kill(member)
            if (member.number, state.step) == (1, 7) and not joins:
                joins.append(job.start())
                assert member.wait(lambda: bool(member.view.waiting), 30)
            train_a_step(model, state.step)
            state.step += 1
            if state.step % 2 == 0:
                state.commit()

    joins: list[None] = []
    state = hvd.elastic.KerasState(model, step=0)
    run(state)
    model.optimizer.finalize_variable_values(model.trainable_variables)
    return state.step, model.get_weights()


def disturbed_loop(member: Member) -> tuple[int, list[Any]]:
    """Train in a loop, while two ranks are lost and one joins."""

    def each(step: int) -> None:
        if (member.number, step) in ((1, 2), (3, 7)):
            kill(member)
        if (member.number, step) == (2, 4):
            job.start()
            assert member.wait(lambda: bool(member.view.waiting), 30)

    return loop(Path(sys.argv[1], "job"), each, shard="optimizer")


def uneven(member: Member) -> tuple[int, list[Any]]:
    """Train until rank 1 has run out of batches, and then without it."""
    model = make_model(shard="optimizer")
    for step in range(STEPS // (1 + member.number)):
        train_a_step(model, step)
    assert hvd.join() == 0
    model.optimizer.finalize_variable_values(model.trainable_variables)
    return 0, model.get_weights()


def lend_worlds_to_graphs() -> None:
    """Give each call from a graph, on a thread of TensorFlow, the world of its rank's thread."""
    from hpc_dl.tensorflow import host

    call = host.call

    def call_in_world(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        world = worlds.current()

        def in_world(*arrays: Any) -> Any:
            worlds._thread_worlds.world = world
            return function(*arrays)

        return call(in_world if keras_backend.is_traced() else function, *arguments, **options)

    host.call = call_in_world


def check(results: dict[int, tuple[int, list[Any]]], ranks: set[int], expected: list[Any]) -> None:
    """Compare what the ranks that are left have with the result of one whole optimizer."""
    assert set(results) == ranks, set(results)
    for _, weights in results.values():
        for here, there in zip(weights, expected, strict=True):
            np.testing.assert_allclose(here, there, rtol=1e-4, atol=1e-6)


if __name__ == "__main__":
    division.SMALL = 1 << 12
    if keras.config.backend() == "torch":
        import torch

        torch.set_num_threads(1)
    else:
        import tensorflow as tf

        # The graphs of all ranks share these threads, and wait in them for each other.
        tf.config.threading.set_inter_op_parallelism_threads(16)
        lend_worlds_to_graphs()
    hvd.init("serial")
    _, expected = loop(Path(sys.argv[1], "alone"), lambda step: None)
    hvd.shutdown()
    job = Job(4, lambda comm, member: disturbed_loop(member), "keras")
    results = job.run()
    assert results[4][0] > 4
    check(results, {0, 2, 4}, expected)
    hvd.init("serial")
    resumed = loop(Path(sys.argv[1], "job"), lambda step: None)
    hvd.shutdown()
    assert resumed[0] == 10
    check({0: resumed}, {0}, expected)
    job = Job(4, lambda comm, member: function(member), "keras")
    check(job.run(), {0, 1, 3, 4}, expected)
    results = Job(2, lambda comm, member: uneven(member), "keras").run()
    check(results, {0, 1}, results[0][1])
