"""Patches of Lightning's internals.

More are in ``hpc_dl.launch.rank``: they apply to scripts that do not import hpc_dl, so the
launcher installs them without importing torch or Lightning.
"""

import functools
from collections.abc import Callable
from typing import Any

from hpc_dl.core.patching import patch


class Patches:
    """Wraps methods of single objects, at points of the loops that have no hook."""

    def __init__(self, is_active: Callable[[], bool]):
        """Start with no patches. While ``is_active()`` is false, the wrappers are bypassed."""
        self._is_active = is_active
        self._previous: list[tuple[Any, str, Any]] = []

    def wrap(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Make ``owner.name(*args)`` call ``wrapper(original, *args)``."""
        original = getattr(owner, name)

        def method(*args: Any, **kwargs: Any) -> Any:
            if self._is_active():
                return wrapper(original, *args, **kwargs)
            return original(*args, **kwargs)

        self._previous.append((owner, name, vars(owner).get(name)))
        setattr(owner, name, method)

    def remove(self) -> None:
        """Restore the original methods."""
        while self._previous:
            owner, name, previous = self._previous.pop()
            if previous is None:
                delattr(owner, name)
            else:
                setattr(owner, name, previous)


@patch(
    "pytorch_lightning.trainer.connectors.accelerator_connector",
    replaces=["_AcceleratorConnector.__init__"],
    feature="Trainer(strategy=HpcDlStrategy(...))",
)
def intercept_strategy(module: Any, convert: Callable[[Any], None]) -> None:
    """Pass the ``strategy`` argument of every standalone Trainer to ``convert`` first."""
    connector = module._AcceleratorConnector
    init = connector.__init__

    @functools.wraps(init)
    def converting_init(self: Any, *args: Any, **kwargs: Any) -> None:
        convert(kwargs.get("strategy"))
        init(self, *args, **kwargs)

    connector.__init__ = converting_init


def keep_sigterm_local(trainer: Any) -> None:
    """Stop a Trainer from broadcasting its SIGTERM flag.

    With a process group, Lightning broadcasts the flag in every step and reads it from the device.
    That would stall the host, and make asynchronous ranks wait for each other.
    """
    signals = trainer._signal_connector
    trainer.fit_loop.epoch_loop._broadcast_sigterm_tensor = _do_nothing
    signals._sigterm_notifier_fn = functools.partial(_note_sigterm, signals)


def _do_nothing() -> None:
    pass


def _note_sigterm(signals: Any, *_: Any) -> None:
    signals.received_sigterm = True
