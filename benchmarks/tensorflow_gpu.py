"""Count what TensorFlow's steps do on two mock GPUs, and print the results as Markdown.

    make mock-tensorflow-horovod
    tests/support/mock_gpus/tensorflow_gpu/run.sh .venv-cuda/bin/python benchmarks/tensorflow_gpu.py

It launches one job for each communicator. Nothing is timed, but the overlap needs an idle machine:
the mock sums on the CPU, and Horovod fuses the all-reduces that have queued up meanwhile.
"""

import ctypes
import functools
import importlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest import mock

COMMUNICATORS = {"mpi": "MPI", "torch": "torch's NCCL", "horovod": "Horovod's NCCL"}
HOROVOD = Path(sys.prefix, "lib/horovod-tensorflow/site-packages")
COUNTERS = ("bytes to host", "copies to host", "synchronizations", "ncclAllReduce bytes")
#: The model that shows the overlap. Each of its layers fills a chunk.
LAYERS = 6
WIDTH = 2600


def count(name):
    """Read one of the mock's counters."""
    read = ctypes.CDLL(None).mockCount
    read.restype = ctypes.c_long
    return read(name.encode())


def keras_step(**options):
    """Return the counts of a step of the default ``fit``, with 532 KB of gradients."""
    import keras
    import numpy as np
    from tensorflow.python.ops.script_ops import FuncRegistry

    import hpc_dl.keras as hvd

    seen = []

    class Count(keras.callbacks.Callback):
        def on_train_batch_begin(self, batch, logs=None):
            seen.append({name: count(name) for name in COUNTERS} | {"Python": calls.call_count})

    hidden = [keras.layers.Dense(256, "tanh") for _ in range(3)]
    model = keras.Sequential([keras.Input((4,)), *hidden, keras.layers.Dense(1)])
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.001, 0.9), **options), "mse")
    x = np.random.default_rng(hvd.rank()).random((32, 4), "float32")
    callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(0), Count()]
    call = FuncRegistry.__call__
    with mock.patch.object(FuncRegistry, "__call__", autospec=True, side_effect=call) as calls:
        model.fit(x, x.mean(1), 4, verbose=0, callbacks=callbacks)
    return {name: seen[-1][name] - seen[-2][name] for name in seen[-1]}


def early_allreduces(library):
    """Return how many layers start their all-reduce before backward ends; a median of 5 steps."""
    import tensorflow as tf

    from hpc_dl.tensorflow import barrier

    hvd = importlib.import_module(f"{library}.tensorflow")
    # The replica guard copies the weights in the first steps.
    options = {"guard": False} if library == "hpc_dl" else {}
    weights = [tf.Variable(tf.zeros([WIDTH, WIDTH])) for _ in range(LAYERS)]

    @tf.function(autograph=False)
    def step(x):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(functools.reduce(lambda x, w: tf.tanh(x @ w), weights, x))
        return hvd.DistributedGradientTape(tape, **options).gradient(loss, weights)

    step(tf.ones([1, WIDTH]))
    early = []
    # Each matrix product occupies the GPU, so that the host runs ahead as with a large model.
    with mock.patch.dict(os.environ, MOCK_TF_MATMUL_MS="250"):
        for _ in range(5):
            barrier()
            first = count("products") + 1
            step(tf.ones([1, WIDTH]))
            products = range(first, count("products"))
            early.append(sum(count(f"elements reduced after product {n}") for n in products))
    return f"{statistics.median(early) / WIDTH**2:.0f} of {LAYERS}"


def measure(comm, file):
    """Count on one rank, and write a column of the table."""
    import tensorflow as tf

    import hpc_dl.tensorflow as hvd

    hvd.init(comm)
    plain = keras_step()
    column = {
        "Bytes to the host": plain["bytes to host"],
        "Copies to the host": plain["copies to host"],
        "Synchronizations": plain["synchronizations"],
        "Calls into Python": plain["Python"],
    }
    for name in ("fp16", "bf16"):
        counts = keras_step(compression=name)
        column[f"`{name}`: bytes to the host"] = counts["bytes to host"]
        column[f"`{name}`: bytes over NCCL"] = counts["ncclAllReduce bytes"]
    column["`int8`: bytes to the host"] = keras_step(compression="int8")["bytes to host"]
    local = keras_step(strategy="local_sgd:every=100")
    column["A local step of `local_sgd`: bytes to the host"] = local["bytes to host"]

    move = tf.function(lambda x: (hvd.allgather(x), hvd.alltoall(x), hvd.broadcast(x, 0)))
    before = count("bytes to host")
    move(tf.random.normal([2, 25_000]))
    copied = count("bytes to host") - before
    column["All-gather, all-to-all and broadcast of 200 KB: bytes to the host"] = copied
    if comm != "mpi":
        column["All-reduces that start during backward, without XLA"] = early_allreduces("hpc_dl")
    if comm == "horovod":
        column["The same with `horovod.tensorflow`"] = early_allreduces("horovod")
    if hvd.rank() == 0:
        Path(file).write_text(json.dumps(column))


def main():
    """Launch the jobs, and print their table."""
    if "MOCK_GPU_SOCKETS" not in os.environ or not HOROVOD.exists():
        sys.exit(__doc__)
    path = f"{HOROVOD}{os.pathsep}{os.environ.get('PYTHONPATH', '')}"
    environ = os.environ | {"PYTHONPATH": path, "KERAS_BACKEND": "tensorflow"}
    launch = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "2", "--max-restarts=0", __file__]
    columns = []
    with tempfile.TemporaryDirectory() as folder:
        for comm in COMMUNICATORS:
            file = Path(folder, f"{comm}.json")
            command = [*launch, comm, file]
            subprocess.run(command, cwd=folder, env=environ, stdout=2, timeout=900, check=True)
            columns.append(json.loads(file.read_text()))
    print(f"| A Keras step with 532 KB of gradients | {' | '.join(COMMUNICATORS.values())} |")
    print("|---|---|---|---|")
    for row in columns[-1]:
        cells = (column.get(row, "") for column in columns)
        print(f"| {row} | {' | '.join(c if isinstance(c, str) else f'{c:,}' for c in cells)} |")


if __name__ == "__main__":
    if len(sys.argv) == 3:
        measure(*sys.argv[1:])
    else:
        main()
