"""``--as-horovod``: unchanged Horovod scripts get this package's adapters."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from launches import TIMEOUT, Launch

from hpc_dl.cluster.launcher_env import AS_HOROVOD

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

Write = Callable[..., Path]


def run_worker(script: Path, **variables: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        [sys.executable, "-m", "hpc_dl.launch.worker", str(script)],
        env={**os.environ, "HPC_DL_RANK": "0", **variables},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )


def test_a_script_and_its_libraries_get_the_adapter(launch: Launch, write: Write) -> None:
    write("from horovod.torch.mpi_ops import allreduce", "library.py")
    outcome = launch(
        """
import importlib.util
assert importlib.util.find_spec("horovod.torch") and "torch" not in sys.modules
assert not importlib.util.find_spec("horovod.mxnet")
assert not importlib.util.find_spec("horovod.data")
import horovod, horovod.torch as hvd, hpc_dl.torch, library, torch
from horovod.common.process_sets import global_process_set
from horovod.common.util import mpi_built
from horovod.runner import run
from horovod.torch.elastic.sampler import ElasticSampler
from horovod.torch.elastic.state import TorchState
assert hvd is hpc_dl.torch is horovod.torch and hvd.__spec__.name == "hpc_dl.torch"
assert TorchState is hvd.elastic.TorchState
assert ElasticSampler is hvd.elastic.ElasticSampler and run is horovod.run is hpc_dl.run
assert global_process_set is hvd.global_process_set and mpi_built()
hvd.init()
print("mean", library.allreduce(torch.tensor(float(RANK))).item(), horovod.__version__)
""",
        options=("--as-horovod",),
    )
    assert outcome.code == 0, outcome.err
    assert outcome.out.count("mean 0.5 0.28.1") == 2


@pytest.mark.slow
def test_child_processes_get_the_adapter_and_horovod_is_not_a_communicator(write: Write) -> None:
    script = write("""
import multiprocessing, subprocess
from horovod.common import exceptions
assert exceptions.__name__ == "hpc_dl.common.exceptions"
if __name__ == "__main__":
    child = multiprocessing.get_context("spawn").Process()
    child.start()
    child.join()
    assert child.exitcode == 0
    subprocess.run([sys.executable, "-c", "from horovod.common.elastic import State"], check=True)
    from hpc_dl.comm.choice import installed_horovod
    assert installed_horovod() is None
    from hpc_dl.comm.factory import make
    make("horovod")
""")
    done = run_worker(script, **{AS_HOROVOD: "1"})
    assert "--as-horovod or the script has put hpc_dl in its place" in done.stderr


def test_the_launcher_names_the_option_when_horovod_is_missing(launch: Launch) -> None:
    outcome = launch("sys.modules['horovod'] = None\nimport horovod.torch", ranks=1)
    assert outcome.code == 1
    assert "pass --as-horovod" in outcome.err.splitlines()[-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "value", "message"),
    [
        ("import horovod.spark", "1", "no counterpart of this part of Horovod"),
        ("raise OSError from ImportError('Extension horovod.torch has', name='')", "0", AS_HOROVOD),
        ("import nothing_like_it", "0", "No module named 'nothing_like_it'\n"),
        ("", "yes", "expected 1 or 0"),
    ],
)
def test_errors_name_the_remedy(write: Write, text: str, value: str, message: str) -> None:
    done = run_worker(write(text), **{AS_HOROVOD: value})
    assert done.returncode == 1
    assert message in done.stderr


@pytest.mark.slow
def test_batch_norm_of_keras_2_is_synchronized_without_the_keras_adapter(launch: Launch) -> None:
    outcome = launch(
        """
import os
os.environ.update(KERAS_BACKEND="tensorflow", TF_USE_LEGACY_KERAS="1")
import horovod.tensorflow as hvd, tensorflow as tf
hvd.init()
x = tf.fill((2, 1), float(RANK))
tf.keras.layers.BatchNormalization()(x, training=True)
assert "hpc_dl.keras" not in sys.modules
layer = tf.keras.layers.BatchNormalization(momentum=0.0, synchronized=True)
tf.function(lambda: layer(x, training=True))()
print("mean", layer.moving_mean.numpy())
""",
        options=("--as-horovod",),
    )
    assert outcome.code == 0, outcome.err
    assert outcome.out.count("mean [0.5]") == 2
