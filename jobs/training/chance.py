"""Detect a run whose loss has climbed back to chance, the cross-entropy of a uniform guess.

Such a run has lost all that it had learned, although its parameters are finite.
"""

import logging
import math
from collections import deque
from collections.abc import Mapping
from typing import Any

from hpc_dl.checkpoint.ranks.coordination import all_maxima
from hpc_dl.core.averages import median
from hpc_dl.observe.divergence import Divergence
from hpc_dl.world import Group

log = logging.getLogger("hpc_dl")

#: The loss is judged by its median over this many steps, which a few bad batches cannot move.
WINDOW = 25
#: A run has learned once that median is below the first fraction of chance, and is back at chance
#: while it is above the second.
LEARNED, BACK = 0.75, 0.95


class ChanceWatcher:
    """Follows the training loss of one rank.

    Args:
        classes: The number of classes or tokens that the model chooses from.
        group: The ranks of the job.
    """

    def __init__(self, classes: int, group: Group):
        self._classes, self._group = classes, group
        self._chance = math.log(max(classes, 1))
        self._losses = deque[float](maxlen=WINDOW)
        self._lowest = self._chance
        """The lowest median so far."""
        self._last_good_step = 0
        """The last step whose median was not at chance."""
        self._has_warned = False

    def add(self, step: int, loss: float) -> None:
        """Record a step's loss. Rank 0 warns when its loss returns to chance for the first time."""
        self._losses.append(loss)
        if len(self._losses) < WINDOW:
            return
        latest = median(self._losses)
        self._lowest = min(self._lowest, latest)
        if latest <= BACK * self._chance:
            self._last_good_step = step
        elif self._has_learned(self._lowest) and not self._has_warned:
            self._has_warned = True
            if self._group.comm.rank == 0:
                found = self._describe(self._lowest, step)
                log.warning("%s; the run fails unless it recovers", found)

    def result(self) -> Divergence | None:
        """Return a divergence if the run has learned, and all ranks are at chance now.

        Collective: every rank must call it.
        """
        latest = median(self._losses) if len(self._losses) == WINDOW else math.inf
        row = [-self._lowest, latest <= BACK * self._chance, self._last_good_step]
        if self._group.comm.size > 1:
            row = all_maxima(self._group, "chance", row)
        lowest, is_better, last_good_step = -row[0], row[1], int(row[2])
        if is_better or not self._has_learned(lowest):
            return None
        return self._describe(lowest, last_good_step + 1)

    def _has_learned(self, lowest: float) -> bool:
        return lowest < LEARNED * self._chance

    def _describe(self, lowest: float, step: int) -> Divergence:
        found = Divergence(step, step, "")
        found.symptom = (
            f"the loss fell to {lowest:.3g}, and climbed back to chance "
            f"(ln {self._classes} = {self._chance:.3g})"
        )
        return found

    def state_dict(self) -> dict[str, Any]:
        """Return what a resumed run needs to reach the same result."""
        return {"latest": list(self._losses), "lowest": self._lowest, "step": self._last_good_step}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load a `state_dict`. An empty one, as of an earlier release, starts afresh."""
        self._losses = deque(state.get("latest", ()), maxlen=WINDOW)
        self._lowest = state.get("lowest", self._chance)
        self._last_good_step = state.get("step", 0)
