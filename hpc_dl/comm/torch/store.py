"""Rendezvous of a job's ranks through a ``torch.distributed`` store."""

import functools
import json
import logging
import os
import socket
import subprocess
import sys
import threading
import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch.distributed

from hpc_dl.comm.choice import reaches_mpi
from hpc_dl.core.framework_variables import framework_variables
from hpc_dl.core.launcher_env import find_launcher, find_place, start_timeout
from hpc_dl.core.network import check_address
from hpc_dl.core.resources import raise_open_file_limit
from hpc_dl.core.text import list_ranks
from hpc_dl.errors import LaunchError, OptionError

log = logging.getLogger("hpc_dl.comm")
#: Typed as Any, because torch's annotations omit most of what is needed here.
dist: Any = torch.distributed
#: The rendezvous timeout. Some ranks take minutes to load their libraries.
START_TIMEOUT = timedelta(seconds=start_timeout())
#: An error names at most this many ranks.
_NAMED = 16
#: Effectively no timeout, since the stall watchdog reports long waits. torch stores milliseconds in
#: 32 bits.
FOREVER = timedelta(days=24)
#: Above this many ranks, a child process of rank 0 hosts the store and its socket for each rank.
#: Smaller jobs do not wait for another process to import torch.
MAX_RANKS_OF_LOCAL_STORE = 32
#: The key under which the store at ``MASTER_PORT`` publishes the port of that process.
_SERVER_PORT = "hpc_dl/server port"
_HOSTS_ITSELF = "rank 0 hosts the store itself, with a socket for each rank: %s"
_LOOPBACK = ("127.0.0.1", "localhost", "::1")
_worlds = count()
#: Stores that this process keeps open until it exits.
_kept_stores: list[Any] = []
_groups: Counter[tuple[int, ...]] = Counter()


class JobIdentity(NamedTuple):
    """A rank's identity in a job, and the job's rendezvous store."""

    store: Any
    """The store, with a prefix that only this communicator uses."""
    rank: int
    size: int


def find_job() -> JobIdentity:
    """Return the job of the script's process group, or else the one that the launcher describes.

    This creates no process group, so the script may still create its own.

    Raises:
        LaunchError: The rendezvous address is unknown or unreachable.
    """
    _start_mpi_for_oneccl()
    job = _job_of_process_group() if dist.is_initialized() else _job_of_launcher()
    # All ranks create their worlds in the same order.
    return job._replace(store=dist.PrefixStore(f"hpc_dl/{next(_worlds)}", job.store))


def _start_mpi_for_oneccl() -> None:
    """Initialize MPI if oneCCL is told to connect through it, since oneCCL does so too late."""
    if os.environ.get("CCL_KVS_MODE") != "mpi":
        return
    if (launcher := find_launcher()) and reaches_mpi(launcher):
        try:
            import hpc_dl.comm.mpi.library  # noqa: F401
        except ImportError as error:
            raise LaunchError(
                f"CCL_KVS_MODE=mpi needs MPI, but mpi4py cannot be imported ({error}); install "
                "it for the site's MPI, or unset the variable"
            ) from error


def job_of(process_group: Any) -> JobIdentity:
    """Return a ``JobIdentity`` for the ranks of a process group. Only these ranks call it."""
    members = tuple(dist.get_process_group_ranks(process_group))
    _groups[members] += 1
    store = dist.PrefixStore(f"hpc_dl/{members}/{_groups[members]}", _job_of_process_group().store)
    return JobIdentity(store, process_group.rank(), process_group.size())


def _job_of_process_group() -> JobIdentity:
    if dist.get_backend() == "mpi":
        raise LaunchError(
            "the script's process group uses the backend 'mpi', which has no store for a "
            "rendezvous; use hvd.init('mpi'), or init_process_group('gloo')"
        )
    store = dist.distributed_c10d._get_default_store()
    return JobIdentity(store, dist.get_rank(), dist.get_world_size())


def _job_of_launcher() -> JobIdentity:
    place = find_place()
    launcher = find_launcher()
    if place.size == 1:
        return JobIdentity(dist.HashStore(), 0, 1)
    has_address = {"MASTER_ADDR", "MASTER_PORT"} <= os.environ.keys()
    if not has_address and launcher and reaches_mpi(launcher):
        with suppress(ImportError):
            return _meet_over_mpi()
    environ = {**os.environ, **framework_variables(place, os.environ)}
    address = environ.get("MASTER_ADDR", "")
    port = environ.get("MASTER_PORT", "")
    if not address:
        raise LaunchError(
            "the communicator 'torch' has no rendezvous address: MASTER_ADDR is not set. Start "
            "the script with `hpc-dl launch` or torchrun, or set it to the address of rank 0's "
            "node"
        )
    if not port.isdigit():
        raise OptionError(f"MASTER_PORT={port!r}; give the number of a free port on {address}")
    size = place.size or _size_of_mpi()
    return JobIdentity(_tcp_store(address, int(port), place.rank, size), place.rank, size)


def _size_of_mpi() -> int:
    """Return MPI's world size, for launchers that do not export it."""
    from hpc_dl.comm.mpi.library import MPI

    return int(MPI.COMM_WORLD.size)


def _meet_over_mpi() -> JobIdentity:
    """Create the store on a free port of rank 0's node, and broadcast its address over MPI."""
    from hpc_dl.comm.mpi.library import MPI

    comm = MPI.COMM_WORLD
    place = np.zeros(256, np.uint8)
    node = comm.Split_type(MPI.COMM_TYPE_SHARED)
    is_one_node = node.size == comm.size
    node.Free()
    if comm.rank == 0:
        host = "127.0.0.1" if is_one_node else meeting_address()
        store = host_store(host, comm.size)
        text = f"{host}:{store.port}".encode()
        place[: len(text)] = np.frombuffer(text, np.uint8)
    comm.Bcast(place, 0)
    if comm.rank > 0:
        address, _, port = place.tobytes().rstrip(b"\0").decode().rpartition(":")
        with _readable_errors(address, int(port)):
            store = open_store(address, int(port), comm.size, False)
    return JobIdentity(store, comm.rank, comm.size)


@functools.cache
def _tcp_store(address: str, port: int, rank: int, size: int) -> Any:
    """Connect to the job's store, which rank 0 creates unless torchrun hosts it.

    The store stays open until the process exits, because other ranks may be slower to shut down,
    and the ranks may initialize again.
    """
    with _readable_errors(address, port):
        if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
            return open_store(address, port, size, False)
        if size <= MAX_RANKS_OF_LOCAL_STORE:
            return open_store(address, port, size, False) if rank else listen(address, port, size)
        # A later init_process_group() makes rank 0 listen on MASTER_PORT, which torch can share
        # only within a process. So the server has another port, which ranks look up here.
        if rank == 0:
            store = host_store(address, size)
            # Opened last, so that no rank keeps a connection to it while the server starts.
            _kept_stores.append(listen(address, port, size))
            _kept_stores[-1].set(_SERVER_PORT, str(store.port))
            return store
        server_port = int(open_store(address, port, size, False).get(_SERVER_PORT))
        return open_store(address, server_port, size, False)


def host_store(address: str, size: int) -> Any:
    """Create a store on a free port of this node, hosted by a child process if the job is large."""
    if size > MAX_RANKS_OF_LOCAL_STORE:
        raise_open_file_limit(2 * size)
        try:
            port = _start_server(address, *_server_options(address, 0))
            return open_store(address, port, size, False)
        except OSError as error:
            log.warning(_HOSTS_ITSELF, error)
    return listen(address, 0, size)


def host_elastic_store(address: str, size: int) -> Any:
    """Return a store for a group of an elastic job. It listens only on ``address``.

    Large groups share one server process, so that a membership change does not wait for a new one.
    Each group must therefore prefix its keys.
    """
    if size > MAX_RANKS_OF_LOCAL_STORE:
        raise_open_file_limit(2 * size)
        try:
            return open_store(address, _elastic_server(address), None, False)
        except OSError as error:
            log.warning(_HOSTS_ITSELF, error)
    port, options = _bind(address, 0)
    return open_store(address, port, None, True, **options)


@functools.cache
def _elastic_server(address: str) -> int:
    return _start_server(address, *_bind(address, 0))


def _start_server(address: str, port: int, options: dict[str, Any]) -> int:
    """Start ``store_server.py`` with the options of a ``TCPStore``, and return its port.

    Raises:
        OSError: The process could not be started, exited, or timed out.
    """
    options |= {"host_name": address, "port": port, "is_master": True, "wait_for_workers": False}
    inherited = [options["master_listen_fd"]] if "master_listen_fd" in options else []
    script = Path(__file__).with_name("store_server.py")
    environ = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(map(str, sys.path)),
        "TORCH_DEVICE_BACKEND_AUTOLOAD": "0",
        "OMP_NUM_THREADS": "1",
    }
    try:
        server = subprocess.Popen(
            [sys.executable, "-P", script, str(os.getpid()), json.dumps(options)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            env=environ,
            pass_fds=inherited,
        )
    finally:
        for descriptor in inherited:
            os.close(descriptor)
    # The server exits by itself after this process, whose exit handlers may still use the store.
    threading.Thread(target=server.wait, name="hpc_dl.store", daemon=True).start()
    timer = threading.Timer(START_TIMEOUT.total_seconds() / 2, server.kill)
    timer.start()
    assert server.stdout is not None
    try:
        with server.stdout as lines:
            for line in lines:  # Importing torch may print other lines.
                if line.startswith(b"port "):
                    return int(line.split()[1])
    finally:
        timer.cancel()
    raise OSError(f"the store's server process exited with code {server.wait()}")


def listen(address: str, port: int, size: int) -> Any:
    """Host a store in this process. With a loopback address, other machines cannot reach it.

    The store is multi-tenant, so it also serves a process group that the script creates later.
    """
    port, options = _server_options(address, port)
    return open_store(address, port, size, True, multi_tenant=True, **options)


def _server_options(address: str, port: int) -> tuple[int, dict[str, Any]]:
    """Return the port and the options that keep a store with a loopback address private."""
    if address in _LOOPBACK:
        # The port may belong to a store of this process, which then serves this one too.
        with suppress(OSError):
            return _bind("127.0.0.1", port)
    return port, {}


def _bind(address: str, port: int) -> tuple[int, dict[str, Any]]:
    """Return the port and the options of a store that listens only on ``address``."""
    # All ranks connect at once.
    listener = socket.create_server((address, port), backlog=socket.SOMAXCONN)
    return listener.getsockname()[1], _on_socket(listener.detach())


def _on_socket(descriptor: int) -> dict[str, Any]:
    """Return the options of a store that takes over a listening socket."""
    # Older libuv servers cannot take over a socket.
    backend = {"use_libuv": False} if torch.__version__ < "2.9" else {}
    return {"master_listen_fd": descriptor, **backend}


def open_store(address: str, port: int, size: int | None, is_server: bool, **options: Any) -> Any:
    """Return a ``TCPStore`` without waiting for the other ranks."""
    return dist.TCPStore(address, port, size, is_server, START_TIMEOUT, False, **options)


def meeting_address() -> str:
    """Return the address at which other nodes reach this one, which runs rank 0.

    The launcher sets it if the site profile names a network, or if nodes cannot resolve each
    other's names.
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


def gather(job: JobIdentity, label: str, text: str) -> list[str]:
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
        late = [rank for rank in range(job.size) if rank not in arrived]
        named = list_ranks(late, _NAMED) if late else "unknown ranks"
        raise LaunchError(
            f"{named} of {job.size} timed out at the rendezvous after "
            f"{START_TIMEOUT.total_seconds():.0f} s; set HPC_DL_START_TIMEOUT to wait longer"
        ) from error
    return texts


def announce(job: JobIdentity, label: str, text: str) -> None:
    """Contribute to ``gather``. The last rank to arrive publishes all texts, compressed."""
    job.store.append(f"{label}/texts", json.dumps([job.rank, text]) + ",")
    if job.store.add(f"{label}/arrived", 1) == job.size:
        texts = [text for _, text in sorted(_announced(job, label).items())]
        job.store.set(label, zlib.compress(json.dumps(texts).encode()))


def _announced(job: JobIdentity, label: str) -> dict[int, str]:
    return dict(json.loads(b"[%s]" % job.store.get(f"{label}/texts")[:-1]))


def broadcast_options(root: int) -> Any:
    """Return torch's ``BroadcastOptions`` for a single tensor from rank ``root``."""
    options = dist.BroadcastOptions()
    options.rootRank = root
    options.rootTensor = 0
    return options
