"""The patch that lets a ``Checkpointer`` count the batches of Accelerate's prepared loaders."""

from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any

from hpc_dl.core.patching import patch


@patch(
    "accelerate.data_loader",
    replaces=["DataLoaderShard.__iter__", "DataLoaderDispatcher.__iter__"],
    feature="the position of a prepared loader",
    required=True,
)
def wrap_prepared_iterators(module: Any, wrap: Callable[[Any, Any], Iterator[Any]]) -> None:
    """Pass each new iterator through ``wrap``, along with its loader."""

    def wrapped(original: Callable[[Any], Any]) -> Callable[[Any], Any]:
        @wraps(original)
        def iterate(loader: Any) -> Iterator[Any]:
            return wrap(loader, original(loader))

        return iterate

    for kind in (module.DataLoaderShard, module.DataLoaderDispatcher):
        kind.__iter__ = wrapped(kind.__iter__)
