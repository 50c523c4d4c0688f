"""TensorFlow's calls against Horovod's, and ``hvd.fit`` and ``hvd.predict`` against Keras' own."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import ModuleType
from typing import Any
from unittest.mock import patch

import horovod.tensorflow as horovod
import keras_fit
import numpy as np
import tensorflow as tf
import tf_keras
from plain_horovod import CYCLES_MS, YIELD
from tensorflow_calls import SHAPE, horovod_running

import hpc_dl.keras
import hpc_dl.tensorflow as hvd
from call_rows import OURS, Row, Variant, Variants

#: Returns a call of ``hpc_dl.tensorflow`` or ``horovod.tensorflow``, given that module.
Call = Callable[[ModuleType], Callable[[], Any]]


@contextmanager
def horovod_with(cycle_ms: float) -> Iterator[None]:
    """Run Horovod with a cycle time."""
    with patch.dict(os.environ, HOROVOD_CYCLE_TIME=str(cycle_ms)), horovod_running():
        yield


def beside_horovod(call: Call) -> Variants:
    """Return the same call of both libraries."""
    theirs = call(horovod)
    peers = {f"Horovod ({ms:g} ms)": Variant(theirs, partial(horovod_with, ms)) for ms in CYCLES_MS}
    return {OURS: call(hvd), **peers}


def eager(name: str, values: int, options: dict[str, Any], library: ModuleType) -> Any:
    """Return a collective on one tensor."""
    return partial(getattr(library, name), tf.ones(values), **options)


def in_graph(is_grouped: bool, library: ModuleType) -> Any:
    """Return a graph that reduces 100 tensors."""
    variables = [tf.Variable(tf.ones(SHAPE)) for _ in range(100)]

    def reduce() -> tf.Tensor:
        tensors = [2 * variable for variable in variables]
        if is_grouped:
            return tf.add_n(library.grouped_allreduce(tensors))
        return tf.add_n([library.allreduce(tensor) for tensor in tensors])

    return tf.function(reduce, autograph=False)


def tape(width: int, depth: int, library: ModuleType) -> Any:
    """Return a graph that averages the gradients of a multilayer perceptron."""
    weights = [tf.Variable(tf.eye(width)) for _ in range(depth)]

    def gradients() -> tf.Tensor:
        with tf.GradientTape() as local:
            outputs = tf.ones((32, width))
            for weight in weights:
                outputs = tf.tanh(outputs @ weight)
        return tf.add_n(library.DistributedGradientTape(local).gradient(outputs, weights))

    return tf.function(gradients, autograph=False)


def images(count: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the same images and labels on all ranks."""
    generator = np.random.default_rng(0)
    return generator.random((count, 28, 28, 1), np.float32), generator.integers(10, size=count)


def fits(case: keras_fit.Case, strategy: Any) -> Variants:
    """Return whole calls of ``fit``, for one epoch. The strategy supports only Keras 2."""
    x, y = images(case.steps * keras_fit.BATCH * hvd.size())
    ways = {
        OURS: keras_fit.Variant(keras_fit.with_fit),
        "MultiWorkerMirrored": keras_fit.Variant(keras_fit.with_strategy, tf_keras, strategy.scope),
    }
    return {
        name: partial(way.train, keras_fit.build(way, case), x, y, case, verbose=0)
        for name, way in ways.items()
    }


def predictions(case: keras_fit.Case, samples: int) -> Variants:
    """Return ``hvd.predict``, and Keras' own on this rank's share, which gathers nothing."""
    x, _ = images(samples)
    model = keras_fit.build(keras_fit.Variant(keras_fit.with_fit), case)
    options = {"batch_size": keras_fit.BATCH, "verbose": 0}
    return {
        OURS: partial(hpc_dl.keras.predict, model, x, **options),
        "model.predict": partial(model.predict, keras_fit.own(x), **options),
    }


def rows() -> Iterator[Row]:
    """Yield the rows."""
    os.environ.update(YIELD)
    hvd.init("mpi")
    strategy = keras_fit.multi_worker_strategy()
    calls: dict[str, Call] = {}
    for name, options in [("allreduce", {}), ("allgather", {}), ("broadcast", {"root_rank": 0})]:
        calls[f"eager {name}, 4 B"] = partial(eager, name, 1, options)
        calls[f"eager {name}, 4 MB"] = partial(eager, name, 1_000_000, options)
    calls["100 allreduce calls in a graph"] = partial(in_graph, False)
    calls["grouped_allreduce of 100 in a graph"] = partial(in_graph, True)
    calls["DistributedGradientTape, 50 small layers"] = partial(tape, 16, 50)
    calls["DistributedGradientTape, 4 M parameters"] = partial(tape, 1024, 4)
    for name, call in calls.items():
        yield Row(f"TensorFlow: {name}", partial(beside_horovod, call))
    small = keras_fit.FURTHER_CASES["one small layer, arrays"]
    convnet = keras_fit.CASES["convnet, arrays"]
    for name, case in [("one small layer", small), ("convnet", convnet)]:
        yield Row(f"Keras: hvd.fit, {name}, {case.steps} steps", partial(fits, case, strategy))
    for samples in (256, 16_384):
        setup = partial(predictions, small, samples)
        yield Row(f"Keras: hvd.predict, {samples:,} samples", setup)
