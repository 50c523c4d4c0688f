"""Call Python functions from TensorFlow: immediately in eager mode, and in program order in graphs.

TensorFlow runs the operations of a graph in any order that their inputs allow, but collectives must
run in the same order on all ranks. Each call therefore reads and writes one counter: operations on
one resource run in program order, even in conditionals, loops and nested functions. TensorFlow
1 graphs have no such order; see ``hpc_dl.tensorflow.sessions``.

A SavedModel can contain these calls, but not the Python functions behind them. They run only in
the process that traced them, and raise an error in any other.

In eager mode, some of this package's errors also derive from ``tf.errors``, which Horovod scripts
catch.
"""

import threading
import uuid
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import tensorflow as tf
from tensorflow.core.framework.attr_value_pb2 import AttrValue
from tensorflow.python.eager import record
from tensorflow.python.ops.resource_variable_ops import ResourceVariable

from hpc_dl import errors
from hpc_dl.comm.abort import keep_original_error, original_error
from hpc_dl.comm.protocol import Array
from hpc_dl.errors import HpcDlError, UnsupportedError
from hpc_dl.tensorflow.patches import save_when_captured
from hpc_dl.tensorflow.sessions import add_collective, is_session_graph
from hpc_dl.tensorflow.xla import check_outside_xla
from hpc_dl.world import ProcessSet, current, global_process_set

#: Takes arrays, which it must not change, and returns arrays.
HostFunction = Callable[..., Sequence[Array]]
_counter: Any = None
#: Threads that trace concurrently would each create a counter, and a graph would capture both.
_making_counter = threading.Lock()


def without_autograph[F: Callable[..., Any]](function: F) -> F:
    """Keep AutoGraph from rewriting ``function``, whose branches do not depend on tensors."""
    converted: F = tf.autograph.experimental.do_not_convert(function)
    return converted


def with_gradient(function: Callable[..., Any]) -> Callable[..., Any]:
    """Apply ``tf.custom_gradient`` to a function that returns a tensor or a tuple of them.

    It takes longer than a small collective, so an eager call that no tape records goes without it.
    """

    def run(*inputs: Any) -> Any:
        if not tf.executing_eagerly() or record.could_possibly_record():
            return tf.custom_gradient(function)(*inputs)
        outputs, _ = function(*inputs)
        # As in `tf.custom_gradient`, this moves the results from the host to the default device.
        if isinstance(outputs, tuple):
            return tuple([tf.raw_ops.Identity(input=x) for x in outputs])
        return tf.raw_ops.Identity(input=outputs)

    return run


def call(
    function: HostFunction,
    tensors: Sequence[Any],
    dtypes: Sequence[Any],
    shapes: Sequence[Any],
    process_set: ProcessSet | None = global_process_set,
    name: str | None = None,
    read_only: bool = False,
) -> list[Any]:
    """Call ``function`` on the NumPy values of ``tensors``.

    Args:
        tensors: Dense tensors or variables.
        dtypes: The dtypes of the results.
        shapes: The shapes of the results, as far as they are known during tracing.
        process_set: The ranks that make this call together, or None if it needs no other rank.
        name: Matches the call across ranks in a TensorFlow 1 graph. The default is the names of
            ``tensors``. Such a graph makes the call only if a result is used.
        read_only: Whether ``function`` accepts read-only arrays, which saves an eager call a copy.

    Raises:
        UnsupportedError: The call is inside an XLA function, or a ``tf.distribute`` strategy that
            uses several devices in this rank.
    """
    check_context()
    if tf.executing_eagerly():
        try:
            given = (t if isinstance(t, tf.Tensor) else tf.convert_to_tensor(t) for t in tensors)
            results = function(*(_view(t) if read_only else np.asarray(t.numpy()) for t in given))
        except HpcDlError as error:
            raise as_tensorflow(error).with_traceback(error.__traceback__) from None
        return [
            tf.convert_to_tensor(np.asarray(result), dtype)
            for result, dtype in zip(results, dtypes, strict=True)
        ]

    def run(*arrays: Any) -> list[Any]:
        try:
            results = function(*(np.asarray(array) for array in arrays))
        except Exception as error:
            keep_original_error(error)
            raise
        return [np.asarray(result, order="C") for result in results]

    def run_and_count(count: Array, *arrays: Any) -> list[Any]:
        return [np.int64(count + 1), *run(*arrays)]

    if not is_session_graph():
        inputs = [_read_counter(), *tensors]
        count, *outputs = tf.numpy_function(run_and_count, inputs, [tf.int64, *dtypes])
        _bind_to_process(count.op)
        with tf.device("CPU:0"):  # The count would otherwise travel to the GPU and back.
            _write_counter(tf.ensure_shape(count, ()))
    elif process_set is None:
        outputs = tf.numpy_function(run, list(tensors), list(dtypes))
    else:
        outputs = add_collective(run, tensors, dtypes, process_set, name)
    for output, shape in zip(outputs, shapes, strict=True):
        output.set_shape(shape)
    return list(outputs)


def _view(tensor: tf.Tensor) -> Array:
    """Return a read-only view of an eager tensor on the host, or a copy of one on a GPU."""
    # `np.asarray(tensor)` fails for a scalar of bfloat16, which the buffer protocol lacks.
    view: Array = np.asarray(tensor._numpy()).view()
    view.flags.writeable = False
    return view


def call_for_effect(
    function: Callable[..., object],
    tensors: Sequence[Any],
    process_set: ProcessSet | None = global_process_set,
    name: str | None = None,
) -> Any:
    """Like ``call``, for a function without results. Returns a tensor to depend on."""

    def run(*arrays: Array) -> list[Array]:
        function(*arrays)
        return [np.asarray(True)]

    return call(run, tensors, [tf.bool], [[]], process_set, name)[0]


def call_by_chunks(
    add: Callable[[int, Sequence[Array]], object],
    finish: Callable[[], Sequence[Array]],
    chunks: Sequence[Sequence[Any]],
    dtypes: Sequence[Any],
    shapes: Sequence[Any],
    one_by_one: bool = False,
) -> list[Any]:
    """Call ``add`` with the index and values of each chunk of tensors, and then ``finish``.

    A graph makes each call as soon as its tensors are ready, and keeps computing the others.
    ``dtypes`` and ``shapes`` describe the results of ``finish``, as in ``call``.

    Args:
        one_by_one: Compute each chunk only after the previous call, to save memory.
    """

    def take(number: int, *arrays: Array) -> Sequence[Array]:
        add(number, arrays)
        return finish() if number == len(chunks) - 1 else [np.asarray(True)]

    delays = one_by_one and not tf.executing_eagerly()
    uses = Counter(t.op for tensors in chunks for t in tensors) if delays else {}
    leaves = {op for op, count in uses.items() if count == 1 and _is_leaf(op)}
    for number, tensors in enumerate(chunks[:-1]):
        (done,) = call(partial(take, number), tensors, [tf.bool], [[]])
        for tensor in chunks[number + 1] if leaves else ():
            if tensor.op in leaves:
                tensor.op._add_control_input(done.op)
    return call(partial(take, len(chunks) - 1), chunks[-1], dtypes, shapes)


def _is_leaf(op: Any) -> bool:
    """Return whether nothing in the graph depends on an operation, so that it can be delayed."""
    is_used = op._control_outputs or any(output.consumers() for output in op.outputs)
    is_computed = op.inputs and not op._is_stateful
    return bool(is_computed and not is_used and op.graph is tf.compat.v1.get_default_graph())


def count_ranks(process_set: ProcessSet, like: Any) -> Any:
    """Return the number of ranks, as a factor for a tensor with the dtype of ``like``.

    In an elastic job, a graph reads the number each time it runs.
    """
    if tf.executing_eagerly() or not process_set.may_grow:
        return process_set.size()
    comm = process_set.group().comm
    size = call(lambda: [np.asarray(comm.size, np.int32)], [], [tf.int32], [[]], None)[0]
    return tf.cast(size, like.dtype)


def call_on_device(
    function: Callable[..., list[Any]],
    tensors: Sequence[Any],
    dtypes: Sequence[Any],
    shapes: Sequence[Any],
) -> list[Any]:
    """Call ``function`` on eager tensors, without copying them to the host.

    The function returns eager tensors. See ``call`` for the arguments and errors.
    """
    check_context()
    if tf.executing_eagerly():
        try:
            return function(*tensors)
        except HpcDlError as error:
            raise as_tensorflow(error).with_traceback(error.__traceback__) from None

    def run(*given: Any) -> list[Any]:
        try:
            return function(*given)
        except Exception as error:
            keep_original_error(error)
            raise

    count = _read_counter()
    with tf.control_dependencies([count]):
        outputs = tf.py_function(run, list(tensors), list(dtypes))
    _bind_to_process(outputs[0].op)
    with tf.control_dependencies(outputs):
        _write_counter(count)
    return [tf.ensure_shape(out, shape) for out, shape in zip(outputs, shapes, strict=True)]


class OriginalErrors:
    """Wraps a graph function, and re-raises the original error when a ``call`` in it fails."""

    def __init__(self, function: Callable[..., Any]):
        self.function = function

    def __call__(self, *arguments: Any) -> Any:
        """Run the graph function, and unwrap any error that a host call has raised in it."""
        try:
            return self.function(*arguments)
        except tf.errors.OpError as error:
            raise original_error(error) from None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.function, name)


def _bind_to_process(op: Any) -> None:
    """Give an operation that calls Python a key that no other process has.

    TensorFlow numbers the Python functions of a process. A graph that is saved, and loaded in
    another, would call whichever function has the same number there. TensorFlow's error for an
    unknown key quotes it, so the key is also the explanation.
    """
    from tensorflow.python.ops import script_ops

    functions = script_ops._py_funcs._funcs
    key = (
        f"<hpc_dl collective {uuid.uuid4().hex}, which runs only in the process that saved it. To "
        "train this model, create it in Python or with Keras' load_model, and load its weights>"
    )
    functions[key] = functions[op.get_attr("token").decode()]
    op._set_attr("token", AttrValue(s=key.encode()))


class _CallCounter(ResourceVariable):
    """The type of the counter. Not ``tf.Variable``, which only a function's first trace may create.

    That trace may have had no collective, for example if the script builds the optimizer state on
    each rank.
    """

    @classmethod
    def _deserialize_from_proto(cls, **_: Any) -> Any:
        """Make a loaded function use this process's counter, so that its calls keep their order."""
        return _call_counter()


def _call_counter() -> Any:
    """Return the counter that orders the calls of a graph."""
    global _counter
    with _making_counter:
        if _counter is None:
            with tf.init_scope(), tf.device("CPU:0"):
                _counter = _CallCounter(0, trainable=False, dtype=tf.int64, name="hpc_dl_calls")
    return _counter


save_when_captured.install(_CallCounter, lambda: _counter)


def mark_order() -> tuple[tf.Operation, tf.Operation]:
    """Take a place in a graph's order like a ``call``, but without entering Python.

    Returns:
        The first and the last operation of the mark.
    """
    count = _read_counter()
    # TensorFlow keeps a second order, for stateful operations such as the script's py_function.
    with tf.control_dependencies([count]), tf.device("CPU:0"):
        stateful = tf.raw_ops.Empty(shape=[1], dtype=tf.float32)
    with tf.control_dependencies([stateful]):
        _write_counter(count)
    (write,) = count.graph._hpc_dl_last_call
    return count.op, write


def _read_counter() -> Any:
    """Read the counter after the graph's previous call has written it."""
    graph = tf.compat.v1.get_default_graph()
    # TensorFlow adds this dependency itself, except in the backward pass of a tf.function.
    with tf.control_dependencies(getattr(graph, "_hpc_dl_last_call", [])):
        return tf.raw_ops.ReadVariableOp(resource=_capture_counter(graph), dtype=tf.int64)


def _write_counter(count: Any) -> None:
    """End a call. The order of the writes matters, and their values do not."""
    graph = tf.compat.v1.get_default_graph()
    write = tf.raw_ops.AssignVariableOp(resource=_capture_counter(graph), value=count)
    graph._hpc_dl_last_call = [write]


def _capture_counter(graph: Any) -> Any:
    """Return the counter's handle as a tensor of ``graph``."""
    from tensorflow.python.ops.cond_v2 import _CondGradFuncGraph
    from tensorflow.python.ops.while_v2 import _WhileBodyGradFuncGraph

    # The gradient of a conditional or a loop can only capture tensors of the graph around it.
    if isinstance(graph, _CondGradFuncGraph | _WhileBodyGradFuncGraph):
        return graph.capture(_capture_counter(graph.outer_graph))
    return graph.capture(_call_counter().handle)


def check_context() -> None:
    """Reject a context in which collectives cannot run, or not in the same order on all ranks."""
    _check_strategy()
    if not tf.executing_eagerly():
        check_graph()


def _check_strategy() -> None:
    """Reject several devices in one rank, whose calls would have no fixed order."""
    replicas = tf.distribute.get_strategy().num_replicas_in_sync
    if replicas > 1 and current().comm.size > 1:
        raise UnsupportedError(
            f"{type(tf.distribute.get_strategy()).__name__} trains on {replicas} devices in this "
            "rank, but collectives support one device per rank. Remove the strategy, and start "
            "one rank per device: hpc-dl launch -n N"
        )


def check_graph() -> None:
    """Reject a graph that cannot contain a collective."""
    check_outside_xla()
    if current().comm.name == "mpi":
        from hpc_dl.comm.mpi.library import MPI

        if MPI.Query_thread() < MPI.THREAD_SERIALIZED:
            raise UnsupportedError(
                "TensorFlow runs graphs on its own threads, and this MPI allows calls from the "
                "main thread only. Use an MPI with MPI_THREAD_SERIALIZED or better, or run "
                "eagerly: model.compile(..., run_eagerly=True)"
            )


class _TensorFlowError:
    """Mixin that adapts this package's errors to the constructor of ``tf.errors``."""

    def __init__(self, message: str):
        super().__init__(None, None, message)  # type: ignore[call-arg]
        self.args = (message,)

    def __reduce__(self) -> Any:
        """Pickle as the package's own error, because the combined class cannot be imported."""
        own = next(own for own, both in _TENSORFLOW_CLASSES.items() if isinstance(self, both))
        return as_tensorflow, (own(*self.args),)


#: Maps errors of this package to subclasses of the same name that also derive from ``tf.errors``.
_TENSORFLOW_CLASSES: dict[type[errors.HpcDlError], type[errors.HpcDlError]] = {
    own: type(own.__name__, (_TensorFlowError, theirs, own), {"__doc__": own.__doc__})
    for own, theirs in (
        (errors.MismatchError, tf.errors.FailedPreconditionError),
        (errors.RanksJoinedError, tf.errors.FailedPreconditionError),
        (errors.OptionError, tf.errors.InvalidArgumentError),
        (errors.UnsupportedError, tf.errors.InvalidArgumentError),
    )
}


def as_tensorflow(error: errors.HpcDlError) -> errors.HpcDlError:
    """Convert an error to a class that also derives from ``tf.errors``, if one fits.

    This is for eager mode only. In a graph, TensorFlow creates the error and includes our message.
    """
    return _TENSORFLOW_CLASSES.get(type(error), lambda _: error)(str(error))
