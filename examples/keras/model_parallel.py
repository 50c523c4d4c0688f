"""Tensor parallelism for a Keras model with a large layer, on PyTorch or JAX.

KERAS_BACKEND=torch hpc-dl launch -n 2 examples/keras/model_parallel.py
KERAS_BACKEND=jax hpc-dl launch -n 2 examples/keras/model_parallel.py
"""

import os

import keras
import numpy as np
from keras import distribution, layers

distribution.initialize()  # connects the ranks; call it first
devices = distribution.list_devices()
mesh = distribution.DeviceMesh((1, len(devices)), ("batch", "model"), devices)
layouts = distribution.LayoutMap(mesh)  # maps patterns of variable paths to layouts
layouts[".*hidden/kernel"] = (None, "model")  # sharded by columns
layouts[".*hidden/bias"] = ("model",)
layouts[".*output/kernel"] = ("model", None)  # sharded by the matching rows
distribution.set_distribution(
    distribution.ModelParallel(layout_map=layouts, batch_dim_name="batch", auto_shard_dataset=False)
)

keras.utils.set_random_seed(0)  # the same values and batches on all ranks
model = keras.Sequential(
    [
        keras.Input((16,)),
        layers.Dense(1024, activation="relu", name="hidden"),
        layers.Dense(1, name="output"),
    ]
)
model.compile("adam", "mse")
x = np.random.default_rng(0).normal(size=(512, 16)).astype("float32")
history = model.fit(x, x.sum(axis=1), batch_size=32, epochs=5, verbose=0, shuffle=False)
kernel = model.get_layer("hidden").kernel.value
own = kernel.to_local() if hasattr(kernel, "to_local") else kernel.addressable_data(0)
print(
    f"{keras.backend.backend()}, rank {os.environ['RANK']} of {len(devices)}: "
    f"loss {history.history['loss'][-1]:.4f}, {tuple(own.shape)} of {tuple(kernel.shape)}"
)
