"""Find the script's command, and take checksums of its code and configuration files."""

import os
import sys
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from hpc_dl.cluster.launcher_env import SNAPSHOT, real_path
from hpc_dl.core.file_events import unwatched_files
from hpc_dl.runs import inputs
from hpc_dl.runs.identity import named_path
from hpc_dl.runs.inputs import CONFIGURATION
from hpc_dl.runs.syntax import Syntax, parse

#: The most modules, and the most configuration files. Every manifest lists them.
_MAX_FILES = 250
#: A larger file is data.
_MAX_BYTES = 1 << 20


class Program(NamedTuple):
    """The script that trains, with its arguments."""

    name: str
    file: str | None
    """None in an interactive session, which has no project."""
    arguments: Sequence[str]


class _Source(NamedTuple):
    checksum: int
    syntax: Syntax | None


#: Replaces the command line in the ranks of ``hpc_dl.run``, whose own says nothing.
called: Program | None = None


def current_program() -> Program:
    """Describe the script of this process."""
    if called is not None:
        return called
    main = sys.modules.get("__main__")
    # Python deletes `__file__` when the script ends, before a save at exit.
    file = getattr(main, "__file__", getattr(getattr(main, "__loader__", None), "path", None))
    arguments = sys.argv[1:]
    hydra = sys.modules.get("hydra.core.hydra_config")
    if hydra is not None and hydra.HydraConfig.initialized():
        # The trials of --multirun share one command line.
        config = hydra.HydraConfig.get()
        overrides = sys.modules["omegaconf"].OmegaConf.to_container(config.overrides.task)
        arguments = [*overrides, f"--config-name={config.job.config_name}"]
    elif file is None and "ipykernel" in sys.modules:
        arguments = []  # They name the connection file of one kernel.
    return Program(os.path.basename(sys.argv[0]), file, arguments)


@unwatched_files()
def source_checksums(also: Iterable[str] = ()) -> dict[str, int]:
    """Return the CRC-32 of each file, by its path from the script's directory.

    The files are the script's own modules, and the configuration files that it has read but not
    written. In a job with a code snapshot, ``open`` gives the submitted contents.

    Args:
        also: The names of further files, which the script may not have read yet.
    """
    return {name: file.checksum for name, file in _sources(also).items()}


@unwatched_files()
def syntax_checksums(also: Iterable[str] = ()) -> dict[str, int]:
    """Return the checksum of the syntax tree of each Python file among `source_checksums`."""
    return {name: file.syntax.checksum for name, file in _sources(also).items() if file.syntax}


@unwatched_files()
def variables_read() -> list[str]:
    """Return the environment variables that the script's own modules read by a literal name."""
    return sorted(
        {x for file in _sources(()).values() if file.syntax for x in file.syntax.variables}
    )


def _sources(also: Iterable[str]) -> dict[str, _Source]:
    program = current_program()
    if program.file is None:
        return {}
    home = _home(program.file)
    paths = [*_own_modules(program.file), *islice(_configuration_files(program), _MAX_FILES)]
    # The names in a checkpoint are not to be trusted.
    paths += [os.path.join(home, x) for x in also if x.endswith((*CONFIGURATION, ".py"))]
    outputs = written_files()
    named = {_name(path, home): path for path in paths}
    return {name: x for name, path in named.items() if name not in outputs and (x := _read(path))}


def written_files(outside: Path | None = None) -> set[str]:
    """Return the names of the files that this process has both read and written.

    Args:
        outside: A directory whose files to leave out.
    """
    file = current_program().file
    if file is None:
        return set()
    paths = inputs.written.intersection(list(inputs.read))
    if outside is not None:
        paths = {path for path in paths if not Path(path).is_relative_to(outside)}
    return {_name(path, _home(file)) for path in paths}


@cache
def _home(script: str) -> str:
    return os.path.dirname(real_path(script))


@cache
def _name(path: str, home: str) -> str:
    # A link keeps its name, so that giving it another target counts as an edit.
    folder, name = os.path.split(path)
    return os.path.relpath(os.path.join(real_path(folder), name), home)


@cache
def _read(path: str) -> _Source | None:
    """Read a file only once, because later edits do not reach the running script."""
    with suppress(OSError):
        if os.path.isfile(path) and os.path.getsize(path) <= _MAX_BYTES:
            content = Path(path).read_bytes()
            return _Source(zlib.crc32(content), parse(content) if path.endswith(".py") else None)
    return None


@cache
def _own_modules(script: str) -> list[str]:
    """Return the files of the script and of the modules so far imported that are not installed."""
    libraries = [os.path.dirname(os.__file__), Path(__file__).parents[1], os.environ.get(SNAPSHOT)]
    prefixes = tuple(f"{folder}/" for folder in libraries if folder)
    files = [script]
    for module in list(sys.modules.values()):
        with suppress(AttributeError):
            # getattr() would make a lazy module import itself.
            files.append(str(object.__getattribute__(module, "__dict__").get("__file__")))
    code = (file for file in files if file.endswith(".py"))
    own = [file for file in code if not (_is_installed(file) or file.startswith(prefixes))]
    return [os.path.abspath(file) for file in own[:_MAX_FILES]]


def _is_installed(path: str) -> bool:
    return "/site-packages/" in path or "/dist-packages/" in path


def _configuration_files(program: Program) -> Iterator[str]:
    """Yield the files that the script has read, and that an argument names or its project holds."""
    assert program.file is not None
    try:
        named = {os.path.abspath(named_path(word)) for word in program.arguments}
        project = {_home(program.file), os.path.dirname(os.path.abspath(program.file)), os.getcwd()}
    except OSError:  # The working directory has been removed.
        return
    # A configuration in Python is run, which cannot be told from an import.
    yield from sorted(path for path in named if path.endswith(".py"))
    for path in list(inputs.read):
        if path in named or any(_configures(path, folder) for folder in project):
            yield path


def _configures(path: str, project: str) -> bool:
    name = path.removeprefix(project + os.sep)
    if name == path or _is_installed(path) or "/." in f"/{name}":
        return False
    # JSON is as often data.
    return not name.endswith(".json") or os.sep not in name or "conf" in name
