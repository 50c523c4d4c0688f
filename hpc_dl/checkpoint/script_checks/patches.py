"""The patch that reveals untracked schedulers. Only a script that has one installs it."""

import functools
from collections.abc import Callable
from typing import Any

from hpc_dl.core.patching import patch


@patch(
    "torch.optim.lr_scheduler",
    replaces=["LRScheduler.step", "CosineAnnealingWarmRestarts.step"],
    feature="the error for an untracked scheduler",
)
def observe_schedulers(module: Any, before_step: Callable[[Any, bool], None]) -> None:
    """Report each step of a scheduler, and whether it is given an epoch. torch has no such hook."""

    def observing(original: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(original)
        def step(self: Any, epoch: float | None = None) -> None:
            before_step(self, epoch is not None)
            original(self, epoch)

        return step

    module.LRScheduler.step = observing(module.LRScheduler.step)
    module.CosineAnnealingWarmRestarts.step = observing(module.CosineAnnealingWarmRestarts.step)
