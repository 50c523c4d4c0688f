"""The ``torch`` communicator for elastic jobs, with abortable NCCL or RCCL collectives.

Host arrays use the ``tcp`` communicator's transport. Gloo is not used, because it cannot be
interrupted while it waits for a stopped or unreachable rank.
"""

import os
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, TypeVar

import numpy as np
import torch

from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.elastic.new_rank import WarmupCommunicator
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.protocol import Array, Work
from hpc_dl.comm.queue import CommQueue, QueuedWork, completed
from hpc_dl.comm.streams import StreamQueue, device_module
from hpc_dl.comm.tcp.communicator import TcpCommunicator
from hpc_dl.comm.tcp.member import Member, local_member
from hpc_dl.comm.tcp.roster import MAX_TIMEOUT, MIN_TIMEOUT
from hpc_dl.comm.torch.communicator import make_process_group
from hpc_dl.comm.torch.devices import DeviceCollectives, DeviceTensors, check_backend, has_nccl2
from hpc_dl.comm.torch.store import START_TIMEOUT, dist, host_elastic_store, open_store
from hpc_dl.core.arrays import gpu_module, is_device_tensor
from hpc_dl.core.arrays.gpus import used_device
from hpc_dl.core.environment import temporary_variables
from hpc_dl.errors import HpcDlError
from hpc_dl.stopping.shutdown import at_clean_exit

T = TypeVar("T")
#: The name of the abort method in torch 2.8 and later, and before that.
_ABORT_METHODS = ("abort", "_abort")
#: Seconds within which the GPU must become idle after an abort.
_ABORT_TIMEOUT = 30.0
#: Seconds within which an aborted call returns, unless it is stuck connecting the ranks.
_RETURN_TIMEOUT = 2.0
#: By default, NCCL's process group terminates the process when a peer is gone.
_SURVIVE = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    # After an error, the watchdog sleeps for four times this long, and the exit waits for it.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1000",
}
#: Seconds between two queries of the backend for an asynchronous error.
_ERROR_POLL_INTERVAL = 1.0
#: Numbers the groups whose store this process hosts, so that they use different keys.
_connections = count()
#: Seconds within which the roster detects a rank failure that has broken a collective.
_ROSTER_TIMEOUT = MIN_TIMEOUT + 5


def make_world(backend: str = "auto") -> ElasticCommunicator:
    """Connect all workers of an elastic job. For ``backend``, see ``communicator.make_world``."""
    check_backend(backend)
    world = connect_elastic(local_member(), backend)
    at_clean_exit(world.quiesce)
    return world


def connect_elastic(member: Member, backend: str = "auto") -> ElasticCommunicator:
    """Connect the workers of the job that ``member`` is in."""
    connect = partial(ElasticGroup, member, backend)
    return ElasticCommunicator(member, connect, WarmupGroup, StreamQueue("hpc_dl.torch"))


class ElasticGroup(DeviceTensors, TcpCommunicator):
    """Communicator of an elastic job's current workers. All calls fail once a worker is lost."""

    name = "torch"

    def __init__(self, member: Member, backend: str, members: Sequence[int], label: str):
        """Connect a set of members. Collective: every one of them must call it.

        Args:
            backend: The backend for device tensors; see ``communicator.make_world``.
            members: Member numbers, in rank order.
            label: A unique name for the group.
        """
        self._backend = backend
        self._recoverable = RecoverableCollectives(len(members), self._explain, self._handle_error)
        super().__init__(member, members, label)

    def remove_members(self, members: set[int]) -> None:
        super().remove_members(members)
        if not members.isdisjoint(self._members):
            self._recoverable.interrupt("a rank is lost")

    # --- tensors on GPUs ------------------------------------------------------------

    def _make_collectives(self, backend: str, device: torch.device) -> DeviceCollectives:
        """Connect the devices, through a store that rank 0 hosts."""
        host = self._member.connections.peers[self._member.number].host
        store = None
        address = ""
        if self.rank == 0:
            store = host_elastic_store(host, self.size)
            address = f"{host} {store.port} {next(_connections)}"
        texts = TcpCommunicator._allgather(self, np.frombuffer(address.encode(), np.uint8))
        first, port, prefix = texts[0].tobytes().decode().split()

        def connect() -> Any:
            own = dist.PrefixStore(prefix, store or open_store(first, int(port), None, False))
            group = make_process_group(
                own, self.rank, self.size, backend, host, abortable=True, device=device
            )
            if backend == "nccl":
                _initialize_nccl(group, device)
            return group

        self._recoverable.connect(connect)
        return self._recoverable

    def _explain(self, error: RuntimeError) -> RuntimeError:
        """Translate a torch error into ``PeerFailedError`` if a rank failure caused it.

        The connections of a lost rank break before the roster reports the loss, so this waits for
        the roster.
        """
        if isinstance(error, torch.OutOfMemoryError) or not self._wait_for_loss(_ROSTER_TIMEOUT):
            return error
        return PeerFailedError(f"a rank is lost ({str(error).splitlines()[0]})")

    def _wait_for_loss(self, timeout: float) -> bool:
        """Return whether the roster reports a rank of this group as lost within ``timeout``."""
        members = set(self._members)
        return self._member.wait(lambda: not members.isdisjoint(self._member.view.lost), timeout)

    def _handle_error(self) -> None:
        """Turn an asynchronous error of the backend into the loss of one rank.

        After a network error the collectives never complete, although all ranks may be alive. The
        first rank to report it exits, so the job recovers as from any loss, and replaces that rank.
        If the new group cannot complete a collective either, the fault has lasted and the job ends.
        """
        member = self._member
        has_worked = self._recoverable.has_worked
        timeout = _ROSTER_TIMEOUT if has_worked else MAX_TIMEOUT + 5
        if self._wait_for_loss(timeout):
            return
        error = f"the GPUs' backend reported a network error on {member.node(member.number)}"
        if not has_worked:
            member.fail(
                f"{error} before the ranks had completed a collective. Check the network between "
                "the GPUs with NCCL_DEBUG=WARN, and start the job again from its checkpoint"
            )
            return
        # Groups that were split off share the label, so that one fault costs only one rank.
        label = f"{self._label.partition('/')[0]}|network error"
        member.publish(label, str(member.number))
        member.wait(lambda: label in member.published)
        if member.published[label] == str(member.number):
            member.withdraw(f"{error}; the other ranks reconnect without this one")

    def wait_for_devices(self) -> None:
        self._recoverable.synchronize()

    def _allgather(self, x: Array) -> list[Array]:
        if is_device_tensor(x) and x.ndim:
            return self._allgather_device(x)
        return TcpCommunicator._allgather(self, x)

    def _alltoall(self, parts: list[Array]) -> list[Array]:
        if is_device_tensor(parts[0]):
            return self._alltoall_device(parts)
        return TcpCommunicator._alltoall(self, parts)

    # --- groups ---------------------------------------------------------------------

    def split(self, color: int | None, key: int = 0) -> "ElasticGroup | None":
        ranks = self._choose_ranks(color, key)
        if ranks is None:
            return None
        members = [self._members[rank] for rank in ranks]
        label = f"{self._label}/{self._splits}.{color}"
        return ElasticGroup(self._member, self._backend, members, label)

    def abandon(self) -> None:
        super().abandon()
        self._recoverable.abandon()

    def quiesce(self) -> None:
        super().quiesce()
        self._recoverable.close()


class WarmupGroup(DeviceTensors, WarmupCommunicator):
    """Communicator of a new rank before its admission; device tensors go through the host."""

    name = "torch"
    _backend = "auto"
    _gpus_are_connected = True  # There are no peers yet.

    def _make_collectives(self, backend: str, device: torch.device) -> DeviceCollectives:
        raise AssertionError("there is nobody to connect to yet")

    def _broadcast_device(self, x: Any, root: int) -> None:
        self._broadcast(np.empty(0, np.uint8), root)  # counts the call


# --- collectives that can be aborted ----------------------------------------------------


class RecoverableCollectives(DeviceCollectives):
    """The collectives of a process group, issued through a helper thread that can be abandoned.

    NCCL's collectives usually wait on the GPU, where they can be aborted. But the host waits while
    NCCL connects the ranks, and torch cannot abort a communicator that is being initialized. The
    helper thread is then left behind, until NCCL notices the loss or the start timeout expires. The
    caller waits until each collective is enqueued, so they are still issued in program order.
    """

    def __init__(
        self,
        size: int,
        explain: Callable[[RuntimeError], RuntimeError],
        on_error: Callable[[], None] | None = None,
    ):
        """Create the collectives of ``size`` ranks, to be connected later.

        Args:
            explain: Translates a torch error, whose cause may be a rank failure, into the error to
                raise.
            on_error: Called once, on another thread, if the backend reports an asynchronous error.
        """
        super().__init__(_GroupProxy(self._issue), size)
        self._backend: Any = None
        self._explain = explain
        self._queue = CommQueue("hpc_dl.devices")
        self._lock = threading.Lock()
        self._lost = ""
        self._under_way: QueuedWork | None = None
        self._busy_streams: set[Any] = set()
        """The streams with collectives that the host has not waited for."""
        self._device: int | None = None
        self._aborting: threading.Thread | None = None
        self._on_error = on_error
        self._released = threading.Event()
        self.has_worked = False
        """Whether a collective is known to have completed on the device."""

    def connect(self, make_group: Callable[[], Any]) -> None:
        """Create the process group. Collective: every rank must call it."""
        if (gpus := device_module()) is not None:
            self._device = used_device(gpus)

        def make_backend() -> None:
            group = make_group()
            with self._lock:
                if not self._lost:
                    self._backend = group
                    return
            _abort(group)  # The caller has gone on without it.

        # Before 2.16, torch takes the limit of the initialization from this variable, at first use.
        name = "TORCH_NCCL_NONBLOCKING_TIMEOUT"
        seconds = os.environ.get(name, f"{START_TIMEOUT.total_seconds():.0f}")
        with temporary_variables({**_SURVIVE, name: seconds}):
            self._run(make_backend)
        if self._on_error is not None:
            arguments = weakref.ref(self), self._released
            threading.Thread(
                target=_watch_for_error, args=arguments, name="hpc_dl.errors", daemon=True
            ).start()

    def check_error(self) -> bool:
        """Call ``on_error`` and return True if the backend has an asynchronous error."""
        if self._lost or not _has_error(self._backend):
            return False
        assert self._on_error is not None
        self._on_error()
        return True

    def _issue(self, name: str, *args: Any) -> None:
        """Enqueue a collective of the backend in this thread's stream and inference mode."""
        tensor = args[0][0] if isinstance(args[0], list) else args[0]
        device = tensor.device
        gpus = gpu_module(device)
        inference = torch.is_inference_mode_enabled()
        backend = self._backend
        stream = gpus.current_stream(device)
        self._device = device.index

        def issue() -> None:
            mode = torch.inference_mode() if inference else torch.no_grad()
            with mode, gpus.stream(stream):
                getattr(backend, name)(*args).wait()

        self._busy_streams.add(stream)
        self._run(issue)

    def _select_device(self) -> None:
        """Select the rank's device. A new thread starts on device 0 and would create a context."""
        if self._device is not None:
            gpu_module().set_device(self._device)

    def _run(self, call: Callable[[], T]) -> T:
        """Run a call on the helper thread, and wait until it returns or a rank is lost.

        Raises:
            PeerFailedError: A rank is lost.
        """

        def run() -> T:
            self._select_device()
            return call()

        with self._lock:
            if self._lost:
                raise PeerFailedError(self._lost)
            work = self._queue.submit(run)
            self._under_way = work
        work.finished.wait()
        if self._lost:
            raise PeerFailedError(self._lost)
        try:
            result: T = work.wait()
        except RuntimeError as error:
            if (explained := self._explain(error)) is error:
                raise
            raise explained from error
        return result

    def interrupt(self, reason: str) -> None:
        """Fail the current call and all later ones, and abort the collectives on the device."""
        with self._lock:
            if self._lost:
                return
            self._lost = reason
            if self._backend is not None:
                self._aborting = threading.Thread(
                    target=self._free_gpu, name="hpc_dl.abort", daemon=True
                )
                self._aborting.start()
            if self._under_way is not None:
                self._under_way.finished.set()

    def _free_gpu(self) -> None:
        self._select_device()
        _abort(self._backend)
        # The helper thread may be enqueuing a collective, which the synchronization must cover.
        self._queue.submit(lambda: None).finished.wait(_RETURN_TIMEOUT)
        if self._device is not None:
            gpu_module().synchronize()

    def abandon(self) -> None:
        """Abort the process group and release it, without involving the other ranks.

        Raises:
            HpcDlError: The GPU is still waiting for a lost rank.
        """
        self.interrupt("the ranks have formed a new group since")
        if self._aborting is not None:
            self._aborting.join(_ABORT_TIMEOUT)
        if self._aborting is not None and self._aborting.is_alive():
            raise HpcDlError(
                f"a rank is lost, and {_ABORT_TIMEOUT:.0f} s later this rank's GPU still waits for "
                f"it: {type(self._backend).__name__} of torch {torch.__version__} cannot abort its "
                "collectives. Start the job again from its checkpoint (--max-restarts)"
            )
        self._free_group()

    def synchronize(self) -> None:
        """Wait until all collectives so far are complete, with at most one synchronization."""
        if self._busy_streams:
            stream, *others = self._busy_streams
            for other in others:
                stream.wait_stream(other)
            self._run(stream.record_event().synchronize)
            self._busy_streams.clear()
            self.has_worked = True

    def close(self) -> None:
        if self._backend is not None:
            with suppress(PeerFailedError):
                self._run(DeviceCollectives(self._backend, self._size).close)
        self._free_group()

    def _free_group(self) -> None:
        """Release the process group on the helper thread, since its destructor may block."""
        self._released.set()
        group = self._backend
        self._backend = None
        self._under_way = None
        if self._lost:
            has_error = _has_error(group)
            # An abandoned call may have started after the first abort.
            self._queue.submit(partial(_abort, group))
            if has_error:
                # The destructor waits for torch's watchdog, which is describing the error with
                # Python's help. Both would crash if the interpreter were finalized meanwhile.
                destroyed = self._queue.submit(lambda: None).finished
                at_clean_exit(partial(destroyed.wait, 2 * _ABORT_TIMEOUT))
            self._queue.abandon()
        else:
            self._queue.close()


def _initialize_nccl(group: Any, device: torch.device) -> None:
    """Initialize a group's communicator within the start timeout, or abort it. Collective.

    Only that limit ends the wait for a lost rank, in which torch and NCCL spin. ``abort`` finds no
    communicator until the wait is over, and before torch 2.16 it blocks on the communicator's lock.
    """
    timeout = None
    if has_nccl2():
        timeout = group.options._timeout
        group.set_timeout(START_TIMEOUT)
    begin = time.monotonic()
    try:
        # An empty collective waits for the communicator, but leaves no kernel on the GPU.
        group.allreduce([torch.empty(0, device=device)], dist.AllreduceOptions()).wait()
    except RuntimeError as error:
        _abort(group)
        if time.monotonic() - begin >= START_TIMEOUT.total_seconds():
            error.add_note(
                "NCCL has not connected the ranks in time. Check the network between the GPUs with "
                "NCCL_DEBUG=WARN, or raise HPC_DL_START_TIMEOUT"
            )
        raise
    if timeout is not None:
        group.set_timeout(timeout)


def _watch_for_error(
    reference: weakref.ref[RecoverableCollectives], released: threading.Event
) -> None:
    """Poll for asynchronous errors. The script's thread cannot, as it may wait for the device."""
    while not released.wait(_ERROR_POLL_INTERVAL):
        collectives = reference()
        if collectives is None or collectives.check_error():
            return
        del collectives  # A group that was split off is never closed, only collected.


class _GroupProxy:
    """Stands in for the backend in ``DeviceCollectives``, and redirects its collectives.

    The kernels around a collective, such as the scaling of an average, stay with the caller. From a
    thread that was left behind they could change a tensor whose reduction is being repeated.
    """

    def __init__(self, issue: Callable[..., None]):
        self._issue = issue

    def __getattr__(self, name: str) -> Callable[..., Work]:
        def collective(*args: Any) -> Work:
            self._issue(name, *args)
            return completed()

        return collective


def _has_error(group: Any) -> bool:
    """Return whether torch's watchdog has seen an asynchronous error; it can tell since 2.7."""
    return hasattr(group, "get_error") and group.get_error().name != "SUCCESS"


def _abort(group: Any) -> None:
    for method in _ABORT_METHODS:
        if hasattr(group, method):
            getattr(group, method)()
            return
