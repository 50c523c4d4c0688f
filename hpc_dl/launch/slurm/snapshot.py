"""Copy a job's code and configuration files into its run directory.

`hpc_dl.launch.snapshot_reader` makes the ranks read these copies.
"""

import importlib.metadata
import json
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from hpc_dl.core.programs import git
from hpc_dl.launch import snapshot_reader
from hpc_dl.launch.slurm import record

#: The snapshot's place in a run directory.
FOLDER = Path("slurm", "snapshot")
#: The limits of a snapshot, and of the search for its files.
MAX_FILES, MAX_BYTES, MAX_DIRECTORIES = 5000, 64 << 20, 5000
#: A larger configuration file is data.
MAX_CONFIGURATION_BYTES = 256 << 10
#: A directory with this many entries and no source file among them holds data.
_MANY_ENTRIES = 500
_CONFIGURATION = (".yaml", ".yml", ".toml", ".gin", ".ini", ".cfg")
#: Files that mark the root of a project, and a directory that holds an environment or a run.
_ROOT_MARKERS = (".git", ".project-root", "pyproject.toml", "setup.py")
_FOREIGN_MARKERS = {"pyvenv.cfg", "conda-meta", record.SUBMIT}
_SKIPPED = {"__pycache__", "site-packages", "dist-packages", "node_modules"}
#: Unless they are packages, these directories hold the outputs of tools.
_TOOL_OUTPUTS = {"wandb", "mlruns", "lightning_logs", "multirun"}
#: At the top of a project, these directories may hold code, but no configuration.
_DATA = {"data", "datasets", "checkpoints", "logs", "out", "output", "outputs", "results", "runs"}


class Selection(NamedTuple):
    """The files for a snapshot, and a warning for each directory that was too large for it."""

    files: Sequence[Path] = ()
    warnings: Sequence[str] = ()


class _TooLargeError(Exception):
    """A directory exceeds a limit, which is the message."""


def select(command: Sequence[str], with_configuration: bool) -> Selection:
    """Select the files of the project that a command runs from the working directory.

    Args:
        command: The script, or ``-m`` and a module, followed by its arguments.
        with_configuration: Whether to include configuration files besides Python source.
    """
    script = None if command[0] == "-m" else Path(command[0])
    sizes: dict[Path, int] = {}
    if script is not None:
        sizes[script.parent.resolve() / script.name] = script.stat().st_size
    # The worker has imported parts of hpc_dl before it reads the snapshot.
    done, warnings = {Path(__file__).resolve().parents[2]}, list[str]()
    for number, root in enumerate(_roots(script)):
        visited, found, total = set(done), dict(sizes), sum(sizes.values())
        try:
            for path, size in _walk(root, visited, with_configuration):
                total += 0 if path in found else size
                found[path] = size
                if len(found) > MAX_FILES or total > MAX_BYTES:
                    raise _TooLargeError(f"{MAX_FILES:,} files or {MAX_BYTES >> 20} MB of code")
        except _TooLargeError as error:
            warnings.append(
                f"{root} holds more than {error}, so the job will run "
                f"{'the code there' if number else 'its code'} as it is at each start; list data "
                "and outputs in .gitignore, or pass --no-snapshot"
            )
            if not number:  # An old script might not work with new modules.
                return Selection((), warnings)
        else:
            done, sizes = visited, found
    return Selection(sorted(sizes), warnings)


def _roots(script: Path | None) -> list[Path]:
    """Return the directories from which a job may import the user's code, nearest first."""
    near = [*([script.resolve().parent] if script else []), Path.cwd()]
    home, projects = Path.home().resolve(), []
    for folder in near:
        above = (path for path in (folder, *folder.parents) if not home.is_relative_to(path))
        marked = (x for x in above if any(os.path.exists(x / name) for name in _ROOT_MARKERS))
        projects += list(islice(marked, 1))
    others = [*filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)), *_editable()]
    # A site's modules put its own software on PYTHONPATH.
    own = [Path(x).resolve() for x in others if os.path.isdir(x) and os.access(x, os.W_OK)]
    own = [path for path in own if _SKIPPED.isdisjoint(path.parts)]
    return list(dict.fromkeys([*near, *projects, *own]))


def _editable() -> Iterator[str]:
    """Yield the source directories of the editable installs, except that of hpc_dl."""
    for package in importlib.metadata.distributions():
        with suppress(OSError, ValueError, KeyError, TypeError):
            origin = json.loads(package.read_text("direct_url.json") or "")
            if origin["dir_info"]["editable"] and package.name not in ("hpc_dl", "hpc-dl"):
                yield unquote(urlsplit(origin["url"]).path)


def _walk(root: Path, visited: set[Path], with_configuration: bool) -> Iterator[tuple[Path, int]]:
    """Yield the source files below a directory with their sizes, and add to ``visited``."""
    if root in visited:
        return
    options = ("-z", "--others", "--ignored", "--exclude-standard", "--directory")
    ignored = {root / name for name in git(root, "ls-files", *options, timeout=10).split("\0")}
    pending = [(root, with_configuration)]
    while pending:
        folder, configures = pending.pop()
        if folder in visited:
            continue
        visited.add(folder)
        if len(visited) > MAX_DIRECTORIES:
            raise _TooLargeError(f"{MAX_DIRECTORIES:,} directories")
        entries = _list(folder, is_root=folder == root)
        has_code = any(entry.name.endswith(".py") for entry in entries)
        for entry in entries:
            path = Path(entry.path)
            if entry.name.startswith(".") or entry.name in _SKIPPED or path in ignored:
                continue
            with suppress(OSError):  # It is a broken link, or has just been removed.
                if entry.is_dir():
                    is_doubtful = entry.is_symlink() or entry.name in _TOOL_OUTPUTS
                    if not is_doubtful or (path / "__init__.py").exists():
                        holds_data = folder == root and entry.name in _DATA
                        pending.append((path.resolve(), configures and not holds_data))
                elif entry.name.endswith(".py"):
                    if entry.is_file() and os.access(path, os.R_OK):
                        yield path, entry.stat().st_size
                elif configures and _is_configuration(path, root, has_code) and entry.is_file():
                    size = entry.stat().st_size
                    if size <= MAX_CONFIGURATION_BYTES and os.access(path, os.R_OK):
                        yield path, size


def _list(folder: Path, is_root: bool) -> list[os.DirEntry[str]]:
    """List a directory, unless it holds a dataset, a Python environment or another run."""
    try:
        with os.scandir(folder) as listing:
            entries = list(islice(listing, _MANY_ENTRIES))
            has_source = any(x.name.endswith((".py", *_CONFIGURATION)) for x in entries)
            is_data = len(entries) == _MANY_ENTRIES and not (has_source or is_root)
            if is_data and not os.path.exists(folder / "__init__.py"):
                return []
            entries += listing
    except OSError:
        return []
    is_foreign = any(entry.name in _FOREIGN_MARKERS for entry in entries)
    return [] if is_foreign and not is_root else entries


def _is_configuration(path: Path, root: Path, is_beside_code: bool) -> bool:
    """Return whether a file is a configuration. JSON may also hold data or shared results."""
    if path.suffix != ".json":
        return path.suffix in _CONFIGURATION
    folders = set(path.parent.parts[len(root.parts) :])
    is_named = is_beside_code and "config" in path.name
    return is_named or not folders.isdisjoint(("conf", "config", "configs"))


def write(files: Sequence[Path], folder: Path) -> None:
    """Copy files into a new snapshot, which only its owner can read."""
    folder.mkdir(mode=0o700)
    (folder / snapshot_reader.INDEX).write_bytes(b"\0".join(map(os.fsencode, files)))
    shutil.copyfile(snapshot_reader.__file__, folder / "sitecustomize.py")
    snapshot = snapshot_reader.Snapshot(str(folder))
    for path in files:
        copy = Path(snapshot.copy_of(str(path)))
        copy.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileNotFoundError):  # It has just been removed.
            shutil.copy2(path, copy)  # The modification time shows later that it is unchanged.


def describe_changes(run: Path) -> str:
    """Name the files that differ from a run's snapshot; "" if none does or there is no snapshot."""
    try:
        return snapshot_reader.Snapshot(str(run / FOLDER)).describe_changes()
    except OSError:
        return ""
