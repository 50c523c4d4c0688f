"""Create a job's run directory and submit its script with sbatch."""

import os
import re
import shlex
import shutil
import sys
import zlib
from collections.abc import Mapping, Sequence
from contextlib import chdir
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import Any

from hpc_dl.errors import DataError, HpcDlError, LaunchError, NoAnswerError, OptionError
from hpc_dl.launch.mpirun import start_environment
from hpc_dl.launch.slurm import jobs, record, supervisor
from hpc_dl.launch.slurm.command import check_command
from hpc_dl.launch.slurm.programs import call
from hpc_dl.launch.slurm.record import Record
from hpc_dl.launch.slurm.render import JobSpec, home, log_name, render, used_settings
from hpc_dl.launch.slurm.resources import SHORT_OPTIONS, parse_option, resolve
from hpc_dl.launch.slurm.resources import apply_sbatch_arguments as apply_sbatch_arguments
from hpc_dl.launch.slurm.run_changes import RunChanges
from hpc_dl.launch.slurm.site import Site
from hpc_dl.launch.slurm.stage_options import check_staging

#: The copy of ``supervisor.py`` in a run directory.
SUPERVISOR = Path("slurm", "supervisor.py")
#: The script of the job that adds nodes to an elastic job, and the file with its ID.
GROW_SCRIPT, GROW_JOBS = Path("slurm", "grow.sbatch"), Path("slurm", "grow")
#: Characters that are not allowed in a job name.
_ODD = re.compile(r"[^A-Za-z0-9_.-]+")
#: sbatch's output: the job ID, followed by the cluster name on multi-cluster sites.
_ID = re.compile(r"^\d+(?:;\S+)?$", re.MULTILINE)
_OPTION_VARIABLE = re.compile(r"""^#SBATCH ["']?(?:--([a-z-]+)|-([A-Za-z]))""", re.MULTILINE)
#: Options whose environment variable has a different name, or the opposite meaning.
_VARIABLES = {
    "array": "ARRAY_INX",
    "mem": "MEM_PER_NODE",
    "no-requeue": "REQUEUE",
    "requeue": "NO_REQUEUE",
    "time": "TIMELIMIT",
}
_MAYBE_QUEUED = "the job may be queued anyway; check `squeue --me` before you retry"
#: Variables that must be kept, because Slurm commands need them to find the cluster.
_KEPT_VARIABLES = ("SLURM_CONF", "SLURM_CLUSTERS")


@dataclass(frozen=True)
class Submission:
    """A rendered job that is ready to be submitted.

    Args:
        script: The job script.
        work: The job's command and paths.
        record: The contents of its ``submit.json``.
        grow_script: The script of the job that adds nodes to this one, or an empty string.
        warnings: Doubts about the job that do not justify a refusal.
    """

    script: str
    work: JobSpec
    record: Record
    grow_script: str = ""
    warnings: Sequence[str] = ()


def prepare(
    command: Sequence[str],
    site: Site,
    given: Mapping[str, Any],
    template: str = "train",
    run: Path | None = None,
    tasks: Sequence[Mapping[str, str]] = (),
    submitted: bool = True,
    python: Path | None = None,
) -> Submission:
    """Render a job script without writing any files.

    Args:
        command: The Python script, or ``-m`` and a module, followed by its arguments.
        site: The site profile.
        given: The settings that the user gave explicitly.
        template: The template of the job script.
        run: The run directory. Defaults to a new name in ``runs``, which is not reserved yet.
        tasks: The options of each task of a sweep.
        submitted: False for a dry run. There is no run directory then, so the log goes to the
            working directory and the installed supervisor is used.
        python: The directory of the Python interpreter. Defaults to this process's.

    Raises:
        OptionError: A setting or argument is invalid.
    """
    if command[0] != "-m" and not Path(command[0]).is_file():
        raise OptionError(
            f"there is no script {command[0]!r} in {os.getcwd()}; pass a file, or a module with -m"
        )
    if run is None:
        run = Path("runs", f"{label(command)}-{datetime.now():%Y%m%d-%H%M%S}")
    run = run.absolute()
    layers = (site.settings, given)
    names = {parse_option(text).name for layer in layers for text in layer.get("sbatch_args", ())}
    if template == "train" and "array" in names:  # The tasks must not share a run directory.
        template = "array"
    settings = resolve(*layers, used=used_settings(template))
    warning = check_command(command, settings)
    log = log_name(run, record.LOG if template != "array" else "%a.log")
    if not submitted:
        folder, name = str(Path.cwd()), "%x-%j.log"
        log = log_name(Path(folder), name) if "%" in folder else Path(name)
    options = [record.task_arguments(task) for task in tasks]
    # Slurm serializes a chain by job name, so the name must be unique to this run.
    unique = f"-{zlib.crc32(os.fsencode(run)):08x}" if template == "chain" else ""
    work = JobSpec(
        name=_ODD.sub("-", settings.job_name or run.name) + unique,
        title=" ".join(ascii(word)[1:-1] for word in command)[:100],
        command=command,
        folder=Path.cwd(),
        run=run,
        log=log,
        python=python or Path(sys.executable).parent,
        tasks=options,
        supervisor=run / SUPERVISOR if submitted else None,
    )
    text = render(template, settings, work, given)
    check_staging(settings, given, run, submitted)
    new = Record((), tuple(command), site.name, template, asdict(settings), tuple(tasks))
    new = replace(new, folder=str(work.folder), python=str(work.python))
    grow = render(str(home() / "_grow.j2"), settings, work) if settings.grow_nodes else ""
    return Submission(text, work, new, grow, [warning] if warning else [])


def label(command: Sequence[str]) -> str:
    """Return the name of a command's script or module, for naming its runs.

    >>> label(["-m", "hpc_dl.jobs.digits", "--epochs=2"])
    'digits'
    """
    # `hpc_dl.jobs.digits` is the file digits.py of a package.
    return command[1].rpartition(".")[2] if command[0] == "-m" else Path(command[0]).stem


def new_run_name(script: str) -> Path:
    """Return a run directory name for a script that this process launches.

    It includes the PID, because several launchers may start within a second and create their
    directories only later.
    """
    return Path("runs", f"{script}-{datetime.now():%Y%m%d-%H%M%S}-{os.getpid()}")


def submit(submission: Submission) -> Record:
    """Create the run directory and submit the job.

    Returns:
        The record that was written to the run directory.

    Raises:
        OptionError: The directory is in use or cannot be created, or Slurm rejects the job.
        LaunchError: Slurm does not respond.
    """
    run = submission.work.run
    # A job may continue a run that `hpc-dl launch` has finished, as after a short trial.
    if record.outcome(run) == supervisor.FINISHED and (run / "slurm").is_dir():
        raise OptionError(
            f"the run in {run} has finished; pass a different --run-dir for a new run, or "
            f"continue it with `hpc-dl resume {shlex.quote(str(run))} -- MORE ARGUMENTS`"
        )
    _refuse_used_directory(run)
    with RunChanges(run) as changes:
        # With a history, the ranks would continue the earlier run.
        changes.remove("slurm/history", supervisor.ENDING, GROW_SCRIPT, record.ENVIRONMENT)
        environment = record.describe_environment(submission.work.folder)
        (run / record.ENVIRONMENT).write_text(environment, "utf-8", "replace")
        return _queue(_write_scripts(submission, changes), run, changes)


def resume(
    run: Path, arguments: Sequence[str] = (), given: Mapping[str, Any] | None = None
) -> Record:
    """Resubmit a run, excluding the nodes that have failed during it.

    Args:
        run: The run directory.
        arguments: Arguments to append to the script's. With them, a finished run continues too.
        given: Settings that replace the run's.

    Raises:
        OptionError: The run is in use, has finished, or was never submitted.
        LaunchError: Slurm does not answer.
    """
    saved = record.read(run)
    if record.outcome(run) == supervisor.FINISHED and not arguments:
        raise OptionError(
            f"the run in {run} has finished; to train it further, append arguments for its "
            f"script, as in `hpc-dl resume {shlex.quote(str(run))} -- --epochs 100`"
        )
    _refuse_used_directory(run)
    revised = _revise(run, saved, arguments, given or {}) if arguments or given else None
    with RunChanges(run) as changes:
        if revised is not None:
            shutil.copy2(
                run / record.SCRIPT, changes.replace(f"slurm/job-{len(saved.jobs)}.sbatch")
            )
            saved = replace(_write_scripts(revised, changes), jobs=saved.jobs)
        tasks = [path.parents[1] for path in run.glob("[0-9]*/slurm/history")]
        for folder in tasks if saved.template == "array" else [run]:
            # The supervisor has nothing to do for a run or task that has finished.
            if arguments or record.outcome(folder) != supervisor.FINISHED:
                names = (supervisor.ENDING, "slurm/outcome")
                changes.remove(*(folder.relative_to(run) / name for name in names))
        nodes = [*filter(None, [saved.settings["exclude"]]), *record.excluded_nodes(run)]
        return _queue(saved, run, changes, *([f"--exclude={','.join(nodes)}"] if nodes else []))


def _revise(
    run: Path, saved: Record, arguments: Sequence[str], given: Mapping[str, Any]
) -> Submission:
    """Render the job script of a run again, with more arguments and other settings."""
    try:
        content = (run / record.SCRIPT).read_bytes()
    except OSError as error:
        raise OptionError(f"cannot read {run / record.SCRIPT}: {error.strerror}") from error
    if saved.checksum not in (None, zlib.crc32(content)):
        raise OptionError(
            f"{run / record.SCRIPT} was edited, and new options or arguments would replace it; "
            "make this change in that file too, and run `hpc-dl resume` without them"
        )
    # Earlier releases recorded the directories only in the script.
    text = os.fsdecode(content)
    folder = saved.folder or _word_after("#SBATCH --chdir=", text) or os.getcwd()
    python = saved.python or _word_after("export PATH=", text).removesuffix(":$PATH")
    if not os.path.isdir(folder):
        raise OptionError(f"the working directory of the run, {folder}, no longer exists")
    run, site = Path(os.path.abspath(run)), Site(saved.site, "", saved.settings)
    with chdir(folder):
        command, where = (*saved.command, *arguments), Path(python) if python else None
        return prepare(command, site, given, saved.template, run, saved.tasks, python=where)


def _word_after(start: str, script: str) -> str:
    """Return the unquoted word that follows ``start`` in the last line that begins so, or ""."""
    found = re.findall(f"^{re.escape(start)}(.+)", script, re.MULTILINE)
    return shlex.split(found[-1])[0] if found else ""


def _write_scripts(submission: Submission, changes: RunChanges) -> Record:
    """Write the scripts of a job, and return its record."""
    script = changes.replace(record.SCRIPT)
    record.write_private(script, submission.script)
    shutil.copyfile(supervisor.__file__, changes.replace(SUPERVISOR))
    if submission.grow_script:
        record.write_private(changes.replace(GROW_SCRIPT), submission.grow_script)
    return replace(submission.record, checksum=zlib.crc32(script.read_bytes()))


def _queue(saved: Record, run: Path, changes: RunChanges, *options: str) -> Record:
    """Submit a job, or all jobs of a chain to one cluster, and record each one immediately."""
    links = saved.settings["links"] if saved.template == "chain" else 1
    for link in range(links):
        try:
            job = sbatch(run / record.SCRIPT, *options)
        except HpcDlError as error:
            if isinstance(error, NoAnswerError):  # The job may be queued, and need its files.
                changes.commit()
            if link == 0:
                raise
            raise LaunchError(
                f"only {link} of the {links} jobs of the chain were queued: {error}"
            ) from error
        changes.commit()
        saved = replace(saved, jobs=(*saved.jobs, job))
        if link == 0:
            options = (*options, *jobs.split_cluster(job)[1])
        try:
            saved.write(run)
        except DataError as error:
            raise DataError(f"job {jobs.ids([job])} is queued, but {error}") from error
    if (run / GROW_SCRIPT).exists():
        number, where = jobs.split_cluster(saved.jobs[-1])
        try:
            adding = sbatch(run / GROW_SCRIPT, f"--dependency=after:{number}", *where)
        except HpcDlError as error:
            raise LaunchError(
                f"job {number} is queued, but the job that adds nodes to it is not: {error}"
            ) from error
        (run / GROW_JOBS).write_text(jobs.split_cluster(adding)[0])
    return saved


def _refuse_used_directory(run: Path) -> None:
    """Raise an `OptionError` if a job uses a run directory."""
    if not (run / record.SUBMIT).exists():
        return
    for one in record.read(run).jobs:
        for job in jobs.find(one):
            if not job.ended:
                raise OptionError(
                    f"job {job.number} ({job.state.lower()}) uses {run}; wait for it, run `hpc-dl "
                    f"cancel {shlex.quote(str(run))}`, or pass a different --run-dir"
                )


def sbatch(script: Path, *options: str) -> str:
    """Submit a script, and return the job as sbatch prints it, such as ``12`` or ``12;alpha``.

    Args:
        script: The job script.
        options: sbatch options, which override those in the script.

    Raises:
        OptionError: Slurm rejects the job.
        LaunchError: sbatch failed for another reason, or timed out and may have queued the job.
    """
    environment = submit_environment(script.read_text("utf-8", "replace"), os.environ)
    words = ("--parsable", *options, os.fspath(script))
    try:
        output = call("sbatch", *words, environment=environment)
    except NoAnswerError as error:
        raise NoAnswerError(f"{error}\n{_MAYBE_QUEUED}") from error
    found = _ID.findall(output)  # a site's wrapper of sbatch may print more
    if not found:
        raise NoAnswerError(
            f"sbatch printed {output.strip()[:200]!r} instead of a job ID\n{_MAYBE_QUEUED}"
        )
    return str(found[-1])


def submit_environment(script: str, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for sbatch, without variables that would change the job.

    ``SBATCH_*`` variables override ``#SBATCH`` lines, so those that conflict with the script are
    removed. So are the Slurm and MPI variables of an enclosing job, such as a notebook on a compute
    node, because the new job would inherit its cores and memory.

    >>> submit_environment("#SBATCH --time=5", {"SBATCH_TIMELIMIT": "9", "SBATCH_ACCOUNT": "a"})
    {'SBATCH_ACCOUNT': 'a'}
    """
    options = [
        name or SHORT_OPTIONS.get(short, short) for name, short in _OPTION_VARIABLE.findall(script)
    ]
    overridden = {_VARIABLES.get(name, name.upper().replace("-", "_")) for name in options}
    without = {f"SBATCH_{name}" for name in (*overridden, "WAIT")}
    if "clusters" in options:
        without.add("SLURM_CLUSTERS")
    inside = "SLURM_JOB_ID" in environ
    return {
        name: value
        for name, value in start_environment(None, environ).items()
        if name not in without
        and not (inside and name.startswith("SLURM_") and name not in _KEPT_VARIABLES)
    }
