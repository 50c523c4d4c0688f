"""Gradient reduction on TensorFlow, eagerly and in graphs, for gradient tapes and for Keras.

Dense gradients are reduced in buckets, which a graph fills while backward continues. Sparse
gradients, such as those of embeddings, are reduced by gathering the rows that each rank has used.
"""

import importlib
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import numpy as np
import tensorflow as tf

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy
from hpc_dl.compress.rows import SparseRows, row_format, sum_rows
from hpc_dl.core.arrays import Parameter
from hpc_dl.health.instrumentation import observed
from hpc_dl.sync import Traffic
from hpc_dl.sync.chunks import ChunkedReduction, Chunks, Steps, backward_chunks
from hpc_dl.sync.options import (
    Gradient,
    GradientOptions,
    compresses_on_device,
    group_names,
    host_policy,
)
from hpc_dl.sync.parameters import DeferredReplicaGuard
from hpc_dl.sync.reducer import DENSE
from hpc_dl.sync.reducer_cache import BucketedAllReduce, ReducerCache
from hpc_dl.sync.sparse import check_sparse_op, reduce_rows
from hpc_dl.sync.speculation import count_votes, finish_speculative
from hpc_dl.sync.traffic import allreduce_bytes
from hpc_dl.sync.zero.reduce_scatter import FindRows, RowReduction, RowStep
from hpc_dl.tensorflow import horovod_ops, host
from hpc_dl.tensorflow.collectives import allreduce_dense, find_device_operations, why_not_on_device
from hpc_dl.tensorflow.compression import CASTS, graph_cast
from hpc_dl.tensorflow.devices import check_own_gpu, check_placement, warn_of_host_copies
from hpc_dl.tensorflow.sessions import is_session_graph
from hpc_dl.world import CallSignature, Group, ProcessSet, global_process_set
from hpc_dl.world.collectives import ScaleFactors

#: Returns the reduced gradients, followed by whether a replica check is due.
ReduceFunction = Callable[[], list[Any]]


class TensorFlowReduction:
    """Reduces the gradients of one Keras optimizer or gradient tape on TensorFlow.

    Args:
        label: The name of the optimizer or tape in error messages.
        find_rows: With a sharded optimizer, returns the rows of a variable that each rank owns.
        shard: The ``shard`` argument of ``DistributedOptimizer``.
        keeps_repeats: Leave the repeated rows of sparse gradients unsummed.
    """

    def __init__(
        self,
        group: Group,
        options: GradientOptions,
        label: str,
        find_rows: FindRows | None = None,
        shard: str | None = None,
        keeps_repeats: bool = False,
    ):
        check_own_gpu()
        self._keeps_repeats = keeps_repeats
        self.group = group
        self._options = options
        self._in_graph = graph_cast(options.compression)
        self._policy = host_policy(options.compression)
        self.reducers = ReducerCache(
            group, label, options.op, options.predivide, self._policy, every_step=True
        )
        self._steps = 0
        self._bytes = 0
        self._bytes_dense = 0
        self._find_rows = find_rows
        self._shard = shard
        self._rows: RowReduction | None = None
        self._over_horovod: dict[tuple[Parameter, ...], horovod_ops.GradientAllReduce] = {}
        self._begun = Steps()
        self._step: ChunkedReduction | None = None

    def __call__(
        self, gradients: Sequence[Gradient], guard: DeferredReplicaGuard, step: Any = None
    ) -> list[Any]:
        """Return the reduced gradients. None stays None.

        Args:
            gradients: Gradients with unique names, which are the same on all ranks.
            guard: Counts the steps of these variables, and periodically compares the replicas.
            step: The optimizer's step number, if the compression depends on it.

        Raises:
            MismatchError: The ranks reduce different gradients. Raised on every rank.
            ReplicaDivergenceError: The variables differ between ranks. Raised on every rank.
        """
        check_placement(g.source for g in gradients if hasattr(g.source, "assign"))
        # Sessions match collectives by their inputs' names. In a scope, those do not depend on
        # operations that only some ranks have, such as summaries.
        with tf.name_scope("HpcDlGradients"):
            return self._reduce(gradients, guard, step)

    def _reduce(
        self, gradients: Sequence[Gradient], guard: DeferredReplicaGuard, step: Any
    ) -> list[Any]:
        process_set = self._options.process_set
        if self._options.sparse_as_dense:
            gradients = [
                g if g.value is None else g._replace(value=tf.convert_to_tensor(g.value))
                for g in gradients
            ]
        present = [g for g in gradients if g.value is not None]
        sparse = [g for g in present if isinstance(g.value, tf.IndexedSlices)]
        dense = [g for g in present if not isinstance(g.value, tf.IndexedSlices)]
        results, due = self._reduce_dense(dense, guard, step)
        if sparse:
            why = "their rows are gathered there; pass sparse_as_dense=True to keep them on the GPU"
            warn_of_host_copies(self.group, "sparse gradients", why)
            op = self._options.op
            policy = self._policy_of_rows
            slices = allreduce_rows(
                sparse,
                op,
                policy,
                self.reducers,
                self._count_rows,
                process_set,
                self._keeps_repeats,
            )
            results.update(zip([g.name for g in sparse], slices, strict=True))
        if self._options.guard:
            compared = _compare_replicas(due, gradients, guard, process_set)
            if is_session_graph():  # It runs only what the results depend on.
                with tf.control_dependencies([compared]):
                    results = {name: _identity(value) for name, value in results.items()}
        return [results.get(g.name) for g in gradients]

    def watching(self, variables: Sequence[Gradient]) -> AbstractContextManager[None]:
        """Return an empty context, because TensorFlow needs no hooks to overlap with backward."""
        return nullcontext()

    def traffic(self) -> Traffic:
        """Return the steps taken, the bytes sent and the seconds spent waiting so far.

        Only waiting on the host is counted; Horovod's own operations wait inside the graph.
        """
        reduced = self.reducers.compression.traffic()
        rows = Traffic(0, 0, 0.0) if self._rows is None else self._rows.traffic
        return Traffic(
            self._steps + reduced.steps + rows.steps,
            self._bytes + reduced.bytes_sent + rows.bytes_sent,
            reduced.wait_seconds + rows.wait_seconds,
            self._bytes_dense + rows.bytes_dense,
        )

    def _policy_of_rows(self) -> Policy:
        """Return the policy for sparse rows. The reducers' policy omits casts done in the graph."""
        given = self._options.compression
        in_graph = isinstance(given, Policy) and self._policy is DENSE
        policy: Policy = given if in_graph else self.reducers.compression.policy
        return policy

    def _count_rows(self, traffic: Traffic) -> None:
        self._bytes += traffic.bytes_sent
        self._bytes_dense += traffic.bytes_dense

    def _reduce_dense(
        self, dense: Sequence[Gradient], guard: DeferredReplicaGuard, step: Any
    ) -> tuple[dict[str, Any], Any]:
        """Return the reduced gradients by name, and whether a replica check is due."""
        options = self._options
        scaled = [g.value if options.predivide == 1 else g.value / options.predivide for g in dense]
        given = [
            g._replace(value=tf.convert_to_tensor(v)) for g, v in zip(dense, scaled, strict=True)
        ]
        # Only gradients of variables use buckets: other sources may change shape in every step, and
        # Adasum treats each gradient separately.
        buckets = options.op is not Op.ADASUM
        variables = [g for g in given if buckets and hasattr(g.source, "assign")]
        others = [g for g in given if not (buckets and hasattr(g.source, "assign"))]
        own = sum(_nbytes(g.source) for g in variables)

        def in_buckets(sent: Sequence[Gradient]) -> list[Any]:
            return self._reduce_in_buckets(sent, guard, own, step)

        def by_operations(sent: Sequence[Gradient]) -> list[Any]:
            how = self.group.comm, [g.value for g in sent], options.op, options.predivide
            if horovod_ops.supports(*how):
                return self._reduce_with_horovod(sent, guard, own)
            return in_buckets(sent)

        if self._find_rows is not None:
            *combined, due = self._reduce_rows(variables, guard, self._find_rows)
        elif self._policy is DENSE:
            *combined, due = _reduce_as(self._in_graph, by_operations, variables)
        elif self._policy.rules or self.group.comm.name != "horovod" or is_session_graph():
            *combined, due = in_buckets(variables)
        else:
            casts = [partial(_reduce_as, kind, by_operations, variables) for kind in CASTS.values()]
            on_host = partial(in_buckets, variables)
            *combined, due = self._reduce_as_chosen(on_host, casts, variables)
        pairs = [self._in_graph.compress(g.value) for g in others]
        # A graph would keep the name, but names are renumbered when new ranks are admitted.
        name = None if options.process_set.may_grow else f"{self.reducers.label}.tensors"
        reduced = allreduce_dense(
            [tensor for tensor, _ in pairs],
            options.op,
            ScaleFactors(after=options.predivide),
            name,
            options.process_set,
        )
        results = dict(zip([g.name for g in variables], combined, strict=True))
        for g, tensor, (_, context) in zip(others, reduced, pairs, strict=True):
            results[g.name] = self._in_graph.decompress(tensor, context)
        return results, due

    def _reduce_as_chosen(
        self,
        on_host: ReduceFunction,
        casts: Sequence[ReduceFunction],
        variables: Sequence[Gradient],
    ) -> list[Any]:
        """Reduce with the cast that ``auto`` has settled on, or on the host if there is none.

        The choice is read in every step, even in a graph.
        """
        names = [g.name for g in variables]

        def chosen() -> int:
            cast = self.reducers.compression.final_cast(names)
            return 0 if cast is None else 1 + list(CASTS).index(cast)

        functions = [on_host, *casts]
        if tf.executing_eagerly():
            return functions[chosen()]()
        index = host.call(lambda: [np.asarray(chosen(), np.int32)], [], [tf.int32], [[]])[0]
        results: list[Any] = tf.switch_case(index, functions)
        return results

    def _reduce_in_buckets(
        self, sent: Sequence[Gradient], guard: DeferredReplicaGuard, own_bytes: int, step: Any
    ) -> list[Any]:
        """Return the reduced gradients, followed by whether a replica check is due."""
        names = [g.name for g in sent]
        groups = group_names(self._options.groups, names, [g.source for g in sent])
        on_device = self._device_path(sent)

        def set_step(number: Array) -> None:
            self.reducers.set_step(int(number))

        def begin(parameters: Sequence[Parameter], chunks: Chunks) -> ChunkedReduction:
            self._bytes_dense += allreduce_bytes(own_bytes, self.group.comm.size)
            where = {"copy": _copy} if on_device is None else on_device.bucket_options()
            return BucketedAllReduce(self.reducers, parameters, chunks, groups=groups, **where)

        if step is None:
            return self._by_chunks(sent, guard, begin, on_device=on_device)
        is_set = host.call_for_effect(set_step, [tf.convert_to_tensor(step)], process_set=None)
        with tf.control_dependencies([is_set]) if is_session_graph() else nullcontext():
            return self._by_chunks(sent, guard, begin, on_device=on_device)

    def _device_path(self, sent: Sequence[Gradient]) -> Any:
        """Return the module ``device_gradients``, or None if the gradients go through the host."""
        comm = self.group.comm
        options = self._options
        if not sent:
            return None
        if not find_device_operations(comm, [g.value for g in sent], options.op, options.predivide):
            warn_of_host_copies(self.group, "gradients", why_not_on_device(comm))
            return None
        if not compresses_on_device(self._policy, comm.rank):
            return None
        return importlib.import_module("hpc_dl.tensorflow.device_gradients")

    def _reduce_rows(
        self, sent: Sequence[Gradient], guard: DeferredReplicaGuard, find_rows: FindRows
    ) -> list[Any]:
        """Return this rank's rows of the reduced gradients, and whether a replica check is due."""
        own, options = [find_rows(g.source) for g in sent], self._options
        warn_of_host_copies(self.group, "gradients", "TensorFlow shards them only there")
        if self._rows is None:
            how = options.op, options.predivide, options.compression
            self._rows = RowReduction(self.group, self.reducers.label, *how, reuses_memory=False)
        reduction = self._rows

        def begin(parameters: Sequence[Parameter], chunks: Chunks) -> ChunkedReduction:
            self.reducers.agree_once(tuple(parameters))
            return RowStep(reduction, parameters, chunks, own)

        return self._by_chunks(sent, guard, begin, [rows.shape for rows in own])

    def _by_chunks(
        self,
        sent: Sequence[Gradient],
        guard: DeferredReplicaGuard,
        make: Callable[[Sequence[Parameter], Chunks], ChunkedReduction],
        rows: Sequence[tuple[int, ...]] | None = None,
        on_device: Any = None,
    ) -> list[Any]:
        """Reduce gradients chunk by chunk; return the results and whether a replica check is due.

        If an error interrupted a graph after it had sent some chunks, the next run completes that
        step. All ranks then reduce again (see ``hpc_dl.sync.speculation``), unless the gradients
        were freed.

        Args:
            make: Creates the reduction of a step.
            rows: The shapes of the results, unless they are views of buckets.
            on_device: The result of ``_device_path``.
        """
        parameters, frees = _parameters_of(sent), self._shard == "gradients"
        nbytes = [_nbytes(g.source) for g in sent]
        limit = None if on_device is None else on_device.chunk_bytes(sum(nbytes))
        chunks = backward_chunks(nbytes, self._policy, limit)
        begin = partial(make, parameters, chunks)
        shapes = [p.shape for p in parameters] if rows is None else rows
        types, results = [*(g.value.dtype for g in sent), tf.bool], [*shapes, ()]
        kept: dict[int, Array] = {}

        def outputs(reduced: list[Array]) -> list[Array]:
            if on_device is not None:
                return reduced
            # Copy: TensorFlow may keep a result, and the next step overwrites the buckets.
            if rows is None:
                pairs = zip(reduced, parameters, strict=True)
                reduced = [place.astype(p.dtype).reshape(p.shape) for place, p in pairs]
            return [*reduced, _count_step(guard)]

        def at_once(*arrays: Array) -> list[Array]:
            return outputs(begin().reduce(arrays))

        # In an elastic job, a rank failure may interrupt a graph anywhere. A session may
        # interleave the chunks of two reductions.
        if on_device is None and (len(chunks) == 1 or self.group.is_elastic or is_session_graph()):
            values = [g.value for g in sent]
            return host.call(at_once, values, types, results, self._options.process_set)

        def add(number: int, arrays: Sequence[Array]) -> None:
            if number == 0:
                self._step = self._begun.begin(parameters, begin)
            assert self._step is not None
            self._step.add(number, arrays)
            kept.update({} if frees else zip(chunks[number], arrays, strict=True))

        def finish() -> list[Array]:
            step, arrays = self._step, [kept.pop(number) for number in sorted(kept)]
            assert step is not None
            if frees or len(chunks) == 1:
                return outputs(step.finish())
            reduced, is_mixed = finish_speculative(step)
            (mixed,) = count_votes(self.group, f"{self.reducers.label}.mixed", [is_mixed])
            return at_once(*arrays) if mixed else outputs(reduced)

        if on_device is not None:
            values = [g.value for g in sent]
            combined = on_device.reduce_by_chunks(add, finish, values, parameters, chunks)
            return [*combined, *host.call(lambda: [_count_step(guard)], [], [tf.bool], [[]])]
        tensors = [[sent[number].value for number in chunk] for chunk in chunks]
        return host.call_by_chunks(add, finish, tensors, types, results, one_by_one=frees)

    def _reduce_with_horovod(
        self, sent: Sequence[Gradient], guard: DeferredReplicaGuard, own_bytes: int
    ) -> list[Any]:
        """Reduce with Horovod's ops; return the results and whether a replica check is due."""
        if not self.group.comm.hvd.nccl_built():  # type: ignore[attr-defined]
            warn_of_host_copies(self.group, "gradients", "this Horovod was built without NCCL")
        parameters = _parameters_of(sent)
        nbytes = sum(p.nbytes for p in parameters)
        if parameters not in self._over_horovod:
            how = self.reducers.label, parameters, self._options.op, self._options.predivide
            self._over_horovod[parameters] = horovod_ops.GradientAllReduce(self.group, *how)
        reduce, values = self._over_horovod[parameters], [g.value for g in sent]

        def begin(*_: Array) -> list[Array]:
            self.reducers.agree_once(parameters)
            self.group.comm.run(lambda: self.reducers.compression.agree(reduce.call))
            self.group.comm.check_graph_kernels()  # type: ignore[attr-defined]
            self._steps += 1
            self._bytes_dense += allreduce_bytes(own_bytes, self.group.comm.size)
            self._bytes += allreduce_bytes(nbytes, self.group.comm.size)
            return [_count_step(guard)]

        # Wait for the gradient that backward computes first: until then, the graph may still find
        # that its dataset is exhausted.
        due = host.call(begin, horovod_ops.first_elements(values[-1:]), [tf.bool], [[]])[0]
        return [*reduce(values, due), due]


def _count_step(guard: DeferredReplicaGuard) -> Array:
    """Count a step while its graph runs, and return whether a replica check is due."""
    observed.other_steps += 1
    return np.asarray(guard.due())


def _reduce_as(
    kind: Any, reduce: Callable[[Sequence[Gradient]], list[Any]], gradients: Sequence[Gradient]
) -> list[Any]:
    """Cast gradients, reduce them, and cast the results back."""
    pairs = [kind.compress(g.value) for g in gradients]
    sent = [g._replace(value=tensor) for g, (tensor, _) in zip(gradients, pairs, strict=True)]
    *combined, due = reduce(sent)
    own = zip(combined, pairs, strict=True)
    return [*(kind.decompress(tensor, context) for tensor, (_, context) in own), due]


def _parameters_of(gradients: Sequence[Gradient]) -> tuple[Parameter, ...]:
    """Describe dense gradients, using the variable's shape if the graph does not know theirs."""
    return tuple(
        Parameter(
            g.name,
            tuple(map(int, (g.value if g.value.shape.is_fully_defined() else g.source).shape)),
            np.dtype(g.value.dtype.as_numpy_dtype),
        )
        for g in gradients
    )


def _copy(place: Array, gradient: Array) -> None:
    np.copyto(place, gradient.reshape(-1), casting="unsafe")


def _nbytes(variable: Any) -> int:
    size: int = tf.as_dtype(variable.dtype).size
    return math.prod(map(int, variable.shape)) * size


def _identity(gradient: Any) -> Any:
    """Apply ``tf.identity``, which would make a sparse gradient dense."""
    if isinstance(gradient, tf.IndexedSlices):
        values = tf.identity(gradient.values)
        return tf.IndexedSlices(values, gradient.indices, gradient.dense_shape)
    return tf.identity(gradient)


def _compare_replicas(
    due: Any, gradients: Sequence[Gradient], guard: DeferredReplicaGuard, process_set: ProcessSet
) -> Any:
    """Compare the variables across the ranks before this step's update, if a check is due."""
    watched = [g for g in gradients if hasattr(g.source, "assign")]
    if not watched:
        return due

    def compare_on_host(*arrays: Array) -> None:
        guard.compare(zip((g.name for g in watched), arrays, strict=True))

    def compare() -> Any:
        # Calls run in program order, so the values are read before the optimizer changes them.
        values = [tf.convert_to_tensor(g.source) for g in watched]
        return host.call_for_effect(compare_on_host, values, process_set, "replica guard")

    if tf.executing_eagerly():
        return compare() if due else due
    return tf.cond(due, compare, lambda: tf.constant(False))


def allreduce_rows(
    gradients: Sequence[Gradient],
    op: Op,
    policy: Callable[[], Policy],
    reducers: ReducerCache,
    count: Callable[[Traffic], None],
    process_set: ProcessSet = global_process_set,
    keeps_repeats: bool = False,
) -> list[Any]:
    """All-reduce ``tf.IndexedSlices`` by gathering their rows.

    Args:
        op: ``Average`` or ``Sum``.
        policy: Returns the current compression policy for rows; see ``row_format``.
        reducers: Provides the process group, and the name of the optimizer or tape.
        count: Receives the traffic of each gradient.
        keeps_repeats: Return all rows, instead of summing those with the same index.

    Raises:
        UnsupportedError: The op is not supported.
    """
    for gradient in gradients:
        check_sparse_op(op, gradient.name)

    def on_host(*arrays: Array) -> list[Array]:
        results, policy_now, group = [], policy(), reducers.group
        parts = zip(arrays[::3], arrays[1::3], arrays[2::3], strict=True)
        for gradient, (values, numbers, shape) in zip(gradients, parts, strict=True):
            form = row_format(policy_now, gradient.name, shape.tolist(), values.dtype)
            combine = SparseRows if keeps_repeats else sum_rows
            given = combine(numbers, values.reshape(len(numbers), form.width))
            call = CallSignature(
                "sparse_allreduce",
                f"{reducers.label}.{gradient.name}",
                (None, *shape[1:].tolist()),
                form.describe(),
                op.value,
            )
            reduce = partial(reduce_rows, group.comm, given, form, op, keeps_repeats)
            rows, traffic = group.run(call, reduce)
            count(traffic)
            results += [
                rows.values.reshape(-1, *values.shape[1:]),
                rows.numbers.astype(numbers.dtype),
            ]
        return results

    slices = [gradient.value for gradient in gradients]
    inputs = [
        part for g in gradients for part in (g.value.values, g.value.indices, _shape(g.source))
    ]
    outputs = [part for s in slices for part in (s.values, s.indices)]
    results = host.call(
        on_host,
        inputs,
        [part.dtype for part in outputs],
        [tf.TensorShape([None]).concatenate(part.shape[1:]) for part in outputs],
        process_set,
    )
    return [
        tf.IndexedSlices(values, indices, s.dense_shape)
        for s, values, indices in zip(slices, results[::2], results[1::2], strict=True)
    ]


def _shape(source: Any) -> Any:
    """Return the shape of an embedding table, whose static shape may be unknown."""
    static = tf.TensorShape(source.shape)
    if static.is_fully_defined():
        return tf.constant(static.as_list(), tf.int64)
    return tf.shape(source, out_type=tf.int64)
