"""The installed Lightning package: ``lightning.pytorch``, or else ``pytorch_lightning``.

The two have the same contents but distinct classes. A Trainer of either accepts callbacks and
loggers of the other, but only its own strategies.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import Any

from hpc_dl.errors import MissingComponentError

STANDALONE = "pytorch_lightning"


def _import_lightning() -> Any:
    try:
        standalone_only = find_spec("lightning") is None and find_spec(STANDALONE) is not None
        return import_module(STANDALONE if standalone_only else "lightning.pytorch")
    except ModuleNotFoundError as error:
        raise MissingComponentError(
            f"hpc_dl.lightning needs Lightning ({error}); run `pip install 'hpc_dl[lightning]'`"
        ) from error


pl = _import_lightning()
Callback: Any = pl.Callback
Logger: Any = pl.loggers.Logger
DDPStrategy: Any = pl.strategies.DDPStrategy


def is_a(thing: object, *names: str) -> bool:
    """Return whether an object is an instance of one of the named classes, of either package."""
    return any(kind.__name__ in names for kind in type(thing).__mro__)
