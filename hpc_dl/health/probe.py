"""The part of the health monitor that runs inside each rank.

One thread answers the node's monitor (``monitor.py``) once a second. The training thread only
increments counters. A rank that holds the GIL or is stopped does not answer, which tells the
monitor just that.
"""

import _thread
import atexit
import json
import math
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any

from hpc_dl.core import processes
from hpc_dl.core.step_clock import clock
from hpc_dl.health import collectives, frames
from hpc_dl.health.frames import Frame
from hpc_dl.health.instrumentation import (
    current_frames,
    frame_chain,
    is_first_sight,
    observed,
    other_frames,
)
from hpc_dl.health.memory_usage import device_memory
from hpc_dl.health.settings import ABANDON_TICKS, DUMP_SIGNAL, RUN_SAMPLE, TICK, hang_timeout
from hpc_dl.health.threads import start_hidden


def _run_folder() -> str | None:
    """On rank 0, return the run directory that the script has chosen, if any."""
    if clock.run_folder is None or os.environ.get("RANK", "0") != "0":
        return None
    return os.path.abspath(clock.run_folder)


#: Name -> function that returns a small JSON value for the observers, without synchronizing a
#: device. They are called on the probe's thread every other tick, and at exit.
samplers: dict[str, Callable[[], Any]] = {
    "memory": device_memory,
    RUN_SAMPLE: _run_folder,
}
#: Whether the node's monitor is watching this process.
is_active = False
#: Set by an adapter whose collectives the probe cannot see, and keep a thread busy while they wait.
threads_spin = False

_events = 0
_is_exempt = False
#: The fewest ticks for which a script stands still before its GPU is queried.
_MIN_STILL_TICKS = 3


def progress() -> None:
    """Tell the hang detection that this rank is making progress.

    Steps, batches and collectives count automatically, and for ``--hang-timeout`` so do computation
    and file I/O. Call this in a loop that legitimately waits for something else, such as an
    external service, or whose work may outlast ``--step-timeout``. It counts on any thread of the
    rank, but not in a loader's worker process, and costs nothing if the job is not monitored.
    """
    global _events
    _events += 1


@contextmanager
def without_timeouts() -> Iterator[None]:
    """Report `progress` throughout a block, whatever the rank does in it."""
    global _is_exempt
    _is_exempt = True
    try:
        yield
    finally:
        _is_exempt = False


def user_line() -> str:
    """Return the line of the user's code that the main thread is at, such as ``train.py:41``."""
    main = current_frames().get(threading.main_thread().ident or 0)
    found = frames.user_frame([_describe(frame) for frame in frame_chain(main)])
    return found.place if found else "an unknown line"


class GpuWait:
    """Tells a wait for a GPU from computation, although CUDA spins while it waits.

    The proof is an event on the default stream that has not completed a tick later. CUDA forbids
    such a query while another thread captures a graph. So the GPU is left alone until the script
    has stood still for a tenth of the hang timeout, and always in a job without one.

    Args:
        timeout: The hang timeout in seconds, or 0 for none.
    """

    def __init__(self, timeout: float) -> None:
        self._patience = max(_MIN_STILL_TICKS, timeout / TICK / 10) if timeout else math.inf
        self._ticks = 0
        self._events: list[Any] = []

    def reset(self) -> None:
        """Record that the script has moved on."""
        self._ticks = 0

    def is_waiting(self, module: Any, devices: Iterable[int]) -> bool:
        """Return whether the GPUs still have the work of the last tick at which the script stood.

        Args:
            module: ``torch.cuda`` or ``torch.xpu``.
            devices: The devices on which this process has a context.
        """
        self._ticks += 1
        if self._ticks < self._patience:
            return False
        try:
            if not all(event.query() for event in self._events):
                return True
            # The current stream is per thread, so on this one it is the default stream.
            self._events = [module.current_stream(device).record_event() for device in devices]
        except RuntimeError:  # The script gets the same error at its next call.
            self._events = []
        return False


class Probe:
    """Answers the requests of the node's monitor, on a thread that ``threading`` does not list.

    Args:
        link: The connection to the monitor.
        monitor: The monitor's PID.
    """

    def __init__(self, link: socket.socket, monitor: int) -> None:
        global is_active
        self.monitor = monitor
        self.thread = 0
        self._link = link
        self._process = os.getpid()
        self._main = _thread.get_ident()
        self._main_clock = time.pthread_getcpuclockid(self._main)
        #: Held while the thread works, so that the interpreter does not exit meanwhile.
        self._busy = _thread.allocate_lock()
        self._ticks = 0
        self._count = 0
        self._position = 0
        self._was_waiting = False
        self._allocations: dict[int, int] = {}
        self._gpu = GpuWait(hang_timeout(os.environ))
        # If this fails, the link must be freed: an open but silent one looks like a held GIL.
        start_hidden(self._run, DUMP_SIGNAL)
        is_active = True
        atexit.register(self._finish)
        os.register_at_fork(after_in_child=link.close)

    def _run(self) -> None:
        global is_active
        try:
            self._serve()
            reason = "it has exited"
        except TimeoutError:
            # The coordinator would otherwise take this healthy node for a frozen one.
            with suppress(OSError):
                os.kill(self.monitor, signal.SIGKILL)
            reason = "it does not respond"
        except Exception as error:
            reason = "it has exited" if isinstance(error, ConnectionError) else repr(error)
        is_active = False
        with suppress(OSError):
            self._link.close()
            time.sleep(TICK)  # The whole job may be being killed.
            if os.environ.get("LOCAL_RANK", "0") == "0" or not reason.startswith("it "):
                text = f"the health monitor of {socket.gethostname()} has failed ({reason})"
                os.write(2, f"hpc-dl: {text}; the job continues without hang detection\n".encode())

    def _serve(self) -> None:
        self._link.settimeout(TICK)
        self.thread = _thread.get_native_id()
        self._send({"thread": self.thread})
        missed = 0  # Ticks are counted, because the whole job may have been suspended.
        while True:
            try:
                request = self._link.recv(1)
            except TimeoutError:
                with self._busy:  # After `_finish`, the monitor is right not to ask.
                    missed += 1
                if missed < ABANDON_TICKS:
                    continue
                raise
            if not request:
                return
            missed = 0
            with self._busy:
                if request == b"d":
                    self._send({"details": self._details()})
                else:
                    self._send(self._sample())

    def _send(self, message: dict[str, Any]) -> None:
        self._link.settimeout(ABANDON_TICKS * TICK)
        self._link.sendall(json.dumps(message).encode() + b"\n", socket.MSG_NOSIGNAL)
        self._link.settimeout(TICK)

    def _finish(self) -> None:
        """Park the thread for good: Python would abort if it ended it inside a call to torch."""
        if os.getpid() == self._process and self._busy.acquire(timeout=TICK):
            with suppress(OSError):
                message = {"finished": True, "steps": observed.steps, "samples": _take_samples()}
                flags = socket.MSG_NOSIGNAL | socket.MSG_DONTWAIT
                self._link.send(json.dumps(message).encode() + b"\n", flags)

    def _sample(self) -> dict[str, Any]:
        self._ticks += 1
        if _is_exempt:
            progress()
        if observed.has_unsampled_step:
            observed.has_unsampled_step = False
            observed.other_steps += 1
        steps = observed.steps + observed.other_steps
        count = steps + observed.batches + observed.other_batches + _events + collectives.count()
        message: dict[str, Any] = {"steps": observed.steps, **_membership()}
        message["has_stepped"] = steps > 0
        if self._ticks % 2:
            message["samples"] = _take_samples()
        if count == self._count:  # The stack matters only while the counters stand still.
            message["main"] = main = self._sample_main_thread()
            # DDP waits for Gloo inside `backward`, where only the flight recorder shows it.
            waits = main["waiting"] or main["in_flight"] or collectives.is_in_flight(False)
            message["waits"] = waits
        else:
            self._was_waiting = False
            self._gpu.reset()
        self._count = count
        message["count"] = count
        return message

    def _sample_main_thread(self) -> dict[str, Any]:
        """Return the fields of an ``activity.MainThread``."""
        sample = self._sample_stacks(in_own_call=bool(collectives.own_call()))
        accelerator, allocations = _accelerator()
        if accelerator and not sample["in_flight"]:
            sample["in_flight"] = collectives.is_in_flight(not sample["moved"])
        if sample["moved"] or allocations != self._allocations:
            self._gpu.reset()
        elif accelerator and not (sample["in_flight"] or sample["waits_for_gpu"]):
            sample["waits_for_gpu"] = self._gpu.is_waiting(accelerator, allocations)
        self._allocations = allocations
        return {
            **sample,
            "cpu": time.clock_gettime(self._main_clock),
            "threads_spin": threads_spin or "horovod.common.basics" in sys.modules,
            "allocations": sum(allocations.values()),
            "usage": processes.usage(f"self/task/{self._process}")[0],
        }

    def _sample_stacks(self, in_own_call: bool) -> dict[str, bool]:
        """Return the fields that come from the threads' stacks.

        Nothing here may do I/O or otherwise release the GIL. The frames would keep the locals of
        a call that returns meanwhile, and Dynamo restores the grad mode in the destructor of one.
        """
        chains = {ident: frame_chain(frame) for ident, frame in other_frames().items()}
        chain = chains.get(self._main, [])
        files = (frame.f_code.co_filename for found in chains.values() for frame in found)
        stack = [_describe(frame) for frame in chain]
        position = hash(tuple((id(frame.f_code), frame.f_lasti) for frame in chain))
        moved = position != self._position
        self._position = position
        in_flight = in_own_call or frames.has_backend_call(files)
        # The script may compute while another thread serves an asynchronous collective.
        waiting = bool(frames.communication_call(stack)) or (
            in_flight and frames.is_in_hpc_dl(stack)
        )
        called = len(frames.library_part(stack))
        # Without counters, many short calls from one line would look like a single long call.
        is_new = waiting and called > 0 and is_first_sight(chain[called - 1])
        called_again = is_new and self._was_waiting
        self._was_waiting = waiting
        if stack and "/tensorflow/" in stack[0].file:  # It has no hook for the steps of a graph.
            called_again |= is_first_sight(chain[0])
        # One long call of `synchronize` needs no further proof, whichever stream it waits for.
        synchronizes = bool(stack) and frames.is_synchronize(stack[0])
        return {
            "waits_for_gpu": synchronizes and not is_first_sight(chain[0]),
            "moved": moved,
            "waiting": waiting,
            "called_again": called_again,
            "in_flight": in_flight,
        }

    def _details(self) -> dict[str, Any]:
        threads = other_frames()
        order = sorted(threads, key=lambda ident: ident != self._main)
        stacks = [[_describe(frame) for frame in frame_chain(threads[ident])] for ident in order]
        del threads
        return {"stacks": stacks, "call": collectives.pending_call()}


def _take_samples() -> dict[str, Any]:
    found = {}
    for name, sample in list(samplers.items()):
        try:
            found[name] = json.loads(json.dumps(sample()))
        except Exception as error:
            samplers.pop(name, None)
            with suppress(OSError):
                os.write(2, f"hpc-dl: {name} is no longer monitored ({error!r})\n".encode())
    return found


def _describe(frame: FrameType) -> Frame:
    return Frame(frame.f_code.co_filename, frame.f_lineno or 0, frame.f_code.co_name)


def _accelerator() -> tuple[Any, dict[int, int]]:
    """Return torch's module of the accelerator in use, and the allocations on each used device."""
    for name in ("torch.cuda", "torch.xpu"):
        module: Any = sys.modules.get(name)
        if getattr(module, "_initialized", False):
            try:
                # The current device is per thread, and asking for it could create a context.
                found = map(module.memory_stats_as_nested_dict, range(module.device_count()))
                counts = [one["allocation"]["all"]["allocated"] if one else 0 for one in found]
            except (AttributeError, KeyError, RuntimeError):
                return module, {}
            return module, {device: count for device, count in enumerate(counts) if count}
    return None, {}


def _membership() -> dict[str, Any]:
    """Return the current rank and size of a fault-tolerant job. The rank of a spare is None."""
    if observed.rank_and_size is None:
        return {}
    rank, size = observed.rank_and_size()
    return {"rank": rank, "size": size} if size else {}
