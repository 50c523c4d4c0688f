"""Notice a tracked module that each rank trains on its own, although the others are all-reduced.

The replica guard sees only what a wrapped optimizer was given. A save compares every tensor between
the ranks anyway, to write the equal ones once.
"""

import sys
from collections.abc import Container

from hpc_dl.checkpoint.script_checks.untracked import parameters_of, wrappers
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.core.omissions import reported, warn_of_omission
from hpc_dl.core.text import shortened
from hpc_dl.world import current, is_initialized

_KIND = "replicas"


def unguarded_parameters(tracked: TrackedObjects) -> dict[str, str]:
    """Return the module of each parameter that should be equal on all ranks, by its path.

    The result is empty unless the job is plain data parallelism, with the replica guard on.
    """
    if not is_initialized() or _KIND in reported.values():
        return {}
    world = current()
    has_process_sets = any(world.process_sets)  # The global one has the ID 0.
    if world.comm.size == 1 or world.strategy_steps or world.group.joins or has_process_sets:
        return {}
    synchronizers = wrappers()
    if not synchronizers or not all(x.has_replicas for x in synchronizers):
        return {}
    pairs = filter(None, (x.wrapped_optimizers() for x in synchronizers))
    trained = {id(p) for optimizer, _ in pairs for p in parameters_of(optimizer)}
    plain = sys.modules["torch"].nn.Parameter
    by_path = dict(tracked.named_parameters())
    found: dict[str, str] = {}
    for name in tracked.modules():
        own = {path: p for path, p in by_path.items() if path.startswith(f"{name}/")}
        if all(id(p) not in trained and type(p) is plain for p in own.values()):
            found |= dict.fromkeys(own, name)
    return found


def warn_of_differences(modules: dict[str, str], differing: Container[str]) -> None:
    """On rank 0, warn if a save has found that some `unguarded_parameters` differ."""
    names = list(dict.fromkeys(repr(name) for path, name in modules.items() if path in differing))
    if names:
        warn_of_omission(
            _KIND,
            f"the ranks have different parameters in {shortened(names)}, which no wrapped "
            "optimizer trains. Wrap its optimizer in hvd.DistributedOptimizer, and call "
            "hvd.broadcast_parameters(module.state_dict()). If each rank should have its own, "
            "pass guard=False to a DistributedOptimizer",
            rank=0,
        )
