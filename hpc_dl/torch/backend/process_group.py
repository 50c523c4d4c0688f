"""The process group of the ``torch.distributed`` backend ``hpc_dl``.

Reductions, all-gathers and broadcasts of CPU tensors use shared memory within a node and messages
between nodes (``collectives.py``). Other CPU collectives are delegated to Gloo, and GPU
tensors to NCCL or XCCL: torch creates no other backends for a process group written in Python, so
this one owns them. CPU collectives pass through one queue, and first check that all ranks made the
same call (``call_agreement.py``), which costs one small all-reduce between nodes.

Unlike Gloo, the backend accepts non-contiguous tensors, int16, and ``ReduceOp.AVG`` of integers.
DDP does not overlap float16 buckets with backward on it.
"""

import logging
import weakref
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.distributed import ReduceOp

from hpc_dl.cluster.launcher_env import find_place
from hpc_dl.comm.choice import gpu_backend
from hpc_dl.comm.protocol import Array, Op
from hpc_dl.comm.queue import CommQueue
from hpc_dl.comm.shm.mapped_files import BufferFile
from hpc_dl.comm.torch.devices import make_backend
from hpc_dl.comm.torch.store import dist
from hpc_dl.core.arrays import gpu_type
from hpc_dl.core.text import plural
from hpc_dl.errors import OptionError
from hpc_dl.torch.backend.call_agreement import Call, check_all_to_all, describe_call
from hpc_dl.torch.backend.collectives import (
    GroupMember,
    QueuedGloo,
    agreement_of,
    connect,
    join,
    make_gloo,
    retain_store_for_next_group,
)
from hpc_dl.torch.backend.patches import calling_module, is_called_by_join, is_called_from_python
from hpc_dl.torch.backend.tensors import (
    BucketFiles,
    ContiguousBuffer,
    are_dense,
    are_on_host,
    check_parts,
    check_whole,
    copy_lists,
    make_contiguous,
    split_sizes,
    tensors_in,
)
from hpc_dl.torch.backend.work import (
    COMPLETED,
    CPP_HOLDS_PYTHON_WORK,
    CollectiveWork,
    CompletedWork,
    native_work,
)
from hpc_dl.world.devices import chosen_device
from hpc_dl.world.state import show_log

log = logging.getLogger("hpc_dl.comm")


class _Reduction(NamedTuple):
    name: str
    op: Op | None = None
    """None if only Gloo implements the reduction."""
    average: bool = False


_REDUCTIONS: dict[Any, _Reduction] = {
    ReduceOp.SUM: _Reduction("SUM", Op.SUM),
    ReduceOp.AVG: _Reduction("AVG", Op.SUM, average=True),
    ReduceOp.PRODUCT: _Reduction("PRODUCT", Op.PRODUCT),
    ReduceOp.MIN: _Reduction("MIN", Op.MIN),
    ReduceOp.MAX: _Reduction("MAX", Op.MAX),
}
#: The dtypes that are reduced here; Gloo reduces the others.
_NUMBERS = frozenset(
    {
        *(torch.float32, torch.float64, torch.float16, torch.bfloat16),
        *(torch.int8, torch.uint8, torch.int16, torch.int32, torch.int64),
    }
)
#: The Python modules from which DDP's C++ code is entered: in backward, and after ``join()``.
_BACKWARD = "torch.autograd.graph"
_JOINED = "torch.nn.parallel.distributed"
_is_profiling: Callable[[], bool] = torch._C._autograd._profiler_enabled


def create(options: Any, given: Any) -> "HpcDlProcessGroup":
    """Create a process group for ``torch.distributed``. Collective: every rank must call it.

    Args:
        options: the store, the ranks and the timeout.
        given: the user's ``pg_options``: None, or a dictionary with ``node_size`` or ``mpi``.
    """
    group = HpcDlProcessGroup(
        options.store, options.group_rank, options.group_size, options.timeout, **(given or {})
    )
    if options.group_rank == 0 and not options.global_ranks_in_group:
        retain_store_for_next_group(group, options.store, options.group_size)
        show_log()
        ranks = plural(group.size(), "rank")
        log.info("using the hpc_dl backend on %s (%s)", ranks, group.describe())
    return group


class HpcDlProcessGroup(dist.ProcessGroup):
    """A process group that communicates through shared memory and messages.

    The methods override torch's: scripts call them through ``torch.distributed``, and DDP calls
    them from C++. Each takes an options object after its tensors, or torch's short forms such as
    ``op=`` and ``root=``.
    """

    def __init__(
        self,
        store: Any,
        rank: int,
        size: int,
        timeout: timedelta,
        node_size: int = 0,
        mpi: bool = True,
    ):
        """Connect the ranks; ``join`` and ``connect`` document the options."""
        super().__init__(rank, size)
        # A native process group with the same backends, for devices and point-to-point calls.
        self._torch = dist.ProcessGroup(store, rank, size)
        member = join(store, rank, size, timeout, node_size)
        for device, kind, backend in _backends_of_torch(member):
            gpu = getattr(backend, "bound_device_id", None)
            for group in (self, self._torch):
                group._register_backend(torch.device(device), kind, backend)
            if gpu is not None:
                # Registering has unbound it. If the group were bound, torch would try to split it.
                backend.bound_device_id = gpu
        for group in (self, self._torch):
            group._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
        self._queued_gloo = QueuedGloo(member)
        self._collectives = connect(member, mpi=mpi)
        self._agreement = agreement_of(self._collectives, size)
        self._bucket_files = BucketFiles(size)
        self._queue = CommQueue("hpc_dl.process_group")
        weakref.finalize(self, self._queue.abandon).atexit = False  # torch 2.6 calls no shutdown()

    def getBackendName(self) -> str:  # noqa: N802
        """Return the name that ``init_process_group`` was given."""
        return "hpc_dl"

    def get_group_store(self) -> Any:
        """Return the store of the rendezvous."""
        return self._torch.get_group_store()

    def describe(self) -> str:
        """Return a description of the transport for each device type."""
        others = {device.type: self._get_backend(device).name() for device in self._device_types}
        others["cpu"] = self._collectives.description
        return ", ".join(f"{device}: {others[device]}" for device in sorted(others))

    def shutdown(self) -> None:
        """Finish the pending collectives, and release the group's resources."""
        self._queue.close()
        self._collectives.close()
        if hasattr(dist.ProcessGroup, "shutdown"):  # not in torch 2.6
            super().shutdown()

    def allreduce(self, tensors: Any, *options: Any, **named: Any) -> Any:
        """Reduce a tensor over all ranks, in place."""
        given, listed = _given(options, named), tensors_in(tensors)
        reduction = _reduction(given)
        # Gloo also reduces the tensors of a longer list with each other.
        if len(listed) != 1 or not _is_reduced_here(listed, reduction):
            call = _describe("all_reduce", listed, reduction.name)
            return self._delegate("allreduce", call, (tensors, *options), named)
        tensor, file, module = listed[0], None, calling_module()
        if module == _BACKWARD and self._collectives.reads_files:
            file = self._bucket_files.find(tensor)
        call = describe_call("all_reduce", tensor.dtype, (tensor.numel(),), reduction.name)
        run = partial(self._allreduce, call, tensor, reduction, file)
        if tensor.dtype is torch.float16 and module in (_BACKWARD, _JOINED):
            # This may be DDP's built-in FP16_COMPRESS hook, which needs a completed future.
            self._start(call, run, listed, blocking=True)
            return _for_caller(CompletedWork(listed))
        work = self._start(call, run, listed, _is_blocking(given))
        if work is not COMPLETED and tensor.numel() == 1 and is_called_by_join():
            return native_work(work)  # Join passes it to DDP's C++ code, and drops it.
        return work

    def allreduce_coalesced(self, tensors: Any, *options: Any, **named: Any) -> Any:
        """Reduce each of several tensors over all ranks, in place."""
        given, listed = _given(options, named), tensors_in(tensors)
        reduction = _reduction(given)
        call = _describe("all_reduce_coalesced", listed, reduction.name)
        if not _is_reduced_here(listed, reduction) or len({x.dtype for x in listed}) > 1:
            return self._delegate("allreduce_coalesced", call, (tensors, *options), named)

        def reduce_all() -> None:
            for tensor in listed:
                buffer = ContiguousBuffer(tensor)
                self._collectives.allreduce(buffer.numbers(), reduction.op or Op.SUM, 1.0)
                self._finish(buffer, reduction)

        return self._start_agreed(call, reduce_all, listed, given)

    def _allreduce(
        self, call: Call, tensor: torch.Tensor, reduction: _Reduction, file: BufferFile | None
    ) -> None:
        buffer, op = ContiguousBuffer(tensor), reduction.op or Op.SUM
        flat = buffer.numbers()
        if op is not Op.SUM or not self._agreement.sum_inline(call, flat):
            self._agreement.run(call, partial(self._collectives.allreduce, flat, op, 1.0, file))
        self._finish(buffer, reduction)

    def _finish(self, buffer: ContiguousBuffer, reduction: _Reduction) -> None:
        if reduction.average:
            buffer.divide(self.size())
        buffer.write_back()

    def broadcast(self, tensors: Any, *options: Any, **named: Any) -> Any:
        """Overwrite a tensor with the root rank's."""
        given, listed = _given(options, named), tensors_in(tensors)
        root = _root(given)
        call = _describe("broadcast", listed, f"root {root}")
        if len(listed) != 1 or not are_dense(listed):
            return self._delegate("broadcast", call, (tensors, *options), named)
        if not 0 <= root < self.size():
            raise OptionError(f"broadcast: invalid root rank {root}; valid: 0 to {self.size() - 1}")

        def broadcast() -> None:
            buffer = ContiguousBuffer(listed[0])
            self._collectives.broadcast(buffer.bytes(), root)
            if root != self.rank():
                buffer.write_back()

        return self._start_agreed(call, broadcast, listed, given)

    def allgather(self, outputs: Any, inputs: Any, *options: Any, **named: Any) -> Any:
        """Gather every rank's tensor into a list."""
        sources, parts = tensors_in(inputs), tensors_in(outputs)
        call = _describe("all_gather", sources)
        if len(sources) != 1 or not are_dense([*sources, *parts]):
            return self._delegate("allgather", call, (outputs, inputs, *options), named)
        check_parts("all_gather", parts, sources[0], self.size())
        gather = partial(self._allgather, parts, sources[0])
        return self._start_agreed(call, gather, parts, _given(options, named))

    def all_gather_single(self, output: Any, input: Any, *options: Any, **named: Any) -> Any:
        """Gather every rank's tensor into one tensor."""
        if are_dense([output, input]):
            return self.all_gather_single_coalesced([output], [input], *options, **named)
        method = _method_name("all_gather_single", "_allgather_base")
        call = _describe("all_gather", [input])
        return self._delegate(method, call, (output, input, *options), named)

    def all_gather_single_coalesced(
        self, outputs: Any, inputs: Any, *options: Any, **named: Any
    ) -> Any:
        """Gather each of several tensors into one tensor."""
        call = _describe("all_gather", inputs)
        if len(outputs) != len(inputs) or not are_dense([*outputs, *inputs]):
            names = "all_gather_single_coalesced", "allgather_into_tensor_coalesced"
            method = _method_name(*names)
            return self._delegate(method, call, (outputs, inputs, *options), named)
        pairs = list(zip(outputs, inputs, strict=True))
        for output, source in pairs:
            check_whole("all_gather_into_tensor", output, source, self.size())

        def gather_all() -> None:
            for output, source in pairs:
                self._allgather([output], source)

        return self._start_agreed(call, gather_all, list(outputs), _given(options, named))

    def _allgather(self, outputs: Sequence[torch.Tensor], source: torch.Tensor) -> None:
        """Gather into one tensor per rank, or into a single one."""
        targets = [ContiguousBuffer(output) for output in outputs]
        rows = self._per_rank([target.bytes() for target in targets])
        self._collectives.allgather(ContiguousBuffer(source).bytes(), rows)
        for target in targets:
            target.write_back()

    def reduce_scatter(self, outputs: Any, inputs: Any, *options: Any, **named: Any) -> Any:
        """Reduce the r-th tensors of all ranks' lists into the output of rank r."""
        given, targets, parts = _given(options, named), tensors_in(outputs), tensors_in(inputs)
        reduction = _reduction(given)
        call = _describe("reduce_scatter", parts, reduction.name)
        even = len(targets) == 1 and len({part.shape for part in parts}) == 1
        if not even or not _is_reduced_here([*targets, *parts], reduction):
            arguments = outputs, inputs, *options
            return self._delegate("reduce_scatter", call, arguments, named)
        check_parts("reduce_scatter", parts, targets[0], self.size())
        reduce = partial(self._reduce_scatter, targets[0], parts, reduction)
        return self._start_agreed(call, reduce, targets, given)

    def reduce_scatter_single(self, output: Any, input: Any, *options: Any, **named: Any) -> Any:
        """Reduce a tensor over all ranks, and write its r-th shard to the output of rank r."""
        if are_dense([output, input]):
            return self.reduce_scatter_single_coalesced([output], [input], *options, **named)
        method = _method_name("reduce_scatter_single", "_reduce_scatter_base")
        call = _describe("reduce_scatter", [input], _reduction(_given(options, named)).name)
        return self._delegate(method, call, (output, input, *options), named)

    def reduce_scatter_single_coalesced(
        self, outputs: Any, inputs: Any, *options: Any, **named: Any
    ) -> Any:
        """Reduce and scatter each of several tensors."""
        given, tensors = _given(options, named), [*outputs, *inputs]
        reduction, pairs = _reduction(given), list(zip(outputs, inputs, strict=False))
        call = _describe("reduce_scatter", inputs, reduction.name)
        if are_dense(tensors):  # also for Gloo, which may abort the process instead of raising
            for output, source in pairs:
                check_whole("reduce_scatter_tensor", source, output, self.size())
        if len(outputs) != len(inputs) or not _is_reduced_here(tensors, reduction):
            names = "reduce_scatter_single_coalesced", "reduce_scatter_tensor_coalesced"
            method = _method_name(*names)
            return self._delegate(method, call, (outputs, inputs, *options), named)

        def reduce_all() -> None:
            for output, source in pairs:
                self._reduce_scatter(output, [source], reduction)

        return self._start_agreed(call, reduce_all, list(outputs), given)

    def _reduce_scatter(
        self, output: torch.Tensor, inputs: Sequence[torch.Tensor], reduction: _Reduction
    ) -> None:
        """Reduce and scatter one tensor per rank, or the shards of a single tensor."""
        parts, target = (
            self._per_rank([ContiguousBuffer(x).numbers() for x in inputs]),
            ContiguousBuffer(output),
        )
        self._collectives.reduce_scatter(parts, target.numbers(), reduction.op or Op.SUM, 1.0)
        self._finish(target, reduction)

    def _per_rank(self, arrays: list[Array]) -> list[Array]:
        return np.split(arrays[0], self.size()) if len(arrays) == 1 else arrays

    def barrier(self, *options: Any, **named: Any) -> Any:
        """Wait for all ranks, and for all earlier collectives on CPU tensors."""
        given = _given(options, named) or named.get("timeout")
        device = getattr(given, "device", None)
        if device is not None and device.type != "cpu":
            return self._torch.barrier(*options, **named)
        call, timeout = describe_call("barrier"), getattr(given, "timeout", given)
        if timeout is None or timeout <= timedelta(0):  # torch's options say -1 ms for "not set"
            return self._start_agreed(call, None, [], given)
        return CollectiveWork(self._queue, partial(self._agreement.run, call), [], timeout)

    # --- delegated to torch's own backends ------------------------------------------

    def reduce(self, *arguments: Any, **named: Any) -> Any:
        """Reduce a tensor over all ranks into the root rank's."""
        given = _given(arguments[1:], named)
        detail = (
            f"{_reduction(given).name}, root {_root(given)}" if hasattr(given, "rootRank") else ""
        )
        call = _describe("reduce", tensors_in(arguments[:1]), detail)
        return self._delegate("reduce", call, arguments, named)

    def gather(self, *arguments: Any, **named: Any) -> Any:
        """Gather every rank's tensor into a list on the root rank."""
        root = _root(_given(arguments[2:], named))
        call = _describe("gather", tensors_in(arguments[1:2]), f"root {root}")
        return self._delegate("gather", call, arguments, named)

    def scatter(self, *arguments: Any, **named: Any) -> Any:
        """Send each rank one tensor of the root rank's list."""
        root = _root(_given(arguments[2:], named))
        call = _describe("scatter", tensors_in(arguments[:1]), f"root {root}")
        return self._delegate("scatter", call, arguments, named)

    def allgather_coalesced(self, *arguments: Any, **named: Any) -> Any:
        """Gather each of several tensors into lists."""
        call = _describe("all_gather_coalesced", tensors_in(arguments[1:2]))
        return self._delegate("allgather_coalesced", call, arguments, named)

    def alltoall(self, *arguments: Any, **named: Any) -> Any:
        """Send each rank one tensor of a list."""
        call = _describe("all_to_all", tensors_in(arguments[:2]), sizes=False)
        sizes = [[x.numel() for x in tensors_in(tensors)] for tensors in arguments[:2]]
        return self._delegate("alltoall", call, arguments, named, sizes)

    def all_to_all_single(self, *arguments: Any, **named: Any) -> Any:
        """Send each rank one slice of a tensor."""
        call = _describe("all_to_all_single", tensors_in(arguments[:2]), sizes=False)
        method = _method_name("all_to_all_single", "alltoall_base")
        tensors, sizes = arguments[:2], []
        if are_dense(tensors_in(tensors)):
            keys = "output_split_sizes", "input_split_sizes"
            splits = [*arguments[2:4], *(named[key] for key in keys if key in named)]
            sizes = [split_sizes(*pair, self.size()) for pair in zip(tensors, splits, strict=False)]
        return self._delegate(method, call, arguments, named, sizes)

    # Without these overrides torch would call its own backend while holding the GIL. It could then
    # wait forever for a Gloo thread that needs the GIL to free the tensors of an earlier call.

    def send(self, *arguments: Any, **named: Any) -> Any:
        """Send a tensor to one rank."""
        return self._torch.send(*arguments, **named)

    def recv(self, *arguments: Any, **named: Any) -> Any:
        """Receive a tensor from one rank."""
        return self._torch.recv(*arguments, **named)

    def recv_anysource(self, *arguments: Any, **named: Any) -> Any:
        """Receive a tensor from any rank."""
        return self._torch.recv_anysource(*arguments, **named)

    def _end_coalescing(self, *arguments: Any, **named: Any) -> Any:
        """Issue a batch of calls, for which NCCL may first wait for its peers."""
        return self._torch._end_coalescing(*arguments, **named)

    # The names in torch up to 2.12.
    alltoall_base = all_to_all_single
    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    def _delegate(
        self,
        method: str,
        call: Call,
        arguments: Sequence[Any],
        named: Mapping[str, Any],
        sizes: Sequence[Sequence[int]] = (),
    ) -> Any:
        """Run a collective on torch's own backend. Its first argument holds the outputs.

        Gloo aborts the process on a mismatch, so it sees a CPU collective only after the ranks have
        agreed on it. Device collectives are issued by the calling thread.

        Args:
            sizes: for an all-to-all, the elements to receive from each rank and to send to each.
        """
        if not are_on_host(tensors_in(arguments)):
            return getattr(self._torch, method)(*arguments, **named)
        arguments = copy_lists(arguments)  # The caller may reuse its lists.
        modes = torch.is_inference_mode_enabled(), torch.is_grad_enabled()

        def run() -> None:
            self._agreement.run(call)
            if len(sizes) == 2:
                check_all_to_all(self._collectives, self.rank(), self.size(), *sizes)
            outputs: list[ContiguousBuffer] = []
            with torch.inference_mode(modes[0]), torch.set_grad_enabled(modes[1]):
                # Gloo silently reads and writes the wrong elements of most non-contiguous tensors.
                first = make_contiguous(arguments[0], outputs)
                rest = make_contiguous(arguments[1:], [])
                work = getattr(self._queued_gloo.group(), method)(first, *rest, **named)
            if work is not None:
                with torch.inference_mode():  # Some collectives write their outputs in wait().
                    work.wait()
            for output in outputs:
                output.write_back()

        blocking = _is_blocking(named.get("opts", arguments[-1]))
        return self._submit(run, tensors_in(arguments[0]), blocking)

    # --- the queue ------------------------------------------------------------------

    def _start_agreed(
        self,
        call: Call,
        collective: Callable[[], None] | None,
        result: list[torch.Tensor],
        given: Any,
    ) -> Any:
        run = partial(self._agreement.run, call, collective)
        return self._start(call, run, result, _is_blocking(given))

    def _start(
        self, call: Call, run: Callable[[], None], result: list[torch.Tensor], blocking: bool
    ) -> Any:
        """Run a collective after all earlier ones: now, or on the communication thread."""
        if _is_profiling():
            # The profiler does not see the communication thread, so this one records the range.
            with torch.profiler.record_function(f"hpc_dl:{call.name}") as record:
                work = self._submit(run, result, blocking)
                if not blocking:
                    record._call_end_callbacks_on_future(work.get_future())
            return work
        return self._submit(run, result, blocking)

    def _submit(self, run: Callable[[], None], result: list[torch.Tensor], blocking: bool) -> Any:
        if not blocking:
            return _for_caller(CollectiveWork(self._queue, run, result))
        self._queue.run(run)
        return COMPLETED


def _given(options: Sequence[Any], named: Mapping[str, Any]) -> Any:
    """Return a call's options object, or its op or root rank, or None."""
    if options:
        return options[0]
    return next((named[key] for key in ("opts", "root", "op") if key in named), None)


def _is_blocking(given: Any) -> bool:
    return not getattr(given, "asyncOp", True)


def _root(given: Any) -> int:
    return int(getattr(given, "rootRank", given) or 0)


def _reduction(given: Any) -> _Reduction:
    op = ReduceOp.SUM if given is None else getattr(given, "reduceOp", given)
    kind = getattr(op, "op", op)
    return _REDUCTIONS.get(kind) or _Reduction(kind.name)


def _is_reduced_here(tensors: Sequence[torch.Tensor], reduction: _Reduction) -> bool:
    for tensor in tensors:
        if tensor.dtype not in _NUMBERS or tensor.layout is not torch.strided:
            return False
    return reduction.op is not None and are_on_host(tensors)


def _describe(
    name: str, tensors: Sequence[torch.Tensor], detail: str = "", sizes: bool = True
) -> Call:
    """Describe a collective on tensors whose dtypes, and by default sizes, all ranks share."""
    kinds = dict.fromkeys(
        str(x.dtype) if x.layout is torch.strided else f"sparse {x.dtype}" for x in tensors
    )
    counts = tuple(x.numel() for x in tensors) if sizes else ()
    return describe_call(name, "+".join(kinds), counts, detail)


def _for_caller(work: Any) -> Any:
    """Return a handle that stays valid if the caller is C++ code, such as DDP's."""
    if CPP_HOLDS_PYTHON_WORK or is_called_from_python():
        return work  # A native handle's wait() drops errors.
    return native_work(work)


def _method_name(*names: str) -> str:
    """Return the name of a renamed ``ProcessGroup`` method in the installed torch."""
    return next(name for name in names if hasattr(dist.ProcessGroup, name))


def _likely_gpu(rank: int) -> torch.device:
    """Return the GPU that the script has chosen, or else that of its local rank; start no CUDA."""
    index = chosen_device(torch.cuda)
    if index is None:
        local_rank = find_place().local_rank
        job_rank = dist.get_rank() if dist.is_initialized() else rank
        index = (job_rank if local_rank is None else local_rank) % torch.cuda.device_count()
    return torch.device("cuda", index)


def _backends_of_torch(member: GroupMember) -> list[tuple[str, Any, Any]]:
    """Create torch's own backends for the devices of this machine."""
    kinds = dist.ProcessGroup.BackendType
    gloo = make_gloo(member, "gloo")
    if torch.__version__ < "2.14":  # where it became a no-op that warns
        gloo._set_sequence_number_for_group()
    found = [("cpu", kinds.GLOO, gloo)]
    if (device := gpu_type()) is not None and (name := gpu_backend()):
        store = dist.PrefixStore(name, member.store)
        gpu = _likely_gpu(member.rank) if name == "nccl" else None
        backend = make_backend(name, store, member.rank, member.size, member.timeout, device=gpu)
        # torch cannot register a backend that is itself a process group written in Python.
        if not isinstance(backend, dist.ProcessGroup):
            found.append((device, getattr(kinds, name.upper(), kinds.CUSTOM), backend))
    return found
