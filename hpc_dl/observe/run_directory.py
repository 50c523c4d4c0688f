"""Create the folder of a run, and name the files in it."""

import itertools
import os
import tempfile
from datetime import datetime
from pathlib import Path

from hpc_dl.errors import OptionError

METRICS, SUMMARY, CURVE = "metrics.jsonl", "summary.json", "curve.png"
STARTS = "starts.jsonl"
#: The exit code and failure message of a job that was launched without Slurm.
END = "end.json"


def make_run_folder(given: str | os.PathLike[str] | None, job: str, goes_on: bool = False) -> Path:
    """Create the folder of a run and check that files can be written there.

    One rank calls this and broadcasts the result.

    Args:
        given: the folder; None: ``runs/JOB-DATE-TIME`` under the current one.
        job: the name of the job.
        goes_on: if the folder holds a run, resume it.

    Raises:
        OptionError: it cannot be created or written, or holds a run that is not to be resumed.
    """
    folder = _make_new(job) if given is None else _make_given(Path(given), goes_on)
    try:
        with tempfile.TemporaryFile(dir=folder):
            return folder
    except OSError as error:
        raise OptionError(
            f"cannot write into the run folder {folder} ({error.strerror}); give --run-dir a "
            "folder of yours"
        ) from error


def _make_new(job: str) -> Path:
    stamp = datetime.now().strftime("%Y%m%d-%H%M%S")
    for number in itertools.count(1):
        folder = Path("runs", f"{job}-{stamp}" + (f"-{number}" if number > 1 else ""))
        try:
            folder.mkdir(parents=True)
        except FileExistsError:
            continue
        except OSError as error:
            raise OptionError(_mkdir_error(folder, error)) from error
        return folder
    raise AssertionError("count() does not end")


def _make_given(folder: Path, resume: bool) -> Path:
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise OptionError(_mkdir_error(folder, error)) from error
    for name in () if resume else (METRICS, SUMMARY):
        if (folder / name).exists():
            raise OptionError(
                f"the run folder {folder} holds the {name} of an earlier run; give --run-dir "
                "another folder, or move this one away"
            )
    return folder


def _mkdir_error(folder: Path, error: OSError) -> str:
    return (
        f"cannot make the run folder {folder} ({error.strerror}); give --run-dir a folder that "
        "you may write to"
    )
