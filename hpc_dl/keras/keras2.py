"""How Keras 2 (``tf_keras``) calls optimizers and callbacks, and which files it loads.

``hpc_dl.training.keras_api`` has the differences in how the two versions keep their state.
"""

import contextlib
import json
import os
import zipfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Protocol

import keras

from hpc_dl.core.framework_versions import check_versions
from hpc_dl.errors import UnsupportedError
from hpc_dl.keras import backend
from hpc_dl.keras.accumulation import ApplyStep
from hpc_dl.keras.patches import reduce_evaluation_once
from hpc_dl.keras.rank_weights import weigh
from hpc_dl.training.keras_api import (
    build_optimizer,
    default_keras,
    is_legacy_optimizer,
    keras_version,
)

#: Gradients with their variables.
Pairs = list[tuple[Any, Any]]


class Callback(keras.callbacks.Callback):
    """Base class of callbacks that work with the models of Keras 3 and of Keras 2."""

    _chief_worker_only = None
    # Keras 2 would otherwise copy the logs to the host after each batch, and so wait for the GPU.
    _supports_tf_logs = True

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        reduce_evaluation_once.install()  # The script may have called another adapter's `init`.

    def set_model(self, model: keras.Model) -> None:
        """Attach the callback to a model of either Keras."""
        if keras_version(model) == 2:
            _refuse_sessions()
        super().set_model(model)

    def _implements_train_batch_hooks(self) -> bool:
        return self._overrides("batch") or self._overrides("train_batch")

    def _implements_test_batch_hooks(self) -> bool:
        return self._overrides("test_batch")

    def _implements_predict_batch_hooks(self) -> bool:
        return self._overrides("predict_batch")

    def _overrides(self, event: str) -> bool:
        hooks = (f"on_{event}_begin", f"on_{event}_end")
        base = keras.callbacks.Callback
        return any(getattr(type(self), hook) is not getattr(base, hook) for hook in hooks)


class Wrapper(Protocol):
    """The methods of ``OptimizerWrapper`` that the hooks call."""

    def reduce(self, gradients: Sequence[Any], variables: Sequence[Any]) -> list[Any]: ...

    def scale_local(self, combined: Sequence[Any], variables: Sequence[Any]) -> list[Any]: ...

    def _run_update(
        self, update: ApplyStep, gradients: Sequence[Any], variables: Sequence[Any]
    ) -> Any: ...

    def accumulate(
        self,
        gradients: Sequence[Any],
        variables: Sequence[Any],
        step: ApplyStep,
        otherwise: Callable[[], object],
    ) -> Any: ...


class OptimizerHooks:
    """Routes the gradients of a Keras 2 optimizer through its ``OptimizerWrapper``.

    Each gradient is reduced once, by the first of these methods that it passes:

    1. ``compute_gradients``, as in Horovod, so that a script clips or logs reduced gradients.
    2. ``aggregate_gradients``, which a ``LossScaleOptimizer`` calls on its inner optimizer before
       it looks for overflow. All ranks therefore skip the same steps.
    3. ``apply_gradients``.

    Args:
        optimizer: The optimizer, without its ``LossScaleOptimizer``.
        passes: The number of backward passes per step.
    """

    def __init__(self, optimizer: Any, wrapper: Wrapper, passes: int):
        if backend.NAME != "tensorflow":
            raise UnsupportedError(
                f"Keras 2 runs on TensorFlow, but Keras 3 has selected the backend {backend.NAME} "
                "for this process; set KERAS_BACKEND=tensorflow"
            )
        check_versions("tf_keras")  # A script may import it after this package.
        _refuse_sessions()
        self.wrapper = wrapper
        self._optimizer = optimizer
        self._passes = passes
        self._is_applying = self._reduces_later = False
        self._reduced_in: dict[int, Any] = {}
        """The graph in which each variable's gradient was reduced, until it is applied."""
        prefix = "_" if is_legacy_optimizer(optimizer) else ""
        self._own_compute = getattr(optimizer, f"{prefix}compute_gradients")
        self._own_aggregate = getattr(optimizer, f"{prefix}aggregate_gradients")
        self._own_apply = optimizer.apply_gradients
        self._own_get: Any = getattr(optimizer, "get_gradients", None)
        # Horovod gives all optimizers `_allreduce` and both kinds of `compute_gradients`.
        hooks: dict[str, Callable[..., Any]] = {
            "compute_gradients": self.compute_gradients,
            "_compute_gradients": self.compute_weighted_gradients,
            f"{prefix}aggregate_gradients": self.aggregate_gradients,
            "apply_gradients": self.apply_gradients,
            "_allreduce": self.reduce,
        }
        if self._own_get is not None:
            hooks["get_gradients"] = self.get_gradients
        for name, hook in hooks.items():
            setattr(optimizer, name, hook)

    @property
    def _reduces_sums(self) -> bool:
        """Whether the passes of a step are accumulated first, and then reduced together."""
        # Loss scaling looks for overflow in each pass, so each pass must be reduced.
        is_scaled = getattr(self._optimizer, "_is_wrapped_by_loss_scale_optimizer", False)
        return self._passes > 1 and not is_scaled

    @contextlib.contextmanager
    def reducing_when_applied(self) -> Iterator[None]:
        """Make ``compute_gradients`` return this rank's own gradients."""
        self._reduces_later = True
        try:
            yield
        finally:
            self._reduces_later = False

    def compute_gradients(self, loss: Any, var_list: Any, tape: Any = None, **kwargs: Any) -> Pairs:
        """Return the reduced gradients of a loss with their variables."""
        gradients, variables = _unzip(self._own_compute(loss, var_list, tape=tape, **kwargs))
        return list(zip(self.reduce(gradients, variables), variables, strict=True))

    def compute_weighted_gradients(
        self, loss: Any, var_list: Any, grad_loss: Any = None, tape: Any = None
    ) -> Pairs:
        """Call ``compute_gradients`` with the arguments of a legacy optimizer."""
        weights = {} if grad_loss is None else {"grad_loss": grad_loss}
        return self.compute_gradients(loss, var_list, tape, **weights)

    def get_gradients(self, loss: Any, params: Any) -> list[Any]:
        """Return the reduced gradients of a loss, without their variables."""
        return self.reduce(self._own_get(loss, params), keras.tree.flatten(params))

    def reduce(self, gradients: Sequence[Any], variables: Sequence[Any]) -> list[Any]:
        """Reduce gradients that will be applied later, unless they are to be accumulated first."""
        if self._reduces_sums or self._reduces_later:
            return list(gradients)
        self._reduced_in |= dict.fromkeys(map(id, variables), _current_graph())
        return self._reduce(gradients, variables)

    def aggregate_gradients(self, grads_and_vars: Iterable[tuple[Any, Any]]) -> Any:
        """Reduce the gradients that are not reduced yet."""
        gradients, variables = _unzip(grads_and_vars)
        if not self._is_applying and not self._reduces_sums and not self._are_reduced(variables):
            gradients = self._reduce(gradients, variables)
        return self._own_aggregate(list(zip(gradients, variables, strict=True)))

    @backend.without_autograph
    def apply_gradients(
        self, grads_and_vars: Iterable[tuple[Any, Any]], *args: Any, **kwargs: Any
    ) -> Any:
        """Reduce the gradients that are not reduced yet, and let the optimizer apply them."""
        gradients, variables = _unzip(grads_and_vars)
        is_aggregated = kwargs.get("skip_gradients_aggregation") or not kwargs.get(
            "experimental_aggregate_gradients", True
        )
        reduces = self._reduces_sums or not (is_aggregated or self._are_reduced(variables))

        def update(values: Sequence[Any]) -> Any:
            self._is_applying = True
            try:
                return self._own_apply(list(zip(values, variables, strict=True)), *args, **kwargs)
            finally:
                self._is_applying = False

        def step(values: Sequence[Any]) -> Any:
            values = self._reduce(values, variables) if reduces else values
            return self.wrapper._run_update(update, values, variables)

        if not variables:
            return self._own_apply([], *args, **kwargs)
        self._build(variables)
        if self._passes == 1:
            return step(gradients)
        # As in Horovod, `iterations` counts backward passes, and so do learning rate schedules.
        iterations = self._optimizer.iterations
        if self._reduces_sums:
            gradients = weigh(gradients)
        self.wrapper.accumulate(gradients, variables, step, lambda: iterations.assign_add(1))
        return update_result(self._optimizer)

    @backend.without_autograph
    def _reduce(self, gradients: Sequence[Any], variables: Sequence[Any]) -> list[Any]:
        if not self._reduces_sums:  # Otherwise each pass was weighted as it was added.
            gradients = weigh(gradients)
        return self.wrapper.scale_local(self.wrapper.reduce(gradients, variables), variables)

    def _build(self, variables: Sequence[Any]) -> None:
        if any(keras_version(variable) == 3 for variable in variables):
            raise UnsupportedError(
                f"this {type(self._optimizer).__name__} belongs to Keras 2 (tf_keras), but the "
                "variables belong to a Keras 3 model; create both with the same Keras"
            )
        build_optimizer(self._optimizer, variables)

    def _are_reduced(self, variables: Sequence[Any]) -> bool:
        """Return whether ``compute_gradients`` has reduced the gradients that are being applied."""
        graph, keys = _current_graph(), [id(variable) for variable in variables]
        are_reduced = all(key in self._reduced_in for key in keys)
        # Another tf.function was traced once, but reduces the gradients in each of its calls.
        for key in keys:
            if self._reduced_in.get(key) is graph:
                del self._reduced_in[key]
        return are_reduced


def update_result(optimizer: Any) -> Any:
    """Return the result of an ``apply_gradients`` whose update runs in another graph.

    Loss scaling calls that method in a ``tf.cond``. For a legacy optimizer, the other branch
    returns an operation, so this one must too.
    """
    import tensorflow as tf

    return tf.no_op() if is_legacy_optimizer(optimizer) else None


def keras_for_file(filepath: Any) -> Any:
    """Return the Keras that loads a saved model.

    Raises:
        UnsupportedError: ``TF_USE_LEGACY_KERAS`` selects Keras 2, and Keras 3 wrote the file.
    """
    chosen = default_keras()
    if chosen is keras or not _written_by(filepath).startswith("3."):
        return chosen
    if os.environ.get("TF_USE_LEGACY_KERAS"):
        raise UnsupportedError(
            f"{filepath} was saved by Keras 3, but TF_USE_LEGACY_KERAS selects Keras 2, which "
            "cannot load it; unset the variable"
        )
    return keras  # Libraries such as TensorFlow Probability import tf_keras in Keras 3 scripts.


def _written_by(filepath: Any) -> str:
    """Return the version of the Keras that saved a local file, or "" if it is unknown."""
    import h5py

    try:
        if zipfile.is_zipfile(filepath):
            with zipfile.ZipFile(filepath) as archive:
                return str(json.loads(archive.read("metadata.json"))["keras_version"])
        with h5py.File(filepath, "r") as file:
            return str(file.attrs["keras_version"])
    except (OSError, KeyError, TypeError, ValueError, AttributeError, zipfile.BadZipFile):
        return ""  # Keras loads other formats and locations, or explains what is wrong.


def _refuse_sessions() -> None:
    import tensorflow as tf

    if not tf.compat.v1.executing_eagerly_outside_functions():
        raise UnsupportedError(
            "Keras optimizers and callbacks are not supported in a TensorFlow 1 graph; remove "
            "disable_eager_execution(), or train in a session with a tf.compat.v1.train.Optimizer"
        )


def _unzip(pairs: Iterable[tuple[Any, Any]]) -> tuple[list[Any], list[Any]]:
    given = list(pairs)
    return [gradient for gradient, _ in given], [variable for _, variable in given]


def _current_graph() -> Any:
    import tensorflow as tf

    return tf.compat.v1.get_default_graph()
