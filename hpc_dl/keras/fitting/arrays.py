"""Read rows of the arrays that ``fit`` accepts, without copying or converting the arrays."""

import math
from collections.abc import Mapping
from typing import Any, TypeAlias

import keras
import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.errors import OptionError
from hpc_dl.keras.backend import NAME

#: An array, tensor or data frame, or a list, tuple or dict of those.
Nested: TypeAlias = Any


def are_arrays(data: Nested) -> bool:
    """Return whether an argument of ``fit`` holds only arrays whose rows can be read."""
    leaves = [x for x in keras.tree.flatten(data) if x is not None]
    return bool(leaves) and all(_has_rows(x) for x in leaves)


def _has_rows(x: object) -> bool:
    is_indexed = hasattr(x, "__getitem__") or hasattr(x, "tocsr")
    return is_indexed and len(getattr(x, "shape", ())) > 0


class Samples:
    """The inputs, targets and weights of a range of rows.

    Raises:
        OptionError: The arrays differ in length, or the class weights do not fit the targets.
    """

    def __init__(
        self,
        x: Nested,
        y: Nested = None,
        sample_weight: Nested = None,
        class_weight: Mapping[int, float] | None = None,
    ):
        if keras.tree.is_nested(y) and class_weight:
            raise OptionError("class_weight needs a single output; use sample_weight for several")
        self.arguments = {"x": x, "y": y, "sample_weight": sample_weight}
        """The arguments of ``fit`` that identify this data in a checkpoint."""
        self.arguments["class_weight"] = class_weight
        self.has_targets = y is not None
        if sample_weight is not None and not keras.tree.is_nested(sample_weight):
            sample_weight = keras.tree.map_structure(lambda _: sample_weight, y)
        self._arrays = keras.tree.map_structure(_indexable, (x, y, sample_weight))
        self._class_weight = class_weight
        lengths = {int(x.shape[0]) for x in keras.tree.flatten(self._arrays) if x is not None}
        if len(lengths) > 1:
            raise OptionError(
                f"the inputs, targets and weights have different lengths, {sorted(lengths)}; each "
                "must have one row for each sample"
            )
        self.rows = range(lengths.pop())
        """The rows of the arrays that belong to this data."""

    def __len__(self) -> int:
        return len(self.rows)

    def split(self, fraction: float) -> tuple["Samples", "Samples"]:
        """Return the training and validation data of Keras' ``validation_split``."""
        cut = math.floor(len(self) * (1.0 - fraction))
        if not 0 < cut < len(self):
            raise OptionError(
                f"validation_split={fraction} leaves none of {len(self)} samples for training, or "
                "none for validation; pass more data, or a fraction between 0 and 1"
            )
        training = Samples(**self.arguments)
        training.rows = self.rows[:cut]
        validation = Samples(**self.arguments | {"class_weight": None})
        validation.rows = self.rows[cut:]
        return training, validation

    def batch(self, indices: Array, factors: Array | None = None) -> Nested:
        """Return a batch in the form that ``train_step`` receives.

        Args:
            indices: The positions of its samples in `rows`.
            factors: A factor for the weight of each sample.
        """
        rows = indices + self.rows.start
        x, y, weights = keras.tree.map_structure(lambda a: _take(a, rows), self._arrays)
        if self._class_weight and y is not None:
            weights = _scale(weights, _class_weights(np.asarray(y), self._class_weight), y)
        if factors is not None and weights is None:
            weights = keras.tree.map_structure(lambda target: _scale(None, factors, target), y)
        elif factors is not None:
            weights = keras.tree.map_structure(lambda own: _scale(own, factors, own), weights)
        batch = keras.utils.pack_x_y_sample_weight(x, y, weights)
        return keras.tree.lists_to_tuples(batch) if NAME == "tensorflow" else batch


def _library(x: object) -> str:
    return type(x).__module__.partition(".")[0]


def _indexable(x: Any) -> Any:
    if hasattr(x, "tocsr"):
        return x.tocsr()
    # JAX would compile and run a program for each batch.
    return np.asarray(x) if _library(x) in ("jax", "jaxlib") else x


def _take(array: Any, rows: Array) -> Any:
    """Return some rows of an array, converted as Keras converts the whole array."""
    floatx = keras.config.floatx()
    if array is None:
        return None
    if _library(array) == "tensorflow":
        import tensorflow as tf

        taken = tf.gather(array, rows)
        taken = tf.cast(taken, floatx) if taken.dtype.is_floating else taken
        return taken if NAME == "tensorflow" else taken.numpy()
    if hasattr(array, "tocsr"):
        return _sparse_batch(array[rows].astype(floatx))
    if hasattr(array, "iloc"):
        frame = array.iloc[rows]
        frame = frame.to_frame() if frame.ndim == 1 else frame
        has_floats = any(dtype.kind == "f" for dtype in frame.dtypes)
        taken = frame.to_numpy(floatx if has_floats else None)
    elif isinstance(array, np.ndarray):
        taken = np.asarray(array[rows])
    elif _library(array) == "torch":
        taken = array[rows].detach()
        if NAME == "torch":  # It may be on the GPU already.
            return keras.ops.cast(taken, floatx) if taken.is_floating_point() else taken
        taken = taken.cpu().numpy()
    else:  # HDF5 reads only ascending rows.
        ascending, inverse = np.unique(rows, return_inverse=True)
        taken = np.asarray(array[ascending])[inverse]
    if taken.dtype.kind in "OSU" and NAME == "tensorflow":
        return keras.ops.convert_to_tensor(taken.tolist())
    return taken.astype(floatx, copy=False) if taken.dtype.kind == "f" else taken


def _sparse_batch(matrix: Any) -> Any:
    """Convert a sparse matrix of SciPy. Only TensorFlow trains on sparse batches on all ranks."""
    if NAME != "tensorflow":
        return matrix.toarray()
    import tensorflow as tf

    entries = matrix.sorted_indices().tocoo()
    return tf.SparseTensor(np.stack([entries.row, entries.col], 1), entries.data, entries.shape)


def _class_weights(y: Array, class_weight: Mapping[int, float]) -> Array:
    if y.ndim > 1:
        y = y.argmax(-1) if y.shape[-1] > 1 else y[..., 0]
    classes = np.round(y).astype(int)
    weights = np.ones(classes.shape)
    for number, weight in class_weight.items():
        weights[classes == int(number)] = weight
    return weights


def _scale(weights: Any, factors: Array, targets: Any) -> Array:
    """Multiply a batch's sample weights, which may be None, by factors for their leading axes."""
    if weights is None:
        # Keras adds at most one axis to fit the loss, which lacks the last axis of the targets.
        weights = np.ones([1] * max(1, len(targets.shape) - 1))
    else:
        weights = keras.ops.convert_to_numpy(weights) if NAME == "torch" else np.asarray(weights)
    axes = max(weights.ndim, factors.ndim)
    left, right = (x.reshape(x.shape + (1,) * (axes - x.ndim)) for x in (weights, factors))
    product: Array = (left * right).astype(keras.config.floatx())
    return product
