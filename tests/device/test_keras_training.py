"""Keras on torch trains on the accelerator, and adds no synchronizations or host copies."""

import keras
import numpy as np
import pytest
import torch
from keras_training import equal_on_all_ranks

import hpc_dl.keras as hvd
from hpc_dl.comm.base import warn_once
from hpc_dl.compress import unchecked
from hpc_dl.sync import chunks
from hpc_dl.sync.rank_state import CHOICE_KEY
from hpc_dl.sync.zero import partition as division

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, backend="torch", device="sim"),
    pytest.mark.ranks(2, backend="torch", device=("mock", "gpu"), suite="slow"),
    # Keras' own variables on torch, with NumPy 2.
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
]

WIDTH = 160


@pytest.fixture(autouse=True)
def _small_chunks(device, monkeypatch):
    """Overlap and shard as for a large model."""
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 4 * WIDTH * WIDTH)
    monkeypatch.setattr(division, "SMALL", WIDTH * WIDTH)
    hvd.init()


def compiled(optimizer, policy="float32"):
    keras.utils.set_random_seed(1)
    layers = [keras.layers.Dense(WIDTH, "tanh", dtype=policy) for _ in range(3)]
    net = keras.Sequential([keras.Input((WIDTH,)), *layers])
    net.compile(optimizer, "mse")
    return net


def samples(ranks):
    x = [np.random.default_rng(rank).normal(size=(4, WIDTH)) for rank in ranks]
    return np.concatenate(x).astype(np.float32)


def fit(net, x, steps, callbacks=()):
    repeated = np.tile(x, (steps, 1))
    net.fit(repeated, repeated, len(x), shuffle=False, verbose=0, callbacks=list(callbacks))
    return net.get_weights()


@pytest.fixture(scope="module")
def count_two_steps(counted, device):
    def count(net):
        x = torch.from_numpy(samples([hvd.rank()])).to(device)
        for _ in range(6):  # The replica guard reads the weights after the first two updates.
            net.train_step((x, x))
        with counted() as counts:
            for _ in range(2):
                net.train_step((x, x))
        return counts

    return count


@pytest.fixture(scope="module")
def plain(count_two_steps):
    """Keras itself synchronizes whenever it turns a Python number into a tensor."""
    hvd.init()
    return count_two_steps(compiled(keras.optimizers.SGD(0.05)))


@pytest.mark.promise("also selects each rank's GPU")
def test_init_puts_variables_on_the_device_of_the_rank(device):
    assert hvd.device() == str(device)
    assert device.index == hvd.local_rank() % torch.accelerator.device_count()
    with keras.device(hvd.device()):
        assert keras.ops.ones(1).device == keras.Variable(1.0).value.device == device


@pytest.mark.parametrize(
    "options",
    [
        {},
        pytest.param({"compression": "fp16"}, marks=pytest.mark.slow),
        {"compression": unchecked("int8")},
        {"shard": "optimizer"},
        {"shard": "gradients"},
        {"backward_passes_per_step": 2},
        pytest.param({"compression": unchecked("powersgd")}, marks=pytest.mark.slow),
        pytest.param({"compression": unchecked("topk")}, marks=pytest.mark.slow),
    ],
    ids=lambda options: "-".join(str(value)[:9] for value in options.values()) or "plain",
)
def test_a_step_synchronizes_no_more_than_plain_keras(options, count_two_steps, plain, caplog):
    warn_once.cache_clear()
    net = compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.05), **options))
    counts = count_two_steps(net)
    assert counts.syncs <= plain.syncs, f"{counts}\nplain Keras: {plain}"
    assert counts.to_host <= plain.to_host, counts
    assert counts.collectives.total() > 0
    assert "through the host" not in caplog.text
    assert equal_on_all_ranks(net.get_weights())


@pytest.mark.promise("including Keras on PyTorch")
@pytest.mark.parametrize(
    ("shard", "policy"),
    [
        (None, "float32"),
        ("gradients", "mixed_float16"),
        pytest.param("optimizer", "float32", marks=pytest.mark.slow),
        pytest.param("gradients", "float32", marks=pytest.mark.slow),
        pytest.param(None, "mixed_float16", marks=pytest.mark.slow),
        pytest.param("optimizer", "mixed_float16", marks=pytest.mark.slow),
    ],
)
def test_fit_equals_one_rank_with_the_whole_batch(shard, policy):
    def optimizer():
        plain = keras.optimizers.SGD(0.5, momentum=0.9, global_clipnorm=0.1)
        return plain if policy == "float32" else keras.optimizers.LossScaleOptimizer(plain)

    expected = fit(compiled(optimizer(), policy), samples(range(hvd.size())), 4)
    net = compiled(hvd.DistributedOptimizer(optimizer(), shard=shard), policy)
    callbacks = [
        hvd.callbacks.BroadcastGlobalVariablesCallback(0),
        hvd.callbacks.MetricAverageCallback(),
    ]
    weights = fit(net, samples([hvd.rank()]), 4, callbacks)
    for found, wanted in zip(weights, expected, strict=True):
        np.testing.assert_allclose(found, wanted, atol=1e-6 if policy == "float32" else 2e-4)
    assert equal_on_all_ranks(weights)


@pytest.mark.slow
def test_auto_chooses_a_compression_on_the_device(caplog):
    warn_once.cache_clear()
    net = compiled(hvd.DistributedOptimizer(keras.optimizers.SGD(0.05), compression="auto"))
    assert equal_on_all_ranks(fit(net, samples([hvd.rank()]), 25))
    assert CHOICE_KEY in net.optimizer.compression_state()
    assert "through the host" not in caplog.text


def test_a_strategy_logs_that_it_goes_through_the_host(caplog):
    warn_once.cache_clear()
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.05), strategy="local_sgd:every=2")
    net = compiled(optimizer, "mixed_bfloat16")
    weights = fit(
        net, samples([hvd.rank()]), 4, [hvd.callbacks.BroadcastGlobalVariablesCallback(0)]
    )
    assert equal_on_all_ranks(weights)
    assert caplog.text.count("through the host") == (hvd.rank() == 0)
