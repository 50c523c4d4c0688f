"""Save in the background: the training waits for one copy of the state in memory, and goes on.

Hashing, comparing and writing are done from that copy on a thread (Mohan et al., "CheckFreq",
FAST 2021; Nicolae et al., "DeepFreeze", CCGrid 2020). Tensors on accelerators are compared first,
so that each rank copies only the pieces that it writes; see ``device_state``.
"""

import atexit
import logging
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.checkpoint.coordination import Ranks
from hpc_dl.checkpoint.device_state import (
    PinnedBuffer,
    Transfer,
    numpy_dtype,
    view_on_host,
    wrap_device_tensors,
)
from hpc_dl.checkpoint.divergence import DivergenceMonitor, earliest_divergence
from hpc_dl.checkpoint.levels.nodes import Level
from hpc_dl.checkpoint.levels.save import save_on_nodes_first
from hpc_dl.checkpoint.manifest import DIVERGED_KEY
from hpc_dl.checkpoint.planner import Planner
from hpc_dl.checkpoint.save import Saved, read_back, save
from hpc_dl.checkpoint.store import Store
from hpc_dl.checkpoint.tree import Flat, flatten
from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import gpu_module, is_device_tensor, torch_view
from hpc_dl.core.arrays.layout import ALIGNMENT
from hpc_dl.observe.divergence import Divergence

log = logging.getLogger("hpc_dl.checkpoint")

#: Seconds after which a wait for the disk is logged, and again after twice as many.
WARN_AFTER = 60.0


class Retention(NamedTuple):
    """Which checkpoints are kept."""

    newest: int | None
    """Those of so many steps; None: of all."""
    every: int | None
    """Those of multiples of so many steps are never removed."""


class Destination(NamedTuple):
    """Where some ranks write together."""

    store: Store
    """The folder that all of them see."""
    ranks: Ranks
    facts: Mapping[str, Any]
    """What manifests say of the run."""
    level: Level | None = None
    """The nodes' own disks, which are written first."""
    planner: Planner | None = None
    """Keeps the plan from one save to the next."""

    def save(
        self, step: int, state: Callable[[], Flat], divergence: Divergence | None = None
    ) -> Saved:
        """Write one checkpoint, marked as diverged if any rank passes a ``divergence``.

        Collective: every rank must call it.
        """
        found = self.ranks.run_and_reduce(
            f"checking step {step}", lambda: divergence, lambda *both: earliest_divergence(both)
        )
        agreed = None if found is None else Divergence(*found)
        facts = self.facts if agreed is None else {**self.facts, DIVERGED_KEY: agreed._asdict()}
        if self.level is None:
            saved = save(step, state, self.store, self.ranks, facts, planner=self.planner)
        else:
            saved = save_on_nodes_first(
                step, state, self.store, self.ranks, facts, self.level, self.planner
            )
        return saved._replace(divergence=agreed)

    def remove_old(self, saved: Saved, retention: Retention) -> None:
        """Remove old checkpoints once the new one has been read back."""
        newest, every = retention
        self.ranks.run_and_reduce(
            f"reading back step {saved.step}",
            lambda: read_back(saved),
            finish=lambda _: len(self.store.prune(newest, keep_every=every)),
        )


class Writer:
    """Writes the checkpoints of this rank, one at a time; all ranks make the same calls."""

    def __init__(
        self,
        destination: Destination,
        retention: Retention,
        background: bool,
        monitor: DivergenceMonitor | None = None,
    ):
        """Prepare to write.

        Args:
            destination: may be replaced between two saves, also while one is being written.
            retention: which older checkpoints are kept.
            background: copy the state and write it while the training goes on, if the ranks can.
            monitor: checks the parameters that are saved.
        """
        self.destination, self._monitor = destination, monitor
        self.divergence: Divergence | None = None
        """Set if the last checkpoint has non-finite parameters."""
        self.last_complete: int | None = None
        """The step of the last checkpoint that is complete, as far as is known."""
        self.stall = self.write = 0.0
        """Seconds that the last save kept the training waiting, and that it then took."""
        self._retention, self._background = retention, background
        self._buffer, self._pinned = HostBuffer(), PinnedBuffer()
        self._has_reserved = False
        self._task: SaveTask | None = None
        self._began_with = destination

    @property
    def background(self) -> bool:
        """Whether the training goes on while a checkpoint is written."""
        return self._background and self.destination.ranks.concurrent

    @property
    def save_seconds(self) -> float:
        """What the last save took from beginning to end."""
        return self.stall + self.write

    @property
    def busy(self) -> bool:
        """Whether a save is being written."""
        return self._task is not None and self._task.running

    @property
    def step_under_way(self) -> int | None:
        """The step that was saved last, unless ``finish`` was called since then."""
        return None if self._task is None else self._task.step

    @property
    def began_with_other_ranks(self) -> bool:
        """Whether ``destination`` was replaced after the last save in the background began."""
        return self._began_with is not self.destination

    @property
    def failed(self) -> bool:
        """Whether the last save has failed; ``finish`` raises its error."""
        return self._task is not None and not self.busy and self._task.error is not None

    def begin(self, step: int, state: Callable[[], Any]) -> None:
        """Save the nested state of a step, in the background if possible.

        If a save is still being written, this waits for it: there is memory for one copy only.

        Raises:
            CheckpointError: on all ranks: the save before failed, or this one without a background.
        """
        self.finish()
        if not self.background:
            self.save_now(step, state)
            return
        start = time.monotonic()
        destination, transfer = self.destination, Transfer(self._pinned.copy)
        divergence = self._check(step)
        copy = _defer_error(lambda: self._snapshot(state(), transfer))
        self.stall, self._has_reserved = time.monotonic() - start, True

        def write() -> None:
            try:
                saved = destination.save(step, copy, divergence)
            finally:
                transfer.cancel()
            self.write = max(0.0, time.monotonic() - start - self.stall)
            self._record(saved)
            destination.remove_old(saved, self._retention)

        self._task, self._began_with = SaveTask(step, write), destination
        if transfer.is_needed:
            transfer.serve()
            self.stall = time.monotonic() - start

    def _check(self, step: int) -> Divergence | None:
        return None if self._monitor is None else self._monitor.check(step)

    def _snapshot(self, state: Any, transfer: Transfer | None) -> Flat:
        """Flatten a state for saving; with ``transfer``, for saving in the background."""
        flat = flatten(state)
        on_host, on_device = _split_by_memory(flat.tensors)
        if transfer is not None:
            on_host = self._buffer.copy(Flat(None, on_host)).tensors
            transfer.is_needed = bool(on_device)
        wrapped = wrap_device_tensors(on_device, transfer, self.destination.ranks.size > 1)
        both = {**on_host, **wrapped}
        return flat._replace(tensors={path: both[path] for path in flat.tensors})

    def save_now(self, step: int, state: Callable[[], Any], tidy: bool = True) -> None:
        """Save and return when the checkpoint is complete; nothing is copied.

        Args:
            step: how many are complete.
            state: returns the nested state.
            tidy: also read it back and remove old checkpoints, for which a job that is about to be
                killed has no time.

        Raises:
            CheckpointError: on all ranks.
        """
        self.finish()
        start = time.monotonic()
        divergence = self._check(step)
        flat = _defer_error(lambda: self._snapshot(state(), None))
        saved = self.destination.save(step, flat, divergence)
        self.stall, self.write = time.monotonic() - start, 0.0
        self._record(saved)
        if tidy:
            self.destination.remove_old(saved, self._retention)

    def reserve(self, state: Callable[[], Any]) -> None:
        """Allocate the memory for a copy, so that the first save does not wait for it."""
        if not self.background or self._task is not None or self._has_reserved:
            return
        self._has_reserved, size = True, self.destination.ranks.size
        # In this thread: reading a sharded Keras variable may have to wait for its all-gather.
        tensors = {path: _unwrapped(x) for path, x in flatten(state()).tensors.items()}

        def allocate() -> None:
            with suppress(Exception):  # the first save reports it on all ranks
                on_host, on_device = _split_by_memory(tensors)
                self._buffer.reserve(on_host)
                if on_device:
                    device = next(iter(on_device.values())).device
                    # A new thread starts on device 0, which belongs to another rank.
                    gpu_module(device).set_device(device)
                    # The least that this rank will write; the first save adds the rest.
                    self._pinned.reserve(sum(x.nbytes for x in on_device.values()) // size)

        self._task = SaveTask(0, allocate)

    def finish(self) -> None:
        """Wait until nothing is being written.

        Raises:
            CheckpointError: on all ranks: the last save has failed. It is raised once.
        """
        task, self._task = self._task, None
        if task is not None:
            task.wait()
            if task.error is not None:
                raise task.error

    def _record(self, saved: Saved) -> None:
        first, self.last_complete = self.last_complete is None, saved.step
        self.divergence = saved.divergence
        if self._monitor is not None and saved.divergence is not None:
            self._monitor.report(saved.divergence)
        if self.destination.ranks.rank == 0:
            log.log(
                logging.INFO if first else logging.DEBUG,
                "saved step %d in %s: the training waited for %.2f s, writing took %.2f s",
                saved.step,
                saved.folder,
                self.stall,
                self.write,
            )


def _defer_error(prepare: Callable[[], Flat]) -> Callable[[], Flat]:
    """Call ``prepare`` now; return a function that returns its result, or raises its error.

    An error on one rank is then raised where the ranks run together, and all of them learn of it.
    """
    try:
        state = prepare()
    except Exception as caught:
        error = caught

        def fail() -> Flat:
            raise error

        return fail
    return lambda: state


class SaveTask:
    """A save on a thread of its own; a program that ends earlier waits for it."""

    def __init__(self, step: int, call: Callable[[], None]):
        """Start the thread."""
        self.step, self._call = step, call
        self.error: Exception | None = None
        self._thread = threading.Thread(target=self._run, name="hpc_dl.checkpoint", daemon=True)
        atexit.register(self.wait)
        self._thread.start()

    @property
    def running(self) -> bool:
        """Whether the thread is still at work."""
        return self._thread.is_alive()

    def wait(self) -> None:
        """Wait for the end of the thread; log a warning if that takes long."""
        timeout = WARN_AFTER
        while self.running:
            self._thread.join(timeout)
            if self.running:
                log.warning(
                    "waiting for more than %.0f s for step %d to be written: is the disk, or its "
                    "server, alive?",
                    timeout,
                    self.step,
                )
                timeout *= 2
        atexit.unregister(self.wait)

    def _run(self) -> None:
        try:
            self._call()
        except Exception as error:
            self.error = error


class HostBuffer:
    """Host memory for one copy of a state, reused from one checkpoint to the next."""

    def __init__(self) -> None:
        self._memory = np.empty(0, np.uint8)

    @property
    def nbytes(self) -> int:
        """The allocated size."""
        return self._memory.nbytes

    def reserve(self, tensors: Mapping[str, Any]) -> None:
        """Allocate memory for tensors like these."""
        self._allocate_for(list(map(memory_of, tensors.values())))

    def copy(self, flat: Flat) -> Flat:
        """Copy all tensors; the result holds arrays in this memory until the next call."""
        sources = {path: memory_of(tensor) for path, tensor in flat.tensors.items()}
        self._allocate_for(sources.values())
        arrays: dict[str, Array] = {}
        offset = 0
        for path, source in sources.items():
            nbytes = int(source.nbytes)
            target = self._memory[offset : offset + nbytes].view(_dtype(source))
            target = target.reshape(source.shape)
            if is_device_tensor(source):
                torch_view(target).copy_(source, non_blocking=True)
            else:
                np.copyto(target, source)
            arrays[path] = target
            offset += _aligned(nbytes)
        _wait_for_devices(sources.values())
        return flat._replace(tensors=arrays)

    def _allocate_for(self, sources: Iterable[Any]) -> None:
        sources = list(sources)
        needed = sum(_aligned(int(source.nbytes)) for source in sources)
        if needed > self._memory.nbytes:
            self._memory = np.empty(0, np.uint8)  # never two of them at once
            self._memory = _allocate(needed, pinned=any(map(is_device_tensor, sources)))


def as_host_arrays(flat: Flat) -> Flat:
    """Return the same state with host arrays; tensors in host memory are not copied."""
    return flat._replace(tensors={path: host_array(x) for path, x in flat.tensors.items()})


def host_array(tensor: Any) -> Array:
    """Return the value of a tensor or variable; it is copied only if an accelerator holds it."""
    source = memory_of(tensor)
    return view_on_host(source.cpu() if is_device_tensor(source) else source)


def memory_of(tensor: Any) -> Any:
    """Return a host array without a copy, or the tensor itself if an accelerator holds it."""
    tensor = _unwrapped(tensor)
    return tensor.detach() if is_device_tensor(tensor) else view_on_host(tensor)


def _unwrapped(tensor: Any) -> Any:
    """Return the backend's tensor inside a Keras variable, or any other tensor itself."""
    keras = sys.modules.get("keras")
    return tensor.value if keras is not None and isinstance(tensor, keras.Variable) else tensor


def _split_by_memory(tensors: Mapping[str, Any]) -> tuple[dict[str, Array], dict[str, Any]]:
    """Return the arrays in host memory and the tensors on accelerators, by path."""
    sources = {path: memory_of(tensor) for path, tensor in tensors.items()}
    on_device = {path: x for path, x in sources.items() if is_device_tensor(x)}
    return {path: x for path, x in sources.items() if path not in on_device}, on_device


def _dtype(source: Any) -> np.dtype[Any]:
    return numpy_dtype(source) if is_device_tensor(source) else np.dtype(source.dtype)


def _aligned(nbytes: int) -> int:
    return -(-nbytes // ALIGNMENT) * ALIGNMENT


def _allocate(nbytes: int, *, pinned: bool) -> Array:
    if pinned:  # accelerators copy into pinned memory by themselves
        torch = sys.modules["torch"]
        return np.asarray(torch.zeros(nbytes, dtype=torch.uint8, pin_memory=True).numpy())
    memory = np.empty(nbytes, np.uint8)
    memory.fill(0)  # the system hands out pages when they are first written to
    return memory


def _wait_for_devices(sources: Iterable[Any]) -> None:
    for device in {source.device for source in sources if is_device_tensor(source)}:
        gpu_module(device).current_stream(device).synchronize()
