"""The wrappers with which a rehearsal observes a script. No other job installs them."""

import functools
import inspect
import os
from collections.abc import Callable
from typing import Any

import numpy as np
import xxhash

from hpc_dl.core.import_hooks import hide_frame
from hpc_dl.core.patching import patch
from hpc_dl.world import CallSignature, Group


def _call_first(owner: object, name: str, observe: Callable[..., None]) -> None:
    """Make a function pass its arguments to ``observe`` before it runs."""
    function = getattr(owner, name)

    @functools.wraps(function)
    def wrapper(*arguments: Any, **options: Any) -> Any:
        observe(*arguments, **options)
        try:
            return function(*arguments, **options)
        except BaseException as error:
            hide_frame(error)
            raise

    setattr(owner, name, wrapper)


def observe_collectives(observe: Callable[[CallSignature], None]) -> None:
    """Show each collective of the script to a function, but not those for gradients or saves."""

    def show(group: Group, call: CallSignature, *_: object, **__: object) -> None:
        observe(call)

    def show_gather(group: Group, call: CallSignature, *_: object, **__: object) -> None:
        if call.what == "allgather_object":
            observe(call)

    _call_first(Group, "run_for_script", show)
    _call_first(Group, "start_for_script", show)
    _call_first(Group, "run", show_gather)


@patch("h5py", replaces=["File.__init__"], feature="the rehearsal's check of HDF5 files")
def observe_hdf5(h5py: Any, observe: Callable[[Any, bool], None]) -> None:
    """Report each HDF5 file that is opened for writing, and whether ranks may share it that way."""

    def opening(
        file: object, name: object = None, mode: str = "r", *_: Any, **options: Any
    ) -> None:
        if isinstance(name, str | bytes | os.PathLike) and mode != "r":
            observe(name, mode == "r+" or options.get("driver") == "mpio")

    _call_first(h5py.File, "__init__", opening)


@patch(
    "keras",
    "tf_keras",
    replaces=["Model.evaluate"],
    feature="the rehearsal's check of evaluations",
)
def observe_evaluate(keras: Any, observe: Callable[[str, bool], None]) -> None:
    """Report a hash of the arrays of each evaluation, and whether a callback combines it."""
    signature = inspect.signature(keras.Model.evaluate)

    def evaluating(*arguments: Any, **options: Any) -> None:
        given = dict(zip(signature.parameters, arguments, strict=False)) | options
        callbacks = given.get("callbacks") or ()
        # fit() passes its list on to the validation.
        is_validation = hasattr(callbacks, "callbacks")
        callbacks = getattr(callbacks, "callbacks", callbacks)
        if not isinstance(callbacks, list | tuple):  # Keras accepts a single callback.
            callbacks = [callbacks]
        is_combined = any(
            is_validation or x._in_evaluate
            for x in callbacks
            if hasattr(x, "_in_evaluate")  # It is a MetricAverageCallback.
        )
        observe("" if is_combined else _hash_rows(given.get("x")), is_combined)

    _call_first(keras.Model, "evaluate", evaluating)


def _hash_rows(inputs: Any) -> str:
    """Hash the first array of some inputs in any order of its rows; other data gives ""."""
    if isinstance(inputs, dict | list | tuple):
        inputs = next(iter(inputs.values() if isinstance(inputs, dict) else inputs), None)
    if not isinstance(inputs, np.ndarray) or not inputs.ndim or inputs.dtype.hasobject:
        return ""
    return str(sum(xxhash.xxh3_64_intdigest(row.tobytes()) for row in inputs))
