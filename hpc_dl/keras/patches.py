"""Process-wide patches of Keras internals, tested on Keras 3.16.

They leave models without a distributed optimizer or a synchronized layer unchanged, except for
`reduce_evaluation_once` and the two patches for ``--as-horovod``.
"""

import functools
import inspect
import sys
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any

import keras

from hpc_dl.checkpoint.parts.base import is_model_parallel
from hpc_dl.cluster.launcher_env import runs_as_horovod
from hpc_dl.core.patching import patch
from hpc_dl.errors import UnsupportedError
from hpc_dl.keras import backend
from hpc_dl.world import is_initialized, rank

#: Takes a layer, its inputs, the axes to reduce and a mask, and returns the mean, the variance and
#: the number of values.
Moments = Callable[[Any, Any, Sequence[int], Any], tuple[Any, Any, Any]]

#: Keras calls one of these whenever a model starts to train, evaluate or predict.
_MAKE_FUNCTIONS = [f"Model.make_{mode}_function" for mode in ("train", "test", "predict")]
#: The attribute in which a data adapter keeps what `shuffle_by_rank` has added to its epoch.
_SHUFFLE_OFFSET = "_hpc_dl_shuffle_offset"
_model_hooks: list[Callable[[Any, bool], None]] = []


def _has_own_ddp() -> bool:
    """Return whether Keras uses the script's process group, even if it has renamed the method."""
    is_recent = tuple(map(int, keras.__version__.split(".")[:2])) >= (3, 16)
    return backend.NAME == "torch" and (is_recent or hasattr(keras.Model, "_initialize_ddp"))


def _local_metrics_getter() -> Any:
    """Return ``get_metrics_result`` of the base trainer, which does not sum over the ranks."""
    name = "get_metrics_result"
    return next(vars(cls)[name] for cls in reversed(keras.Model.__mro__) if name in vars(cls))


@patch(
    "keras",
    replaces=["Model._initialize_ddp", "Model.get_metrics_result"],
    feature="DistributedOptimizer beside a torch.distributed process group",
    required=True,
    only_if=_has_own_ddp,
)
def leave_reduction_to_optimizers(package: Any) -> None:
    """Stop Keras from reducing the gradients and metrics of models with a distributed optimizer.

    If a script has created a ``torch.distributed`` process group, recent versions of Keras wrap
    every model in ``DistributedDataParallel`` and sum its metrics over the ranks.
    """
    trainer, get_local_result = package.Model, _local_metrics_getter()
    initialize_ddp = trainer._initialize_ddp
    get_metrics_result = trainer.get_metrics_result

    @functools.wraps(initialize_ddp)
    def initialize_unless_distributed(model: Any) -> None:
        if _has_distributed_optimizer(model):
            # An earlier, plain optimizer may have left a wrapper behind.
            object.__setattr__(model, "ddp_model", None)
        else:
            initialize_ddp(model)

    @functools.wraps(get_metrics_result)
    def get_own_metrics_result(model: Any) -> Any:
        if _has_distributed_optimizer(model):
            return get_local_result(model)
        return get_metrics_result(model)

    trainer._initialize_ddp = initialize_unless_distributed
    trainer.get_metrics_result = get_own_metrics_result


def check_single_reduction(model: Any, is_training: bool) -> None:
    """Reject a model whose gradients both Keras and its optimizer would reduce."""
    if is_training and backend.NAME == "torch" and _has_distributed_optimizer(model):
        dist = sys.modules["torch"].distributed
        if dist.is_available() and dist.is_initialized():
            leave_reduction_to_optimizers.require()


@patch(
    "keras",
    replaces=["Model.evaluate", "Model.get_metrics_result", "Model._get_metrics_result_or_logs"],
    feature="evaluation on uneven data beside a torch.distributed process group",
    only_if=_has_own_ddp,
)
def reduce_evaluation_once(package: Any) -> None:
    """Let ranks evaluate different numbers of batches, where Keras itself sums the metrics.

    With a ``torch.distributed`` process group, it does so after each batch, and again at the end.
    """
    trainer, get_local_result = package.Model, _local_metrics_getter()
    evaluate = trainer.evaluate
    get_metrics_result = trainer.get_metrics_result
    get_final_result = trainer._get_metrics_result_or_logs
    in_batches: set[int] = set()

    @functools.wraps(evaluate)
    def evaluate_locally(model: Any, *args: Any, **kwargs: Any) -> Any:
        if keras.distribution.distribution() is None:
            in_batches.add(id(model))
        try:
            return evaluate(model, *args, **kwargs)
        finally:
            in_batches.discard(id(model))

    @functools.wraps(get_metrics_result)
    def get_result_of_batch(model: Any) -> Any:
        if id(model) in in_batches:
            return get_local_result(model)
        return get_metrics_result(model)

    @functools.wraps(get_final_result)
    def get_result_of_all(model: Any, logs: Any) -> Any:
        in_batches.discard(id(model))
        return get_final_result(model, logs)

    trainer.evaluate = evaluate_locally
    trainer.get_metrics_result = get_result_of_batch
    trainer._get_metrics_result_or_logs = get_result_of_all


@patch(
    "keras",
    replaces=["Model.train_step"],
    feature="the overlap of communication with the backward pass",
    only_if=lambda: backend.NAME == "torch",
)
def overlap_with_backward(package: Any) -> None:
    """Patch ``train_step`` on the torch backend to reduce gradients during the backward pass."""
    train_step = package.Model.train_step

    @functools.wraps(train_step)
    def watched_step(model: Any, data: Any) -> Any:
        is_compiled = model.jit_compile and not model.run_eagerly  # Compiled steps run no hooks.
        if is_compiled or not _is_distributed(model.optimizer):
            return train_step(model, data)
        with model.optimizer.distribution.watching(model.trainable_weights):
            return train_step(model, data)

    package.Model.train_step = watched_step


def _is_distributed(optimizer: Any) -> bool:
    # No isinstance check: the module that defines the class depends on this one.
    return hasattr(getattr(optimizer, "distribution", None), "watching")


def _has_distributed_optimizer(model: Any) -> bool:
    optimizer = getattr(model, "optimizer", None)
    inner = getattr(optimizer, "inner_optimizer", None)
    return _is_distributed(optimizer) or _is_distributed(inner)


def call_before_running_models(hook: Callable[[Any, bool], None]) -> None:
    """Call ``hook(model, is_training)`` before any model trains, evaluates or predicts."""
    _call_model_hooks.install()
    _call_model_hooks.require()
    if hook not in _model_hooks:
        _model_hooks.insert(0, hook)


@patch("keras", replaces=_MAKE_FUNCTIONS, feature="DistributedOptimizer", required=True)
def _call_model_hooks(package: Any) -> None:
    def with_hook(make_function: Callable[..., Any], is_training: bool) -> Callable[..., Any]:
        @functools.wraps(make_function)
        def call_hook_first(model: Any, *args: Any, **kwargs: Any) -> Any:
            for hook in _model_hooks:
                hook(model, is_training)
            return make_function(model, *args, **kwargs)

        return call_hook_first

    for mode in ("train", "test", "predict"):
        name = f"make_{mode}_function"
        setattr(package.Model, name, with_hook(getattr(package.Model, name), mode == "train"))


@patch(
    "keras",
    "tf_keras",
    replaces=_MAKE_FUNCTIONS,
    reads=[
        "tensorflow.python.autograph.impl.api:convert",
        "tensorflow.python.framework.auto_control_deps_utils:get_read_write_resource_inputs",
        "tensorflow.python.framework.kernels:get_all_registered_kernels",
    ],
    feature="XLA for distributed models",
    only_if=lambda: backend.NAME == "tensorflow",
)
def compile_steps_with(package: Any, make_step: Callable[[Any, str], Any]) -> None:
    """Let ``make_step(model, name)`` compile the steps of models on TensorFlow, in place of Keras.

    If it returns None, Keras compiles the step as usual.
    """

    def with_own_step(make_function: Callable[..., Any], name: str) -> Callable[..., Any]:
        @functools.wraps(make_function)
        def make_with_own_step(model: Any, *args: Any, **kwargs: Any) -> Any:
            step = make_step(model, name)
            seen = model if step is None else _WithoutXla(model, name, step)
            return make_function(seen, *args, **kwargs)

        return make_with_own_step

    for mode in ("train", "test", "predict"):
        name = f"make_{mode}_function"
        setattr(package.Model, name, with_own_step(getattr(package.Model, name), f"{mode}_step"))


class _WithoutXla:
    """A view of a model with another step, and with ``jit_compile=False``.

    The model itself keeps the option, which is saved with it. Keras 2 reads it during tracing.
    """

    jit_compile = _jit_compile = False

    def __init__(self, model: Any, name: str, step: Any):
        vars(self).update({"_model": model, name: step})

    def _make_function(self, step: Any) -> Any:
        return type(self._model)._make_function(self, step)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._model, name, value)


@patch(
    "keras",
    replaces=[
        "keras.src.saving.saving_lib:save_model",
        "keras.src.saving.saving_lib:save_weights_only",
        "keras.src.legacy.saving.legacy_h5_format:save_model_to_hdf5",
    ],
    feature="DistributedOptimizer(shard=...)",
    required=True,
)
def check_before_saving(_: Any) -> None:
    """Patch the functions that write Keras files to call ``optimizer.check_saving`` first.

    They open the file, which truncates an existing one, before a sharded optimizer could raise an
    error.
    """
    from keras.src.legacy.saving import legacy_h5_format
    from keras.src.saving import saving_lib

    for module, name in (
        (saving_lib, "save_model"),
        (saving_lib, "save_weights_only"),
        (legacy_h5_format, "save_model_to_hdf5"),
    ):
        setattr(module, name, _with_saving_check(getattr(module, name)))


def _with_saving_check(write: Callable[..., Any]) -> Callable[..., Any]:
    signature = inspect.signature(write)
    # The legacy HDF5 format stores the variables of `model.optimizer` as they are on this rank.
    is_legacy = "include_optimizer" in signature.parameters

    @functools.wraps(write)
    def check_and_write(*args: Any, **kwargs: Any) -> Any:
        given = signature.bind(*args, **kwargs).arguments
        model, skipped = given["model"], given.get("objects_to_skip") or ()
        saved = [getattr(model, "optimizer", None)] if is_legacy else list(vars(model).values())
        for value in saved if given.get("include_optimizer", True) else ():
            check = getattr(value, "check_saving", None)
            if check is not None and not any(value is other for other in skipped):
                check(as_it_is=is_legacy)
        return write(*args, **kwargs)

    return check_and_write


def check_caller(optimizer: Any) -> None:
    """Reject a distributed optimizer inside a ``LossScaleOptimizer``.

    The outer optimizer would look for overflow only in this rank's gradients, so the ranks would
    disagree on whether to call the inner one.

    Raises:
        UnsupportedError: The optimizers are wrapped in the wrong order.
    """
    frame: FrameType | None = sys._getframe(2)  # the caller of the optimizer's `apply`
    while frame is not None:
        caller = frame.f_locals.get("self")
        if (
            isinstance(caller, keras.optimizers.LossScaleOptimizer)
            and caller.inner_optimizer is optimizer
        ):
            raise UnsupportedError(
                "this DistributedOptimizer is inside a LossScaleOptimizer, which would skip "
                "steps based on each rank's own gradients. Wrap them in the opposite order: "
                "DistributedOptimizer(keras.optimizers.LossScaleOptimizer(optimizer)); "
                "model.fit() does this for you"
            )
        frame = frame.f_back


@patch(
    "keras",
    replaces=["layers.BatchNormalization._moments"],
    feature="synchronized batch normalization",
    required=True,
)
def synchronize_batch_norm(
    package: Any, is_synchronized: Callable[[Any], bool], over_ranks: Moments
) -> None:
    """Make the ``BatchNormalization`` layers that ask for it use the statistics of all ranks."""
    original = package.layers.BatchNormalization._moments

    @backend.without_autograph
    def moments(layer: Any, inputs: Any, mask: Any) -> Any:
        by_keras = layer.synchronized and keras.distribution.distribution() is not None
        if by_keras and backend.NAME != "jax":
            return original(layer, inputs, mask)
        axes = list(layer._reduction_axes)
        if is_synchronized(layer):
            found = over_ranks(layer, inputs, axes, mask)[:2]
            return tuple(keras.ops.squeeze(x, axes) for x in found)
        if layer.synchronized and backend.NAME != "tensorflow" and mask is None:
            return keras.ops.moments(inputs, axes)  # Keras would refuse it.
        return original(layer, inputs, mask)

    package.layers.BatchNormalization._moments = moments


@patch(
    "keras",
    replaces=["layers.BatchNormalization.__init__"],
    feature="the option synchronized=True",
    only_if=lambda: backend.NAME != "tensorflow",
)
def accept_synchronized(package: Any) -> None:
    """Accept ``BatchNormalization(synchronized=True)``, which Keras refuses on torch and JAX."""
    initialize = package.layers.BatchNormalization.__init__

    @functools.wraps(initialize)
    def accept_option(self: Any, *args: Any, synchronized: bool = False, **kwargs: Any) -> None:
        initialize(self, *args, **kwargs)
        self.synchronized = synchronized

    # Keras reads the arguments with `getfullargspec`, which ignores `__wrapped__`.
    accept_option.__signature__ = inspect.signature(initialize)  # type: ignore[attr-defined]
    package.layers.BatchNormalization.__init__ = accept_option


@patch(
    "tf_keras",
    replaces=[
        "layers.BatchNormalization.__base__._calculate_mean_and_var",
        "layers.BatchNormalization.__base__._fused_batch_norm",
    ],
    reads=["layers.BatchNormalization.__base__._assign_moving_average"],
    feature="synchronized batch normalization",
    required=True,
)
def synchronize_keras2_batch_norm(
    package: Any, is_synchronized: Callable[[Any], bool], over_ranks: Moments
) -> None:
    """Apply the patch of `synchronize_batch_norm` to the module ``tf_keras``."""
    base = package.layers.BatchNormalization.__base__  # It also serves the experimental layer.
    original = base._calculate_mean_and_var

    @backend.without_autograph
    def moments(layer: Any, inputs: Any, axes: Any, keep_dims: bool, mask: Any = None) -> Any:
        if not is_synchronized(layer):
            return original(layer, inputs, axes, keep_dims, mask=mask)
        found = over_ranks(layer, inputs, axes, mask)[:2]
        return found if keep_dims else tuple(keras.ops.squeeze(x, list(axes)) for x in found)

    fused = base._fused_batch_norm

    @backend.without_autograph
    def unfused(layer: Any, inputs: Any, mask: Any, training: Any) -> Any:
        import tensorflow as tf

        if not is_synchronized(layer):
            return fused(layer, inputs, mask, training)

        def normalize() -> Any:
            x = tf.cast(inputs, layer._param_dtype)
            axes = [axis for axis in range(x.shape.rank) if axis not in layer.axis]
            # The fused kernel ignores masks, and keeps an unbiased moving variance.
            mean, variance, count = over_ranks(layer, x, axes, None)
            unbiased = variance * count / tf.maximum(count - 1, 1)
            for moving, value in ((layer.moving_mean, mean), (layer.moving_variance, unbiased)):
                layer._assign_moving_average(moving, tf.reshape(value, [-1]), layer.momentum, None)
            beta, gamma = (
                None if v is None else tf.reshape(v, tf.shape(mean))
                for v in (layer.beta, layer.gamma)
            )
            outputs = tf.nn.batch_normalization(x, mean, variance, beta, gamma, layer.epsilon)
            return tf.cast(outputs, inputs.dtype)

        infer = functools.partial(fused, layer, inputs, mask, False)
        return tf.__internal__.smart_cond.smart_cond(training, normalize, infer)

    base._calculate_mean_and_var = moments
    base._fused_batch_norm = unfused


_BATCH_NORMS = {"keras": synchronize_batch_norm, "tf_keras": synchronize_keras2_batch_norm}


@patch(
    *_BATCH_NORMS,
    replaces=["layers.BatchNormalization.call"],
    feature="synchronized batch normalization",
    only_if=lambda: any(each.problems.get(name) for name, each in _BATCH_NORMS.items()),
)
def refuse_unsynchronized(package: Any, is_synchronized: Callable[[Any], bool]) -> None:
    """If a patch above does not fit, keep its layers from using the statistics of one rank."""
    owner = next(cls for cls in package.layers.BatchNormalization.__mro__ if "call" in vars(cls))
    original = owner.call

    @functools.wraps(original)
    def call(layer: Any, *args: Any, **kwargs: Any) -> Any:
        if is_synchronized(layer):
            _BATCH_NORMS[package.__name__].require()
        return original(layer, *args, **kwargs)

    call.__signature__ = inspect.signature(original)  # type: ignore[attr-defined]
    owner.call = call


@patch(
    "keras",
    replaces=["Model.compile"],
    feature="the argument experimental_run_tf_function of Horovod scripts",
    only_if=runs_as_horovod,
)
def accept_removed_argument(package: Any) -> None:
    """Accept ``experimental_run_tf_function``, as in Horovod's guide. Keras 2 ignores it too."""
    original = package.Model.compile

    @functools.wraps(original)
    def compile_model(*args: Any, **kwargs: Any) -> Any:
        kwargs.pop("experimental_run_tf_function", None)
        return original(*args, **kwargs)

    # Keras loads a model without its optimizer if its `compile` is not that of the base class.
    for kind in package.Model.__mro__:
        if kind is package.Model or vars(kind).get("compile") is original:
            kind.compile = compile_model


@patch(
    "keras.src.trainers.data_adapters",
    replaces=["get_data_adapter"],
    feature="a shuffle of its own for each rank of a Horovod script",
    only_if=runs_as_horovod,
)
def shuffle_by_rank(module: Any) -> None:
    """Give each rank its own order, as in Keras 2. Keras 3.16 seeds it with only a count of epochs.

    Horovod scripts rely on that if they give all data to each rank, and divide the steps.
    """
    original = module.get_data_adapter

    @functools.wraps(original)
    def get_data_adapter(*args: Any, **kwargs: Any) -> Any:
        adapter = original(*args, **kwargs)
        # The ranks of a distribution divide one order, or train on the same batches.
        is_common = getattr(adapter, "_num_data_shards", 1) > 1 or is_model_parallel()
        if is_initialized() and getattr(adapter, "_epoch", None) == 0 and not is_common:
            adapter._epoch = (rank() << 16) % 2**31  # TensorFlow's seeds have 32 bits.
            setattr(adapter, _SHUFFLE_OFFSET, adapter._epoch)
        return adapter

    module.get_data_adapter = get_data_adapter


def is_shuffled_by_rank(source: Any) -> bool:
    """Return whether `shuffle_by_rank` has changed the ``EpochIterator`` of a fit."""
    return hasattr(getattr(source, "data_adapter", None), _SHUFFLE_OFFSET)


def keep_common_order(source: Any) -> None:
    """Undo `shuffle_by_rank` before the first epoch, for a fit that has begun without it."""
    if not is_shuffled_by_rank(source):
        return
    adapter = source.data_adapter
    epoch = adapter._epoch - vars(adapter).pop(_SHUFFLE_OFFSET)
    if backend.NAME == "tensorflow":  # The pipeline of arrays has the count as a constant.
        adapter._epoch = 0
        distribute = source._distribute_strategy.experimental_distribute_dataset
        source._distributed_dataset = distribute(adapter.get_tf_dataset())
    adapter._epoch = epoch
