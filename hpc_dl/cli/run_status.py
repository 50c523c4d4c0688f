"""Find runs and determine their status, from Slurm and from the files in their directories."""

import errno
import json
import os
import re
import socket
import tempfile
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import click

from hpc_dl.cli.run_health import (
    current_hang,
    describe_current_hang,
    describe_hang,
    final_failure,
    memory_warnings,
    running_ledgers,
)
from hpc_dl.core.files import replace_file
from hpc_dl.core.json_lines import parse_lines, parse_object, read_tails
from hpc_dl.core.processes import start_time
from hpc_dl.core.text import abridged, plural
from hpc_dl.errors import DataError, HpcDlError, LaunchError, OptionError
from hpc_dl.health import ledger
from hpc_dl.health.records import FOLDER as HEALTH
from hpc_dl.health.restarts import read_restarts
from hpc_dl.launch.elastic.size_changes import read_size_changes
from hpc_dl.launch.restarts.ending import FAILED, FINISHED, STOPPED, Ending
from hpc_dl.launch.restarts.policy import UNDECLARED
from hpc_dl.launch.slurm import arrays, jobs, record, relocation
from hpc_dl.launch.slurm.jobs import KILLED_STATES, SlurmJob, duration, explain_reason
from hpc_dl.observe import divergence
from hpc_dl.observe.divergence import describe_divergence
from hpc_dl.observe.heartbeat import POSITION, last_heartbeat, read_run_position
from hpc_dl.observe.metrics import training_steps
from hpc_dl.observe.step_times import read_last
from hpc_dl.runs.directory import END, LAUNCHER, METRICS, SUMMARY
from hpc_dl.runs.provenance import read_starts
from hpc_dl.runs.run_files import summary_of

#: The initial and the maximum interval for polling Slurm, in seconds.
MIN_INTERVAL = 0.5
MAX_INTERVAL = 15.0
#: The line of a traceback that names the error.
_ERROR = re.compile(r"^(?:\w+\.)*\w*(?:Error|Exception): .*", re.MULTILINE)
#: Errors that only Slurm reports, such as an invalid --mpi, a crash or an out-of-memory kill.
#: Ranks that it has terminated are only a consequence.
_SLURM_ERROR = re.compile(r"^(?:srun|slurmstepd): error: (?!.*: Terminated$).*", re.MULTILINE)
#: The escape sequences with which scripts color their errors.
_COLOR = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")
#: The number of bytes at the end of a log that are searched for errors.
_TAIL_BYTES = 1 << 16
#: The number of lines of a failed job's log that ``--wait`` shows.
_TAIL_LINES = 20
#: The states of a task, in the order in which they are ranked.
STATES = COMPLETE, UNFINISHED, DIVERGED = "complete", "not finished", "diverged"


class JobStatus(NamedTuple):
    """The status of a job, or of one task of a job array.

    Args:
        run: The run directory.
        job: The Slurm job ID, or an empty string for a launched run.
        state: A single word, such as ``running``.
        message: Why the job is pending or has failed, or else the last event in its history.
        starts: The number of times that the job has started.
        progress: The training progress, as text.
        code: The exit code, or None if the job has not ended.
    """

    run: Path
    job: str
    state: str
    message: str
    starts: int
    progress: str
    code: int | None


def job_statuses(run: Path) -> list[JobStatus]:
    """Return the status of a run's job, of a chain's current job, or of every task of an array.

    Raises:
        LaunchError: Slurm does not respond.
    """
    submitted = record.read_summary(run)
    if record.outcome(run) == FINISHED:
        # Slurm may have forgotten the job.
        return [_job_status(run, False, SlurmJob(jobs.ids(submitted.jobs[-1:]), ""))]
    original = relocation.original(run, submitted)
    found: list[SlurmJob] = []
    earlier: list[str] = []
    for number, one in enumerate(submitted.jobs):
        earlier = [jobs.ids([job]) for job in submitted.jobs[:number]]
        # A chain's current job is the first that has not ended.
        found = jobs.find(one) or [SlurmJob(jobs.ids([one]), "")]
        if not all(job.ended for job in found) and found[0].state:
            if original is not None:  # The job works in the original, not here.
                message = f"a copy of {original}; `{record.resume_command(run)}` continues it"
                return [JobStatus(run, "", STOPPED, message, 0, progress(run, False), 1)]
            break
    if submitted.template == "array":
        found = _add_forgotten_tasks(run, jobs.ids(submitted.jobs[-1:]), found)
    return [_job_status(run, submitted.template == "array", job, earlier) for job in found]


def _add_forgotten_tasks(run: Path, number: str, known: list[SlurmJob]) -> list[SlurmJob]:
    """Add the array tasks that Slurm has purged, which it does a few minutes after they end."""
    tasks = {job.number.partition("_")[2]: job for job in known if "_" in job.number}
    # Pending tasks share one entry, such as 3-7.
    listed = {str(index) for ranges in tasks for index in arrays.expand(ranges)}
    for path in run.glob("[0-9]*/slurm/history"):
        if (task := path.parents[1].name) not in listed:
            tasks[task] = SlurmJob(f"{number}_{task}", "")
    return sorted(tasks.values(), key=lambda job: int(re.findall(r"\d+", job.number)[1])) or known


def _job_status(run: Path, array: bool, job: SlurmJob, earlier: Collection[str] = ()) -> JobStatus:
    """Return the status of one job or task. ``earlier`` holds the IDs of the run's earlier jobs."""
    task = job.number.partition("_")[2]
    folder = run / task if array and task.isdigit() else run
    events = record.history(folder)
    last = events[-1].words if events else ""
    ending, ended = record.ending(folder), job.ended or not job.state
    # Slurm names the states into which it has forced a job, such as "cancelled".
    is_judged = job.state in ("", "COMPLETED", "FAILED")
    code: int | None
    if ending is not None and ended and (is_judged or ending.state == FINISHED):
        state = ending.state
        code = ending.code
    else:
        state = job.state.lower().replace("completed", "ended") or (FAILED if events else "unknown")
        code = (job.code or 1) if ended else None
    message = explain_reason(job.reason) if job.state == "PENDING" else last
    if job.state == "RUNNING":
        has_logged = not events or events[-1].job not in earlier
        message = (_describe_running(folder) or message) if has_logged else ""
    if code:
        resume = f"`{record.resume_command(run)}` continues it"
        if ending is None and last.startswith("started on "):
            message = "the job was killed before it could record its end"
        # Slurm ends a job at its time limit without a word about its hang.
        if (hang := current_hang(folder)) is not None:
            message = "; ".join(filter(None, (message, describe_hang(folder, hang))))
        if job.state in KILLED_STATES:
            message = f"{KILLED_STATES[job.state]}; {resume}"
        elif state == STOPPED and not ("hpc-dl resume" in message or UNDECLARED in message):
            message = f"{message}; {resume}"
        # The last error in the log is usually a consequence of the first, or of a stop.
        if ending is None or ending.rank is None:
            message = "; ".join(filter(None, (message, last_error(_log_of(run, folder)))))
    message = _COLOR.sub("", message)
    starts = len({(event.job, event.start) for event in events})
    done = progress(folder, job.state == "RUNNING")
    return mark_diverged(JobStatus(folder, job.number, state, message, starts, done, code))


def _describe_running(run: Path) -> str:
    """Return the most important news of a running job, or an empty string."""
    if (hang := current_hang(run)) is not None:
        return describe_current_hang(run, hang)
    if warnings := memory_warnings(run):
        return warnings[0]
    if (times := read_last(run)) is not None and times.slow is not None:
        return times.slow.describe()
    return _last_change(run)


def _last_change(run: Path) -> str:
    """Describe a run's latest size change, rollback or recovery, or return an empty string."""
    events = [(change.time, change.describe()) for change in read_size_changes(run)[1:]]
    events += [(rollback.time, str(rollback)) for rollback in divergence.read_rollbacks(run)]
    events += [
        (restart.time, restart.message)
        for restart in read_restarts(run)
        if restart.action in ("restart", "requeue") and restart.cause in ("hang", "device error")
    ]
    return max(events, default=(0.0, ""))[1]


def mark_diverged(status: JobStatus) -> JobStatus:
    """Return the status with the state ``diverged`` if the run's loss or parameters are not finite.

    A job that is still queued or running keeps its state, and reports the divergence as its
    message. The exit code remains that of the job.
    """
    reason = describe_divergence(status.run)
    if not reason:
        return status
    if status.code is None:
        return status._replace(message=f"diverged: {reason}")
    return status._replace(state="diverged", message=reason)


def last_error(log: Path) -> str:
    """Return the last error in a job's log, or that the disk is full and the log incomplete."""
    if not log.exists():  # The job never started.
        return ""
    try:
        with tempfile.TemporaryFile(dir=log.parent) as file:
            file.write(bytes(1 << 14))
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return str(error.strerror)
    try:
        text = _last_output(log)
    except OSError as error:
        return f"{log}: {error.strerror}"
    errors = _ERROR.findall(text) or _SLURM_ERROR.findall(text)
    return abridged(errors[-1]) if errors else ""


def _log_of(run: Path, folder: Path) -> Path:
    """Return the log with the errors of a run, or of its task in ``folder``."""
    if (run / record.ERROR_LOG).is_symlink():
        return run / record.ERROR_LOG
    return run / (record.LOG if folder == run else f"{folder.name}.log")


def _last_output(log: Path) -> str:
    """Return the end of a log, without the output of earlier starts."""
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - _TAIL_BYTES))
        text = _COLOR.sub("", file.read().decode(errors="replace"))
    return text[max(0, text.rfind("hpc-dl: started on ")) :]


def progress(folder: Path, running: bool) -> str:
    """Return a run's progress as a percentage, with the remaining time if it is running.

    If the total number of steps is unknown, return the last recorded step instead.
    """
    position = read_run_position(folder)
    if position is None:
        return _last_step(folder) or _counted_steps(folder)
    done = f"{100 * position.step // max(1, position.steps)} %"
    left = position.left(time.time())
    if position.step == position.steps or not left or not running:
        return done
    # After a requeue, the position is that of the previous start until the first step.
    starts = (x.time for x in record.history(folder) if x.words.startswith("started on "))
    return done if position.time < max(starts, default=0) else f"{done}, {duration(left)} left"


def _last_step(folder: Path) -> str:
    """Describe the step of a run's last metrics, or return an empty string if there are none."""
    records: list[dict[str, object]] = []
    is_whole = True
    for lines, is_whole in read_tails(folder / METRICS, bytes):  # noqa: B007
        # The last few records show whether the last one has a count of its own.
        if records := parse_lines(lines[-32:], parse_object):
            break
    if not records:
        return "" if is_whole else f"the end of {folder / METRICS} is damaged"
    if "step" not in records[-1]:
        return ""
    epoch = records[-1].get("epoch")
    return ("" if epoch is None else f"epoch {epoch}, ") + f"step {training_steps(records)[-1]:,}"


def _counted_steps(folder: Path) -> str:
    """Describe the steps in rank 0's latest ledger, for a script that reports nothing.

    The starts are not added up, because the step from which each has resumed is unknown.
    """
    starts = [one for one in ledger.read_ledgers(folder) if one.rank == 0]
    latest = max(starts, key=lambda one: one.began, default=None)
    if latest is None or latest.first_step is None:
        return ""
    steps = 1 + round(sum(x.steps for x in latest.intervals))  # They begin after the first step.
    counted = plural(steps, "step")
    return f"{counted} in start {len(starts)}" if len(starts) > 1 else counted


def no_run_error() -> OptionError:
    """Return the error for a command that names no run, and finds none in ./runs."""
    return OptionError(
        f"there is no run in {Path.cwd() / 'runs'}. A job of `hpc-dl supervise` has a run only "
        "once it has started; until then, use squeue. Otherwise, change to the directory from "
        f"which the job was started, or name its run directory{_describe_private()}"
    )


def _describe_private() -> str:
    """Return a sentence that names a directory in which ./runs may hide a run from this user."""
    folder = Path("runs")
    if os.access(folder, os.R_OK | os.X_OK):
        private = sorted(run for run in folder.glob("*/") if not os.access(run, os.X_OK))
    else:
        private = [folder] if os.path.isdir(folder) else []
    return f". You may not read {private[0]}; ask its owner to run this command" if private else ""


def is_directory(named: str) -> bool:
    """Return whether an argument names a directory, as opposed to a job ID or nothing.

    Raises:
        DataError: It is another user's private directory, or lies below one.
    """
    try:
        os.stat(os.path.join(named, os.curdir))
    except PermissionError:
        raise DataError(
            f"you may not enter {named}; ask the run's owner to run this command"
        ) from None
    except OSError:
        return False
    return True


def find_run(named: str | None) -> Path:
    """Return a run directory by its path or Slurm job ID; by default, the newest submitted run.

    If nothing was submitted, the default is the newest launched run.

    Raises:
        OptionError: There is no such run, or the ID stands for several.
    """
    if named is None:
        known = record.runs(Path("runs")) or launched_runs(Path("runs"))
        if not known:
            raise no_run_error()
        return known[0]
    first, *others = find_runs(named)
    if others:
        task = record.read_summary(first).jobs[-1]
        raise OptionError(
            f"job {named} is an array, and each of its tasks has a run of its own; name one task, "
            f"such as {task}"
        )
    return first


def find_runs(named: str) -> list[Path]:
    """Return the run with this path or job ID, or the runs of a supervised array's tasks.

    Raises:
        OptionError: There is no such run.
    """
    if is_directory(named):
        return [Path(named)]
    known = record.runs(Path("runs"))
    if found := _owner(named, known):
        return [found[0]]
    tasks: dict[int, Path] = {}
    for run in known:
        submitted = record.read_summary(run)
        for job in submitted.jobs:
            array, _, task = job.partition("_")
            if array == named and task.isdecimal() and not relocation.original(run, submitted):
                tasks.setdefault(int(task), run)
    if tasks:  # Tasks that continue each other share a run.
        return list(dict.fromkeys(tasks[task] for task in sorted(tasks)))
    raise OptionError(
        f"{named!r} is neither a run directory nor a job of a run in {Path.cwd() / 'runs'}. A job "
        f"of `hpc-dl supervise` has a run only once it has started{_describe_private()}"
    )


def _owner(named: str, known: Iterable[Path]) -> tuple[Path, str] | None:
    """Return the newest run that has a job with this ID, and the job as sbatch printed it.

    Raises:
        OptionError: Jobs on several clusters have this ID, or only the copy of a run lists it.
        DataError: No readable run has the job, and some run's submission is corrupt.
    """
    given, where = jobs.split_cluster(named)
    number = given.partition("_")[0]
    found: dict[str, Path] = {}
    problem: HpcDlError | None = None
    for run in known:
        try:
            submitted = record.read_summary(run)
        except DataError as error:  # Report this only if no other run has the job.
            problem = error
            continue
        own = [
            one
            for one in submitted.jobs
            if jobs.ids([one]) in (number, given) and where in ((), jobs.split_cluster(one)[1])
        ]
        # A supervised task also has a plain job ID. That of one task stands for the whole array.
        if submitted.settings.get("job_id") == named:
            last = submitted.jobs[-1]
            if not last.startswith(f"{named}_"):
                own.append(last)
        if own and (original := relocation.original(run, submitted)):
            problem = OptionError(
                f"job {named} belongs to {original}, of which {run} is a copy; pass the directory "
                "of the run that you mean"
            )
        else:
            found = dict.fromkeys(own, run) | found
    if problem is not None and not found:
        raise problem
    if len(found) > 1:
        runs = ", ".join(map(str, found.values()))
        raise OptionError(
            f"job ID {named} exists on several clusters, in {runs}; pass the run directory"
        )
    return next(((run, one) for one, run in found.items()), None)


def jobs_of(named: str) -> tuple[str, ...]:
    """Return the jobs of a run directory or job ID, as sbatch printed them.

    The ID of a run in ./runs selects all of that run's jobs, of which a chain has several. The ID
    of an array task selects only that task, and the jobs that have continued it.

    Raises:
        OptionError: The directory was never submitted.
    """
    if is_directory(named) or not named[:1].isdigit():
        return record.read_summary(Path(named)).jobs
    found = _owner(named, record.runs(Path("runs")))
    if found is None:
        return (named,)
    run, one = found
    task, number = jobs.ids([named]), jobs.ids([one])
    if task != number:
        return (one.replace(number, task, 1),)
    every = record.read_summary(run).jobs
    index = number.partition("_")[2]
    if not index:
        return every
    # The tasks of a supervised array may share their run.
    return tuple(job for job in every if job.partition("_")[2] in ("", index))


def poll_intervals() -> Iterator[float]:
    """Yield increasing intervals for polling Slurm, so that a short job is noticed quickly."""
    pause = MIN_INTERVAL
    while True:
        yield pause
        pause = min(MAX_INTERVAL, 1.1 * pause)


def wait_for(run: Path) -> int:
    """Wait for a run's jobs to end, print their state changes, and return the exit code."""
    before = None
    for pause in poll_intervals():
        try:
            now = job_statuses(run)
            states = ", ".join(f"{status.job} {status.state}" for status in now)
            words = states if len(now) > 1 or not now[0].message else f"{states}: {now[0].message}"
        except LaunchError as error:
            now, words = [], str(error)
        has_ended = bool(now) and all(status.code is not None for status in now)
        if has_ended:
            _show_failures(run, now)
        if words != before:
            click.echo(words, err=True)
            before = words
        if has_ended:
            return max(status.code or 0 for status in now)
        time.sleep(pause)
    raise AssertionError("poll_intervals() does not end")


def _show_failures(run: Path, statuses: list[JobStatus]) -> None:
    """Print the end of the first failed job's log, and why each task of an array has failed.

    Only the log has the cause of a failure without an exception, such as a mistyped option.
    """
    failed = [status for status in statuses if status.state == FAILED]
    if failed:
        log = _log_of(run, failed[0].run)
        with suppress(OSError):  # The job may have failed before it had a log.
            lines = _last_output(log).splitlines()[-_TAIL_LINES:]
            click.echo("\n  ".join([f"{log} ends with:", *lines]), err=True)
    if len(statuses) > 1:
        for status in failed:
            click.echo(f"{status.job} failed: {status.message}", err=True)


def is_launched(run: Path) -> bool:
    """Return whether a directory holds a run that was started without ``hpc-dl submit``."""
    known = (METRICS, POSITION, SUMMARY, divergence.DIVERGED, END, LAUNCHER, ledger.FOLDER, HEALTH)
    # Unlike `Path.exists`, this does not fail for the private directory of another user.
    exists = os.path.exists
    return not exists(run / record.SUBMIT) and any(exists(run / name) for name in known)


def launched_runs(folder: Path) -> list[Path]:
    """Return the launched runs in a directory, newest first."""
    found = [run for run in folder.glob("*") if run.is_dir() and is_launched(run)]
    return sorted(found, key=lambda run: run.stat().st_mtime, reverse=True)


def find_any_run(named: str | None, prefer_running: bool = False) -> Path:
    """Return a run by its path or Slurm job ID; by default, the newest in ./runs.

    Args:
        named: The path or job ID.
        prefer_running: By default, return the newest running run if there is one.

    Raises:
        OptionError: There is no such run.
    """
    if named is not None:
        return find_run(named)
    known = [*record.runs(Path("runs")), *launched_runs(Path("runs"))]
    if not known:
        raise no_run_error()
    return max(known, key=lambda run: (prefer_running and is_running(run), run.stat().st_mtime))


def is_running(run: Path) -> bool:
    """Return whether any rank has sent a heartbeat or written its ledger recently."""
    ended = final_failure(run)
    latest, is_alive = last_heartbeat(run)
    if is_alive and latest is not None and (ended is None or latest > ended[0]):
        return True
    ledgers = running_ledgers(run)
    with suppress(OSError):  # The launcher has seen the ranks exit.
        ended = (run / END).stat().st_mtime, ""
    is_recent = any(ended is None or one.began > ended[0] for one in ledgers)
    return is_recent and _find_launcher(run) != (socket.gethostname(), False)


def record_launcher(run: Path) -> None:
    """Record that this process is running the job of a run directory."""
    launcher = {"host": socket.gethostname(), "pid": os.getpid(), "start": start_time(os.getpid())}
    for name in (END, summary_of(END)):
        (run / name).unlink(missing_ok=True)
    replace_file(run / LAUNCHER, [json.dumps(launcher).encode()], several_writers=True)


def running_launcher(run: Path) -> str:
    """Return the host of the launcher that is running a job, or an empty string if there is none.

    A process on another host cannot be checked. It counts as running only while the ranks have
    recorded nothing, because their heartbeats are the better evidence.
    """
    host, is_alive = _find_launcher(run)
    if host != socket.gethostname():
        has_trained = any(one.first_step for one in ledger.read_ledgers(run)) if host else False
        return "" if has_records(run) or has_trained else host
    return host if is_alive else ""


def _find_launcher(run: Path) -> tuple[str, bool]:
    """Return the host of a run's launcher, if any, and whether it is running on this host."""
    with suppress(OSError, ValueError, KeyError, TypeError, RecursionError):
        launcher = json.loads((run / LAUNCHER).read_text())
        host = str(launcher["host"])
        is_local = host == socket.gethostname()
        return host, is_local and start_time(int(launcher["pid"])) == int(launcher["start"])
    return "", False


def has_records(run: Path) -> bool:
    """Return whether the ranks or Slurm have written files that show the run's progress."""
    return any((run / name).exists() for name in (record.SUBMIT, METRICS, POSITION, SUMMARY))


def launched_ending(run: Path) -> Ending | None:
    """Return how a launched run has ended, unless it has since run again without the launcher."""
    ending = record.ending(run)
    with suppress(OSError):
        ended = (run / END).stat().st_mtime
        files = [path for path in (run / METRICS, run / POSITION, run / SUMMARY) if path.exists()]
        return ending if all(path.stat().st_mtime <= ended for path in files) else None
    return None


def status_from_exit(run: Path) -> JobStatus | None:
    """Return the status of a launched run whose launcher has recorded its end."""
    ending = launched_ending(run)
    if ending is None:
        return None
    failure = final_failure(run) if ending.code else None
    message = ending.message if failure is None else failure[1]
    if ending.code and failure is None and (hang := current_hang(run)) is not None:
        message = "; ".join(filter(None, (message, describe_hang(run, hang))))
    message = _COLOR.sub("", message or _last_change(run))
    return JobStatus(
        run, "", ending.state, message, count_starts(run), progress(run, False), ending.code
    )


def count_starts(run: Path) -> int:
    """Return how often a launched run has started."""
    return max(len(read_starts(run)), sum(one.rank == 0 for one in ledger.read_ledgers(run)))


def launched_status(run: Path) -> JobStatus:
    """Return the status of a launched run, from its files alone."""
    (latest, beats), complete = last_heartbeat(run), (run / SUMMARY).exists()
    runs_now = is_running(run) and (beats or not complete)
    host = "" if (runs_now and beats) or complete else running_launcher(run)
    runs_now = runs_now or bool(host)
    if not runs_now and (ended := status_from_exit(run)) is not None:
        return mark_diverged(ended)
    is_private = (run / END).exists() and not os.access(run / END, os.R_OK)
    message = record.describe_partial_copy(run)
    if is_private and not record.ending(run):
        message = f"only the run's owner can read {END}, of which earlier releases wrote no summary"
    if message and not (runs_now or complete):
        return JobStatus(run, "", "unknown", message, count_starts(run), progress(run, False), None)
    if runs_now:
        state = "running"
        code = None
    elif complete:
        state = "finished"
        code = 0
    else:
        state = "stopped"
        code = 1
    message = _describe_running(run) if runs_now else _last_change(run)
    if state == "stopped" and (failure := final_failure(run)) is not None:
        message = failure[1]
    elif not complete and (hang := current_hang(run)) is not None:
        message = describe_current_hang(run, hang)
    elif latest is not None and not complete and not is_running(run):  # killed, or slow
        message = f"no heartbeat for {duration(time.time() - latest)}"
    elif host not in ("", socket.gethostname()):
        message = f"launched on {host}; run `hpc-dl status` there to check that it is still alive"
    starts, done = count_starts(run), progress(run, runs_now)
    return mark_diverged(JobStatus(run, "", state, message, starts, done, code))


def task_state(folder: Path) -> str:
    """Return one of `STATES` for the directory of a task."""
    if describe_divergence(folder):
        return DIVERGED
    is_complete = (folder / SUMMARY).exists() or record.outcome(folder) == "finished"
    return COMPLETE if is_complete else UNFINISHED
