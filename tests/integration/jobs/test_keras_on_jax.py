"""Whole jobs of Keras on JAX: the documented scripts, the digits, and how a job ends."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import in_turn
import pytest
from in_turn import Script

pytestmark = [pytest.mark.slow, pytest.mark.needs("mpirun", "jax"), pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[3]
TIMEOUT = 800

WITHOUT_OTHER_FRAMEWORKS = """
import sys
assert "hpc_dl.keras" in sys.modules and not {"tensorflow", "torch"} & set(sys.modules)
"""

#: Rank 0, JAX's coordinator, fails while rank 1 waits for it. Before, `init` comes too late once.
FAILING = """
import signal, sys
import jax.extend, keras, numpy as np
import hpc_dl.keras as hvd
from hpc_dl.errors import LaunchError

keras.ops.ones(1)
try:
    hvd.init()
except LaunchError as error:
    print(error, flush=True)
jax.extend.backend.clear_backends()
hvd.init()
assert jax._src.distributed.global_state.preemption_sync_manager is None  # It would take SIGTERM.
model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1, kernel_initializer="ones")])
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD()), "mse")
for step in range(2):
    if (hvd.rank(), step) == (0, 1):
        sys.exit(7)
    model.train_on_batch(np.ones((2, 2)), np.ones(2))
"""

INIT = """
import hpc_dl.keras as hvd
hvd.init()
"""

#: Shortens the five minutes for which JAX's client waits at exit.
IMPATIENT = """
import functools, time
from jaxlib import _jax
connect = _jax.get_distributed_runtime_client
_jax.get_distributed_runtime_client = functools.partial(connect, shutdown_timeout=5)
"""

PROXY = """
import os, socket, threading
proxy = socket.create_server(("127.0.0.1", 0))
threading.Thread(target=lambda: (proxy.accept(), os._exit(9)), daemon=True).start()
os.environ.update(https_proxy=f"http://127.0.0.1:{proxy.getsockname()[1]}", no_proxy="own.invalid")
for name in ("grpc_proxy", "no_grpc_proxy"):
    os.environ.pop(name, None)
"""


def launch(folder: Path, script: str, **variables: str) -> subprocess.CompletedProcess[str]:
    (folder / "train.py").write_text(script)
    return subprocess.run(
        [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "2", "train.py"],
        cwd=folder,
        env={**os.environ, "KERAS_BACKEND": "jax", **variables},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )


def test_the_documented_scripts_and_the_digits_job(tmp_path: Path) -> None:
    pages = "".join((ROOT / name).read_text() for name in ("README.md", "docs/keras.md"))
    blocks = re.findall(r"```python\n(.*?)```", pages, re.DOTALL)
    readme, *guide = [block for block in blocks if "import hpc_dl.keras" in block]
    assert guide
    # Keras itself imports TensorFlow when it saves a model.
    training, *saving = readme.partition("if hvd.rank() == 0:")
    parts = [training, WITHOUT_OTHER_FRAMEWORKS, *saving, *guide]
    (tmp_path / "guide.py").write_text("".join(parts))
    options = ["--framework", "keras", "--epochs", 5, "--run-dir", tmp_path / "run"]
    scripts = {
        "guide": Script(tmp_path, [tmp_path / "guide.py"]),
        "digits": Script(tmp_path, [ROOT / "jobs" / "digits.py", *options]),
    }
    said = "".join(in_turn.run(scripts, 2, TIMEOUT, KERAS_BACKEND="jax").values())
    assert "FAILED" not in said, said
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert summary["test_accuracy"] >= 0.95
    assert summary["world_size"] == 2


def test_a_failed_rank_ends_the_job_with_its_code(tmp_path: Path) -> None:
    done = launch(tmp_path, FAILING, HPC_DL_SHUTDOWN_TIMEOUT="300")
    assert done.returncode == 7, done.stdout + done.stderr
    assert "Call hvd.init() before creating any model" in done.stdout
    assert "Aborted" not in done.stderr
    assert "still running" not in done.stderr  # JAX's exit handler has not waited for rank 1.


def test_rank_0_may_work_longer_than_jax_would_wait(tmp_path: Path) -> None:
    done = launch(tmp_path, IMPATIENT + INIT + "time.sleep(15 if hvd.rank() == 0 else 0)")
    assert done.returncode == 0, done.stderr


def test_a_rank_that_ends_early_does_not_hang_the_job(tmp_path: Path) -> None:
    # In this order of imports, JAX's exit handler runs before the one that announces the exit.
    done = launch(tmp_path, "import hpc_dl.world" + INIT + "if hvd.rank(): hvd.allreduce(1.0)")
    assert done.returncode != 0
    assert "ended the program" in done.stderr


def test_the_ranks_connect_past_a_web_proxy(tmp_path: Path) -> None:
    done = launch(tmp_path, PROXY + INIT + "assert 'own.invalid' in os.environ['no_grpc_proxy']")
    assert done.returncode == 0, done.stderr


def test_gloo_gets_the_chosen_interface(tmp_path: Path) -> None:
    done = launch(tmp_path, INIT, GLOO_SOCKET_IFNAME="absent0")
    assert done.returncode != 0
    assert "Unable to find address for: absent0" in done.stderr
