"""Transfer of the training state to the new ranks of an elastic job.

The ranks exchange an `Offer`, from which all compute the same plan. Each then sends its slices from
a copy, on a background thread, while it continues with the next step.
"""

import itertools
import json
import threading
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import xxhash

from hpc_dl.checkpoint.format.shards import SMALL, divide
from hpc_dl.checkpoint.format.tensors import Array, bytes_of, type_name, type_of
from hpc_dl.checkpoint.format.tree import OF_RANK, Flat, Json, flatten, unflatten
from hpc_dl.checkpoint.saving.snapshot import HostBuffer, as_host_arrays, memory_of
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.mailbox import Receive
from hpc_dl.core.arrays import gpu_module, is_device_tensor
from hpc_dl.world.calls import allgather_text

#: The message size; other traffic, such as gradients, can pass between two messages.
MESSAGE_BYTES = 4 << 20
#: Elements of each tensor that ranks compare, to find out whether they have the same state.
_COMPARED_ELEMENTS = 64


class Description(NamedTuple):
    """The structure, dtypes and shapes of a flattened state."""

    structure: Json
    tensors: dict[str, tuple[str, Sequence[int]]]
    """Type and shape by path."""

    @classmethod
    def of(cls, flat: Flat) -> "Description":
        """Describe a state of host arrays, or of tensors on accelerators."""
        return cls(flat.structure, {path: _type_and_shape(x) for path, x in flat.tensors.items()})

    def allocate(self) -> dict[str, Array]:
        """Return arrays for the tensors."""
        return {
            path: np.empty(tuple(shape), type_of(dtype))
            for path, (dtype, shape) in self.tensors.items()
        }


class Offer(NamedTuple):
    """A rank's description of the state that it can send."""

    member: int
    step: int
    """The number of completed steps."""
    shared: Description
    """The replicated state."""
    own: Description
    """The per-rank state."""
    sample: str
    """A hash of a sample of the replicated values."""


class ReceivedState(NamedTuple):
    """The training state that a new rank has received."""

    step: int
    """The number of completed steps."""
    states: list[dict[str, Any]]
    """The states of the other ranks. Only the first includes the replicated state."""


class TransferSlice(NamedTuple):
    """Elements of a tensor that one rank sends."""

    own: bool
    path: str
    first: int
    elements: int


def send_state(
    comm: ElasticCommunicator,
    step: int,
    state: dict[str, Any],
    admitted: Collection[int],
    constant: Iterable[Any] = (),
) -> None:
    """Offer this rank's state, and start sending its slices to the admitted members.

    Args:
        comm: All ranks, including the new ones, which create a `StateReceiver`.
        step: The number of completed steps.
        state: The result of ``TrackedObjects.state``.
        constant: Tensors that cannot change until the new ranks have taken part in the next step.
            Large ones are sent without a copy.
    """
    of_rank = flatten(state.pop(OF_RANK))
    flat = flatten(state)
    offer = Offer(
        comm.member.number, step, Description.of(flat), Description.of(of_rank), _sample(flat)
    )
    offers = _exchange(comm, offer)
    parts = parts_of(offers)[comm.member.number]
    addresses = set(map(_address, constant))
    arrays, changing = dict[str, Any](), dict[str, Any]()
    for number, part in enumerate(parts):
        source = memory_of((of_rank if part.own else flat).tensors[part.path])
        array = source.reshape(-1)[part.first : part.first + part.elements]
        arrays[str(number)] = array
        if array.nbytes < SMALL or _address(source) not in addresses:
            changing[str(number)] = array
    arrays.update(HostBuffer().copy(Flat(None, changing)).tensors)
    connections = comm.member.connections
    number = comm.member.number
    label = _label(comm, number)

    def send() -> None:
        for device in {x.device for x in arrays.values() if is_device_tensor(x)}:
            gpu_module(device).set_device(device)  # A new thread starts on device 0.
        messages = itertools.chain.from_iterable(map(_messages, arrays.values()))
        for tag, message in enumerate(messages):
            for member in admitted:
                connections.send(member, label, number, tag, message)

    threading.Thread(target=send, name="hpc_dl.state", daemon=True).start()


class StateReceiver:
    """Receives the training state on a newly admitted rank."""

    def __init__(self, comm: ElasticCommunicator):
        """Begin to receive; the others call ``send_state``."""
        member = comm.member
        self._connections, self._offers = member.connections, _exchange(comm, None)
        self._labels = {offer.member: _label(comm, offer.member) for offer in self._offers}
        self._shared = self._offers[0].shared.allocate() if self._offers else {}
        self._own = {offer.member: offer.own.allocate() for offer in self._offers}
        self._receives: list[Receive] = []
        for source, parts in parts_of(self._offers).items():
            # Each has a mailbox of its own, as only one message at a time is copied out of one.
            mailbox = member.connections.mailbox(self._labels[source])
            messages = itertools.chain.from_iterable(map(_messages, self._targets(source, parts)))
            for tag, message in enumerate(messages):
                self._receives.append(mailbox.receive(message, source, tag))
        member.add_listener(self)
        self.remove_members(set(member.view.lost))

    def _targets(self, source: int, parts: Sequence[TransferSlice]) -> Iterator[Array]:
        """Yield the arrays that receive a member's slices."""
        for part in parts:
            array = (self._own[source] if part.own else self._shared)[part.path]
            yield array.reshape(-1)[part.first : part.first + part.elements]

    def remove_members(self, members: set[int]) -> None:
        """Make ``wait`` raise an error if it is waiting for a failed member."""
        for member in members & self._labels.keys():
            self._connections.mailbox(self._labels[member]).abort(
                f"member {member} was lost while it sent its state"
            )

    def wait(self) -> ReceivedState | None:
        """Return the state, or None if no remaining rank has one.

        Raises:
            PeerFailedError: A rank failed before it had sent its slices.
        """
        for receive in self._receives:
            receive.wait()
        for label in self._labels.values():
            self._connections.remove_mailbox(label)
        if not self._offers:
            return None
        first, *_ = self._offers
        states = [
            {OF_RANK: unflatten(offer.own.structure, self._own[offer.member])}
            for offer in self._offers
        ]
        return ReceivedState(
            first.step, [unflatten(first.shared.structure, self._shared) | states[0], *states[1:]]
        )


def parts_of(offers: Sequence[Offer]) -> dict[int, list[TransferSlice]]:
    """Return the slices that each member sends.

    Large tensors are split among all members if their values are equal. The first member sends the
    rest.
    """
    parts: dict[int, list[TransferSlice]] = {offer.member: [] for offer in offers}
    if not offers:
        return parts
    equal = len({(offer.sample, json.dumps(offer.shared.tensors)) for offer in offers}) == 1
    senders = [offer.member for offer in offers] if equal else [offers[0].member]
    tensors = {
        path: (type_of(dtype), tuple(shape))
        for path, (dtype, shape) in offers[0].shared.tensors.items()
    }
    large = {
        path: (dtype, shape)
        for path, (dtype, shape) in tensors.items()
        if _elements(shape) * dtype.itemsize >= SMALL
    }
    for path, record in divide(large, len(senders)).items():
        for piece in record.pieces:
            parts[senders[piece.file]].append(
                TransferSlice(False, path, piece.first, piece.elements)
            )
    for path, (_, shape) in tensors.items():
        if path not in large:
            parts[senders[0]].append(TransferSlice(False, path, 0, _elements(shape)))
    for offer in offers:
        parts[offer.member] += [
            TransferSlice(True, path, 0, _elements(shape))
            for path, (_, shape) in offer.own.tensors.items()
        ]
    return parts


def _exchange(comm: ElasticCommunicator, offer: Offer | None) -> list[Offer]:
    """Return the offers of the ranks that have the state, by rank."""
    found = [json.loads(text) for text in allgather_text(comm, json.dumps(offer))]
    return [
        Offer(member, step, Description(*shared), Description(*own), sample)
        for member, step, shared, own, sample in filter(None, found)
    ]


def _label(comm: ElasticCommunicator, sender: int) -> str:
    return f"state{comm.admission}.{sender}"


def _sample(flat: Flat) -> str:
    """Return a hash of the first elements of each tensor that is large enough to be split."""
    sources = {path: memory_of(tensor) for path, tensor in flat.tensors.items()}
    first = {
        path: source.reshape(-1)[:_COMPARED_ELEMENTS]
        for path, source in sources.items()
        if source.nbytes >= SMALL
    }
    hashed = xxhash.xxh3_128()
    for array in as_host_arrays(Flat(None, first)).tensors.values():
        hashed.update(bytes_of(array))
    return hashed.hexdigest()


def _address(tensor: Any) -> int:
    source = memory_of(tensor)
    return int(source.data_ptr() if is_device_tensor(source) else source.ctypes.data)


def _type_and_shape(tensor: Any) -> tuple[str, list[int]]:
    source = memory_of(tensor)
    like = source.new_empty(0, device="cpu") if is_device_tensor(source) else source
    return type_name(memory_of(like).dtype), [int(length) for length in source.shape]


def _elements(shape: Sequence[int]) -> int:
    return int(np.prod(shape, dtype=np.int64))


def _messages(array: Any) -> Iterator[Array]:
    """Yield the bytes of a flat array, or of a tensor on an accelerator, in several messages."""
    length = max(1, MESSAGE_BYTES // int(array.itemsize))
    for start in range(0, len(array), length):
        part = array[start : start + length]
        yield (memory_of(part.cpu()) if is_device_tensor(part) else part).view(np.uint8)
