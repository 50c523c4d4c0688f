"""Whole Keras programs: ``hvd.fit`` across restarts, and Horovod's recipe on Keras 3."""

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun", "tensorflow")]

ROOT = Path(__file__).parents[3]
RELEASE = "de5d9704"

FIT = """
import os, sys
import keras
import numpy as np
import hpc_dl.keras as hvd

class Stop(keras.callbacks.Callback):
    def on_train_batch_begin(self, batch, logs=None):
        if int(self.model.optimizer.iterations) == int(stop):
            raise InterruptedError

hvd.init()
for name, stop in (word.split(":") for word in sys.argv[1:]):
    keras.utils.set_random_seed(0)
    x = np.random.normal(size=(50, 3))
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
    model.compile(keras.optimizers.Adam(0.1), "mse")
    callbacks = [hvd.callbacks.CheckpointCallback(name, every_steps=1, async_save=False), Stop()]
    try:
        hvd.fit(model, x, x.sum(1), 7, 3, 0, callbacks, 0.1, global_batch=True)
    except InterruptedError:
        continue
    if hvd.rank() == 0:
        np.save(name, model.get_weights()[0])
"""

HOROVOD = """
import sys
import horovod.tensorflow.keras as hvd
import numpy as np
from tensorflow import keras

class Stop(keras.callbacks.Callback):
    def on_train_batch_begin(self, batch, logs=None):
        if int(self.model.optimizer.iterations) == int(stop):
            raise InterruptedError

hvd.init()
for name, stop in (word.split(":") for word in sys.argv[1:]):
    keras.utils.set_random_seed(0)
    x = np.random.normal(size=(48, 3))
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
    options = {"experimental_run_tf_function": False} if name == "guide" else {}
    model.compile(hvd.DistributedOptimizer(keras.optimizers.Adam(0.1)), "mse", **options)
    callbacks = [hvd.callbacks.CheckpointCallback(name, every_steps=1, async_save=False), Stop()]
    try:
        history = model.fit(x, x.sum(1), 8, 3, 0, callbacks, steps_per_epoch=6 // hvd.size())
    except InterruptedError:
        continue
    losses = hvd.allgather_object(history.history["loss"][0])
    if hvd.rank() == 0:
        np.save(name, model.get_weights()[0])
        print(name, "has", len(set(losses)), "losses")
if "guide:-1" in sys.argv:
    model.save(path := f"rank{hvd.rank()}.keras")
    print("loaded after", int(hvd.load_model(path).optimizer.iterations), "steps", flush=True)
    hvd.allgather_object(None)
    model.optimizer.lr
"""


#: The arguments say where to interrupt each fit, and a new model stands for a restarted process.
CHANGES = {"HPC_DL_MAY_CHANGE": "positional,model"}


@pytest.fixture
def launch(tmp_path):
    def run(script, *words, options=("-n", "2"), code=0, **variables):
        (tmp_path / "train.py").write_text(script)
        done = subprocess.run(
            [sys.executable, "-m", "hpc_dl.cli", "launch", *options, "train.py", *words],
            cwd=tmp_path,
            env=os.environ | {"HPC_DL_RUN_DIR": str(tmp_path / "run"), **CHANGES} | variables,
            capture_output=True,
            text=True,
            timeout=240,
            check=False,
        )
        assert done.returncode == code, done.stderr
        return done

    return run


@pytest.mark.slow
def test_a_global_batch_continues_on_other_numbers_of_ranks(launch, tmp_path):
    launch(FIT, "resumed:9", KERAS_BACKEND="torch")
    third = launch(FIT, "resumed:17", options=("-n", "3"), KERAS_BACKEND="torch")
    first = launch(FIT, "resumed:-1", "whole:-1", options=("-n", "1"), KERAS_BACKEND="torch")
    assert "not reproducible" not in third.stderr + first.stderr
    weights = [np.load(tmp_path / f"{name}.npy") for name in ("resumed", "whole")]
    np.testing.assert_allclose(*weights, atol=1e-5)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_horovods_recipe_and_a_run_of_0_5_0(launch, tmp_path):
    archive = subprocess.check_output(["git", "archive", RELEASE, "hpc_dl"], cwd=ROOT, timeout=120)
    (old := tmp_path / "release").mkdir()
    subprocess.run(["tar", "x"], cwd=old, input=archive, timeout=120, check=True)
    options = ("-n", "2", "--as-horovod")
    before = launch(HOROVOD, "old:-1", "upgraded:2", options=options, PYTHONPATH=str(old))
    assert "old has 1 losses" in before.stdout

    words = ["upgraded:4", "upgraded:-1", "resumed:4", "resumed:-1", "guide:-1"]
    done = launch(HOROVOD, *words, options=options, code=1)
    assert "guide has 2 losses" in done.stdout
    assert "loaded after 9 steps" in done.stdout
    weights = {path.stem: np.load(path) for path in tmp_path.glob("*.npy")}
    np.testing.assert_array_equal(weights["upgraded"], weights["old"])
    np.testing.assert_array_equal(weights["resumed"], weights["guide"])
    assert "not reproducible" not in done.stderr
    assert "TF_USE_LEGACY_KERAS=1" in done.stderr.splitlines()[-1], done.stderr
