"""The probe looks at the training thread without changing what it does."""

import gc
import os
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from hpc_dl.health.probe import GpuWait, Probe

pytestmark = pytest.mark.system


class Activation:
    pass


@pytest.fixture
def probe():
    probe = Probe.__new__(Probe)  # without a monitor
    probe._main, probe._process = threading.get_ident(), os.getpid()
    probe._main_clock = time.pthread_getcpuclockid(probe._main)
    probe._position, probe._was_waiting = 0, False
    probe._gpu = GpuWait(0.0)
    probe._allocations = {}
    return probe


@pytest.mark.parametrize("look", [Probe._sample_main_thread, Probe._details])
def test_a_sampled_call_frees_its_tensors_without_the_garbage_collector(probe, look):
    def forward():
        activation = Activation()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(look, probe).result(60)
        return weakref.ref(activation)

    gc.disable()
    try:
        assert forward()() is None
    finally:
        gc.enable()


@pytest.mark.parametrize(
    ("look", "query", "answer"),
    [
        (Probe._sample_main_thread, "processes.usage", (0, 0)),
        (Probe._sample_main_thread, "_accelerator", (None, {})),
        (Probe._sample_main_thread, "collectives.own_call", None),
        (Probe._details, "collectives.pending_call", None),
    ],
)
def test_a_call_that_returns_while_the_probe_waits_frees_its_locals(
    probe, monkeypatch, look, query, answer
):
    """Dynamo relies on the destructor of a local variable to restore the grad mode."""
    is_waiting = threading.Event()
    has_returned = threading.Event()

    def slow_query(*_):
        is_waiting.set()
        assert has_returned.wait(60)
        return answer

    def forward(pool):
        activation = Activation()
        sample = pool.submit(look, probe)
        assert is_waiting.wait(60)
        return weakref.ref(activation), sample

    monkeypatch.setattr(f"hpc_dl.health.probe.{query}", slow_query)
    with ThreadPoolExecutor(1) as pool:
        reference, sample = forward(pool)
        is_freed = reference() is None
        has_returned.set()
        sample.result(60)
    assert is_freed
