"""Step time and memory of ``hvd.fit``, beside a port by hand and Keras' own ``DataParallel``.

    KERAS_BACKEND=torch hpc-dl launch -n 2 benchmarks/keras_fit.py

The variants take turns in one process. A step time is the median, over the rounds, of the slowest
rank's mean. ``DataParallel`` exists for torch and JAX, and gets arrays that are divided already.
The pause is the longest time from the end of the last epoch until ``fit`` returns.
"""

import argparse
import contextlib
import os
import statistics
import time
from collections.abc import Callable
from typing import Any

os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")

import keras
import numpy as np
import psutil

import hpc_dl.keras as hvd

BATCH = 32
WARM_UP_STEPS = 3
BACKEND = keras.config.backend()


def convolutional() -> list[Any]:
    """Return the layers of Keras' MNIST example."""
    layers = keras.layers
    return [
        *(layers.Conv2D(32, 3, activation="relu"), layers.MaxPooling2D()),
        *(layers.Conv2D(64, 3, activation="relu"), layers.MaxPooling2D()),
        *(layers.Flatten(), layers.Dense(10)),
    ]


def dense(width: int, depth: int) -> list[Any]:
    """Return the layers of a multilayer perceptron."""
    hidden = [keras.layers.Dense(width, "relu") for _ in range(depth)]
    return [keras.layers.Flatten(), *hidden, keras.layers.Dense(10)]


#: The layers of each model, and the steps of a turn.
MODELS: dict[str, tuple[Callable[[], list[Any]], int]] = {
    "3 M parameters": (lambda: dense(1024, 3), 40),
    "MNIST convnet": (convolutional, 60),
    "one small layer": (lambda: dense(16, 1), 300),
}


class Observer(keras.callbacks.Callback):
    """Records when each step and the last epoch end, and the memory at the end."""

    def on_train_begin(self, logs: Any = None) -> None:
        self.ends: list[float] = []

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        self.ends.append(time.perf_counter())
        if batch == 2:
            self.memory = psutil.Process().memory_info().rss

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        self.epoch_end = time.perf_counter()


def own(array: Any) -> Any:
    """Return this rank's rows, as a view."""
    return array[hvd.rank() :: hvd.size()]


def with_fit(model: Any, x: Any, y: Any, observer: Observer) -> None:
    """Train with ``hvd.fit``."""
    hvd.fit(model, x, y, BATCH, verbose=0, callbacks=[observer])


def by_hand(model: Any, x: Any, y: Any, observer: Observer) -> None:
    """Train in Horovod's form."""
    if not hasattr(model.optimizer, "distribution"):
        hvd.DistributedOptimizer(model.optimizer)
    callbacks = [
        hvd.callbacks.BroadcastGlobalVariablesCallback(0),
        hvd.callbacks.MetricAverageCallback(),
        observer,
    ]
    model.fit(own(x), own(y), BATCH, verbose=0, callbacks=callbacks)


def with_keras(model: Any, x: Any, y: Any, observer: Observer) -> None:
    """Train with plain Keras, under whatever distribution is active."""
    model.fit(own(x), own(y), BATCH, verbose=0, callbacks=[observer])


def build(layers: list[Any]) -> Any:
    """Return a compiled classifier."""
    model = keras.Sequential([keras.Input((28, 28, 1)), *layers])
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.SGD(0.01), loss)
    return model


def images(count: int) -> tuple[Any, Any]:
    """Return random images and labels, the same on all ranks."""
    generator = np.random.default_rng(0)
    return generator.random((count, 28, 28, 1), np.float32), generator.integers(10, size=count)


def measure(variants: dict[str, Any], name: str, rounds: int, pauses: dict[str, float]) -> Any:
    """Return the ms/step of each variant for one model, and note the pauses."""
    make_layers, steps = MODELS[name]
    x, y = images((WARM_UP_STEPS + steps) * BATCH * hvd.size())
    models = {}
    for variant, (_, scope) in variants.items():
        keras.utils.set_random_seed(0)
        with scope():
            models[variant] = build(make_layers())
    times: dict[str, list[float]] = {variant: [] for variant in variants}
    for _ in range(1 + rounds):  # The first round traces the graphs.
        for variant, (train, scope) in variants.items():
            observer = Observer()
            with scope():
                train(models[variant], x, y, observer)
            pauses[variant] = max(pauses.get(variant, 0), time.perf_counter() - observer.epoch_end)
            seconds = (observer.ends[-1] - observer.ends[WARM_UP_STEPS - 1]) / steps
            times[variant].append(1e3 * max(hvd.allgather_object(seconds)))
    return [statistics.median(found[1:]) for found in times.values()]


def extra_memory(train: Any, count: int) -> str:
    """Describe how much a rank's memory grows during training on ``count`` images."""
    model = build(dense(16, 1))
    train(model, *images(4 * BATCH * hvd.size()), Observer())
    x, y = images(count)
    observer = Observer()
    before = psutil.Process().memory_info().rss
    train(model, x, y, observer)
    return f"{(observer.memory - before) / 1e6:.0f} MB for {x.nbytes / 1e6:.0f} MB"


def show(text: str) -> None:
    """Print on rank 0."""
    if hvd.rank() == 0:
        print(text, flush=True)


def main() -> None:
    """Print the step times, the pauses and the memory."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5, help="timed turns of each variant")
    options = parser.parse_args()
    hvd.init()
    variants: dict[str, Any] = {
        "hvd.fit": (with_fit, contextlib.nullcontext),
        "by hand": (by_hand, contextlib.nullcontext),
    }
    if BACKEND == "tensorflow":
        variants["no reduction"] = with_keras, contextlib.nullcontext
    else:
        if BACKEND == "torch":  # On JAX, hvd.init() has connected the runtimes.
            keras.distribution.initialize()
        distribution = keras.distribution.DataParallel(auto_shard_dataset=False)
        variants["DataParallel"] = with_keras, distribution.scope
    show(f"| ms/step on {BACKEND} | {' | '.join(variants)} |")
    show("|---" + "|---:" * len(variants) + "|")
    pauses: dict[str, float] = {}
    for name in MODELS:
        figures = measure(variants, name, options.rounds, pauses)
        show(f"| {name} | {' | '.join(f'{x:.2f}' for x in figures)} |")
    show(f"| longest pause, ms | {' | '.join(f'{1e3 * x:.0f}' for x in pauses.values())} |")
    for variant in ("hvd.fit", "by hand"):
        growth = [extra_memory(variants[variant][0], count) for count in (8_000, 80_000)]
        show(f"extra memory, {variant}: {', '.join(growth)}")


if __name__ == "__main__":
    main()
