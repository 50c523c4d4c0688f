"""``model.fit`` ends with the weights of a run that never saw the offending batches."""

import keras
import numpy as np
import pytest

import hpc_dl.keras as hvd
from hpc_dl.checkpoint import Checkpointer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ranks(2, backend=("tensorflow", "torch")),
    pytest.mark.ranks(2, backend="jax"),
    pytest.mark.ranks(1, 3, backend=("tensorflow", "torch"), suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", backend=("tensorflow", "torch"), suite="slow"),
    pytest.mark.ranks(2, backend="tensorflow", device="gpu"),
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),
]
STEPS, EPOCHS = 6, 3


def batch(step: int, factor: float = 1.0):
    x = np.random.default_rng([step, hvd.rank()]).normal(size=(4, 5)).astype(np.float32)
    return x, x[:, :1] * (factor if hvd.rank() == hvd.size() - 1 else 1)


def make():
    keras.utils.set_random_seed(0)
    # On torch, an unseeded Dropout uses the global RNG, from which each call of `fit` may draw.
    layers = [keras.layers.Dense(8), keras.layers.Dropout(0.2, seed=1), keras.layers.Dense(1)]
    model = keras.Sequential([keras.Input((5,)), *layers])
    model.compile(hvd.DistributedOptimizer(keras.optimizers.Adam(0.01)), "mse")
    return model


def test_fit_rolls_back_to_the_start_of_an_epoch(tmp_path):
    hvd.init()
    faults, model = {3: np.nan, 12: 100.0, 15: np.inf}, make()
    folder = hvd.broadcast_object(tmp_path)
    with Checkpointer(folder, every_steps=2, on_divergence="rollback") as checkpoint:

        def train(done):
            model.fit(
                (batch(step, faults.get(step, 1.0)) for step in range(done + 1, 99)),
                steps_per_epoch=STEPS,
                initial_epoch=done // STEPS,
                epochs=EPOCHS,
                shuffle=False,
                verbose=0,
                callbacks=[hvd.callbacks.CheckpointCallback(checkpoint, done)],
            )

        checkpoint.track(model=model).run(train)
    assert [(r.step, r.to_step) for r in checkpoint.rollbacks] == [(3, 0), (12, 6), (15, 12)]
    if keras.config.backend() != "jax":  # There, all ranks have the same loss and gradients.
        assert {r.rank for r in checkpoint.rollbacks} == {hvd.size() - 1 or None}
    clean, steps = make(), [step for step in range(1, 99) if step not in faults]
    clean.fit(
        (batch(step) for step in steps),
        steps_per_epoch=STEPS * EPOCHS - len(faults),
        shuffle=False,
        verbose=0,
    )
    for found, expected in zip(model.get_weights(), clean.get_weights(), strict=True):
        np.testing.assert_array_equal(found, expected)
