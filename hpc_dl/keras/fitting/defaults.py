"""The defaults of ``seed=`` and ``global_batch=``, which a resumed run takes from its checkpoint.

The data is prepared before ``model.fit`` restores anything, so they are kept in the manifest.
"""

import os
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.checkpoint import Store
from hpc_dl.checkpoint.rehearsal import current_rehearsal
from hpc_dl.checkpoint.state.model_metadata import SETTINGS_KEY
from hpc_dl.checkpoint.storage.ownership import own_directory
from hpc_dl.errors import CheckpointError
from hpc_dl.keras.callbacks import CheckpointCallback
from hpc_dl.keras.callbacks.identity import fit_folder
from hpc_dl.keras.callbacks.resume import completed_fits
from hpc_dl.keras.keras2 import Callback
from hpc_dl.runs.experiment import EXPERIMENT_KEY
from hpc_dl.world import broadcast_object, current, rank

#: The entry among the settings of a manifest.
_KEY = "fit"


class Defaults(NamedTuple):
    """The values of the arguments that a script leaves out."""

    seed: int
    global_batch: bool
    """False for a run that has begun before a batch was that of one process."""


def find_defaults(callbacks: Sequence[Any]) -> Defaults:
    """Return the defaults of the run that these callbacks resume, or new ones. Collective."""
    # Keras draws its own default seeds from Python's generator. A copy leaves those unchanged.
    generator = random.Random()
    generator.setstate(random.getstate())
    defaults = Defaults(generator.getrandbits(53), True)
    saves = checkpoint_callback(callbacks)
    if saves is not None:
        own, first = _folders(saves)
        if rank() == 0:
            of_run = _read(first)
            if of_run is not None and not of_run.global_batch:
                defaults = of_run
            elif own == first:
                defaults = of_run or defaults
            else:
                defaults = _read(own) or defaults
    return Defaults(*broadcast_object(tuple(defaults)))


def checkpoint_callback(callbacks: Sequence[Any]) -> CheckpointCallback | None:
    """Return the ``CheckpointCallback`` among the script's callbacks, if there is one."""
    return next((x for x in callbacks if isinstance(x, CheckpointCallback)), None)


def _folders(saves: CheckpointCallback) -> tuple[Path, Path]:
    """Return the directories of this fit's checkpoints and of the script's first. Collective."""
    if not saves.resumes_fit:
        root: Path = saves._reporter._checkpoint._session.directory.root
        return root, root
    named = Path(saves._directory)
    if (rehearsal := current_rehearsal()) is not None:
        named = rehearsal.directory(named)
    number, _ = completed_fits.get(os.path.abspath(named), (0, 0))
    with current().group.operation("checkpoint", "sweep"):
        own = own_directory(fit_folder(named, number), current().comm)
        return own, own_directory(named, current().comm) if number else own


def _read(folder: Path) -> Defaults | None:
    """Return the defaults in the newest checkpoint of a directory, if it has any."""
    try:
        newest = Store(folder).newest()
    except CheckpointError:  # The checkpointer reports it, on all ranks.
        return None
    if newest is None:
        return None
    facts = newest.manifest.facts
    if (saved := facts.get(SETTINGS_KEY, {}).get(_KEY)) is not None:
        return Defaults(saved["seed"], saved["global_batch"])
    # Up to 0.6.0, checkpoints named no experiment, and these were the defaults.
    return None if EXPERIMENT_KEY in facts else Defaults(0, False)


class SaveDefaults(Callback):
    """Adds the defaults to the checkpoints of a ``CheckpointCallback``, if there is one.

    Args:
        validation: The digest of the validation samples, which is added too.
    """

    async_safe = True

    def __init__(self, defaults: Defaults, validation: dict[str, int], callbacks: Sequence[Any]):
        super().__init__()
        self._defaults = defaults
        self._validation = validation
        self._saves = checkpoint_callback(callbacks)

    def set_model(self, model: Any) -> None:
        """Attach the callback. By now the checkpointer exists, and has not saved yet."""
        super().set_model(model)
        if self._saves is not None:
            owner = self._saves._fit or self._saves._reporter
            owner._checkpoint._session.directory.settings[_KEY] = self._defaults._asdict()
            if self._saves._fit is not None:
                self._saves._fit.validation = self._validation
