"""Patches of Keras internals for the callbacks, tested on Keras 3.16 and ``tf_keras`` 2.21.

They are installed at import, because ``model.fit(..., callbacks=[Callback()])`` looks up the method
before it creates the callback. Calls without our callbacks are unchanged.
"""

import functools
import threading
from typing import Any

from hpc_dl.core.import_hooks import when_imported
from hpc_dl.keras.patches import reduce_evaluation_once


class _Calls(threading.local):
    callback_list: Any = None
    """The ``CallbackList`` whose ``set_model`` is running."""


_calls = _Calls()


def calling_callback_list() -> Any:
    """Return the ``CallbackList`` whose ``set_model`` is running, or None."""
    return _calls.callback_list


def _expose_callback_list(keras: Any) -> None:
    """Let callbacks find their list, to which Keras gives them no reference."""
    original = keras.callbacks.CallbackList.set_model

    @functools.wraps(original)
    def set_model(callbacks: Any, model: Any) -> None:
        outer, _calls.callback_list = _calls.callback_list, callbacks
        try:
            original(callbacks, model)
        finally:
            _calls.callback_list = outer

    keras.callbacks.CallbackList.set_model = set_model


reduce_evaluation_once()
when_imported("keras", _expose_callback_list)
when_imported("tf_keras", _expose_callback_list)
