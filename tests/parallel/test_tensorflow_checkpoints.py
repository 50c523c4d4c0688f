"""Custom TensorFlow loops under a Checkpointer, on real ranks; true for any number of them."""

import itertools
import os

os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")

import keras
import numpy as np
import pytest
import tensorflow as tf

import hpc_dl.tensorflow as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.parts import part_of
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.compress import policy_of
from hpc_dl.errors import CheckpointError

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, backend="tensorflow"),
    pytest.mark.ranks(1, 3, backend="tensorflow", suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", backend="tensorflow", suite="slow"),
    pytest.mark.ranks(2, backend="tensorflow", device="gpu"),
]

SEEDS = itertools.count(100)


@pytest.fixture
def folder(tmp_path):
    hvd.init()
    return hvd.broadcast_object(tmp_path)


def new_policy(spec="topk:ratio=0.01"):
    """Return a policy whose tapes have no state yet, as in a new process."""
    return policy_of(spec)._replace(seed=next(SEEDS))


def gradient(variable, target, policy):
    with tf.GradientTape() as tape:
        loss = tf.reduce_sum(tf.square(variable - target))
    return hvd.DistributedGradientTape(tape, compression=policy).gradient(loss, variable)


def noise(seed):
    return np.random.default_rng([seed, hvd.rank()]).normal(size=(128, 128)).astype("float32")


@pytest.mark.parametrize("mode", [tf.function, lambda function: function])
def test_variables_of_one_name_keep_their_own_residuals(folder, mode):
    policy = new_policy([("*:0", "topk:ratio=0.01")])
    pair = [tf.Variable(tf.zeros([128, 128])) for _ in range(2)]
    reduce = mode(lambda number, target: gradient(pair[number], target, policy))
    for step in range(2):
        assert np.any(reduce(0, noise(step)))
        assert not np.any(reduce(1, 0 * noise(step)))
    assert hvd.size() == 1 or np.count_nonzero(reduce(1, noise(0))) < 128 * 8


def test_variables_that_share_a_trace_are_reported(folder, caplog):
    policy, w = new_policy(), tf.Variable(tf.zeros([128, 128]))
    tf.function(lambda: gradient(w, 1.0, policy))()
    assert "arguments of a tf.function" not in caplog.text
    tf.function(lambda variable: gradient(variable, 1.0, policy))(w)
    assert ("arguments of a tf.function" in caplog.text) == (hvd.size() > 1 and hvd.rank() == 0)


@pytest.mark.parametrize("warms_up", [False, True])
def test_residuals_return_to_their_variables_in_any_order(folder, warms_up):
    def train(stop, path):
        policy, pair = new_policy(), [tf.Variable(tf.zeros([128, 128])) for _ in range(2)]
        tape = hvd.DistributedGradientTape(tf.GradientTape(), compression=policy)
        if warms_up and stop == 6 and path == "stopped":
            gradient(pair[1], noise(0), policy)  # It takes the name that the other one had.
        with Checkpointer(folder / path).track(pair=pair, tape=tape) as checkpoint:
            for step in range(checkpoint.restore() or 0, stop):
                pair[step % 2].assign_sub(0.1 * gradient(pair[step % 2], noise(step), policy))
            checkpoint.save(stop)
        return pair

    train(3, "stopped")
    np.testing.assert_array_equal(train(6, "stopped"), train(6, "whole"))


class LazyModule(tf.Module):
    def __call__(self, x):
        if not hasattr(self, "w"):
            self.w = tf.Variable(tf.ones([4, 4]))
        return x @ self.w


def test_a_tensorflow_checkpoint_object_resumes_bit_for_bit(folder, caplog):
    def train(stop, path):
        data = tf.data.Dataset.range(50).shuffle(50, seed=hvd.rank())
        state = tf.train.Checkpoint(
            module=LazyModule(),
            dropout=keras.layers.Dropout(0.5, seed=hvd.rank()),
            optimizer=keras.optimizers.Adam(0.1),
            batches=iter(data),
            random=tf.random.Generator.from_seed(hvd.rank()),
            counts=tf.lookup.experimental.MutableHashTable(tf.string, tf.int64, 0),
            note=tf.Variable("new"),
        )
        step = tf.Variable(0)
        with Checkpointer(folder / path).track(state=state, step=step) as checkpoint:
            checkpoint.restore()
            while step < stop:
                x = state.random.normal([2, 4]) * float(next(state.batches))
                with tf.GradientTape() as tape:
                    loss = tf.reduce_mean(state.module(state.dropout(x, training=True)) ** 2)
                weights = state.module.trainable_variables
                gradients = hvd.DistributedGradientTape(tape).gradient(loss, weights)
                state.optimizer.apply_gradients(zip(gradients, weights, strict=True))
                state.counts.insert("steps", state.counts.lookup("steps") + 1)
                state.note.assign(state.note + "é")
                checkpoint.step(int(step.assign_add(1)))
            checkpoint.save(stop)
        return state.module.w.numpy().tobytes(), state.counts.lookup("steps"), state.note.numpy()

    train(2, "stopped")
    train(3, "stopped")
    assert train(5, "stopped") == train(5, "whole")
    assert "restored values" not in caplog.text


def test_another_object_is_rejected_and_unclaimed_values_are_reported(folder, caplog):
    def state(**shapes):
        return tf.train.Checkpoint(**{k: tf.Variable(tf.ones(v)) for k, v in shapes.items()})

    with Checkpointer(folder).track(state=state(a=2, b=2)) as checkpoint:
        checkpoint.save(1)
    for other in (state(a=3, b=2), state(a=2, b=2, c=2)):
        with (
            pytest.raises(CheckpointError, match="does not match"),
            Checkpointer(folder).track(state=other) as checkpoint,
        ):
            checkpoint.restore()
    with Checkpointer(folder).track(state=state(a=2)) as checkpoint:
        checkpoint.restore()
        checkpoint.save(2)
    assert "1 restored values, such as 'b'" in caplog.text
    with tf.Graph().as_default(), pytest.raises(CheckpointError, match="Saver"):
        part_of("old", tf.Variable(1.0))


def test_an_object_with_an_iterator_is_a_position_that_another_world_size_refuses():
    tracked = TrackedObjects()
    batches = iter(tf.data.Dataset.range(5))
    tracked.add({"plain": tf.train.Checkpoint(step=tf.Variable(0))})
    tracked.add({"state": tf.train.Checkpoint(batches=batches)})
    assert tracked.data_sources() == ["state"]


def test_an_iterator_restarts_on_another_number_of_ranks(folder, caplog):
    batches, other = (tf.data.Dataset.range(5).as_numpy_iterator() for _ in range(2))
    next(batches)
    states = [part_of("batches", batches).rank_state()] * 2
    part_of("batches", other).load_rank_states(states, 0, 3)
    assert next(other) == 0
    assert "restarts from its beginning" in caplog.text
    part_of("batches", other).load_rank_states(states, 0, 2)
    assert next(other) == 1
