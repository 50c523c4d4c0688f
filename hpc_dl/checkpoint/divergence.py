"""Divergence detection: scan the parameters for NaN and infinity, and report the first bad step.

Scans do not wait for the accelerator, and the ranks agree on one report.
"""

import logging
import math
import os
import sys
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.checkpoint.coordination import all_maxima
from hpc_dl.core.arrays import gpu_module, host_view, is_device_tensor
from hpc_dl.core.launcher_env import NEW_RUN_DIR, RUN_DIR
from hpc_dl.errors import TrainingDivergedError
from hpc_dl.observe.divergence import Divergence, record_divergence
from hpc_dl.world import Group

log = logging.getLogger("hpc_dl.checkpoint")


#: Parameters are scanned after every step, unless that would take more than this fraction of the
#: training time and more than `NEGLIGIBLE_SECONDS` per step.
SCAN_OVERHEAD = 0.02
NEGLIGIBLE_SECONDS = 2e-4
#: A rough cost model of a scan: bytes/s on the host and on an accelerator, and seconds per tensor.
_HOST_BANDWIDTH, _DEVICE_BANDWIDTH, _TENSOR_SECONDS = 5e9, 5e11, 1e-5


# --- scanning one rank's parameters -----------------------------------------------------


class LocalParameter(NamedTuple):
    """The values of a parameter that this rank holds."""

    name: str
    trainable: bool
    values: Any
    """A plain torch tensor, or an object that `host_view` accepts."""


def local_parameters(
    named: Iterable[tuple[str, Any]], blocking: bool
) -> list[LocalParameter] | None:
    """Unwrap torch parameters and Keras variables. A repeated one keeps its first name.

    Returns:
        None if ``blocking`` is false and some values cannot be read without waiting for them.
    """
    torch, keras = sys.modules.get("torch"), sys.modules.get("keras")
    found: dict[int, list[LocalParameter]] = {}
    for name, parameter in named:
        values, trainable = parameter, getattr(parameter, "requires_grad", True)
        if keras is not None and isinstance(parameter, keras.Variable):
            if not blocking and not _is_readable(parameter, keras.config.backend()):
                return None
            values, trainable = parameter.value, parameter.trainable
        if id(parameter) not in found:
            is_torch = torch is not None and isinstance(values, torch.Tensor)
            plain = _plain_tensors(values, torch) if is_torch else [values]
            found[id(parameter)] = [LocalParameter(name, trainable, x) for x in plain]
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


def scan_seconds(parameters: Iterable[LocalParameter]) -> float:
    """Estimate how long a `Scan` takes."""
    seconds = 0.0
    for _, _, values in parameters:
        nbytes = getattr(values, "nbytes", None) or 4 * math.prod(values.shape)
        bandwidth = _DEVICE_BANDWIDTH if is_device_tensor(values) else _HOST_BANDWIDTH
        seconds += _TENSOR_SECONDS + nbytes / bandwidth
    return seconds


class NonFiniteParameter(NamedTuple):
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

    def __init__(self, parameters: Iterable[LocalParameter]):
        self._findings: list[NonFiniteParameter] = []
        self._copies: list[tuple[list[tuple[str, bool]], Any, Any]] = []
        on_device = defaultdict[Any, list[LocalParameter]](list)
        for parameter in parameters:
            name, trainable, values = parameter
            if is_device_tensor(values):
                on_device[values.device, values.dtype].append(parameter)
            elif not _is_finite(values):
                has_nan = bool(np.isnan(host_view(values)).any())
                self._findings.append(NonFiniteParameter(name, trainable, has_nan))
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

    def findings(self) -> list[NonFiniteParameter]:
        """Return the parameters that are not finite, waiting for the device if necessary."""
        found = list(self._findings)
        for names, host, copied in self._copies:
            if not copied.query():
                copied.synchronize()
            for (name, trainable), norm in zip(names, host.tolist(), strict=True):
                if not math.isfinite(norm):
                    found.append(NonFiniteParameter(name, trainable, math.isnan(norm)))
        return found


def _is_finite(values: Any) -> bool:
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(values, torch.Tensor):
        # A sum is the fastest pass and allocates nothing, but it may overflow.
        return math.isfinite(values.sum().item()) or bool(values.isfinite().all())
    array = host_view(values)
    return array.dtype.kind in "OSU" or bool(np.isfinite(array).all())


# --- agreeing across ranks --------------------------------------------------------------


class ParameterHealth(IntEnum):
    """The condition of a rank's parameters. The ranks agree on the largest value."""

    FINITE = 0
    DIVERGED = 1
    NEWLY_DIVERGED = 2


class DivergenceMonitor:
    """Watches the parameters of one rank.

    NaN counts as divergence in any parameter, and infinity in a trainable one. Values that a model
    starts with on purpose do not count: infinities, such as the forbidden transitions of a CRF, and
    NaN in a frozen parameter.

    Args:
        parameters: Returns the named parameters. It is called for every scan, because frameworks
            replace parameters during training.
        group: The ranks of the job.
        folders: The directories to mark as diverged, besides the launcher's run directory.
    """

    def __init__(
        self,
        parameters: Callable[[], Iterable[tuple[str, Any]]],
        group: Group,
        folders: Iterable[Path] = (),
    ):
        self._parameters, self._group = parameters, group
        run = os.environ.get(RUN_DIR) or os.environ.get(NEW_RUN_DIR)
        self.folders = [*folders, *([Path(run)] if run else [])]
        self.local: Divergence | None = None
        """The divergence in this rank's own parameters, if any."""
        self.agreed: Divergence | None = None
        """The divergence that the ranks have agreed on, if any."""
        self._pending = deque[tuple[int, Scan]]()
        self._intended = set[NonFiniteParameter]()
        self._finite_step, self._next_scan = 0, 0.0
        self._is_reported = self._has_failed = False
        self._may_be_marked = True  # by an earlier start

    def reset(self, step: int) -> bool:
        """Start from the current parameters; return whether a trainable one contains NaN."""
        self._pending.clear()
        self.local = self.agreed = None
        self._finite_step, self._next_scan, self._is_reported = step, 0.0, False
        scan = self._scan(blocking=True)
        findings = [] if scan is None else scan.findings()
        self._intended = {f for f in findings if not (f.trainable and f.has_nan)}
        return len(self._intended) < len(set(findings))

    def step(self, step: int) -> None:
        """Scan after a training step if that is affordable. This never waits for a device."""
        if time.monotonic() >= self._next_scan and (scan := self._scan(blocking=False)) is not None:
            self._pending.append((step, scan))
        while self._pending and self._pending[0][1].is_ready:
            self._evaluate(*self._pending.popleft())

    def check(self, step: int) -> Divergence | None:
        """Scan this rank's parameters now, and wait for the result."""
        if (scan := self._scan(blocking=True)) is not None:
            self._pending.append((step, scan))
        while self._pending:
            self._evaluate(*self._pending.popleft())
        return self.local

    def _scan(self, blocking: bool) -> Scan | None:
        try:
            parameters = local_parameters(self._parameters(), blocking)
            if parameters is None:
                return None
            if not blocking and (seconds := scan_seconds(parameters)) > NEGLIGIBLE_SECONDS:
                self._next_scan = time.monotonic() + seconds / SCAN_OVERHEAD
            return Scan(parameters)
        except (RuntimeError, TypeError, ValueError) as error:
            # Raising on one rank would leave the others waiting in a save.
            if not self._has_failed:
                log.warning("the parameters cannot be checked for NaN: %s", error)
            self._has_failed = True
            return None

    def _evaluate(self, step: int, scan: Scan) -> None:
        names = [
            found.name
            for found in scan.findings()
            if (found.has_nan or found.trainable) and not self._is_intended(found)
        ]
        if not names:
            self._finite_step, self.local = step, None
        elif self.local is None:
            self.local = Divergence(step, min(self._finite_step + 1, step), names[0])

    def _is_intended(self, found: NonFiniteParameter) -> bool:
        # Fine-tuning may have unfrozen the parameter since the start.
        return found in self._intended or found._replace(trainable=False) in self._intended

    @property
    def health(self) -> ParameterHealth:
        """This rank's contribution to the ranks' periodic exchange."""
        if self.local is None:
            return ParameterHealth.FINITE
        return ParameterHealth.NEWLY_DIVERGED if self.agreed is None else ParameterHealth.DIVERGED

    def update(self, health: int, step: int) -> None:
        """Act on the largest `health` of all ranks. Collective: every rank must call it."""
        if health == ParameterHealth.NEWLY_DIVERGED:
            self.agree(step)
        elif health == ParameterHealth.FINITE:
            self.agreed = None
            self.report(None)

    def agree(self, step: int) -> Divergence | None:
        """Check the parameters of all ranks now. Collective: every rank must call it."""
        own = self.check(step)
        self.agreed = own if self._group.comm.size == 1 else self._earliest_of_all_ranks(own)
        self.report(self.agreed)
        return self.agreed

    def _earliest_of_all_ranks(self, own: Divergence | None) -> Divergence | None:
        """Compute `earliest_divergence` by all-reduces; one suffices if all ranks are finite."""
        group, absent = self._group, -float(2**53)
        name = b"" if own is None else own.parameter.encode(errors="replace")
        row = [absent, absent, 0] if own is None else [-own.step, -own.earliest, len(name)]
        step, earliest, longest = map(int, all_maxima(group, "divergence", row))
        if step == absent:
            return None
        candidate = -group.comm.rank if own is not None and own.step == -step else absent
        (first,) = all_maxima(group, "diverged rank", [candidate])
        sent = (name if candidate == first else b"").ljust(longest + 1, b"\0")
        text = bytes(map(int, all_maxima(group, "diverged parameter", list(sent))))
        return Divergence(-step, -earliest, text.rstrip(b"\0").decode(errors="replace"))

    def report(self, divergence: Divergence | None) -> None:
        """On rank 0, log a divergence once and mark the directories; None removes the marks."""
        is_new = self._may_be_marked if divergence is None else not self._is_reported
        self._is_reported = self._may_be_marked = divergence is not None
        if not is_new or self._group.comm.rank != 0:
            return
        if divergence is not None:
            log.warning("training has diverged: %s", divergence)
        for folder in self.folders:
            if folder.is_dir():
                record_divergence(folder, divergence)


def diverged_error(divergence: Divergence, checkpoints: Path | None) -> TrainingDivergedError:
    """Create the error that ends a diverged run; ``checkpoints`` is its checkpoint directory."""
    advice = "Lower the learning rate or check the data, then start the job again"
    if checkpoints is not None:
        advice += f"; it resumes from the newest finite checkpoint in {checkpoints}, if any"
    return TrainingDivergedError(f"training has diverged: {divergence}. {advice}")


def earliest_divergence(by_rank: Iterable[Sequence[Any] | None]) -> Divergence | None:
    """Combine what the ranks have found, given as JSON.

    >>> earliest_divergence([None, [30, 21, "a"], [25, 25, "b"]])
    Divergence(step=25, earliest=21, parameter='b')
    """
    found = [Divergence(*fields) for fields in by_rank if fields is not None]
    if not found:
        return None
    first = min(found, key=lambda divergence: divergence.step)
    return first._replace(earliest=min(divergence.earliest for divergence in found))
