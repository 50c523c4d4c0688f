"""TensorFlow and Keras on GPUs, over MPI, torch's NCCL and Horovod's NCCL.

Bytes are counted only on mock GPUs.
"""

import contextlib
import ctypes
import functools

import keras
import mock_gpus
import numpy as np
import pytest
import tensorflow as tf

import hpc_dl.keras
import hpc_dl.tensorflow as hvd
from hpc_dl.comm.base import warn_once
from hpc_dl.compress import unchecked
from hpc_dl.world import current

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, comm=("mpi", "torch", "horovod"), backend="tensorflow", device="gpu"),
    pytest.mark.ranks(
        2, comm=("mpi", "torch", "horovod"), backend="tensorflow", device="mock", suite="slow"
    ),
]

WIDTH = 4096
#: Shapes, flags and the loss take fewer bytes than this, and any tensor of these tests more.
FEW_BYTES = 1000


@pytest.fixture(autouse=True)
def comm():
    hpc_dl.keras.init()
    if hvd.size() != 2:
        pytest.skip("the expected values are those of 2 ranks")
    warn_once.cache_clear()
    return current().comm.name


@pytest.fixture(params=["eager", "graph"])
def mode(request):
    if request.param == "eager":
        return lambda function: function
    return functools.partial(tf.function, autograph=False)


def count(name):
    if not mock_gpus.IS_ACTIVE:
        return 0
    read = ctypes.CDLL(None).mockCount
    read.restype = ctypes.c_long
    return read(name.encode())


@contextlib.contextmanager
def copies_to_host(expected):
    before = count("bytes to host")
    yield
    copied = count("bytes to host") - before
    assert (copied > FEW_BYTES) == expected or not mock_gpus.IS_ACTIVE, copied


def rows(values, dtype="float32"):
    return tf.cast(tf.constant(values, tf.float32)[:, None] + tf.zeros(WIDTH), dtype)


def column(tensor):
    return tensor.numpy()[:, -1].astype(float).tolist()


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "int64"])
def test_only_mpi_moves_tensors_through_the_host(mode, dtype, comm):
    @mode
    def move(x, splits):
        return hvd.allgather(x), hvd.broadcast(x[:1], 1), *hvd.alltoall(x, splits)

    x = rows([[1], [2, 3, 4]][hvd.rank()], dtype)
    with copies_to_host(comm == "mpi"):
        gathered, sent, received, counts = move(x, tf.constant([[0, 1], [2, 1]][hvd.rank()]))
    assert gathered.dtype == sent.dtype == received.dtype == dtype
    assert column(gathered) == [1, 2, 3, 4]
    assert column(sent) == [2]
    assert column(received) == [[2, 3], [1, 4]][hvd.rank()]
    assert counts.numpy().tolist() == [[0, 2], [1, 1]][hvd.rank()]


@pytest.mark.parametrize(
    ("collective", "expected"),
    [
        (hvd.allreduce, [[2, 3], [2, 3]]),
        (hvd.allgather, [[2, 4], [6, 8]]),
        (hvd.alltoall, [[1, 2], [3, 4]]),
        (lambda x: hvd.broadcast(x, 1), [[0, 0], [6, 8]]),
    ],
    ids=["allreduce", "allgather", "alltoall", "broadcast"],
)
def test_gradients_take_the_path_of_their_collective(mode, collective, expected, comm):
    x = rows([[1, 2], [3, 4]][hvd.rank()])
    with copies_to_host(comm == "mpi"):
        with tf.GradientTape() as tape:
            tape.watch(x)
            loss = tf.nn.l2_loss(mode(collective)(x))
        gradient = tape.gradient(loss, x)
    assert column(gradient) == expected[hvd.rank()]


@pytest.mark.parametrize(("collective", "copies"), [(hvd.allgather, 2), (hvd.alltoall, 1)])
def test_a_rank_without_rows_takes_part_in_the_gradient(mode, collective, copies):
    x = rows([[], [3, 4]][hvd.rank()])
    with tf.GradientTape() as tape:
        tape.watch(x)
        loss = tf.nn.l2_loss(mode(collective)(x))
    assert column(tape.gradient(loss, x)) == [copies * value for value in column(x)]


@pytest.mark.parametrize("shape", [(0, 3), (2, 0)])
def test_empty_tensors(mode, shape):
    move = mode(lambda x: [hvd.allgather(x), hvd.alltoall(x), hvd.broadcast(x, 0)])
    assert [x.shape for x in move(tf.zeros(shape))] == [(2 * shape[0], shape[1]), shape, shape]


def test_a_graph_sends_constants_whose_results_only_an_eager_rank_uses():
    def move():
        x = tf.fill([2], hvd.rank() + 1.0)
        results = [hvd.broadcast(x, 0), hvd.broadcast(x, 1), hvd.allgather(x), hvd.alltoall(x)]
        return tf.concat(results, 0).numpy().tolist() if hvd.rank() else None

    step = move if hvd.rank() else tf.function(move, autograph=False)
    for _ in range(2):
        assert step() == [None, [1, 1, 2, 2, 1, 1, 2, 2, 1, 2]][hvd.rank()]


@pytest.mark.parametrize("scope", ["CPU:0", None])
def test_host_tensors(mode, scope):
    batch = next(iter(tf.data.Dataset.from_tensors(np.full(2, hvd.rank(), "float32"))))

    @mode
    def move(x):
        with tf.device(scope):
            return [hvd.broadcast(x, 1), hvd.alltoall(x), hvd.reducescatter(x), hvd.allreduce(x)]

    assert np.concatenate(move(batch)).tolist() == [1, 1, 0, 1, 0.5, 0.5, 0.5]


@pytest.mark.parametrize("collective", [hvd.allgather, lambda x: hvd.alltoall(x, [2, 0])[0]])
def test_more_bytes_than_horovod_can_count_use_the_host(mode, collective, comm, monkeypatch):
    monkeypatch.setattr("hpc_dl.tensorflow.horovod_transfers.MAX_COUNT", 3 * 4 * WIDTH)
    with copies_to_host(comm != "torch"):
        result = mode(collective)(rows([1, 2]))
    assert hvd.rank() or column(result) == [1, 2, 1, 2]


def test_horovod_leaves_host_tensors_on_the_host(mode, comm):
    @mode
    def gather():
        with tf.device("CPU:0"):
            return hvd.allgather(rows([hvd.rank()]))

    before = count("ncclAllGather")
    assert column(gather()) == [0, 1]
    assert comm == "torch" or count("ncclAllGather") == before


def test_a_rank_that_has_joined_sends_no_rows(mode):
    step = mode(lambda x: [hvd.allgather(x), hvd.alltoall(x), hvd.allreduce(x, op=hvd.Sum)])
    results = [step(rows([1, 2])) for _ in range(1 + hvd.rank())]
    hvd.join()
    expected = [[[1, 2, 1, 2], [1, 1], [2, 4]], [[1, 2], [2], [1, 2]]]
    assert [*map(column, results[-1])] == expected[hvd.rank()]


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda x: hvd.broadcast(x, hvd.rank()), "different things"),
        (lambda x: hvd.allgather(x[:, hvd.rank() :]), "different things"),
        (lambda x: hvd.broadcast(x, 2), "root"),
        (lambda x: hvd.allgather(x[0, 0]), "got a scalar"),
        (lambda x: hvd.alltoall(x, [2, 2]), "whose sum"),
    ],
)
def test_an_invalid_call_raises_on_all_ranks(mode, call, message):
    with pytest.raises(tf.errors.OpError, match=message):
        mode(call)(rows([1, 2]))
    assert column(hvd.allgather(rows([hvd.rank()]))) == [0, 1]


def test_all_reduces_over_horovod_start_during_backward(comm, monkeypatch):
    if comm != "horovod" or not mock_gpus.IS_ACTIVE:
        pytest.skip("needs Horovod, and the mock's order of events")
    weights = [tf.Variable(tf.zeros([800, 800])) for _ in range(6)]

    @tf.function(autograph=False)
    def step(x):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(functools.reduce(lambda x, w: tf.tanh(x @ w), weights, x))
        return hvd.DistributedGradientTape(tape, guard=False).gradient(loss, weights)

    step(tf.ones([1, 800]))
    monkeypatch.setenv("MOCK_TF_MATMUL_MS", "200")  # The host runs ahead, as with a large model.
    first = count("products") + 1
    step(tf.ones([1, 800]))
    products = range(first, count("products"))
    assert sum(count(f"elements reduced after product {n}") for n in products) > 800 * 800


def fit(options, api=keras, **compiling):
    """Return the weights and the last step's bytes to the host. Without options, train alone."""
    model = api.Sequential([api.Input((64,)), api.layers.Dense(256, "tanh"), api.layers.Dense(1)])
    random = np.random.default_rng(0)
    model.set_weights([random.normal(0, 0.1, w.shape) for w in model.weights])
    x = random.normal(size=(24, 64)).astype("float32")
    optimizer = api.optimizers.SGD(0.001, momentum=0.9)
    seen = []

    class Count(api.callbacks.Callback):
        def on_train_batch_begin(self, batch, logs=None):
            seen.append(count("bytes to host"))

    callbacks = [Count()]
    if options is not None:
        x = x[hvd.rank() :: 2]
        optimizer = hpc_dl.keras.DistributedOptimizer(optimizer, **options)
        callbacks.append(hpc_dl.keras.callbacks.BroadcastGlobalVariablesCallback(0))
    model.compile(optimizer, "mse", **compiling)
    model.fit(x, x[:, 0], len(x) // 6, shuffle=False, verbose=0, callbacks=callbacks)
    return np.concatenate([w.ravel() for w in model.get_weights()]), seen[-1] - seen[-2]


@functools.cache
def trained_alone():
    return fit(None, jit_compile=False)[0]


@pytest.mark.parametrize(
    ("options", "jit_compile", "tolerance", "through_host"),
    [
        ({}, "auto", 1e-6, ["mpi"]),
        ({"compression": "fp16"}, False, 1e-4, ["mpi"]),
        ({"compression": unchecked("int8")}, False, 1e-3, ["mpi", "horovod"]),
        ({"shard": "gradients"}, False, 1e-6, ["mpi", "torch", "horovod"]),
        ({"strategy": "local_sgd:every=1"}, False, 1e-6, ["mpi", "torch", "horovod"]),
    ],
    ids=["default", "fp16", "int8", "sharded", "local_sgd"],
)
def test_fit_trains_like_one_process_and_names_host_copies(
    options, jit_compile, tolerance, through_host, comm, caplog
):
    weights, copied = fit(options, jit_compile=jit_compile)
    np.testing.assert_allclose(weights, trained_alone(), atol=tolerance)
    assert (copied > FEW_BYTES) == (comm in through_host) or not mock_gpus.IS_ACTIVE
    assert ("through the host" in caplog.text) == (comm in through_host and hvd.rank() == 0)


@pytest.mark.parametrize("compiling", [{}, {"jit_compile": False}, {"run_eagerly": True}], ids=str)
def test_a_local_step_copies_nothing_to_the_host(compiling):
    weights, copied = fit({"strategy": "local_sgd:every=100"}, **compiling)
    np.testing.assert_allclose(weights, trained_alone(), atol=2e-3)
    assert copied <= 4  # Keras reads the loss.


@pytest.mark.needs("tf_keras")
def test_keras_2(comm):
    import tf_keras

    weights, copied = fit({}, tf_keras)
    np.testing.assert_allclose(weights, trained_alone(), atol=1e-6)
    assert copied < FEW_BYTES or comm == "mpi"
