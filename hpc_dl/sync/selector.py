"""Keep the choice of ``compression="auto"`` equal on all ranks and across resumed runs."""

import logging
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

import numpy as np

from hpc_dl.compress import Policy, policy_of
from hpc_dl.compress.policy import (
    DEFAULT_CANDIDATES,
    longest_warmup,
    without_default_warmups,
)
from hpc_dl.core.arrays import Parameter
from hpc_dl.errors import MismatchError
from hpc_dl.sync.rank_state import CHOICE_KEY, Saved
from hpc_dl.world.group import Group

if TYPE_CHECKING:
    from hpc_dl.sync.auto.choose import Chooser

log = logging.getLogger("hpc_dl.compress")
#: Default candidates of earlier releases. A run that has chosen one continues with it.
_FORMER_CANDIDATES = ("int8", "eden")


class CompressionSelector:
    """The compression policy of one optimizer; ``auto`` replaces it by one of its candidates."""

    def __init__(self, group: Group, policy: Policy):
        """Start measuring steps if there is a choice to make. Collective."""
        self.policy = policy
        """The compression policy currently in effect."""
        self._group = group
        self._auto = policy.auto
        self._chosen: str | None = None
        self._loaded: str | None = None
        self._seen_steps = False
        self._warmup_left = 0
        self._generation = 0
        """The group's generation at the last choice."""
        self._chooser: Chooser | None = None
        self.has_repeats = False
        """Whether a pass has added to reduced gradients, which the choice does not tolerate."""
        if policy.auto is not None:
            from hpc_dl.sync.auto import choose

            self._chooser = choose.Chooser(policy.auto, group.counter("compression.auto"))
            specs = policy.auto.candidates
            if specs == DEFAULT_CANDIDATES:
                specs += _FORMER_CANDIDATES
            policies = [policy_of(spec) for spec in ("none", *specs)]
            # A choice has no warm-up if `auto` has returned to it.
            policies += [without_default_warmups(policy) for policy in policies]
            self._candidates = {_spec(policy): policy for policy in policies}

    @property
    def automatic(self) -> bool:
        """Whether ``auto`` chooses, or has chosen, the policy."""
        return self._auto is not None

    @property
    def deciding(self) -> bool:
        """Whether ``auto`` is still measuring steps, to make or revise its choice."""
        return self._chooser is not None

    @property
    def is_timing(self) -> bool:
        """Whether ``auto`` needs the times of this step; it ignores those of a warm-up."""
        return self._chooser is not None and self._warmup_left <= 0

    def note_gradient(self, when: float | None = None) -> None:
        """Record that a gradient is ready, now or at the ``time.perf_counter`` value ``when``."""
        if self._chooser is not None:
            self._chooser.note_gradient(when)

    def decide(
        self,
        began: float,
        waited: float,
        parameters: Iterable[Parameter],
        capacity: int,
        device: Any = None,
    ) -> bool:
        """Record a reduced step, and choose a policy if a choice is due. Collective.

        Args:
            began: The ``time.perf_counter`` value at the end of backward.
            waited: The seconds spent waiting for the reduction.
            parameters: All dense gradients, in the order in which they become ready.
            capacity: The bucket size in bytes.
            device: The ``torch.device`` of the gradients; None for the host.

        Returns:
            True if the caller must detach its reducers and create new ones: either the policy has
            changed, or it was chosen for the first time, and loaded states can only now be
            attached.

        Raises:
            MismatchError: On all ranks, if they have loaded states with different choices.
        """
        self._seen_steps = True
        if self._chosen is not None and self._generation != self._group.generation:
            self._chooser = None  # New ranks have loaded the choice, and take it to be final.
        chooser = self._chooser
        if chooser is None:
            return False
        self._warmup_left -= 1
        chooser.record_step(began, waited)
        if not (chooser.is_due() and self._group.none_joined()):
            return False
        before, loaded = self.policy, self._loaded_anywhere()
        if loaded is None:
            comm = self._group.comm
            policy = chooser.choose(comm, list(parameters), capacity, device)
            self._adopt(policy, chooser.is_final)
        else:
            self._adopt(self._candidates[loaded])
        return before.auto is not None or self.policy.rules != before.rules

    def avoid_compounding(self) -> bool:
        """After ``has_repeats``, adopt the last candidate that tolerates them; see ``decide``."""
        if not self.has_repeats:
            return False
        from hpc_dl.compress.compatibility import error_compounds

        assert self._auto is not None
        self.has_repeats = False
        policies = map(policy_of, ("none", *self._auto.candidates))
        *_, policy = (p for p in policies if not any(error_compounds(r.scheme) for r in p.rules))
        if self._group.comm.rank == 0:
            log.info(
                "compression=auto: backward() adds to averaged gradients, which %s would quantize "
                "again; from now on: %s",
                self.policy.rules[0].scheme.name,
                policy.rules[0].scheme.name if policy.rules else "none",
            )
        self._adopt(policy)
        return True

    def state_dict(self) -> Saved:
        """Return the choice as an entry of a saved state, or an empty dict before any choice."""
        chosen = self._chosen or self._loaded
        return {} if chosen is None else {CHOICE_KEY: {"chosen": np.array(chosen)}}

    def load_state_dict(self, saved: Saved) -> None:
        """Adopt a saved choice: at once before the first step, later at the next decision."""
        if self._auto is None or CHOICE_KEY not in saved:
            return
        loaded = str(saved[CHOICE_KEY]["chosen"])
        if loaded not in self._candidates:
            log.warning(
                "the state of compression=auto was saved with the choice %s, which is not among "
                "the current candidates (%s); choosing again",
                loaded,
                "; ".join(_spec(policy_of(spec)) for spec in self._auto.candidates),
            )
        elif self._chosen is not None:
            if loaded != self._chosen:
                log.warning(
                    "the state of compression=auto was saved with the choice %s; this run has "
                    "already chosen %s, and keeps it",
                    loaded,
                    self._chosen,
                )
        elif self._seen_steps:
            self._loaded = loaded
        else:
            self._adopt(self._candidates[loaded])

    def _adopt(self, policy: Policy, final: bool = True) -> None:
        self.policy = self.policy._replace(rules=policy.rules, auto=None)
        self._chosen, self._loaded = _spec(policy), None
        self._warmup_left = longest_warmup(policy)
        self._generation = self._group.generation
        if final:
            self._chooser = None

    def _loaded_anywhere(self) -> str | None:
        """Agree on the choice that ranks have loaded since the first step, if any has."""
        specs = list(self._candidates)
        mine = -1 if self._loaded is None else specs.index(self._loaded)
        everyone = (
            self._group.comm.allgather_into_array(np.array([mine], np.int64)).reshape(-1).tolist()
        )
        found = sorted({index for index in everyone if index >= 0})
        if len(found) > 1:
            raise MismatchError(
                "ranks have loaded states of compression=auto with different choices: "
                f"{' and '.join(specs[index] for index in found)}; load those of the same step"
            )
        return specs[found[0]] if found else None


def _spec(policy: Policy) -> str:
    return policy.rules[0].scheme.describe() if policy.rules else "none"
