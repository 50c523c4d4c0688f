"""Keras' callbacks that write output, which only one rank may do."""

import os
import secrets
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import keras

from hpc_dl.errors import OptionError
from hpc_dl.keras.backend import NAME
from hpc_dl.training.keras_api import keras_of
from hpc_dl.world import ProcessSet, allgather_object, rank

#: The callbacks that write a file or a directory, and the attribute that names it.
_PATHS = {"ModelCheckpoint": "filepath", "CSVLogger": "filename", "BackupAndRestore": "backup_dir"}
if NAME != "jax":  # There, Orbax coordinates the ranks itself.
    _PATHS["OrbaxCheckpoint"] = "directory"
_WRITERS = (*_PATHS, "TensorBoard", "ProgbarLogger", "RemoteMonitor")

#: The name of the callback that writes each absolute path.
Files = dict[str, str]


def runs_on_first_rank(callback: object, package: Any) -> bool:
    """Return whether a callback only writes output, so that ``hvd.fit`` leaves it to rank 0."""
    kinds = tuple(getattr(package.callbacks, name, ()) for name in _WRITERS)
    return isinstance(callback, kinds) and not getattr(callback, "_is_collective", False)


def written_files(callbacks: Sequence[Any], model: Any) -> Files:
    """Return the files that this rank's callbacks write."""
    files: Files = {}
    for package in (keras, keras_of(model) or keras):
        for name, attribute in _PATHS.items():
            kind = getattr(package.callbacks, name, None)
            # A subclass, such as BestModelCheckpoint, may write on one rank only.
            paths = [getattr(x, attribute) for x in callbacks if type(x) is kind]
            files |= {os.path.abspath(path): name for path in paths if not _is_device(path)}
    return files


def _is_device(path: str | os.PathLike[str]) -> bool:
    """Return whether a path is a pipe or a device, like ``os.devnull``, which ranks may share."""
    return os.path.exists(path) and not (os.path.isfile(path) or os.path.isdir(path))


def check_single_writers(files: Files, process_set: ProcessSet) -> None:
    """Check that no two ranks write the same file. Collective.

    Equal paths may be on the nodes' own disks. So the first rank with a path creates an empty
    file in its directory, and the others look for that.

    Raises:
        OptionError: Several ranks write one file. Raised on every rank.
    """
    by_rank = allgather_object((files, secrets.token_hex(8)), process_set=process_set)
    writers: dict[str, list[int]] = {}
    for writer, (paths, _) in zip(process_set.ranks, by_rank, strict=True):
        for path in paths:
            writers.setdefault(path, []).append(writer)
    common = {path: ranks for path, ranks in writers.items() if len(ranks) > 1}
    if not common:
        return
    markers = {
        path: _existing_directory(path) / f".hpc_dl-{by_rank[0][1]}-{number}"
        for number, path in enumerate(common)
        if path in files
    }
    own = [marker for path, marker in markers.items() if common[path][0] == rank()]
    try:
        for marker in own:
            with suppress(OSError):  # Keras reports a directory that it cannot write.
                marker.touch()
        allgather_object(None, process_set=process_set)
        problems = [
            f"{files[path]} writes {path} on ranks {common[path][0]} and {rank()}"
            for path, marker in markers.items()
            if marker not in own and os.path.exists(marker)
        ]
        first = next(filter(None, allgather_object(problems, process_set=process_set)), None)
    finally:
        for marker in own:
            with suppress(OSError):
                marker.unlink()
    if first is not None:
        raise OptionError(
            f"{'; '.join(first)}. Several writers corrupt a file: add such callbacks only "
            "`if hvd.rank() == 0`, or call hvd.fit(model, ...), which does that"
        )


def _existing_directory(path: str) -> Path:
    return next(parent for parent in Path(path).parents if os.path.isdir(parent))
