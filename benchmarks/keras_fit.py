"""Step time of ``hvd.fit``, beside ``MultiWorkerMirroredStrategy`` and Keras' ``DataParallel``.

    KERAS_BACKEND=torch hpc-dl launch -n 2 benchmarks/keras_fit.py [--short]

The variants take turns in one process, with the same global batch. A step time is the median, over
the rounds, of the slowest rank's mean. The peers get data that is divided already. On TensorFlow,
the peer is ``MultiWorkerMirroredStrategy`` under Keras 2, because the ``fit`` of Keras 3 fails
under it. Elsewhere it is ``DataParallel``, which cannot synchronize batch norm on torch.

The second table compares a pipeline that rank 0 deals out with one that a function has divided.
"""

import argparse
import contextlib
import itertools
import os
import socket
import statistics
import time
from collections.abc import Callable
from typing import Any, NamedTuple

os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")

import keras
import numpy as np

import hpc_dl.keras as hvd

#: The rows of one rank in a step.
BATCH = 32
WARM_UP_STEPS = 4
BACKEND = keras.config.backend()


class Case(NamedTuple):
    """A model and its data."""

    layers: Callable[[Any], list[Any]]
    steps: int
    is_pipeline: bool = False
    channels: int = 1


class Variant(NamedTuple):
    """A way to train."""

    train: Callable[..., None]
    package: Any = keras
    scope: Callable[[], Any] = contextlib.nullcontext


def convolutional(layers: Any, normalizes: bool = False) -> list[Any]:
    """Return the layers of Keras' MNIST example."""
    found = []
    for filters in (32, 64):
        found.append(layers.Conv2D(filters, 3, activation="relu"))
        if normalizes:
            # Only TensorFlow's strategy needs the option; hvd.fit and JAX synchronize anyway.
            found.append(layers.BatchNormalization(synchronized=BACKEND == "tensorflow"))
        found.append(layers.MaxPooling2D())
    return [*found, layers.Flatten(), layers.Dense(10)]


def first_channel(layers: Any) -> list[Any]:
    """Return the same network for images of any depth, so that only the bytes of a batch differ."""
    return [layers.Lambda(lambda x: x[..., :1]), *convolutional(layers)]


def dense(layers: Any, width: int, depth: int) -> list[Any]:
    """Return the layers of a multilayer perceptron."""
    hidden = [layers.Dense(width, "relu") for _ in range(depth)]
    return [layers.Flatten(), *hidden, layers.Dense(10)]


CASES = {
    "convnet, arrays": Case(convolutional, 30),
    "convnet, pipeline": Case(convolutional, 30, is_pipeline=True),
    "convnet with batch norm, arrays": Case(lambda x: convolutional(x, normalizes=True), 20),
}
FURTHER_CASES = {
    "3 M parameters, arrays": Case(lambda x: dense(x, 1024, 3), 20),
    "one small layer, arrays": Case(lambda x: dense(x, 16, 1), 300),
    "one small layer, pipeline": Case(lambda x: dense(x, 16, 1), 300, is_pipeline=True),
}


def timer(package: Any, marks: list[float]) -> Any:
    """Return a callback that notes the time of each step."""

    def note(batch: int, logs: Any = None) -> None:
        marks.append(time.perf_counter())

    # Reading the logs of a batch makes JAX wait for its step, and the other backends combine them.
    event = "on_train_batch_end" if BACKEND == "jax" else "on_train_batch_begin"
    callback = package.callbacks.Callback()
    setattr(callback, event, note)
    return callback


def pipeline(x: Any, y: Any, rows: int) -> Any:
    """Return batches that cost almost nothing to read, so that only their division counts."""
    import tensorflow as tf

    return tf.data.Dataset.from_tensors((x[:rows], y[:rows])).repeat(len(x) // rows).prefetch(2)


def own(array: Any) -> Any:
    """Return this rank's rows, as a view."""
    return array[hvd.rank() :: hvd.size()]


def with_fit(model: Any, x: Any, y: Any, case: Case, **options: Any) -> None:
    """Train with ``hvd.fit``, on the data of one process."""
    rows = BATCH * hvd.size()
    data = (pipeline(x, y, rows),) if case.is_pipeline else (x, y, rows)
    hvd.fit(model, *data, **options)


def with_function(model: Any, x: Any, y: Any, case: Case, **options: Any) -> None:
    """Train with ``hvd.fit``, on a pipeline for each rank."""
    hvd.fit(model, lambda rank, size: pipeline(own(x), own(y), BATCH), **options)


def with_data_parallel(model: Any, x: Any, y: Any, case: Case, **options: Any) -> None:
    """Train with plain Keras, under its distribution."""
    data = (pipeline(own(x), own(y), BATCH),) if case.is_pipeline else (own(x), own(y), BATCH)
    model.fit(*data, **options)


def with_strategy(model: Any, x: Any, y: Any, case: Case, **options: Any) -> None:
    """Train with plain Keras 2, under the model's strategy."""
    if not case.is_pipeline:
        model.fit(x, y, BATCH * hvd.size(), **options)
        return
    divide = model.distribute_strategy.distribute_datasets_from_function
    data = divide(lambda context: pipeline(own(x), own(y), BATCH))
    model.fit(data, steps_per_epoch=WARM_UP_STEPS + case.steps, **options)


def multi_worker_strategy() -> Any:
    """Create the strategy for the ranks of this job. This must precede any TensorFlow operation."""
    import tensorflow as tf

    host = "localhost" if hvd.local_size() == hvd.size() else socket.gethostname()
    with socket.socket() as probe:
        probe.bind(("", 0))
        workers = hvd.allgather_object(f"{host}:{probe.getsockname()[1]}")
    cluster = tf.train.ClusterSpec({"worker": workers})
    resolver = tf.distribute.cluster_resolver.SimpleClusterResolver(
        cluster, task_type="worker", task_id=hvd.rank(), rpc_layer="grpc"
    )
    return tf.distribute.MultiWorkerMirroredStrategy(resolver)


def build(variant: Variant, case: Case) -> Any:
    """Return a compiled classifier."""
    package = variant.package
    package.utils.set_random_seed(0)
    with variant.scope():
        images = package.Input((28, 28, case.channels))
        model = package.Sequential([images, *case.layers(package.layers)])
        loss = package.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(package.optimizers.SGD(0.01), loss)
    return model


def measure(variants: dict[str, Variant], case: Case, rounds: int) -> list[float]:
    """Return the ms/step of each variant."""
    generator = np.random.default_rng(0)
    count = (WARM_UP_STEPS + case.steps) * BATCH * hvd.size()
    x = generator.random((count, 28, 28, case.channels), np.float32)
    y = generator.integers(10, size=count)
    models = {name: build(variant, case) for name, variant in variants.items()}
    times: dict[str, list[float]] = {name: [] for name in variants}
    for _, (name, variant) in itertools.product(range(rounds), variants.items()):
        marks: list[float] = []
        options = {"callbacks": [timer(variant.package, marks)], "shuffle": False, "verbose": 0}
        with variant.scope():
            variant.train(models[name], x, y, case, **options)
        seconds = (marks[-1] - marks[WARM_UP_STEPS - 1]) / case.steps  # The first steps trace.
        times[name].append(1e3 * max(hvd.allgather_object(seconds)))
    return [statistics.median(found) for found in times.values()]


def table(variants: dict[str, Variant], cases: dict[str, Case], rounds: int) -> None:
    """Print the step times, and the speed of the first variant relative to the last."""
    show(f"\n| ms/step on {BACKEND} | {' | '.join(variants)} | relative speed |")
    show("|---" + "|---:" * (len(variants) + 1) + "|")
    for name, case in cases.items():
        figures = measure(variants, case, rounds)
        cells = [f"{x:.2f}" for x in (*figures, figures[-1] / figures[0])]
        show(f"| {name} | {' | '.join(cells)} |")


def show(text: str) -> None:
    """Print on rank 0."""
    if hvd.rank() == 0:
        print(text, flush=True)


def main() -> None:
    """Print both tables."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3, help="turns of each variant")
    parser.add_argument("--short", action="store_true", help="measure only the convnet")
    options = parser.parse_args()
    hvd.init()
    variants = {"hvd.fit": Variant(with_fit)}
    if BACKEND == "tensorflow":
        import tf_keras

        scope = multi_worker_strategy().scope
        if not options.short:
            variants["hvd.fit, Keras 2"] = Variant(with_fit, tf_keras)
        variants["MultiWorkerMirroredStrategy"] = Variant(with_strategy, tf_keras, scope)
    else:
        if BACKEND == "torch":  # On JAX, hvd.init() has connected the runtimes.
            keras.distribution.initialize()
        scope = keras.distribution.DataParallel(auto_shard_dataset=False).scope
        variants["DataParallel"] = Variant(with_data_parallel, keras, scope)
    table(variants, CASES if options.short else CASES | FURTHER_CASES, options.rounds)

    sizes = {
        f"{BATCH * hvd.size() * 28 * 28 * 4 * channels / 1e6:.1f} MB per batch": Case(
            first_channel, 30, is_pipeline=True, channels=channels
        )
        for channels in (1, 10)
    }
    forms = {"dealt by rank 0": Variant(with_fit), "a function": Variant(with_function)}
    table(forms, sizes, options.rounds)


if __name__ == "__main__":
    main()
