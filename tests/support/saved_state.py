"""Copy a state as a checkpoint would restore it: plain values, and tensors in new memory."""

import sys
from typing import Any

import numpy as np


def saved(state: Any) -> Any:
    """Return the content of a file for a state; it shares no memory with it."""
    torch, keras = sys.modules.get("torch"), sys.modules.get("keras")
    if state is None or type(state) in (bool, int, float, str):
        return state
    if type(state) in (list, tuple):
        return type(state)(saved(value) for value in state)
    if type(state) is dict:
        assert all(type(key) in (str, int) for key in state), list(state)
        return {key: saved(value) for key, value in state.items()}
    if torch is not None and isinstance(state, torch.Tensor):
        return torch.empty(state.shape, dtype=state.dtype).copy_(state.detach())
    if keras is not None and isinstance(state, keras.Variable):
        return np.array(keras.ops.convert_to_numpy(state.value))
    if isinstance(state, np.ndarray | np.generic):
        return state.copy()
    raise AssertionError(f"{type(state).__name__} cannot be in a file")
