"""The differences between Keras 3 and Keras 2 (``tf_keras``), as functions of their objects.

One process may have imported both, so each object is treated according to its own class. This
module imports neither, unless it is asked for a Keras with which to create an object.

| | Keras 3 | Keras 2 | Keras 2, ``optimizers.legacy`` |
|---|---|---|---|
| variables | ``keras.Variable``, with a ``path`` | ``tf.Variable`` | ``tf.Variable`` |
| ``optimizer.variables`` | all state | no learning rate or loss scale | no hyperparameters either |
| an optimizer knows its variables | yes | by their IDs | those with slots, by their IDs |
"""

import importlib
import os
import sys
from collections.abc import Sequence
from typing import Any
from weakref import WeakKeyDictionary

from hpc_dl.core.framework_versions import check_versions
from hpc_dl.errors import MissingComponentError, UnsupportedError

#: The package of each major version.
PACKAGES = {3: "keras", 2: "tf_keras"}

#: The variables that Keras 2 optimizers were built for, which they do not keep themselves.
_trained: WeakKeyDictionary[Any, list[Any]] = WeakKeyDictionary()


def keras_version(thing: object) -> int | None:
    """Return 3 or 2 for an instance of a Keras class, and None for any other object."""
    packages = {kind.__module__.partition(".")[0] for kind in type(thing).__mro__}
    return next((version for version, name in PACKAGES.items() if name in packages), None)


def is_keras2(thing: object) -> bool:
    """Return whether an object is an instance of a ``tf_keras`` class."""
    return keras_version(thing) == 2


def keras_of(thing: object) -> Any:
    """Return the module ``keras`` or ``tf_keras`` that an object belongs to, or None."""
    version = keras_version(thing)
    if version is None:
        return None
    check_versions(PACKAGES[version])  # The script may not import the Keras adapter.
    return sys.modules[PACKAGES[version]]


def default_keras() -> Any:
    """Import and return the Keras in which to create a layer or load a model.

    ``TF_USE_LEGACY_KERAS`` decides, as it does for ``tf.keras``. If it is not set, this is Keras 2
    once the script has imported ``tf_keras``, unless Keras 3 runs on another backend.

    Raises:
        MissingComponentError: The variable selects Keras 2, which is not installed.
    """
    setting = os.environ.get("TF_USE_LEGACY_KERAS")
    if setting:
        version = 2 if setting in ("true", "True", "1") else 3
    elif "tf_keras" in sys.modules:
        keras = sys.modules.get("keras")
        if keras is None or keras.backend.backend() == "tensorflow":
            version = 2
        else:
            version = 3
    else:
        version = 3
    try:
        return importlib.import_module(PACKAGES[version])
    except ModuleNotFoundError as error:
        if error.name != "tf_keras":
            raise
        raise MissingComponentError(
            f"TF_USE_LEGACY_KERAS={setting} selects Keras 2, which is not installed; run `pip "
            "install tf_keras` with the version of your TensorFlow, or unset the variable"
        ) from error


def is_layer(thing: object) -> bool:
    """Return whether an object is a Keras layer or model."""
    keras = keras_of(thing)
    return keras is not None and isinstance(thing, keras.layers.Layer)


def refuse_other_keras(layer: Any) -> None:
    """Reject a call of one of our layers from within a layer of the other Keras.

    The caller would neither train nor save the weights. Call this at the start of ``__call__``.

    Raises:
        UnsupportedError: A layer of the other Keras is running.
    """
    if is_keras2(layer):
        state = sys.modules.get("keras.src.backend.common.global_state")
        is_foreign = state is not None and state.get_global_attribute("current_call_ctx")
    else:
        state = sys.modules.get("tf_keras.src.engine.base_layer_utils")
        is_foreign = state is not None and state.call_context().in_call
    if is_foreign:
        if is_keras2(layer):
            own = 2
            other = 3
            setting = 0
        else:
            own = 3
            other = 2
            setting = 1
        raise UnsupportedError(
            f"layer {layer.name!r} was created for Keras {own}, but a Keras {other} model calls "
            f"it and would not train its weights; set TF_USE_LEGACY_KERAS={setting}"
        )


def steps_per_execution(model: Any) -> int:
    """Return the number of batches that one call of a model's training function runs."""
    steps = model.steps_per_execution
    return 1 if steps is None else int(steps)


def variable_path(variable: Any) -> str:
    """Return the name of a variable, including the names of its layers."""
    return str(getattr(variable, "path", None) or variable.name).removesuffix(":0")


def rename_variable(variable: Any, name: str, path: str) -> None:
    """Set the name and the path of a Keras 3 variable."""
    variable._name = name
    variable._path = path


# --- optimizers -------------------------------------------------------------------------


def is_optimizer(thing: object) -> bool:
    """Return whether an object is a Keras optimizer, including a legacy one."""
    keras = keras_of(thing)
    return keras is not None and (
        isinstance(thing, keras.optimizers.Optimizer) or is_legacy_optimizer(thing)
    )


def is_legacy_optimizer(thing: object) -> bool:
    """Return whether an object derives from ``tf_keras.optimizers.legacy.Optimizer``."""
    return is_keras2(thing) and isinstance(thing, keras_of(thing).optimizers.legacy.Optimizer)


def inner_optimizer(optimizer: Any) -> Any:
    """Unwrap a ``LossScaleOptimizer``; any other optimizer is returned unchanged."""
    return getattr(optimizer, "inner_optimizer", optimizer)


def optimizer_name(optimizer: Any) -> str:
    """Return the ``name`` argument of an optimizer."""
    if not is_keras2(optimizer):
        return str(optimizer.name)
    inner = inner_optimizer(optimizer)
    if is_legacy_optimizer(inner):
        return str(inner._name)
    return str(inner.name)


def step_counter(optimizer: Any) -> Any:
    """Return the variable that counts the calls of a Keras 3 optimizer."""
    return optimizer._iterations


def is_optimizer_built(optimizer: Any) -> bool:
    """Return whether an optimizer has created its state for some variables."""
    if not is_keras2(optimizer):
        return bool(optimizer.built)
    inner = inner_optimizer(optimizer)
    return inner in _trained or bool(_variable_ids(inner))


def build_optimizer(optimizer: Any, variables: Sequence[Any]) -> None:
    """Create an optimizer's state for these variables, unless it has one. Also works in a graph."""
    if not is_keras2(optimizer):
        if not optimizer.built:
            with keras_of(optimizer).name_scope(optimizer.name):
                optimizer.build(variables)
        return
    tf = sys.modules["tensorflow"]
    inner = inner_optimizer(optimizer)
    # These are the names that `apply_gradients` would give.
    with tf.init_scope(), tf.name_scope(optimizer_name(inner)):
        if is_legacy_optimizer(inner):
            inner._create_all_weights(list(variables))  # It accepts new variables at any time.
        elif not is_optimizer_built(inner):
            inner.build(list(variables))
    known = _trained.get(inner, [])
    _trained[inner] = list({id(v): v for v in [*known, *variables]}.values())


def optimized_variables(optimizer: Any, candidates: Sequence[Any] = ()) -> list[Any]:
    """Return the variables that an optimizer trains; empty until it is built.

    Args:
        candidates: The variables of the model. They identify those of a Keras 2 optimizer that
            was built neither by `build_optimizer` nor by a distributed step.
    """
    if not is_keras2(optimizer):
        return list(optimizer._trainable_variables) if optimizer.built else []
    inner = inner_optimizer(optimizer)
    if inner in _trained:
        return list(_trained[inner])
    by_id = {v._unique_id: v for v in candidates}
    return [by_id[key] for key in _variable_ids(inner) if key in by_id]


def _variable_ids(inner: Any) -> list[str]:
    if is_legacy_optimizer(inner):
        return list(inner._slots)
    return list(getattr(inner, "_index_dict", ()))


def optimizer_variables(optimizer: Any) -> list[Any]:
    """Return all state of an optimizer: step count, learning rate, slots and loss scale."""
    if not is_keras2(optimizer):
        return list(optimizer.variables)
    tf = sys.modules["tensorflow"]
    inner = inner_optimizer(optimizer)
    with tf.init_scope():
        if is_legacy_optimizer(inner):
            inner._create_hypers()
            values = [inner.iterations, *(v for _, v in sorted(inner._hyper.items()))]
            values += inner.weights
        else:
            values = [inner.iterations, inner.learning_rate, *inner.variables]
    if inner is not optimizer and optimizer.dynamic:
        values += [optimizer._loss_scale.current_loss_scale, optimizer.dynamic_counter]
    return list({id(v): v for v in values if isinstance(v, tf.Variable)}.values())


def sort_slots(optimizer: Any, state: Sequence[Any], variables: Sequence[Any]) -> list[Any]:
    """Return an optimizer's ``state`` in an order that does not depend on how it was created.

    A legacy optimizer lists its slots in order of creation, which differs between loading a
    checkpoint and taking a step. They are sorted by their place in ``variables``, and by name.
    """
    inner = inner_optimizer(optimizer)
    if not is_legacy_optimizer(inner):
        return list(state)
    places: dict[int, tuple[int, str]] = {}
    for number, variable in enumerate(variables):
        for name, slot in inner._slots.get(getattr(variable, "_unique_id", None), {}).items():
            places.setdefault(id(slot), (number, name))
    return sorted(state, key=lambda variable: places.get(id(variable), (-1, "")))


def learning_rate_variable(optimizer: Any) -> Any:
    """Return the variable that holds an optimizer's learning rate, or None for a schedule."""
    inner = inner_optimizer(optimizer)
    if is_legacy_optimizer(inner):
        inner._create_hypers()
        rate = inner._hyper.get("learning_rate")
    else:
        rate = getattr(inner, "_learning_rate", None)
    return rate if hasattr(rate, "assign") else None
