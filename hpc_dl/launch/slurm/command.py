"""Check at submission that a job's script or module can be run."""

import os
import sys
import warnings
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

from hpc_dl.core.programs import program_output
from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm.render import activates
from hpc_dl.launch.slurm.settings import Settings

_FIND = "import importlib.util, sys; print(importlib.util.find_spec(sys.argv[1]) is not None)"


def check_command(command: Sequence[str], settings: Settings) -> str:
    """Check that a Python script compiles, or that the module after ``-m`` exists.

    Returns:
        A warning if the module is missing here but may exist in the job's environment, or "".

    Raises:
        OptionError: The command cannot run.
    """
    has_own_python = bool(settings.activate or settings.image or activates(settings.setup))
    if command[0] != "-m":
        if not Path(command[0]).is_file():
            raise OptionError(
                f"there is no script {command[0]!r} in {os.getcwd()}; pass a file, or a module "
                "with -m"
            )
        if not settings.shell_per:
            _check_script(command[0], has_own_python)
        return ""
    name = command[1]
    if name.endswith(".py") or "/" in name or not all(name.split(".")):
        raise OptionError(
            f"-m expects a module such as package.train, not {name!r}; leave it out to run a file. "
            "If -m is an option of the script, put it after `--`"
        )
    spec = _find_module(name)
    if spec is not None and spec.submodule_search_locations is not None:
        name = f"{name}.__main__"
        spec = _find_module(name)
    # A package may extend its path when it is imported.
    if spec is not None or program_output([sys.executable, "-c", _FIND, name]).endswith("True\n"):
        return ""
    problem = f"there is no module {name!r} in {os.getcwd()} or in the environment {sys.prefix}"
    changes_path = settings.modules or settings.setup or "PYTHONPATH" in settings.environment
    is_local = PathFinder.find_spec(name.partition(".")[0], [os.getcwd()]) is not None
    if (has_own_python or changes_path) and not is_local:
        return f"{problem}; the job fails unless its own environment provides it"
    raise OptionError(f"{problem}; correct its name, or install it")


def _check_script(script: str, has_own_python: bool) -> None:
    if script.endswith(".ipynb"):
        raise OptionError(
            f"{script} is a notebook; convert it with `jupyter nbconvert --to script`"
        )
    try:
        source = Path(script).read_bytes()
    except OSError as error:
        raise OptionError(f"cannot read the script {script}: {error.strerror}") from error
    if has_own_python or script.endswith((".pyc", ".pyz", ".zip")):
        return  # Another Python version may accept other syntax.
    try:
        with warnings.catch_warnings(action="ignore"):
            compile(source, script, "exec", dont_inherit=True)
    except (SyntaxError, ValueError) as error:
        raise OptionError(
            f"{script} is not valid Python: {error}; correct it, or if it is a shell script, "
            "start it with #!/bin/bash"
        ) from error


def _find_module(name: str) -> ModuleSpec | None:
    """Find a module as ``python -m`` would, but without importing the packages above it."""
    first, *parts = name.split(".")
    spec = PathFinder.find_spec(first, [os.getcwd()])
    if spec is None or spec.loader is None:  # A mere directory yields to an installed package.
        found = (finder.find_spec(first, None) for finder in sys.meta_path)
        spec = next(filter(None, found), spec)
    for part in parts:
        if spec is None:
            break
        spec = PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
    return spec
