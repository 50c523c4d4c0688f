"""By default, non-finite parameters stop a run, and the loss alone only warns."""

import math

import numpy as np
import pytest
import torch

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.comm import run_threads
from hpc_dl.errors import TrainingDivergedError
from hpc_dl.observe.divergence import read_divergence

pytestmark = pytest.mark.system


@pytest.mark.parametrize("bad", [3, 9], ids=["during training", "in the last step"])
def test_non_finite_parameters_on_one_rank_stop_all(tmp_path, bad):
    def main(comm):
        world.init_framework(comm)
        model = torch.nn.Linear(2, 1)
        reached = []

        def train():
            with Checkpointer(tmp_path, every_steps=2).track(model=model) as checkpoint:
                for step in range(1, 10):
                    if (step, comm.rank) == (bad, 1):
                        model.bias.data.fill_(math.nan)
                    reached.append(step)
                    checkpoint.step()

        try:
            with pytest.raises(TrainingDivergedError, match=f"at step {bad} .*model/bias"):
                train()
            with Checkpointer(tmp_path).track(model=model) as checkpoint:
                return reached[-1], checkpoint.restore()
        finally:
            world.shutdown()

    first, second = run_threads(2, main)
    assert first == second
    assert first[0] <= bad + 1
    assert first[1] == bad - 1
    assert read_divergence(tmp_path).step == bad


@pytest.mark.parametrize(("loss", "said"), [(math.nan, "the loss was nan"), (1e4, "spiked")])
def test_the_loss_alone_only_warns(tmp_path, caplog, loss, said):
    model = torch.nn.Linear(2, 1)
    with Checkpointer(tmp_path, every_steps=5).track(model=model) as checkpoint:
        for step in range(1, 41):
            model.zero_grad()
            # A GradScaler discards such gradients routinely.
            (model.bias.sum() * (math.inf if step == 20 else 1.0)).backward()
            checkpoint.step(loss=loss if step == 20 else 1.0)
        checkpoint.check(40)
    assert said in caplog.text
    assert checkpoint.divergence is read_divergence(tmp_path) is None


def test_check_stops_before_non_finite_weights_are_exported(tmp_path):
    model = torch.nn.Linear(2, 1)
    with Checkpointer(tmp_path).track(model=model) as checkpoint:
        checkpoint.step()
        model.bias.data.fill_(math.inf)
        with pytest.raises(TrainingDivergedError):
            checkpoint.check(2)


@pytest.mark.slow
def test_the_keras_callback_stops_too(tmp_path):
    keras = pytest.importorskip("keras")
    import hpc_dl.keras as hvd

    hvd.init()
    net = keras.Sequential([keras.layers.Input((2,)), keras.layers.Dense(2)])
    net.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.05)), "mse")
    x = np.ones((8, 2), np.float32)
    x[4] = np.nan
    callbacks = [hvd.callbacks.CheckpointCallback(tmp_path)]
    try:
        with pytest.raises(TrainingDivergedError):
            net.fit(x, x, batch_size=1, epochs=2, shuffle=False, verbose=0, callbacks=callbacks)
    finally:
        hvd.shutdown()
