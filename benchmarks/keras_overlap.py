"""Benchmark the overlap of communication and backward in Keras and weighted all-reduce.

    python benchmarks/keras_overlap.py [--framework tensorflow] [--rate 1gbit] [--compute]

Two hosts are network namespaces of this machine (as root; network_hosts.py), with one rank
and one core each. The model has 16 layers of 1024 x 1024, 17 million parameters. Each layer
sleeps for 10 ms in forward and 20 ms in backward to simulate an accelerator; with ``--compute`` the
core computes 1024 samples instead. Each configuration is compared with itself with all gradients in
one chunk, which is reduced after backward. The two alternate, because a machine's speed drifts;
figures are medians.

Then each ``shard`` of Keras trains 32 such layers with Adam and a small batch in its own job, to
measure a rank's peak memory above its usage before the model is built.
"""

import argparse
import importlib
import json
import os
import re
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
from hpc_dl.sync import chunks

sys.path.append(str(Path(__file__).parents[1] / "tests" / "support"))
from network_hosts import Hosts

SIDE, LAYERS, LARGE, ROUNDS, STEPS = 1024, 16, 32, 3, 2
WEIGHTED = {"strategy": "allreduce:weighted=true"}
FRAMEWORKS = {"tensorflow": "Keras on TensorFlow", "torch": "Keras on torch", "plain": "torch"}
#: The options of the optimizer.
WAYS: dict[str, dict[str, Any]] = {
    "all-reduce": {},
    "weighted": WEIGHTED,
    "shard": {"shard": "optimizer"},
}
FORWARD, BACKWARD = 0.01, 0.02
BATCHES = {"sleep": 4, "compute": 1024, "memory": 4}
Step = Callable[[], Any]
SHARDS = ("", "optimizer", "gradients")


def pause_on_torch(x: Any) -> Any:
    """Sleep now, and again during backward."""
    if x.requires_grad:
        time.sleep(FORWARD)
        x.register_hook(lambda _: time.sleep(BACKWARD))
    return x


def pause_on_tensorflow(x: Any) -> Any:
    """Sleep in a TensorFlow graph, and again during backward."""
    import tensorflow as tf

    def pause(tensor: Any, seconds: float) -> Any:
        def sleep(array: Any) -> Any:
            time.sleep(seconds)
            return array

        passed = tf.numpy_function(sleep, [tensor], tensor.dtype, stateful=False)
        return tf.ensure_shape(passed, tensor.shape)

    return tf.custom_gradient(lambda x: (pause(x, FORWARD), lambda g: pause(g, BACKWARD)))(x)


def keras_step(options: dict[str, Any], overlaps: bool, work: str, count: int = LAYERS) -> Step:
    """Return the step function of a new Keras model with a given number of layers."""
    import keras

    import hpc_dl.keras as hvd

    keras.utils.set_random_seed(1)
    pause = pause_on_torch if keras.config.backend() == "torch" else pause_on_tensorflow
    model = keras.Sequential([keras.Input((SIDE,))])
    for _ in range(count):
        model.add(keras.layers.Dense(SIDE, "relu"))
        if work == "sleep":
            model.add(keras.layers.Lambda(pause, output_shape=(SIDE,)))
    own = keras.optimizers.Adam(1e-4) if work == "memory" else keras.optimizers.SGD(1e-4)
    model.compile(hvd.DistributedOptimizer(own, **options), "mse", jit_compile=False)
    if overlaps:
        model.optimizer.gather_during_forward(model)
    x = np.random.default_rng(hvd.rank()).normal(size=(BATCHES[work], SIDE)).astype(np.float32)
    return lambda: model.train_on_batch(x, x)


def torch_step(work: str) -> Step:
    """Return the step function of a new torch model."""
    import torch

    import hpc_dl.torch as hvd

    layers = torch.nn.ModuleList(torch.nn.Linear(SIDE, SIDE) for _ in range(LAYERS))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(layers.parameters(), 1e-4), **WEIGHTED)
    given = torch.randn(BATCHES[work], SIDE)

    def step() -> None:
        optimizer.zero_grad()
        optimizer.count_samples(len(x := given))
        for layer in layers:
            x = layer(x).relu()
            x = pause_on_torch(x) if work == "sleep" else x
        (x - given).square().mean().backward()
        optimizer.step()

    return step


def time_steps(hvd: Any, framework: str, way: str, work: str) -> list[float]:
    """Return the duration of a step without overlap, and with it."""
    sizes, steps, seconds = (1 << 40, chunks.CHUNK_BYTES), [], [list[float](), list[float]()]
    for overlaps, chunks.CHUNK_BYTES in enumerate(sizes):
        is_plain = framework == "plain"
        steps.append(torch_step(work) if is_plain else keras_step(WAYS[way], bool(overlaps), work))
        for _ in range(2):  # These steps compile the model, and are only observed.
            steps[-1]()
    for _ in range(ROUNDS):
        for chunks.CHUNK_BYTES, step, taken in zip(sizes, steps, seconds, strict=True):
            hvd.allgather_object(None)
            step()  # The timed steps each follow another step, as in training.
            begin = time.perf_counter()
            for _ in range(STEPS):
                step()
            taken.append((time.perf_counter() - begin) / STEPS)
    return [statistics.median(taken) for taken in seconds]


def memory(field: str) -> int:
    """Return one of the kernel's memory counters for this process, in bytes."""
    found = re.search(rf"{field}:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert found is not None
    return int(found[1]) << 10


def rank_main(options: argparse.Namespace) -> None:
    """Measure on this rank; rank 0 writes the results."""
    if options.framework == "tensorflow":
        import tensorflow as tf

        tf.config.threading.set_intra_op_parallelism_threads(1)
        tf.config.threading.set_inter_op_parallelism_threads(3)  # Two of them may wait.
    hvd = importlib.import_module(
        "hpc_dl.torch" if options.framework == "plain" else "hpc_dl.keras"
    )
    hvd.init("mpi")
    cores = sorted(os.sched_getaffinity(0))
    for thread in os.listdir("/proc/self/task"):
        os.sched_setaffinity(int(thread), {cores[hvd.rank() % len(cores)]})
    found: Any
    if options.shard is None:
        ways = ["weighted"] if options.framework == "plain" else WAYS
        found = {way: time_steps(hvd, options.framework, way, options.work) for way in ways}
    else:
        given = {"shard": options.shard or None}
        keras_step(given, False, "memory", 1)()  # which loads libraries
        before, step = memory("VmRSS"), keras_step(given, False, "memory", LARGE)
        step()
        Path("/proc/self/clear_refs").write_text("5")  # The first one compares the weights.
        step()
        found = max(hvd.allgather_object(memory("VmHWM") - before))
    if hvd.rank() == 0:
        options.out.write_text(json.dumps(found))


def measure(hosts: Hosts, framework: str, *arguments: str) -> Any:
    """Run this program on the hosts and return what they measured."""
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "results.json")
        request = Request(
            script=__file__,
            arguments=[f"--framework={framework}", f"--out={out}", *arguments],
            ranks=len(hosts.names),
            mpirun_options=hosts.mpirun_options(1),
            environment={
                "KERAS_BACKEND": framework,
                "OMP_NUM_THREADS": "1",
                "TF_CPP_MIN_LOG_LEVEL": "3",
                # Otherwise glibc keeps freed memory, and the result would be that of the first
                # step.
                **({"MALLOC_MMAP_THRESHOLD_": "1048576"} if "--shard" in arguments else {}),
            },
        )
        if code := launch(request, sys.stdout.buffer, sys.stderr.buffer).code:
            sys.exit(code)
        return json.loads(out.read_text())


def main() -> None:
    """Launch the jobs, and print what they measured."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--framework", choices=list(FRAMEWORKS), help="run only this framework")
    parser.add_argument("--rate", default="1gbit", help="link rate (default: %(default)s)")
    parser.add_argument("--compute", action="store_true", help="compute instead of sleeping")
    parser.add_argument("--work", help=argparse.SUPPRESS)
    parser.add_argument("--shard", help=argparse.SUPPRESS)
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.out:
        rank_main(options)
        return
    times, sizes, model = [], [], 4 * LARGE * SIDE * (SIDE + 1)
    work = "--work=compute" if options.compute else "--work=sleep"
    with Hosts(2) as hosts:
        for framework in [options.framework] if options.framework else FRAMEWORKS:
            hosts.shape(options.rate)
            for way, (after, during) in measure(hosts, framework, work).items():
                cells = f"{after * 1e3:.0f}", f"{during * 1e3:.0f}", f"{during / after:.2f}"
                times.append([f"{FRAMEWORKS[framework]}, {way}", *cells])
            hosts.shape(None)
            if framework != "plain" and not options.compute:
                found = [measure(hosts, framework, "--shard", shard) / model for shard in SHARDS]
                sizes.append([FRAMEWORKS[framework], *(f"{size:.2f}" for size in found)])
    columns = ("", "after backward", "overlapped", "ratio")
    show(Results(f"ms/step, links of {options.rate}", columns, times))
    columns = ("", *(shard or "no shard" for shard in SHARDS))
    if sizes:
        show(Results("peak memory per rank, in model sizes", columns, sizes))


if __name__ == "__main__":
    main()
