"""A broadcast makes all state of a Keras model equal; on real ranks, for any number."""

import importlib

import keras
import numpy as np
import pytest
from keras_models import Learner, Pair
from keras_training import BACKEND, equal_on_all_ranks, furthest, shard

import hpc_dl.keras as hvd
from hpc_dl.errors import MismatchError, OptionError, UnsupportedError
from hpc_dl.keras.backend import to_numpy

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, backend="tensorflow", suite="slow"),
    pytest.mark.ranks(2, backend="torch"),
    pytest.mark.ranks(2, backend="jax", suite="slow"),
    pytest.mark.ranks(1, 3, backend=("tensorflow", "torch"), suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", backend=("tensorflow", "torch"), suite="slow"),
    pytest.mark.ranks(2, backend="tensorflow", device="gpu"),
    # Keras' own variables on torch, with NumPy 2.
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
]


@pytest.fixture(autouse=True)
def _world():
    hvd.init()


def test_layers_have_learned_the_same():
    root = hvd.size() - 1
    net = Learner(hvd.rank()).learn(hvd.rank())
    if BACKEND != "torch" and hvd.size() > 1:  # Only there does the model have vocabularies.
        with pytest.raises(MismatchError, match="entries that another rank has"):
            hvd.broadcast_global_variables(root, net)
        net = Learner(hvd.rank()).learn(root)
    hvd.broadcast_global_variables(root, net)
    for mine, theirs in zip(net.outputs(), Learner(root).learn(root).outputs(), strict=True):
        np.testing.assert_array_equal(mine, theirs)
    fresh = Learner().learn(5) if hvd.rank() == 0 else Learner()
    hvd.broadcast_global_variables(0, fresh)
    for mine, theirs in zip(fresh.outputs(), Learner().learn(5).outputs(), strict=True):
        np.testing.assert_array_equal(mine, theirs)


@pytest.mark.parametrize("adapter", ["keras", "tensorflow"])
def test_variables_alone_do_not_reach_constants_of_layers(adapter, caplog):
    if adapter == "tensorflow" and adapter != BACKEND:
        pytest.skip("these are no variables of TensorFlow")
    net = Learner()
    if hvd.rank() == 0:
        net.learn(0)
    broadcast = importlib.import_module(f"hpc_dl.{adapter}").broadcast_variables
    broadcast(net.variables, 0)
    assert ("call its finalize_state()" in caplog.text) == (hvd.rank() > 0)


@pytest.mark.skipif(BACKEND != "tensorflow", reason="vocabularies are TensorFlow's")
def test_vocabularies_of_other_sizes_are_named():
    if hvd.size() == 1:
        pytest.skip("one rank cannot differ from itself")
    lookup = keras.layers.IntegerLookup(name="codes")
    lookup.adapt(np.arange(3 + hvd.rank()))
    rows = keras.layers.Embedding(lookup.vocabulary_size(), 2)
    net = keras.Sequential([keras.Input((1,), dtype="int64"), lookup, rows])
    with pytest.raises(MismatchError, match=r"embeddings.* The ranks have adapted codes to"):
        hvd.broadcast_global_variables(0, net)


def fit(net, optimizer=None, **options):
    """Train with a callback that broadcasts from the last rank; return it."""
    net.compile(hvd.DistributedOptimizer(optimizer or keras.optimizers.SGD(0.0)), "mse", **options)
    callback = hvd.callbacks.BroadcastGlobalVariablesCallback(hvd.size() - 1)
    net.fit(*shard(0, 24 * hvd.size()), batch_size=6, verbose=0, callbacks=[callback])
    assert callback.broadcast_done


@pytest.mark.parametrize("steps", [1, 4])
def test_a_model_without_input_is_broadcast_before_its_first_batch(steps):
    """Also where only the rank that has loaded it knows its shapes."""
    net = keras.Sequential([keras.layers.BatchNormalization(), keras.layers.Dense(3)])
    if hvd.rank() == hvd.size() - 1:
        net.build((None, 5))
    before = hvd.broadcast_object([w.copy() for w in net.get_weights()], hvd.size() - 1)
    fit(net, keras.optimizers.Adam(0.0), steps_per_execution=steps)
    assert equal_on_all_ranks([to_numpy(v) for v in net.optimizer.variables])
    assert furthest(before[:2], net.get_weights()[:2]) == 0
    assert furthest(before[-2:], net.get_weights()[-2:]) == 0


@pytest.mark.skipif(BACKEND != "tensorflow", reason="on torch, Keras builds the model itself")
@pytest.mark.filterwarnings("ignore:.*unbuilt state:UserWarning")
@pytest.mark.filterwarnings("ignore:Gradients do not exist:UserWarning")
def test_layers_that_only_training_or_inference_calls_are_broadcast():
    class WithAuxiliaryHead(keras.Model):
        def __init__(self):
            super().__init__()
            self.dense, self.head = keras.layers.Dense(3), keras.layers.Dense(1)
            self.norm = keras.layers.BatchNormalization(synchronized=True)
            self.projection = keras.layers.Dense(1)

        def call(self, x, training=False):
            if training:
                self.add_loss(keras.ops.mean(self.head(x) ** 2))
            else:
                x = x + self.projection(x)
            return self.dense(self.norm(x, training=training))

    net = WithAuxiliaryHead()
    fit(net, keras.optimizers.SGD(0.1))
    assert net.head.built
    assert net.projection.built or hvd.size() == 1  # A single rank has nothing to broadcast.
    assert equal_on_all_ranks(net.get_weights())


def test_a_rank_that_has_made_more_before():
    """Names of layers depend on the layers made before, and on where they were built."""
    layers, x = keras.layers, np.arange(24.0).reshape(4, 6)
    norm = layers.Normalization()
    if hvd.rank() == hvd.size() - 1:
        keras.Sequential([layers.Dense(1)])
        norm.adapt(x)
    net = keras.Sequential([norm, layers.Dense(4), layers.Dense(3)])
    if hvd.rank() < hvd.size() - 1:  # for the next test
        keras.Sequential([layers.Dense(1)])
    net.compile(hvd.DistributedOptimizer(keras.optimizers.Adam(0.01)), "mse")
    callback = hvd.callbacks.BroadcastGlobalVariablesCallback(hvd.size() - 1)
    net.fit(x, x[:, :3], verbose=0, callbacks=[callback])
    assert equal_on_all_ranks(net.get_weights())
    np.testing.assert_allclose(to_numpy(norm.mean)[0], x.mean(0))


def test_layers_in_another_order_are_still_an_error():
    """Iterating over sets of layers gives such an order; equal shapes must not hide it."""
    if hvd.size() == 1:
        pytest.skip("one rank cannot differ from itself")
    order = (1, 2) if hvd.rank() == 0 else (2, 1)
    dense = [keras.layers.Dense(5, name=f"part_{number}") for number in order]
    net = keras.Sequential([keras.Input((5,)), *dense])
    with pytest.raises(MismatchError, match=r"part_1.* on rank 0 and .*part_2"):
        hvd.broadcast_global_variables(0, net)


class Measured(keras.Model):
    """Its call needs numbers, so no shape can build it."""

    def __init__(self):
        super().__init__()
        self.dense = keras.layers.Dense(3)

    def call(self, x):
        return self.dense(x) * float(keras.ops.max(x) < 1000)


@pytest.mark.skipif(BACKEND != "tensorflow", reason="Keras refuses such a model on torch")
def test_a_model_that_only_a_batch_can_build():
    net = Measured()
    fit(net, keras.optimizers.SGD(0.1), run_eagerly=True)
    assert equal_on_all_ranks(net.get_weights())
    if hvd.size() > 1:
        with pytest.raises(UnsupportedError, match=r"call the model on some data before fit\(\)"):
            fit(Measured(), keras.optimizers.SGD(0.1), run_eagerly=True, steps_per_execution=4)


def test_optimizers_in_attributes_are_broadcast():
    """Also to ranks on which they have not taken a step."""
    pair = Pair()
    for _ in range(hvd.size() if hvd.rank() == hvd.size() - 1 else hvd.rank()):
        pair.step()
    hvd.broadcast_global_variables(hvd.size() - 1, pair)
    assert equal_on_all_ranks([to_numpy(v) for v in pair.for_other.variables])
    assert int(to_numpy(pair.for_one.iterations)) == hvd.size()


@pytest.mark.slow
@pytest.mark.skipif(BACKEND == "jax", reason="JAX refuses a custom loop")
@pytest.mark.parametrize("passes", [1, 2])
def test_scales_of_float8_are_those_of_the_largest_values(passes):
    net = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    net.quantize("float8")
    optimizer = keras.optimizers.SGD(0.01)
    net.compile(hvd.DistributedOptimizer(optimizer, backward_passes_per_step=passes), "mse")
    callback = hvd.callbacks.BroadcastGlobalVariablesCallback(0)
    x = np.full((4 * passes, 4), 1.0 + hvd.rank())
    x[0] *= 3  # in one of the passes
    net.fit(x, x[:, 0], batch_size=4, epochs=2, shuffle=False, verbose=0, callbacks=[callback])
    dense = net.layers[0]
    assert float(np.max(to_numpy(dense.inputs_amax_history))) == 3 * hvd.size()
    largest = 3 * hvd.size()
    np.testing.assert_allclose(to_numpy(dense.inputs_scale), largest / 448, rtol=1e-6)


@pytest.mark.skipif(BACKEND == "jax", reason="JAX refuses this option")
def test_float8_does_not_go_with_other_strategies():
    net = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    net.quantize("float8")
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.01), strategy="local_sgd:every=2")
    zeros = [keras.ops.zeros(v.shape) for v in net.trainable_variables]
    with pytest.raises(OptionError, match=r"inputs_scale.* is a float8 scale"):
        optimizer.apply(zeros, net.trainable_variables)


@pytest.mark.skipif(BACKEND != "tensorflow", reason="tapes are of TensorFlow")
def test_the_tape_combines_float8_scales_by_maximum():
    import tensorflow as tf

    from hpc_dl.tensorflow import DistributedGradientTape

    scale, weight = (keras.Variable(1.0 + hvd.rank(), name=name) for name in ("scale", "weight"))
    scale.overwrite_with_gradient = True
    with tf.GradientTape() as tape:
        loss = scale.value * scale.value + weight.value * weight.value
    found = DistributedGradientTape(tape, guard=False).gradient(loss, [scale, weight])
    assert [float(gradient) for gradient in found] == [2.0 * hvd.size(), 1.0 + hvd.size()]
