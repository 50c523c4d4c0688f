"""Find what XLA cannot compile in a traced function: collectives, and operations that it lacks."""

import contextlib
import functools
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

import tensorflow as tf

from hpc_dl.errors import UnsupportedError

_noted: ContextVar[list[str] | None] = ContextVar("collectives", default=None)


@contextlib.contextmanager
def noting_collectives() -> Iterator[list[str]]:
    """Collect the name scopes of the collectives that are traced for XLA, instead of raising.

    The caller must discard the function if there are any.
    """
    scopes: list[str] = []
    token = _noted.set(scopes)
    try:
        yield scopes
    finally:
        _noted.reset(token)


def check_outside_xla() -> None:
    """Reject a collective in a function that XLA will compile."""
    from tensorflow.python.ops import control_flow_util

    graph = tf.compat.v1.get_default_graph()
    if not control_flow_util.GraphOrParentsInXlaContext(graph):
        return
    scopes = _noted.get()
    if scopes is None:
        raise UnsupportedError(
            "XLA cannot compile a collective: it is a call that leaves the graph. Pass "
            "jit_compile=False to model.compile() or tf.function(), or compile only the functions "
            "that compute the gradients and the update"
        )
    scopes.append(graph.get_name_scope())


def find_unsupported_node(function: Any) -> Any:
    """Return a ``NodeDef`` of a concrete function for which XLA has no kernel, or None.

    XLA makes the same check, but only when the function runs and its batch has been consumed.
    Unused stateless nodes count too, because XLA ignores them only from TensorFlow 2.22 on.
    """
    library = {f.signature.name: f for f in function.graph.as_graph_def().library.function}
    pending = [function.function_def]
    while pending:
        for node in pending.pop().node_def:
            called = [f.name for x in node.attr.values() for f in (x.func, *x.list.func) if f.name]
            pending += [library.pop(name) for name in called if name in library]
            if not called and not any(_accepts(k, node) for k in _kernels().get(node.op, ())):
                return node
    return None


def _accepts(kernel: Any, node: Any) -> bool:
    """Return whether a kernel supports the dtypes of a node."""
    return all(
        dtype in constraint.allowed_values.list.type
        for constraint in kernel.constraint
        if (given := node.attr.get(constraint.name)) is not None
        for dtype in ([given.type] if given.type else given.list.type)
    )


@functools.cache
def _kernels() -> dict[str, list[Any]]:
    """Return the ``KernelDef`` objects of XLA by operation, for both CPUs and GPUs."""
    from tensorflow.python.framework.kernels import get_all_registered_kernels

    with tf.init_scope():  # XLA registers its kernels when it first compiles something.
        tf.function(lambda: tf.zeros(()), jit_compile=True, autograph=False)()
    found: dict[str, list[Any]] = {}
    for kernel in get_all_registered_kernels().kernel:
        if kernel.device_type.endswith("_JIT"):
            found.setdefault(kernel.op, []).append(kernel)
    return found
