"""Find out whether a loss of the script has a value for each row, on TensorFlow and torch.

The length of an axis does not tell: a vector of 8 class scores may meet a rank with 8 rows, and the
ranks would then disagree. So Keras' shape inference evaluates the script's code for two numbers of
rows. It does that once, with placeholders, and updates no variable.

A row's value may still depend on other rows, as when a scalar Dice loss is added to the
cross-entropy of each pixel. Only numbers show that, so such a loss is also tried on synthetic rows.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from typing import Any

import keras
import numpy as np
from keras import ops
from keras.src.backend import compute_output_spec

from hpc_dl.keras.backend import NAME, Tensor, is_traced, outside_graph, to_numpy
from hpc_dl.keras.rank_weights import WeightedStep, running
from hpc_dl.training.keras_api import is_keras2

type Shape = tuple[int | None, ...]

#: Not 1, because scripts squeeze such axes.
_ROWS = (2, 3)
#: The length of a synthetic row's axis that may have any length.
_ANY_LENGTH = 32


class Result(Enum):
    """The kind of value that a loss function returns."""

    OWN_ROWS = auto()
    """A value for each row, or anything else that a rank must compute from its own rows."""
    KERAS_LOSS = auto()
    """The result of one of Keras' losses for its rows, which already accounts for all ranks."""
    WHOLE_BATCH = auto()
    """A scalar, or another value that depends on several rows."""


def is_part_of_keras(thing: object) -> bool:
    """Return whether Keras 3 or Keras 2 defines a function or a class."""
    return getattr(thing, "__module__", "").startswith(("keras.", "tf_keras."))


def is_keras_loss(loss: Any) -> bool:
    """Return whether a ``Loss`` runs none of the script's code."""
    return is_part_of_keras(type(loss).call) and is_part_of_keras(getattr(loss, "fn", type(loss)))


def result_of_loss(step: WeightedStep, loss: Any, y_true: Any, y_pred: Any) -> Result:
    """Return what a loss of the script returns."""
    if loss not in step.findings:
        step.findings[loss] = _find_result(step, loss, y_true, y_pred)
    result: Result = step.findings[loss]
    return result


def _find_result(step: WeightedStep, loss: Any, y_true: Any, y_pred: Any) -> Result:
    if not (_holds_rows(step, y_true) and _holds_rows(step, y_pred)):
        return Result.OWN_ROWS
    arguments = [ops.convert_to_tensor(x, getattr(loss, "dtype", None)) for x in (y_true, y_pred)]
    result = _result_by_shape(step, loss, arguments)
    with suppress(Exception):  # The script's code may reject synthetic rows.
        if result is Result.OWN_ROWS and _relates_rows(loss, arguments):
            return Result.WHOLE_BATCH
    return result


def _relates_rows(loss: Any, arguments: list[Tensor]) -> bool:
    """Return whether a synthetic batch has other values than its two parts. All ranks agree."""
    generator = np.random.default_rng(0)

    def draw(like: Tensor, rows: int) -> Any:
        shape = rows, *(_ANY_LENGTH if n is None else n for n in like.shape[1:])
        return generator.random(shape, np.float32)

    # The parts differ in their means, because the statistics of large images would coincide.
    targets = [draw(arguments[0], _ROWS[0]) < 0.3, draw(arguments[0], _ROWS[1]) < 0.8]
    predictions = [draw(arguments[1], _ROWS[0]) / 2, draw(arguments[1], _ROWS[1])]
    batches = [*zip(targets, predictions, strict=True)]
    batches.append((np.concatenate(targets), np.concatenate(predictions)))
    dtypes = [keras.backend.standardize_dtype(x.dtype) for x in arguments]

    def evaluate() -> list[Tensor]:
        # On a GPU, an index that is out of range would end the process.
        with keras.device("cpu:0"), keras.StatelessScope(), running(None):
            return [_unreduced(loss)(*map(ops.cast, batch, dtypes)) for batch in batches]

    *parts, whole = (np.ravel(x) for x in _without_effects(evaluate))
    # The batch axis need not be the first one.
    apart, together = np.sort(np.concatenate(parts)), np.sort(whole)
    return apart.size != together.size or not np.allclose(apart, together, 1e-4, 1e-6, True)


def _without_effects(evaluate: Callable[[], list[Tensor]]) -> list[Any]:
    """Return results as arrays, and keep torch's generator or TensorFlow's variables unchanged."""
    if NAME == "torch":
        import torch

        with torch.random.fork_rng(devices=[]):
            return [to_numpy(x) for x in evaluate()]
    import tensorflow as tf

    with outside_graph():
        function = tf.function(evaluate, autograph=False).get_concrete_function()
        kept = [(variable, variable.read_value()) for variable in function.variables]
        try:
            return [x.numpy() for x in function()]
        finally:
            for variable, value in kept:
                variable.assign(value)


def _result_by_shape(step: WeightedStep, loss: Any, arguments: list[Tensor]) -> Result:
    # The script's code may raise any error for placeholders, or for other rows than its rank's.
    with suppress(Exception):
        return _infer_result(step, loss, arguments)
    with suppress(Exception), keras.StatelessScope(), running(None):
        values = _unreduced(loss)(*(ops.concatenate([x, x]) for x in arguments))
        if not len(values.shape):
            return Result.WHOLE_BATCH
    return Result.OWN_ROWS


def _infer_result(step: WeightedStep, loss: Any, arguments: list[Tensor]) -> Result:
    shapes: dict[int, Shape] = {}
    is_local = []
    is_passed_on = []

    def call(y_true: Tensor, y_pred: Tensor) -> None:
        inner: list[tuple[Tensor, Tensor]] = []
        with running(replace(step, is_synchronous=False, loss=None, inner_losses=inner)):
            values = _unreduced(loss)(y_true, y_pred)
        passed = [x for x, result in inner if result is values]
        # Keras does not reduce an empty selection, which placeholders may cause.
        is_reduced = bool(passed) and 0 in values.shape
        shapes[y_pred.shape[0]] = () if is_reduced else tuple(getattr(values, "shape", ()))
        is_local.append(_has_captured_rows())
        # A selection has no length on TensorFlow, and makes Keras leave torch's meta device.
        lengths = [x.shape[0] for x in passed if len(x.shape) > 1]
        is_abstract = getattr(y_pred, "is_meta", True)
        is_passed_on.append(is_abstract and any(n and n % y_pred.shape[0] == 0 for n in lengths))

    for rows in _ROWS:
        compute_output_spec(call, *_placeholders(arguments, rows))
    if any(is_local) or _follow_rows(*shapes.values()):
        return Result.OWN_ROWS
    return Result.KERAS_LOSS if all(is_passed_on) else Result.WHOLE_BATCH


def _unreduced(loss: Any) -> Callable[[Tensor, Tensor], Tensor]:
    """Return the ``call`` of a loss, which Keras 2 passes through AutoGraph."""
    call: Callable[[Tensor, Tensor], Tensor] = loss.call
    if is_keras2(loss) and is_traced():
        import tensorflow as tf

        autograph = tf.__internal__.autograph
        call = autograph.tf_convert(call, autograph.control_status_ctx())
    return call


def _has_captured_rows() -> bool:
    """Return whether the graph of an inference reads other tensors with this rank's rows.

    They do not fit the rows of all ranks. If their length is known, the inference fails instead.
    """
    if NAME != "tensorflow":
        return False
    import tensorflow as tf

    captured = tf.compat.v1.get_default_graph().external_captures
    return any(x.shape.rank and x.shape[0] is None for x in captured)


def has_batch_axis(step: WeightedStep, term: Tensor) -> bool:
    """Return whether a term of ``model.losses`` in Keras 3, which is not a scalar, has one."""
    places = [
        (layer, index)
        for layer in step.model._flatten_layers()
        for index, x in enumerate(layer._losses)
        if x is term
    ]
    if not places:  # It is a weight regularizer.
        return False
    layer, index = places[0]
    if layer.activity_regularizer is not None and is_part_of_keras(type(layer)):
        return False  # Keras has divided it by the number of rows.
    rows = _count_rows(step)
    if rows is None:
        return not term.shape.is_fully_defined()
    key = layer, index, len(term.shape)
    if key not in step.findings:
        step.findings[key] = None
        with suppress(Exception):  # A custom step may call the model in another way.
            found = (_term_shapes(step, count)[layer][index] for count in _ROWS)
            step.findings[key] = _follow_rows(*found)
    is_inferred = step.findings[key] is not None
    return bool(step.findings[key] if is_inferred else term.shape[0] in (rows, None))


def _term_shapes(step: WeightedStep, rows: int) -> dict[Any, list[Shape]]:
    """Return the shapes that each layer passes to ``add_loss`` for a number of rows."""
    model = step.model
    layers = model._flatten_layers()
    shapes = {}

    def forward(x: Any) -> None:
        with keras.StatelessScope(collect_losses=True), running(None):
            model(x, **({"training": True} if model._call_has_training_arg else {}))
            for layer in layers:
                shapes[layer] = [tuple(term.shape) for term in layer._get_own_losses()]

    inputs = _placeholders(keras.utils.unpack_x_y_sample_weight(step.batch)[0], rows)
    # The rest of the step may need the tensors that its forward pass has left in the layers.
    kept = [(layer, dict(vars(layer)), list(layer._losses)) for layer in layers]
    try:
        compute_output_spec(forward, inputs)
    finally:
        for layer, attributes, terms in kept:
            vars(layer).update(attributes)
            layer._losses[:] = terms
    return shapes


def _follow_rows(first: Shape, second: Shape) -> bool:
    """Return whether the shapes of a value for two numbers of rows may depend on that number."""
    return first != second or None in first or 0 in first


def _placeholders(tensors: Any, rows: int) -> Any:
    def placeholder(x: Tensor) -> Any:
        if x is None:
            return None
        return keras.KerasTensor((rows, *x.shape[1:]), keras.backend.standardize_dtype(x.dtype))

    return keras.tree.map_structure(placeholder, tensors)


def _count_rows(step: WeightedStep) -> int | None:
    """Return the rows of this rank, or None in a graph that serves any number of them."""
    shapes: list[Any] = [getattr(x, "shape", ()) for x in keras.tree.flatten(step.batch)]
    return next((shape[0] for shape in shapes if getattr(shape, "rank", 1) and len(shape)), None)


def _holds_rows(step: WeightedStep, x: Any) -> bool:
    """Return whether a value is a dense tensor of numbers whose first axis is the batch axis."""
    if NAME == "torch":
        is_dense = hasattr(x, "shape") and not getattr(x, "is_sparse", False)
        return is_dense and x.shape[:1] == (_count_rows(step),)
    import tensorflow as tf

    is_dense = isinstance(x, tf.Tensor) and x.dtype != tf.string
    return is_dense and bool(x.shape.rank) and x.shape[0] in (_count_rows(step), None)
