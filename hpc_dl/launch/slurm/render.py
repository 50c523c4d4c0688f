"""Render job scripts from the templates in ``slurm/``."""

import os
import re
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any, NoReturn

from jinja2 import (
    ChoiceLoader,
    Environment,
    FileSystemLoader,
    StrictUndefined,
    TemplateError,
    meta,
)

from hpc_dl.core.size_limits import exceed_limit
from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm import supervisor
from hpc_dl.launch.slurm.jobs import duration, seconds
from hpc_dl.launch.slurm.settings import Settings

#: What has a meaning in double quotes, except variables.
_SPECIAL = re.compile(r'[\\"`]|\$(?![A-Za-z_{])')
#: A word with a comma that needs no quotes.
_COMMAS = re.compile(r"[\w@%+=:./-]*,[\w@%+=:./,-]*")
_CONTROL = re.compile(r"([\x01-\x1f\x7f]+)")
#: What sbatch reads as one word, without its quotes and backslashes.
_ONE_WORD = re.compile(r"""([^\s#'"\\]|\\\S|'[^'\\]*'|"[^"\\]*")+""")

#: A command that activates a Python environment.
_ACTIVATES = re.compile(
    r"(?:^|[;&]|\b(?:then|else)\s)\s*"
    r"(?:(conda|mamba|micromamba)\s+"
    r"""|(?:source|\.)\s+(?:"[^"]*/|'[^']*/|(?:\\.|[^\s\\])*/)?)activate(?![\w.-])"""
)
#: What may stand at the end of a line, and must not stand before `||`.
_END = re.compile(r"[;\s]*(?:\s#.*)?$")
#: Defines the shell function `conda` or `mamba`: a job's shell does not read ~/.bashrc.
_HOOKS = {
    "conda": 'eval "$("${CONDA_EXE:-conda}" shell.bash hook)"',
    "mamba": 'eval "$("${MAMBA_EXE:-mamba}" shell hook --shell bash)"',
    "micromamba": 'eval "$("${MAMBA_EXE:-micromamba}" shell hook --shell bash)"',
}

_ENDING = ".sbatch.j2"
#: Seconds from the start of a job to its first step: modules, preflight, imports, a checkpoint.
STARTUP_SECONDS = 120
#: Reads the supervisor from the comments at the end of the script.
_EMBEDDED = """<(sed -n 's/^#|//p' "$0")"""
#: An option of sbatch without a value: the site's default holds.
_UNSET = re.compile(r"^#SBATCH --[a-z-]+=\n", re.MULTILINE)
#: The number of GPUs in an option of sbatch.
_GPUS = re.compile(r"--gres=gpu:(?:[\w.-]+:)?(\d+)")


@dataclass(frozen=True)
class JobSpec:
    """What a job runs, and where.

    Args:
        name: the job's name.
        title: what it is, in a few words.
        command: the Python script and its arguments; ``-m`` and a module also do.
        folder: where it is run.
        run: the run directory.
        log: where its output goes; Slurm's patterns, as ``%j``, are replaced.
        python: the folder of the Python that runs it.
        supervisor: the copy of ``supervisor.py`` that runs the script; None: the script holds it.
        tasks: for an array: the arguments of each task.
    """

    name: str
    title: str
    command: Sequence[str]
    folder: Path
    run: Path
    log: Path
    python: Path
    tasks: Sequence[Sequence[str]] = ()
    supervisor: Path | None = None


def templates() -> list[str]:
    """Return the names of the installed templates."""
    return sorted(
        path.name.removesuffix(_ENDING) for path in home().iterdir() if path.name.endswith(_ENDING)
    )


def render(template: str, settings: Settings, work: JobSpec, given: Iterable[str] = ()) -> str:
    """Return the job script.

    Args:
        template: the name of one of `templates`, or a file of the user's, which may include
            the parts of those.
        settings: of the site and the user.
        work: what to run.
        given: names of the settings that the user gave for this job.

    Raises:
        OptionError: there is no such template, it refers to something unknown, lacks a setting,
            or does not use one that the user gave.
    """
    environment = _environment(template)
    name = _name(template)
    values = _values(settings, work)
    try:
        if unused := sorted(set(given) - _used_settings(environment, name)):
            raise OptionError(
                f"the template {template!r} does not use {', '.join(unused)}; remove the setting, "
                f"or choose another template ({', '.join(templates())})"
            )
        text = environment.get_template(name).render(values)
    except TemplateError as error:
        where = getattr(error, "lineno", None)
        raise OptionError(
            f"template {template}{f', line {where}' if where else ''}: {error.message}; known: "
            f"{', '.join(sorted(values))}"
        ) from error
    text = re.sub(r"\n{3,}", "\n\n", _UNSET.sub("", text)).rstrip("\n") + "\n"
    if work.supervisor is None and _EMBEDDED in text:
        lines = Path(supervisor.__file__).read_text().splitlines()
        text += "\n" + "".join(f"#|{line}\n" for line in lines)
    return text


def unset_settings(template: str, settings: Settings) -> list[str]:
    """Return the settings that a template uses and that have no value."""
    environment = _environment(template)
    used = _used_settings(environment, _name(template)) - {"job_name"}  # It has a fallback.
    return [key for key, value in vars(settings).items() if key in used and not value]


def _name(template: str) -> str:
    return Path(template).name if _is_file(template) else template + _ENDING


def home() -> Path:
    """Return the folder of the installed templates."""
    return Path(str(files("hpc_dl.slurm")))


def _is_file(template: str) -> bool:
    return "/" in template or template.endswith(".j2")


def _environment(template: str) -> Environment:
    # Editors may put a byte-order mark before the first line.
    own = FileSystemLoader(home(), "utf-8-sig")
    if not _is_file(template):
        if template not in templates():
            raise OptionError.unknown("template", template, [*templates(), "a file with / or .j2"])
        loader: Any = own
    else:
        if not Path(template).is_file():
            raise OptionError(
                f"there is no template {template!r}; name a file or one of {', '.join(templates())}"
            )
        loader = ChoiceLoader([FileSystemLoader(Path(template).parent, "utf-8-sig"), own])
    environment = Environment(
        loader=loader,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
        comment_start_string="<#",  # bash counts an array by ${#name[@]}
        comment_end_string="#>",
    )
    environment.filters |= {
        "activates": activates,
        "activation": activation,
        "expanded": expanded,
        "option": option,
        "prepared": prepared,
        "words": words,
    }
    environment.globals["refuse"] = refuse
    environment.globals["exceed_limit"] = lambda problem: exceed_limit(problem, error=OptionError)
    return environment


def warn_short_time(settings: Settings) -> str:
    """Return a warning if a start of the job leaves hardly any time for training, else nothing."""
    # Slurm may give the warning up to a minute earlier.
    left = seconds(settings.time) - _warn_seconds(settings) - 60
    if not settings.warn_seconds or left >= STARTUP_SECONDS:
        return ""
    return (
        f"--time {settings.time} is short: the job may get the signal to save {duration(left)} "
        "after its start, before it has trained much. Give more --time, or a smaller --set "
        "warn_seconds=N"
    )


def _warn_seconds(settings: Settings) -> int:
    """Return how many seconds before its time limit a job gets the signal to save."""
    return int(min(settings.warn_seconds, seconds(settings.time) / 2))


def _values(settings: Settings, work: JobSpec) -> dict[str, Any]:
    values = asdict(settings) | {"warn_seconds": _warn_seconds(settings)} | vars(work)
    values["supervisor"] = words(work.supervisor) if work.supervisor else _EMBEDDED
    values["ranks"] = settings.nodes * settings.tasks_per_node
    wanted = _GPUS.search(" ".join([f"--gres=gpu:{settings.gpus_per_node}", *settings.sbatch_args]))
    values["gpus"] = int(wanted[1]) if wanted else 0
    # Templates join lists.
    return {
        name: list(value) if isinstance(value, tuple) else value for name, value in values.items()
    }


def _used_settings(environment: Environment, name: str) -> set[str]:
    """Return the values that a template and its parts refer to."""
    assert environment.loader is not None
    tree = environment.parse(environment.loader.get_source(environment, name)[0])
    used = set(meta.find_undeclared_variables(tree))
    if "ranks" in used:
        used |= {"nodes", "tasks_per_node"}
    if "name" in used:
        used.add("job_name")
    for part in meta.find_referenced_templates(tree):
        used |= _used_settings(environment, part) if part else set()
    return used


def refuse(reason: str) -> NoReturn:
    """End the rendering of a template that cannot do what its settings request.

    Raises:
        OptionError: always.
    """
    raise OptionError(reason)


def expanded(value: str) -> str:
    r"""Quote a value so that bash expands variables in it, and nothing else.

    >>> print(expanded("$TMPDIR/`x` $(y)"))
    "$TMPDIR/\`x\` \$(y)"
    """
    return '"' + _SPECIAL.sub(lambda found: "\\" + found[0], str(value)) + '"'


def words(value: object) -> str:
    r"""Quote a word, or each word of a list, for bash. The result is always a single line.

    >>> print(words(["two words", "a\n\nb"]))
    'two words' a$'\n\n'b
    """
    several = value if isinstance(value, list | tuple) else [value]
    return " ".join(_quote(str(word)) for word in several)


def _quote(word: str) -> str:
    # shellcheck takes a comma between the words of an array for a mistake, unless it is quoted.
    if _COMMAS.fullmatch(word):
        return f"'{word}'"
    # sbatch, the supervisor and the renderer all process the script by lines, so a literal line
    # break would expose the rest of an argument to them.
    parts = _CONTROL.split(word)
    quoted = (
        f"$'{repr(part)[1:-1]}'" if number % 2 else shlex.quote(part)
        for number, part in enumerate(parts)
        if part or len(parts) == 1
    )
    return "".join(quoted)


def option(value: object) -> str:
    r"""Write a value as sbatch reads it in a script.

    Users may quote parts of their options themselves; in a path every character stands for itself.

    >>> print(option("--comment='two words'"), option(Path("/it's")))
    --comment='two words' "/it's"

    Raises:
        OptionError: sbatch cannot read it.
    """
    text = str(value)
    if not text.isprintable():
        raise OptionError(
            f"{text!r} contains control characters, which sbatch cannot read; use another name"
        )
    exact = isinstance(value, Path) and re.search(r"""['"\\]""", text)
    if not exact and (not text or _ONE_WORD.fullmatch(text)):
        return text
    return '"' + re.sub(r'(["\\])', r"\\\1", text) + '"'


def log_name(folder: Path, pattern: str) -> Path:
    """Return the ``--output`` of a job: Slurm replaces ``%j`` and the like in the pattern only.

    Raises:
        OptionError: Slurm cannot write into this folder.
    """
    if "\\" in str(folder):
        raise OptionError(
            f"Slurm cannot write a log below {folder}, whose name has a backslash; give a "
            "--run-dir without one"
        )
    return Path(str(folder).replace("%", "%%"), pattern)


def activation(given: str) -> str:
    """Return the command that activates a Python environment.

    Args:
        given: a file to source, the folder of an environment, or a whole command.
    """
    if activates([given]):
        return prepared(given)
    inside = Path(os.path.expandvars(os.path.expanduser(given)), "bin", "activate")
    for file in (inside, Path(given)):  # whose name may have spaces
        if file.is_file():
            return f"source {shlex.quote(str(file))}"
    return f"source {given}"


def activates(setup: Sequence[str]) -> bool:
    """Tell whether lines of shell activate a Python environment.

    >>> activates(["module purge", "conda activate dl"])
    True
    """
    return any(_ACTIVATES.search(line.strip()) for line in setup)


def prepared(line: str) -> str:
    """Return a line that activates an environment, with the functions it needs; `||` may follow."""
    line = _END.sub("", line.strip())
    found = _ACTIVATES.search(line)
    if found is None or found[1] is None:
        return line
    # Define the function at the last moment: the line may load conda's module first.
    before, command = line[: found.start(1)], line[found.start(1) :]
    return before + _HOOKS[found[1]] + (" && " if before else "\n") + command
