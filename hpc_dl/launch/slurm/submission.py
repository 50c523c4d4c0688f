"""Create a job's run directory and submit its script with sbatch."""

import os
import re
import shlex
import sys
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from pathlib import Path
from shutil import copyfile
from typing import Any

from hpc_dl.errors import DataError, HpcDlError, LaunchError, NoAnswerError, OptionError
from hpc_dl.launch.mpirun import start_environment
from hpc_dl.launch.slurm import jobs, record, supervisor
from hpc_dl.launch.slurm.programs import call
from hpc_dl.launch.slurm.record import Record
from hpc_dl.launch.slurm.render import JobSpec, home, log_name, render
from hpc_dl.launch.slurm.settings import Settings, merge, read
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
#: One-letter options of sbatch that also have an environment variable.
_SHORT_OPTIONS = {
    "A": "account",
    "C": "constraint",
    "G": "gpus",
    "M": "clusters",
    "a": "array",
    "p": "partition",
    "q": "qos",
    "t": "time",
}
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
#: The setting that each sbatch option overrides.
_SETTINGS = {
    "--nodes": "nodes",
    "-N": "nodes",
    "--ntasks-per-node": "tasks_per_node",
    "--cpus-per-task": "cpus_per_task",
    "-c": "cpus_per_task",
    "--time": "time",
    "-t": "time",
    "--gpus-per-node": "gpus_per_node",
}
_TOTAL = ("--ntasks", "-n")
_OPTION = re.compile(r"(--[a-z-]+)(?:=|\s+)(.*)|(-[A-Za-z])\s*(.*)")


@dataclass(frozen=True)
class Submission:
    """A rendered job that is ready to be submitted.

    Args:
        script: The job script.
        work: The job's command and paths.
        record: The contents of its ``submit.json``.
        grow_script: The script of the job that adds nodes to this one, or an empty string.
    """

    script: str
    work: JobSpec
    record: Record
    grow_script: str = ""


def prepare(
    command: Sequence[str],
    site: Site,
    given: Mapping[str, Any],
    template: str = "train",
    run: Path | None = None,
    tasks: Sequence[Mapping[str, str]] = (),
    submitted: bool = True,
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
            working directory and the supervisor is embedded in the script.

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
    settings = apply_sbatch_arguments(merge(site.settings, given))
    log = log_name(run, record.LOG if template != "array" else "%a.log")
    if not submitted:
        folder, name = str(Path.cwd()), "%x-%j.log"
        log = log_name(Path(folder), name) if "%" in folder else Path(name)
    options = [[f"--{key}={value}" for key, value in task.items()] for task in tasks]
    # Slurm serializes a chain by job name, so the name must be unique to this run.
    unique = f"-{zlib.crc32(os.fsencode(run)):08x}" if template == "chain" else ""
    work = JobSpec(
        name=_ODD.sub("-", settings.job_name or run.name) + unique,
        title=" ".join(ascii(word)[1:-1] for word in command)[:100],
        command=command,
        folder=Path.cwd(),
        run=run,
        log=log,
        python=Path(sys.executable).parent,
        tasks=options,
        supervisor=run / SUPERVISOR if submitted else None,
    )
    text = render(template, settings, work, given)
    check_staging(settings, given, run, submitted)
    new = Record((), tuple(command), site.name, template, asdict(settings), tuple(tasks))
    grow = render(str(home() / "_grow.j2"), settings, work) if settings.grow_nodes else ""
    return Submission(text, work, new, grow)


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
    _refuse_used_directory(run)
    try:
        run.mkdir(parents=True, exist_ok=True)
        # With a history, the ranks would continue the earlier run.
        (run / "slurm" / "history").unlink(missing_ok=True)
        record.write_private(run / record.SCRIPT, submission.script)
        (run / SUPERVISOR).parent.mkdir(exist_ok=True)
        copyfile(supervisor.__file__, run / SUPERVISOR)
        if submission.grow_script:
            record.write_private(run / GROW_SCRIPT, submission.grow_script)
        environment = record.describe_environment(submission.work.folder)
        (run / record.ENVIRONMENT).write_text(environment, "utf-8", "replace")
    except OSError as error:
        raise OptionError(
            f"cannot write the run directory {run} ({error.strerror}); pass a different --run-dir"
        ) from error
    return _queue(submission.record, run)


def resume(run: Path) -> Record:
    """Resubmit a run's job script, excluding the nodes that have failed during the run.

    Raises:
        OptionError: The run is in use, has finished, or was never submitted.
        LaunchError: Slurm does not answer.
    """
    saved = record.read(run)
    _refuse_used_directory(run)
    nodes = [*filter(None, [saved.settings["exclude"]]), *record.excluded_nodes(run)]
    return _queue(saved, run, *([f"--exclude={','.join(nodes)}"] if nodes else []))


def _queue(saved: Record, run: Path, *options: str) -> Record:
    """Submit a job, or all jobs of a chain to one cluster, and record each one immediately."""
    links = saved.settings["links"] if saved.template == "chain" else 1
    for link in range(links):
        try:
            job = sbatch(run / record.SCRIPT, *options)
        except HpcDlError as error:
            if link == 0:
                raise
            raise LaunchError(
                f"only {link} of the {links} jobs of the chain were queued: {error}"
            ) from error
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
    """Raise an `OptionError` if a job uses a run directory, or its run has finished."""
    if record.outcome(run) == "finished":
        raise OptionError(
            f"the run in {run} has finished; pass a different --run-dir for a new run"
        )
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
        name or _SHORT_OPTIONS.get(short, short) for name, short in _OPTION_VARIABLE.findall(script)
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


def apply_sbatch_arguments(settings: Settings) -> Settings:
    """Update the settings with the ``sbatch_args`` that override them.

    Raises:
        OptionError: ``--ntasks`` is not divisible by the number of nodes.
    """
    found: dict[str, Any] = {}
    total = 0
    for argument in settings.sbatch_args:
        matched = _OPTION.fullmatch(argument.strip())
        if matched is None:
            continue
        name, value = matched[1] or matched[3], (matched[2] or matched[4] or "").strip("'\"")
        if name in _TOTAL and value.isdigit():
            total = int(value)
        elif name in _SETTINGS:
            with suppress(OptionError):  # --nodes=2-4: Slurm decides
                found |= read([f"{_SETTINGS[name]}={value}"])
    settings = replace(settings, **found)
    if total:
        if total % settings.nodes:
            raise OptionError(
                f"--ntasks={total} ranks do not spread evenly over {settings.nodes} nodes; use "
                "--nodes and --tasks-per-node instead"
            )
        settings = replace(settings, tasks_per_node=total // settings.nodes)
    return settings
