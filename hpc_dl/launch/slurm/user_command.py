"""Turn the command of ``hpc-dl supervise`` into one that runs each rank in the worker module."""

import os
import re
import sys
from collections.abc import Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import get_args
from urllib.parse import quote

from hpc_dl.cluster.framework_variables import HASH_SEED
from hpc_dl.cluster.launcher_env import RUN_DIR_OPTION
from hpc_dl.errors import OptionError
from hpc_dl.launch.driver.allocation import require_allocation
from hpc_dl.launch.slurm.settings import Runtime

WORKER = "hpc_dl.launch.worker"
_PYTHON = re.compile(r"python(3(\.\d+t?)?)?")
#: Python's options without a value or with an attached one, and those that take the next word.
_OPTION = re.compile(r"-[bBdEiIOPqRsSuvx]+|-[WX].+")
_OPTIONS_WITH_VALUE = ("-W", "-X")
#: Modules that start the ranks as their children, and are no rank themselves.
_LAUNCHERS = (
    "accelerate.commands.",
    "deepspeed.launcher.",
    "hpc_dl.cli",
    "torch.distributed.launch",
    "torch.distributed.run",
)
#: The programs that enter a container, and the options with which srun does.
_RUNTIMES = (*get_args(Runtime), "ch-run", "docker", "enroot", "podman", "sarus")
_CONTAINER_OPTIONS = ("--container", "--environment")
#: The short options of srun that take a value, and its long ones that do not take the next word.
_SHORT_WITH_VALUE = "AbBcCdDeGiJLmMnNopqrStTwWx"
_FLAGS = (
    *("--exact", "--exclusive", "--kill-on-bad-exit", "--label", "--no-kill", "--overcommit"),
    *("--overlap", "--preserve-env", "--quiet", "--unbuffered", "--verbose"),
)
_LONG_NAMES = {"N": "nodes", "n": "ntasks", "r": "relative", "w": "nodelist", "x": "exclude"}
#: Starts Python again with these arguments, but without the worker if it lacks hpc_dl. A container
#: may share no file with the host and have any Python 3, so this is passed to ``python -c``.
_CHOOSE_WORKER = f"""\
import importlib.util, os, sys
words = sys.argv[1:]
spec = importlib.util.find_spec('hpc_dl')
if spec is None or spec.origin in (None, 'namespace'):
    worker = words.index('{WORKER}')
    del words[worker - 1 : worker + 1]
    if os.environ.get('SLURM_PROCID', '0') == '0':
        sys.stderr.write(
            'hpc-dl: ' + sys.executable + ' has no hpc_dl, so the script runs without a request '
            'to save or a check for hangs; install hpc_dl in its container or environment\\n'
        )
        sys.stderr.flush()
os.execv(sys.executable, [sys.executable] + words)
"""


def is_python(word: str) -> bool:
    """Return whether a word of a command names a Python interpreter."""
    return _PYTHON.fullmatch(os.path.basename(word)) is not None


def with_launcher(command: Sequence[str], environ: dict[str, str]) -> list[str]:
    """Start a bare script or module as ``launch --allocation`` does, and adapt ``environ``."""
    if command[0] != "-m" and not command[0].endswith(".py"):
        return list(command)
    allocation = require_allocation(None, environ)
    launcher = allocation.command(allocation.place(None, None, None), environ)
    # Only `hpc-dl launch` reads the labels.
    return [*(word for word in launcher if word != "--label"), sys.executable, *command]


def with_worker(command: Sequence[str]) -> list[str] | None:
    """Insert the worker after the first Python in a command that runs a script or module.

    Returns:
        The new command, or None if another program, such as torchrun, starts the ranks' Python.

    >>> with_worker(["srun", "python", "-u", "train.py"])
    ['srun', 'python', '-u', '-m', 'hpc_dl.launch.worker', 'train.py']
    """
    for position, word in enumerate(command):
        if not is_python(word):
            continue
        end = _skip_options(command, position + 1)
        match command[end:]:
            case ["-m", module, *_] if module == WORKER:
                return list(command)
            case ["-m", module, *_] if module.startswith(_LAUNCHERS):
                return None
            case [first, *_] if first == "-m" or first.endswith(".py"):
                return [*command[:end], "-m", WORKER, *command[end:]]
    return None


def for_containers(command: Sequence[str], given: Sequence[str], run: Path) -> list[str]:
    """Adapt a command to a Python that may lack hpc_dl, the job's variables or the run directory.

    Only a command that visibly enters a container looks for hpc_dl first, because that starts each
    interpreter twice, and does not survive a wrapper that runs ``eval "$@"``.

    Args:
        command: The result of `with_worker`. Any other command is returned unchanged.
        given: The command as the user has written it.
        run: The run directory, which the worker checks before it starts the script.
    """
    for start, word in enumerate(command, 1):
        end = _skip_options(command, start)
        if is_python(word) and list(command[end : end + 2]) == ["-m", WORKER]:
            break
    else:
        return list(command)
    # A Python without hpc_dl, or with an earlier release, ignores this option.
    rest = [f"-X{RUN_DIR_OPTION}={quote(os.fsencode(run))}", *command[end:]]
    if WORKER in given or not _enters_container(command[:start]):
        return [*command[:end], *rest]
    return [*command[:end], "-c", _probe(), *command[start:end], *rest]


def may_lack_worker(command: Sequence[str]) -> bool:
    """Return whether a result of `for_containers` runs its script even without hpc_dl."""
    return _probe() in command


def _enters_container(launcher: Sequence[str]) -> bool:
    """Return whether the words before Python, or shell code in them, name a container runtime."""
    words = " ".join(launcher).split()
    return any(os.path.basename(x) in _RUNTIMES or x.startswith(_CONTAINER_OPTIONS) for x in words)


def _probe() -> str:
    """Return `_CHOOSE_WORKER` as one word without spaces.

    Wrappers that end in ``exec $*``, as those for binding GPUs often do, split words at spaces, and
    ``apptainer run`` evaluates them in double quotes.
    """
    escaped = re.sub(r"[\s'\\]", lambda found: rf"\x{ord(found[0]):02x}", _CHOOSE_WORKER)
    return f"exec('{escaped}')"


def _skip_options(command: Sequence[str], position: int) -> int:
    """Return the position after the interpreter's options that begin at ``position``."""
    while position < len(command):
        if command[position] in _OPTIONS_WITH_VALUE:
            position += 2
        elif _OPTION.fullmatch(command[position]):
            position += 1
        else:
            break
    return position


def set_defaults(command: Sequence[str], environ: dict[str, str]) -> None:
    """Set the defaults that ``submit`` gives its launcher. The command's options override them."""
    environ.setdefault("PYTHONUNBUFFERED", "1")
    environ.setdefault(HASH_SEED, "0")
    # After `sbatch --export=NONE`, the ranks would not get the supervisor's variables.
    environ["SLURM_EXPORT_ENV"] = "ALL"
    # Ranks would wait forever for one that has died. A site's WaitTime would do the opposite, and
    # kill a rank 0 that still exports its model.
    environ.setdefault("SLURM_KILL_BAD_EXIT", "1")
    environ.setdefault("SLURM_WAIT", "0")
    cores = environ.get("SLURM_CPUS_PER_TASK")
    if cores and WORKER in command:  # The ranks of torchrun share the cores of one task.
        environ.setdefault("OMP_NUM_THREADS", cores)


def check_export(command: Sequence[str]) -> None:
    """Refuse an srun that would start the worker without the job's variables.

    The worker checks this too, but without ``PATH``, srun may not even find its Python.

    Raises:
        OptionError: srun has an ``--export`` without ``ALL``.
    """
    if WORKER not in command or may_lack_worker(command):
        return
    launcher = list(takewhile(lambda word: not is_python(word), command))
    names = [os.path.basename(word) for word in launcher]
    if "srun" not in names:
        return
    options, _ = split_srun_options(launcher[names.index("srun") + 1 :])
    if "ALL" not in options.get("export", "ALL").upper().split(","):
        raise OptionError(
            "srun's --export hides the job's variables from the ranks, so they could not report to "
            "the supervisor; remove that option, or write --export=ALL,NAME=VALUE"
        )


def split_srun_options(words: Sequence[str]) -> tuple[dict[str, str], Sequence[str]]:
    """Divide the words after ``srun`` into its options, by their long names, and the program.

    >>> split_srun_options(["-lN2", "--ntasks", "4", "--label", "torchrun", "-n", "1"])
    ({'nodes': '2', 'ntasks': '4', 'label': ''}, ['torchrun', '-n', '1'])
    """
    options = {}
    rest = list(words)
    while rest and rest[0].startswith("-"):
        word = rest.pop(0)
        if word.startswith("--"):
            name, equals, value = word[2:].partition("=")
            takes_next = not equals and word not in _FLAGS
        elif short := re.fullmatch(rf"-[^{_SHORT_WITH_VALUE}]*([{_SHORT_WITH_VALUE}])(.*)", word):
            name = _LONG_NAMES.get(short[1], short[1])
            value = short[2]
            takes_next = not value
        else:
            continue
        if takes_next and rest and not rest[0].startswith("-"):
            value = rest.pop(0)
        options[name] = value
    return options, rest


def inherited_binding(command: Sequence[str], environ: Mapping[str, str]) -> str:
    """Return the CPU masks that srun would take over from the step that has called sbatch, or "".

    Slurm sets ``SLURM_CPU_BIND_LIST`` only in a step, so it tells these from a user's own choice.
    """
    masks = environ.get("SLURM_CPU_BIND_LIST", "")
    is_inherited = environ.get("SLURM_CPU_BIND", "").endswith(f":{masks}")
    is_overridden = any(word.startswith(("--cpu-bind", "--cpu_bind")) for word in command)
    return masks if is_inherited and not is_overridden else ""
