"""Patches of Python and PyTorch that are needed below the adapters.

``import torch`` loads this module through ``hpc_dl.torch_backend``, so it imports only modules
that are loaded anyway.
"""

import functools
import gc
import os
import re
import sys
import traceback
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import timedelta
from types import CodeType
from typing import Any, ClassVar, NoReturn, Protocol

from hpc_dl.core.patching import patch
from hpc_dl.errors import UnsupportedError

# --- exits and forks ------------------------------------------------------------------


class _TrackedExit(SystemExit):
    """Raised by ``sys.exit``, to detect whether the exit was caught or terminated the program.

    Python calls no hook for ``SystemExit``. If it is not caught, the interpreter releases it when
    no frame of the program is left. Noting the call instead would end a job whose script catches
    the exit, and C's ``on_exit`` runs only after ``MPI_Finalize``, which would hang.
    """

    callbacks: ClassVar[list[Callable[[object], None]]] = []

    def __del__(self) -> None:
        if sys._getframe().f_back is None:
            for callback in self.callbacks:
                callback(self.code)


_runner_catches_exit = False
_exit_watchers: list[Callable[[object], None]] = []


def leave_exit_to_runner() -> None:
    """Keep ``sys.exit`` unpatched, because the caller runs the script and sees how it ends."""
    global _runner_catches_exit
    _runner_catches_exit = True


def on_uncaught_exit(callback: Callable[[object], None]) -> None:
    """Call ``callback`` with the argument of the ``sys.exit`` that ends the program."""
    if callback not in _TrackedExit.callbacks:
        _TrackedExit.callbacks.append(callback)
    _track_exits.install()


def watch_exits(callback: Callable[[object], None]) -> None:
    """Call ``callback`` with the argument of each ``sys.exit``, before the exception is raised."""
    if callback not in _exit_watchers:
        _exit_watchers.append(callback)
    _track_exits.install()


@patch(
    "sys",
    replaces=["exit"],
    feature="the end of the job after a rank's sys.exit(1)",
    only_if=lambda: not _runner_catches_exit,
)
def _track_exits(module: Any) -> None:
    module.exit = _exit


def _exit(status: Any = None, /) -> NoReturn:
    """Raise ``SystemExit``, like the built-in ``sys.exit``."""
    for watcher in _exit_watchers:
        watcher(status)
    raise _TrackedExit(status)


@functools.cache
def freeze_garbage_in_forks() -> None:
    """Keep a forked child, such as a loader's worker, from collecting inherited garbage.

    The destructor of a Gloo process group would wait forever for threads that only the parent has.
    """
    os.register_at_fork(after_in_child=gc.freeze)


# --- the choice of a GPU --------------------------------------------------------------


def initialize_cuda_first() -> None:
    """Make pinning and new streams run the deferred calls of ``torch.cuda``, as other uses do.

    They would create a context on GPU 0 otherwise. The first use of a GPU removes the patch.
    """
    _initialize_cuda_first.install()


@patch(
    "torch",
    replaces=["Tensor.pin_memory", "cuda.Stream.__new__"],
    reads=["cuda._lazy_call"],
    feature="protection against a stray CUDA context on GPU 0",
)
def _initialize_cuda_first(torch: Any) -> None:
    _initialize_before(torch.Tensor, "pin_memory")
    _initialize_before(torch.cuda.Stream, "__new__")


def _initialize_before(owner: type, name: str) -> None:
    cuda = sys.modules["torch"].cuda
    method = getattr(owner, name)
    own = vars(owner).get(name)

    @functools.wraps(method)
    def initializing(*arguments: Any, **options: Any) -> Any:
        cuda.init()
        return method(*arguments, **options)

    setattr(owner, name, initializing)
    if own is None:
        cuda._lazy_call(lambda: delattr(owner, name))
    else:
        cuda._lazy_call(lambda: setattr(owner, name, own))


def is_choosing_device(module: Any) -> bool:
    """Return whether torch is initializing the accelerator for the script's own ``set_device``.

    The local rank's GPU may then be another rank's. torch passes nothing to its deferred calls, so
    only the stack can tell.
    """
    setters = [module.set_device, sys.modules["torch"].accelerator.set_device_index]
    codes = [getattr(setter, "__code__", None) for setter in setters]
    return any(frame.f_code in codes for frame, _ in traceback.walk_stack(sys._getframe()))


# --- torch.distributed ----------------------------------------------------------------


class _Plugins(dict[str, Any]):
    """The registry of third-party backends, which hides one of them from ``keys()``."""

    hidden = ""

    def keys(self) -> Any:
        return dict.fromkeys(name for name in self if name != self.hidden).keys()


@patch(
    "torch.distributed",
    replaces=["Backend._plugins"],
    feature="torch's usual default backend for groups such as cpu:gloo",
)
def hide_backend(dist: Any, name: str) -> None:
    """Keep a registered backend from affecting scripts that do not use it.

    If any plugin is listed, torch does not make gloo the default backend of a process group created
    with ``cpu:gloo`` or ``cpu:gloo,xpu:xccl``.
    """
    plugins = _Plugins(dist.Backend._plugins)
    dist.Backend._plugins = plugins
    plugins.hidden = name.upper()


@patch(
    "torch.distributed",
    replaces=["monitored_barrier", "distributed_c10d.monitored_barrier"],
    feature="monitored_barrier on the hpc_dl backend",
)
def allow_monitored_barrier(dist: Any, name: str) -> None:
    """Let ``monitored_barrier``, which checks the backend's name, use the Gloo inside ours."""
    original = dist.monitored_barrier

    @functools.wraps(original)
    def monitored_barrier(*arguments: Any, **options: Any) -> Any:
        group = arguments[0] if arguments else options.get("group")
        used = dist.group.WORLD if group is None else group
        if not hasattr(used, "getBackendName") or used.getBackendName() != name:
            return original(*arguments, **options)
        options.pop("group", None)
        return own_barrier(used, *arguments[1:], **options)

    def own_barrier(used: Any, timeout: Any = None, wait_all_ranks: bool = False) -> Any:
        if isinstance(timeout, float):
            timeout = timedelta(seconds=timeout)
        timeout = dist.default_pg_timeout if timeout is None else timeout
        return used.monitored_barrier(timeout, wait_all_ranks=wait_all_ranks)

    for module in (dist, dist.distributed_c10d):
        module.monitored_barrier = monitored_barrier


@patch(
    "torch.distributed",
    replaces=["init_process_group", "distributed_c10d.init_process_group"],
    reads=["Backend.default_device_backend_map"],
    feature="--ddp-backend hpc_dl",
)
def replace_gloo(dist: Any, name: str) -> None:
    """Use the backend ``name`` for process groups that request gloo or no backend."""
    dist.Backend.default_device_backend_map["cpu"] = name
    init = dist.init_process_group

    @functools.wraps(init)
    def init_process_group(backend: str | None = None, *arguments: Any, **options: Any) -> None:
        init(backend and re.sub("gloo", name, backend, flags=re.I), *arguments, **options)

    for module in (dist, dist.distributed_c10d):
        module.init_process_group = init_process_group


# --- torch.compile --------------------------------------------------------------------


class DynamoRules(Protocol):
    """Decides which code Dynamo may compile."""

    def excludes(self, code: CodeType) -> bool:
        """Return whether a frame of this code must run eagerly."""

    def excludes_callees(self, code: CodeType) -> bool:
        """Return whether all that an excluded frame calls must run eagerly, too."""

    def refusal(self, code: CodeType, caller: CodeType) -> str | None:
        """Return why a call must be a graph break, or None if Dynamo may trace it."""

    def compiling(self) -> AbstractContextManager[None]:
        """Return the context in which one frame is compiled."""


# It warns in addition to being required, because Dynamo can reach our hooks without any call that
# could raise. The same holds for `run_final_callbacks`.
@patch(
    "torch._dynamo.convert_frame",
    replaces=[
        "CatchErrorsWrapper.__call__",
        "trace_rules.check",
        "torch._dynamo.symbolic_convert:InliningInstructionTranslator.check_inlineable",
    ],
    reads=[
        "torch._dynamo.symbolic_convert:InstructionTranslator.current_tx",
        "torch._dynamo.exc:Unsupported",
    ],
    feature="its functions and hooks inside torch.compile",
)
def apply_dynamo_rules(convert_frame: Any, rules: DynamoRules) -> None:
    """Make Dynamo follow some rules. The patches run only while something is being compiled.

    Dynamo's own list of skipped directories is not enough: it still compiles what a skipped frame
    calls, allows no exceptions within a file, and tells users to file an issue with PyTorch.

    Args:
        convert_frame: The module ``torch._dynamo.convert_frame``.
    """
    tracing = sys.modules["torch._dynamo.symbolic_convert"]
    trace_rules = convert_frame.trace_rules
    unsupported = sys.modules["torch._dynamo.exc"].Unsupported
    handler = convert_frame.CatchErrorsWrapper
    inliner = tracing.InliningInstructionTranslator
    handle = handler.__call__
    check_inlineable = inliner.check_inlineable
    is_skipped = trace_rules.check
    _skip_frame(convert_frame, True)  # Its names depend on the version, so check them by a call.

    def handle_frame(self: Any, frame: Any, *arguments: Any, **options: Any) -> Any:
        if rules.excludes(frame.f_code):
            return _skip_frame(convert_frame, rules.excludes_callees(frame.f_code))
        try:
            with rules.compiling():
                return handle(self, frame, *arguments, **options)
        except unsupported as error:
            if not hasattr(error, "hpc_dl_refusal"):
                raise
            reason = error.hpc_dl_refusal
            calls = "".join(error.real_stack.format())
        raise UnsupportedError(f"{reason}. The compiled code is:\n{calls.rstrip()}")

    def check_call(function: Any) -> Any:
        caller = tracing.InstructionTranslator.current_tx().output.current_tx.f_code
        if (reason := rules.refusal(function.get_code(), caller)) is not None:
            error = unsupported(reason)
            error.hpc_dl_refusal = reason
            raise error
        return check_inlineable(function)

    def check_function(function: Any, *arguments: Any, **options: Any) -> Any:
        # `torch.compile` gives a skipped function a caller, into whose graph it can be traced.
        code = getattr(function, "__code__", None)
        is_ours = isinstance(code, CodeType) and rules.excludes(code)
        return is_ours or is_skipped(function, *arguments, **options)

    handler.__call__ = handle_frame
    trace_rules.check = check_function
    inliner.check_inlineable = staticmethod(check_call)


def _skip_frame(convert_frame: Any, recursively: bool) -> Any:
    """Return the answer with which Dynamo runs all frames of some code eagerly."""
    if not hasattr(convert_frame, "FrameExecStrategy"):  # torch 2.6
        frames = sys.modules["torch"]._C._dynamo.eval_frame
        return frames.skip_code_recursive_flag if recursively else None
    action = convert_frame.FrameAction
    for_callees = action.SKIP if recursively else action.DEFAULT
    strategy = convert_frame.FrameExecStrategy(action.SKIP, for_callees)
    return convert_frame.ConvertFrameReturn(frame_exec_strategy=strategy)


#: The callbacks that wait for the end of a backward pass under compiled autograd.
_final_callbacks: list[Callable[[], None]] = []


def at_end_of_backward(callback: Callable[[], None]) -> None:
    """From a hook, queue a function for the end of this backward pass, compiled or not.

    `run_final_callbacks` must have been installed before the pass.
    """
    compiler = sys.modules.get("torch._dynamo.compiled_autograd")
    if getattr(compiler, "in_compiled_autograd_region", False):
        run_final_callbacks.require()
        _final_callbacks.append(callback)  # The engine would accept it, and never call it.
    else:
        sys.modules["torch"].autograd.Variable._execution_engine.queue_callback(callback)


@patch(
    "torch._dynamo.compiled_autograd",
    replaces=["AutogradCompilerInstance.end_capture"],
    reads=["in_compiled_autograd_region"],
    feature="its gradient hooks under compiled autograd",
)
def run_final_callbacks(compiled_autograd: Any) -> None:
    """Make compiled autograd run the callbacks of ``at_end_of_backward`` after each graph."""
    compiler = compiled_autograd.AutogradCompilerInstance
    end_capture = compiler.end_capture

    def end_capture_with_callbacks(*arguments: Any) -> tuple[Callable[..., Any], Any]:
        run, graph = end_capture(*arguments)

        def run_with_callbacks(*inputs: Any) -> Any:
            outer = len(_final_callbacks)  # those of a backward pass that has started this one
            try:
                result = run(*inputs)
                while len(_final_callbacks) > outer:
                    _final_callbacks.pop(outer)()
                return result
            finally:
                del _final_callbacks[outer:]

        return run_with_callbacks, graph

    compiler.end_capture = end_capture_with_callbacks
