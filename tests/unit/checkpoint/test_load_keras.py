"""`load` starts a new Keras experiment from old weights."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.needs("keras", "tensorflow")]

SCRIPT = """
import keras
import numpy as np

import hpc_dl.keras as hvd
from hpc_dl.checkpoint import load


def new_model(rate):
    model = keras.Sequential([keras.layers.Input((2,)), keras.layers.Dense(1)])
    model.compile(keras.optimizers.Adam(rate), "mse")
    return model


def fit(model, folder):
    callbacks = [hvd.callbacks.CheckpointCallback(folder)]
    hvd.fit(model, np.ones((4, 2)), np.ones(4), batch_size=2, verbose=0, callbacks=callbacks)


hvd.init()
first = new_model(0.5)
fit(first, "first")
second = new_model(0.25)
load("first", model=second)
np.testing.assert_equal(second.get_weights(), first.get_weights())
fit(second, "second")
assert float(second.optimizer.learning_rate) == 0.25
assert int(second.optimizer.iterations) == 2
"""


def test_a_compiled_model_keeps_its_own_optimizer(tmp_path):
    command = [sys.executable, "-c", SCRIPT]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=240, check=False
    )
    assert done.returncode == 0, done.stderr
