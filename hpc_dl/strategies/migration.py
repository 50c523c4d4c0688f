"""Convert the per-rank state that an earlier release saved under a strategy to the current form.

The state has no version number, so each step recognizes an earlier form by a missing key.
"""

from collections.abc import Mapping
from typing import Any

from hpc_dl.strategies.allreduce import AllReduce
from hpc_dl.strategies.base import Strategy
from hpc_dl.strategies.diloco import DiLoCo, SparseLoCo
from hpc_dl.strategies.local_sgd import PostLocal


def migrate(saved: Mapping[str, Any], strategy: Strategy) -> dict[str, Any]:
    """Return a result of ``Session.rank_state`` with the entries that its release lacked.

    Args:
        strategy: The strategy that is to resume from it.
    """
    state = dict(saved["replica"])
    if "meetings" in state:
        state.setdefault("earlier", 0)
        if isinstance(strategy, DiLoCo | SparseLoCo) and "fragments" not in state:
            # The whole model was the only fragment, and was never in transit during a save.
            state |= {"fragments": {"0": dict(state)}, "transfer": None}
        if isinstance(strategy, PostLocal):
            # The first phase averaged weights, so the ranks' optimizer states differ. Averaging
            # gradients from there would let the weights drift apart.
            state.setdefault("synchronous", None)
    if isinstance(strategy, AllReduce) and "due" in state:
        state.setdefault("touched", True)
    return {"started": True, "checksum": None, **saved, "replica": state}
