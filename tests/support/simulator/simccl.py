"""``simccl``, a backend of ``torch.distributed`` with the rules of ``ProcessGroupNCCL``.

Asynchronous calls run in a stream of the communicator, and ``wait()`` makes the current stream wait
rather than the host. The values are exchanged at once, so a collective returns only when all ranks
have issued it, or when its communicator is aborted.
"""

import contextlib
import functools
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from simulator import _C, hazards
from simulator import device_module as sim
from simulator.transport import endpoint

#: The name of a reduction, and the factor that is applied first.
Reduction = tuple[str, float]
#: Flat host tensors for each rank, or from each rank.
Parts = list[list[Tensor]]

#: Below the timeout of a test, whatever the process group asks for.
MAX_SECONDS = 240.0

_DTYPES = {
    *(torch.float16, torch.bfloat16, torch.float32, torch.float64),
    *(torch.int8, torch.uint8, torch.int32, torch.int64, torch.bool),
    *(torch.float8_e4m3fn, torch.float8_e5m2),
}
_REDUCTIONS = {
    "sum": torch.add,
    "avg": torch.add,
    "product": torch.mul,
    "min": torch.minimum,
    "max": torch.maximum,
}

_thread_order = hazards.ThreadOrder()
_bytes_per_second = [float("inf")]


@contextlib.contextmanager
def slow_link(bytes_per_second: float) -> Iterator[None]:
    """Let the device's events measure this speed for each call. The host is not delayed."""
    _bytes_per_second.append(bytes_per_second)
    try:
        yield
    finally:
        _bytes_per_second.pop()


# --- tensors -------------------------------------------------------------------------------------


def _check(tensors: Sequence[Tensor]) -> None:
    for x in tensors:
        if x.device.type != "sim" or x.is_sparse:
            raise ValueError(f"Tensors must be on sim and dense, not {x.layout} on {x.device}")
        formats = (torch.contiguous_format, torch.channels_last, torch.channels_last_3d)
        if not any(x.is_contiguous(memory_format=each) for each in formats):
            raise ValueError("Tensors must be contiguous")
        if x.dtype.to_real() not in _DTYPES:
            raise TypeError(f"Input tensor data type is not supported for simccl: {x.dtype}")
        if x.device != tensors[0].device:
            raise ValueError("Expecting all tensors on the same device")


def _flat(x: Tensor) -> Tensor:
    """Return the memory of a device tensor as a flat host tensor."""
    return _C.host_alias(x).as_strided((x.numel(),), (1,))


def _to_bytes(tensors: Sequence[Tensor]) -> bytes:
    return b"".join(x.view(torch.uint8).numpy() for x in tensors if x.numel())


def _from_bytes(payload: bytearray, like: Sequence[Tensor]) -> list[Tensor]:
    tensors, offset = [], 0
    for x in like:
        if x.numel():
            x = torch.frombuffer(payload, dtype=x.dtype, count=x.numel(), offset=offset)
        tensors.append(x)
        offset += x.nbytes
    return tensors


def _signature(name: str, tensors: Sequence[Tensor]) -> str:
    return f"{name} of {[(x.numel(), str(x.dtype)) for x in tensors if x.numel()]}"


def _reduce(parts: Sequence[Tensor], reduction: Reduction) -> Tensor:
    name, factor = reduction
    floats = parts[0].is_floating_point() or parts[0].is_complex()
    if name == "avg" and floats:
        factor = 1 / len(parts)
    total = functools.reduce(_REDUCTIONS[name], [x if factor == 1 else x * factor for x in parts])
    return total.div(len(parts), rounding_mode="trunc") if name == "avg" and not floats else total


def _check_reduction(tensors: Sequence[Tensor], reduction: Reduction) -> None:
    if reduction[0] not in _REDUCTIONS:
        raise ValueError(f"Cannot use ReduceOp.{reduction[0].upper()} with simccl")
    if reduction[0] == "avg" and any(x.dtype is torch.bool for x in tensors):
        raise TypeError("Cannot use ReduceOp.AVG with boolean inputs")


# --- calls ---------------------------------------------------------------------------------------


class _Work:
    """The Python half of a ``Work``."""

    def __init__(self, stream: torch.Stream, stashed: list[Tensor], receives: list["_Receive"]):
        self._stream, self._end = stream, stream.record_event()
        self._stashed, self._receives = stashed, receives
        self.blocks_host = False

    def receive(self) -> None:
        while self._receives:
            self._receives.pop(0).finish()

    def wait(self, blocking: bool) -> None:
        self.receive()
        sim.current_stream(self._stream.device).wait_event(self._end)
        # NCCL keeps the tensors of a collective alive until here, instead of record_stream().
        self._stashed = []
        if blocking or self.blocks_host:
            self._end.synchronize()

    def is_completed(self) -> bool:
        if not all(receive.has_arrived() for receive in self._receives):
            return False
        self.receive()
        return self._end.query()

    def __del__(self) -> None:
        for x in self._stashed:  # NCCL's watchdog would keep them until the call is complete.
            x.record_stream(self._stream)


class _Receive(NamedTuple):
    has_arrived: Callable[[], bool]
    finish: Callable[[], None]


class _Transfer(NamedTuple):
    name: str
    tensor: Tensor
    peer: int


class Communicator:
    """The calls of one process group; csrc/backend.h forwards to the public methods."""

    def __init__(self, store: dist.Store, rank: int, size: int, seconds: float):
        self._store, self._rank, self._size = store, rank, size
        self._seconds = min(seconds, MAX_SECONDS)
        # A store may serve several groups in turn, under the same keys.
        nonce = store.compare_set("simccl/nonce", "", uuid.uuid4().hex).decode()
        self._id = f"{nonce}.{store.add(f'simccl/groups/{rank}', 1)}"
        store.set(f"simccl/{self._id}/address/{rank}", endpoint().address)
        self._addresses: dict[int, str] = {}
        self._streams: dict[tuple[torch.device, str], torch.Stream] = {}
        self._sequence: Counter[str] = Counter()
        self._connected: set[str] = set()
        self._batch: list[_Transfer] | None = None
        self._coalesced: dist.Work | None = None
        self._device: torch.device | None = None
        self._closed = False

    def sequence_number(self) -> int:
        return self._sequence["collective"]

    def set_timeout(self, seconds: float) -> None:
        self._seconds = min(seconds, MAX_SECONDS)

    def abort(self) -> None:
        self._closed = True
        endpoint().abort(self._id, list(self._addresses.values()))
        _thread_order.forget(self._id)

    def shutdown(self) -> None:
        self._closed = True
        _thread_order.forget(self._id)

    # --- messages ----------------------------------------------------------------------------

    def _address(self, peer: int) -> str:
        if peer not in self._addresses:
            self._addresses[peer] = self._store.get(f"simccl/{self._id}/address/{peer}").decode()
        return self._addresses[peer]

    def _next_key(self, series: str) -> str:
        self._sequence[series] += 1
        return f"{self._id}/{series}/{self._sequence[series]}"

    def _receive(self, peer: int, key: str, name: str, like: list[Tensor]) -> list[Tensor] | None:
        message = endpoint().receive(self._address(peer), self._id, key, self._seconds)
        if message is None:
            return None
        if message.signature != (expected := _signature(name, like)):
            text = f"rank {self._rank} expects {expected}; rank {peer} issued {message.signature}"
            hazards.report(f"mismatched calls at {_C.where()}: {text}")
            raise dist.DistBackendError(f"simccl: {text}")
        return _from_bytes(message.payload, like)

    def _exchange(
        self, name: str, series: str, sent: dict[int, list[Tensor]], like: dict[int, list[Tensor]]
    ) -> dict[int, list[Tensor]] | None:
        """Send to some peers and wait for their messages; return None if that is aborted."""
        key = self._next_key(series)
        batch = {key: f"{name} at {_C.where()}"}
        for peer, tensors in sent.items():
            endpoint().announce(self._address(peer), self._id, ["collectives", self._id], batch)
            endpoint().send(self._address(peer), key, _signature(name, tensors), _to_bytes(tensors))
        received = {peer: self._receive(peer, key, name, like[peer]) for peer in sent}
        for peer in sent:
            endpoint().flush(self._address(peer), self._id, self._seconds)
        return None if any(parts is None for parts in received.values()) else received

    def _connect(self, lane: str, peers: list[int], device: torch.device) -> None:
        """Wait for the peers, as NCCL does at the first call of a communicator."""
        if lane in self._connected:
            return
        own = uuid.uuid5(uuid.NAMESPACE_OID, sim.get_device_properties(device).uuid).bytes
        gpus = {peer: [torch.frombuffer(bytearray(own), dtype=torch.uint8)] for peer in peers}
        received = self._exchange("initialization", f"{lane}/connect", gpus, gpus)
        if received is None:
            raise dist.DistBackendError("simccl communicator was aborted")
        for peer, gpu in received.items():
            if _to_bytes(gpu) == own:
                raise dist.DistBackendError(f"Duplicate GPU detected: rank {self._rank} and {peer}")
        self._connected.add(lane)

    # --- streams -----------------------------------------------------------------------------

    def _begin(self, name: str, tensors: list[Tensor]) -> torch.device:
        _check(tensors)
        if self._closed:
            raise dist.DistBackendError("simccl communicator was aborted or shut down")
        _thread_order.issue(self._id, f"{name} at {_C.where()}")
        self._device = tensors[0].device
        return self._device

    def _stream(self, device: torch.device, lane: str) -> torch.Stream:
        """Return one of the communicator's streams, which now waits for the current one."""
        if (device, lane) not in self._streams:
            self._streams[device, lane] = sim.Stream(device)
        self._streams[device, lane].wait_stream(sim.current_stream(device))
        return self._streams[device, lane]

    def _launch(
        self, name: str, device: torch.device, reads: list[Tensor], writes: list[Tensor]
    ) -> None:
        size = max(sum(x.nbytes for x in tensors) for tensors in (reads, writes))
        _C.note("collective", name, size)
        milliseconds = 1000 * size / _bytes_per_second[-1]
        _C.launch_collective(device.index, reads, writes, f"{name} {_C.where()}", milliseconds)

    def _collective(
        self,
        name: str,
        reads: list[Tensor],
        writes: list[Tensor],
        sent: Parts,
        targets: Parts,
        is_async: bool,
        reduction: Reduction | None = None,
        blocks_host: bool = False,
    ) -> dist.Work | None:
        """Send ``sent[r]`` to each rank, and copy or reduce what it sends into ``targets[r]``."""
        if reduction:
            _check_reduction(reads, reduction)
        device = self._begin(name, [*reads, *writes])
        peers = [rank for rank in range(self._size) if rank != self._rank]
        self._connect("all", peers, device)
        label = f"{name} {reduction[0]}" if reduction else name
        own = [x.clone() for x in sent[self._rank]]
        if _signature(name, own) != _signature(name, targets[self._rank]):
            raise ValueError(
                f"{name}: the sizes or dtypes of the input and the output do not match"
            )
        outgoing = {peer: sent[peer] for peer in peers}
        received = self._exchange(label, "collective", outgoing, dict(enumerate(targets)))
        if received is None:  # An aborted kernel leaves garbage, and no error.
            for x in filter(Tensor.numel, writes):
                _flat(x).view(torch.uint8).fill_(0xFF)
        else:
            parts = [received.get(rank, own) for rank in range(self._size)]
            if reduction:
                parts = [[_reduce(each, reduction) for each in zip(*parts, strict=True)]]
            for outputs, values in zip(targets, parts, strict=False):
                for out, value in zip(outputs, values, strict=True):
                    out.copy_(value)
        if not is_async and self._batch is None:
            self._launch(name, device, reads, writes)
            return None
        stream = self._stream(device, "all")
        with stream:
            self._launch(name, device, reads, writes)
            state = _Work(stream, [*reads, *writes], [])
            state.blocks_host = blocks_host
            work = _C.make_work(state, writes or reads, device)
        if self._batch is not None:
            self._coalesced = work
        return work

    # --- collectives -------------------------------------------------------------------------

    def _to_all(self, tensors: Sequence[Tensor]) -> Parts:
        return [[_flat(x) for x in tensors]] * self._size

    def _to_root(self, tensors: Sequence[Tensor], root: int) -> Parts:
        return [[_flat(x) for x in tensors if rank == root] for rank in range(self._size)]

    def _one_each(self, tensors: Sequence[Tensor]) -> Parts:
        if tensors and len(tensors) != self._size:
            raise ValueError(f"expected a list of {self._size} tensors, got {len(tensors)}")
        return [[_flat(x)] for x in tensors] or self._to_all([])

    def _equal_parts(self, tensors: Sequence[Tensor]) -> Parts:
        _check(tensors)
        if any(x.numel() % self._size for x in tensors):
            raise ValueError("the tensor's size must be a multiple of the world size")
        rows = [_flat(x).view(self._size, x.numel() // self._size) for x in tensors]
        return [[each[rank] for each in rows] for rank in range(self._size)]

    def _split(self, x: Tensor, rows: list[int]) -> Parts:
        if not rows:
            if len(x) % self._size:
                raise RuntimeError("Tensor's dim 0 does not divide equally across group size")
            return self._equal_parts([x])
        if len(rows) != self._size or sum(rows) != len(x):
            raise RuntimeError("Split sizes doesn't match total dim 0 size")
        width = x.shape[1:].numel()
        return [[part] for part in _flat(x).split([width * count for count in rows])]

    def allreduce(self, x: list[Tensor], op: Reduction, is_async: bool) -> dist.Work | None:
        parts = self._to_all(x)
        return self._collective("allreduce", x, x, parts, parts, is_async, op)

    def reduce(self, x: list[Tensor], op: Reduction, root: int, is_async: bool) -> dist.Work | None:
        own = x if root == self._rank else []
        sent, targets = self._to_root(x, root), self._to_all(own)
        return self._collective("reduce", x, own, sent, targets, is_async, op)

    def broadcast(self, x: list[Tensor], root: int, is_async: bool) -> dist.Work | None:
        reads, writes = (x, []) if root == self._rank else ([], x)
        sent, targets = self._to_all(reads), self._to_root(x, root)
        return self._collective("broadcast", reads, writes, sent, targets, is_async)

    def allgather(self, out: list[Tensor], x: Tensor, is_async: bool) -> dist.Work | None:
        sent, targets = self._to_all([x]), self._one_each(out)
        return self._collective("allgather", [x], out, sent, targets, is_async)

    def allgather_into(
        self, out: list[Tensor], x: list[Tensor], is_async: bool
    ) -> dist.Work | None:
        sent, targets = self._to_all(x), self._equal_parts(out)
        return self._collective("allgather", x, out, sent, targets, is_async)

    def gather(self, out: list[Tensor], x: Tensor, root: int, is_async: bool) -> dist.Work | None:
        sent, targets = self._to_root([x], root), self._one_each(out)
        return self._collective("gather", [x], out, sent, targets, is_async)

    def scatter(self, out: Tensor, x: list[Tensor], root: int, is_async: bool) -> dist.Work | None:
        sent, targets = self._one_each(x), self._to_root([out], root)
        return self._collective("scatter", x, [out], sent, targets, is_async)

    def reduce_scatter(
        self, out: Tensor, x: list[Tensor], op: Reduction, is_async: bool
    ) -> dist.Work | None:
        sent, targets = self._one_each(x), self._to_all([out])
        return self._collective("reduce_scatter", x, [out], sent, targets, is_async, op)

    def reduce_scatter_into(
        self, out: list[Tensor], x: list[Tensor], op: Reduction, is_async: bool
    ) -> dist.Work | None:
        sent, targets = self._equal_parts(x), self._to_all(out)
        return self._collective("reduce_scatter", x, out, sent, targets, is_async, op)

    def alltoall(self, out: list[Tensor], x: list[Tensor], is_async: bool) -> dist.Work | None:
        sent, targets = self._one_each(x), self._one_each(out)
        return self._collective("alltoall", x, out, sent, targets, is_async)

    def alltoall_into(
        self, out: Tensor, x: Tensor, out_rows: list[int], rows: list[int], is_async: bool
    ) -> dist.Work | None:
        sent, targets = self._split(x, rows), self._split(out, out_rows)
        return self._collective("alltoall", [x], [out], sent, targets, is_async)

    def barrier(self, device_ids: list[int]) -> dist.Work | None:
        device = torch.device("sim", device_ids[0]) if device_ids else self._device
        # As NCCL guesses, which is wrong unless every node has as many ranks as devices.
        x = [torch.zeros(1, device=device or torch.device("sim", self._rank % sim.device_count()))]
        parts = self._to_all(x)
        return self._collective("barrier", x, x, parts, parts, True, ("sum", 1), blocks_host=True)

    # --- point to point ----------------------------------------------------------------------

    def send(self, x: Tensor, peer: int) -> dist.Work | None:
        return self._point_to_point(_Transfer("send", x, peer))

    def recv(self, x: Tensor, peer: int) -> dist.Work | None:
        return self._point_to_point(_Transfer("recv", x, peer))

    def start_coalescing(self) -> None:
        self._batch = []

    def end_coalescing(self) -> dist.Work | None:
        batch, work = self._batch, self._coalesced
        self._batch = self._coalesced = None
        peers = [rank for rank in range(self._size) if rank != self._rank]
        return self._transfer(batch, "all", peers) if batch else work

    def _point_to_point(self, transfer: _Transfer) -> dist.Work | None:
        if self._batch is not None:
            self._batch.append(transfer)
            return None
        # Outside a batch, two ranks have a communicator and a stream for both directions.
        lane = "{}:{}".format(*sorted((self._rank, transfer.peer)))
        return self._transfer([transfer], lane, [transfer.peer])

    def _transfer(self, transfers: list[_Transfer], lane: str, members: list[int]) -> dist.Work:
        device = self._begin(transfers[0].name, [each.tensor for each in transfers])
        self._connect(lane, members, device)
        keys, batches = [], defaultdict(dict)
        for name, _, peer in transfers:
            ends = (self._rank, peer) if name == "send" else (peer, self._rank)
            keys.append(self._next_key("{}/{}>{}".format(lane, *ends)))
            batches[peer][keys[-1]] = "{} {}->{} at {}".format(name, *ends, _C.where())
        scope = self._id if lane == "all" else f"{self._id}/{lane}"
        for peer, batch in batches.items():
            endpoint().announce(self._address(peer), self._id, [scope], batch)
        receives = []
        with (stream := self._stream(device, lane)):
            for (name, x, peer), key in zip(transfers, keys, strict=True):
                x.record_stream(stream)
                if name == "send":
                    self._launch(name, device, [x], [])
                    self._send(x, peer, key)
                else:
                    self._launch(name, device, [], [x])
                    receives.append(self._expect(x, peer, key))
            tensors = [each.tensor for each in transfers]
            return _C.make_work(_Work(stream, [], receives), tensors, device)

    def _send(self, x: Tensor, peer: int, key: str) -> None:
        address, values = self._address(peer), [_flat(x)]
        endpoint().send(address, key, _signature("transfer", values), _to_bytes(values))
        endpoint().flush(address, self._id, self._seconds)

    def _expect(self, x: Tensor, peer: int, key: str) -> _Receive:
        def finish() -> None:
            if values := self._receive(peer, key, "transfer", [_flat(x)]):
                _flat(x).copy_(values[0])

        return _Receive(lambda: endpoint().has(self._address(peer), key), finish)


# --- registration --------------------------------------------------------------------------------


@dataclass(slots=True)
class Options:
    """The attributes of ``ProcessGroupNCCL.Options``; setting any other one raises."""

    is_high_priority_stream: bool = False
    _timeout: timedelta = timedelta(minutes=10)
    config: SimpleNamespace = field(default_factory=SimpleNamespace)
    global_ranks_in_group: list[int] = field(default_factory=list)
    group_name: str = ""


class ProcessGroupSIMCCL(_C.Backend):
    """Takes the arguments of ``ProcessGroupNCCL``."""

    Options = Options

    def __init__(self, store: dist.Store, rank: int, size: int, options: Any = None):
        timeout = options if isinstance(options, timedelta) else (options or Options())._timeout
        super().__init__(rank, size, Communicator(store, rank, size, timeout.total_seconds()))


def register() -> None:
    """Make ``simccl`` the default backend of the device."""
    dist.Backend.register_backend("simccl", ProcessGroupSIMCCL, devices=["sim"])
    dist.ProcessGroupSIMCCL = ProcessGroupSIMCCL
    dist.is_simccl_available = lambda: True
