"""Create run directories, and define the names of the files in them."""

import itertools
import os
import stat
import tempfile
from datetime import datetime
from functools import partial
from pathlib import Path

from hpc_dl.core.retries import retry
from hpc_dl.errors import OptionError

METRICS = "metrics.jsonl"
SUMMARY = "summary.json"
CURVE = "curve.png"
STARTS = "starts.jsonl"
#: The exit code and failure message of a job that was launched without Slurm.
END = "end.json"
#: The host and process of the launcher, while it runs such a job.
LAUNCHER = "launcher.json"


def make_run_folder(given: str | os.PathLike[str] | None, job: str, goes_on: bool = False) -> Path:
    """Create a run directory and check that it is writable.

    One rank calls this and broadcasts the result.

    Args:
        given: The directory. Defaults to ``runs/JOB-DATE-TIME``.
        job: The job's name.
        goes_on: Whether the directory may hold an earlier run, which is then resumed.

    Raises:
        OptionError: The directory cannot be created or written, or holds a run and ``goes_on`` is
            false.
    """
    folder = _make_new(job) if given is None else _make_given(Path(given), goes_on)
    try:
        retry(lambda: tempfile.TemporaryFile(dir=folder).close(), folder)
    except OSError as error:
        raise OptionError(
            f"cannot write to the run directory {folder} ({error.strerror}); pass a writable "
            "--run-dir"
        ) from error
    return folder


def _make_new(job: str) -> Path:
    stamp = datetime.now().strftime("%Y%m%d-%H%M%S")
    for number in itertools.count(1):
        folder = Path("runs", f"{job}-{stamp}" + (f"-{number}" if number > 1 else ""))
        try:
            retry(partial(folder.mkdir, parents=True), folder)
        except FileExistsError:
            continue
        except OSError as error:
            raise OptionError(_mkdir_error(folder, error)) from error
        return folder
    raise AssertionError("count() does not end")


def _make_given(folder: Path, resume: bool) -> Path:
    try:
        retry(partial(_make_directory, folder), folder)
    except OSError as error:
        raise OptionError(_mkdir_error(folder, error)) from error
    for name in () if resume else (METRICS, SUMMARY):
        if retry(partial(_mode, folder / name), folder):
            raise OptionError(
                f"the run directory {folder} holds the {name} of an earlier run; pass a different "
                "--run-dir, or move this directory away"
            )
    return folder


def _make_directory(folder: Path) -> None:
    try:
        folder.mkdir(parents=True)
    except FileExistsError:
        if not stat.S_ISDIR(_mode(folder)):
            raise


def _mode(path: Path) -> int:
    """Return a file's mode, or 0 if it is missing.

    Since Python 3.14, ``Path.exists`` and ``is_dir`` hide the errors that must be retried.
    """
    try:
        return path.stat().st_mode
    except FileNotFoundError:
        return 0


def _mkdir_error(folder: Path, error: OSError) -> str:
    return f"cannot create the run directory {folder} ({error.strerror}); pass a writable --run-dir"
