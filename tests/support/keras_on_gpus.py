"""A job that trains Keras on TensorFlow's GPUs, and compares the result with one process's.

With a directory as its argument, it saves there, and rank 1 is killed once after two epochs.
"""

import os
import signal
import sys
from pathlib import Path

import hpc_dl.keras as hvd  # First, so that it chooses the order of the frameworks' imports.

# isort: split
import keras
import numpy as np


class KillOnce(keras.callbacks.Callback):
    def on_epoch_begin(self, epoch, logs=None):
        if epoch == 2 and hvd.rank() == 1 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)


def train(x, optimizer, callbacks):
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((64,)), keras.layers.Dense(64)])
    model.compile(optimizer, "mse")
    model.fit(x, x, len(x) // 2, epochs=3, shuffle=False, verbose=0, callbacks=callbacks)
    assert "GPU" in model.weights[0].value.device
    return model.get_weights()[0]


def main():
    os.environ["NVIDIA_TF32_OVERRIDE"] = "0"
    hvd.init()
    x = np.random.default_rng(0).normal(size=(4 * hvd.size(), 64)).astype("float32")
    callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(0)]
    if len(sys.argv) > 1:
        callbacks += [
            hvd.callbacks.CheckpointCallback(sys.argv[1], every_steps=1, async_save=False),
            KillOnce(),
        ]
    optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1, momentum=0.9))
    weights = train(x[hvd.rank() :: hvd.size()], optimizer, callbacks)
    gathered = hvd.allgather(weights[None])
    if hvd.rank() == 0:
        expected = train(x, keras.optimizers.SGD(0.1, momentum=0.9), [])
        np.testing.assert_allclose(gathered, [expected] * hvd.size(), atol=1e-5)
        uses_torch = "torch" in sys.modules
        print(f"trained like one process on {hvd.cross_size()} node(s); {uses_torch=}")


if __name__ == "__main__":
    main()
