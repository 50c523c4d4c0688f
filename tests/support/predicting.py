"""Predictions without a framework, on ranks that are threads."""

from collections.abc import Callable
from typing import Any

import numpy as np

from hpc_dl import prediction, world
from hpc_dl.comm import Communicator, run_threads
from hpc_dl.errors import HpcDlError, Interrupted


def indices(samples: int, batch_size: int) -> prediction.Indexed:
    """Return batches whose data are the indices of their samples."""

    def read(numbers, seed):
        for number in numbers:
            data = np.arange(number * batch_size, min(samples, (number + 1) * batch_size))
            yield prediction.Batch(data, len(data))

    layout = {"samples": samples, "batch_size": batch_size}
    return prediction.Indexed(-(-samples // batch_size), read, layout)


def on_threads(size: int, call: Callable[[], Any]) -> list[Any]:
    """Return each rank's result, or the exception of hpc_dl that it has raised."""

    def main(comm: Communicator) -> Any:
        world.init_framework(comm)
        try:
            return call()
        except (HpcDlError, Interrupted) as error:
            Interrupted.raised = False  # This process goes on.
            return error
        finally:
            world.shutdown()

    return run_threads(size, main)


def predict(size: int, function: Callable[[Any], Any], source: Any, **options: Any) -> list[Any]:
    """Like `on_threads`, for a function of a batch."""
    return on_threads(
        size, lambda: prediction.predict(lambda x, _: function(x), source, show=False, **options)
    )


def error_of(results: list[Any], kind: type[BaseException]) -> str:
    """Return the message of the exception that all ranks have raised."""
    assert all(isinstance(x, kind) for x in results), results
    (message,) = {getattr(x, "message", str(x)) for x in results}
    return message
