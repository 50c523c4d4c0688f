"""Tell whether torch gradients are being accumulated, which a checkpoint would lose.

Gradients alone prove nothing: most loops keep them until the next ``zero_grad()``, and a GAN always
leaves some in its discriminator. A step accumulates if it had a backward pass but no update.
"""

import sys
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.core.dynamo import inlined


class _OptimizerWatch:
    """Notices the updates of one optimizer."""

    #: Tells a sharded optimizer that the hook need not wait for the all-gather.
    reads_weights = False

    def __init__(self, optimizer: Any):
        self.has_updated = False
        self.passes = 0
        """The sum of a ``DistributedOptimizer``'s counts of passes, as of the last step."""
        self.handle = optimizer.register_step_post_hook(self._after_update)

    @inlined
    def _after_update(self, *_: object) -> None:
        self.has_updated = True  # Dynamo replays a constant assignment without a graph break.


class Accumulation:
    """Follows the backward passes and the updates of the tracked objects on this rank.

    Args:
        tracked: The tracked objects.
        count_gradients: Returns a number that grows with each backward pass.
    """

    def __init__(self, tracked: TrackedObjects, count_gradients: Callable[[], int]):
        self._tracked = tracked
        self._count_gradients = count_gradients
        self._watches = weakref.WeakKeyDictionary[Any, _OptimizerWatch]()
        self._gradients = 0
        self._versions: int | None = 0
        """The sum of the parameters' version counters, until an optimizer's hook has run."""
        self._norms: list[tuple[Any, Any]] = []
        """Until then, the parameters with their norms after the first step without an update."""
        self._declared: list[_OptimizerWatch] = []
        """The optimizers that await further passes of their ``backward_passes_per_step``."""
        self._lacks_update = False
        self._has_accumulated = False
        self._began: float | None = None
        self.longest_seconds = 0.0
        """The longest time for which a stop would have had to wait for an update."""

    def reset(self) -> None:
        """Begin to watch the tracked optimizers, after ``track`` or ``restore``."""
        for thing in self._tracked.optimizers().values():
            optimizer = getattr(thing, "optimizer", thing)  # Accelerate's wrapper has no hooks.
            if hasattr(optimizer, "_optimizer_step_post_hooks") and optimizer not in self._watches:
                self._watches[optimizer] = _OptimizerWatch(optimizer)
        self._began = None
        self.end_step()
        self._declared = []
        self._norms = []
        self._lacks_update = False
        self._began = None

    def close(self) -> None:
        """Remove the hooks from the optimizers."""
        while self._watches:
            self._watches.popitem()[1].handle.remove()
        self._norms = []

    def end_step(self) -> None:
        """Record what has happened since the previous step. This does not wait for the device."""
        has_updated = False
        self._declared = []
        for optimizer, watch in self._watches.items():
            synchronizer = getattr(optimizer, "_synchronizer", None)
            passes = 0 if synchronizer is None else synchronizer.accumulated_passes()
            if passes not in (0, watch.passes) and not watch.has_updated:
                self._declared.append(watch)
            has_updated |= watch.has_updated
            watch.passes = passes
            watch.has_updated = False
        if has_updated:
            self._versions = None
        elif self._versions is not None:  # The script may update the weights in another way.
            versions = sum(p._version for p in self._parameters())
            has_updated = versions != self._versions
            self._versions = versions
        gradients = self._count_gradients()
        self._lacks_update = gradients != self._gradients and not has_updated
        self._gradients = gradients
        if has_updated:
            self._norms = []
        elif self._lacks_update and self._versions is not None and not self._norms:
            self._norms = [(p, _norm(p)) for p in self._parameters() if _is_readable(p)]
        if self._began is not None and has_updated:
            self.longest_seconds = max(self.longest_seconds, time.monotonic() - self._began)
        if has_updated or not (self._declared or self._lacks_update):
            self._began = None
        elif self._began is None:
            self._began = time.monotonic()

    def end_epoch(self) -> None:
        """Keep an update after an epoch's last step from counting for the next step."""
        if any(watch.has_updated for watch in self._watches.values()):
            self.end_step()

    def has_uncounted_step(self) -> bool:
        """Return whether a backward pass and an update have followed the last step."""
        has_updated = any(watch.has_updated for watch in self._watches.values())
        return has_updated and self._count_gradients() != self._gradients

    def is_under_way(self) -> bool:
        """Return whether the last step has left gradients that a later update will apply."""
        if any(not watch.has_updated for watch in self._declared):
            return True
        if not self._lacks_update or any(x.has_updated for x in self._watches.values()):
            return False
        # An update through ``p.data`` runs no hook and changes no version counter.
        if any(_norm(p) != norm for p, norm in self._norms if _is_readable(p)):
            self._began = None
            return False
        gradients = [p.grad for p in self._parameters() if p.grad is not None]
        if gradients and not self._has_accumulated:
            # A GradScaler or the script may have skipped the update instead. Finding that out
            # waits for the device, so a loop that is known to accumulate is not asked again.
            self._has_accumulated = _are_usable(gradients)
        return bool(gradients) and self._has_accumulated

    def _parameters(self) -> Iterator[Any]:
        for optimizer in self._watches:
            for group in optimizer.param_groups:
                yield from group["params"]


def _is_readable(parameter: Any) -> bool:
    """Return whether a parameter is a plain, dense tensor that sharding has not freed."""
    torch = sys.modules["torch"]
    if type(parameter) not in (torch.Tensor, torch.nn.Parameter):
        return False
    is_dense = parameter.layout == torch.strided
    return bool(parameter.requires_grad and is_dense and parameter.untyped_storage().nbytes())


def _norm(parameter: Any) -> Any:
    return sys.modules["torch"].linalg.vector_norm(parameter.detach())


def _are_usable(gradients: list[Any]) -> bool:
    """Return whether this rank's gradients are finite, and not all zero."""
    local = [getattr(x, "_local_tensor", x) for x in gradients]
    dense = [x._values() if x.is_sparse else x for x in local]
    # Reading a subclass, such as ZeRO's placeholder, could start a collective.
    plain = [x for x in dense if type(x) is sys.modules["torch"].Tensor]
    return all(x.isfinite().all() for x in plain) and any(x.any() for x in plain)
