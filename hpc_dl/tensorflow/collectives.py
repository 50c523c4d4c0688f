"""Collectives on TensorFlow tensors, with Horovod's names.

All of them work eagerly and in graphs. The gradient of each is its adjoint, so a rank gets the
gradient of the sum of all ranks' losses. Only ``--as-horovod`` keeps Horovod's factors.
"""

import importlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, overload

import numpy as np
import tensorflow as tf

from hpc_dl.comm import Op
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import gpu_type
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.sync.options import HorovodCompressor
from hpc_dl.tensorflow import fusion, horovod_ops, horovod_transfers, host
from hpc_dl.tensorflow.compression import Compression, find_compressor
from hpc_dl.tensorflow.devices import has_gpu, warn_of_host_copies
from hpc_dl.tensorflow.horovod_transfers import Transfer
from hpc_dl.tensorflow.sessions import is_session_graph, name_of
from hpc_dl.tensorflow.tensor_types import (
    TensorLike,
    TensorOrSlices,
)
from hpc_dl.world import Group, ProcessSet, global_process_set
from hpc_dl.world import collectives as shared
from hpc_dl.world.collectives import (
    GradientCollectives,
    ScaleFactors,
    allreduce_now,
    pack,
    resolve_op,
    root_in_set,
    unpack,
)
from hpc_dl.world.group import as_elastic


def _numbered_name(name: str | None, number: int, count: int) -> str | None:
    return name if name is None or count == 1 else f"{name}.{number}"


def find_device_operations(
    comm: Any, tensors: Sequence[Any], op: Op | None = None, scale: float = 1.0
) -> Any:
    """Return the module ``device_ops`` if these tensors can stay on the GPU, and otherwise None.

    That module needs torch, which is loaded only with the ``torch`` communicator. Elastic jobs copy
    tensors to the host, where an entire step can be repeated after a rank failure.

    Args:
        op: The reduction op, or None if the tensors are only moved.
        scale: A factor applied to the result.
    """
    if comm.name != "torch" or as_elastic(comm) is not None or is_session_graph():
        return None
    module = importlib.import_module("hpc_dl.tensorflow.device_ops")
    fits = module.moves(comm, tensors) if op is None else module.supports(comm, tensors, op, scale)
    return module if fits else None


def why_not_on_device(comm: Any) -> str:
    """Explain why `find_device_operations` has returned None for GPU tensors."""
    if as_elastic(comm) is not None:
        return "elastic TensorFlow jobs reduce them there"
    if is_session_graph():
        return "TensorFlow 1 graphs reduce them there"
    if comm.name == "horovod":
        return "Horovod's operations do not support this compression or dtype"
    if comm.name == "torch" and gpu_type() is not None:
        return "NCCL does not support this op or dtype"
    return (
        f"the communicator {comm.name!r} cannot use NCCL here. Run `hpc-dl horovod build`, or "
        "install 'hpc_dl[tensorflow-cuda]', which includes a CUDA build of torch, and let "
        "hvd.init() choose the communicator"
    )


def _group_of(process_set: ProcessSet) -> Group:
    """Return the group of a process set. Outside the set, raise the type that Horovod raises."""
    try:
        return process_set.group()
    except OptionError as error:
        raise host.as_tensorflow(error) from None


def _choose_call(
    process_set: ProcessSet, tensors: Sequence[Any], name: str | None = None
) -> Callable[..., list[Any]]:
    """Return ``host.call``, or its equivalent that passes torch tensors on the GPU.

    The called function must accept both arrays and torch tensors.
    """
    group = _group_of(process_set)
    on_device = find_device_operations(group.comm, tensors)
    if on_device is None:
        if group.comm.name == "horovod" and any(t.dtype.is_floating for t in tensors):
            why = (
                "Horovod's NCCL build takes allreduce, and for all ranks together also allgather, "
                "alltoall and broadcast"
            )
            warn_of_host_copies(group, "some collectives", why)
        return partial(host.call, process_set=process_set, name=name, read_only=True)
    call: Callable[..., list[Any]] = on_device.call
    return call


def _reduces_over_horovod(process_set: ProcessSet, gradients: Sequence[Any]) -> bool:
    """Return whether the gradients of an all-gather or a broadcast stay on the GPU, as it does."""
    is_sent = horovod_transfers.supports(process_set.group().comm, "allgather", gradients)
    return is_sent and all(g.dtype.is_floating for g in gradients)


def _copy(x: Any) -> Any:
    return x.copy() if isinstance(x, np.ndarray) else x.clone()


def _record_gradient(process_set: ProcessSet) -> None:
    """Tell `GradientCollectives`, whenever this backward pass runs, that it mixes the ranks."""
    record = partial(GradientCollectives.record, process_set.process_set_id)
    if tf.executing_eagerly():
        record()
    elif not is_session_graph():  # The optimizers of TensorFlow 1 do not count samples.
        # One call per graph is enough, and does not keep the later collectives from being fused.
        graph = tf.compat.v1.get_default_graph()
        recorded = getattr(graph, "_hpc_dl_recorded_sets", [])
        if process_set not in recorded:
            graph._hpc_dl_recorded_sets = [*recorded, process_set]
            host.call_for_effect(record, [], None)


@host.without_autograph
def allreduce(
    tensor: TensorLike | tf.IndexedSlices,
    average: bool | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: str | HorovodCompressor = Compression.none,
    op: Op | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    ignore_name_scope: bool = False,
) -> TensorOrSlices:
    """Reduce a tensor over all ranks and return the result. This is differentiable.

    In a ``tf.function``, consecutive calls with the same options and dtype are fused into one
    collective, unless one needs the result of another, or the job has process sets.

    Args:
        tensor: A tensor or variable with the same shape and dtype on all ranks, or
            ``tf.IndexedSlices``, whose rows are gathered.
        average: Deprecated alternative to ``op``: True for ``Average``, False for ``Sum``.
        device_dense: Ignored; accepted for compatibility with Horovod.
        device_sparse: Ignored; accepted for compatibility with Horovod.
        compression: A member of ``Compression`` or its name, or a class with ``compress`` and
            ``decompress``.
        op: ``Average`` (the default), ``Sum``, ``Min``, ``Max``, ``Product`` or ``Adasum``. Integer
            averages are rounded toward zero.
        prescale_factor: A factor applied before a sum or average. Integers are rounded toward
            zero.
        postscale_factor: A factor applied after a sum or average, with the same rounding.
        name: Identifies the call; it must be the same on all ranks. By default calls are numbered.
        process_set: The ranks to reduce over.
        ignore_name_scope: Ignored; accepted for compatibility with Horovod.
    """
    reduced = grouped_allreduce(
        [tensor],
        average,
        compression=compression,
        op=op,
        prescale_factor=prescale_factor,
        postscale_factor=postscale_factor,
        process_set=process_set,
        name=name,
    )
    return reduced[0]


@host.without_autograph
def grouped_allreduce(
    tensors: Sequence[TensorLike | tf.IndexedSlices],
    average: bool | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: str | HorovodCompressor = Compression.none,
    op: Op | None = None,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
    process_set: ProcessSet = global_process_set,
    ignore_name_scope: bool = False,
    name: str | None = None,
) -> list[TensorOrSlices]:
    """Apply ``allreduce`` to several tensors at once. Their dtypes may differ."""
    op, compressor = resolve_op(op, average), find_compressor(compression)
    factors = ScaleFactors(prescale_factor, postscale_factor)
    name = name_of(name, tensors)
    results: list[Any] = list(tensors)
    sparse = [i for i, t in enumerate(tensors) if isinstance(t, tf.IndexedSlices)]
    dense = [i for i in range(len(tensors)) if i not in sparse]
    if sparse:
        if factors != ScaleFactors():
            raise UnsupportedError(
                f"a scale factor ({factors.product}) is not supported with tf.IndexedSlices; "
                "scale their values, or pass tf.convert_to_tensor(slices)"
            )
        slices = [tensors[i] for i in sparse]
        for i, slice_ in zip(sparse, allreduce_slices(slices, op, name, process_set), strict=True):
            results[i] = slice_
    if dense:
        sent, contexts = zip(
            *(compressor.compress(tf.convert_to_tensor(tensors[i])) for i in dense), strict=True
        )
        reduced = allreduce_dense(sent, op, factors, name, process_set)
        for i, tensor, context in zip(dense, reduced, contexts, strict=True):
            results[i] = compressor.decompress(tensor, context)
    return results


def allreduce_dense(
    tensors: Sequence[Any], op: Op, factors: ScaleFactors, name: str | None, process_set: ProcessSet
) -> list[Any]:
    """All-reduce dense tensors. The gradient of a sum, an average or Adasum takes the same op."""
    if not tensors:
        return []
    group = _group_of(process_set)

    def gradient(*upstream: Any) -> list[Any]:
        _record_gradient(process_set)
        label = None if name is None else f"{name}.gradient"
        upstream = tuple(
            tf.cast(tf.convert_to_tensor(g), t.dtype)
            for g, t in zip(upstream, tensors, strict=True)
        )
        if op in (Op.MIN, Op.MAX, Op.PRODUCT):
            triples = zip(tensors, results, upstream, strict=True)
            return [_nonlinear_gradient(op, *triple, process_set) for triple in triples]
        return allreduce_dense(upstream, op, factors, label, process_set)

    on_device = find_device_operations(group.comm, tensors, op, factors.product)
    if has_gpu() and horovod_ops.supports(group.comm, tensors, op, factors.product):
        on_device = horovod_ops

    if on_device is None and op is Op.ADASUM:
        warn_of_host_copies(group, "tensors with op=Adasum", "TensorFlow reduces them only there")

    def on_host(*arrays: Array) -> list[Array]:
        if op is Op.ADASUM and len(arrays) > 1:  # Adasum treats each tensor separately.
            return [on_host(array)[0] for array in arrays]
        flats = pack(arrays)
        for dtype, flat in flats.items():
            label = name if name is None or len(flats) == 1 else f"{name}.{dtype.name}"
            shapes = [array.shape for array in arrays if array.dtype == dtype]
            allreduce_now(flat, op, factors.prescale(flat), label, process_set, shapes)
        return unpack(flats, arrays)

    def reduce_fused(flat: Any, shapes: Any, label: Callable[[], str | None]) -> Any:
        if on_device is not None:
            return on_device.allreduce_flat(group, flat, shapes, op, factors.product, label)

        def reduce(array: Array, encoded: Array) -> list[Array]:
            copy, shapes = array.copy(), fusion.decode_shapes(encoded)
            allreduce_now(copy, op, factors.prescale(copy), label(), process_set, shapes)
            return [copy]

        return host.call(reduce, [flat, shapes], [flat.dtype], [[None]], process_set)[0]

    fuses = len(tensors) == 1 and op is not Op.ADASUM

    @host.with_gradient
    def run(*inputs: Any) -> Any:
        types, shapes = [t.dtype for t in inputs], [t.shape for t in inputs]
        if fuses and fusion.is_possible():
            options = (op.value, float(factors.before), float(factors.after))
            in_place = on_device is not None
            outputs = [fusion.allreduce(inputs[0], options, name, reduce_fused, in_place)]
        elif on_device is not None:
            outputs = on_device.allreduce(group, inputs, op, factors.product, name)
        else:
            outputs = host.call(on_host, inputs, types, shapes, process_set, name, read_only=True)
        return tuple(outputs), gradient

    results = list(run(*tensors))
    return results


def _nonlinear_gradient(op: Op, x: Any, result: Any, upstream: Any, process_set: ProcessSet) -> Any:
    """Return the gradient of a rank's input to a minimum, a maximum or a product."""
    if op is Op.PRODUCT:
        # Dividing the result by this rank's factor would fail for zeros.
        is_own = tf.one_hot(process_set.rank(), process_set.size(), dtype=x.dtype)
        is_own = tf.reshape(is_own, tf.pad([-1], [[0, tf.rank(x)]], constant_values=1))
        terms = [upstream, is_own * x]
        total, factors = allreduce_dense(terms, Op.SUM, ScaleFactors(), None, process_set)
        return total * tf.reduce_prod(factors * (1 - is_own) + is_own, 0)
    # As in `tf.reduce_max`, ranks with equal values share the gradient.
    is_chosen = tf.cast(tf.equal(x, result), x.dtype)
    terms = [upstream, is_chosen]
    total, chosen = allreduce_dense(terms, Op.SUM, ScaleFactors(), None, process_set)
    return total * is_chosen / tf.maximum(tf.stop_gradient(chosen), 1)


def allreduce_slices(
    slices: Sequence[Any], op: Op, name: str | None, process_set: ProcessSet
) -> list[Any]:
    """All-reduce sparse tensors by gathering the rows of all ranks.

    Raises:
        UnsupportedError: The op is neither ``Average`` nor ``Sum``.
    """
    if op not in (Op.AVERAGE, Op.SUM):
        raise UnsupportedError(
            f"tf.IndexedSlices can be averaged or summed, not {op.value}; pass "
            "sparse_as_dense=True, or tf.convert_to_tensor(slices)"
        )
    parts = [part for s in slices for part in (s.values, s.indices)]
    gathered = grouped_allgather(parts, name=name, process_set=process_set)
    return [
        tf.IndexedSlices(
            _average(values, process_set) if op is Op.AVERAGE else values,
            indices,
            s.dense_shape,
        )
        for s, values, indices in zip(slices, gathered[::2], gathered[1::2], strict=True)
    ]


def _average(values: Any, process_set: ProcessSet) -> Any:
    return values / tf.cast(host.count_ranks(process_set, values), values.dtype)


@host.without_autograph
def allgather(
    tensor: TensorLike,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: ProcessSet = global_process_set,
) -> tf.Tensor:
    """Concatenate the tensors of all ranks along dimension 0, whose size may differ.

    This is differentiable: a rank receives its rows of the gradient summed over all ranks. A loss
    on gathered tensors therefore needs no factor.
    """
    return grouped_allgather([tensor], name, process_set=process_set)[0]


@host.without_autograph
def grouped_allgather(
    tensors: Sequence[TensorLike],
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: ProcessSet = global_process_set,
) -> list[tf.Tensor]:
    """Apply ``allgather`` to each of several tensors."""
    count, name = len(tensors), name_of(name, tensors)

    def gather(*arrays: Array) -> list[Array]:
        group = process_set.group()
        names = [group.name("allgather", _numbered_name(name, i, count)) for i in range(count)]
        named = list(zip(arrays, names, strict=True))
        return group.as_one(
            lambda: [shared.allgather_start(x, label, process_set).wait() for x, label in named]
        )

    @host.with_gradient
    def run(*inputs: Any) -> Any:
        types = [t.dtype for t in inputs]
        shapes = [tf.TensorShape([None]).concatenate(t.shape[1:]) for t in inputs]
        group = _group_of(process_set)
        if horovod_transfers.supports(group.comm, "allgather", inputs):
            transfer = Transfer(group, "allgather")
            outputs = [transfer(x, _numbered_name(name, i, count))[0] for i, x in enumerate(inputs)]
        else:
            outputs = _choose_call(process_set, inputs, name)(gather, inputs, types, shapes)

        def gradient(*upstream: Any) -> list[Any]:
            _record_gradient(process_set)
            return _gradient_rows(inputs, upstream, process_set)

        return tuple(outputs), gradient

    return list(run(*map(tf.convert_to_tensor, tensors)))


def _gradient_rows(
    inputs: Sequence[Any], upstream: Sequence[Any], process_set: ProcessSet
) -> list[Any]:
    """Reduce the gradients of gathered tensors over the ranks, and return this rank's rows."""
    op = shared.copied_gradient_op()

    def rows_by_rank(own: Sequence[Any]) -> Array:
        parts = shared.allgather_rows_start(np.array([own]), None, process_set).wait().parts()
        return np.array([part.sum(0) for part in parts])  # The part of a joined rank is empty.

    def reduce(*arrays: Array) -> list[Array]:
        own, gradients = arrays[: len(inputs)], arrays[len(inputs) :]
        results = []
        for rows, gradient in zip(own, gradients, strict=True):
            counts = rows_by_rank([int(rows)])
            whole = _copy(gradient)
            shared.allreduce_now(whole, op, 1.0, None, process_set)
            if counts.sum() != len(whole):
                raise PeerFailedError("a rank was lost between an allgather and its gradient")
            start = int(counts[: process_set.rank()].sum())
            results.append(_copy(whole[start : start + int(rows)]))
        return results

    def first_rows(*own: Array) -> list[Array]:
        return list(rows_by_rank(own)[: process_set.rank()].sum(0))

    rows = [tf.shape(t, out_type=tf.int64)[0] for t in inputs]
    whole = [tf.cast(g, t.dtype) for g, t in zip(upstream, inputs, strict=True)]
    types, shapes = [t.dtype for t in inputs], [t.shape for t in inputs]

    @host.with_gradient
    def run(*gradients: Any) -> Any:
        def gather(*own: Any) -> list[Any]:
            gathered = grouped_allgather(own, process_set=process_set)
            return [tf.ensure_shape(g, t.shape) for g, t in zip(gathered, whole, strict=True)]

        if _reduces_over_horovod(process_set, gradients):
            sums = horovod_ops.allreduce(process_set.group(), gradients, op, 1.0, None)
            # This call comes second, so that a rank without rows does not prune the all-reduce.
            starts = host.call(first_rows, rows, [tf.int64] * len(rows), [[]] * len(rows))
            parts = [s[start : start + n] for s, start, n in zip(sums, starts, rows, strict=True)]
            return tuple(map(tf.ensure_shape, parts, shapes)), gather
        call = _choose_call(process_set, gradients)
        return tuple(call(reduce, [*rows, *gradients], types, shapes)), gather

    return list(run(*whole))


@host.without_autograph
def broadcast(
    tensor: TensorLike,
    root_rank: int,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: ProcessSet = global_process_set,
) -> tf.Tensor:
    """Return the tensor of ``root_rank`` on every rank. This is differentiable."""

    name = name_of(name, [tensor])
    op = shared.copied_gradient_op()

    def send(array: Array) -> list[Array]:
        copy = _copy(array)
        shared.broadcast_start(copy, root_rank, name, process_set).wait()
        return [copy]

    def reduce(array: Array) -> list[Array]:
        copy = _copy(array)
        shared.allreduce_now(copy, op, 1.0, None, process_set)
        return [copy if root_in_set(process_set, root_rank) == process_set.rank() else copy * 0]

    @host.with_gradient
    def reduce_on_root(x: Any) -> Any:
        def send_again(upstream: Any) -> Any:
            return broadcast(upstream, root_rank, process_set=process_set)

        if _reduces_over_horovod(process_set, [x]):
            (total,) = horovod_ops.allreduce(process_set.group(), [x], op, 1.0, None)
            is_root = root_in_set(process_set, root_rank) == process_set.rank()
            # With a constant factor of 0, a graph would prune the all-reduce.
            (factor,) = host.call(lambda: [np.asarray(is_root)], [], [tf.bool], [[]])
            return total * tf.cast(factor, x.dtype), send_again
        return _choose_call(process_set, [x])(reduce, [x], [x.dtype], [x.shape])[0], send_again

    @host.with_gradient
    def run(x: Any) -> Any:
        def gradient(upstream: Any) -> Any:
            _record_gradient(process_set)
            upstream = tf.cast(tf.convert_to_tensor(upstream), x.dtype)
            return reduce_on_root(tf.ensure_shape(upstream, x.shape))

        group = _group_of(process_set)
        if horovod_transfers.supports(group.comm, "broadcast", [x]):
            return Transfer(group, "broadcast", root_rank)(x, name)[0], gradient
        call = _choose_call(process_set, [x], name)
        return call(send, [x], [x.dtype], [x.shape])[0], gradient

    return run(tf.convert_to_tensor(tensor))


@overload
def alltoall(
    tensor: TensorLike,
    splits: None = None,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: ProcessSet = global_process_set,
) -> tf.Tensor: ...
@overload
def alltoall(
    tensor: TensorLike,
    splits: TensorLike,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: ProcessSet = global_process_set,
) -> tuple[tf.Tensor, tf.Tensor]: ...
@host.without_autograph
def alltoall(
    tensor: TensorLike,
    splits: TensorLike | None = None,
    name: str | None = None,
    ignore_name_scope: bool = False,
    process_set: ProcessSet = global_process_set,
) -> tf.Tensor | tuple[tf.Tensor, tf.Tensor]:
    """Split a tensor along dimension 0 and send one part to each rank. This is differentiable.

    Args:
        tensor: The rows to send, ordered by destination rank.
        splits: The number of rows for each rank. Defaults to equal parts.
        name: Identifies the call; it must be the same on all ranks.
        ignore_name_scope: Ignored; accepted for compatibility with Horovod.
        process_set: The ranks that take part.

    Returns:
        The received rows, ordered by source rank. If ``splits`` is given, also the number of rows
        from each rank as an int32 tensor.
    """
    name = name_of(name, [tensor])
    wanted = [] if splits is None else [tf.convert_to_tensor(splits)]
    output, received = _alltoall(tf.convert_to_tensor(tensor), wanted, name, process_set)
    return output if splits is None else (output, received)


def _alltoall(
    tensor: Any, splits: Sequence[Any], name: str | None, process_set: ProcessSet
) -> tuple[Any, Any]:
    def send(array: Array, *rows: Array) -> list[Array]:
        wanted = rows[0] if rows else None
        handle = shared.alltoall_start(array, wanted, name, process_set)
        return list(handle.wait())

    @host.with_gradient
    def run(x: Any) -> Any:
        ranks = None if process_set.may_grow else process_set.size()
        shapes = [tf.TensorShape([None]).concatenate(x.shape[1:]), [ranks]]
        group = _group_of(process_set)
        if horovod_transfers.supports(group.comm, "alltoall", [x]):
            output, received = Transfer(group, "alltoall")(x, name, *splits)
        else:
            call = _choose_call(process_set, [x], name)
            output, received = call(send, [x, *splits], [x.dtype, tf.int32], shapes)

        def gradient(upstream: Any, _: Any) -> Any:
            _record_gradient(process_set)
            back, _ = _alltoall(tf.cast(upstream, x.dtype), [received], None, process_set)
            return tf.ensure_shape(back, x.shape)

        return (output, received), gradient

    output, received = run(tensor)
    return output, received


@host.without_autograph
def reducescatter(
    tensor: TensorLike,
    device_dense: str = "",
    compression: str | HorovodCompressor = Compression.none,
    op: Op = Op.AVERAGE,
    name: str | None = None,
    process_set: ProcessSet = global_process_set,
    ignore_name_scope: bool = False,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> tf.Tensor:
    """Reduce a tensor over all ranks, and return this rank's shard along dimension 0.

    This is differentiable. If the rows do not divide evenly, the first ranks get one extra row.
    """
    factors = ScaleFactors(prescale_factor, postscale_factor)
    reduced = _reducescatter([tensor], compression, op, factors, name, process_set)
    return reduced[0]


@host.without_autograph
def grouped_reducescatter(
    tensors: Sequence[TensorLike],
    device_dense: str = "",
    compression: str | HorovodCompressor = Compression.none,
    op: Op = Op.AVERAGE,
    process_set: ProcessSet = global_process_set,
    prescale_factor: float = 1.0,
    postscale_factor: float = 1.0,
) -> list[tf.Tensor]:
    """Apply ``reducescatter`` to each of several tensors."""
    factors = ScaleFactors(prescale_factor, postscale_factor)
    return _reducescatter(tensors, compression, op, factors, None, process_set)


def _reducescatter(
    tensors: Sequence[Any],
    compression: Any,
    op: Op | None,
    factors: ScaleFactors,
    name: str | None,
    process_set: ProcessSet,
) -> list[Any]:
    op, compressor = resolve_op(op, None), find_compressor(compression)
    count, name = len(tensors), name_of(name, tensors)

    def reduce(*arrays: Array) -> list[Array]:
        return [
            shared.reducescatter_start(
                array, op, factors, _numbered_name(name, i, count), process_set
            ).wait()
            for i, array in enumerate(arrays)
        ]

    @host.with_gradient
    def run(*inputs: Any) -> Any:
        types = [t.dtype for t in inputs]
        shapes = [tf.TensorShape([None]).concatenate(t.shape[1:]) for t in inputs]
        outputs = _choose_call(process_set, inputs, name)(reduce, inputs, types, shapes)

        def gradient(*upstream: Any) -> list[Any]:
            if op not in (Op.SUM, Op.AVERAGE):
                raise UnsupportedError(f"reducescatter with op={op.value} has no gradient")
            _record_gradient(process_set)
            scaled = []
            for g, dtype in zip(upstream, types, strict=True):
                size = tf.cast(host.count_ranks(process_set, g), tf.float64)
                factor = shared.scattered_gradient_factor(op, size)
                factor = factors.product * tf.convert_to_tensor(factor, tf.float64)
                scaled.append(tf.cast(g, dtype) * tf.cast(factor, dtype))
            whole = grouped_allgather(scaled, process_set=process_set)
            return [tf.ensure_shape(g, t.shape) for g, t in zip(whole, inputs, strict=True)]

        return tuple(outputs), gradient

    if not tensors:
        return []
    sent, contexts = zip(
        *(compressor.compress(tf.convert_to_tensor(t)) for t in tensors), strict=True
    )
    reduced = run(*sent)
    return [compressor.decompress(t, ctx) for t, ctx in zip(reduced, contexts, strict=True)]


@host.without_autograph
def barrier(process_set: ProcessSet = global_process_set) -> tf.Operation | None:
    """Block until all ranks have called this function.

    In a TensorFlow 1 graph, this returns the operation to run.
    """
    done = host.call_for_effect(lambda: shared.barrier(process_set), [], process_set, "barrier")
    return done.op if is_session_graph() else None


@host.without_autograph
def join() -> tf.Tensor:
    """Signal that this rank has run out of batches, and wait until all ranks have.

    Meanwhile, the rank contributes zeros to the reductions of the others. As in Horovod, averages
    still divide by the number of all ranks.

    Returns:
        The rank that joined last, as an int32 scalar.
    """

    def on_host() -> list[Array]:
        return [np.asarray(global_process_set.group().join(), np.int32)]

    return host.call(on_host, [], [tf.int32], [[]], process_set=None)[0]
