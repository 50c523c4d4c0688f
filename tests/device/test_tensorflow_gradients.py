"""TensorFlow's collectives and gradients stay on the GPU over the communicator ``torch``.

TensorFlow cannot compute on the simulator. There its DLPack capsules are labelled as those of an
accelerator with the logical number 0, as on a GPU, so that torch takes them for ``sim`` tensors.
"""

import keras
import numpy as np
import pytest
import simulator
import tensorflow as tf
import torch
from tensorflow_gpus import pretend_gpus

import hpc_dl.keras
import hpc_dl.tensorflow as hvd
from hpc_dl.compress import unchecked
from hpc_dl.errors import MismatchError
from hpc_dl.sync import reducer_cache as reducers
from hpc_dl.tensorflow import device_gradients, dlpack, schedule
from hpc_dl.tensorflow.devices import physical_index

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, backend="tensorflow", device="sim"),
    pytest.mark.ranks(2, comm="torch", backend="tensorflow", device="gpu"),
    pytest.mark.ranks(2, comm="torch", backend="tensorflow", device="mock", suite="slow"),
]

#: ``kDLExtDev`` in dlpack.h, which torch maps to its out-of-tree accelerator.
EXTENSION_DEVICE = 12
WIDTH, LAYERS = 512, 4

eager_and_graph = pytest.mark.parametrize(
    "make", [lambda f: f, tf.function], ids=["eager", "graph"]
)


@pytest.fixture(scope="module", autouse=True)
def _ranks_with_gpus():
    to_dlpack = tf.experimental.dlpack.to_dlpack

    def as_on_accelerator(tensor):
        capsule = to_dlpack(tensor)
        dlpack.header_of(capsule).device_type = EXTENSION_DEVICE
        return capsule

    with pytest.MonkeyPatch.context() as patch:
        if simulator.is_installed():
            pretend_gpus(patch, torch.accelerator.device_count())
            patch.setattr(tf.experimental.dlpack, "to_dlpack", as_on_accelerator)
        # One chunk and one bucket for each layer.
        for module in (device_gradients, reducers):
            patch.setattr(module, "DEVICE_BUCKET_BYTES", 4 * WIDTH * WIDTH)
        hvd.init()
        yield


def test_torch_sees_the_physical_device_and_the_same_memory():
    index = hvd.local_rank() % len(tf.config.list_physical_devices("GPU"))
    assert physical_index(0) == index
    tensor = tf.range(4.0) + 1
    shared = dlpack.to_torch(tensor)
    assert shared.device.index == torch.accelerator.current_device_index() == index
    shared.mul_(2)
    dlpack.synchronize()
    assert tensor.numpy().tolist() == [2, 4, 6, 8]


def test_ranks_may_trace_named_allreduces_in_any_order():
    calls = {"a": (1, hvd.Sum), "b": (2, hvd.Max), "c": (3, hvd.Sum)}

    @tf.function
    def run(x):
        return {
            name: hvd.allreduce(x[:length] * length, op=op, name=name)
            for name, (length, op) in sorted(calls.items(), reverse=hvd.rank() == 1)
        }

    results = {name: x.numpy().tolist() for name, x in run(tf.ones(3) + hvd.rank()).items()}
    assert results == {"a": [3], "b": [4, 4], "c": [9, 9, 9]}


@pytest.fixture
def exported(monkeypatch):
    """Record the size of each exported tensor. An export waits for the GPU, holding the GIL."""
    sizes, to_dlpack = [], tf.experimental.dlpack.to_dlpack
    monkeypatch.setattr(
        tf.experimental.dlpack, "to_dlpack", lambda x: sizes.append(x.shape[0]) or to_dlpack(x)
    )
    return sizes


def python_calls(graph):
    """Return the number of tensors that each call with GPU tensors passes to Python."""
    return [len(op.inputs) for op in graph.get_operations() if op.type == "EagerPyFunc"]


class Network:
    """A few large layers with the same weights on all ranks."""

    def __init__(self):
        generator = np.random.default_rng(0)
        values = generator.normal(size=(LAYERS, WIDTH, WIDTH)).astype("float32") / WIDTH**0.5
        self.variables = [tf.Variable(value, name=f"layer{n}") for n, value in enumerate(values)]

    def gradients(self, rank, wrap=lambda tape: tape):
        with tf.GradientTape() as tape:
            x = tf.fill([2, WIDTH], rank + 1.0)
            for variable in self.variables:
                x = tf.tanh(x @ variable)
            loss = tf.reduce_sum(x)
        return wrap(tape).gradient(loss, self.variables)


@eager_and_graph
@pytest.mark.parametrize(
    ("compression", "tolerance"),
    [("none", 1e-5), ("fp16", 1e-2), pytest.param("int8", 0.1, marks=pytest.mark.slow)],
)
def test_gradients_are_averaged_on_the_device(make, compression, tolerance, caplog):
    network = Network()
    expected = np.mean([network.gradients(rank) for rank in range(hvd.size())], axis=0)
    step = make(
        lambda: network.gradients(
            hvd.rank(),
            lambda tape: hvd.DistributedGradientTape(tape, compression=unchecked(compression)),
        )
    )
    step(), step()
    with simulator.counted() as counts:
        reduced = step()
    np.testing.assert_allclose(reduced, expected, atol=tolerance * np.abs(expected).max())
    assert "through the host" not in caplog.text
    if simulator.is_installed():
        assert (counts.to_host, counts.syncs) == (0, 1), counts
        assert compression != "none" or counts.collectives == {"allreduce": LAYERS}, counts


def test_many_gradients_are_handed_over_as_one_tensor(exported):
    """These gradients are constants, which TensorFlow would compute once and then reuse."""
    variables = [tf.Variable(tf.zeros([2, 3]), name=f"small{n}") for n in range(20)]

    @tf.function
    def step():
        with tf.GradientTape() as tape:
            loss = (hvd.rank() + 1.0) * tf.add_n([tf.reduce_sum(v) for v in variables])
        return hvd.DistributedGradientTape(tape, op=hvd.Sum).gradient(loss, variables)

    for _ in range(2):
        np.testing.assert_array_equal(step(), np.full((20, 2, 3), sum(range(hvd.size() + 1))))
    assert exported == [20 * 6 + 1] * 2
    assert python_calls(step.get_concrete_function().graph) == [1]


@pytest.mark.promise("TensorFlow's GPU code is tested only on mock GPUs")
@pytest.mark.parametrize("jit_compile", [False, True], ids=["graph", "xla"])
def test_fit_trains_like_one_process_and_exports_each_chunk_once(jit_compile, exported, caplog):
    steps, ranks = 3, hvd.size()
    rows = np.random.default_rng(1).normal(size=(steps * 2 * ranks, WIDTH)).astype("float32")

    def fit(optimizer, x, jit_compile, callbacks=()):
        layers = [keras.layers.Dense(WIDTH, "tanh", use_bias=False) for _ in range(LAYERS)]
        model = keras.Sequential([keras.Input((WIDTH,)), *layers])
        model.set_weights([variable.numpy() for variable in Network().variables])
        model.compile(optimizer, "mse", jit_compile=jit_compile)
        model.fit(x, x, len(x) // steps, verbose=0, shuffle=False, callbacks=list(callbacks))
        return model

    expected = fit(keras.optimizers.SGD(5.0), rows, False)
    optimizer = hpc_dl.keras.DistributedOptimizer(keras.optimizers.SGD(5.0))
    broadcast = hpc_dl.keras.callbacks.BroadcastGlobalVariablesCallback(0)
    model = fit(optimizer, rows[hvd.rank() :: ranks], jit_compile, [broadcast])
    np.testing.assert_allclose(model.get_weights(), expected.get_weights(), atol=1e-5)
    assert model.jit_compile == jit_compile
    assert "through the host" not in caplog.text
    assert exported == [WIDTH * WIDTH + 1] * (steps * LAYERS)


def test_consecutive_allreduces_are_exported_together(exported):
    """The tensors are constants and occur twice, but no call may overwrite those of another."""

    @tf.function
    def twice():
        tensors = [tf.fill([n, 2], hvd.rank() + 1.0) for n in range(1, 4)]
        return [[hvd.allreduce(t, op=op) for t in tensors] for op in (hvd.Sum, hvd.Min)]

    for _ in range(2):
        with simulator.counted() as counts:
            sums, minima = twice()
        np.testing.assert_array_equal(np.concatenate(sums), sum(range(hvd.size() + 1)))
        np.testing.assert_array_equal(np.concatenate(minima), 1)
    assert exported == [13] * 4
    if simulator.is_installed():
        assert (counts.to_host, counts.collectives) == (0, {"allreduce": 2}), counts


def test_shapes_may_be_unknown_during_tracing():
    @tf.function(input_signature=[tf.TensorSpec([None, 2])])
    def reduce(x):
        return [hvd.allreduce(x), hvd.allreduce(x[1:]), *hvd.grouped_allreduce([x, x[1:]])]

    x = np.arange(6.0, dtype="float32").reshape(3, 2)
    for result, expected in zip(reduce(x), [x, x[1:]] * 2, strict=True):
        np.testing.assert_allclose(result, expected, rtol=1e-6, strict=True)


def test_backward_continues_between_the_chunks(monkeypatch):
    """Each chunk is exported before the next is computed, and the reductions start in order."""
    network, started = Network(), []
    add = reducers.BucketedAllReduce.add
    monkeypatch.setattr(
        reducers.BucketedAllReduce, "add", lambda *args: started.append(args[1]) or add(*args)
    )
    step = tf.function(lambda: network.gradients(hvd.rank(), hvd.DistributedGradientTape))
    step()
    assert started == list(range(LAYERS))
    operations = step.get_concrete_function().graph.get_operations()
    exports = [op for op in operations if op.type == "EagerPyFunc"]
    assert len(exports) == LAYERS
    for number, export in enumerate(exports):
        needed = schedule._ancestors([tensor.op for tensor in export.inputs], set())
        assert [op for op in exports if op in needed] == exports[:number]


def test_a_collective_in_the_backward_pass_is_not_delayed_into_a_cycle():
    network = Network()

    @tf.function
    def step():
        with tf.GradientTape() as tape:
            x = tf.ones([2, WIDTH])
            for variable in network.variables:
                x = hvd.allreduce(tf.tanh(x @ variable))
            loss = tf.reduce_sum(x)
        return hvd.DistributedGradientTape(tape).gradient(loss, network.variables)

    np.testing.assert_allclose(step(), network.gradients(0), atol=1e-4)


@eager_and_graph
def test_allreduce(make):
    def twice(*tensors):
        first = hvd.grouped_allreduce(tensors, op=hvd.Average, postscale_factor=hvd.size())
        # Of the same tensors: the first call must not have changed them.
        return first, hvd.grouped_allreduce(tensors, op=hvd.Sum, name="sum")

    like = (((3, 2), "float32"), ((), "bfloat16"), ((4,), "float32"))
    tensors = [tf.constant(hvd.rank() + 1.0, dtype, shape) for shape, dtype in like]
    with simulator.counted() as counts:
        results = make(twice)(*tensors)
    for reduced in results:
        for x, tensor in zip(reduced, tensors, strict=True):
            assert (x.dtype, x.shape) == (tensor.dtype, tensor.shape)
            np.testing.assert_array_equal(x.numpy().astype(float), sum(range(hvd.size() + 1)))
    # On a GPU the shapes are read back; test_tensorflow_paths.py counts with large tensors.
    assert counts.to_host == 0 or not simulator.is_installed(), counts


@eager_and_graph
def test_other_collectives(make):
    if hvd.size() != 2:
        pytest.skip("the expected values are those of 2 ranks")
    rank = hvd.rank()

    def call(rows, whole, splits):
        with tf.GradientTape() as tape:
            tape.watch([rows, whole])
            gathered = hvd.grouped_allgather([rows, whole])
            received, counts = hvd.alltoall(rows, splits)
            sent = hvd.broadcast(whole, 1)
            part = hvd.reducescatter(whole, op=hvd.Sum)
            loss = tf.reduce_sum(gathered[0]) + tf.reduce_sum(received)
            loss += 2 * tf.reduce_sum(sent) + tf.reduce_sum(part)
        return *gathered, received, counts, sent, part, *tape.gradient(loss, [rows, whole])

    # The first rank has one row and sends it to itself; the second sends none to the first.
    rows = np.full((rank + 1, 2), rank + 1.0)
    given = tf.constant(rows, tf.float32), tf.constant(np.arange(3.0) + rank, tf.float32)
    splits = tf.constant([1, 0] if rank == 0 else [0, 2])
    results = make(call)(*given, splits)
    expected = (
        [[1, 1], [2, 2], [2, 2]],
        [0, 1, 2, 1, 2, 3],
        rows,
        splits.numpy(),
        [1, 2, 3],
        [1, 3] if rank == 0 else [5],
        np.full_like(rows, 3),
        [1, 1, 1] if rank == 0 else [5, 5, 5],
    )
    for result, values in zip(results, expected, strict=True):
        np.testing.assert_array_equal(result.numpy(), values)
    assert results[3].dtype == tf.int32
    # With an int32 argument or result, TensorFlow would place the call on the CPU.
    graph = tf.function(call).get_concrete_function(*given, splits).graph
    for op in graph.get_operations():
        if op.type == "EagerPyFunc":
            assert tf.int32 not in op.get_attr("Tin") + op.get_attr("Tout")
    with pytest.raises((MismatchError, tf.errors.OpError), match="different things"):
        make(lambda x: hvd.broadcast(x, rank))(given[1])
