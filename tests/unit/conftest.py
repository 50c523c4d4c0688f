"""Hypothesis draws the same examples in each run, and asks nothing of the machine's speed.

`pytest --hypothesis-profile=default` looks for new ones.
"""

import os
import sys
import threading
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
from harness.components import require
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from hpc_dl.comm import abort, kernels
from hpc_dl.core.import_hooks import when_imported
from hpc_dl.launch.driver.mpirun import Mpirun, find_mpirun
from hpc_dl.stopping import shutdown

# Ranks that are threads wait for each other in graphs, each on a thread of TensorFlow.
os.environ.setdefault("TF_NUM_INTEROP_THREADS", "8")


def _switch_off_autotuning(tf: Any) -> None:
    """Keep the garbage collector from blocking a rank for minutes.

    An iterator of ``tf.data`` joins its autotuning thread when it is freed. That thread can miss
    the signal, and then sleeps for about as long as the iterator has lived, up to a minute.
    """
    iterate, options = tf.data.Dataset.__iter__, tf.data.Options()
    options.autotune.enabled = False
    tf.data.Dataset.__iter__ = lambda dataset: iterate(dataset.with_options(options))


when_imported("tensorflow", _switch_off_autotuning)

settings.register_profile(
    "steady", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("steady")
# Whatever the seed, it would also draw the constants of the project's modules that are imported:
# the examples would depend on which tests a process has run before. No setting turns that off.
providers.is_local_module_file = lambda path: False


@pytest.fixture
def mpirun() -> Mpirun:
    """Return the launcher of real ranks."""
    require("mpirun")
    return find_mpirun()


@pytest.fixture(autouse=True)
def forget_elastic_functions() -> Iterator[None]:
    """Let each test be a script of its own: those under ``hvd.elastic.run`` join in another way."""
    yield
    if "hpc_dl.world.elastic" in sys.modules:
        sys.modules["hpc_dl.world.elastic"]._functions.clear()


@pytest.fixture(autouse=True)
def no_sums_are_compiled_during_later_tests() -> Iterator[None]:
    """After an elastic job threads would do so, and numba changes the filters of warnings."""
    yield
    kernels._background.enabled = False
    for thread in threading.enumerate():
        if thread.name == "hpc_dl.compile" and thread.is_alive():
            thread.join()


@pytest.fixture(autouse=True)
def errors_of_threads_do_not_end_the_process() -> Iterator[None]:
    """Fail the test that leaves the hook of a rank, not a later one in which a thread fails."""
    before = threading.excepthook
    yield
    after, threading.excepthook = threading.excepthook, before
    is_rank = getattr(after, "func", None) is abort._report_thread
    assert not is_rank, "this test has made the process a rank of a job"


@pytest.fixture(autouse=True)
def no_timer_ends_a_later_test() -> Iterator[None]:
    """Fail the test that leaves a timer of the package, which would end the process much later."""
    with mock.patch("faulthandler.dump_traceback_later"):
        yield
    has_failed, shutdown._has_failed = shutdown.has_failed(), False
    assert not has_failed, "this test has begun the shutdown of a failed rank"


@pytest.fixture(autouse=True)
def later_tests_can_compile() -> Iterator[None]:
    """Ranks that are threads share the compiler's stance, and may restore it in the wrong order."""
    yield
    if hasattr(sys.modules.get("torch._dynamo"), "set_stance"):  # torch 2.5 has no stances.
        sys.modules["torch._dynamo"].set_stance("default")
