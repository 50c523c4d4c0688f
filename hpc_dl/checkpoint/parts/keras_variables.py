"""Variables of Keras, whole or divided by ``keras.distribution.ModelParallel``.

On torch the value of a divided one is a ``DTensor``, of which each rank saves and reads its part.
"""

from collections.abc import Mapping
from typing import Any

import keras

from hpc_dl.core.arrays import StoredTensor
from hpc_dl.errors import CheckpointError
from hpc_dl.world import current, is_initialized


def is_model_parallel() -> bool:
    """Return whether Keras divides variables among devices."""
    return isinstance(keras.distribution.distribution(), keras.distribution.ModelParallel)


def check_distribution(name: str) -> None:
    """Check that the variables of an object can be saved.

    Raises:
        CheckpointError: Keras divides them among the ranks, on another backend than torch.
    """
    backend = keras.config.backend()
    if backend != "torch" and is_model_parallel() and is_initialized() and current().comm.size > 1:
        raise CheckpointError(
            f"{name}: keras.distribution.ModelParallel divides the variables among the ranks, and "
            f"a Checkpointer can read and write their parts on torch only, not on {backend}; set "
            "KERAS_BACKEND=torch, or leave out ModelParallel"
        )


def own_parts(name: str, variables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the variables of the object ``name``, with a ``TensorShard`` for each divided one."""
    found = dict(variables)
    for path, variable in variables.items():
        if _is_divided(variable):
            from hpc_dl.checkpoint.parts.dtensors import shard_of

            found[path] = shard_of(f"{name}/{path}", variable.value.detach())
    return found


def set_variable(variable: Any, saved: Any) -> None:
    """Assign a whole value, which may be a ``StoredTensor``; only this rank's part is read."""
    if _is_divided(variable):
        from hpc_dl.checkpoint.parts.dtensors import read_into

        read_into(variable.value, saved)
    elif isinstance(variable, keras.Variable) and isinstance(saved, StoredTensor):
        variable.assign(saved.read())  # as an array: what torch has saved needs no torch
    else:
        variable.assign(saved)


def _is_divided(variable: Any) -> bool:
    if keras.config.backend() != "torch" or not isinstance(variable, keras.Variable):
        return False
    from hpc_dl.checkpoint.parts.dtensors import is_dtensor

    return is_dtensor(variable.value)
