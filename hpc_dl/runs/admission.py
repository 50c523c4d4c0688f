"""Apply the rule of `hpc_dl.runs.experiment` to this process and a checkpoint directory.

Two files in the directory complement its checkpoints. `EXPERIMENT` describes the last start that
was admitted, whether or not it has saved. `_COMMANDS` has the commands that the digests stand for,
and only its owner can read it.
"""

import atexit
import hashlib
import json
import logging
import os
import re
import secrets
import shlex
import socket
import sys
import time
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.cluster.launcher_env import (
    LAUNCHED,
    STARTED_BEFORE,
    SUPERVISED_JOB,
    find_place,
    real_path,
    scheduled_job,
)
from hpc_dl.core.file_events import unwatched_files
from hpc_dl.core.files import replace_file
from hpc_dl.core.json_lines import append_line, parse_object, read_log
from hpc_dl.core.redaction import redact_words
from hpc_dl.core.text import shortened
from hpc_dl.errors import CheckpointError, OptionError
from hpc_dl.runs import experiment, resuming, sources
from hpc_dl.runs.experiment import Decision, Experiment, Process, Relation, by_name
from hpc_dl.runs.identity import (
    CONTINUE_FROM,
    Run,
    current_run,
    is_accepted,
    read_object,
    run_directory,
    shares_with_copy,
)
from hpc_dl.runs.inputs import watch_configurations
from hpc_dl.runs.run_files import SAVES, SOURCES, SUPERVISED_START
from hpc_dl.runs.sweep_task import current_task

log = logging.getLogger("hpc_dl.checkpoint")

#: These are not hidden, so that ``rm DIRECTORY/*`` disowns the node-local copies. The underscore
#: keeps the Trainer of Transformers from uploading them.
EXPERIMENT = "_hpc_dl_experiment.json"
_COMMANDS = "_hpc_dl_commands.jsonl"
#: The entry of `EXPERIMENT` with the step at which the training has last ended normally.
_FINISHED = "finished"
#: The event in ``saves.jsonl`` that ``hpc-dl status`` shows.
_EVENT = "edited"
#: One salt serves all saves of a process, so that it computes each digest only once.
_SALT = secrets.token_hex(16)

#: The first and the last parameter of the model that this process has trained in each directory.
trained_models: dict[str, list[Callable[[], object]]] = {}
#: By directory and start, the start that was admitted before this process.
_predecessors: dict[tuple[str, str], Mapping[str, str]] = {}

# Scripts read their configuration after their imports, but long before they open a directory.
with suppress(OptionError):  # `init` reports the launcher's invalid variables.
    if not find_place().rank:
        watch_configurations()


class Admission(NamedTuple):
    """The result of `judge`."""

    decision: Decision
    refusal: str
    """The error for a start that is refused, or ""."""
    facts: dict[str, Any]
    """The entries for the checkpoints of this start."""


def current_process(files: Collection[str] = ()) -> Process:
    """Describe this start, with the checksums of ``files`` in addition to those of its own."""
    program = sources.current_program()
    run = current_run()
    arguments = by_name(program.arguments)
    settings = {name: _spellings(value, run) for name, value in arguments.items()}
    launched = _variables(os.environ.get(experiment.GIVEN_VARIABLES, "").split(","), run)
    launched = {name: values for name, values in launched.items() if values}
    settings |= launched
    for name, value in _submitted_variables(run).items():
        if experiment.is_setting(experiment.VARIABLE + name):
            settings[experiment.VARIABLE + name] = [str(value)]
    task = current_task()
    # The grid identifies a task of a sweep, whose index changes when the grid is extended.
    if os.environ.get(experiment.ARRAY_INDEX) and not (task and task.settings):
        settings[experiment.ARRAY_INDEX] = [os.environ[experiment.ARRAY_INDEX]]
    return Process(
        script=program.name,
        settings=settings,
        files=sources.source_checksums(files),
        starts=_starts(run),
        submitted="".join(run.submission.get("jobs", ())[-1:]),
        run=run.path,
        run_id=run.id,
        syntax=sources.syntax_checksums(files),
        variables=_variables(sources.variables_read(), run),
        launched=list(launched),
        words=sys.argv[1:] if program.file or program.arguments else None,
        submission_hash=_submission_hash(run),
        is_requeued=scheduled_job()[1] > 0 or bool(run.submission and STARTED_BEFORE in os.environ),
    )


def _variables(names: Iterable[str], run: Run) -> dict[str, list[str]]:
    """Return the `_spellings` of those variables that are settings."""
    values = {experiment.VARIABLE + name: os.environ.get(name) for name in names}
    return {
        name: [] if value is None else _spellings(value, run)
        for name, value in values.items()
        if experiment.is_setting(name)
    }


def _submitted_variables(run: Run) -> dict[str, str]:
    return dict(run.submission.get("settings", {}).get("environment") or {})


def _spellings(value: str, run: Run) -> list[str]:
    """Return a value, and what it says apart from the job's ID and temporary paths."""
    general = value
    staged = run.submission.get("settings", {}).get("stage_data")
    paths = {"HPC_DL_DATA": staged, "SLURM_TMPDIR": "$TMPDIR", "TMPDIR": "$TMPDIR"}
    for variable, meaning in paths.items():
        if meaning and (path := os.environ.get(variable, "").rstrip("/")):
            general = general.replace(path, meaning)
    is_number = re.fullmatch(r"[-+.\de]+", value)
    for variable in ("SLURM_ARRAY_JOB_ID", "SLURM_JOB_ID"):
        job = os.environ.get(variable, "")
        # On a new cluster, `--seed 1` and `--seed 2` may well be the jobs 1 and 2.
        if job.isdecimal() and not (is_number and len(job) < 4):
            general = re.sub(rf"(?<!\d){job}(?!\d)", "$JOB", general)
    return list(dict.fromkeys([value, general]))


def _starts(run: Run) -> dict[str, str]:
    """Return `Process.starts`."""
    starts = {}
    job, requeues = scheduled_job()
    start = f"{job}.{requeues}.{os.environ.get(SUPERVISED_START, 0)}"
    if job:
        starts[f"job {job}"] = start
    # `resume` and the links of a chain add jobs to a submission, whereas `submit` replaces them.
    if jobs := run.submission.get("jobs"):
        first = run.submission.get("first_job") or jobs[0]
        starts[f"submission {first} of {run.id}"] = start
    if launched := os.environ.get(LAUNCHED):
        starts[f"launch {launched}"] = os.environ.get(STARTED_BEFORE, "0")
    if count := os.environ.get("TORCHELASTIC_RESTART_COUNT"):
        starts[f"torchrun {os.getppid()} on {socket.gethostname()}"] = count
    return starts


def _submission_hash(run: Run) -> str:
    """Return the hash of the submitted command that a `Former` may have."""
    if not run.submission.get("command"):
        return ""
    script, *arguments = run.submission["command"]
    variables = _submitted_variables(run)
    for name in (CONTINUE_FROM, experiment.MAY_CHANGE):
        variables.pop(name, None)
    task = current_task()
    words = [os.path.normpath(script), *arguments, task.settings if task else ""]
    text = json.dumps([" ".join(words).split(), variables], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def new_facts(identity: str = "") -> dict[str, Any]:
    """Return the entries for a checkpoint of this start; by default of a new experiment."""
    return current_process().stored(identity or secrets.token_hex(8), _SALT).facts()


def accepted_patterns(may_change: Iterable[str]) -> list[str]:
    """Return the patterns of a ``may_change`` argument and of ``HPC_DL_MAY_CHANGE``.

    Raises:
        OptionError: The argument is not a list of strings.
    """
    is_list = isinstance(may_change, Iterable) and not isinstance(may_change, str)
    patterns = list(may_change) if is_list else []
    if not is_list or not all(isinstance(pattern, str) for pattern in patterns):
        raise OptionError(f"may_change={may_change!r}: pass a list of names, such as ['--epochs']")
    patterns += os.environ.get(experiment.MAY_CHANGE, "").split(",")
    return [name for pattern in patterns if pattern and (name := pattern.strip())]


@unwatched_files()
def judge(
    path: Path,
    facts: Mapping[str, Any] | None,
    may_change: Sequence[str],
    loading: str = "",
    step: int | None = None,
    is_finished: bool = False,
) -> Admission:
    """Decide whether this start may continue the checkpoints in a directory. It writes nothing.

    Args:
        path: The directory, or the file of a single checkpoint.
        facts: The entries of the newest checkpoint, or None if there is none.
        may_change: The result of `accepted_patterns`.
        loading: See `experiment.describe_refusal`.
        step: The step of that checkpoint, to compare with that of `note_finished`.
        is_finished: Whether the work is known to be complete without that.
    """
    last = read_object(path / EXPERIMENT)
    if facts is None and not last:
        return Admission(Decision(may_change=may_change), "", new_facts())
    # Before the first copy to the shared directory is complete, only the nodes have checkpoints.
    saved = Experiment.from_facts(last if facts is None else facts)
    outputs = last.get("outputs", ())
    inputs = {name: checksum for name, checksum in saved.files.items() if name not in outputs}
    end = last.get(_FINISHED)
    is_finished |= step is not None and isinstance(end, int) and step <= end
    saved = saved._replace(files=inputs, is_finished=is_finished)
    # An old checkpoint also lists files that its script has never read.
    this = current_process(() if saved.former else saved.files)
    key = real_path(path), json.dumps(this.starts)
    admitted = _predecessors.setdefault(key, Experiment.from_facts(last).starts)
    task = current_task()
    is_shared = task is not None and task.is_shared(Path(real_path(path)))
    is_copied = (
        bool(this.run)
        and saved.run_id == this.run_id
        and shares_with_copy(path, Path(this.run), Path(saved.run), this.run_id)
    )
    is_given = is_shared or is_accepted(path, saved.run)
    decision = experiment.decide(saved, this, may_change, admitted, is_given, is_copied)
    if decision.start != Relation.REFUSED:
        return Admission(decision, "", new_facts(saved.id))
    if facts is None:
        return Admission(Decision(may_change=may_change), "", new_facts())
    details = _explain(decision, saved, this)
    refusal = experiment.describe_refusal(path, decision.refused, details, loading)
    return Admission(decision, refusal, new_facts(saved.id))


def _explain(decision: Decision, saved: Experiment, this: Process) -> str:
    """Describe the differences of a start that is refused. Logs are public, so it has no values."""
    sentences = []
    if experiment.RUN in decision.refused:
        sentences.append(f"The run {this.run} is a copy of {saved.run}, or its original.")
    elif saved.run not in ("", this.run):
        sentences.append(f"They were saved by the run {saved.run}.")
    if edited := [name for name in decision.refused if name in this.files]:
        sentences.append(f"They were saved with another version of {shortened(edited)}.")
    if unknown := experiment.unknown_patterns(decision.may_change, saved, this):
        sentences.append(f"may_change names {', '.join(unknown)}, but there is no such setting.")
    return " ".join(sentences)


def _key(saved: Experiment) -> str:
    """Return a name for a checkpoint's command that reveals nothing about it."""
    text = json.dumps([saved.salt, saved.script, saved.settings], sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def saved_command(directory: Path, facts: Mapping[str, Any]) -> str:
    """Return the command that has saved a checkpoint, or "" if this user cannot know it."""
    saved = Experiment.from_facts(facts)
    if saved.former is not None:
        return saved.script and shlex.join([saved.script, *saved.former.words])
    lines = read_log(directory / _COMMANDS, parse_object)
    return next((str(x.get("command")) for x in lines if x.get("key") == _key(saved)), "")


@unwatched_files()
def admit(directory: Path, decision: Decision, facts: Mapping[str, Any]) -> None:
    """Record that this start trains in a directory, and report its changes. Call it on rank 0."""
    report_changes(directory, decision)
    last = read_object(directory / EXPERIMENT)
    before = Experiment.from_facts(last)
    now = Experiment.from_facts(facts)
    if before.id == now.id and before.run not in ("", now.run):
        log.warning("continuing %s, which was saved by the run %s", directory, before.run)
    end = last.get(_FINISHED) if before.id == now.id else None
    _name_experiment(directory, {**facts, _FINISHED: end}, last.get("outputs", ()))
    if SUPERVISED_JOB in os.environ:  # Without a snapshot, `resume` can tell edits only by these.
        checksums = {name: [x, now.syntax.get(name)] for name, x in now.files.items()}
        resuming.report(SOURCES, checksums=checksums)
    program = sources.current_program()
    command = shlex.join([program.name, *redact_words(program.arguments)])
    line = json.dumps({"key": _key(now), "command": command})
    with suppress(OSError):  # A full disk is for the save to report.
        append_line(directory / _COMMANDS, line, mode=0o600)
    atexit.register(_note_outputs, directory.absolute(), os.getpid())


@unwatched_files()
def note_finished(directory: Path, step: int) -> None:
    """Record that the training in a directory has ended normally. Call it on rank 0."""
    with suppress(CheckpointError):  # The other ranks would not know of the error.
        last = read_object(directory / EXPERIMENT)
        if last and last.get(_FINISHED) != step:
            _name_experiment(directory, {**last, _FINISHED: int(step)}, last.get("outputs", ()))


def _name_experiment(directory: Path, facts: Mapping[str, Any], outputs: Iterable[str]) -> None:
    with suppress(OSError):
        directory.mkdir(parents=True, exist_ok=True)
        text = json.dumps({**facts, "outputs": sorted(outputs)})
        replace_file(directory / EXPERIMENT, [text.encode(), b"\n"])


@unwatched_files()
def _note_outputs(directory: Path, process: int) -> None:
    """Exempt the files that the script has written since its last save, such as its results."""
    # The manifests are JSON files too, and would add an entry for every save.
    if os.getpid() == process and (written := sources.written_files(outside=directory)):
        last = read_object(directory / EXPERIMENT)
        if last and not written.issubset(outputs := last.get("outputs", ())):
            _name_experiment(directory, last, written.union(outputs))


def report_changes(path: Path, decision: Decision) -> None:
    """Name the settings that have changed, in the log and in ``hpc-dl status``."""
    if not decision.changes:
        return
    cause = "a restart" if decision.start == Relation.RESTART else "a start with accepted changes"
    text = f"{cause} continues {path}, and differs in {shortened(list(decision.changes))}"
    log.warning("%s", text)
    if (run := run_directory(os.environ)) is not None:
        line = json.dumps({"event": _EVENT, "text": text, "time": time.time()})
        with suppress(OSError):
            run.mkdir(parents=True, exist_ok=True)
            append_line(run / SAVES, line)


def read_changes(run: Path) -> list[str]:
    """Return what `report_changes` has logged in a run."""
    entries = read_log(run / SAVES, parse_object)
    return list(dict.fromkeys(str(x.get("text")) for x in entries if x.get("event") == _EVENT))


def remember_model(directory: Path, parameters: Iterable[object]) -> None:
    """Record the model that this process trains in a directory."""
    if ends := _ends(parameters):
        trained_models[real_path(directory)] = list(map(weakref.ref, ends))


def compare_model(
    directory: Path, parameters: Iterable[object], verdict: Admission, loading: str = ""
) -> Admission:
    """Add to a verdict that this process has trained another model in the directory, if it has."""
    earlier = trained_models.get(real_path(directory), [])
    if all(old() is new for old, new in zip(earlier, _ends(parameters), strict=False)):
        return verdict
    decision = verdict.decision.with_change(experiment.MODEL)
    if decision.start != Relation.REFUSED:
        return verdict._replace(decision=decision)
    details = "This process has trained another model object there, as in an earlier trial or fold."
    refusal = experiment.describe_refusal(directory, decision.refused, details, loading)
    return Admission(decision, refusal, verdict.facts)


def _ends(parameters: Iterable[object]) -> list[object]:
    """Return the first and the last parameter, since models may share a backbone."""
    every = list(parameters)
    return every[:1] + every[-1:]
