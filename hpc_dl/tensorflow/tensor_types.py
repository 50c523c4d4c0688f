"""Type aliases for the signatures of the TensorFlow adapter."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import tensorflow as tf

if TYPE_CHECKING:
    import keras

#: Anything that ``tf.convert_to_tensor`` accepts, such as a tensor, variable, array or number.
type TensorLike = tf.types.experimental.TensorLike
#: A dense or a sparse gradient.
type TensorOrSlices = tf.Tensor | tf.IndexedSlices
#: A variable of TensorFlow or of Keras 3.
type Variable = tf.Variable | keras.Variable
#: Tensors and variables in a structure that ``tf.nest`` can flatten.
type Nested = TensorOrSlices | Variable | Sequence[Nested] | Mapping[str, Nested]
#: A source of a gradient tape, and its gradient.
type SourceAndGradient = tuple[Variable | tf.Tensor, TensorOrSlices | None]
