"""Patches of Keras internals for the callbacks, tested on Keras 3.16 and ``tf_keras`` 2.22.

Most are installed at import, because ``model.fit(..., callbacks=[Callback()])`` looks up the method
before it creates the callback. Calls without our callbacks and optimizers are unchanged.
"""

import functools
import inspect
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from hpc_dl.core.patching import patch
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.keras.backend import without_autograph
from hpc_dl.keras.fitting.seeds import add_seed_callback
from hpc_dl.training.keras_api import inner_optimizer, is_keras2, optimized_variables
from hpc_dl.world import is_initialized, size

#: Takes an optimizer and the variables that it is about to update. It returns True if it has
#: distributed the optimizer, whose call must then begin again.
OptimizerObserver = Callable[[Any, Sequence[Any]], bool]


class _Calls(threading.local):
    callback_list: Any = None
    """The ``CallbackList`` whose ``set_model`` is running."""
    sources: list[Any] | None = None
    """Receives the objects that iterate over data, while a resumable ``fit`` is starting."""
    observe_optimizer: OptimizerObserver | None = None


_calls = _Calls()
_RESUMING = "CheckpointCallback(directory)"
_FINDING_OPTIMIZERS = "the distribution of optimizers outside the model in hvd.fit"


def take_data_source() -> Any:
    """Return the object from which the resumable ``fit`` that is starting takes its batches."""
    sources, _calls.sources = _calls.sources, None
    return sources[-1] if sources else None


def calling_callback_list() -> Any:
    """Return the ``CallbackList`` whose ``set_model`` is running, or None."""
    _expose_callback_list.require()
    return _calls.callback_list


@patch(
    "keras",
    "tf_keras",
    replaces=["callbacks.CallbackList.set_model"],
    feature="its callbacks",
    required=True,
)
def _expose_callback_list(keras: Any) -> None:
    """Let callbacks find their list, to which Keras gives them no reference."""
    original = keras.callbacks.CallbackList.set_model

    @functools.wraps(original)
    def set_model(callbacks: Any, model: Any) -> None:
        _check_swapping(callbacks.callbacks, model)
        outer, _calls.callback_list = _calls.callback_list, callbacks
        try:
            original(callbacks, model)
        finally:
            _calls.callback_list = outer
        add_seed_callback(callbacks.callbacks, model)

    keras.callbacks.CallbackList.set_model = set_model


def _check_swapping(callbacks: list[Any], model: Any) -> None:
    """Reject ``SwapEMAWeights`` if this rank has only a shard of the moving averages."""
    optimizer = getattr(model, "optimizer", None)
    is_sharded = any(
        hasattr(x, "sharded_variables") for x in (optimizer, inner_optimizer(optimizer))
    )
    swaps = any(kind.__name__ == "SwapEMAWeights" for x in callbacks for kind in type(x).__mro__)
    if is_sharded and swaps and is_initialized() and size() > 1:
        raise UnsupportedError(
            "SwapEMAWeights needs the full moving averages, but with shard= each rank has only a "
            "part of them; remove one of the two. fit() still ends with the averaged weights"
        )


@patch("keras", "tf_keras", replaces=["Model.fit"], feature=_RESUMING)
def _let_callbacks_run_fit(keras: Any) -> None:
    """Pass ``fit`` to a callback that resumes it, which must see its exceptions and its data."""
    original = keras.Model.fit
    signature = inspect.signature(original)

    @functools.wraps(original)
    def fit(model: Any, *args: Any, **kwargs: Any) -> Any:
        given = dict(zip(list(signature.parameters)[1:], args, strict=False)) | kwargs
        runners = [x for x in _flatten(given.get("callbacks")) if getattr(x, "resumes_fit", False)]
        if not runners:
            return original(model, *args, **kwargs)
        if len(runners) > 1:
            raise OptionError("fit() has several CheckpointCallback(directory); pass only one")
        (_expose_data_handler if is_keras2(model) else _expose_epoch_iterator).require()

        def start() -> Any:
            _calls.sources = []
            try:
                return original(model, *args, **kwargs)
            finally:
                _calls.sources = None

        return runners[0].run_fit(model, given.get("initial_epoch", 0), start, given)

    keras.Model.fit = fit


def _flatten(callbacks: Any) -> list[Any]:
    if isinstance(callbacks, list | tuple):
        return [x for entry in callbacks for x in _flatten(entry)]
    return [callbacks]


def _expose_data_source(kind: Any) -> None:
    original = kind.__init__

    @functools.wraps(original)
    def initialize(source: Any, *args: Any, **kwargs: Any) -> None:
        original(source, *args, **kwargs)
        if _calls.sources is not None:
            _calls.sources.append(source)

    kind.__init__ = initialize


@patch(
    "keras.src.trainers.epoch_iterator",
    replaces=["EpochIterator.__init__"],
    feature=_RESUMING,
    required=True,
)
def _expose_epoch_iterator(module: Any) -> None:
    _expose_data_source(module.EpochIterator)


@patch(
    "tf_keras.src.engine.data_adapter",
    replaces=["DataHandler.__init__"],
    feature=_RESUMING,
    required=True,
)
def _expose_data_handler(module: Any) -> None:
    _expose_data_source(module.DataHandler)


@contextmanager
def observing_optimizers(observe: OptimizerObserver) -> Iterator[None]:
    """Call a function whenever this thread calls an optimizer, or traces such a call."""
    _observe_apply.install()
    _observe_apply_gradients.install()
    outer, _calls.observe_optimizer = _calls.observe_optimizer, observe
    try:
        yield
    finally:
        _calls.observe_optimizer = outer


@without_autograph
def _is_distributed_now(optimizer: Any, method: Any, variables: Sequence[Any]) -> bool:
    """Tell the observer of a call, unless a subclass has already run its part of the method."""
    observe = _calls.observe_optimizer
    is_entry = getattr(type(optimizer), method.__name__) is method
    return observe is not None and is_entry and observe(optimizer, variables)


@patch(
    "keras",
    replaces=["optimizers.Optimizer.apply", "optimizers.LossScaleOptimizer.apply"],
    feature=_FINDING_OPTIMIZERS,
)
def _observe_apply(keras: Any) -> None:
    def observed(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def apply(optimizer: Any, grads: Any, trainable_variables: Any = None) -> Any:
            if _calls.observe_optimizer is None:
                return original(optimizer, grads, trainable_variables)
            given = None if trainable_variables is None else list(trainable_variables)
            if _is_distributed_now(optimizer, apply, given or optimized_variables(optimizer)):
                return optimizer.apply(grads, given)
            return original(optimizer, grads, given)

        return apply

    for kind in (keras.optimizers.Optimizer, keras.optimizers.LossScaleOptimizer):
        kind.apply = observed(kind.apply)


@patch(
    "tf_keras",
    replaces=[
        "optimizers.Optimizer.apply_gradients",
        "optimizers.legacy.Optimizer.apply_gradients",
        "tf_keras.src.mixed_precision.loss_scale_optimizer:LossScaleOptimizer.apply_gradients",
        "tf_keras.src.mixed_precision.loss_scale_optimizer:LossScaleOptimizerV3.apply_gradients",
    ],
    feature=_FINDING_OPTIMIZERS,
)
def _observe_apply_gradients(keras: Any) -> None:
    from tf_keras.src.mixed_precision import loss_scale_optimizer as scaling

    def observed(original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def apply_gradients(optimizer: Any, grads_and_vars: Any, *args: Any, **kwargs: Any) -> Any:
            pairs = list(grads_and_vars)
            if _is_distributed_now(optimizer, apply_gradients, [x for _, x in pairs]):
                return optimizer.apply_gradients(pairs, *args, **kwargs)
            return original(optimizer, pairs, *args, **kwargs)

        return apply_gradients

    plain = keras.optimizers.Optimizer, keras.optimizers.legacy.Optimizer
    for kind in (*plain, scaling.LossScaleOptimizer, scaling.LossScaleOptimizerV3):
        kind.apply_gradients = observed(kind.apply_gradients)


_expose_callback_list.install()
_let_callbacks_run_fit.install()
_expose_epoch_iterator.install()
_expose_data_handler.install()
