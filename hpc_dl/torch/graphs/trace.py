"""Observe one call of a step: its operators, the Python code that it runs, and its obstacles."""

import importlib
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import CodeType
from typing import Any

import torch
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes

from hpc_dl.core import replay
from hpc_dl.torch.graphs import declarations
from hpc_dl.torch.graphs.arguments import Arguments, autocast_mode
from hpc_dl.torch.graphs.guards import SCALARS, Codes
from hpc_dl.torch.graphs.patches import globals_of_monitored, is_in_backward, script_line

Tensor = torch.Tensor
aten = torch.ops.aten

_COPIES = (aten._to_copy, aten.to, aten.copy_)
#: The names under which users know some operators.
_NAMES = {
    aten._local_scalar_dense.default: "item(), float() or a condition on a tensor",
    aten._to_copy.default: "to() or cpu()",
    aten.index.Tensor: "indexing",
    aten.lift_fresh.default: "torch.tensor()",
}
#: The ids of ``sys.monitoring`` that no kind of tool has reserved.
_TOOL_IDS = (3, 4)


class Trace(TorchDispatchMode):
    """Observes an eager call, and implements ``hpc_dl.core.replay.Recorder`` for it."""

    is_capturing = False
    supports_higher_order_operators = True

    def __init__(self, arguments: Arguments, group: object):
        """Prepare to observe a call.

        Args:
            group: The ranks that have voted on it, which alone may communicate; or None.
        """
        super().__init__()  # type: ignore[no-untyped-call]
        self.codes: Codes = {}
        self.obstacle: str | None = None
        """The first reason why the call cannot be replayed."""
        self.device_read: str | None = None
        """The first place at which it has waited for the GPU, or exchanged data with it."""
        self.is_compiled = False
        self.has_compilation = False
        self.has_backward = False
        self.uses_optimizer = False
        self.uses_gpu = False
        self._arguments = arguments
        self._group = group
        self._host_inputs = {id(x): i for i, x in arguments.tensors().items() if not x.is_cuda}
        self._storages = {x.untyped_storage() for x in arguments.tensors().values()}
        self._device = torch.cuda.current_device()
        self._autocast = autocast_mode()
        self._thread = threading.get_ident()
        self._is_paused = False

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Let compiled code run as it is; otherwise Dynamo would fall back to eager mode."""
        return True

    def run(self, function: Callable[..., Any]) -> Any:
        """Call the function, and return its result."""
        arguments = self._arguments
        tensors = arguments.tensors().values()
        inputs = [x for x in tensors if not x.is_inference()]
        versions = [x._version for x in inputs]
        with self._observing():
            result = function(*arguments.args, **arguments.kwargs)
        if arguments.are_changed() or versions != [x._version for x in inputs]:
            self.stay_eager("it modifies an argument")
        if any(x.requires_grad for x in tensors):
            self.stay_eager("it calls requires_grad_() on an argument without detach()")
        if not self.uses_gpu and not self.is_compiled:
            self.stay_eager("it computes nothing on the GPU")
        given = set(map(id, arguments.leaves))
        for x in pytree.tree_leaves(result):
            if isinstance(x, Tensor) and x.grad_fn is not None and not self.has_backward:
                self.stay_eager("it returns a tensor that requires a gradient, without backward()")
            elif not (id(x) in given or isinstance(x, SCALARS) or getattr(x, "is_cuda", False)):
                self.stay_eager(f"it returns a {type(x).__name__} that is on the host")
        return result

    @contextmanager
    def _observing(self) -> Iterator[None]:
        monitoring = sys.monitoring
        tool = next((x for x in _TOOL_IDS if monitoring.get_tool(x) is None), None)
        if tool is None:
            self.stay_eager("other tools use all ids of sys.monitoring")
            yield
            return
        # A dispatch mode imports this in its first operator, which would count as the step's code.
        importlib.import_module("torch._dynamo")
        monitoring.use_tool_id(tool, "hvd.graphed")
        replay.recorders.append(self)
        try:
            monitoring.register_callback(tool, monitoring.events.PY_START, self._on_code)
            with self:
                monitoring.restart_events()
                monitoring.set_events(tool, monitoring.events.PY_START)
                yield
        finally:
            replay.recorders.clear()
            monitoring.set_events(tool, 0)
            monitoring.register_callback(tool, monitoring.events.PY_START, None)
            monitoring.free_tool_id(tool)

    @contextmanager
    def _paused(self) -> Iterator[None]:
        self._is_paused = True
        try:
            with _disable_current_modes():
                yield
        finally:
            self._is_paused = False

    def _on_code(self, code: CodeType, offset: int) -> object:
        if not self.is_observing():
            return None
        if (obstacle := declarations.obstacle_in(code)) is not None:
            self.obstacle = self.obstacle or _with_line(obstacle)
        self.is_compiled |= declarations.is_compiled_call(code)
        self.has_compilation |= declarations.is_compilation(code)
        self.has_backward |= code is torch.autograd.backward.__code__
        self.uses_optimizer |= code.co_qualname.startswith("GradientSynchronizer.")
        origin = declarations.origin_of(code.co_filename)
        if origin is not declarations.Origin.TRUSTED and code.co_name != "<module>":
            self.codes[code] = globals_of_monitored()
        return sys.monitoring.DISABLE

    # --- what the parts of hpc_dl report ----------------------------------------------------

    def is_observing(self) -> bool:
        """Return whether this thread is running the function, outside its work on the host."""
        return not self._is_paused and (threading.get_ident() == self._thread or is_in_backward())

    def stay_eager(self, reason: str) -> None:
        """Record an obstacle."""
        self.obstacle = self.obstacle or _with_line(reason)

    def on_host[T](self, work: Callable[[], T]) -> T | None:
        """Run work that a replay would run too, and so needs no observation."""
        with self._paused():
            return work()

    def note_collective(self, group: object, signature: str) -> None:
        """Check that the ranks of a collective are those that vote."""
        if group is not self._group:
            self.stay_eager("it communicates within a process set")

    def update(self, optimizer: Any, has_closure: bool, step: Callable[[], object]) -> object:
        """Run an optimizer's step, which stays eager."""
        self._check_update(optimizer, has_closure)
        with self._paused():
            parameters = [p for _, p in optimizer._synchronizer.named]
            gradients = [p.grad for p in parameters]
            result = step()
            if any(p.grad is not x for p, x in zip(parameters, gradients, strict=True)):
                self.stay_eager("optimizer.step() replaces gradients")
        if result is not None:
            self.stay_eager("optimizer.step() returns a value")
        return result

    def _check_update(self, optimizer: Any, has_closure: bool) -> None:
        self.uses_optimizer = True
        if has_closure:
            self.stay_eager("it passes a closure to optimizer.step()")
        elif is_in_backward():
            self.stay_eager("it calls optimizer.step() during backward")
        elif autocast_mode() != self._autocast:
            self.stay_eager("it calls optimizer.step() under autocast")
        elif optimizer._synchronizer.awaits_gradients:
            self.stay_eager("its optimizer reduces the gradients only in step()")

    # --- operators --------------------------------------------------------------------------

    def __torch_dispatch__(
        self, op: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if self._is_paused or op.namespace == "profiler":
            return op(*args, **kwargs)
        inputs = tensors_in([*args, *kwargs.values()])
        if set(types) - {Tensor} or any(x.layout is not torch.strided for x in inputs):
            self.stay_eager(f"{op} gets a sparse tensor or a tensor subclass")
        elif any(x.untyped_storage() in self._storages for x in _written_by(op, args, kwargs)):
            self.stay_eager("it modifies an argument")  # A write to `x.data` keeps the version.
        if _reads_device(op, inputs, kwargs):
            self._note_device_read(f"{_NAMES.get(op, op)} waits for the device")
        is_copy = getattr(op, "overloadpacket", None) in _COPIES
        is_upload = (
            is_copy and op.overloadpacket is not aten.copy_ and id(args[0]) in self._host_inputs
        )
        result = self._run_operator(op, args, kwargs, inputs, is_upload)
        tensors = tensors_in([result]) + ([] if is_upload else inputs)
        if any(id(x) in self._host_inputs for x in tensors) or (is_upload and not result.is_cuda):
            self.stay_eager(f"{op} computes with an argument that is on the host")
        devices = {x.get_device() for x in tensors if x.is_cuda}
        self.uses_gpu |= bool(devices)
        if devices - {self._device}:
            self.stay_eager(f"{op} runs on another GPU than the current one")
        # Kernels take a scalar on the host by value, and any other tensor there needs a copy.
        has_host_data = any(not x.is_cuda and (is_copy or (x.dim() and x.numel())) for x in tensors)
        if devices and (has_host_data or op is aten.lift_fresh.default):
            self._note_device_read(f"{_NAMES.get(op, op)} copies between the host and the device")
        return result

    def _run_operator(
        self, op: Any, args: Any, kwargs: dict[str, Any], inputs: list[Tensor], is_upload: bool
    ) -> Any:
        return op(*args, **kwargs)

    def _note_device_read(self, reason: str) -> None:
        self.device_read = self.device_read or _with_line(reason)


def tensors_in(values: Any) -> list[Tensor]:
    """Return the tensors among an operator's arguments or results."""
    found = []
    for x in values:
        if isinstance(x, Tensor):
            found.append(x)
        elif isinstance(x, list | tuple):
            found += tensors_in(x)
    return found


def _written_by(op: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[Tensor]:
    """Return the tensors that an operator modifies."""
    schema = getattr(op, "_schema", None)
    if schema is None or not schema.is_mutable:
        return []
    return tensors_in(
        args[index] if index < len(args) else kwargs.get(x.name)
        for index, x in enumerate(schema.arguments)
        if x.alias_info is not None and x.alias_info.is_write
    )


def _reads_device(op: Any, inputs: list[Tensor], kwargs: dict[str, Any]) -> bool:
    """Return whether an operator's result or its shape depends on values on the GPU."""
    tags = getattr(op, "tags", ())
    if op is aten.index.Tensor:
        return any(x.is_cuda and x.dtype in (torch.bool, torch.uint8) for x in inputs[1:])
    is_dynamic = torch.Tag.dynamic_output_shape in tags and kwargs.get("output_size") is None
    return (is_dynamic or torch.Tag.data_dependent_output in tags) and any(
        x.is_cuda for x in inputs
    )


def _with_line(reason: str) -> str:
    line = script_line()
    return reason if line is None else f"{reason} ({line})"
