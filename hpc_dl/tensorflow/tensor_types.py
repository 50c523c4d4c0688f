"""Type aliases for the signatures of the TensorFlow adapter."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, TypeAlias, Union

import tensorflow as tf

if TYPE_CHECKING:
    import keras

#: Anything that ``tf.convert_to_tensor`` accepts, such as a tensor, variable, array or number.
TensorLike: TypeAlias = tf.types.experimental.TensorLike
#: A dense or a sparse gradient.
TensorOrSlices: TypeAlias = tf.Tensor | tf.IndexedSlices
#: A variable of TensorFlow or of Keras 3.
Variable: TypeAlias = Union[tf.Variable, "keras.Variable"]
#: Tensors and variables in a structure that ``tf.nest`` can flatten.
Nested: TypeAlias = TensorOrSlices | Variable | Sequence["Nested"] | Mapping[str, "Nested"]
#: A source of a gradient tape, and its gradient.
SourceAndGradient: TypeAlias = tuple[Variable | tf.Tensor, TensorOrSlices | None]
