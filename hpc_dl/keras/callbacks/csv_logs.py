"""Make a resumed ``fit`` continue the files of its ``CSVLogger``s, with each epoch once."""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

from hpc_dl.keras.callbacks.state import with_nested
from hpc_dl.training.keras_api import keras_of


def append_to_logs(callbacks: list[Any], model: Any) -> list[Any]:
    """Make each ``CSVLogger`` keep the earlier epochs, and return those that were changed."""
    loggers = [x for x in _loggers(callbacks, model) if not x.append]
    for logger in loggers:
        logger.append = True
    return loggers


def log_lengths(callbacks: list[Any], model: Any) -> list[tuple[str, int]]:
    """Return the name and the length in bytes of each open log, for a checkpoint."""
    lengths = []
    for logger in _loggers(callbacks, model):
        with suppress(AttributeError, OSError, ValueError):  # It is not open.
            lengths.append((str(logger.filename), int(logger.csv_file.tell())))
    return lengths


def cut_logs(callbacks: list[Any], model: Any, lengths: Iterable[Sequence[Any]]) -> None:
    """Remove the epochs that an unfinished fit has logged after its checkpoint, and will repeat.

    A log with ``append=True`` is kept, because other runs may have added their lines meanwhile.
    Call this before `append_to_logs`.
    """
    own = {str(logger.filename) for logger in _loggers(callbacks, model) if not logger.append}
    for name, length in lengths:
        if name in own and os.path.isfile(name) and os.path.getsize(name) > length:
            os.truncate(name, length)


def _loggers(callbacks: list[Any], model: Any) -> list[Any]:
    kind = keras_of(model).callbacks.CSVLogger
    return [x for x in with_nested(callbacks) if isinstance(x, kind)]
