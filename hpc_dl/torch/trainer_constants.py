"""Apply the `Checkpointer`'s rule for changed constants to a trainer's optimizers and schedulers.

Lightning and Transformers create and load these objects themselves, so no `Checkpointer` tracks
them.
"""

import json
import math
from collections.abc import Sequence
from functools import partial
from itertools import starmap
from typing import Any

from hpc_dl.checkpoint.ranks.coordination import RanksOverCollectives
from hpc_dl.checkpoint.script_checks.constants import Change, Constants
from hpc_dl.checkpoint.script_checks.resume import Resume
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.errors import CheckpointError
from hpc_dl.runs.experiment import Decision
from hpc_dl.world import current


class TrainerConstants:
    """The constants with which a script has created these objects. Record them before any load.

    Args:
        optimizers: The trainer's optimizers.
        schedulers: Their schedulers.
        epoch_steps: The optimizer steps in an epoch, if that is known and a scheduler counts them.
    """

    def __init__(
        self, optimizers: Sequence[Any], schedulers: Sequence[Any], epoch_steps: float = math.inf
    ):
        self._epoch_steps = math.ceil(epoch_steps) if math.isfinite(epoch_steps) else None
        self._tracked = TrackedObjects(has_generators=False)
        for kind, things in (("optimizer", optimizers), ("scheduler", schedulers)):
            for number, thing in enumerate(things, 1):
                if hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict"):
                    self._tracked.add({kind if number == 1 else f"{kind}{number}": thing})
        self._settings: dict[str, Any] = {}
        self._constants = Constants(self._tracked, self._settings)
        self._constants.record(current().comm.size, replaces=True)

    def describe(self) -> str:
        """Return the constants that are in effect, for a checkpoint."""
        return json.dumps({**self._settings, "epoch_steps": self._epoch_steps})

    def resume(self, saved: str, step: int, decision: Decision, saved_size: int = 0) -> None:
        """Put accepted changes into effect, once the objects have loaded a checkpoint. Collective.

        Args:
            saved: The checkpoint's result of `describe`, or an empty string if it has none.
            step: The checkpoint's step.
            decision: The relation between this start and the checkpoint.
            saved_size: The world size that saved it, if the steps per epoch are to be compared.

        Raises:
            CheckpointError: A change is not accepted or cannot be applied, or a schedule would
                lose its place in the data. Raised on every rank.
        """
        size = current().comm.size
        settings = json.loads(saved or "{}")
        advice = self._batch_advice(settings.get("epoch_steps")) if saved_size else ""
        if not advice:  # The world size matters only through the steps per epoch.
            saved_size = size
        resume = Resume(step, settings, saved_size, size, decision, is_elastic=False)
        ranks = RanksOverCollectives(current().comm)
        run = partial(ranks.run_and_reduce, f"loading step {step}")
        with current().group.operation("checkpoint", "constants"):
            changes = run(lambda: None, finish=lambda _: self._review(resume, advice))
            run(lambda: self._constants.apply(resume, list(starmap(Change, changes))))

    def _batch_advice(self, saved_steps: int | None) -> str:
        if None in (saved_steps, self._epoch_steps) or saved_steps == self._epoch_steps:
            return ""
        return (
            "Keep the global batch: choose the batch size or the gradient accumulation so that an "
            f"epoch has {saved_steps} steps again, instead of {self._epoch_steps}"
        )

    def _review(self, resume: Resume, batch_advice: str) -> list[Change]:
        changes = self._constants.review(resume, batch_advice)
        if changes and (extended := next(self._constants.extended_optimizers(), None)):
            raise CheckpointError(
                f"the script has changed {changes[0]}, which cannot take effect because "
                f"{extended!r} has gained a parameter group in training. Restore the former value, "
                "or start a new run in another directory"
            )
        return changes
