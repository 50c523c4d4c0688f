"""Resolve the ``compression`` arguments of Horovod's API, for every framework.

A Horovod-style compressor is a class with ``compress(tensor) -> (tensor, context)`` and
``decompress(tensor, context) -> tensor``. Each adapter defines its own classes for the built-in
casts, because their ``wire_dtype`` is a dtype of the framework.
"""

from typing import Any

from hpc_dl.errors import OptionError
from hpc_dl.sync.options import gradient_compression


class CastTable(dict[str, Any]):
    """The built-in Horovod-style compressors of one framework, by name."""

    def find_compressor(self, compression: Any) -> Any:
        """Return the compressor for a single collective, given as a class or by name.

        Raises:
            OptionError: ``compression`` is neither a compressor nor a known name.
        """
        if isinstance(compression, str):
            if compression not in self:
                raise OptionError.unknown("compression", compression, self)
            return self[compression]
        if not (hasattr(compression, "compress") and hasattr(compression, "decompress")):
            raise OptionError(
                f"compression={compression!r}: pass Compression.none, .fp16 or .bf16, or a class "
                "with compress(tensor) and decompress(tensor, ctx)"
            )
        return compression

    def parse_gradient_compression(self, compression: Any) -> Any:
        """Parse the ``compression`` argument of an optimizer or a gradient tape.

        Returns:
            A ``Policy``, or the user's own Horovod-style compressor.

        Raises:
            OptionError: ``compression`` is neither.
        """
        return gradient_compression(compression, {cast: name for name, cast in self.items()})
