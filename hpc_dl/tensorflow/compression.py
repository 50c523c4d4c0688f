"""Horovod's ``Compression`` for TensorFlow: casts that are applied before tensors are sent."""

from typing import Any, ClassVar

import tensorflow as tf

from hpc_dl.compress import Policy
from hpc_dl.sync.options import CastTable


class Compressor:
    """Base class for Horovod-style compressors."""

    #: The dtype in which floating-point tensors are sent, if the compressor is a plain cast.
    wire_dtype: ClassVar[tf.DType | None] = None

    @classmethod
    def compress(cls, tensor: tf.Tensor) -> tuple[tf.Tensor, tf.DType]:
        """Return the tensor to send, and the context for ``decompress``."""
        if cls.wire_dtype is None or not tensor.dtype.is_floating:
            return tensor, tensor.dtype
        return tf.cast(tensor, cls.wire_dtype), tensor.dtype

    @classmethod
    def decompress(cls, tensor: tf.Tensor, ctx: tf.DType) -> tf.Tensor:
        """Return the tensor in its original dtype."""
        return tf.cast(tensor, ctx)


class NoneCompressor(Compressor):
    """Send gradients uncompressed."""


class FP16Compressor(Compressor):
    """Send float16: half the bytes, 11 bits of precision, up to 65504."""

    wire_dtype = tf.float16


class BF16Compressor(Compressor):
    """Send bfloat16: half the bytes, 8 bits of precision, the range of float32."""

    wire_dtype = tf.bfloat16


class Compression:
    """The built-in casts: ``none``, ``fp16`` and ``bf16``."""

    none = NoneCompressor
    fp16 = FP16Compressor
    bf16 = BF16Compressor


CASTS = CastTable(none=NoneCompressor, fp16=FP16Compressor, bf16=BF16Compressor)
find_compressor = CASTS.find_compressor
parse_gradient_compression = CASTS.parse_gradient_compression


def graph_cast(compression: Any) -> Any:
    """Return the compressor class that casts gradients inside the graph.

    Compressors other than casts run on the host; for them, the returned class does nothing.

    Args:
        compression: The result of ``parse_gradient_compression``.
    """
    if isinstance(compression, Policy):
        return CASTS.get(compression.cast or "none")
    return compression
