"""Let ``hpc-dl launch`` without ``--run-dir`` continue the run that its checkpoint names.

The launcher proposes a new directory below ``runs``, because only the script knows where its
checkpoints are. These name their run by its path in the project, so a copy continues its own.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpc_dl.cluster.launcher_env import ALLOW_OVERWRITE, NEW_RUN_DIR, RUN_DIR
from hpc_dl.core.files import is_own_folder
from hpc_dl.core.step_clock import clock
from hpc_dl.runs.directory import END, METRICS
from hpc_dl.runs.identity import CONTINUE_FROM, run_directory
from hpc_dl.runs.run_files import summary_of

#: The entry of a checkpoint's facts with the path of its run, from the launcher's directory.
_KEY = "launch"

#: The earlier run that this process continues in place of a proposed one.
_continued: dict[Path, Path] = {}


def _proposed() -> Path | None:
    named = None if os.environ.get(RUN_DIR) else os.environ.get(NEW_RUN_DIR)
    return Path(named) if named else None


def directory() -> Path | None:
    """Return the directory for the records of this process, which may not exist yet."""
    run = run_directory(os.environ)
    return None if run is None else _continued.get(run, run)


def facts() -> dict[str, str]:
    """Return the entries by which a checkpoint names the run of such a launch."""
    if (proposed := _proposed()) is None:
        return {}
    return {_KEY: os.path.relpath(_continued.get(proposed, proposed), proposed.parent.parent)}


def reopen(saved: Mapping[str, Any]) -> str:
    """Return the run to `follow` for a checkpoint that this start continues, or "". On rank 0."""
    proposed = _proposed()
    is_new_run = os.environ.get(CONTINUE_FROM) or os.environ.get(ALLOW_OVERWRITE) == "1"
    if proposed is None or is_new_run or clock.run_folder is not None:  # It has reported already.
        return ""
    project = proposed.parent.parent
    run = Path(os.path.normpath(project / str(saved.get(_KEY) or saved.get("run") or "")))
    if not (project in run.parents and run != proposed and _is_own_launch(run)):
        return ""
    try:
        proposed.parent.mkdir(exist_ok=True)
        _pointer(proposed).write_bytes(os.fsencode(run))
        for name in (END, summary_of(END)):
            (run / name).unlink(missing_ok=True)
    except OSError:  # A run that cannot be written stays as it is.
        return ""
    return str(run)


def _is_own_launch(run: Path) -> bool:
    has_records = any(os.path.exists(run / name) for name in (END, METRICS))
    # The state of a Slurm job's run is for its supervisor to keep.
    return has_records and is_own_folder(run) and not os.path.exists(run / "slurm")


def follow(run: str) -> None:
    """Keep this rank's records in the run that `reopen` has returned, if any."""
    if run and (proposed := _proposed()) is not None:
        _continued[proposed] = clock.run_folder = Path(run)


def take_continued(proposed: Path) -> Path | None:
    """Tell the launcher which run its job has continued in place of the proposed one, if any."""
    with suppress(OSError):
        pointer = _pointer(proposed)
        is_own = pointer.lstat().st_uid == os.geteuid()
        run = Path(os.fsdecode(pointer.read_bytes()))
        pointer.unlink()
        return run if is_own and run.is_absolute() else None
    return None


def merge(proposed: Path, run: Path) -> None:
    """Move what a launch has recorded in the proposed directory to the job's actual run."""
    with suppress(OSError):
        for folder, _, names in proposed.walk(top_down=False):
            target = run / folder.relative_to(proposed)
            target.mkdir(parents=True, exist_ok=True)
            for name in names:
                _move(folder / name, target / name)
            folder.rmdir()


def _move(source: Path, target: Path) -> None:
    if target.suffix == ".jsonl" and target.exists():
        with target.open("ab") as log:
            log.write(source.read_bytes())
    elif not target.exists() or target.stat().st_mtime < source.stat().st_mtime:
        source.replace(target)
    source.unlink(missing_ok=True)


def _pointer(proposed: Path) -> Path:
    return proposed.with_name(f".{proposed.name}.continues")
