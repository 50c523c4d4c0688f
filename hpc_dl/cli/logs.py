"""``hpc-dl logs``: print or follow the log of a Slurm job."""

import io
import itertools
import re
import shlex
import time
from collections import Counter
from pathlib import Path
from typing import BinaryIO

import click

from hpc_dl.cli.run_status import MIN_INTERVAL, find_run, is_launched, job_statuses, poll_intervals
from hpc_dl.errors import LaunchError, OptionError
from hpc_dl.launch.slurm import record
from hpc_dl.launch.slurm.log_copy import COPIES
from hpc_dl.launch.slurm.record import LOG, is_task

#: Bytes to read at once from the end of a log.
_CHUNK = 1 << 16
#: The maximum number of bytes to read from the end of a log in search of distinct lines.
_MAX_MERGED = 1 << 24
#: A line is merged if it occurs more often than this in one burst.
MAX_REPEATS = 16
#: Lines that differ only in a rank count as equal. PyTorch writes ``[rank3]:``.
_RANK = re.compile(rb"\b([Rr]ank ?)\d+")
#: The job ID of an array's task.
_TASK = re.compile(r"\d+_(\d+)")


@click.command("logs")
@click.argument("run", required=False, metavar="[RUN|JOB]")
@click.option("-f", "--follow", is_flag=True, help="Keep printing output until the job ends.")
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(min=0),
    default=50,
    show_default=True,
    help="Number of trailing lines to print.",
)
@click.option("--task", type=int, help="Task index, for a job array.")
@click.option("--raw", is_flag=True, help="Do not merge repeated lines.")
def command(run: str | None, follow: bool, lines: int, task: int | None, raw: bool = False) -> None:
    """Show the output of a Slurm job. Defaults to the newest run in ./runs.

    A message that many ranks print at once is shown once, with a count.

    \b
    Examples:
      hpc-dl logs -f
      hpc-dl logs runs/digits-20261218-150000 -n 500
      hpc-dl logs 4711 --task 3
    """
    folder = find_run(run)
    # `hpc-dl status` names a task by its directory and by its job ID.
    if task is None and is_task(folder):
        folder, task = folder.parent, int(folder.name)
    elif task is None and run and not Path(run).is_dir() and (named := _TASK.fullmatch(run)):
        is_run_of_task = record.read_summary(folder).template == record.OWN_SCRIPT
        if not is_run_of_task:
            task = int(named[1])
    path = folder / (LOG if task is None else f"{task}.log")
    if task is None and not path.exists() and (several := sorted(folder.glob("[0-9]*.log"))):
        raise OptionError(
            f"{folder} is a job array; choose a task, such as --task {several[0].stem}"
        )
    if not path.exists() and is_launched(folder):
        raise OptionError(
            f"{folder} has no log: only jobs of `hpc-dl submit` and `supervise` keep one, and "
            "this run printed its output where it was started. To keep the output, "
            "use `hpc-dl launch ... 2>&1 | tee train.log`; for the metrics, run "
            f"`hpc-dl report {shlex.quote(str(folder))}`"
        )
    if path.is_symlink() and not path.exists():
        raise OptionError(f"the log of {folder}, {path.readlink()}, was moved or deleted")
    if not path.exists() and record.read_summary(folder).template == record.OWN_SCRIPT:
        raise OptionError(
            f"{folder} has no log, because the job's output went to no file; name one with "
            "`#SBATCH --output`"
        )
    if (errors := folder / record.ERROR_LOG).is_symlink():
        click.echo(f"the job writes its stderr to {errors.readlink()}", err=True)
    if (copy := folder / COPIES[LOG]).exists():
        click.echo(f"a requeue erases this log; the output of all starts is in {copy}", err=True)
    _wait_until_printed(folder, path, follow)
    with path.open("rb") as log:
        _show_last(log, lines, raw)
        next_call, intervals = 0.0, poll_intervals()
        ended = not follow
        while not ended:
            if time.monotonic() >= next_call:
                # Check before reading, so that the last read includes all of the job's output.
                ended = _has_ended(folder, task)
                next_call = time.monotonic() + next(intervals)
            new = log.readlines()
            click.echo(b"".join(new if raw else merge_repeats(new)), nl=False)
            time.sleep(0.0 if ended else MIN_INTERVAL)


def _wait_until_printed(folder: Path, path: Path, follow: bool) -> None:
    """Wait until a job's log exists, and meanwhile print why the job has not started."""
    printed = None
    for pause in poll_intervals():
        if path.exists():
            return
        # A task of an array may still be queued when others have ended.
        status = max(job_statuses(folder), key=lambda x: (x.code is None, x.state == "pending"))
        if status.code is not None and path.name != LOG:
            raise LaunchError(f"job {status.job} has ended, and there is no log {path}")
        message = ", ".join(filter(None, (status.state, status.message)))
        message = f"job {status.job} has no output yet: {message}"
        if not follow or status.code is not None:
            raise LaunchError(message)
        if message != printed:
            click.echo(message, err=True)
            printed = message
        time.sleep(pause)


def _has_ended(folder: Path, task: int | None) -> bool:
    try:
        found = job_statuses(folder)
    except LaunchError:  # The controller is down, but the job keeps writing its log.
        return False
    chosen = [status for status in found if task is None or status.job.endswith(f"_{task}")]
    return all(status.code is not None for status in chosen)


def _show_last(log: BinaryIO, lines: int, raw: bool = False) -> None:
    """Print the last lines, and leave the file at its end."""
    end = log.seek(0, 2)
    found, start, length = list[bytes](), end, _CHUNK
    while start and len(found) <= lines:
        start = log.seek(max(0, end - length))
        # The carriage returns of a progress bar do not end a line.
        read = io.BytesIO(log.read(end - start)).readlines()
        if start:
            read = read[1:]  # Skip the partial line.
        found = read if raw else merge_repeats(read)
        if length >= _MAX_MERGED and len(read) > lines:
            break
        length *= 4
    click.echo(b"".join(found[-lines:] if lines else []), nl=False)


def merge_repeats(lines: list[bytes]) -> list[bytes]:
    """Replace each line that a burst repeats many times with its first occurrence and a count.

    A burst consists of frequent lines only, such as the interleaved tracebacks of all ranks. So a
    heading that is printed in every epoch, between lines that differ, is left alone.
    """
    keys = [_RANK.sub(rb"\1", line) for line in lines]
    overall, merged = Counter(keys), []
    pairs = zip(keys, lines, strict=True)
    for _, group in itertools.groupby(pairs, lambda pair: overall[pair[0]] > MAX_REPEATS):
        burst = list(group)
        counts = Counter(key for key, _ in burst)
        for key, line in burst:
            if counts[key] > MAX_REPEATS and line.endswith(b"\n"):
                merged.append(b"%s [repeated %d times]\n" % (line.rstrip(b"\r\n"), counts[key]))
                counts[key] = 0
            elif counts[key]:
                merged.append(line)
    return merged
