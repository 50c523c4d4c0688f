"""The boundary between this package and ``torch.compile``.

Dynamo intercepts every Python frame below a compiled function, including hooks, function modes and
callbacks from C++. It would trace a communicator's NumPy code as torch operators, recompile for
each value of a counter, and reuse one call's graph for another. So there is one rule: **Dynamo
compiles no frame of this package, nor anything that such a frame calls.** A call from compiled code
is one graph break. The models in ``hpc_dl.jobs`` count as user code.

The torch adapter applies the rule as soon as Dynamo is imported, which every optimizer does. Other
scripts get it only once they compile something, so plain DDP touches none of Dynamo's internals.
Two decorators make exceptions; they cost nothing per call.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import CodeType
from typing import Any

from hpc_dl.core import patches
from hpc_dl.core.import_hooks import when_imported
from hpc_dl.errors import UnsupportedError

_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep
_JOBS = f"{_PACKAGE}jobs{os.sep}"
#: The public features behind internal code, by path, for error messages.
_FEATURES = {
    "checkpoint/": "the Checkpointer",
    "torch/optimizer.py": "DistributedOptimizer",
    "torch/strategies.py": "DistributedOptimizer(strategy=...)",
    "torch/zero/weights.py": "gather_during_forward()",
    "torch/zero/": "DistributedOptimizer(shard=...)",
    "torch/parallel/": "hvd.parallelize",
    "torch/pipelining/": "hvd.pipeline or hvd.parallelize",
}

_inlined: set[CodeType] = set()
_transparent: set[CodeType] = set()


def inlined[F: Callable[..., Any]](function: F) -> F:
    """Let Dynamo trace a function, and all that it calls, into the graph of a compiled caller.

    The function must only compute with tensors and read attributes. If the trace fails, the call is
    a graph break and runs eagerly, like any other.
    """
    _inlined.update(_with_nested(function.__code__))
    return function


def calls_user_code[F: Callable[..., Any]](function: F) -> F:
    """Let Dynamo compile the user's code that a function calls, such as an optimizer's ``step``.

    The function itself runs eagerly, and the mark covers its nested functions. If the user's code
    is called further down, the marked function wraps it with ``torch.patches.keep_compiling``.
    """
    _transparent.update(_with_nested(function.__code__))
    return function


def _with_nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _with_nested(constant)


def note_unknown_length(collective: str) -> None:
    """Record that the frame being compiled has a tensor whose length depends on the other ranks."""
    _boundary.unknown_length = collective


class _Boundary:
    """The rule of this module, as ``patches.DynamoRules``."""

    unknown_length = ""
    """The collective that has given the current frame a tensor of unknown length, if any."""

    def excludes(self, code: CodeType) -> bool:
        return code.co_filename.startswith(_PACKAGE) and not code.co_filename.startswith(_JOBS)

    def excludes_callees(self, code: CodeType) -> bool:
        return code not in _transparent

    def refusal(self, code: CodeType, caller: CodeType) -> str | None:
        # Dynamo can be tracing a caller of ours only below a function that is marked as inlined.
        if not self.excludes(code) or code in _inlined or self.excludes(caller):
            return None
        path = code.co_filename.removeprefix(_PACKAGE).replace(os.sep, "/")
        features = [text for start, text in _FEATURES.items() if path.startswith(start)]
        part = f", which is part of {features[0]}," if features else ""
        return (
            f"hpc_dl's {code.co_qualname}(){part} cannot be compiled. Call it outside the compiled "
            "code, or compile without fullgraph=True, which makes it a graph break"
        )

    @contextmanager
    def compiling(self) -> Iterator[None]:
        self.unknown_length = ""
        try:
            yield
        except Exception as error:
            # Dynamo and the backends raise several types for this, all with the same words.
            _, is_about_size, rest = str(error).partition("data-dependent")
            if not (self.unknown_length and is_about_size):
                raise
            cause = [line for line in rest.splitlines() if line.startswith("Caused by")]
            raise UnsupportedError(
                f"the length of the result of hvd.{self.unknown_length} depends on the other "
                "ranks, and the compiler needs to know it. State it after the call, as in "
                "`torch._check(result.shape[0] == hvd.size() * x.shape[0])`, or compile without "
                f"fullgraph=True, which makes the call a graph break. {''.join(cause[:1])}"
            ) from None


_boundary = _Boundary()


def apply_rule() -> None:
    """Apply the rule of this module, as soon as Dynamo has been imported."""
    patches.apply_dynamo_rules.install(_boundary)


# `torch.compile` imports this module when it is first called. `torch.compiler.disable` is no
# alternative: it imports Dynamo, and would add a frame to each wrapper and to each audit event.
when_imported("torch._dynamo.repro.after_dynamo", lambda _: apply_rule())
