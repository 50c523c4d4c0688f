"""For all tests: signals act as in a program that a person starts, and ranks share the cores."""

import gc
import os
import signal
import sys
from pathlib import Path

import pytest

IS_RANK = "HPC_DL_TEST_FAILURES" in os.environ  # set by run_parallel.py

# A shell starts background jobs with these ignored, and what tests start would inherit that.
# A rank prints its stacks at SIGQUIT, by a handler that `getsignal` does not know of.
for _number in (signal.SIGINT, signal.SIGHUP, *([] if IS_RANK else [signal.SIGQUIT])):
    if signal.getsignal(_number) is signal.SIG_IGN:
        default = signal.default_int_handler if _number == signal.SIGINT else signal.SIG_DFL
        signal.signal(_number, default)

# Other tests run beside. A rank that waits in MPI would occupy the core that another one needs, and
# a step on two ranks then takes several times as long.
os.environ.setdefault("OMPI_MCA_mpi_yield_when_idle", "1")

# What tests start finds a file there that makes torch's optimizers start in half the time.
_path = [str(Path(__file__).parent / "quick_start"), os.environ.get("PYTHONPATH")]
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, _path))

# Containers often set this. Each rank would then compile the package, which takes half a second.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False


#: Files that begin first, so that no process is still busy with one when the others have ended.
#: Those of launches mostly wait, which they do best beside others that compute.
FIRST = (
    *("test_compress_conformance", "test_comm_tcp", "test_strategies_conformance"),
    *("test_stall_jobs", "test_strategies_servers", "test_slurm_supervisor"),
    *("test_launch_failure", "test_docs", "test_examples_torch", "test_partition"),
    *("test_launch_readers", "test_launch_signals", "test_lost_node", "test_mismatch"),
)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Move the tests of these files to the front."""
    places = {name: number for number, name in enumerate(FIRST)}
    items.sort(key=lambda item: places.get(item.path.stem, len(FIRST)))


def pytest_collection_finish() -> None:
    """Keep the garbage collector from searching all modules and tests: that takes a second."""
    # Not in ranks, which are to end as those of a script do.
    if not IS_RANK:
        gc.freeze()
