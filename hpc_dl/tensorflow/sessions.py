"""Run collectives in TensorFlow 1 graphs, under ``Session.run``.

Such a graph has no program order: a run executes only the operations that its fetches need, in an
order that differs between ranks. As in Horovod, collectives are therefore matched by name. Each one
waits on a thread of its own until the ranks have negotiated its turn.
"""

import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import tensorflow as tf
import xxhash

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.queue import QueuedWork
from hpc_dl.errors import MismatchError, UnsupportedError
from hpc_dl.world import Group, ProcessSet
from hpc_dl.world.collectives import allreduce_in_group

#: Seconds for which all ranks may wait in different collectives before that is an error.
MISMATCH_TIMEOUT = 300.0
#: The longest pause between two rounds of a negotiation, in seconds.
_MAX_PAUSE = 0.05
#: The keys of collectives are below this number.
_NO_KEY = 2**62
#: How often each graph has used a name, by process set.
_uses: "weakref.WeakKeyDictionary[Any, Counter[tuple[int | None, str]]]" = (
    weakref.WeakKeyDictionary()
)


def is_session_graph() -> bool:
    """Return whether operations are being added to a TensorFlow 1 graph."""
    return not tf.compat.v1.executing_eagerly_outside_functions()


def name_of(name: str | None, tensors: Sequence[Any]) -> str | None:
    """Return the name of a collective. In a TensorFlow 1 graph, it defaults to its inputs'."""
    if name is not None or not is_session_graph():
        return name
    return ", ".join(str(getattr(tensor, "name", "constant")) for tensor in tensors)


def add_collective(
    function: Callable[..., Sequence[Array]],
    tensors: Sequence[Any],
    dtypes: Sequence[Any],
    process_set: ProcessSet,
    name: str | None,
) -> list[Any]:
    """Add an operation that calls ``function`` on NumPy arrays, in the same order on all ranks.

    Raises:
        UnsupportedError: Several executions of the operation could not be told apart.
    """
    graph, iterations = _enclosing_loops()
    label, uses = name_of(name, tensors) or "unnamed", _uses.setdefault(graph, Counter())
    uses[process_set.process_set_id, label] += 1
    if (count := uses[process_set.process_set_id, label]) > 1:
        label += f" #{count}"

    def wait_and_call(iteration: Array, *arrays: Array) -> Sequence[Array]:
        own = f"{label} in iteration {iteration.tolist()}" if iteration.size else label
        return Negotiator.of(process_set.group()).run(own, partial(function, *arrays))

    def on_own_thread(*inputs: Any) -> tuple[Any, ...]:
        return tuple(tf.numpy_function(wait_and_call, list(inputs), list(dtypes)))

    from tensorflow.python.data.ops.map_op import _MapDataset

    inputs = [tf.convert_to_tensor(iterations, tf.int32), *map(tf.convert_to_tensor, tensors)]
    # A plain py_func blocks one of the session's threads, of which there may be only one. Ranks
    # that start with different collectives would then deadlock. DatasetToSingleElement is an
    # asynchronous kernel, and without inter-op parallelism the map function runs on its thread.
    with tf.name_scope("HpcDlCollective"), tf.device("CPU:0"):
        dataset = _MapDataset(
            tf.data.Dataset.from_tensors(tuple(inputs)),
            tf.autograph.experimental.do_not_convert(on_own_thread),
            use_inter_op_parallelism=False,
        )
        outputs = tf.raw_ops.DatasetToSingleElement(
            dataset=dataset._variant_tensor,
            output_types=list(dtypes),
            output_shapes=[None] * len(dtypes),
        )
        return [tf.stop_gradient(output) for output in outputs]


def _enclosing_loops() -> tuple[Any, list[Any]]:
    """Return the outermost graph, and the iteration numbers of the loops being built."""
    from tensorflow.python.ops import control_flow_util
    from tensorflow.python.ops.control_flow_v2_func_graphs import (
        ControlFlowFuncGraph,
        WhileBodyFuncGraph,
        WhileCondFuncGraph,
    )

    graph, iterations = tf.compat.v1.get_default_graph(), []
    while isinstance(graph, ControlFlowFuncGraph):
        if isinstance(graph, WhileBodyFuncGraph | WhileCondFuncGraph):
            counter = next(op for op in graph.get_operations() if op.type == "Placeholder")
            iterations.append(tf.cast(counter.outputs[0], tf.int32))
        graph = graph.outer_graph
    if graph.building_function:
        raise UnsupportedError(
            "a TensorFlow 1 graph cannot have collectives inside a tf.function, whose calls the "
            "ranks could not tell apart; remove the decorator, or enable eager execution"
        )
    loop = control_flow_util.GetContainingWhileContext(graph._get_control_flow_context())
    while loop is not None:
        if loop.parallel_iterations > 1:
            raise UnsupportedError(
                "a collective is inside a TensorFlow 1 loop whose iterations may overtake each "
                "other; pass parallel_iterations=1 to tf.while_loop or tf.map_fn"
            )
        loop = control_flow_util.GetContainingWhileContext(loop.outer_context)
    return graph, iterations


class Negotiator:
    """Runs the collectives that are ready on all ranks of a group, one at a time."""

    def __init__(self, group: Group):
        self._group = group
        self._ready: dict[int, tuple[str, QueuedWork]] = {}
        self._changed = threading.Condition()
        self._is_led = False
        """Whether one of the waiting threads is negotiating or running a collective for all."""

    @classmethod
    def of(cls, group: Group) -> "Negotiator":
        """Return the negotiator that is cached with a group."""
        negotiator: Negotiator = group.cache.setdefault(cls, cls(group))
        return negotiator

    def run(self, name: str, collective: Callable[[], Sequence[Array]]) -> Sequence[Array]:
        """Wait until all ranks have passed ``name``, then return the result of ``collective``.

        Raises:
            MismatchError: The ranks wait for different collectives. Raised on every rank.
        """
        key, work = xxhash.xxh3_64_intdigest(name.encode()) % _NO_KEY, QueuedWork(collective)
        with self._changed:
            if key in self._ready:
                raise UnsupportedError(
                    f"the collective {name!r} is running twice at once; call Session.run on it "
                    "from one thread at a time"
                )
            self._ready[key] = name, work
            self._changed.notify_all()
        try:
            while self._take_lead(work):
                try:
                    self._choose().run()
                finally:
                    with self._changed:
                        self._is_led = False
                        self._changed.notify_all()
        finally:
            with self._changed:
                self._ready.pop(key, None)
        results: Sequence[Array] = work.wait()
        return results

    def _take_lead(self, work: QueuedWork) -> bool:
        """Wait until no other thread leads; return False if one has completed ``work``."""
        with self._changed:
            self._changed.wait_for(lambda: work.done() or not self._is_led)
            if work.done():
                return False
            self._is_led = True
            return True

    def _choose(self) -> QueuedWork:
        """Wait for a collective that is ready on all ranks, and take it off the list."""
        begin = time.monotonic()
        while True:
            waited = time.monotonic() - begin
            key = self._find_common(is_late=waited > MISMATCH_TIMEOUT)
            with self._changed:
                if key is not None:
                    return self._ready.pop(key)[1]
                self._changed.wait(min(waited / 4, _MAX_PAUSE))

    def _find_common(self, is_late: bool) -> int | None:
        """Return the lowest key that all ranks have. Usually this takes one small all-reduce."""
        with self._changed:
            names = {key: name for key, (name, _) in self._ready.items()}
        candidate = 0
        while candidate != _NO_KEY:
            own = min((key for key in names if key >= candidate), default=_NO_KEY)
            # The zeros of ranks that have joined do not affect these maxima.
            votes = np.array([own, _NO_KEY - own, is_late], np.int64)
            allreduce_in_group(self._group, votes, Op.MAX, 1.0, "Session.run")
            candidate, lowest = int(votes[0]), _NO_KEY - int(votes[1])
            if candidate == lowest and lowest != _NO_KEY:
                return candidate
        if votes[2]:
            raise MismatchError(
                f"for {MISMATCH_TIMEOUT:g} s the ranks have waited for different collectives; rank "
                f"{self._group.comm.rank} waits for {sorted(names.values())[:3]}. All ranks must "
                "run the same ones. They are matched by the names of their inputs; if those "
                "differ between ranks, pass name= to each collective"
            )
        return None
