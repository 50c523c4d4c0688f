"""For all tests: signals act as in a program that a person starts, and ranks share the cores."""

import faulthandler
import functools
import gc
import os
import re
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import mock_gpus
import pytest
import simulator
import simulator.build

from hpc_dl.core import retries, run_identity, stop_requests

IS_RANK = "HPC_DL_TEST_FAILURES" in os.environ  # set by run_parallel.py
#: ``sim`` or ``gpu`` where the tests were asked to run on an accelerator.
ACCELERATOR = os.environ.get(simulator.DEVICE, "")

if IS_RANK and ACCELERATOR == "sim":
    simulator.install()

# A shell starts background jobs with these ignored, and what tests start would inherit that.
# A rank prints its stacks at SIGQUIT, by a handler that `getsignal` does not know of.
for _number in (signal.SIGINT, signal.SIGHUP, *([] if IS_RANK else [signal.SIGQUIT])):
    if signal.getsignal(_number) is signal.SIG_IGN:
        default = signal.default_int_handler if _number == signal.SIGINT else signal.SIG_DFL
        signal.signal(_number, default)

# Other tests run beside. A rank that waits in MPI would occupy the core that another one needs, and
# a step on two ranks then takes several times as long.
os.environ.setdefault("OMPI_MCA_mpi_yield_when_idle", "1")
# The threads of OpenMP and BLAS spin as well: on busy cores, two take ten times as long as one.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# What tests start finds a file there that makes torch's optimizers start in half the time.
_path = [str(Path(__file__).parent / "support" / "quick_start"), os.environ.get("PYTHONPATH")]
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, _path))

# Containers often set this. Each rank would then compile the package, which takes half a second.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# A test of a failing disk gets one more attempt, and does not wait for the disk to recover.
retries.RETRY_SECONDS = 0.0


#: Files that begin first, so that no process is still busy with one when the others have ended.
#: Those of launches mostly wait, which they do best beside others that compute.
FIRST = (
    *("test_conformance", "test_tcp", "test_stall_jobs", "test_servers", "test_slurm_supervisor"),
    *("test_launch_failure", "test_docs", "test_examples_torch", "test_partition"),
    *("test_launch_readers", "test_launch_signals", "test_lost_node", "test_mismatch"),
)
#: The descriptor of the standard error that pytest does not capture.
STDERR = pytest.StashKey[int]()


def pytest_configure(config: pytest.Config) -> None:
    config.stash[STDERR] = os.dup(2)
    config.addinivalue_line("markers", "accelerator: uses the fixture on_accelerator")
    config.addinivalue_line("markers", "unmodified_torch: starts programs without quick_start")


def pytest_timeout_set_timer(item: Any, settings: Any) -> bool | None:
    """Report a timeout on the standard error in a process that has no terminal of its own.

    The report of pytest-timeout is lost in a worker of xdist. In a rank without a terminal reporter
    it raises an exception, and the rank keeps running.
    """
    config = item.config
    has_terminal = config.pluginmanager.has_plugin("terminalreporter")
    if settings.method == "signal" or (has_terminal and not hasattr(config, "workerinput")):
        return None

    def end() -> None:
        stderr = config.stash[STDERR]
        os.write(stderr, f"\n{item.nodeid} has timed out after {settings.timeout:g} s\n".encode())
        faulthandler.dump_traceback(stderr)
        os._exit(1)

    def cancel() -> None:
        timer.cancel()
        timer.join()

    timer = threading.Timer(settings.timeout, end)
    timer.name = f"pytest_timeout {item.nodeid}"
    item.cancel_timeout = cancel
    timer.start()
    return True


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Apply the marker ``unmodified_torch``, also to the programs that a test's fixtures start."""
    with pytest.MonkeyPatch.context() as patch:
        if item.get_closest_marker("unmodified_torch"):
            patch.setenv("HPC_DL_TEST_UNMODIFIED", "1")
        return (yield)


def pytest_itemcollected(item: pytest.Item) -> None:
    if "on_accelerator" in getattr(item, "fixturenames", ()):
        item.add_marker(pytest.mark.accelerator)
    if IS_RANK and os.environ.get("KERAS_BACKEND") == "jax":
        item.add_marker(pytest.mark.system)
    if _slow_tests().match(f"{_name(item.path)}::{item.name}"):
        item.add_marker(pytest.mark.slow)


@functools.cache
def _name(file: Path) -> str:
    return os.path.relpath(file, Path(__file__).parent)


@functools.cache
def _slow_tests() -> re.Pattern[str]:
    lines = Path(__file__).with_name("slow.txt").read_text().splitlines()
    patterns = (re.escape(line) for line in lines if line and not line.startswith("#"))
    return re.compile("|".join(pattern.replace(r"\*", ".*") for pattern in patterns))


def _runs_on_device(item: pytest.Item) -> bool:
    # TensorFlow places its operations on the GPU without being asked.
    return (
        "device" in getattr(item, "fixturenames", ())
        or item.path.parent.name == "device"
        or os.environ.get("KERAS_BACKEND") == "tensorflow"
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Move the tests of these files to the front; on an accelerator, drop the CPU-only tests."""
    if IS_RANK and ACCELERATOR:
        config.hook.pytest_deselected(items=[item for item in items if not _runs_on_device(item)])
        items[:] = filter(_runs_on_device, items)
    places = {name: number for number, name in enumerate(FIRST)}
    items.sort(key=lambda item: places.get(item.path.stem, len(FIRST)))


def pytest_collection_finish() -> None:
    """Keep the garbage collector from searching all modules and tests: that takes a second."""
    # Not in ranks, which are to end as those of a script do.
    if not IS_RANK:
        gc.freeze()


def pytest_runtest_teardown() -> None:
    """Keep a test's unanswered signal, or its permission to continue a run, from the next test."""
    stop_requests.unanswered.clear()
    os.environ.pop(run_identity.CONTINUE_FROM, None)


@pytest.fixture(scope="session")
def device() -> Any:
    """Return this rank's accelerator under ``run_parallel.py --device``, otherwise the CPU.

    This is a ``torch.device``, or only its name for Keras on TensorFlow, which does not load torch.
    """
    on_accelerator = IS_RANK and ACCELERATOR
    if os.environ.get("KERAS_BACKEND") == "tensorflow" and "torch" not in sys.modules:
        return "gpu" if on_accelerator else "cpu"
    import torch

    if not on_accelerator:
        return torch.device("cpu")
    index = int(os.environ.get("LOCAL_RANK", 0)) % torch.accelerator.device_count()
    torch.accelerator.set_device_index(index)
    return torch.device(torch.accelerator.current_accelerator().type, index)


@pytest.fixture(scope="session")
def counted(device: Any) -> Callable[[], AbstractContextManager[simulator.Counts]]:
    """Return a context manager that counts what happens on ``device``; all zeros on the CPU."""
    return simulator.counted


@pytest.fixture(scope="session")
def on_accelerator() -> dict[str, str]:
    """Return the environment in which a launched script has an accelerator."""
    if ACCELERATOR != "gpu":
        simulator.build.library()  # now, so that it does not count against a launch's timeout
    return {simulator.DEVICE: ACCELERATOR or "sim"}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Iterator[None]:
    """Fail a test during which the simulator reported a hazard, or a rank used two mock GPUs."""
    try:
        result = yield
    finally:
        faults = simulator.take_faults() + mock_gpus.take_stray_contexts()
    if faults:
        pytest.fail("\n  ".join(["the simulated accelerator reported:", *faults]), pytrace=False)
    return result
