"""The times of steps on a GPU, from events that a stand-in gives."""

import pytest
import torch

from hpc_dl.core.arrays import gpus
from hpc_dl.torch.sync import device_clock
from hpc_dl.torch.sync.device_clock import DeviceClock

pytestmark = pytest.mark.system


class Gpu:
    """Stands for ``torch.cuda``: its events tell the times that the test gives."""

    def __init__(self) -> None:
        self.now, self.done, self.capturing = 0.0, 0.0, False

    def is_current_stream_capturing(self) -> bool:
        return self.capturing

    def current_stream(self, device: torch.device) -> None:
        return None

    def Event(self, enable_timing: bool) -> "Event":  # noqa: N802  (torch's name)
        assert enable_timing
        return Event(self)


class Event:
    def __init__(self, gpu: Gpu) -> None:
        self._gpu, self.time = gpu, -1.0

    def record(self, stream: None) -> None:
        self.time = self._gpu.now

    def query(self) -> bool:
        return self.time <= self._gpu.done

    def elapsed_time(self, end: "Event") -> float:
        return 1e3 * (end.time - self.time)


def test_what_the_gpu_still_computes_is_no_reduction(monkeypatch: pytest.MonkeyPatch) -> None:
    gpu, moved = Gpu(), list[float]()
    monkeypatch.setattr(gpus, "gpu_module", lambda device: gpu)
    monkeypatch.setattr(device_clock.clock, "move_to_compute", moved.append)
    timer = DeviceClock(torch.device("cuda"))
    for step in range(4):
        gpu.capturing = step == 2
        gpu.now += 3.0  # the GPU computes so long, and the host thinks that it was one second
        timer.end_backward(1.0)
        gpu.now += 1.0
        gpu.done = gpu.now if step == 3 else 0.0
        timer.end_reduction()
    assert moved == [2.0]
