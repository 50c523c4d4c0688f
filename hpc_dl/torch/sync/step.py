"""The state of one training step, from its first gradient to the update of the weights.

A plain loop goes through these phases::

    IDLE -> BACKWARD -> REDUCED -> SYNCHRONIZED -> IDLE

Other loops take the remaining transitions:

| Event                           | From              | To                                       |
|---------------------------------|-------------------|------------------------------------------|
| a pass begins                   | REDUCED, LATE     | LATE_BACKWARD if its gradients are late  |
|                                 | any               | BACKWARD otherwise                       |
| a late pass reaches a parameter | LATE_BACKWARD     | BACKWARD, which repeats the reduction    |
| that has had all its passes     |                   |                                          |
| a pass ends                     | BACKWARD          | ACCUMULATING, DEFERRED, REDUCED or       |
|                                 |                   | PASS_REDUCED                             |
|                                 | LATE_BACKWARD     | LATE                                     |
| ``synchronize()`` or ``step()`` | any               | SYNCHRONIZED                             |
| a scaler or clipping does that  | any               | AUTO_SYNCHRONIZED                        |
| the weights have been updated   | both synchronized | IDLE                                     |
| ``zero_grad()``                 | any               | IDLE                                     |

Only the methods of ``Step`` change the phase, and none of them communicates.
"""

import weakref
from collections.abc import Iterable
from enum import Enum, auto

import torch

#: Parameters, each with its gradient and that gradient's version counter at some earlier time.
_Versions = list[tuple[torch.Tensor, torch.Tensor, int]]


class Phase(Enum):
    """How far the gradients of a step have come on this rank."""

    IDLE = auto()
    """No gradient has arrived."""
    BACKWARD = auto()
    """A backward pass is running, or an exception has ended it."""
    ACCUMULATING = auto()
    """The gradients are local, and none has had all its passes."""
    DEFERRED = auto()
    """More passes may follow, so the reduction is left to them or to ``step()``."""
    PASS_REDUCED = auto()
    """ZeRO-2 has reduced one of several passes."""
    REDUCED = auto()
    """Backward has reduced the gradients, and the script may clip them."""
    LATE_BACKWARD = auto()
    """A further pass is running through parameters that were incomplete in the reduction."""
    LATE = auto()
    """Such a pass has ended, and its gradients are still local."""
    SYNCHRONIZED = auto()
    """The gradients are final, and only the update remains."""
    AUTO_SYNCHRONIZED = auto()
    """A ``GradScaler`` or clipping has made the gradients final, which the script cannot know."""


IN_BACKWARD = (Phase.BACKWARD, Phase.LATE_BACKWARD)
#: The phases in which a further gradient is late, repeats the reduction, or begins a new step.
AFTER_REDUCTION = (Phase.REDUCED, Phase.LATE_BACKWARD, Phase.LATE)
BEFORE_UPDATE = (Phase.SYNCHRONIZED, Phase.AUTO_SYNCHRONIZED)


class Step:
    """The phase of a step, and what has happened to each gradient in it."""

    def __init__(self, hooked: Iterable[torch.Tensor], phase: Phase = Phase.IDLE):
        self.phase = phase
        self.passes = dict.fromkeys(hooked, 0)
        """How many backward passes have given each hooked parameter a gradient."""
        self.completed = 0
        """The number of gradients that have had all their passes."""
        self.held: list[torch.Tensor] = []
        """Parameters that the next reduction includes, even if they are frozen by then."""
        self.late = LateGradients()
        self.graphs: dict[torch.Tensor, torch.Tensor] = {}
        """The local gradients that have an autograd graph, until they are reduced."""
        self._local: _Versions = []
        """The gradients that the last pass has left unreduced."""
        self._reduced: _Versions = []
        """Some or all of the gradients that backward has reduced."""
        self._sentinel: tuple[torch.Tensor, torch.Tensor | None] | None = None
        """One parameter and its reduced gradient, which is replaced if the model is cleared."""

    # --- transitions --------------------------------------------------------------------

    def begin_pass(self) -> None:
        """Record that a backward pass has produced its first gradient."""
        self.phase = Phase.LATE_BACKWARD if self.phase in AFTER_REDUCTION else Phase.BACKWARD

    def end_pass(self) -> None:
        """Record that a pass has ended. Unless a transition follows, ``step()`` reduces it."""
        self.phase = Phase.LATE if self.phase is Phase.LATE_BACKWARD else Phase.DEFERRED

    def accumulate(self) -> None:
        """Wait for the remaining passes of ``backward_passes_per_step``."""
        self.phase = Phase.ACCUMULATING
        self.watch_local([p for p, count in self.passes.items() if count])

    def mark_reduced(self, sentinel: torch.Tensor) -> None:
        """Record that backward has reduced the gradients, including that of ``sentinel``."""
        self.phase = Phase.REDUCED
        self._sentinel = (sentinel, sentinel.grad)

    def mark_pass_reduced(self) -> None:
        """Record that ZeRO-2 has reduced a pass, which may turn out to be the last."""
        self.phase = Phase.PASS_REDUCED

    def mark_unreduced(self) -> None:
        """Record that backward has added to the gradients, so that they need a reduction."""
        if self.phase is Phase.ACCUMULATING:
            self._local = []
        self.phase = Phase.BACKWARD if self.phase in IN_BACKWARD else Phase.DEFERRED

    def repeat(self, passes: int) -> None:
        """Make the pass that has begun the last of ``passes``, so that it is reduced too."""
        self.mark_unreduced()
        self.passes = dict.fromkeys(self.passes, passes - 1)
        self.completed = 0
        self.held = [p for p in self.passes if not p.requires_grad]
        self.late = LateGradients()
        self._local = []
        self._reduced = []
        self._sentinel = None

    def mark_synchronized(self, automatically: bool = False) -> None:
        """Record that the gradients are final."""
        self.phase = Phase.AUTO_SYNCHRONIZED if automatically else Phase.SYNCHRONIZED

    def end(self) -> None:
        """Record that the final gradients, if there are any, have been applied or discarded."""
        if self.phase in BEFORE_UPDATE:
            self.phase = Phase.IDLE

    # --- what the script has done to the gradients --------------------------------------

    def watch_local(self, parameters: list[torch.Tensor]) -> None:
        """Remember the unreduced gradients that the script is about to see."""
        self._local = _versions(parameters)

    def forget_local(self) -> None:
        """Stop watching the local gradients, because the reduction is about to change them."""
        self._local = []

    def watch_reduced(self, parameters: list[torch.Tensor]) -> None:
        """Remember the reduced gradients that the script is about to see."""
        self._reduced = _versions(parameters)

    def changed_local(self) -> list[torch.Tensor]:
        """Return the parameters of ``watch_local`` whose gradients were modified or replaced."""
        return _changed(self._local) if self._local else []

    def has_changed_reduced(self) -> bool:
        """Return whether the script has changed reduced gradients, as clipping does."""
        # A late pass changes gradients too, and would be taken for the script.
        return not self.late.parameters and bool(_changed(self._reduced))

    def keeps_any_reduced(self) -> bool:
        """Return whether any gradient of ``watch_reduced`` is still in ``p.grad``."""
        return any(p.grad is grad for p, grad, _ in self._reduced)

    def is_dropped(self) -> bool:
        """Return whether the script has cleared the reduced gradients without the optimizer.

        ``model.zero_grad()`` does that after a ``GradScaler`` has skipped the update, for example.
        """
        assert self._sentinel is not None
        p, grad = self._sentinel
        return p.grad is not grad


class LateGradients:
    """The gradients that arrive after the reduction, for parameters that were incomplete in it."""

    def __init__(self) -> None:
        self.are_possible = False
        """Whether the reduction has shown that some rank is incomplete."""
        self.parameters: set[torch.Tensor] = set()
        """The parameters that have late gradients on this rank."""
        self.local: dict[torch.Tensor, torch.Tensor] = {}
        """Their late gradients, once ``set_aside`` has taken them out of ``p.grad``."""
        self._reduced: dict[torch.Tensor, torch.Tensor] = {}

    def expect(self, p: torch.Tensor) -> None:
        """Keep a reduced gradient, and give backward a copy to add to."""
        assert p.grad is not None
        self._reduced[p] = p.grad
        p.grad = p.grad.clone()

    def set_aside(self, p: torch.Tensor) -> None:
        """Take what backward added after the reduction out of ``p.grad``, to reduce only that."""
        if p.grad is None:
            return
        added = p.grad.detach()
        p.grad = None
        if p in self._reduced:
            added = added - self._reduced[p]
            p.grad = self._reduced[p].clone()
        if p in self.local:
            added = self.local[p] + added
        self.local[p] = added


class SeenGradients:
    """Remembers gradients without keeping them alive, to tell whether the script changes them."""

    def __init__(self, parameters: Iterable[torch.Tensor] = ()):
        self._seen = [
            (p, weakref.ref(p.grad), p.grad._version) for p in parameters if p.grad is not None
        ]

    def __bool__(self) -> bool:
        return bool(self._seen)

    def are_changed(self) -> bool:
        """Return whether any gradient has been modified, replaced or cleared."""
        return any(
            p.grad is None or p.grad is not seen() or p.grad._version != version
            for p, seen, version in self._seen
        )

    def are_kept(self) -> bool:
        """Return whether any gradient is still in its ``p.grad``."""
        return any(p.grad is not None and p.grad is seen() for p, seen, _ in self._seen)


def _versions(parameters: list[torch.Tensor]) -> _Versions:
    return [(p, p.grad, p.grad._version) for p in parameters if p.grad is not None]


def _changed(versions: _Versions) -> list[torch.Tensor]:
    return [p for p, grad, version in versions if p.grad is not grad or grad._version != version]
