"""Keras on torch, where the script has made a process group, leaves reductions to the optimizer."""

from contextlib import contextmanager

import keras
import pytest
import torch.distributed as dist
from keras_training import batch, equal_on_all_ranks, furthest, model, shard

import hpc_dl.keras as hvd

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, backend="torch"),
    pytest.mark.ranks(1, 3, backend="torch", suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", backend="torch", suite="slow"),
    # Keras' own variables on torch, with NumPy 2.
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
]


@contextmanager
def process_group(folder):
    store = dist.FileStore(hvd.broadcast_object(str(folder / "store")), hvd.size())
    dist.init_process_group("gloo", store=store, rank=hvd.rank(), world_size=hvd.size())
    hvd.allgather_object(None)  # Gloo fails on a rank that still connects when another leaves.
    try:
        yield
    finally:
        dist.destroy_process_group()


def fit():
    """Return a model that was trained with sums of gradients, and its losses on this rank."""
    net = model()
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.01), op=hvd.Sum)
    net.compile(optimizer, "mse")
    x, y = shard(0, 6 * hvd.size())
    return net, net.fit(x, y, epochs=3, batch_size=3, shuffle=False, verbose=0).history["loss"]


def test_gradients_are_reduced_once(tmp_path):
    hvd.init()
    expected, losses = fit()
    with process_group(tmp_path):
        net, found = fit()
        assert net.ddp_model is None
    assert found == losses
    assert furthest(expected.get_weights(), net.get_weights()) == 0
    assert equal_on_all_ranks(net.get_weights())


def test_ranks_evaluate_different_numbers_of_batches(tmp_path):
    hvd.init()
    net = model()
    net.compile(keras.optimizers.SGD(0.01), "mse")
    x, y = batch(0, 2 * hvd.size() ** 2)
    expected = net.evaluate(x, y, verbose=0)
    own = slice(2 * hvd.rank() ** 2, 2 * (hvd.rank() + 1) ** 2)
    with process_group(tmp_path):
        found = net.evaluate(x[own], y[own], batch_size=2, verbose=0)
    assert found == pytest.approx(expected, rel=1e-5)


def test_a_plain_optimizer_is_left_to_keras(tmp_path):
    hvd.init()
    with process_group(tmp_path):
        net = model()
        net.compile(keras.optimizers.SGD(0.01), "mse")
        net.fit(*shard(0, 3 * hvd.size()), verbose=0)
        assert net.ddp_model is not None
    assert equal_on_all_ranks(net.get_weights())
