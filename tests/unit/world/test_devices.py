"""Which device ``hvd.init()`` selects; test_device_selection.py has real ranks."""

from types import SimpleNamespace

import pytest
import torch

from hpc_dl.world import devices


@pytest.fixture(autouse=True)
def _nothing_is_selected(monkeypatch):
    monkeypatch.setattr(devices, "_selection", None)


class Gpus:
    """Stands for ``torch.cuda``, which defers calls until it is initialized."""

    def __init__(self, count, current=None):
        self.count, self.current, self.deferred = count, current, []

    def device_count(self):
        return self.count

    def is_initialized(self):
        return self.current is not None

    def current_device(self):
        self.current = self.current or 0
        while self.deferred:
            self.deferred.pop()()
        return self.current

    def set_device(self, index):
        self.current = index

    def _lazy_call(self, call):
        call() if self.is_initialized() else self.deferred.append(call)


@pytest.mark.parametrize(
    ("count", "current", "has_context", "selected"),
    [
        (4, None, False, 2),
        (1, None, False, 0),  # one GPU is visible to each rank
        (2, None, False, 0),  # shared, which the communicator refuses unless it is gloo
        (4, 3, False, 3),  # chosen by the script
        (4, 0, True, 0),  # likewise
        (4, 0, False, 2),  # the script has only asked for a device's name
    ],
)
def test_the_local_ranks_device_unless_the_script_has_chosen(
    monkeypatch, count, current, has_context, selected
):
    gpus = Gpus(count, current)
    monkeypatch.setattr(devices, "gpu_module", lambda: gpus)
    monkeypatch.setattr(devices, "gpu_type", lambda: "cuda")
    monkeypatch.setattr("hpc_dl.core.arrays.gpus.gpu_type", lambda: "cuda")
    monkeypatch.setattr(torch._C, "_cuda_hasPrimaryContext", lambda _: has_context, raising=False)
    devices.select_torch_device(2)
    assert gpus.is_initialized() == (current is not None)
    assert devices.torch_device() == torch.device("cuda", selected)


def test_a_module_without_deferred_calls_is_set_at_once(monkeypatch):
    chosen = []
    gpus = SimpleNamespace(device_count=lambda: 8, is_initialized=bool, set_device=chosen.append)
    monkeypatch.setattr(devices, "gpu_module", lambda: gpus)
    devices.select_torch_device(5)
    assert chosen == [5]


def test_the_deferred_choice_yields_to_the_scripts_own(monkeypatch):
    gpus, contexts = Gpus(4), []
    gpus.set_device = lambda index: (gpus.current_device(), contexts.append(index))
    monkeypatch.setattr(devices, "gpu_module", lambda: gpus)
    devices.select_torch_device(2)
    gpus.set_device(3)
    assert contexts == [3]


def test_without_an_accelerator_it_is_the_cpu(monkeypatch):
    for name in ("gpu_module", "gpu_type"):
        monkeypatch.setattr(devices, name, lambda: None)
    devices.select_torch_device(1)
    assert devices.torch_device() == torch.device("cpu")


@pytest.mark.parametrize(("reserved", "selected"), [(0, 2), (1 << 21, 0)])
def test_an_intel_gpu_counts_as_chosen_only_if_it_has_held_tensors(monkeypatch, reserved, selected):
    """A query such as `get_device_name` initializes the module, too."""
    gpus = Gpus(4, 0)
    gpus.memory_reserved = lambda index: reserved if index == 0 else 0
    for module in ("hpc_dl.world.devices", "hpc_dl.core.arrays.gpus"):
        monkeypatch.setattr(f"{module}.gpu_module", lambda: gpus)
        monkeypatch.setattr(f"{module}.gpu_type", lambda: "xpu")
    devices.select_torch_device(2)
    assert devices.torch_device() == torch.device("xpu", selected)
