"""`load`: read some objects from a checkpoint of any run, without resuming that run."""

import logging
import os
import sys
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from hpc_dl.checkpoint.checkpointer import resuming_checkpointers
from hpc_dl.checkpoint.format.tree import GENERATORS, GRADIENTS, OF_RANK
from hpc_dl.checkpoint.ranks.coordination import Ranks, job_group, ranks_of
from hpc_dl.checkpoint.restoring.restore import read_from_store
from hpc_dl.checkpoint.restoring.state_loader import load_objects
from hpc_dl.checkpoint.state import origin
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.checkpoint.storage.lookup import find_checkpoint
from hpc_dl.checkpoint.store import Store
from hpc_dl.comm.serial import SerialCommunicator
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import CheckpointError, OptionError

log = logging.getLogger("hpc_dl.checkpoint")


def load(
    run: str | os.PathLike[str],
    /,
    *,
    name: str | None = None,
    step: int | None = None,
    **things: object,
) -> int:
    """Load some objects from a checkpoint of any run. Every rank must call this.

    It needs only permission to read, works on any world size, and changes nothing in the run. The
    other objects of the checkpoint and the global RNGs are not loaded, and no settings are
    compared. Call it before ``Checkpointer.restore`` to start a new experiment from old weights:
    once that experiment has a checkpoint of its own, ``restore`` replaces them.

    Before it loads a named checkpoint into objects that an open ``Checkpointer`` tracks, that one
    saves its unsaved steps.

    The callbacks for Keras and Lightning save their model as ``model``. A Keras model receives only
    its weights, and keeps the optimizer with which it was compiled. By default, these are the
    weights that its ``fit`` has ended with, such as the best ones of early stopping.

    >>> load("runs/first", name="best", model=model, ema=ema)  # doctest: +SKIP

    Args:
        run: A run directory, the directory of a ``Checkpointer``, or a single checkpoint.
        name: Load the checkpoint that ``save(name=...)`` has written.
        step: Load the checkpoint of this step. By default, it is the newest one without a name,
            or ``end-of-training`` if that has followed it.
        **things: The objects to load, with the names under which the run has tracked them.

    Returns:
        The step of the checkpoint.

    Raises:
        OptionError: No object is given, or both ``name`` and ``step`` are.
        CheckpointError: The checkpoint or an object does not exist, in which case the message
            lists those that do; it or a newer one is damaged; or an object does not match. Raised
            on every rank.
    """
    if not things:
        raise OptionError("load() needs the objects to load, as in load(run, model=model)")
    if name is not None and step is not None:
        raise OptionError(f"load(name={name!r}, step={step}): pass either a name or a step")
    if name is not None:
        for checkpointer in resuming_checkpointers():
            checkpointer._before_load(things.values())
    if "keras" in sys.modules:
        from hpc_dl.checkpoint.parts.on_keras import weights_of

        things = {key: weights_of(key, thing) for key, thing in things.items()}
    tracked = TrackedObjects(has_generators=False)
    tracked.add(things)
    group = job_group()
    with group.operation("checkpoint", "load"):
        # A rank that joins an elastic job makes this call long after the others.
        ranks = ranks_of(SerialCommunicator() if group.is_elastic else group.comm)
    with closing(ranks), clock.saving():
        return _load(Path(run), step if name is None else name, tracked, ranks)


def _load(run: Path, wanted: int | str | None, tracked: TrackedObjects, ranks: Ranks) -> int:
    def find(_: object) -> str:
        try:
            _, entry = find_checkpoint(run, wanted, log.warning, for_weights=True)
        except OptionError as error:
            raise CheckpointError(str(error)) from None
        return str(entry.folder.absolute())

    def select(state: Any) -> Any:
        return {key: x for key, x in state.items() if key in tracked.by_name or key == OF_RANK}

    run_on_ranks = partial(ranks.run_and_reduce, f"loading from {run}")
    folder = Path(run_on_ranks(lambda: None, finish=find))
    found = read_from_store(folder, Store(folder.parent), ranks, tracked.needs, compares=False)
    found = found._replace(states=list(map(_with_lightning_module, found.states)))
    names = {**(found.union or {}), **found.states[0]}
    saved = [key for key in names if key not in (GENERATORS, GRADIENTS, OF_RANK)]
    if missing := [key for key in tracked.by_name if key not in saved]:
        raise CheckpointError(
            f"{folder} has no object {missing[0]!r}; pass some of these: {', '.join(saved)}"
        )
    found = found._replace(states=list(map(select, found.states)))
    load_objects(tracked, found, ranks.rank, ranks.size, run_on_ranks)
    origin.note(found.facts or {}, found.step, is_loaded=True)
    if ranks.rank == 0:
        log.info("loaded %s from %s", ", ".join(tracked.by_name), folder)
    return found.step


def _with_lightning_module(state: dict[str, Any]) -> dict[str, Any]:
    """Add the weights that Lightning's callback has saved within the Trainer, as ``model``."""
    weights: Any = state
    for key in ("trainer", "lightning", "state_dict"):
        weights = weights.get(key) if isinstance(weights, dict) else None
    return state if weights is None else {"model": weights, **state}
