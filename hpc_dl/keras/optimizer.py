"""``DistributedOptimizer`` for Keras 3, and ``load_model``, which applies it."""

import warnings
from collections.abc import Mapping, Sequence
from typing import Any

import keras

from hpc_dl.comm import Op
from hpc_dl.compress import compatibility
from hpc_dl.errors import OptionError
from hpc_dl.keras.accumulation import BackwardPasses
from hpc_dl.keras.backend import adapter, parse_compression
from hpc_dl.keras.distribution import Distribution, is_distributed
from hpc_dl.keras.onebit import SharedMomentum
from hpc_dl.keras.patches import leave_reduction_to_optimizers, overlap_with_backward
from hpc_dl.keras.zero import shard_optimizer
from hpc_dl.strategies import Travels, make
from hpc_dl.strategies.allreduce import AllReduce
from hpc_dl.strategies.session import check_allreduce_options
from hpc_dl.sync.options import check_shared_momentum, compatible_compression, gradient_options
from hpc_dl.sync.parameters import LocalVariables, local_weights
from hpc_dl.world import ProcessSet, global_process_set


def DistributedOptimizer(  # noqa: N802  (Horovod's name)
    optimizer: Any,
    name: str | None = None,
    device_dense: str = "",
    device_sparse: str = "",
    compression: Any = adapter.Compression.none,
    sparse_as_dense: bool = False,
    gradient_predivide_factor: float = 1.0,
    op: Op = Op.AVERAGE,
    backward_passes_per_step: int = 1,
    average_aggregated_gradients: bool = False,
    num_groups: int = 0,
    groups: Any = None,
    process_set: ProcessSet = global_process_set,
    scale_local_gradients: bool = True,
    guard: bool = True,
    strategy: Any = None,
    shard: str | None = None,
) -> Any:
    """Make a Keras optimizer apply gradients that are reduced over all ranks.

    Clipping, weight decay, loss scaling, moving averages and Keras' own gradient accumulation
    operate on the reduced gradients, as they would on one rank with the whole batch.

    Args:
        optimizer: A Keras 3 optimizer. It is modified in place and keeps its state.
        name: The name of the optimizer in error messages.
        device_dense: Ignored; accepted for compatibility with Horovod.
        device_sparse: Ignored; accepted for compatibility with Horovod.
        compression: The gradient compression: a spec such as ``"fp16"`` or ``"topk:ratio=0.01"``
            (see ``hpc-dl compress list``), a mapping, an object from ``hpc_dl.compress``, a list of
            ``(pattern, compression)`` rules, or a Horovod-style class with ``compress`` and
            ``decompress``.
        sparse_as_dense: Convert sparse gradients to dense ones instead of gathering their rows.
        gradient_predivide_factor: With ``Average``, divide by this factor before the sum and by the
            remaining factor after it.
        op: ``Average``, ``Sum``, ``Min``, ``Max`` or ``Product``.
        backward_passes_per_step: The number of calls whose gradients are accumulated before they
            are reduced and applied.
        average_aggregated_gradients: Average the accumulated gradients instead of summing them.
        num_groups: Deprecated alias of ``groups``.
        groups: The number of groups, or lists of variables that are reduced together.
        process_set: The ranks to reduce over.
        scale_local_gradients: Divide the gradients of local variables (see
            ``optimizer.register_local_var``) by the number of ranks.
        guard: Check that all ranks have the same variables, in the first steps and periodically
            afterwards.
        strategy: The synchronization strategy: a spec such as ``"local_sgd:every=8"``, a mapping,
            or an object from ``hpc_dl.strategies``. By default gradients are all-reduced.
            ``BroadcastGlobalVariablesCallback`` calls ``optimizer.finish()`` after each epoch; a
            custom loop must call it on every rank before other collectives.
        shard: ``"optimizer"`` shards the optimizer state across the ranks (ZeRO-1). ``"gradients"``
            also shards the gradients (ZeRO-2).

    Returns:
        The same optimizer.

    Raises:
        OptionError: The optimizer is not a Keras 3 optimizer or is already distributed, or an
            option is invalid.
        UnsupportedError: The state of this optimizer cannot be sharded.

    >>> import keras, hpc_dl.keras as hvd
    >>> hvd.init()
    >>> optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.1))
    >>> type(optimizer) is type(keras.optimizers.SGD(0.1))
    True
    >>> hvd.shutdown()
    """
    _check_optimizer(optimizer)
    if backward_passes_per_step < 1:
        raise OptionError(f"backward_passes_per_step={backward_passes_per_step}; give 1 or more")
    if num_groups:
        warnings.warn("num_groups is now called groups", DeprecationWarning, stacklevel=2)
        groups = num_groups if groups is None else groups
    options = gradient_options(
        op,
        parse_compression(compression),
        gradient_predivide_factor,
        sparse_as_dense,
        groups,
        process_set,
        guard,
    )
    if options.op is Op.ADASUM:
        raise OptionError(
            "op=Adasum is not available for Keras optimizers (nor is it in Horovod); valid: "
            "average, sum, min, max, product. DistributedGradientTape takes it"
        )
    if isinstance(optimizer, SharedMomentum):
        check_shared_momentum(
            type(optimizer).__name__, options.compression, options.op, gradient_predivide_factor
        )
        options = options._replace(compression=optimizer.policy())
    chosen = make(strategy)
    if chosen != AllReduce():
        check_allreduce_options(chosen, options)
    if chosen.travels is Travels.GRADIENT:
        compression = compatible_compression(_describe(optimizer), options.compression)
        options = options._replace(compression=compression)
    process_set.included()  # raises an error at once if init() is missing
    passes = BackwardPasses(backward_passes_per_step, average_aggregated_gradients)
    local = LocalVariables(process_set, scale_local_gradients)
    label = name or f"Distributed{type(optimizer).__name__}"
    leave_reduction_to_optimizers()
    overlap_with_backward()
    sharded = None
    if shard is not None:
        if chosen != AllReduce():
            raise OptionError(
                f"shard={shard!r} does not go with strategy {chosen.name!r}, for which each rank "
                "needs the whole optimizer; leave one of them out"
            )
        sharded = shard_optimizer(optimizer, options, local, shard, label)
    Distribution(optimizer, options, passes, local, label, chosen, sharded)
    return optimizer


def PartialDistributedOptimizer(  # noqa: N802  (Horovod's name)
    optimizer: Any, *args: Any, local_layers: Any = None, **options: Any
) -> Any:
    """Create a ``DistributedOptimizer`` that does not reduce the gradients of some layers.

    Args:
        optimizer: A Keras 3 optimizer.
        *args: Passed to ``DistributedOptimizer``.
        local_layers: One or more built Keras layers that each rank trains independently.
        **options: Passed to ``DistributedOptimizer``.

    Raises:
        OptionError: An entry of ``local_layers`` is not a layer or has not been built.
    """
    layers = [] if local_layers is None else local_layers
    layers = list(layers) if isinstance(layers, list | tuple | set) else [layers]
    weights = [weight for layer in layers for weight in local_weights(layer)]
    wrapped = DistributedOptimizer(optimizer, *args, **options)
    for weight in weights:
        wrapped.register_local_var(weight)
    return wrapped


def load_model(
    filepath: Any,
    custom_optimizers: Sequence[type] | None = None,
    custom_objects: Mapping[str, Any] | None = None,
    compression: Any = adapter.Compression.none,
    legacy_opts: bool = False,
    strategy: Any = None,
    shard: str | None = None,
) -> Any:
    """Load a saved Keras model and distribute its optimizer, keeping the optimizer's state.

    Args:
        filepath: A ``.keras`` or ``.h5`` file, which may have been saved by plain Keras.
        custom_optimizers: Custom optimizer classes.
        custom_objects: Other custom classes and functions, by name.
        compression: See ``DistributedOptimizer``.
        legacy_opts: Ignored; Keras 3 has no legacy optimizers.
        strategy: See ``DistributedOptimizer``.
        shard: See ``DistributedOptimizer``.
    """
    known = {kind.__name__: kind for kind in custom_optimizers or ()}
    model = keras.models.load_model(filepath, custom_objects={**known, **(custom_objects or {})})
    if getattr(model, "optimizer", None) is not None:
        options = {"compression": compression, "strategy": strategy, "shard": shard}
        DistributedOptimizer(model.optimizer, **options)
    return model


def _describe(optimizer: Any) -> compatibility.OptimizerTraits:
    """Return the properties of an optimizer that a compression must be compatible with."""
    inner = getattr(optimizer, "inner_optimizer", optimizer)
    kinds = type(inner).__mro__
    shares = isinstance(inner, SharedMomentum)
    return compatibility.OptimizerTraits(
        type(inner).__name__,
        compatibility.family_of(kind.__name__ for kind in kinds),
        float(getattr(inner, "momentum", 0) or 0),
        inner.beta_1 if shares else 0.0,
    )


def _check_optimizer(optimizer: Any) -> None:
    if not isinstance(optimizer, keras.optimizers.Optimizer):
        raise OptionError(
            f"got {type(optimizer).__module__}.{type(optimizer).__name__}; give a Keras 3 "
            "optimizer such as keras.optimizers.SGD(0.1). Optimizers of TensorFlow 1 and of "
            "tf_keras (Keras 2) are not served: use DistributedGradientTape with them"
        )
    if is_distributed(optimizer):
        raise OptionError("this optimizer is distributed already; wrap it once")
    inner = getattr(optimizer, "inner_optimizer", None)
    if is_distributed(inner):
        raise OptionError(
            "the optimizer inside this one is distributed already; wrap only the outer one: "
            "DistributedOptimizer(keras.optimizers.LossScaleOptimizer(optimizer))"
        )
