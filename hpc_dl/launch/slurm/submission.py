"""Create a job's run directory and submit its script with sbatch."""

import itertools
import os
import re
import secrets
import shlex
import shutil
import sys
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import chdir
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import Any

from hpc_dl.cluster.launcher_env import SNAPSHOT
from hpc_dl.errors import DataError, HpcDlError, LaunchError, NoAnswerError, OptionError
from hpc_dl.launch.driver.mpirun import start_environment
from hpc_dl.launch.restarts.ending import FINISHED
from hpc_dl.launch.slurm import arrays, jobs, record, relocation, supervisor, variables
from hpc_dl.launch.slurm.command import check_command
from hpc_dl.launch.slurm.programs import call
from hpc_dl.launch.slurm.record import Record
from hpc_dl.launch.slurm.render import (
    JobSpec,
    home,
    log_name,
    render,
    used_settings,
    warn_short_time,
)
from hpc_dl.launch.slurm.resources import SHORT_OPTIONS, drop_unfit_masks, parse_option, resolve
from hpc_dl.launch.slurm.resources import apply_sbatch_arguments as apply_sbatch_arguments
from hpc_dl.launch.slurm.run_changes import RunChanges
from hpc_dl.launch.slurm.scontrol import slurm_names
from hpc_dl.launch.slurm.settings import Settings, describe_dropped, merge
from hpc_dl.launch.slurm.shell_scripts import is_shell_script, shell_command, shell_settings
from hpc_dl.launch.slurm.site import PRESETS, Site
from hpc_dl.launch.slurm.stage_options import check_staging
from hpc_dl.launch.snapshot import activation, manifest, selection, storage
from hpc_dl.runs.run_files import ENDING, OUTCOME, summary_of

#: The copies of ``supervisor.py`` and of the modules that it imports in a run directory.
SUPERVISOR, SUPERVISOR_MODULES = Path("slurm", "supervisor.py"), Path("slurm", "supervisor_modules")
#: The script of the job that adds nodes to an elastic job, and the file with its ID.
GROW_SCRIPT, GROW_JOBS = Path("slurm", "grow.sbatch"), Path("slurm", "grow")
#: The job script for the unfinished tasks of an array.
REMAINING_SCRIPT = Path("slurm", "remaining.sbatch")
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
#: The options with which podman-hpc stays between Slurm and the rank, and dies of any signal.
_SHARED_RUN = ("--mpi", "--cuda-mpi", "--openmpi-pmi2")
#: The options that select the network of podman-hpc, which a custom template may lack.
_PODMAN_NETWORK = re.compile(r"--net(work)?[= ]|--(mpi|cuda-mpi|openmpi-pmi[2x])(?![=\w])")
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
        files: The files to copy into a new snapshot.
    """

    script: str
    work: JobSpec
    record: Record
    grow_script: str = ""
    warnings: Sequence[str] = ()
    files: selection.SelectedFiles | None = None


def prepare(
    command: Sequence[str],
    site: Site,
    given: Mapping[str, Any],
    template: str = "train",
    run: Path | None = None,
    tasks: Sequence[Mapping[str, str]] = (),
    submitted: bool = True,
    python: Path | None = None,
    resumed: bool = False,
) -> Submission:
    """Render a job script without writing any files.

    Args:
        command: The Python or shell script, or ``-m`` and a module, followed by its arguments.
        site: The site profile.
        given: The settings that the user gave explicitly.
        template: The template of the job script.
        run: The run directory. Defaults to a new name in ``runs``, which is not reserved yet.
        tasks: The options of each task of a sweep.
        submitted: False for a dry run. There is no run directory then, so the log goes to the
            working directory and the installed supervisor is used.
        python: The directory of the Python interpreter. Defaults to this process's.
        resumed: Whether ``site`` holds the settings of ``run``, which keeps its snapshot.

    Raises:
        OptionError: A setting or argument is invalid.
    """
    if run is None:
        run = Path("runs", f"{label(command)}-{datetime.now():%Y%m%d-%H%M%S}")
    run = run.absolute()
    settings, warnings = _settings(command, site, given, template, resumed)
    if template == "train" and any(parse_option(x).name == "array" for x in settings.sbatch_args):
        # The tasks must not share a run directory.
        return prepare(command, site, given, "array", run, tasks, submitted, python, resumed)
    files = None
    has_snapshot = resumed and settings.snapshot and (run / storage.FOLDER).exists()
    if not has_snapshot:
        wanted = submitted and settings.snapshot and "snapshot_folder" in used_settings(template)
        chosen = _check_code(command, tasks, settings, wanted, resumed)
        files = chosen if chosen.files else None
        warnings += chosen.warnings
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
        command=shell_command(command, settings, template) if settings.shell_per else command,
        folder=Path.cwd(),
        run=run,
        log=log,
        python=python or Path(sys.executable).parent,
        tasks=options,
        supervisor=run / SUPERVISOR if submitted else None,
        snapshot_folder=run / storage.FOLDER if files or has_snapshot else None,
    )
    effective = settings
    is_podman = settings.container == "podman-hpc" and "container_args" in used_settings(template)
    shared = [option for option in settings.container_args if option in _SHARED_RUN]
    if is_podman and shared:
        # The record keeps warn_seconds, for a run that is resumed without the option.
        effective = replace(settings, warn_seconds=0)
        warnings.append(
            f"podman-hpc {shared[0]} passes no signal to the ranks, so the job gets none before "
            "its time limit, and cannot save when it is preempted. A Checkpointer still saves by "
            f"the clock. If the script needs no MPI, remove {shared[0]} from container_args"
        )
    text = render(template, effective, work, set(given) - {"snapshot", "shell_per", *PRESETS})
    if is_podman and not _PODMAN_NETWORK.search(text):
        warnings.append(
            f"the template {template} starts podman-hpc without the host's network, so the ranks "
            "cannot reach each other; pass --set "
            "container_args+=--network=host,--ipc=host,--pid=host"
        )
    check_staging(settings, given, run, submitted)
    new = Record((), tuple(command), site.name, template, asdict(settings), tuple(tasks))
    new = replace(new, folder=str(work.folder), python=str(work.python), run=str(run))
    grow = render(str(home() / "_grow.j2"), settings, work) if settings.grow_nodes else ""
    return Submission(text, work, new, grow, warnings, files)


def _settings(
    command: Sequence[str], site: Site, given: Mapping[str, Any], template: str, resumed: bool
) -> tuple[Settings, list[str]]:
    """Return the settings of a job, and warnings about them."""
    used = used_settings(template)
    profile = site.settings if resumed else site.for_job(given, "container" in used)
    warnings = describe_dropped(profile, given)
    if resumed:
        for key in PRESETS:
            if key in given and given[key] != profile.get(key, ""):
                raise OptionError(
                    f"the {key} of a run cannot change; pass its variables with --set "
                    "environment.NAME=VALUE, or submit a new run"
                )
        settings = resolve(profile, given, used=used)
        if settings.container != profile.get("container", settings.container):
            warnings.append(
                f"the run keeps the container_args and modules of {profile['container']}; replace "
                f"those that {settings.container} does not take with --set, or submit a new run"
            )
    elif command[0] != "-m" and is_shell_script(command[0]):
        settings, more = shell_settings(command[0], profile, given, used)
        warnings += more
    elif given.get("shell_per"):
        raise OptionError(f"--shell-per is for shell scripts, and {label(command)} is Python")
    else:
        settings = replace(resolve(profile, given, used=used), shell_per="")
    for option in map(parse_option, profile.get("sbatch_args", ())):
        if option.name == "network" and not any(option.value in x for x in settings.sbatch_args):
            warnings.append(f"your --network replaces {option.text}; list both, with a comma")
    settings, more = drop_unfit_masks(settings, profile, given, used)
    return settings, warnings + more


def _check_code(
    command: Sequence[str],
    tasks: Sequence[Mapping[str, str]],
    settings: Settings,
    wants_snapshot: bool,
    resumed: bool,
) -> selection.SelectedFiles:
    """Check that a command can run, and select the files for its snapshot if one is wanted."""
    # The arguments of a sweep's tasks may name configuration files too.
    values = (word for task in tasks for word in record.task_arguments(task))
    command = [*command, *dict.fromkeys(values)]
    doubt = check_command(command, settings)
    # A shell script, or a job that runs before this one, may write configuration files unseen.
    is_written = settings.shell_per or (settings.dependency and not resumed)
    chosen = selection.SelectedFiles()
    if wants_snapshot:
        chosen = selection.select(command, not is_written)
    return replace(chosen, warnings=[*filter(None, [doubt]), *chosen.warnings])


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
    if record.outcome(run) == FINISHED and (run / "slurm").is_dir():
        raise OptionError(
            f"the run in {run} has finished; pass a different --run-dir for a new run, or "
            f"continue it with `hpc-dl resume {shlex.quote(str(run))} -- MORE ARGUMENTS`"
        )
    # `hpc-dl launch` identifies a run by its path.
    was_launched = (run / ENDING).exists()
    identity = os.path.realpath(run) if was_launched else secrets.token_hex(8)
    earlier = record.read(run) if (run / record.SUBMIT).exists() else None
    environ = submit_environment("", os.environ)
    with RunChanges(run) as changes:
        if earlier is not None:
            identity = take_over(run, earlier, changes).run_id
            storage.retire(run)
        # With a history, the ranks would continue the earlier run.
        changes.remove("slurm/history", ENDING, summary_of(ENDING), GROW_SCRIPT, record.ENVIRONMENT)
        environment = record.describe_environment(submission.work.folder)
        (run / record.ENVIRONMENT).write_text(environment, "utf-8", "replace")
        variables.write(changes.replace(variables.FILE), variables.select(environ))
        saved = replace(_write_scripts(submission, changes), run_id=identity)
        return _queue(saved, run, changes, environ)


def resume(
    run: Path,
    arguments: Sequence[str],
    given: Mapping[str, Any],
    code: str | None,
    warn: Callable[[str], object],
    has_failed: Callable[[], bool],
) -> Record:
    """Resubmit what remains of a run with its variables, excluding the nodes that have failed.

    The run continues where it is now; see `relocation`.

    Args:
        run: The run directory.
        arguments: Arguments to append to the script's. With them, a finished run continues too.
        given: Settings that replace the run's.
        code: ``current`` takes a new snapshot, and if that differs, a finished run continues too.
            ``submitted`` keeps the snapshot, as None does unless the run has failed.
        warn: Receives each warning.
        has_failed: Tells whether the run's last job has failed.

    Raises:
        OptionError: The run is in use, has finished, or was never submitted.
        LaunchError: Slurm does not answer.
    """
    saved = record.read(run)
    stored = variables.read(run)
    if record.outcome(run) == FINISHED and not (arguments or code == "current" or has_failed()):
        raise finished_error(run)
    with RunChanges(run) as changes:
        saved = take_over(run, saved, changes)
        has_snapshot = (run / storage.FOLDER).exists()
        drops_snapshot = given.get("snapshot") is False
        if move := relocation.find_move(run, saved):
            saved, stored = relocate(move, run, saved, stored, changes, warn)
            if has_snapshot and not drops_snapshot:
                storage.migrate(run, changes.replace, warn)
                storage.relocate(run, changes.replace, move.path)
        edits = storage.describe_changes(run)
        is_undecided = bool(edits) and not code and "snapshot" not in given
        # After a failure, an edit is as likely to be its fix as to belong to another experiment.
        if is_undecided and has_failed():
            raise OptionError(
                f"the run has failed, and {edits}; pass --code current to run the files as they "
                "are now, or --code submitted"
            )
        # New code alone does not repeat the finished tasks of a sweep.
        continues = bool(arguments or (edits and code == "current" and saved.template != "array"))
        if record.outcome(run) == FINISHED and not continues:
            raise finished_error(run)
        is_lost = not has_snapshot and f"export {SNAPSHOT}=" in _read_script(run)
        if code == "current" or drops_snapshot:
            storage.retire(run, warn)
        elif is_lost:
            remedy = manifest.remedy(str(run / storage.FOLDER))
            raise OptionError(f"the code snapshot of {run} is lost; {remedy}")
        if code == "current" and (has_snapshot or is_lost):
            with chdir(saved.folder):
                command, settings = [*saved.command, *arguments], merge(saved.settings)
                chosen = _check_code(
                    command, saved.tasks, settings, wants_snapshot=True, resumed=True
                )
            storage.write(chosen, changes.replace(storage.FOLDER))
            # That of an earlier release would not check this snapshot.
            _copy_supervisor(changes)
            for warning in chosen.warnings:
                warn(warning)
        is_edited = saved.checksum not in (None, zlib.crc32(os.fsencode(_read_script(run))))
        if move:
            _check_shell_scripts(move, run, saved, is_edited)
        if is_edited and (arguments or given):
            raise OptionError(
                f"{run / record.SCRIPT} was edited, and new options or arguments would replace "
                "it; make this change in that file too, and run `hpc-dl resume` without them"
            )
        if not is_edited and (arguments or given or move):
            if not drops_snapshot:
                storage.migrate(run, changes.replace, warn)
            revised = _revise(run, saved, arguments, given)
            short = warn_short_time(merge(revised.record.settings))
            for warning in filter(None, (*revised.warnings, short)):
                warn(warning)
            backups = (f"slurm/job-{n}.sbatch" for n in itertools.count(len(saved.jobs)))
            backup = next(name for name in backups if not (run / name).exists())
            shutil.copy2(run / record.SCRIPT, changes.replace(backup))
            written = _write_scripts(revised, changes)
            saved = replace(
                written, jobs=saved.jobs, run_id=saved.run_id, first_job=saved.first_job
            )
        _check_dependency(run, saved)
        script = Path(record.SCRIPT)
        if saved.template == "array" and not continues:
            script = _remaining_script(run, changes)
        tasks = [path.parents[1] for path in run.glob("[0-9]*/slurm/history")]
        for folder in tasks if saved.template == "array" else [run]:
            if continues or record.outcome(folder) != FINISHED:
                reopen(folder.relative_to(run), changes)
        options = exclusions(run, saved, saved.settings["exclude"])
        own = saved.settings.get("environment", ())
        environ = variables.restore(stored, submit_environment("", os.environ), own, warn)
        if stored is not None:
            variables.write(changes.replace(variables.FILE), variables.extend(stored, environ))
        if is_undecided:
            warn(f"{edits}; the job runs the submitted code, unless resumed with --code current")
        return _queue(saved, run, changes, environ, *options, script=script)


def relocate(
    move: relocation.Move,
    run: Path,
    saved: Record,
    stored: variables.Stored | None,
    changes: RunChanges,
    warn: Callable[[str], object],
) -> tuple[Record, variables.Stored | None]:
    """Return the record and the variables of a run in its new place, and store the variables."""
    saved = move.record(saved, run)
    warn(f"the run continues in its new place, so its paths now have {move.describe()}")
    for folder in selection.editable_installs():
        if (new := move.path(folder)) != folder:
            warn(f"an editable install still leads to {folder}; install {new} instead")
    if stored is not None:
        stored = move.values(stored)
        variables.write(changes.replace(variables.FILE), stored)
    return saved, stored


def _check_shell_scripts(move: relocation.Move, run: Path, saved: Record, is_edited: bool) -> None:
    """Refuse a moved run if a script that the user has written or edited names its former place."""
    if is_edited:
        text = _read_script(run)
        again = f"hpc-dl resume {shlex.quote(str(run))}"
        move.check([record.directory_in(text)], str(run / record.SCRIPT), again)
        move.check_script(text, str(run / record.SCRIPT), again)
    if saved.settings.get("shell_per"):
        path = os.path.realpath(os.path.join(saved.folder, saved.command[0]))
        content = manifest.read(f"{run / storage.FOLDER / manifest.FILES}{path}")
        text = os.fsdecode(content or manifest.read(path) or b"")
        move.check_script(text, path, with_current_code(run))


def with_current_code(run: Path) -> str:
    """Return the command that resumes a run after an edit."""
    return f"hpc-dl resume {shlex.quote(str(run))} --code current"


def reopen(folder: Path, changes: RunChanges) -> None:
    """Remove the ending of a run or task, for which the supervisor would have nothing to do.

    Args:
        folder: Its directory, relative to the run.
        changes: The changes of the run.
    """
    changes.remove(*(folder / name for name in (ENDING, summary_of(ENDING), f"slurm/{OUTCOME}")))


def exclusions(run: Path, saved: Record, excluded: str) -> list[str]:
    """Return the option of sbatch that avoids the nodes which have failed, and ``excluded``."""
    # Earlier releases have recorded hostnames, and the site may have removed a node since.
    cluster = jobs.split_cluster(saved.jobs[-1])[1] if saved.jobs else ()
    failed = slurm_names(record.excluded_nodes(run), *cluster)
    nodes = [*filter(None, [excluded]), *failed.values()]
    return [f"--exclude={','.join(nodes)}"] if nodes else []


def _check_dependency(run: Path, saved: Record) -> None:
    """Refuse to queue a run that still has to wait for a job which has ended without success.

    Slurm would hold it forever, or start it at once if it has forgotten that job.
    """
    if any(run.glob("slurm/history")) or any(run.glob("[0-9]*/slurm/history")):
        return  # The run has started, so its dependency was satisfied.
    dependency = record.word_after("#SBATCH --dependency=", _read_script(run))
    cluster = saved.jobs[-1].partition(";")[2] if saved.jobs else ""
    for numbers in re.findall(r"afterok:([\d_:]+)", dependency):
        for number in numbers.split(":"):
            known = jobs.find(f"{number};{cluster}")
            has_succeeded = bool(known) and all(job.state == "COMPLETED" for job in known)
            if all(job.ended for job in known) and not has_succeeded:
                raise OptionError(
                    f"{run} waits for job {number}, which has ended, and Slurm has no record that "
                    "it succeeded; pass --set dependency=afterok:JOB to wait for the job that "
                    "continues it, or --set dependency= to start without waiting"
                )


def finished_error(run: Path) -> OptionError:
    """Return the error for resuming a run that has nothing left to do."""
    return OptionError(
        f"the run in {run} has finished; to train it further, append arguments for its "
        f"script, as in `hpc-dl resume {shlex.quote(str(run))} -- --epochs 100`"
    )


def _remaining_script(run: Path, changes: RunChanges) -> Path:
    """Return the name of a job script that queues only the unfinished tasks of an array."""
    text = _read_script(run)
    tasks = arrays.tasks(text)
    unfinished = arrays.unfinished(run, tasks)
    if unfinished == tasks:
        return Path(record.SCRIPT)
    if not unfinished:
        raise finished_error(run)
    record.write_private(changes.replace(REMAINING_SCRIPT), arrays.restrict(text, unfinished))
    return REMAINING_SCRIPT


def _read_script(run: Path) -> str:
    try:
        return os.fsdecode((run / record.SCRIPT).read_bytes())
    except OSError as error:
        raise OptionError(f"cannot read {run / record.SCRIPT}: {error.strerror}") from error


def _revise(
    run: Path, saved: Record, arguments: Sequence[str], given: Mapping[str, Any]
) -> Submission:
    """Render the job script of a run again, with more arguments, other settings or a new place."""
    run = Path(os.path.abspath(run))
    site = Site(saved.site, "", {"snapshot": False, **saved.settings})
    with chdir(saved.folder):
        command, where = (*saved.command, *arguments), Path(saved.python) if saved.python else None
        return prepare(command, site, given, saved.template, run, saved.tasks, True, where, True)


def _write_scripts(submission: Submission, changes: RunChanges) -> Record:
    """Write the scripts and the snapshot of a job, and return its record."""
    script = changes.replace(record.SCRIPT)
    record.write_private(script, submission.script)
    _copy_supervisor(changes)
    if submission.files:
        storage.write(submission.files, changes.replace(storage.FOLDER))
    elif submission.work.snapshot_folder is None:
        changes.remove(storage.FOLDER)
    if submission.grow_script:
        record.write_private(changes.replace(GROW_SCRIPT), submission.grow_script)
    return replace(submission.record, checksum=zlib.crc32(script.read_bytes()))


def _copy_supervisor(changes: RunChanges) -> None:
    """Copy the supervisor and the modules that it imports into the run directory."""
    shutil.copyfile(supervisor.__file__, changes.replace(SUPERVISOR))
    package, copy = Path(supervisor.__file__).parents[2], changes.replace(SUPERVISOR_MODULES)
    for name in supervisor.MODULES:
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(package / name, copy / name)


def _queue(
    saved: Record,
    run: Path,
    changes: RunChanges,
    environ: Mapping[str, str],
    *options: str,
    script: str | Path = record.SCRIPT,
) -> Record:
    """Submit a job, or all jobs of a chain to one cluster, and record each one immediately."""
    links = saved.settings["links"] if saved.template == "chain" else 1
    for link in range(links):
        try:
            job = sbatch(run / script, *options, environ=environ)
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
            after = f"--dependency=after:{number}"
            adding = sbatch(run / GROW_SCRIPT, after, *where, environ=environ)
        except HpcDlError as error:
            raise LaunchError(
                f"job {number} is queued, but the job that adds nodes to it is not: {error}"
            ) from error
        (run / GROW_JOBS).write_text(jobs.split_cluster(adding)[0])
    return saved


def take_over(run: Path, saved: Record, changes: RunChanges) -> Record:
    """Prepare a run directory for a new job, and return its record without the jobs of others.

    Raises:
        OptionError: A job uses the directory.
    """
    is_copy = relocation.original(run, saved) is not None
    ended = []
    for one in saved.jobs:
        job = next((job for job in jobs.find(one) if not job.ended), None)
        if job is None:
            ended.append(one)
        elif not is_copy:
            raise OptionError(
                f"job {job.number} ({job.state.lower()}) uses {run}; wait for it, run `hpc-dl "
                f"cancel {shlex.quote(str(run))}`, or pass a different --run-dir"
            )
    if is_copy:
        tasks = [path.parent.name for path in run.glob("[0-9]*/slurm")]
        changes.remove(*(Path(x, name) for x in ("", *tasks) for name in relocation.LIVE_STATE))
    return replace(saved, jobs=tuple(ended), first_job=saved.first_job or "".join(saved.jobs[:1]))


def sbatch(
    script: Path,
    *options: str,
    environ: Mapping[str, str] = os.environ,
    arguments: Sequence[str] = (),
) -> str:
    """Submit a script, and return the job as sbatch prints it, such as ``12`` or ``12;alpha``.

    Args:
        script: The job script.
        options: sbatch options, which override those in the script.
        environ: The variables of the job.
        arguments: The arguments of the script.

    Raises:
        OptionError: Slurm rejects the job.
        LaunchError: sbatch failed for another reason, or timed out and may have queued the job.
    """
    environment = submit_environment(script.read_text("utf-8", "replace"), environ)
    words = ("--parsable", *options, os.fspath(script), *arguments)
    try:
        output = call("sbatch", *words, environment=environment)
    except NoAnswerError as error:
        raise NoAnswerError(f"{error}\n{_MAYBE_QUEUED}") from error
    except LaunchError as error:
        if arguments:  # The message has the command, and any argument may be a secret.
            raise LaunchError(str(error).replace(f" {shlex.join(arguments)}`", " ...`")) from None
        raise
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
        for name, value in start_environment(None, activation.without_snapshot(environ)).items()
        if name not in without
        and not (inside and name.startswith("SLURM_") and name not in _KEPT_VARIABLES)
    }
