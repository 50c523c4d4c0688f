"""Test whether a Keras optimizer may be sharded by rows, by variable, or not at all."""

from collections.abc import Sequence
from functools import partial
from typing import Any

import keras
import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.errors import UnsupportedError
from hpc_dl.keras import backend
from hpc_dl.keras.server_optimizer import apply_arrays
from hpc_dl.sync.zero.scope import SHAPE, Scope, try_updates

#: The sharded optimizer itself applies these options around the update, so the trial omits them.
_WITHOUT = {
    **dict.fromkeys(("clipnorm", "clipvalue", "global_clipnorm"), None),
    **dict.fromkeys(("loss_scale_factor", "gradient_accumulation_steps"), None),
    "use_ema": False,
}


def is_elementwise(optimizer: Any) -> bool:
    """Return whether an optimizer's update is elementwise, so that variables may be split.

    Small variables are trained together, separately and in halves, and compared bitwise. Adam is
    elementwise; Adafactor, Lamb and Muon need full variables. No trial can prove that an update
    stays elementwise after a warm-up, so only the updates of Keras and of this package qualify.

    Raises:
        UnsupportedError: The update of one variable depends on the others, or the trial failed.
    """
    kind = type(optimizer).__name__
    try:
        with backend.outside_graph():
            scope = try_updates(partial(_train, optimizer))
    except Exception as error:
        raise UnsupportedError(
            f"shard: a trial step of a copy of {kind}, made from its get_config(), failed "
            f"({type(error).__name__}: {error}), so its state cannot be sharded; remove shard=, "
            "or use another optimizer"
        ) from error
    if scope is None:
        raise UnsupportedError(
            f"shard: in {kind}, the update of a variable depends on the others, or is random, so "
            "its state cannot be sharded; remove shard=, or use another optimizer"
        )
    updates = type(optimizer).update_step, type(optimizer)._backend_update_step
    is_known = all(f.__module__.startswith(("keras.", "hpc_dl.")) for f in updates)
    return scope is Scope.ELEMENTS and is_known


def _train(optimizer: Any, groups: Sequence[Sequence[int]], parts: Sequence[slice]) -> list[Array]:
    """Train copies of the optimizer; see ``Train``."""
    generator = np.random.default_rng(0)
    values = generator.normal(size=(2, *SHAPE)).astype(np.float32)
    gradients = generator.normal(size=(3, 2, *SHAPE)).astype(np.float32)
    config = {**optimizer.get_config(), "learning_rate": 0.01}
    config.update({key: value for key, value in _WITHOUT.items() if key in config})
    for members in groups:
        for rows in parts:
            copy = type(optimizer).from_config(dict(config))
            variables = [
                keras.Variable(values[number][rows].copy(), dtype="float32", name="kernel")
                for number in members
            ]
            for step in gradients:
                given = [step[number][rows].copy() for number in members]
                apply_arrays(copy.apply, given, variables)
            for number, variable in zip(members, variables, strict=True):
                values[number][rows] = backend.to_numpy(variable)
    return list(values)
