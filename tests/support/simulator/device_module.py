"""``torch.sim``, which has the functions of ``torch.cuda`` and initializes as lazily."""

import contextlib
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from itertools import takewhile
from types import SimpleNamespace
from typing import Any

import torch

from simulator import _C, DEVICES, NO_BF16

Device = torch.device | str | int | None

_DEFAULT_COUNT = 4
_TOTAL_MEMORY = 1 << 34

_initialization = threading.RLock()
_queued_calls: list[Callable[[], Any]] = []
_initialized = False
_frozen_devices: list[int] | None = None

default_generators = tuple(map(_C.default_generator, range(_C.MAX_DEVICES)))


def register() -> None:
    """Make this module ``torch.sim``."""
    _C.set_device_count(device_count())
    torch.utils.rename_privateuse1_backend("sim")
    torch._register_device_module("sim", sys.modules[__name__])
    torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)
    torch._C._sim_hasPrimaryContext = lambda index: index in _C.contexts()  # as for CUDA


# --- initialization ----------------------------------------------------------------------------


def _lazy_init() -> None:
    global _frozen_devices, _initialized
    with _initialization:
        if _frozen_devices is not None:  # done, or called again by a queued call
            return
        if not is_available():
            raise RuntimeError("No simulated GPUs are available")
        _frozen_devices = _visible_devices()
        _C.set_device_count(len(_frozen_devices))
        try:
            while _queued_calls:
                _queued_calls.pop(0)()
        finally:
            _initialized = True


def _lazy_call(call: Callable[[], Any], **_: Any) -> None:
    with _initialization:
        if _initialized:
            call()
        else:
            _queued_calls.append(call)


init = _lazy_init


def is_initialized() -> bool:
    return _initialized


def _is_in_bad_fork() -> bool:
    return False


# --- devices -----------------------------------------------------------------------------------


def _visible_devices() -> list[int]:
    """Return the physical index of each device; as in CUDA, fixed once it is initialized."""
    if _frozen_devices is not None:
        return _frozen_devices
    physical = [str(index) for index in range(int(os.environ.get(DEVICES, _DEFAULT_COUNT)))]
    listed = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(physical)).split(",")
    return [int(index) for index in takewhile(physical.__contains__, listed)]


def _index(device: Device = None) -> int:
    index = device if device is None or isinstance(device, int) else torch.device(device).index
    return current_device() if index is None else index


def device_count() -> int:
    return len(_visible_devices())


def is_available() -> bool:
    return device_count() > 0


def current_device() -> int:
    return torch.accelerator.current_device_index()


def set_device(device: Device) -> None:
    torch.accelerator.set_device_index(_index(device))
    _C.create_context(_index(device))


def device(device: Device) -> contextlib.AbstractContextManager[None]:
    return torch.accelerator.device_index(_index(device))


def synchronize(device: Device = None) -> None:
    torch.accelerator.synchronize(_index(device))


def get_device_properties(device: Device = None) -> SimpleNamespace:
    _lazy_init()
    node = os.environ.get("SLURMD_NODENAME") or socket.gethostname()
    return SimpleNamespace(
        name="Simulated",
        uuid=f"SIM-{node}-{_visible_devices()[_index(device)]}",
        total_memory=_TOTAL_MEMORY,
        major=8 if is_bf16_supported() else 7,
        minor=0,
    )


def get_device_name(device: Device = None) -> str:
    return get_device_properties(device).name


def get_device_capability(device: Device = None) -> tuple[int, int]:
    properties = get_device_properties(device)
    return properties.major, properties.minor


def is_bf16_supported(including_emulation: bool = True) -> bool:
    return not os.environ.get(NO_BF16)


def is_tf32_supported() -> bool:
    return is_bf16_supported()


def get_amp_supported_dtype() -> list[torch.dtype]:
    return [torch.float16, torch.bfloat16] if is_bf16_supported() else [torch.float16]


# --- streams and events ------------------------------------------------------------------------


class Stream(torch.Stream):
    def __new__(cls, device: Device = None, priority: int = 0) -> "Stream":
        _lazy_init()
        return super().__new__(cls, torch.device("sim", _index(device)), priority=priority)


class Event:
    def __new__(cls, enable_timing: bool = False, blocking: bool = False) -> torch.Event:
        return torch.Event("sim", enable_timing=enable_timing)  # elapsed_time() refuses subclasses


def current_stream(device: Device = None) -> torch.Stream:
    return torch.accelerator.current_stream(_index(device))


def default_stream(device: Device = None) -> torch.Stream:
    stream = current_stream(device)
    return torch.Stream(0, stream.device_index, stream.device_type)


set_stream = torch.accelerator.set_stream


@contextlib.contextmanager
def stream(stream: torch.Stream | None) -> Iterator[None]:
    """Make a stream and its device current; leaving switches back to the previous device."""
    if stream is None:
        yield
        return
    previous = current_stream(stream.device), current_stream()
    set_stream(stream)
    try:
        yield
    finally:
        for each in previous:
            set_stream(each)


def is_current_stream_capturing() -> bool:
    return False


# --- memory ------------------------------------------------------------------------------------

empty_cache = torch.accelerator.empty_cache
memory_stats = torch.accelerator.memory_stats
memory_allocated = torch.accelerator.memory_allocated
memory_reserved = torch.accelerator.memory_reserved
max_memory_allocated = torch.accelerator.max_memory_allocated
max_memory_reserved = torch.accelerator.max_memory_reserved
reset_peak_memory_stats = torch.accelerator.reset_peak_memory_stats


def mem_get_info(device: Device = None) -> tuple[int, int]:
    return _TOTAL_MEMORY - memory_allocated(_index(device)), _TOTAL_MEMORY


# --- random numbers ----------------------------------------------------------------------------


def manual_seed(seed: int) -> None:
    _lazy_call(lambda: default_generators[current_device()].manual_seed(seed))


def manual_seed_all(seed: int) -> None:
    _lazy_call(lambda: [generator.manual_seed(seed) for generator in default_generators])


def initial_seed() -> int:
    _lazy_init()
    return default_generators[current_device()].initial_seed()


def get_rng_state(device: Device = None) -> torch.Tensor:
    _lazy_init()
    return default_generators[_index(device)].get_state()


def set_rng_state(new_state: torch.Tensor, device: Device = None) -> None:
    state = new_state.clone()
    _lazy_call(lambda: default_generators[_index(device)].set_state(state))


def get_rng_state_all() -> list[torch.Tensor]:
    return [get_rng_state(index) for index in range(device_count())]


def set_rng_state_all(new_states: list[torch.Tensor]) -> None:
    for index, state in enumerate(new_states):
        set_rng_state(state, index)
