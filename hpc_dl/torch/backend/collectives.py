"""The transports of the ``hpc_dl`` backend: shared memory, and MPI or Gloo between nodes."""

import logging
import os
import weakref
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch

from hpc_dl.cluster.key_file import key_to_compare
from hpc_dl.cluster.launcher_env import find_launcher, process_group_size
from hpc_dl.comm.factory import start_mpi
from hpc_dl.comm.kernels import combine, reduce_in_place, scale_in_place
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.shm.collectives import NodeCollectives
from hpc_dl.comm.shm.mapped_files import BufferFile
from hpc_dl.comm.shm.memory import StoreGroup, shared_memory_of_this_process
from hpc_dl.comm.torch.store import (
    JobIdentity,
    SignedStore,
    broadcast_options,
    dist,
    gather,
    underlying_store,
)
from hpc_dl.core.arrays import torch_view
from hpc_dl.errors import HpcDlError
from hpc_dl.torch.backend.call_agreement import AgreeingBarrier, Agreement, AgreementBetweenNodes

log = logging.getLogger("hpc_dl.comm")
#: Stores that outlive their process group, because other ranks are forming the next one in them.
_retained_stores: list[Any] = []


class Collectives(Protocol):
    """Collectives on flat arrays whose lengths and dtypes are equal on all ranks."""

    description: str
    reads_files: bool
    """Whether an all-reduce is faster if it receives the array's shared-memory file."""

    def allreduce(
        self, flat: Array, op: Op, scale: float, file: BufferFile | None = None
    ) -> None: ...
    def broadcast(self, flat: Array, root: int) -> None: ...
    def allgather(self, flat: Array, results: Sequence[Array]) -> None: ...
    def reduce_scatter(
        self, parts: Sequence[Array], result: Array, op: Op, scale: float
    ) -> None: ...
    def close(self) -> None: ...


class GroupMember(NamedTuple):
    """This rank's membership in a process group, and the node of every rank."""

    store: Any
    """A store that no other group uses."""
    rank: int
    size: int
    timeout: timedelta
    nodes: Sequence[int]
    """The node index of each rank."""
    loopback: bool
    """Whether all ranks can reach each other over the loopback interface."""
    key: bytes = b""
    """The job's key, which signs what the ranks publish in the store."""

    @property
    def one_node(self) -> bool:
        """Whether all ranks share memory."""
        return max(self.nodes) == 0

    def ranks_on(self, node: int) -> list[int]:
        """Return the ranks of a node."""
        return [rank for rank, number in enumerate(self.nodes) if number == node]


def join(store: Any, rank: int, size: int, timeout: timedelta, node_size: int = 0) -> GroupMember:
    """Find out which ranks share memory. Collective: every rank must call it.

    Args:
        store: the group's own store.
        rank: this rank.
        size: the number of ranks.
        timeout: the timeout of a collective.
        node_size: treat this many consecutive ranks as a node; 0 uses the physical nodes.
    """
    # A store may outlive a group, as torchrun's does, and then serve the next group of that name.
    former = (store.add("joined", 1) - 1) // size
    store = dist.PrefixStore(str(former), store)
    with key_to_compare(process_group_size() or size) as key:
        job = JobIdentity(store, rank, size, key)
        # Containers may share memory but have separate network namespaces.
        networks = gather(job, "network", os.readlink("/proc/self/ns/net"))
    if node_size:
        nodes = [other // node_size for other in range(size)]
    else:
        memories = gather(job, "memory", shared_memory_of_this_process())
        numbers = {memory: number for number, memory in enumerate(dict.fromkeys(memories))}
        nodes = [numbers[memory] for memory in memories]
    loopback = max(nodes) == 0 and len(set(networks)) == 1
    return GroupMember(store, rank, size, timeout, nodes, loopback, job.key)


def retain_store_for_next_group(group: object, store: Any, size: int) -> None:
    """Keep rank 0's store running after the default group ends, if the next one already uses it.

    A rank that calls ``init_process_group`` again while rank 0 is still in the first group
    connects to the old store. The store is multi-tenant, so it can serve rank 0's next call too.
    It is not kept otherwise, because a later Gloo group would find stale addresses in it.
    """
    _retained_stores.clear()
    if not isinstance(underlying_store(store), dist.TCPStore):
        return
    process = os.getpid()

    def retain_if_used() -> None:
        with suppress(RuntimeError):  # torchrun's store may be gone
            if os.getpid() == process and store.add("joined", 0) % size:
                _retained_stores.append(store)

    weakref.finalize(group, retain_if_used).atexit = False


def make_gloo(member: GroupMember, label: str, ranks: Sequence[int] | None = None) -> Any:
    """Create a Gloo backend. Collective: every rank in ``ranks`` must call it.

    Args:
        member: this rank.
        label: a prefix that no other backend in this store uses.
        ranks: the ranks of the backend; by default all.
    """
    ranks = range(member.size) if ranks is None else ranks
    given = dist.PrefixStore(label, member.store), ranks.index(member.rank), len(ranks)
    if os.environ.get("GLOO_SOCKET_IFNAME") or not member.loopback:
        return dist.ProcessGroupGloo(*given, member.timeout)
    options = dist.ProcessGroupGloo._Options()
    options._timeout = member.timeout
    options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
    return dist.ProcessGroupGloo(*given, options)


class QueuedGloo:
    """The Gloo group on which the communication thread runs delegated collectives.

    Gloo pairs calls by their order, and torch's C++ code calls the process group's own Gloo backend
    from other threads. The queue therefore needs a second one. Gloo connects all pairs of ranks, so
    it is created on first use, after the ranks have agreed on that call.
    """

    def __init__(self, member: GroupMember):
        self._member = member
        self._group: Any = None
        if not hasattr(member.store, "clone"):  # before torch 2.8
            self._group = self._connect(member)

    def group(self) -> Any:
        """Return the process group. Collective the first time."""
        if self._group is None:
            member = self._member
            # Waiting on a TCPStore blocks its connection, which the main thread may need as well.
            if isinstance(underlying_store(member.store), dist.TCPStore):
                member = member._replace(store=member.store.clone())
            self._group = self._connect(member)
        return self._group

    @staticmethod
    def _connect(member: GroupMember) -> Any:
        group = dist.ProcessGroup(member.store, member.rank, member.size)
        kind = dist.ProcessGroup.BackendType.GLOO
        group._register_backend(torch.device("cpu"), kind, make_gloo(member, "queued"))
        group._set_default_backend(kind)
        return group


def connect(member: GroupMember, *, mpi: bool = True) -> Collectives:
    """Choose and connect the transport. Collective: every rank must call it.

    Args:
        member: this rank.
        mpi: whether to use MPI between nodes, if MPI has started the ranks.
    """
    if not member.one_node and mpi and (connected := _ranks_in_mpi(member)):
        return OverMpi(connected, member.timeout)
    number = member.nodes[member.rank]
    ranks = member.ranks_on(number)
    store = SignedStore(member.store, member.key)
    node = StoreGroup(store, f"node{number}", ranks.index(member.rank), len(ranks))
    collectives = (
        NodeCollectives(node, timeout=member.timeout.total_seconds(), barrier=AgreeingBarrier(node))
        if member.one_node
        else OverGloo(member, node)
    )
    # This runs at exit at the latest, since not every script destroys its process group.
    weakref.finalize(collectives, collectives.barrier.leave)
    return collectives


def agreement_of(collectives: Collectives, size: int) -> Agreement:
    """Return the check that all ranks call the same collective."""
    barrier = getattr(collectives, "barrier", None)
    if isinstance(barrier, AgreeingBarrier):
        return barrier
    return AgreementBetweenNodes(collectives, size)


# --- MPI between nodes ----------------------------------------------------------------


def _ranks_in_mpi(member: GroupMember) -> list[int]:
    """Return each member's rank in ``MPI.COMM_WORLD``; an empty list unless all are in it."""
    own, launcher = -1, find_launcher()
    if launcher is not None and launcher.mpi:
        try:
            MPI, _ = start_mpi()  # noqa: N806
            if MPI.Query_thread() == MPI.THREAD_MULTIPLE:  # each group has a thread
                own = MPI.COMM_WORLD.rank
        except HpcDlError as error:
            log.info("no MPI between nodes: %s", error)
    job = JobIdentity(member.store, member.rank, member.size, member.key)
    ranks = [int(text) for text in gather(job, "mpi", str(own))]
    return ranks if len({*ranks} - {-1}) == member.size else []


class OverMpi:
    """Collectives over the ``mpi`` communicator."""

    description = "shared memory, MPI between nodes"
    reads_files = False

    def __init__(self, ranks: Sequence[int], timeout: timedelta):
        """Connect some ranks of ``MPI.COMM_WORLD``. Collective: each of them must call it."""
        from hpc_dl.comm.mpi.communicator import MpiCommunicator
        from hpc_dl.comm.mpi.library import MPI

        comm = MPI.COMM_WORLD.Create_group(MPI.COMM_WORLD.group.Incl(ranks))
        self._comm = MpiCommunicator(comm)
        self._comm.watchdog.abort_seconds = timeout.total_seconds()
        comm.Free()

    def allreduce(self, flat: Array, op: Op, scale: float, file: BufferFile | None = None) -> None:
        self._comm.allreduce(flat, op, scale)

    def broadcast(self, flat: Array, root: int) -> None:
        self._comm.broadcast(flat, root)

    def allgather(self, flat: Array, results: Sequence[Array]) -> None:
        for result, array in zip(results, self._comm.allgather(flat), strict=True):
            np.copyto(result, array)

    def reduce_scatter(self, parts: Sequence[Array], result: Array, op: Op, scale: float) -> None:
        np.copyto(result, combine(self._comm.alltoall(list(parts)), op, scale))

    def close(self) -> None:
        self._comm.close()


# --- gloo between nodes ---------------------------------------------------------------


class OverGloo(NodeCollectives):
    """Hierarchical collectives: only a node's sum is sent to other nodes, over Gloo."""

    description = "shared memory, gloo between nodes"

    def __init__(self, member: GroupMember, node: StoreGroup):
        """Connect the nodes. Collective: every rank must call it."""
        nodes = [member.nodes.count(number) for number in range(max(member.nodes) + 1)]
        super().__init__(node, self._between_nodes, min(nodes), member.timeout.total_seconds())
        self._all = make_gloo(member, "all")
        # Every node splits an array into the same shards, one for each of its first ranks.
        if node.rank < min(nodes):
            same = [member.ranks_on(number)[node.rank] for number in range(len(nodes))]
            self._share = make_gloo(member, f"share{node.rank}", same)

    def _between_nodes(self, views: list[Array], op: Op, scale: float) -> None:
        own = views[0]
        reduce_in_place(views, 0, len(own), op, 1.0, out=[own])
        options = dist.AllreduceOptions()
        options.reduceOp = getattr(dist.ReduceOp, op.name)
        # Gloo has no int16, and its error would reach only the ranks that own a shard.
        sent = own.astype(np.int32) if own.dtype == np.int16 else own
        self._share.allreduce([torch_view(sent)], options).wait()
        if sent is not own:
            own[:] = sent
        scale_in_place(own, scale)
        for view in views[1:]:
            np.copyto(view, own)

    def broadcast(self, flat: Array, root: int) -> None:
        self._all.broadcast([torch_view(flat)], broadcast_options(root)).wait()

    def allgather(self, flat: Array, results: Sequence[Array]) -> None:
        self._all.allgather([[torch_view(x) for x in results]], [torch_view(flat)]).wait()

    def reduce_scatter(self, parts: Sequence[Array], result: Array, op: Op, scale: float) -> None:
        sent = np.concatenate([part.view(np.uint8) for part in parts])
        landing = np.empty_like(sent)
        self._all.alltoall_base(torch_view(landing), torch_view(sent), [], []).wait()
        received = np.split(landing.view(result.dtype), len(parts))
        np.copyto(result, combine(received, op, scale))
