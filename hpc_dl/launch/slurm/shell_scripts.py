"""Decide how a submitted shell script runs, and read its ``#SBATCH`` lines."""

import os
import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm.render import used_settings
from hpc_dl.launch.slurm.resources import (
    Option,
    leave_nodes_to_slurm,
    parse_option,
    resolve,
    states,
)
from hpc_dl.launch.slurm.settings import Settings

#: The interpreter in a script's first line, also after ``env`` and its options.
_INTERPRETER = re.compile(r"#!\s*(?:\S*/env\s+(?:-\S+\s+)*)?(?:\S*/)?(\S+)")
_OTHER_SHELLS = ("zsh", "csh", "tcsh", "ksh", "fish")
#: `status` and `logs` read the run directory's log.
_OWN_OPTIONS = ("output", "error", "open-mode")


def is_shell_script(script: str) -> bool:
    """Return whether a file is for bash or sh, by its first line or else by its extension.

    Raises:
        OptionError: It is for another shell.
    """
    try:
        with open(script, "rb") as file:
            found = _INTERPRETER.match(file.readline(256).decode("utf-8-sig", "replace"))
    except OSError:
        return False
    if found is None:
        return Path(script).suffix in (".sh", ".bash", ".sbatch", ".slurm")
    if found[1] in _OTHER_SHELLS:
        raise OptionError(
            f"{script} is a {found[1]} script; submit a Python or bash script, which may call it"
        )
    return found[1] in ("bash", "sh", "dash") and not script.endswith(".py")


def read_directives(script: str) -> list[Option]:
    """Return the options in a script's ``#SBATCH`` lines, which end at its first command.

    Raises:
        OptionError: bash or ``submit`` cannot use the script.
    """
    text = Path(script).read_bytes().decode("utf-8", "surrogateescape")
    if "\r\n" in text or text.startswith("\ufeff"):
        raise OptionError(
            f"{script} has Windows line breaks or a byte order mark, which bash cannot read; "
            "convert it with dos2unix"
        )
    options: list[str] = []
    for line in text.split("\n"):
        if line.strip() and not line.lstrip().startswith("#"):
            break
        if not line.startswith("#SBATCH"):
            continue
        try:
            words = shlex.split(line.removeprefix("#SBATCH"), comments=True)
        except ValueError as error:
            raise OptionError(f"{script}: {line!r} is invalid: {error}") from error
        for number, word in enumerate(words):
            if word.startswith("-"):
                options.append(word)
            elif number and re.fullmatch(r"--[a-z-]+|-[A-Za-z]", options[-1]):
                options[-1] += f"={word}" if options[-1].startswith("--") else word
            else:
                raise OptionError(
                    f"{script}: {word!r} in {line!r} is not an option; correct it, or submit a "
                    "heterogeneous job with sbatch"
                )
    parsed = list(map(parse_option, options))
    for option in parsed:
        if option.name == "signal" and "B" in option.value.rpartition(":")[0]:
            raise OptionError(
                f"{script} requests {option.text}, which would reach the supervisor instead of "
                "it; remove that line and pass --set restarts=100, or submit it with sbatch"
            )
    return parsed


def shell_settings(
    script: str, profile: Mapping[str, Any], given: Mapping[str, Any], used: Collection[str]
) -> tuple[Settings, list[str]]:
    """Return the settings of a new job that runs a shell script, and warnings about them.

    Nothing shows whether the programs that the script starts can resume. So unless the user asks
    for restarts, the job is neither signaled nor restarted, as under sbatch.

    Raises:
        OptionError: It is unclear how often to run the script, or a setting cannot apply to it.
    """
    directives = read_directives(script)
    own = {"sbatch_args": [one.text for one in directives if one.name not in _OWN_OPTIONS]}
    settings, warnings = resolve(profile, own, given, used=used), []
    if len(own["sbatch_args"]) < len(directives):
        warnings.append(f"the log is in the run directory, not where {script} puts it")
    per, ranks = settings.shell_per, settings.nodes * settings.tasks_per_node
    if not (per or directives) and ranks > 1:
        raise OptionError(
            f"{script} is a shell script, and the job has {ranks} ranks; say how often to run it:\n"
            "  --shell-per rank  for each rank, if it calls `python train.py`\n"
            "  --shell-per node  on each node, if it calls torchrun or another per-node launcher\n"
            "  --shell-per job   once, like sbatch, if it calls srun or mpirun"
        )
    if not per:
        needs_step = settings.image or settings.stage_data or settings.stage_env
        per = "rank" if needs_step and not directives else "job"
    settings = replace(settings, shell_per=per, hang_timeout=given.get("hang_timeout", 0))
    if per != "rank":  # The ranks and their environment are the script's business.
        settings = replace(settings, preflight=False)
        if not (states(own, "ntasks") or states(given, "ntasks")):
            has_cores = states(own, "cpus-per-task") or states(given, "cpus-per-task")
            settings = _one_task_per_node(settings, has_cores)
    if per == "job":
        settings = leave_nodes_to_slurm(settings, profile, own, given)
    if "restarts" not in given:
        settings = replace(settings, restarts=0, warn_seconds=given.get("warn_seconds", 0))
        warnings.append(
            f"as under sbatch, {script} is not restarted at its time limit; if it "
            "resumes from a checkpoint, pass --set restarts=100"
        )
    return settings, warnings


def _one_task_per_node(settings: Settings, has_cores: bool) -> Settings:
    """Give one task the cores of all ranks of its node, unless its own number was stated."""
    ranks = settings.tasks_per_node
    if ranks > 1 and any(parse_option(x).name == "gpus-per-task" for x in settings.sbatch_args):
        raise OptionError(
            "--gpus-per-task is ambiguous for a script that starts its own ranks; use "
            "--gpus-per-node, or state --tasks-per-node"
        )
    return replace(
        settings,
        tasks_per_node=1,
        cpus_per_task=settings.cpus_per_task * (1 if has_cores else ranks),
        launch_args=tuple(x for x in settings.launch_args if not x.startswith("--cpu-bind")),
    )


def shell_command(command: Sequence[str], settings: Settings, template: str) -> list[str]:
    """Return the Python command that runs a shell script with its arguments.

    Raises:
        OptionError: A setting or the template cannot apply to the script.
    """
    per = settings.shell_per
    if template in ("elastic", "server"):
        raise OptionError(f"the template {template!r} needs a Python script, not {command[0]}")
    if per != "rank" and (settings.stage_data or settings.stage_env):
        raise OptionError("staging for a shell script requires --shell-per rank")
    if per == "job" and template == "container":
        raise OptionError("a container has no srun, and so needs --shell-per rank or node")
    if per != "rank" and "shell_per" not in used_settings(template):
        raise OptionError(f"the template {template!r} supports only --shell-per rank")
    if per == "node" and settings.tasks_per_node > 1:
        raise OptionError(
            f"--shell-per node and {settings.tasks_per_node} tasks per node contradict each "
            "other; pass --tasks-per-node 1, or --shell-per rank"
        )
    options = ["--forward"] if settings.warn_seconds else []
    # An #SBATCH line may change the working directory.
    return ["-m", "hpc_dl.launch.shell", *options, os.path.abspath(command[0]), *command[1:]]
