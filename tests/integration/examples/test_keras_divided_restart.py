"""A model that Keras divides goes on with other numbers of ranks, and without ModelParallel."""

from pathlib import Path

import in_turn
import numpy as np
import pytest
from in_turn import Script

pytestmark = [pytest.mark.slow, pytest.mark.needs("mpirun")]

TIMEOUT = 280
TRAIN = """
import sys
import keras
import numpy as np
from keras import distribution, layers
import hpc_dl.keras as hvd
from hpc_dl.checkpoint import Checkpointer

folder, epochs, axis = sys.argv[1], int(sys.argv[2]), sys.argv[3]
hvd.init()
if axis != "whole":
    distribution.initialize()
    mesh = distribution.DeviceMesh((1, hvd.size()), ("batch", "model"))
    layouts = distribution.LayoutMap(mesh)
    layouts[".*hidden/kernel"] = (None, "model") if axis == "columns" else ("model", None)
    distribution.set_distribution(
        distribution.ModelParallel(
            layout_map=layouts, batch_dim_name="batch", auto_shard_dataset=False
        )
    )
keras.utils.set_random_seed(0)
model = keras.Sequential(
    [keras.Input((6,)), layers.Dense(12, "tanh", name="hidden"), layers.Dense(1, name="out")]
)
model.compile(keras.optimizers.Adam(0.01), "mse")
x = np.random.default_rng(0).normal(size=(8, 6)).astype("float32")
checkpoint = Checkpointer(folder, every_steps=2, may_change=["positional"])
with checkpoint.track(model=model):
    done = checkpoint.restore() or 0
    saves = hvd.callbacks.CheckpointCallback(checkpoint, done)
    model.fit(x, x[:, :1], 4, epochs, 0, [saves], shuffle=False, initial_epoch=done // 2)
weights = model.get_weights()
if hvd.rank() == 0:
    np.savez(f"{folder}.npz", *weights)
    print("began after step", done)
"""


def test_trains_as_one_process_does(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(TRAIN)

    def script(*arguments: object) -> Script:
        return Script(tmp_path, [tmp_path / "train.py", *arguments])

    for epoch, (ranks, axis) in enumerate([(2, "columns"), (3, "rows"), (1, "whole")]):
        scripts = {"resumed": script("resumed", epoch + 1, axis)}
        if ranks == 1:
            scripts["straight"] = script("straight", epoch + 1, axis)
        said = in_turn.run(scripts, ranks, TIMEOUT, KERAS_BACKEND="torch")["resumed"]
        assert f"began after step {2 * epoch}" in said, said
    with np.load(tmp_path / "resumed.npz") as found, np.load(tmp_path / "straight.npz") as expected:
        for name in expected:
            np.testing.assert_allclose(found[name], expected[name], atol=1e-5)
