"""The store of ``torch.distributed``, by which the ranks of a job find each other."""

import functools
import json
import os
import socket
import sys
import threading
import time
import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from itertools import count
from typing import Any, NamedTuple

import numpy as np
import torch.distributed

from hpc_dl.comm import abort
from hpc_dl.core.framework_variables import framework_variables
from hpc_dl.core.launcher_env import find_launcher, find_place, rank_label, start_timeout
from hpc_dl.core.network import check_address
from hpc_dl.errors import LaunchError, OptionError

#: Its own type hints leave out most of what is needed here.
dist: Any = torch.distributed
#: How long ranks wait for each other at the start: some load their libraries slowly.
START_TIMEOUT = timedelta(seconds=start_timeout())
#: An error names at most this many ranks.
_NAMED = 16
#: Longer than a job: what waits for too long is reported by the watchdog for stalls. Torch counts
#: milliseconds in 32 bits.
FOREVER = timedelta(days=24)
#: For a rank that fails, and has to tell the others.
_SEND_TIMEOUT = timedelta(seconds=5)
#: Seconds between checks of a store that is a file; also how long torch waits for a missing one.
_FILE_SECONDS = 0.5
#: Seconds that the launcher has to end the other ranks when one fails, before they end themselves.
LAUNCHER_GRACE = 5.0
_LOOPBACK = ("127.0.0.1", "localhost", "::1")
_worlds = count()
_groups: Counter[tuple[int, ...]] = Counter()


class Job(NamedTuple):
    """The ranks that were started together."""

    store: Any
    """Of this communicator alone."""
    rank: int
    size: int


def find_job() -> Job:
    """Return the job of the script's process group, else that of the launcher's variables.

    No process group is made by this: the script may still make one.

    Raises:
        LaunchError: nothing tells where the ranks meet, or they cannot.
    """
    job = _job_of_process_group() if dist.is_initialized() else _job_of_launcher()
    # All ranks make their worlds in the same order.
    return job._replace(store=dist.PrefixStore(f"hpc_dl/{next(_worlds)}", job.store))


def job_of(process_group: Any) -> Job:
    """Return the ranks of a process group as a job of their own; only they call this."""
    members = tuple(dist.get_process_group_ranks(process_group))
    _groups[members] += 1
    store = dist.PrefixStore(f"hpc_dl/{members}/{_groups[members]}", _job_of_process_group().store)
    return Job(store, process_group.rank(), process_group.size())


def _job_of_process_group() -> Job:
    if dist.get_backend() == "mpi":
        raise LaunchError(
            "the script's process group is of the backend 'mpi', which has no store by which "
            "ranks could meet; use hvd.init('mpi'), or init_process_group('gloo')"
        )
    store = dist.distributed_c10d._get_default_store()
    return Job(store, dist.get_rank(), dist.get_world_size())


def _job_of_launcher() -> Job:
    place, launcher = find_place(), find_launcher()
    if place.size == 1:
        return Job(dist.HashStore(), 0, 1)
    if not {"MASTER_ADDR", "MASTER_PORT"} <= os.environ.keys() and launcher and launcher.mpi:
        with suppress(ImportError):
            return _meet_over_mpi()
    environ = {**os.environ, **framework_variables(place, os.environ)}
    address, port = environ.get("MASTER_ADDR", ""), environ.get("MASTER_PORT", "")
    if not address:
        raise LaunchError(
            "the communicator 'torch' does not know where ranks meet: MASTER_ADDR is not set. "
            "Start the script with `hpc-dl launch` or torchrun, or set it to the address of rank "
            "0's node"
        )
    if not port.isdigit():
        raise OptionError(f"MASTER_PORT={port!r}; give the number of a free port on {address}")
    size = place.size or _size_of_mpi()
    return Job(_tcp_store(address, int(port), place.rank, size), place.rank, size)


def _size_of_mpi() -> int:
    """Return the number of ranks where the launcher does not tell it."""
    from mpi4py import MPI

    return int(MPI.COMM_WORLD.size)


def _meet_over_mpi() -> Job:
    """Let rank 0 choose a port, and tell the others by MPI."""
    from mpi4py import MPI

    comm, place = MPI.COMM_WORLD, np.zeros(256, np.uint8)
    node = comm.Split_type(MPI.COMM_TYPE_SHARED)
    host = "127.0.0.1" if node.size == comm.size else socket.gethostname()
    node.Free()
    if comm.rank == 0:
        store = listen(host, 0, comm.size)
        text = f"{host}:{store.port}".encode()
        place[: len(text)] = np.frombuffer(text, np.uint8)
    comm.Bcast(place, 0)
    if comm.rank > 0:
        address, _, port = place.tobytes().rstrip(b"\0").decode().rpartition(":")
        store = _tcp_store(address, int(port), comm.rank, comm.size)
    return Job(store, comm.rank, comm.size)


@functools.cache
def _tcp_store(address: str, port: int, rank: int, size: int) -> Any:
    """Connect to the store; rank 0 makes it, unless torchrun has done so.

    It stays until the process ends, as the others may be slower to leave a world, and all may form
    another one.
    """
    with _readable_errors(address, port):
        if rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
            return listen(address, port, size)
        return dist.TCPStore(address, port, size, False, START_TIMEOUT, False)


def listen(address: str, port: int, size: int) -> Any:
    """Make the store, for this machine only where the address is.

    As a multi-tenant one it also serves a process group that the script makes later.
    """
    options: dict[str, Any] = {}
    if address in _LOOPBACK:
        # The port may be that of a store of this process, which then serves this one, too.
        with suppress(OSError):
            listener = socket.create_server(("127.0.0.1", port))
            port = listener.getsockname()[1]
            options["master_listen_fd"] = listener.detach()
    return open_store(address, port, size, True, multi_tenant=True, **options)


def open_store(address: str, port: int, size: int | None, is_server: bool, **options: Any) -> Any:
    """Return a ``TCPStore`` without waiting for the other ranks."""
    if "master_listen_fd" in options and torch.__version__ < "2.9":
        options["use_libuv"] = False  # Older libuv servers cannot take over a socket.
    return dist.TCPStore(address, port, size, is_server, START_TIMEOUT, False, **options)


def meeting_address() -> str:
    """Return the address of this node, which has rank 0, for the ranks on others.

    The launcher has it where the site names a network, and where nodes do not know each other's
    names.
    """
    given = os.environ.get("MASTER_ADDR", "")
    is_here = given not in ("", *_LOOPBACK) and not check_address(given, "0")
    return given if is_here else socket.gethostname()


@contextmanager
def _readable_errors(address: str, port: int) -> Iterator[None]:
    try:
        yield
    except (OSError, RuntimeError) as error:
        text = str(error)
        if "in use" in text:
            raise LaunchError(
                f"port {port} (MASTER_PORT) is taken by another program, perhaps a job that has "
                "not ended; set another one, or none with `hpc-dl launch`, which finds a free one"
            ) from None
        raise LaunchError(
            f"rank 0 does not answer at {address}:{port} (MASTER_ADDR, MASTER_PORT): "
            f"{text.splitlines()[0]}"
        ) from error


def gather(job: Job, label: str, text: str) -> list[str]:
    """Return every rank's text, by rank, with a constant number of store operations per rank.

    Raises:
        LaunchError: If some ranks time out, or the connection to the store is lost.
    """
    try:
        announce(job, label, text)
        job.store.wait([label], START_TIMEOUT)
        texts: list[str] = json.loads(zlib.decompress(job.store.get(label)))
    except RuntimeError as error:
        arrived = {}
        with suppress(RuntimeError):
            arrived = _announced(job, label) if job.store.check([f"{label}/texts"]) else {}
        if job.rank not in arrived:
            raise LaunchError(
                "lost the connection to the store during the rendezvous: rank 0 has exited, or has "
                "just destroyed an earlier process group. In that case, give each call of "
                "init_process_group() its own MASTER_PORT"
            ) from error
        late = [str(rank) for rank in range(job.size) if rank not in arrived]
        named = ", ".join(late[:_NAMED]) + f" and {len(late) - _NAMED} more" * (len(late) > _NAMED)
        raise LaunchError(
            f"rank(s) {named or 'unknown'} of {job.size} timed out at the rendezvous after "
            f"{START_TIMEOUT.total_seconds():.0f} s; set HPC_DL_START_TIMEOUT to wait longer"
        ) from error
    return texts


def announce(job: Job, label: str, text: str) -> None:
    """Contribute to ``gather``. The last rank to arrive publishes all texts, compressed."""
    job.store.append(f"{label}/texts", json.dumps([job.rank, text]) + ",")
    if job.store.add(f"{label}/arrived", 1) == job.size:
        texts = [text for _, text in sorted(_announced(job, label).items())]
        job.store.set(label, zlib.compress(json.dumps(texts).encode()))


def _announced(job: Job, label: str) -> dict[int, str]:
    return dict(json.loads(b"[%s]" % job.store.get(f"{label}/texts")[:-1]))


def broadcast_options(root: int) -> Any:
    """Return what a backend of torch needs to broadcast the one tensor of rank ``root``."""
    options = dist.BroadcastOptions()
    options.rootRank, options.rootTensor = root, 0
    return options


# --- a rank that fails ----------------------------------------------------------------


class FailureListener:
    """Ends this rank when another one fails, as no ``MPI_Abort`` does it here.

    A thread waits for a key of this rank, over a connection of its own. The first rank that fails
    writes the keys of all others.

    Where the store is a file the thread polls instead: once that is removed, as some scripts
    do after their training, no key could end a wait.
    """

    def __init__(self, job: Job):
        self._rank, self._size, self._closed = job.rank, job.size, False
        self._process = os.getpid()
        self._sending, self._waiting = job.store.clone(), job.store.clone()
        self._sending.set_timeout(_SEND_TIMEOUT)
        self._polls, self._closing = _is_file(job.store), threading.Event()
        if self._polls:
            self._waiting.set_timeout(timedelta(seconds=_FILE_SECONDS))
        self._thread = threading.Thread(target=self._wait, name="hpc_dl.failures", daemon=True)
        self._thread.start()
        abort.before_end.append(self._tell_others)

    def _wait(self) -> None:
        key = f"end/{self._rank}"
        try:
            if not self._polls:
                self._waiting.wait([key], FOREVER)
            while self._polls and not self._waiting.check([key]):
                if self._closing.wait(_FILE_SECONDS):
                    return
        except RuntimeError:  # The store is gone; if with its process, the launcher ends the job.
            return
        reason = "rank 0"  # It has the store, which may be gone by now.
        with suppress(RuntimeError):
            reason = self._waiting.get(key).decode()
        if reason and not self._closed:
            time.sleep(LAUNCHER_GRACE)
            self._closed = True  # This rank has nothing to tell.
            sys.stderr.write(f"hpc_dl: {rank_label()} ends, as {reason} has failed\n")
            abort.end_job(1)

    def _tell_others(self) -> None:
        if not self._closed and os.getpid() == self._process:  # not in a forked child
            self._closed = True
            with suppress(RuntimeError):
                # Often all ranks fail at once, and would write n * n keys.
                if self._sending.add("failed", 1) == 1:
                    keys = [f"end/{rank}" for rank in range(self._size) if rank != self._rank]
                    self._sending.multi_set(keys, [rank_label()] * len(keys))
                    self._sending.check(keys)  # The answer comes when the keys are set.

    def close(self) -> None:
        """End the thread."""
        if not self._closed:
            self._closed = True
            abort.before_end.remove(self._tell_others)
            self._closing.set()
            if not self._polls:
                with suppress(RuntimeError):
                    self._sending.set(f"end/{self._rank}", "")
            self._thread.join()


def _is_file(store: Any) -> bool:
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return isinstance(store, dist.FileStore)
