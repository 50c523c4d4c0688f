"""Find the folder of the run to resume, or create a new one."""

import json
import logging
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple

from hpc_dl.checkpoint import CheckpointError, Store
from hpc_dl.checkpoint.files import remove_file
from hpc_dl.checkpoint.lock import Lock
from hpc_dl.core.launcher_env import scheduled_job
from hpc_dl.errors import OptionError
from hpc_dl.observe import make_run_folder, write_summary
from hpc_dl.observe.folder import SUMMARY

log = logging.getLogger("hpc_dl")
#: Names in the run folder: the options of the run, and the folder of its checkpoints.
OPTIONS, CHECKPOINTS = "options.json", "checkpoints"
#: How runs have trained that began before these options existed.
FORMER_VALUES = {"precision": "fp32", "accumulate": 1, "compile": False}
#: Options that affect only the speed: a run is the same run with other values of them.
SPEED_ONLY = frozenset({"workers"})
NO_OPTIONS: Mapping[str, Any] = MappingProxyType({})


class RunFolder(NamedTuple):
    """The folder of a run."""

    folder: Path
    complete: bool
    """It holds the same run, from its begin to its end."""
    options: Mapping[str, Any] = NO_OPTIONS
    """The options of the run, with the defaults filled in."""


def find_run_folder(
    job: str,
    options: Mapping[str, Any],
    given: Path | None,
    resume: str = "auto",
    defaults: Mapping[str, Any] = NO_OPTIONS,
) -> RunFolder:
    """Find the folder of the run to resume, or create a new one.

    One rank calls this and broadcasts the result.

    Args:
        job: the name of the job.
        options: the options that determine the result, as JSON.
        given: the folder; None: that of the newest run under ``runs`` with the same options that
            has not ended, else a new one.
        resume: see ``Saving``. ``never`` refuses a folder that holds a run, the number of a step
            one without that checkpoint.
        defaults: values for options that are None, in a new run. An existing run keeps its own.

    Raises:
        OptionError: it cannot be written, holds another run, or has no such checkpoint.
        CheckpointError: another job uses it.
    """
    existing = given or (None if resume == "never" else _find_unfinished(job, options, defaults))
    if resume.isdigit():
        _check_step(existing, int(resume))
    folder = make_run_folder(existing, job, goes_on=resume != "never")
    before = _read_options(folder, options)
    options = _with_defaults(options, defaults, before)
    changed = _differences(options, before) if before else ""
    complete = (folder / SUMMARY).exists()
    if complete and resume == "auto":
        if changed:
            raise OptionError(
                f"the run folder {folder} holds a complete run, and this one has "
                f"{changed}; give --run-dir another folder, or resume from one of "
                "its checkpoints with --resume STEP"
            )
        return RunFolder(folder, complete=True, options=options)
    if complete or options != before:
        _write_options(folder, options)
    if changed:
        log.warning("%s resumes with %s", folder, changed)
    return RunFolder(folder, complete=False, options=options)


def _with_defaults(
    options: Mapping[str, Any], defaults: Mapping[str, Any], before: Mapping[str, Any]
) -> dict[str, Any]:
    """Fill in options that were left open: from the run that is resumed, else from the defaults."""
    unset = {name: before.get(name, x) for name, x in defaults.items() if options.get(name) is None}
    return {**options, **unset}


def _write_options(folder: Path, options: Mapping[str, Any]) -> None:
    """Write the options of the run that uses a folder from now on, unless another job uses it."""
    checkpoints = folder / CHECKPOINTS
    with ExitStack() as held:
        if checkpoints.exists():
            held.enter_context(Lock(checkpoints, *scheduled_job()))
        remove_file(folder / SUMMARY)
        write_summary(folder / OPTIONS, options)


def _find_unfinished(
    job: str, options: Mapping[str, Any], defaults: Mapping[str, Any]
) -> Path | None:
    """Return the newest run with the same options and a checkpoint that no job uses.

    If a job on another host has used it, this may wait for the lease of its lock.
    """
    for folder in sorted(Path("runs").glob(f"{job}-*"), reverse=True):
        checkpoints = folder / CHECKPOINTS
        before = _read_options(folder, options)
        wanted = _with_defaults(options, defaults, before)
        is_same = wanted.keys() == before.keys() and not _differences(wanted, before)
        if (folder / SUMMARY).exists() or not is_same:
            continue
        if not Store(checkpoints).entries():
            continue
        try:
            Lock(checkpoints, *scheduled_job()).release()
        except CheckpointError as error:
            log.warning("not resuming %s: %s", folder, error)
        else:
            return folder
    return None


def _check_step(folder: Path | None, step: int) -> None:
    steps = {entry.step for entry in Store(folder / CHECKPOINTS).entries()} if folder else set()
    if step not in steps:
        where = folder or "an unfinished run under runs/ with the same options"
        raise OptionError(
            f"--resume {step}: there is no such checkpoint in {where}; there are: "
            f"{', '.join(map(str, sorted(steps))) or 'none'}"
        )


def _read_options(folder: Path, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the recorded options of a run, and those among ``options`` that it predates."""
    try:
        read = json.loads((folder / OPTIONS).read_text())
    except (OSError, ValueError):
        return {}
    if not read or not isinstance(read, dict):
        return {}
    return {**{name: x for name, x in FORMER_VALUES.items() if name in options}, **read}


def _differences(options: Mapping[str, Any], others: Mapping[str, Any]) -> str:
    differing = (k for k in options if k not in SPEED_ONLY and options[k] != others.get(k))
    return ", ".join(f"{k}={options[k]} instead of {others.get(k)}" for k in differing)
