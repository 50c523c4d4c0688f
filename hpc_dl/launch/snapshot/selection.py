"""Select the code and configuration files for the snapshot of a job."""

import importlib.metadata
import json
import os
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from urllib.parse import unquote, urlsplit

from hpc_dl.core.programs import describe_commit, git
from hpc_dl.launch.slurm import record

#: The limits of a snapshot, and of the search for its files.
MAX_FILES, MAX_BYTES, MAX_DIRECTORIES = 5000, 64 << 20, 5000
#: The most entries beside its files, which each start lists, and the most other files to watch.
MAX_ENTRIES = 50_000
MAX_WATCHED = 5000
#: A larger configuration file is data.
MAX_CONFIGURATION_BYTES = 256 << 10
#: A directory with this many entries and no source file among them holds data.
_MANY_ENTRIES = 500
_CODE = (".py", ".sh")
_CONFIGURATION = (".yaml", ".yml", ".toml", ".gin", ".ini", ".cfg")
#: Files that mark the root of a project, and a directory that holds an environment or a run.
_ROOT_MARKERS = (".git", ".project-root", "pyproject.toml", "setup.py")
_FOREIGN_MARKERS = {"pyvenv.cfg", "conda-meta", record.SUBMIT}
_SKIPPED = {"__pycache__", "site-packages", "dist-packages", "node_modules"}
#: Unless they are packages, these directories hold the outputs of tools.
_TOOL_OUTPUTS = {"wandb", "mlruns", "lightning_logs", "multirun"}
#: At the top of a project, these directories hold no configuration. Their code is copied only if
#: they are packages.
_INPUTS = {"data", "datasets"}
_OUTPUTS = {"checkpoints", "logs", "out", "output", "outputs", "results", "runs"}


@dataclass
class SelectedFiles:
    """The content of a snapshot. `manifest.Snapshot` describes the fields.

    Args:
        files: The files to copy, with their sizes. There is no snapshot if there are none.
        warnings: What the snapshot lacks.
    """

    files: dict[Path, int] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    aliases: dict[Path, Path] = field(default_factory=dict)
    watched: set[Path] = field(default_factory=set)
    closed: dict[Path, str] = field(default_factory=dict)
    roots: list[Path] = field(default_factory=list)
    commit: str = ""
    branch: str = ""

    def add(self, path: Path) -> None:
        """Add a file in a resolved directory, and its target if it is a link."""
        target = path.resolve() if path.is_symlink() else path
        self.files[target] = target.stat().st_size
        if target != path:
            self.aliases[path] = target


class _TooLargeError(Exception):
    """A directory exceeds a limit, which is the message."""


def select(command: Sequence[str], with_configuration: bool) -> SelectedFiles:
    """Select the files of the project that a command runs from the working directory.

    Args:
        command: The script, or ``-m`` and a module, followed by its arguments.
        with_configuration: Whether to include configuration files besides source files.
    """
    script = None if command[0] == "-m" else Path(command[0])
    chosen = SelectedFiles()
    if script is not None:
        chosen.add(script.parent.resolve() / script.name)
    # The worker has imported parts of hpc_dl before it activates the snapshot.
    done = {Path(__file__).resolve().parents[2]}
    for number, root in enumerate(_roots(script)):
        visited, found = set(done), deepcopy(chosen)
        try:
            _walk(root, visited, found, with_configuration)
        except _TooLargeError as error:
            chosen.warnings.append(
                f"{root} holds more than {error}, so the job will run "
                f"{'the code there' if number else 'its code'} as it is at each start; list data "
                "and outputs in .gitignore, or pass --no-snapshot"
            )
            if not number:  # An old script might not work with new modules.
                return SelectedFiles(warnings=chosen.warnings)
        else:
            done = visited
            chosen = found
            chosen.roots.append(root)
    for word in command[1:]:
        _add_argument(word.rpartition("=")[2], chosen, with_configuration)
    folder = script.resolve().parent if script else Path.cwd()
    chosen.commit = describe_commit(folder)
    chosen.branch = git(folder, "rev-parse", "--abbrev-ref", "HEAD", timeout=10)
    return chosen


def _add_argument(word: str, chosen: SelectedFiles, with_configuration: bool) -> None:
    """Copy the file that an argument names if it is a configuration, and otherwise watch it."""
    if not (os.path.isfile(word) and os.access(word, os.R_OK)):
        return
    path = Path(word).parent.resolve() / Path(word).name
    if path in chosen.files or path in chosen.aliases:
        return
    if with_configuration and word.endswith((*_CODE, *_CONFIGURATION, ".json")):
        is_small = path.stat().st_size <= MAX_CONFIGURATION_BYTES
        is_data = any(
            path.is_relative_to(root / name) for root in chosen.roots for name in _INPUTS | _OUTPUTS
        )
        is_crowded = False
        with suppress(OSError), os.scandir(path.parent) as entries:
            is_crowded = len(list(islice(entries, _MANY_ENTRIES))) == _MANY_ENTRIES
        if is_small and not is_data and not is_crowded:
            chosen.watched.discard(path)
            chosen.add(path)
            return
        if is_small and not word.endswith(".json"):
            chosen.warnings.append(
                f"{word} lies among data or outputs, so the job will read it as it is at each "
                "start; to keep this version, copy it next to the script"
            )
    chosen.watched.add(path)


def _roots(script: Path | None) -> list[Path]:
    """Return the directories from which a job may import the user's code, nearest first."""
    near = [*([script.resolve().parent] if script else []), Path.cwd()]
    projects = filter(None, map(project_root, near))
    others = [*os.environ.get("PYTHONPATH", "").split(os.pathsep), *editable_installs()]
    # A site's modules put its own software on PYTHONPATH.
    own = [Path(x).resolve() for x in others if os.path.isdir(x) and os.access(x, os.W_OK)]
    own = [path for path in own if _SKIPPED.isdisjoint(path.parts)]
    return list(dict.fromkeys([*near, *projects, *own]))


def project_root(folder: Path) -> Path | None:
    """Return the nearest directory at or above ``folder`` that is marked as a project's root."""
    home = Path.home().resolve()
    above = (path for path in (folder, *folder.parents) if not home.is_relative_to(path))
    return next((x for x in above if any(os.path.exists(x / name) for name in _ROOT_MARKERS)), None)


def editable_installs() -> Iterator[str]:
    """Yield the source directories of the editable installs, except that of hpc_dl."""
    for package in importlib.metadata.distributions():
        with suppress(OSError, ValueError, KeyError, TypeError):
            origin = json.loads(package.read_text("direct_url.json") or "")
            if origin["dir_info"]["editable"] and package.name not in ("hpc_dl", "hpc-dl"):
                yield unquote(urlsplit(origin["url"]).path)


def _walk(root: Path, visited: set[Path], found: SelectedFiles, with_configuration: bool) -> None:
    """Add the files below a directory to ``found``, and its directories to ``visited``."""
    if root in visited:
        return
    options = ("-z", "--others", "--ignored", "--exclude-standard", "--directory")
    ignored = {root / name for name in git(root, "ls-files", *options, timeout=10).split("\0")}
    # Each directory comes with the name of the data directory that it lies in, if any, and with
    # whether its code is copied.
    pending, links = deque([(root, "", True)]), 0
    while pending:
        folder, data, copies = pending.popleft()
        if folder in visited:
            continue
        visited.add(folder)
        if len(visited) > MAX_DIRECTORIES:
            raise _TooLargeError(f"{MAX_DIRECTORIES:,} directories")
        entries = _list(folder, is_root=folder == root)
        has_code = any(entry.name.endswith(".py") for entry in entries)
        configures, before = with_configuration and not data, len(found.files)
        for entry in entries:
            path = Path(entry.path)
            is_wanted = not entry.name.startswith(".") and path not in ignored
            with suppress(OSError):  # It is a broken link, or has just been removed.
                if entry.is_dir():
                    if entry.is_symlink() and copies:
                        found.watched.add(path)
                    is_doubtful = entry.is_symlink() or entry.name in _TOOL_OUTPUTS
                    is_data = folder == root and entry.name in _INPUTS | _OUTPUTS
                    is_plain = (is_doubtful or is_data) and not (path / "__init__.py").exists()
                    if is_wanted and entry.name not in _SKIPPED and not (is_doubtful and is_plain):
                        inner = entry.name if is_data else data
                        pending.append((path.resolve(), inner, copies and not is_plain))
                    continue
                is_code = entry.name.endswith(_CODE)
                is_source = is_code or (configures and _is_configuration(path, root, has_code))
                if is_source and is_wanted and copies and _can_copy(entry, is_code):
                    found.add(path)
                elif is_source and copies:  # Otherwise, it would be taken for a new file.
                    found.watched.add(path)
                elif len(found.watched) < MAX_WATCHED and data not in _OUTPUTS:
                    is_setting = entry.name.endswith((*_CONFIGURATION, ".env"))
                    if is_setting or path not in ignored:
                        found.watched.add(path)
        if len(found.files) > MAX_FILES or sum(found.files.values()) > MAX_BYTES:
            raise _TooLargeError(f"{MAX_FILES:,} files or {MAX_BYTES >> 20} MB of code")
        if len(found.files) > before or folder == root:
            links += len(entries)
        if links > MAX_ENTRIES:
            raise _TooLargeError(f"{MAX_ENTRIES:,} entries beside its code")
        if configures and entries:
            json_too = [".json"] if _is_configuration(folder / "any.json", root, False) else []
            found.closed[folder] = " ".join([*_CODE, *_CONFIGURATION, *json_too])


def _can_copy(entry: os.DirEntry[str], is_code: bool) -> bool:
    is_readable = entry.is_file() and os.access(entry, os.R_OK)
    return is_readable and (is_code or entry.stat().st_size <= MAX_CONFIGURATION_BYTES)


def _list(folder: Path, is_root: bool) -> list[os.DirEntry[str]]:
    """List a directory, unless it holds a dataset, a Python environment or another run."""
    try:
        with os.scandir(folder) as listing:
            entries = list(islice(listing, _MANY_ENTRIES))
            has_source = any(x.name.endswith((".py", *_CONFIGURATION)) for x in entries)
            is_data = len(entries) == _MANY_ENTRIES and not (has_source or is_root)
            if is_data and not os.path.exists(folder / "__init__.py"):
                return []
            entries += islice(listing, MAX_ENTRIES)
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
