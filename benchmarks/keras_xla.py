"""Step time of ``model.fit`` with XLA, without it and on JAX, beside plain Keras and its peers.

    python benchmarks/keras_xla.py [--rate 1gbit] [--rate 100mbit] [--unbound]

Two ranks have one core each, unless ``--unbound`` leaves them as `hpc-dl launch` starts them. The
variants of a backend take turns in one job, and "plain" is Keras on each rank by itself. Each time
is the median, over the rounds, of the slower rank's mean step time; ratios are paired by round.

With ``--rate`` (as root), the transformer also trains on two hosts with such a link, where
reduction overlaps with backward only without XLA. Needs tf_keras and `hpc-dl horovod build`.
"""

import argparse
import contextlib
import inspect
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from printing import Results, show

from hpc_dl.launch.driver.request import Request, launch

sys.path.append(str(Path(__file__).parents[1] / "tests" / "support"))
from network_hosts import Hosts

BATCH, TOKENS, WARM_UP_STEPS, STEPS, ROUNDS = 8, 16, 2, 8, 9
ALLREDUCE = "one all-reduce"
#: Takes some steps, and returns the milliseconds of one.
Turn = Callable[[], float]
#: The ms/step in each round, by column and variant.
Times = dict[str, dict[str, list[float]]]


def transformer(keras: Any, width: int = 64) -> tuple[Any, Any]:
    """Return a classifier of four blocks, and a batch for it."""
    layers = keras.layers
    inputs = keras.Input((TOKENS,), dtype="int32")
    x = layers.Embedding(1000, width)(inputs)
    for _ in range(4):
        normed = layers.LayerNormalization()(x)
        x = x + layers.MultiHeadAttention(4, width // 4)(normed, normed)
        hidden = layers.Dense(4 * width, "gelu")(layers.LayerNormalization()(x))
        x = x + layers.Dense(width)(hidden)
    outputs = layers.Dense(10, "softmax")(layers.GlobalAveragePooling1D()(x))
    return keras.Model(inputs, outputs), np.random.randint(1000, size=(BATCH, TOKENS), dtype="i4")


def cnn(keras: Any) -> tuple[Any, Any]:
    """Return a classifier of three convolutions, and a batch for it."""
    layers = keras.layers
    x = inputs = keras.Input((32, 32, 3))
    for channels in (16, 32, 64):
        x = layers.BatchNormalization()(layers.Conv2D(channels, 3, padding="same")(x))
        x = layers.MaxPooling2D()(layers.ReLU()(x))
    outputs = layers.Dense(10, "softmax")(layers.Dense(128, "relu")(layers.Flatten()(x)))
    return keras.Model(inputs, outputs), np.random.rand(BATCH, 32, 32, 3).astype("f4")


MODELS: dict[str, Callable[[Any], tuple[Any, Any]]] = {
    "transformer": transformer,
    "CNN": cnn,
    # Only gradients of more than 8 MB are reduced during backward.
    "wide transformer": lambda keras: transformer(keras, 384),
}


def training(
    keras: Any,
    name: str,
    jit_compile: bool,
    wrap: Callable[[Any], Any] | None = None,
    strategy: Any = None,
    running: Callable[[], Any] = contextlib.nullcontext,
) -> Turn:
    """Return the turn of a new model, whose optimizer is distributed by ``wrap`` or a strategy."""
    import hpc_dl.keras as hvd

    keras.utils.set_random_seed(0)
    with running(), contextlib.nullcontext() if strategy is None else strategy.scope():
        model, x = MODELS[name](keras)
        optimizer = keras.optimizers.Adam(1e-4)
        loss = "sparse_categorical_crossentropy"
        model.compile(wrap(optimizer) if wrap else optimizer, loss, jit_compile=jit_compile)
    if wrap is None and strategy is None:  # Keras' own function, without our patches.
        inspect.unwrap(type(model).make_train_function)(model)
    batch = (np.roll(x, hvd.rank(), 0), np.arange(BATCH, dtype="i4"))
    data: Any = (batch for _ in iter(int, 1))
    if "tensorflow" in sys.modules:
        tf = sys.modules["tensorflow"]
        untuned = tf.data.Options()
        untuned.autotune.enabled = False  # On one core, its thread can delay the end of `fit`.
        data = dataset = tf.data.Dataset.from_tensors(batch).repeat().with_options(untuned)
        if strategy is not None:
            data = strategy.distribute_datasets_from_function(lambda context: dataset)

    def turn() -> float:
        ends: list[float] = []
        timer = keras.callbacks.LambdaCallback(
            on_batch_end=lambda batch, logs: ends.append(time.perf_counter())
        )
        with running():
            steps = WARM_UP_STEPS + STEPS
            model.fit(data, steps_per_epoch=steps, shuffle=False, callbacks=[timer], verbose=0)
        return 1e3 * float(np.diff(ends[WARM_UP_STEPS - 1 :]).mean())

    return turn


def reducing(keras: Any, name: str) -> Turn:
    """Return the turn of a bare all-reduce of as many numbers as the model has gradients."""
    from hpc_dl.comm import Op
    from hpc_dl.world import current

    size = sum(int(np.prod(w.shape)) for w in MODELS[name](keras)[0].trainable_weights)
    comm, array = current().comm, np.zeros(size, "f4")

    def turn() -> float:
        comm.allreduce(array, Op.SUM)
        begin = time.perf_counter()
        for _ in range(STEPS):
            comm.allreduce(array, Op.SUM)
        return 1e3 * (time.perf_counter() - begin) / STEPS

    return turn


def variants(name: str, job: str, strategy: Any) -> dict[str, Turn]:
    """Return the turns of a model in one kind of job."""
    import keras

    import hpc_dl.keras as hvd

    ours = hvd.DistributedOptimizer
    if job == "jax":
        return {
            "JAX, plain": training(keras, name, True),
            "JAX, hpc_dl": training(keras, name, True, ours),
        }
    found = {
        ALLREDUCE: reducing(keras, name),
        "XLA, plain": training(keras, name, True),
        "XLA, hpc_dl": training(keras, name, True, ours),
        "no XLA, plain": training(keras, name, False),
        "no XLA, hpc_dl": training(keras, name, False, ours),
    }
    if job == "peers":
        import tf_keras
        from keras_step_time import horovod, horovod_running

        found |= {
            "Keras 2, XLA, hpc_dl": training(tf_keras, name, True, ours),
            "Keras 2, Horovod": training(
                tf_keras, name, False, horovod.DistributedOptimizer, running=horovod_running
            ),
            "Keras 2, MultiWorkerMirroredStrategy": training(tf_keras, name, False, None, strategy),
        }
    return found


def rank_main(options: argparse.Namespace) -> None:
    """Measure on this rank; rank 0 writes the results."""
    strategy, cores = None, sorted(os.sched_getaffinity(0))
    if not options.unbound:  # Before the frameworks count the cores for their thread pools.
        os.sched_setaffinity(0, {cores[int(os.environ["RANK"]) % len(cores)]})
    if options.job == "peers":
        from keras_step_time import multi_worker_strategy
    import hpc_dl.keras as hvd

    hvd.init("mpi")
    if options.job == "peers":
        strategy = multi_worker_strategy()
    found = {}
    for name in options.model:
        turns = variants(name, options.job, strategy)
        times: dict[str, list[float]] = {variant: [] for variant in turns}
        for _ in range(1 + ROUNDS):  # The first round compiles.
            for variant, turn in turns.items():
                times[variant].append(max(hvd.allgather_object(turn())))
        found[name] = {variant: taken[1:] for variant, taken in times.items()}
    if hvd.rank() == 0:
        options.out.write_text(json.dumps(found))


def measure(job: str, models: list[str], unbound: bool, hosts: Hosts | None = None) -> Times:
    """Run a job, and return the ms/step of each model and variant."""
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "results.json")
        arguments = [f"--job={job}", f"--out={out}", *(f"--model={name}" for name in models)]
        request = Request(
            script=__file__,
            arguments=[*arguments, "--unbound"] if unbound else arguments,
            ranks=2,
            mpirun_options=hosts.mpirun_options(1) if hosts else [],
            timeout=1800,
            environment={
                "KERAS_BACKEND": "jax" if job == "jax" else "tensorflow",
                "TF_CPP_MIN_LOG_LEVEL": "3",
                "TF_NUM_INTEROP_THREADS": "3",  # Two of them may wait.
            },
        )
        if code := launch(request, sys.stdout.buffer, sys.stderr.buffer).code:
            sys.exit(code)
        results: Times = json.loads(out.read_text())
        return results


def ratio(times: dict[str, list[float]], ours: str, baseline: list[str]) -> str:
    """Format the median and the quartiles of a variant's ratio to the sum of others."""
    ratios = np.divide(times[ours], np.sum([times[name] for name in baseline], axis=0))
    return "{:.2f} ({:.2f}-{:.2f})".format(*np.percentile(ratios, [50, 25, 75]))


def report(title: str, columns: Times) -> None:
    """Print step times, and their ratios to the plain step."""
    names = list(next(iter(columns.values())))
    rows = [
        [name, *(f"{statistics.median(times[name]):.1f}" for times in columns.values())]
        for name in names
    ]
    for label, ours, baseline in (
        ("XLA: hpc_dl / (plain + all-reduce)", "XLA, hpc_dl", ["XLA, plain", ALLREDUCE]),
        ("JAX: hpc_dl / plain", "JAX, hpc_dl", ["JAX, plain"]),
    ):
        if ours in names:
            rows.append([label, *(ratio(times, ours, baseline) for times in columns.values())])
    show(Results(title, ("", *columns), rows))


def main() -> None:
    """Launch the jobs, and print what they measured."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", choices=MODELS, action="append", help="default: the small ones")
    parser.add_argument("--rate", action="append", default=[], help="a link rate, such as 1gbit")
    parser.add_argument("--job", choices=["peers", "tensorflow", "jax"], help="run only this job")
    parser.add_argument("--unbound", action="store_true", help="do not bind ranks to one core")
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.out:
        rank_main(options)
        return
    models = options.model or ["transformer", "CNN"]
    kinds = [options.job] if options.job else ["peers", "jax"]
    jobs = [measure(job, models, options.unbound) for job in kinds]
    columns = {name: {k: v for job in jobs for k, v in job[name].items()} for name in models}
    report("ms/step on one host" + (", unbound" if options.unbound else ""), columns)
    if options.rate:
        name, columns = "wide transformer", {}
        with Hosts(2) as hosts:
            for rate in options.rate:
                hosts.shape(rate)
                columns[rate] = measure("tensorflow", [name], options.unbound, hosts)[name]
        report(f"ms/step of the {name} on two hosts", columns)


if __name__ == "__main__":
    main()
