"""Patches of Keras internals for ``hvd.fit``, tested on Keras 3.16 and ``tf_keras`` 2.22.

They change nothing outside the training step of a model that has been passed to ``hvd.fit``. Under
``model.fit``, those of the reductions only observe the divisors.
"""

import functools
import sys
from collections.abc import Callable
from typing import Any

from hpc_dl.core.patching import Patch, patch
from hpc_dl.keras.backend import NAME
from hpc_dl.keras.fitting import losses
from hpc_dl.keras.fitting.marks import unmark

_FEATURE = "hvd.fit"


def install(package: str) -> None:
    """Install the patches that a model of ``keras`` or ``tf_keras`` needs.

    Raises:
        UnsupportedError: A patch does not fit this version.
    """
    patches: list[Patch] = [_build_from_share, _build_from_share_in_keras2]
    if NAME != "jax":  # There, the step sees the whole batch.
        patches += [_call_losses, _weigh_means, _sum_added_losses, _sum_added_losses_in_keras2]
        patches += [_call_compiled_losses]
        patches += [_reduce_losses, _reduce_losses_in_keras2, _cover_sparse_focal_loss]
    for each in patches:
        each.install()
        each.require(package)


def observe_divisors() -> None:
    """Install the patches that ``hpc_dl.keras.loss_divisors`` needs, as far as they fit."""
    for each in (_reduce_losses, _reduce_losses_in_keras2, _cover_sparse_focal_loss):
        each.install()


def _unconverted(function: Callable[..., Any]) -> Callable[..., Any]:
    """Keep AutoGraph from rewriting a function, but not the script's code that it calls.

    ``do_not_convert`` would also keep Keras 2 from converting a custom loss or metric.
    """
    vars(function)["autograph_info__"] = None
    return function


@patch(
    "keras.src.trainers.data_adapters.data_adapter_utils",
    replaces=["unpack_x_y_sample_weight"],
    feature=_FEATURE,
    required=True,
    only_if=lambda: NAME != "tensorflow",
)
def _build_from_share(module: Any) -> None:
    """Let Keras build a model from a marked batch. On TensorFlow, the first step builds it."""
    original = module.unpack_x_y_sample_weight

    @functools.wraps(original)
    def unpack(data: Any) -> Any:
        return original(unmark(data))

    module.unpack_x_y_sample_weight = unpack


class _Unmarking:
    """A view of a Keras 2 model that can be called with a marked batch."""

    def __init__(self, model: Any, unpack: Callable[[Any], Any]):
        self._model = model
        self._unpack = unpack

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)

    def __call__(self, x: Any, **options: Any) -> Any:
        share = unmark(x)
        return self._model(x if share is x else self._unpack(share)[0], **options)


@patch(
    "tf_keras.src.engine.data_adapter",
    replaces=["GeneratorDataAdapter.__init__"],
    feature=_FEATURE,
    required=True,
)
def _build_from_share_in_keras2(module: Any) -> None:
    original = module.GeneratorDataAdapter.__init__

    @functools.wraps(original)
    def initialize(adapter: Any, *args: Any, model: Any = None, **kwargs: Any) -> None:
        view = None if model is None else _Unmarking(model, module.unpack_x_y_sample_weight)
        original(adapter, *args, model=view, **kwargs)

    module.GeneratorDataAdapter.__init__ = initialize


@patch("keras", "tf_keras", replaces=["losses.Loss.__call__"], feature=_FEATURE, required=True)
def _call_losses(package: Any) -> None:
    _replace_call(package.losses.Loss)


def _replace_call(kind: Any) -> None:
    original = kind.__call__

    @_unconverted
    @functools.wraps(original)
    def call(loss: Any, y_true: Any, y_pred: Any, sample_weight: Any = None) -> Any:
        return losses.call_loss(original, loss, y_true, y_pred, sample_weight)

    kind.__call__ = call


def _has_call_of_compiled_loss() -> bool:
    return hasattr(sys.modules["keras.src.trainers.compile_utils"].CompileLoss, "_call_loss")


@patch(
    "keras.src.trainers.compile_utils",
    replaces=["CompileLoss._call_loss"],
    feature=_FEATURE,
    required=True,
    only_if=_has_call_of_compiled_loss,
)
def _call_compiled_losses(module: Any) -> None:
    original = module.CompileLoss._call_loss

    @_unconverted
    @functools.wraps(original)
    def call(container: Any, loss: Any, *args: Any, **kwargs: Any) -> Any:
        loss = functools.partial(losses.call_compiled_loss, loss)
        return original(container, loss, *args, **kwargs)

    module.CompileLoss._call_loss = call


def _has_sparse_focal_call() -> bool:
    kind = getattr(sys.modules["keras"].losses, "SparseCategoricalFocalCrossentropy", None)
    return kind is not None and "__call__" in vars(kind)


@patch(
    "keras.src.losses.losses",
    replaces=["SparseCategoricalFocalCrossentropy.__call__", "reduce_weighted_values"],
    feature=_FEATURE,
    required=True,
    only_if=_has_sparse_focal_call,
)
def _cover_sparse_focal_loss(module: Any) -> None:
    """Apply both patches of ``Loss.__call__`` to the one loss that has a copy of that method."""
    _replace_call(module.SparseCategoricalFocalCrossentropy)
    original = module.reduce_weighted_values
    module.reduce_weighted_values = functools.partial(losses.reduce_loss, original)


@patch("keras", replaces=["Model._aggregate_additional_loss"], feature=_FEATURE, required=True)
def _sum_added_losses(package: Any) -> None:
    original = package.Model._aggregate_additional_loss

    @_unconverted
    @functools.wraps(original)
    def aggregate(model: Any, loss: Any) -> Any:
        return losses.sum_added_loss(original, model, loss)

    package.Model._aggregate_additional_loss = aggregate


@patch(
    "tf_keras.src.engine.compile_utils",
    replaces=["LossesContainer.__call__"],
    feature=_FEATURE,
    required=True,
)
def _sum_added_losses_in_keras2(module: Any) -> None:
    original = module.LossesContainer.__call__

    @_unconverted
    @functools.wraps(original)
    def call(
        container: Any,
        y_true: Any,
        y_pred: Any,
        sample_weight: Any = None,
        regularization_losses: Any = None,
    ) -> Any:
        terms = losses.weigh_added_losses_in_keras2(regularization_losses)
        return original(container, y_true, y_pred, sample_weight, terms)

    module.LossesContainer.__call__ = call


@patch(
    "keras.src.losses.loss",
    replaces=["reduce_weighted_values"],
    reads=["apply_mask"],
    feature=_FEATURE,
    required=True,
)
def _reduce_losses(module: Any) -> None:
    original = module.reduce_weighted_values
    module.reduce_weighted_values = functools.partial(losses.reduce_loss, original)


@patch(
    "tf_keras.src.utils.losses_utils",
    replaces=["apply_valid_mask"],
    feature=_FEATURE,
    required=True,
)
def _reduce_losses_in_keras2(module: Any) -> None:
    original = module.apply_valid_mask
    module.apply_valid_mask = functools.partial(losses.weigh_loss_in_keras2, original)


@patch("keras", "tf_keras", replaces=["metrics.Mean.update_state"], feature=_FEATURE, required=True)
def _weigh_means(package: Any) -> None:
    original = package.metrics.Mean.update_state

    @_unconverted
    @functools.wraps(original)
    def update_state(metric: Any, values: Any, sample_weight: Any = None) -> Any:
        return original(metric, values, losses.weight_of_mean(values, sample_weight))

    package.metrics.Mean.update_state = update_state


def weigh_existing_mean(metric: Any) -> None:
    """Apply `_weigh_means` to a Keras 2 metric, which has bound the method when it was created."""
    bound = metric.update_state

    @_unconverted
    def update_state(values: Any, sample_weight: Any = None) -> Any:
        return bound(values, losses.weight_of_mean(values, sample_weight))

    metric.update_state = update_state
