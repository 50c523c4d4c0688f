"""Step time of ``model.fit`` under Keras 2, beside Horovod and MultiWorkerMirroredStrategy.

    hpc-dl launch -n 2 benchmarks/keras_step_time.py

The variants take turns in one process, so that they see the same machine. Horovod is shut down
during the turns of the others, because its background thread polls. Each figure is the median, over
the rounds, of the slowest rank's mean step time. Needs tf_keras and `hpc-dl horovod build`.
"""

import argparse
import contextlib
import os
import socket
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

os.environ["TF_USE_LEGACY_KERAS"] = "1"
os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")

import horovod.tensorflow.keras as horovod
import numpy as np
import tensorflow as tf
import tf_keras as keras

import hpc_dl.keras as hvd

#: The width, the number of layers, and the steps of a turn.
MODELS = {"17 M parameters": (2048, 4, 5), "100 small layers": (64, 100, 20)}
BATCH = 32
WARM_UP_STEPS = 2


class Variant(NamedTuple):
    """A way to reduce gradients."""

    wrap: Callable[[Any], Any] = lambda optimizer: optimizer
    callbacks: Callable[[], list[Any]] = list
    scope: Callable[[], Any] = contextlib.nullcontext
    """The context in which the model is created."""
    running: Callable[[], Any] = contextlib.nullcontext
    """The context in which it is used."""


class StepTimer(keras.callbacks.Callback):
    """Records when each step ends."""

    def on_train_begin(self, logs: Any = None) -> None:
        self.ends: list[float] = []

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        self.ends.append(time.perf_counter())

    def milliseconds(self) -> float:
        return 1e3 * float(np.diff(self.ends[WARM_UP_STEPS - 1 :]).mean())


@contextlib.contextmanager
def horovod_running() -> Iterator[None]:
    """Start Horovod on the MPI that mpi4py has initialized, and stop it afterwards."""
    horovod.init()
    yield
    horovod.shutdown()


def multi_worker_strategy() -> Any:
    """Create the strategy for the ranks of this job. This must precede any TensorFlow operation."""
    with socket.socket() as probe:
        probe.bind(("", 0))
        host = "localhost" if hvd.local_size() == hvd.size() else socket.gethostname()
        workers = hvd.allgather_object(f"{host}:{probe.getsockname()[1]}")
    resolver = tf.distribute.cluster_resolver.SimpleClusterResolver(
        tf.train.ClusterSpec({"worker": workers}),
        task_type="worker",
        task_id=hvd.rank(),
        rpc_layer="grpc",
    )
    return tf.distribute.MultiWorkerMirroredStrategy(resolver)


def build(variant: Variant, width: int, layers: int) -> Any:
    """Return a compiled model, whose weights are the same on all ranks."""
    keras.utils.set_random_seed(0)
    with variant.running(), variant.scope():
        dense = [keras.layers.Dense(width, "tanh") for _ in range(layers)]
        model = keras.Sequential([keras.Input((width,)), *dense])
        model.compile(variant.wrap(keras.optimizers.SGD(0.01)), "mse")
    return model


def batches(width: int, strategy: Any) -> Any:
    """Return this rank's endless data, for a model of ``strategy`` if that is not None."""
    x = np.random.default_rng(hvd.rank()).normal(size=(BATCH, width)).astype("float32")
    dataset = tf.data.Dataset.from_tensors((x, x)).repeat()
    if strategy is None:
        return dataset
    return strategy.distribute_datasets_from_function(lambda context: dataset)


def measure(variants: dict[str, Variant], strategy: Any, size: str, rounds: int) -> list[float]:
    """Return the ms/step of each variant, and check that the ranks have trained one model."""
    width, layers, steps = MODELS[size]
    models = {name: build(variant, width, layers) for name, variant in variants.items()}
    callbacks = {name: variant.callbacks() for name, variant in variants.items()}
    data = {
        name: batches(width, strategy if model.distribute_strategy is strategy else None)
        for name, model in models.items()
    }
    times: dict[str, list[float]] = {name: [] for name in variants}
    for _ in range(1 + rounds):  # The first round traces the graphs.
        for name, model in models.items():
            timer = StepTimer()
            with variants[name].running():
                model.fit(
                    data[name],
                    steps_per_epoch=WARM_UP_STEPS + steps,
                    callbacks=[*callbacks[name], timer],
                    verbose=0,
                )
            times[name].append(max(hvd.allgather_object(timer.milliseconds())))
    for name, model in list(models.items())[1:]:
        kernels = hvd.allgather_object(model.weights[0].numpy()[0])
        if not all(np.allclose(kernel, kernels[0], 0, 1e-7) for kernel in kernels):
            sys.exit(f"{name} has left the ranks with different weights")
    return [statistics.median(found[1:]) for found in times.values()]


def main() -> None:
    """Print a table of step times."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3, help="timed turns of each variant")
    parser.add_argument("--model", choices=MODELS, action="append", help="default: both")
    options = parser.parse_args()
    if horovod.DistributedOptimizer is hvd.DistributedOptimizer:
        parser.error("this benchmark needs the real Horovod; remove --as-horovod")
    hvd.init("mpi")
    strategy = multi_worker_strategy()
    variants = {
        "no reduction": Variant(),
        "hpc_dl": Variant(
            hvd.DistributedOptimizer, lambda: [hvd.callbacks.BroadcastGlobalVariablesCallback(0)]
        ),
        # Horovod's broadcast callback takes long to trace, and does nothing after the first step.
        "Horovod": Variant(horovod.DistributedOptimizer, running=horovod_running),
        "MultiWorkerMirroredStrategy": Variant(scope=strategy.scope),
    }
    if hvd.rank() == 0:
        print(f"| ms/step on {hvd.size()} ranks | {' | '.join(variants)} |")
        print("|---" + "|---:" * len(variants) + "|")
    for size in options.model or MODELS:
        figures = measure(variants, strategy, size, options.rounds)
        if hvd.rank() == 0:
            print(f"| {size} | {' | '.join(f'{x:.1f}' for x in figures)} |", flush=True)


if __name__ == "__main__":
    main()
