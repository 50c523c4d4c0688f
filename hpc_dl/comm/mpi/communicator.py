"""The communicator ``mpi``: plain MPI, with a faster all-reduce.

Inside a node the ranks' buffers lie in one shared window. Each rank reduces its share of
all of them in place, chunk by chunk in cache, so that an all-reduce moves hardly more bytes
than one copy. Only the reduced shares travel between nodes: local_size times less than if
every rank sent its own buffer.
"""

import functools
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy.typing import NDArray

from hpc_dl.comm.allreduce_by_shares import split_scale
from hpc_dl.comm.kernels import reduce_in_place, scale_in_place, share_bounds
from hpc_dl.comm.mpi import internode_allreduce, large_count, pairwise
from hpc_dl.comm.mpi.cuda import CudaTensors, choose_cuda_mode
from hpc_dl.comm.mpi.internode_allreduce import LinkSpeed
from hpc_dl.comm.mpi.messages import MpiMessages, MpiRingNeighbours, wait_beside_training
from hpc_dl.comm.mpi.native_allreduce import MPI_OPS, mpi_reduces
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.shm import memory as node_memory
from hpc_dl.comm.shm.collectives import SMALL_BYTES, STAGE_BYTES
from hpc_dl.comm.shm.memory import CACHE_LINE, NodeBarrier, SmallSums
from hpc_dl.comm.shm.staging import Staging
from hpc_dl.comm.small_sums import QuickSums, is_small
from hpc_dl.comm.stall import ArrivalCounters
from hpc_dl.errors import OptionError

#: Below this MPI's own all-reduce takes less than the Python code of any other.
SMALLEST_BYTES = 8 * 1024
#: Bytes of each rank's staging area where there are other nodes: each piece has a latency.
STAGE_BYTES_BETWEEN_NODES = 16 << 20

# Looking them up in an enumeration or a module takes a part of the time of a small sum.
_SUM, _IN_PLACE, _MPI_SUM = Op.SUM, MPI.IN_PLACE, MPI.SUM


class MpiCommunicator(QuickSums, MpiMessages, CudaTensors):
    """Collectives and messages over an MPI communicator."""

    name = "mpi"

    def __init__(
        self, comm: MPI.Intracomm, node_size: int = 0, cuda: str = "auto", allreduce: str = "auto"
    ):
        """Wrap a communicator; all its ranks call this.

        Args:
            comm: any intra-communicator; it is duplicated.
            node_size: treat each run of so many ranks of a node as a node of its own (for
                NUMA domains, and to try the path between nodes on one machine); 0: real nodes.
            cuda: what to do with CUDA tensors: ``aware`` passes them to a CUDA-aware MPI,
                ``stage`` copies them through the host, ``error`` refuses them, ``auto`` is
                ``aware`` if MPI says that it is, else ``error``.
            allreduce: the algorithm between nodes: ``native`` is the MPI library's, ``builtin``
                is ours, and ``auto`` is ``native`` above 32 nodes.
        """
        if not isinstance(node_size, int) or node_size < 0:
            raise OptionError(f"node_size={node_size}; valid: 0 (real nodes) or a positive number")
        if allreduce not in internode_allreduce.ALGORITHMS:
            raise OptionError.unknown(
                "value for option allreduce", allreduce, internode_allreduce.ALGORITHMS
            )
        threaded = MPI.Query_thread() == MPI.THREAD_MULTIPLE
        super().__init__(comm.rank, comm.size, threaded=threaded)
        self.cuda = choose_cuda_mode(cuda)
        self._node_size, self._algorithm = node_size, allreduce
        self._comm = comm.Dup()
        node = self._comm.Split_type(MPI.COMM_TYPE_SHARED, key=comm.rank)
        if node_size:
            whole, node = node, node.Split(node.rank // node_size, node.rank)
            whole.Free()
        self._node = MPI.Intracomm(node)
        self._cross = self._comm.Split(node.rank, comm.rank)
        self._reduce_between_nodes = functools.partial(
            internode_allreduce.allreduce, self._cross, LinkSpeed(self._cross), algorithm=allreduce
        )
        self.local_rank, self.local_size = node.rank, node.size
        self.cross_rank, self.cross_size = self._cross.rank, self._cross.size
        sizes = self._allgather_into_array(np.array([node.size], np.int64))
        self.homogeneous = bool(sizes.min() == sizes.max())
        # Every node cuts a buffer into the same shares, one for each of its first ranks.
        self._shares = int(sizes.min())
        self._largest_node = int(sizes.max())
        self._one_rank_nodes = bool(sizes.max() == 1)
        self._one_node = bool(sizes.min() == comm.size)
        # For the messages of collectives between nodes, which must not meet those of the user.
        self._pairs = None if self._one_node else self._comm.Dup()
        self.eager_bytes = 0 if self._one_node else pairwise.PIECE_BYTES
        """Of a message that goes to another node without asking the receiver; 0: there is none."""
        self._node_group = MpiNode(self._node)
        self._node_barrier = NodeBarrier(self._node_group)
        self._small_sums = (
            SmallSums(self._node_group, self._node_barrier, SMALL_BYTES)
            if self._one_node and self.size > 1
            else None
        )
        self._share_arrivals()
        self._neighbours: MpiRingNeighbours | None = None
        if self._pairs is not None and threaded:
            self.watchdog.neighbours = self._neighbours = MpiRingNeighbours(self._pairs)
        self._windows = node_memory.Windows()
        self._staging: Staging | None = None

    def _share_arrivals(self) -> None:
        """Let the watchdog see which ranks of this node are late."""
        self.watchdog.has_remote_ranks = not self._one_node
        ranks = np.empty(self.local_size, np.int64)
        self._node.Allgather(np.array([self.rank], np.int64), ranks)
        segment = node_memory.allocate(self._node_group, CACHE_LINE)
        counters = [part.data.cast("q") for part in segment.parts]
        self.watchdog.arrivals = ArrivalCounters(counters, ranks.tolist(), self.local_rank)

    # --- all-reduce ---------------------------------------------------------------

    def _quick_sum(self, x: Array) -> None:
        if self._small_sums is None or x.nbytes < SMALLEST_BYTES:
            self._comm.Allreduce(_IN_PLACE, x, _MPI_SUM)
        else:
            self._small_sums.sum(x)

    def _allreduce(self, flat: Array, op: Op, scale: float) -> None:
        if self.size == 1 or flat.size == 0:
            scale_in_place(flat, scale)
        elif is_small(flat) and op is _SUM:
            self._quick_sum(flat)
            scale_in_place(flat, scale)
        elif flat.nbytes <= SMALL_BYTES and mpi_reduces(flat, op):
            self._mpi_allreduce(flat, op)
            scale_in_place(flat, scale)
        elif self._one_rank_nodes:
            self._reduce_between_nodes([flat], op, between=scale)
        elif (views := self._windows.views(flat)) is not None:
            self._node_barrier.wait()
            self._reduce_views(views, op, scale)
            self._node_barrier.wait()
        else:
            self._allreduce_staged(flat, op, scale)

    def _mpi_allreduce(self, flat: Any, op: Op) -> None:
        for piece in large_count.pieces(flat):
            self._comm.Allreduce(MPI.IN_PLACE, piece, MPI_OPS[op])

    def _reduce_views(self, views: list[Array], op: Op, scale: float) -> None:
        """Reduce this rank's share of all local buffers, over all nodes, in place."""
        if self.local_rank >= self._shares:
            return
        align = CACHE_LINE // views[0].itemsize
        lo, hi = share_bounds(len(views[0]), self.local_rank, self._shares, align)
        if self._one_node:
            reduce_in_place(views, lo, hi, op, scale)
        elif hi > lo:
            inside, between = split_scale(views[0].dtype, scale, self._largest_node)
            shares = [view[lo:hi] for view in views]
            self._reduce_between_nodes(shares, op, inside, between)

    def _allreduce_staged(self, flat: Array, op: Op, scale: float) -> None:
        """Pass a buffer that is not in a window through one."""
        if self._staging is None:
            nbytes = STAGE_BYTES if self._one_node else STAGE_BYTES_BETWEEN_NODES
            self._staging = Staging(self._node_group, self._node_barrier, nbytes)
        if self._one_node:
            self._staging.allreduce(flat, op, scale)
        else:
            self._staging.allreduce_between(
                flat, lambda views: self._reduce_views(views, op, scale)
            )

    # --- the other collectives ----------------------------------------------------

    def _allgather(self, x: Array) -> list[Array]:
        counts = self._allgather_into_array(np.array([len(x) if x.ndim else 1], np.int64)).ravel()
        arrays = pairwise.allgather_rows(self._comm, self._pairs, x, counts)
        return [array.reshape(()) for array in arrays] if x.ndim == 0 else arrays

    def _broadcast(self, flat: Array, root: int) -> None:
        large_count.broadcast(self._comm, flat, root)

    def _mpi_broadcast(self, flat: Any, root: int) -> None:
        for piece in large_count.pieces(flat):
            self._comm.Bcast(piece, root)

    def _alltoall(self, parts: list[Array]) -> list[Array]:
        sent = np.empty((self.size, 2), np.int64)
        sent[:, 0] = [len(part) for part in parts]
        sent[:, 1] = sent[:, 0].max()
        received = np.empty_like(sent)
        self._comm.Alltoall(sent, received)
        counts, longest = received[:, 0], int(received[:, 1].max())
        return pairwise.alltoall_rows(self._comm, self._pairs, parts, counts, longest)

    def _allgather_into_array(self, row: Array) -> Array:
        table = np.empty((self.size, len(row)), row.dtype)
        buffers = [row, row.nbytes, MPI.BYTE], [table, row.nbytes, MPI.BYTE]
        # Ranks wait here for the slowest. Between nodes a sleep would delay each of many hops.
        if self.local_size == self.size:
            wait_beside_training(self._comm.Iallgather(*buffers))
        else:
            self._comm.Allgather(*buffers)
        return table

    def _barrier(self) -> None:
        self._comm.Barrier()

    # --- groups and memory --------------------------------------------------------

    def split(self, color: int | None, key: int = 0) -> "MpiCommunicator | None":
        self._check_color(color)
        mpi_color = MPI.UNDEFINED if color is None else color
        part = MPI.Intracomm(self._queue.run(lambda: self._comm.Split(mpi_color, key)))
        if part == MPI.COMM_NULL:
            return None
        group = MpiCommunicator(part, self._node_size, self.cuda.value, self._algorithm)
        part.Free()
        return group

    def allocate(self, nbytes: int) -> NDArray[np.uint8]:
        """Return zeroed memory in the node's shared window. All ranks call it alike.

        It is freed with the last reference to it.
        """
        if nbytes == 0 or self._one_rank_nodes:
            return np.zeros(nbytes, np.uint8)
        memory: NDArray[np.uint8] = self._queue.run(
            lambda: self._windows.allocate(self._node_group, nbytes)
        )
        return memory

    def shared(self, nbytes: int) -> NDArray[np.uint8]:
        """Return zeroed memory that is the same for all ranks of the node, who call it alike."""
        part = -(-nbytes // self.local_size)
        segment = self._queue.run(lambda: node_memory.allocate(self._node_group, part))
        return np.frombuffer(segment.memory, np.uint8, nbytes)

    def owns(self, x: Array) -> bool:
        """Tell whether ``x`` lies in a shared window."""
        return self._windows.views(x) is not None

    def close(self) -> None:
        """Finish pending calls and free communicators. All ranks call it.

        Memory from ``allocate`` stays as long as the caller refers to it.
        """
        super().close()
        if self._comm == MPI.COMM_NULL:
            return
        self._windows.clear()
        self._staging = None
        if self._neighbours is not None:
            self._neighbours.free()
        elif self._pairs is not None:
            self._pairs.Free()
        for comm in (self._cross, self._node, self._comm):
            comm.Free()


class MpiNode:
    """The ranks of a node, as ``NodeGroup``."""

    def __init__(self, comm: MPI.Intracomm):
        self.rank, self.size, self._comm = comm.rank, comm.size, comm

    def broadcast(self, text: bytes) -> bytes:
        length = np.array([len(text)], np.int64)
        self._comm.Bcast(length)
        received = np.empty(length[0], np.uint8)
        if self.rank == 0:
            received[:] = np.frombuffer(text, np.uint8)
        self._comm.Bcast(received)
        return received.tobytes()

    def all(self, succeeded: bool) -> bool:
        everyone = np.array([succeeded], np.int8)
        self._comm.Allreduce(MPI.IN_PLACE, everyone, MPI.MIN)
        return bool(everyone[0])
