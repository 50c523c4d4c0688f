"""Call Python functions on host arrays: at once in eager code, in program order in a graph.

TensorFlow runs the operations of a graph in any order that their inputs allow. Collectives
must run in the same order on all ranks, so each of them reads and writes one counter: operations
on one resource run in program order, also in conditionals, loops and nested functions.

In eager code some errors of this package are also errors of TensorFlow, since scripts for Horovod
catch ``tf.errors``.
"""

import threading
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

import numpy as np
import tensorflow as tf
from tensorflow.python.ops import control_flow_util
from tensorflow.python.ops.resource_variable_ops import ResourceVariable

from hpc_dl import errors
from hpc_dl.comm.abort import keep_original_error, original_error
from hpc_dl.comm.protocol import Array
from hpc_dl.errors import HpcDlError, UnsupportedError
from hpc_dl.world import ProcessSet, current

F = TypeVar("F", bound=Callable[..., Any])
#: Takes arrays, which it must not change, and returns arrays.
HostFunction = Callable[..., Sequence[Array]]
_counter: Any = None
#: Threads that trace at the same time would each make a counter, and a graph would get both.
_making_counter = threading.Lock()


def without_autograph(function: F) -> F:
    """Keep AutoGraph from rewriting ``function``, whose branches do not depend on tensors."""
    converted: F = tf.autograph.experimental.do_not_convert(function)
    return converted


def with_gradient(function: Callable[..., Any]) -> Callable[..., Any]:
    """Decorate a function that returns (results, function of their gradients)."""
    wrapped: Callable[..., Any] = tf.custom_gradient(function)
    return wrapped


def call(
    function: HostFunction,
    tensors: Sequence[Any],
    dtypes: Sequence[Any],
    shapes: Sequence[Any],
) -> list[Any]:
    """Call ``function`` on the values of ``tensors``.

    Args:
        tensors: dense tensors or variables.
        dtypes: of the results.
        shapes: of the results, as far as they are known when the graph is traced.

    Raises:
        UnsupportedError: inside a function that XLA compiles, a graph of TensorFlow 1, or a
            strategy of TensorFlow that has several devices in this rank.
    """
    check_context()
    if tf.executing_eagerly():
        try:
            results = function(*(np.asarray(tf.convert_to_tensor(t).numpy()) for t in tensors))
        except HpcDlError as error:
            raise as_tensorflow(error).with_traceback(error.__traceback__) from None
        return [
            tf.convert_to_tensor(np.asarray(result), dtype)
            for result, dtype in zip(results, dtypes, strict=True)
        ]

    def run(count: Array, *arrays: Any) -> list[Any]:
        try:
            results = function(*(np.asarray(array) for array in arrays))
        except Exception as error:
            keep_original_error(error)
            raise
        return [np.int64(count + 1), *(np.asarray(result, order="C") for result in results)]

    counter = _call_counter()
    outputs = tf.numpy_function(run, [counter.read_value(), *tensors], [tf.int64, *dtypes])
    counter.assign(tf.ensure_shape(outputs[0], ()))
    for output, shape in zip(outputs[1:], shapes, strict=True):
        output.set_shape(shape)
    return list(outputs[1:])


def call_by_chunks(
    add: Callable[[int, Sequence[Array]], object],
    finish: Callable[[], Sequence[Array]],
    chunks: Sequence[Sequence[Any]],
    dtypes: Sequence[Any],
    shapes: Sequence[Any],
    one_by_one: bool = False,
) -> list[Any]:
    """Call ``add`` with the number and the values of each chunk of tensors, and then ``finish``.

    A graph makes each call as soon as it has those tensors, and goes on computing the others.
    For ``dtypes`` and ``shapes``, which describe the results of ``finish``, see ``call``.

    Args:
        one_by_one: it computes the tensors of a chunk only after the call before, to save memory.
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
    """Return whether nothing in this graph waits for an operation, so that it may come later."""
    is_used = op._control_outputs or any(output.consumers() for output in op.outputs)
    is_computed = op.inputs and not op._is_stateful
    return bool(is_computed and not is_used and op.graph is tf.compat.v1.get_default_graph())


def count_ranks(process_set: ProcessSet, like: Any) -> Any:
    """Return the number of ranks, to scale a tensor like this one.

    In a graph of a job whose ranks may change it is read whenever the graph runs.
    """
    if tf.executing_eagerly() or not process_set.may_grow:
        return process_set.size()
    comm = process_set.group().comm
    size = call(lambda: [np.asarray(comm.size, np.int32)], [], [tf.int32], [[]])[0]
    return tf.cast(size, like.dtype)


def call_on_device(
    function: Callable[..., list[Any]],
    tensors: Sequence[Any],
    dtypes: Sequence[Any],
    shapes: Sequence[Any],
) -> list[Any]:
    """Call ``function`` on eager tensors, on the GPU if they are there; it returns such tensors.

    For the arguments and ``Raises`` see ``call``.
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

    counter = _call_counter()
    with tf.control_dependencies([counter.read_value()]):
        outputs = tf.py_function(run, list(tensors), list(dtypes))
    with tf.control_dependencies(outputs):
        counter.assign_add(1)
    return [tf.ensure_shape(out, shape) for out, shape in zip(outputs, shapes, strict=True)]


class OriginalErrors:
    """A function that runs graphs, and raises the original errors of ``call`` in them."""

    def __init__(self, function: Callable[..., Any]):
        self.function = function

    def __call__(self, *arguments: Any) -> Any:
        """Call the function."""
        try:
            return self.function(*arguments)
        except tf.errors.OpError as error:
            raise original_error(error) from None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.function, name)


def _call_counter() -> Any:
    """Return the counter that puts calls in order."""
    global _counter
    with _making_counter:
        if _counter is None:
            # Not by tf.Variable: a tf.function refuses it from its second trace on, and the first
            # may have had no collective, as where scripts build the optimizer's state on each rank.
            with tf.init_scope(), tf.device("CPU:0"):
                _counter = ResourceVariable(0, trainable=False, dtype=tf.int64, name="hpc_dl_calls")
    return _counter


def check_context() -> None:
    """Refuse a context in which ranks cannot call a collective alike, or not at all."""
    _check_strategy()
    if not tf.executing_eagerly():
        check_graph()


def _check_strategy() -> None:
    """Refuse several devices in one rank, whose calls would have no fixed order."""
    replicas = tf.distribute.get_strategy().num_replicas_in_sync
    if replicas > 1 and current().comm.size > 1:
        raise UnsupportedError(
            f"{type(tf.distribute.get_strategy()).__name__} trains on {replicas} devices in this "
            "rank, and collectives serve one for each rank. Leave the strategy out, and start as "
            "many ranks as there are devices: hpc-dl launch -n N"
        )


def check_graph() -> None:
    """Refuse a graph that cannot contain a collective."""
    graph = tf.compat.v1.get_default_graph()
    if control_flow_util.GraphOrParentsInXlaContext(graph):
        raise UnsupportedError(
            "XLA cannot compile a collective: it is a call that leaves the graph. Pass "
            "jit_compile=False to model.compile() or tf.function(), or compile only the "
            "functions that compute the loss"
        )
    if not tf.compat.v1.executing_eagerly_outside_functions():
        raise UnsupportedError(
            "collectives run eagerly or in a tf.function, not in a graph of TensorFlow 1; "
            "remove tf.compat.v1.disable_eager_execution() and sessions"
        )
    if current().comm.name == "mpi":
        from mpi4py import MPI

        if MPI.Query_thread() < MPI.THREAD_SERIALIZED:
            raise UnsupportedError(
                "TensorFlow runs a graph on threads of its own, and this MPI allows calls from "
                "the main thread only. Use an MPI with MPI_THREAD_SERIALIZED or better, or run "
                "eagerly: model.compile(..., run_eagerly=True)"
            )


class _TensorFlowError:
    """Makes an error of this package also one of ``tf.errors``, which take other arguments."""

    def __init__(self, message: str):
        super().__init__(None, None, message)  # type: ignore[call-arg]
        self.args = (message,)

    def __reduce__(self) -> Any:
        """Pickle the package's own error; its class of both kinds has no name to import it by."""
        own = next(own for own, both in _TENSORFLOW_CLASSES.items() if isinstance(self, both))
        return as_tensorflow, (own(*self.args),)


#: Errors of this package and, for each, a class of the same name that is also one of ``tf.errors``.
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
    """Return the error as one of ``tf.errors``, too, where there is one that fits.

    In eager code only: in a graph TensorFlow makes the error itself, with our message in it.
    """
    return _TENSORFLOW_CLASSES.get(type(error), lambda _: error)(str(error))
