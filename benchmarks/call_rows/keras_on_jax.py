"""A compiled Keras step on JAX against the plain step, and the broadcast of its variables."""

import inspect
import os
from collections.abc import Callable, Iterator
from functools import partial

import numpy as np
from keras_xla import BATCH, MODELS

from call_rows import OURS, Row, Variants

#: The steps of one call of ``fit``, which also pays for its start.
STEPS = 40


def training(name: str, is_distributed: bool) -> Callable[[], object]:
    """Return a function that trains a new model."""
    import keras

    import hpc_dl.keras as hvd

    keras.utils.set_random_seed(0)
    model, x = MODELS[name](keras)
    optimizer = keras.optimizers.Adam(1e-4)
    if is_distributed:
        optimizer = hvd.DistributedOptimizer(optimizer)
    model.compile(optimizer, "sparse_categorical_crossentropy", jit_compile=True)
    if not is_distributed:  # Keras' own function, without our patches.
        inspect.unwrap(type(model).make_train_function)(model)
    batch = np.roll(x, hvd.rank(), 0), np.arange(BATCH, dtype="i4")
    batches = (batch for _ in iter(int, 1))
    return partial(model.fit, batches, steps_per_epoch=STEPS, shuffle=False, verbose=0)


def steps(name: str) -> Variants:
    """Return the training of a model with and without reduction."""
    return {OURS: training(name, True), "plain": training(name, False)}


def variables() -> Variants:
    """Return the broadcasts of a model's weights."""
    import keras
    from mpi4py import MPI

    import hpc_dl.keras as hvd

    model = keras.Sequential([keras.Input((64,)), *[keras.layers.Dense(64) for _ in range(100)]])
    return {
        OURS: partial(hvd.broadcast_variables, model.weights, 0),
        "mpi4py": lambda: model.set_weights(MPI.COMM_WORLD.bcast(model.get_weights())),
    }


def rows() -> Iterator[Row]:
    """Yield the rows."""
    os.environ["KERAS_BACKEND"] = "jax"
    cores = sorted(os.sched_getaffinity(0))  # Before JAX counts them for its thread pools.
    os.sched_setaffinity(0, {cores[int(os.environ["RANK"]) % len(cores)]})
    import hpc_dl.keras as hvd

    hvd.init("mpi")
    for name in ("transformer", "CNN"):
        yield Row(f"{STEPS} Keras steps on JAX, {name}", partial(steps, name), 1.3, calls=1)
    yield Row("Keras' broadcast_variables, 200 variables", variables)
