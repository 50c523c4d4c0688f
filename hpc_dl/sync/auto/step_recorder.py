"""Measure the steps of a run once, for ``hpc-dl plan --from``."""

import json
import logging
import os
import resource
import statistics
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.core import resources
from hpc_dl.core.arrays import Parameter, gpu_module, type_named
from hpc_dl.core.launcher_env import RUN_DIR
from hpc_dl.errors import DataError
from hpc_dl.observe import step_times as record
from hpc_dl.sync.auto.links import Links, measure_links
from hpc_dl.sync.auto.measure import slowest
from hpc_dl.world.group import Group

#: The file in the folder of a run.
FILE = "measured_step.json"


class MeasuredStep(NamedTuple):
    """The steps of a run whose ranks all-reduce gradients; times are those of the slowest rank."""

    ranks: int
    per_node: int
    step: float
    """Seconds of a step."""
    compute: float
    """Seconds of it without waiting for other ranks."""
    backward: float
    """Seconds from the first gradient of a step to the last."""
    parameters: tuple[Parameter, ...]
    """The gradients, in the order in which they become ready."""
    memory: int
    """Most bytes that a rank has used so far: of its GPU, else of the host."""
    spare_core: bool
    links: Links

    def write(self, folder: Path) -> None:
        """Write it into the folder of the run."""
        values = self._asdict()
        values["parameters"] = [[p.name, p.shape, str(p.dtype)] for p in self.parameters]
        values["links"] = self.links._asdict()
        new = folder / f".{FILE}"
        new.write_text(json.dumps(values) + "\n")
        new.replace(folder / FILE)

    @classmethod
    def read(cls, path: Path) -> "MeasuredStep":
        """Read such a file.

        Raises:
            DataError: it is damaged, or of another version.
        """
        try:
            values: dict[str, Any] = json.loads(path.read_text())
            parameters = tuple(
                Parameter(name, tuple(shape), np.dtype(type_named(dtype)))
                for name, shape, dtype in values.pop("parameters")
            )
            return cls(parameters=parameters, links=Links(**values.pop("links")), **values)
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise DataError(f"{path} cannot be read: {error}") from error


log = logging.getLogger("hpc_dl")
#: Asks for it, with any value but 0.
VARIABLE = "HPC_DL_MEASURE_STEPS"
#: Steps that are left out, as they allocate and compile, and those that are measured.
WARMUP, STEPS = 4, 20


class StepRecorder:
    """Measures steps and links, and writes the result into the folder of the run."""

    def __init__(self, group: Group):
        """Begin; all ranks call this alike."""
        self._group, self._count = group, group.counter("step recorder")
        self._first_gradient: float | None = None
        self._ended = 0.0
        self._steps: list[tuple[float, float, float]] = []
        """Seconds of each step, those without waiting, and those of backward."""

    @classmethod
    def make(cls, group: Group) -> "StepRecorder | None":
        """Return one if the user asks for it, in a job of several ranks; else None."""
        wanted = os.environ.get(VARIABLE, "0") not in ("", "0") and group.comm.size > 1
        return cls(group) if wanted else None

    def note_gradient(self, when: float | None = None) -> None:
        """Record that a gradient is ready, now or at the ``time.perf_counter`` value ``when``."""
        if self._first_gradient is None:
            self._first_gradient = time.perf_counter() if when is None else when

    def record_step(
        self,
        began: float,
        waited: float,
        parameters: Callable[[], Iterable[Parameter]],
        device: Callable[[], Any],
    ) -> bool:
        """Record a step that has been reduced; all ranks call this alike.

        Args:
            began: when backward was over and waiting began; ``time.perf_counter``.
            waited: seconds of waiting.
            parameters: returns all dense gradients, in the order in which they become ready.
            device: returns the device of torch where they lie; None: on the host.

        Returns:
            Whether all has been measured, so that no further step is needed.
        """
        now = time.perf_counter()
        first = began if self._first_gradient is None else self._first_gradient
        step = now - self._ended
        self._steps.append((step, step - waited, max(0.0, began - first)))
        if done := self._count() >= WARMUP + STEPS and self._group.none_joined():
            self._write(tuple(parameters()), device())
        self._ended, self._first_gradient = time.perf_counter(), None
        return done

    def _write(self, parameters: tuple[Parameter, ...], device: Any) -> None:
        comm = self._group.comm
        mine = [statistics.median(column) for column in zip(*self._steps[-STEPS:], strict=True)]
        busy = resources.cores() < 2 * comm.local_size
        step, compute, backward, memory, any_busy = slowest(
            comm, *mine, _most_memory(device), float(busy)
        )
        links = measure_links(comm, device)
        known = record.run_folder
        folder = os.environ.get(RUN_DIR) if known is None else known.path
        if comm.rank:
            return
        if folder is None:
            log.warning(
                "%s is set, but this run has no folder for the result: set HPC_DL_RUN_DIR to one",
                VARIABLE,
            )
            return
        sizes, times = (comm.size, comm.local_size), (step, compute, backward)
        found = MeasuredStep(*sizes, *times, parameters, int(memory), not any_busy, links)
        try:
            Path(folder).mkdir(parents=True, exist_ok=True)
            found.write(Path(folder))
        except OSError as error:
            log.warning("the measured steps cannot be written into %s: %s", folder, error)


def _most_memory(device: Any) -> int:
    """Return the most bytes that this rank has used so far, of its GPU or else of the host."""
    if device is not None:
        gpus: Any = gpu_module(device)
        if hasattr(gpus, "max_memory_allocated"):
            return int(gpus.max_memory_allocated(device))
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
