"""Find out what a Keras optimizer needs together to update a variable."""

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

#: Options that are applied before or after the update, by the sharded optimizer itself.
_WITHOUT = {
    **dict.fromkeys(("clipnorm", "clipvalue", "global_clipnorm"), None),
    **dict.fromkeys(("loss_scale_factor", "gradient_accumulation_steps"), None),
    "use_ema": False,
}


def is_elementwise(optimizer: Any) -> bool:
    """Take some steps on small variables: whole ones, single ones and halves; compare the bits.

    Returns:
        Whether it updates each element by itself, as Adam does, so that a variable may be cut. If
        not, it needs whole variables, as Adafactor, Lamb and Muon do. No trial can prove that an
        update stays elementwise after a warm-up, so only Keras's updates and ours qualify.

    Raises:
        UnsupportedError: the update of one variable depends on others, or cannot be tried.
    """
    kind = type(optimizer).__name__
    try:
        with backend.outside_graph():
            scope = try_updates(partial(_train, optimizer))
    except Exception as error:
        raise UnsupportedError(
            f"shard: a trial step of a copy of {kind}, made from its get_config(), failed "
            f"({type(error).__name__}: {error}), so its state cannot be divided among the ranks; "
            "leave shard out, or use another optimizer"
        ) from error
    if scope is None:
        raise UnsupportedError(
            f"shard: {kind} updates each variable by what it knows of all others, or at random, "
            "so its state cannot be divided among the ranks; leave shard out, or use another "
            "optimizer"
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
