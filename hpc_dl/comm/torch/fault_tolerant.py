"""The communicator ``torch`` in jobs that go on without lost ranks: NCCL or RCCL on GPUs.

On the host arrays travel as those of ``tcp``. Gloo is not used there: it waits for a rank that is
stopped or cut off, and cannot be interrupted.
"""

import atexit
import socket
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import torch

from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.elastic.new_rank import WarmupCommunicator
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.streams import StreamQueue
from hpc_dl.comm.tcp.communicator import TcpCommunicator
from hpc_dl.comm.tcp.member import Member, local_member
from hpc_dl.comm.tcp.roster import MIN_TIMEOUT
from hpc_dl.comm.torch.communicator import make_process_group
from hpc_dl.comm.torch.device_backends import check_backend
from hpc_dl.comm.torch.device_collectives import DeviceCollectives
from hpc_dl.comm.torch.devices import DeviceTensors
from hpc_dl.comm.torch.recoverable_collectives import RecoverableCollectives
from hpc_dl.comm.torch.store import open_store
from hpc_dl.core.arrays import is_device_tensor

#: Seconds in which the roster knows of a loss that has broken a collective.
_ROSTER_TIMEOUT = MIN_TIMEOUT + 5
#: Before torch 2.5 only CUDA had this error.
_OUT_OF_MEMORY: type[Exception] = getattr(torch, "OutOfMemoryError", torch.cuda.OutOfMemoryError)


def make_world(backend: str = "auto") -> ElasticCommunicator:
    """Connect all workers of the job; ``backend`` is as for ``torch_distributed.make_world``."""
    check_backend(backend)
    world = connect_elastic(local_member(), backend)
    atexit.register(world.quiesce)
    return world


def connect_elastic(member: Member, backend: str = "auto") -> ElasticCommunicator:
    """Connect the workers of the job that ``member`` is in."""
    connect = partial(ElasticGroup, member, backend)
    return ElasticCommunicator(member, connect, JoiningGroup, StreamQueue("hpc_dl.torch"))


class ElasticGroup(DeviceTensors, TcpCommunicator):
    """The present workers of a job: all of its calls raise an error when one is lost."""

    name = "torch"

    def __init__(self, member: Member, backend: str, members: Sequence[int], label: str):
        """Connect some members; all of them call this alike.

        Args:
            backend: for tensors on GPUs, see ``torch_distributed.make_world``.
            members: their numbers, by rank.
            label: which no other group has.
        """
        self._backend = backend
        self._recoverable = RecoverableCollectives(len(members), self._explain)
        super().__init__(member, members, label)

    def remove_members(self, members: set[int]) -> None:
        super().remove_members(members)
        if not members.isdisjoint(self._members):
            self._recoverable.interrupt("a rank is lost")

    # --- tensors on GPUs ------------------------------------------------------------

    def _make_collectives(self, backend: str) -> DeviceCollectives:
        """Connect the GPUs, by a store that the first rank keeps."""
        host = self._member.connections.peers[self._member.number].host
        store, address = None, ""
        if self.rank == 0:
            listener = socket.create_server((host, 0))
            port = listener.getsockname()[1]
            store = open_store(host, port, None, True, master_listen_fd=listener.detach())
            address = f"{host} {port}"
        texts = TcpCommunicator._allgather(self, np.frombuffer(address.encode(), np.uint8))
        first, port = texts[0].tobytes().decode().split()

        def connect() -> Any:
            own = store or open_store(first, int(port), None, False)
            return make_process_group(own, self.rank, self.size, backend, host)

        self._recoverable.connect(connect)
        return self._recoverable

    def _explain(self, error: RuntimeError) -> RuntimeError:
        """Return the error to raise for one of torch: usually a rank is lost.

        Its connections break on all others, before these hear of it from the roster.
        """
        members = set(self._members)
        if isinstance(error, _OUT_OF_MEMORY) or not self._member.wait(
            lambda: not members.isdisjoint(self._member.view.lost), _ROSTER_TIMEOUT
        ):
            return error
        return PeerFailedError(f"a rank is lost ({str(error).splitlines()[0]})")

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


class JoiningGroup(DeviceTensors, WarmupCommunicator):
    """A rank that was started later, which copies tensors of GPUs through the host."""

    name = "torch"
    _backend = "auto"
    _gpus_are_connected = True  # to nothing

    def _make_collectives(self, backend: str) -> DeviceCollectives:
        raise AssertionError("there is nobody to connect to yet")

    def _broadcast_device(self, x: Any, root: int) -> None:
        self._broadcast(np.empty(0, np.uint8), root)  # which counts it
