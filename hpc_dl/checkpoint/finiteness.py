"""Scan parameters for NaN and infinity without waiting for the accelerator."""

import math
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.core.arrays import gpu_module, host_view, is_device_tensor

#: A rough cost model of a scan: bytes/s on the host and on an accelerator, and seconds per tensor.
_HOST_BANDWIDTH, _DEVICE_BANDWIDTH, _TENSOR_SECONDS = 5e9, 5e11, 1e-5


class Parameter(NamedTuple):
    """The values of a parameter that this rank holds."""

    name: str
    trainable: bool
    values: Any
    """A plain torch tensor, or an object that `host_view` accepts."""


def local_parameters(named: Iterable[tuple[str, Any]], blocking: bool) -> list[Parameter] | None:
    """Unwrap torch parameters and Keras variables. A repeated one keeps its first name.

    Returns:
        None if ``blocking`` is false and some values cannot be read without waiting for them.
    """
    torch, keras = sys.modules.get("torch"), sys.modules.get("keras")
    found: dict[int, list[Parameter]] = {}
    for name, parameter in named:
        values, trainable = parameter, getattr(parameter, "requires_grad", True)
        if keras is not None and isinstance(parameter, keras.Variable):
            if not blocking and not _is_readable(parameter, keras.config.backend()):
                return None
            values, trainable = parameter.value, parameter.trainable
        if id(parameter) not in found:
            is_torch = torch is not None and isinstance(values, torch.Tensor)
            plain = _plain_tensors(values, torch) if is_torch else [values]
            found[id(parameter)] = [Parameter(name, trainable, x) for x in plain]
    return [parameter for parts in found.values() for parameter in parts]


def _is_readable(variable: Any, backend: str) -> bool:
    """Return whether reading a Keras variable waits neither for a device nor for an all-gather."""
    if type(variable).__name__ == "AwaitedVariable":  # see gather_during_forward()
        return False
    return "CPU" in variable.value.device if backend == "tensorflow" else backend != "jax"


def _plain_tensors(tensor: Any, torch: Any) -> Iterator[Any]:
    """Yield the floating-point tensors in a parameter, such as a DTensor or a quantized weight."""
    if hasattr(tensor, "__tensor_flatten__"):
        for name in tensor.__tensor_flatten__()[0]:
            if isinstance(inner := getattr(tensor, name), torch.Tensor):
                yield from _plain_tensors(inner, torch)
    elif torch.nn.parameter.is_lazy(tensor) or tensor.is_meta or tensor.layout is not torch.strided:
        return
    elif tensor.numel() and tensor.untyped_storage().size():  # FSDP frees unsharded parameters.
        if tensor.is_complex():
            yield torch.view_as_real(tensor.detach().resolve_conj())
        elif tensor.is_floating_point() and tensor.element_size() > 1:  # float8 has no reductions.
            yield tensor.detach()


def scan_seconds(parameters: Iterable[Parameter]) -> float:
    """Estimate how long a `Scan` takes."""
    seconds = 0.0
    for _, _, values in parameters:
        nbytes = getattr(values, "nbytes", None) or 4 * math.prod(values.shape)
        bandwidth = _DEVICE_BANDWIDTH if is_device_tensor(values) else _HOST_BANDWIDTH
        seconds += _TENSOR_SECONDS + nbytes / bandwidth
    return seconds


class Finding(NamedTuple):
    """A parameter that is not finite."""

    name: str
    trainable: bool
    has_nan: bool
    """False if it only holds infinities."""


class Scan:
    """One pass over some parameters.

    Host memory is scanned at once. On an accelerator, the max-norms are computed on the current
    stream and copied to pinned memory, so later updates of the parameters do not affect them.
    """

    def __init__(self, parameters: Iterable[Parameter]):
        self._findings: list[Finding] = []
        self._copies: list[tuple[list[tuple[str, bool]], Any, Any]] = []
        on_device = defaultdict[Any, list[Parameter]](list)
        for parameter in parameters:
            name, trainable, values = parameter
            if is_device_tensor(values):
                on_device[values.device, values.dtype].append(parameter)
            elif not _is_finite(values):
                has_nan = bool(np.isnan(host_view(values)).any())
                self._findings.append(Finding(name, trainable, has_nan))
        for (device, dtype), group in on_device.items():
            torch = sys.modules["torch"]
            norms = torch.stack(torch._foreach_norm([p.values for p in group], math.inf))
            host = torch.empty(len(group), dtype=dtype, device="cpu", pin_memory=True)
            host.copy_(norms, non_blocking=True)
            copied = gpu_module(device).current_stream(device).record_event()
            self._copies.append(([p[:2] for p in group], host, copied))

    @property
    def is_ready(self) -> bool:
        """Whether `findings` would return without waiting."""
        return all(copied.query() for _, _, copied in self._copies)

    def findings(self) -> list[Finding]:
        """Return the parameters that are not finite, waiting for the device if necessary."""
        found = list(self._findings)
        for names, host, copied in self._copies:
            if not copied.query():
                copied.synchronize()
            for (name, trainable), norm in zip(names, host.tolist(), strict=True):
                if not math.isfinite(norm):
                    found.append(Finding(name, trainable, math.isnan(norm)))
        return found


def _is_finite(values: Any) -> bool:
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(values, torch.Tensor):
        # A sum is the fastest pass and allocates nothing, but it may overflow.
        return math.isfinite(values.sum().item()) or bool(values.isfinite().all())
    array = host_view(values)
    return array.dtype.kind in "OSU" or bool(np.isfinite(array).all())
