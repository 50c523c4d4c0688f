"""Give a Python process the submitted contents of the code and configuration that have changed.

The process runs in the real project. It reads an unchanged file from there, and every write goes
where the program sends it. ``stat`` and listings stay untouched, unless the job's start has found
changes.

A snapshot holds a copy of this file as ``sitecustomize.py``, through which it reaches the Python
processes that a rank starts. Those may belong to another environment, so this file must run on
Python 3.6, and imports no module that a script might shadow. In a container, version 0.3.0 may
load it, and uses `Snapshot`, `activate` and `Snapshot.find_changed`.
"""

import builtins
import io
import os
import sys
from importlib import machinery

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Dict, Iterator, List, Optional, Set, Tuple
if TYPE_CHECKING or __package__:
    from hpc_dl.launch.snapshot import manifest
else:
    sys.path.append(os.environ.get("HPC_DL_SNAPSHOT") or os.path.dirname(__file__))
    import hpc_dl_manifest as manifest

    sys.path.pop()

#: For the audit events that change a path: the positions of each path and of its ``dir_fd``.
_CHANGES = {
    "os.remove": [(0, 1)],
    "os.rename": [(0, 2), (1, 3)],
    "os.symlink": [(1, 2)],
    "os.truncate": [(0, 2)],
    "shutil.rmtree": [(0, 1)],
}
#: The functions of ``os`` that describe a path. ``shutil.copy2`` needs the last two.
_DESCRIBING = ("stat", "lstat", "access", "listxattr", "getxattr")
_MAX_REMEMBERED = 10000
#: Translates the characters that may surround a file's name in a command to spaces.
_SEPARATORS = dict.fromkeys(map(ord, "\t\n/\\'\"`=,:;&|<>(){}"), " ")


class Snapshot(manifest.Snapshot):
    """The view of one process on a snapshot. It asks only about the files that the process uses."""

    def __init__(self, folder: str) -> None:
        super().__init__(folder)
        self.changed = self.recorded_changes()
        self.changed_directories = manifest.parents(self.changed)
        self._folders = self.directories | manifest.parents(self.watched)
        self._names = {os.path.basename(x) for x in (*self.files, *self.watched, *self._folders)}
        self._suffixes = tuple({x for suffixes in self.closed.values() for x in suffixes})
        self._elsewhere: Set[str] = set()
        self._claimed: Set[str] = set()
        self._reported = {path for path in self.changed if path in self.files}
        self.is_first = os.environ.get("RANK", os.environ.get("SLURM_PROCID", "0")) == "0"
        self.commands = _Commands(self)

    def directory(self, path: "Any") -> str:
        """Resolve a directory, or return "" if the snapshot knows no file below it."""
        try:
            folder = os.fsdecode(path)
            folder = folder if os.path.isabs(folder) else os.path.join(os.getcwd(), folder)
            folder = folder.rstrip(os.sep) or os.sep
            if folder in self._elsewhere:
                return ""
            resolved = folder if folder in self._folders else os.path.realpath(folder)
        except (OSError, TypeError, ValueError):  # It is a descriptor, or the caller reports this.
            return ""
        if resolved in self._folders:  # This is not remembered, as the job may redirect a link.
            return resolved
        if len(self._elsewhere) < _MAX_REMEMBERED:
            self._elsewhere.add(folder)
        return ""

    def original(self, path: "Any") -> str:
        """Return a path as the manifest would list it, or "" if it cannot concern the snapshot."""
        try:
            folder, name = os.path.split(os.fsdecode(path).rstrip(os.sep))
        except TypeError:
            return ""
        # Most paths are ruled out by their names, without a request to the file system.
        if not name or not (name in self._names or name.endswith(self._suffixes)):
            return ""
        folder = self.directory(folder)
        return folder and os.path.join(folder, name)

    def differs(self, original: str) -> bool:
        """Return whether the job sees the snapshot's version of a path instead of the project's."""
        if original in self.files:
            return self.has_changed(original)
        if original in self.changed:  # An added file is hidden until something writes it again.
            return manifest.stamp(original) == self.changed[original] and not self.is_own(original)
        return original in self.changed_directories and not manifest.stamp(original)

    def still_differs(self, original: str) -> bool:
        """Return whether the job's start has found a path changed, and it `differs` even now."""
        if original not in self.changed:
            return original in self.changed_directories and self.differs(original)
        # Opening the file for a mere listing would count it among those that the script has read.
        if manifest.stamp(original) == self.changed[original]:
            return not self.is_own(original)
        return self.differs(original)

    def find_changed(self, path: "Any") -> "Optional[str]":
        """Return the copy to read in place of a file, or None. That of an added file is missing."""
        original = self.original(path)
        if not original or original in self.directories:
            return None
        if not self.differs(original):
            if self.is_new(original) and manifest.stamp(original) and not self.is_own(original):
                self.claim(original)  # A later start must not hide what this one has read.
                if self.is_first:
                    self.warn(f"the job reads {original}, which is new since the submission")
            # A path such as scripts/../model.py may lead through a directory that was removed.
            is_cut_off = os.pardir in os.fsdecode(path) and not manifest.stamp(path)
            return original if is_cut_off and self.changed and original in self.files else None
        copy = self.copy_of(original)
        if manifest.checksum(manifest.read(copy)) != self.files.get(original, ""):
            # After an OSError, many scripts would go on with their default configuration.
            remedy = manifest.remedy(self.folder)
            raise RuntimeError(f"the code snapshot has lost {original}; {remedy}")
        if self.is_first and original not in self._reported:
            self._reported.add(original)
            fact = "has changed while the job ran, and Python reads the submitted version"
            if original not in self.files:
                fact = "was added after the submission, so Python does not see it"
            self.warn(
                f"{original} {fact}; if a program is meant to write it, list it in .gitignore or "
                "submit with --no-snapshot"
            )
        return copy

    def audit(self, event: str, arguments: "Tuple[Any, ...]") -> None:
        """Record the files that this process is about to change; an audit hook."""
        if event == "subprocess.Popen":
            if self.commands.begin(arguments[1]):
                self.commands.watch_subprocess()
            return
        if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            path = self.original(arguments[0])
            if arguments[2] & os.O_EXCL and path in self.files and manifest.stamp(path):
                return  # This call fails.
            paths = {path, self.aliases.get(path, "")} - {""}
        elif event in _CHANGES:
            paths = set()
            for position, dir_fd in _CHANGES[event]:
                if arguments[dir_fd : dir_fd + 1] in ((), (-1,), (None,)):
                    path = self.original(arguments[position])
                    paths.add(path)
                    if path in self._folders:
                        known = (*self.files, *self.watched, *self.changed)
                        paths.update(file for file in known if file.startswith(path + os.sep))
        else:
            return
        paths.update([link for link, target in self.aliases.items() if target in paths])
        for path in paths:
            if path in self.files or path in self.watched or self.is_new(path):
                self.claim(path, may_overwrite=True)

    def claim(self, path: str, may_overwrite: bool = False) -> None:
        """Make all ranks and later starts see the project's version of a file."""
        if path in self._claimed:
            return
        self._claimed.add(path)
        try:
            is_unseen = may_overwrite and self.differs(path)
            stamp, edit = manifest.stamp(path), manifest.read(path) if is_unseen else None
            # Without a marker even now, no other rank has begun to write what was just read.
            if manifest.stamp(self.marker_of(path)):
                return
            state = ""
            if edit is not None:
                # The backup must outlive the snapshot, which `resume --code current` replaces.
                backups = os.path.join(os.path.dirname(self.folder), "replaced")
                backup = f"{backups}{path}.{manifest.checksum(edit)}"
                if not manifest.stamp(backup):
                    os.makedirs(backups, 0o700, exist_ok=True)  # The file may hold a secret.
                    manifest.store(backup, edit)
                    self.warn(
                        f"the job writes to {path}, which was edited after the submission; the "
                        f"edited version is kept as {backup}"
                    )
                state = f"{stamp} {manifest.checksum(edit)}" if path in self.files else ""
            os.makedirs(os.path.dirname(self.marker_of(path)), exist_ok=True)
            with io.FileIO(self.marker_of(path), "x") as marker:
                marker.write(os.fsencode(state))
        except FileExistsError:  # Another rank was first.
            return
        except OSError as error:  # It would otherwise fail the program's own operation.
            self.warn(f"cannot record that the job writes {path}: {error}")


class _Commands:
    """Claims the copied files that a command of this process names, if they change while it runs.

    Comparing all files would cost each rank thousands of requests per command. It would also let
    in every edit that the user makes while the job unpacks a dataset or waits for its training.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self._paths_by_name: Dict[str, List[str]] = {}
        for path in snapshot.files:
            self._paths_by_name.setdefault(os.path.basename(path), []).append(path)
        #: The state and the tally of each file, once for each running command that names it.
        self._before: Dict[str, List[Tuple[str, str]]] = {}
        self._watches_subprocess = False

    def begin(self, command: object) -> bool:
        """Note the state of a command's files before it starts, and return whether it has any."""
        try:
            paths = self._files_of(command)
            for path in paths:
                tally = self._tally_of(path)
                if not manifest.stamp(tally):
                    os.makedirs(os.path.dirname(tally), exist_ok=True)
                    io.FileIO(tally, "a").close()
                self._before.setdefault(path, []).append(self._look_at(path))
        except OSError:  # The command must run all the same. Reading a changed file then warns.
            return False
        return bool(paths)

    def end(self, command: object) -> None:
        """Claim the files that have changed since `begin`."""
        if not self._before:
            return
        try:
            for path in self._files_of(command):
                if not self._before.get(path):
                    continue
                state, tally = self._look_at(path)
                former_state, former_tally = self._before[path].pop()
                if state != former_state and tally == former_tally:
                    self._claim(path)
        except OSError:  # As in `begin`.
            return

    def exempt_arguments(self, arguments: "List[str]") -> None:
        """Keep the command that has started this process from claiming the process's arguments.

        A Python process claims its own writes, so any other change to these files is an edit.
        """
        for path in self._named_in(" ".join(arguments)):
            tally = self._tally_of(path)
            if manifest.stamp(tally):
                try:
                    with io.FileIO(tally, "a") as file:
                        file.write(b".")
                except OSError as error:
                    self._snapshot.warn(f"cannot record that Python reads {path}: {error}")

    def watch_subprocess(self) -> None:
        """Call `end` when a ``Popen`` finds that its process has exited.

        This waits for the first use of ``subprocess``, which imports modules that a script might
        shadow.
        """
        if self._watches_subprocess:
            return
        self._watches_subprocess = True
        import functools
        import subprocess

        def observe(method: "Any") -> "Any":
            @functools.wraps(method)
            def observed(process: "Any", *args: object, **kwargs: object) -> object:
                was_running = process.returncode is None
                code = method(process, *args, **kwargs)
                if was_running and code is not None:
                    self.end(process.args)
                return code

            return observed

        for name in ("wait", "poll"):
            if hasattr(subprocess.Popen, name):  # The script may have put a function in its place.
                setattr(subprocess.Popen, name, observe(getattr(subprocess.Popen, name)))

    def _files_of(self, command: object) -> "Set[str]":
        """Return the copied files that a command names, itself or in its shell scripts."""
        words = command if isinstance(command, (list, tuple)) else [command]
        texts = [os.fsdecode(word) for word in words if isinstance(word, (str, bytes, os.PathLike))]
        paths = self._named_in(" ".join(texts))
        scripts = {path for path in paths if path.endswith(".sh")}
        for script in scripts:
            paths |= self._named_in(os.fsdecode(manifest.read(script) or b""))
        return paths - scripts

    def _named_in(self, text: str) -> "Set[str]":
        """Return the copied files whose names occur in a text, with their links and targets."""
        # Directories are ignored, because a command may change its own or take one from a variable.
        words = f" {text} ".translate(_SEPARATORS)
        paths: Set[str] = set()
        for name, files in self._paths_by_name.items():
            if name in text and f" {name} ".translate(_SEPARATORS) in words:
                paths.update(files)
        aliases = self._snapshot.aliases
        paths.update([target for link, target in aliases.items() if link in paths])
        paths.update([link for link, target in aliases.items() if target in paths])
        return {path for path in paths if path in self._snapshot.files}

    def _tally_of(self, path: str) -> str:
        return f"{os.path.join(self._snapshot.folder, manifest.TALLIES)}{path}.txt"

    def _look_at(self, path: str) -> "Tuple[str, str]":
        # A stamp alone would miss a change within one second on Lustre.
        state = f"{manifest.checksum(manifest.read(path))} {manifest.stamp(path)}"
        return state, manifest.stamp(self._tally_of(path))

    def _claim(self, path: str) -> None:
        is_news = not self._snapshot.is_own(path)  # Other ranks may run the same command.
        self._snapshot.claim(path)
        if is_news:
            self._snapshot.warn(
                f"{path} has changed during a command that names it, so the job reads the "
                "current version from now on, including any edits since the submission"
            )


class _Wrapper:
    """Replaces a built-in function. Like that, it is pickled by name and never becomes a method."""

    def __init__(self, module: "Any", name: str, call: "Any", snapshot: Snapshot) -> None:
        self.__wrapped__, self._call, self.snapshot = getattr(module, name), call, snapshot
        self.__name__ = self.__qualname__ = name
        self.__doc__ = self.__wrapped__.__doc__
        self.__module__ = module.__name__

    def __call__(self, *args: object, **kwargs: object) -> "Any":
        return self._call(self.snapshot, self.__wrapped__, *args, **kwargs)

    def __reduce__(self) -> str:
        return self.__name__


def _open(
    snapshot: Snapshot,
    call: "Any",
    file: object,
    mode: object = "r",
    *args: object,
    **kwargs: object,
) -> object:
    reads = isinstance(mode, str) and not mode.strip("rbt")
    opener = kwargs.get("opener")
    is_plain = opener is None or getattr(opener, "__module__", "") == "pathlib"  # up to Python 3.9
    if reads and len(args) < 6 and is_plain:
        copy = snapshot.find_changed(file)
        if copy is not None:  # With an opener, the file object keeps the original's name.
            kwargs["opener"] = lambda _, flags: os.open(copy, flags)
    return call(file, mode, *args, **kwargs)


def _system(snapshot: Snapshot, call: "Any", command: object) -> object:
    snapshot.commands.begin(command)
    status = call(command)
    snapshot.commands.end(command)
    return status


def _describe(
    snapshot: Snapshot, call: "Any", path: object = None, *args: object, **kwargs: object
) -> object:
    original = snapshot.original(path) if kwargs.get("dir_fd") is None else ""
    follows = call.__name__ != "lstat" and kwargs.get("follow_symlinks", True)
    if (follows or original not in snapshot.aliases) and snapshot.still_differs(original):
        path = snapshot.copy_of(original)
    return call(path, *args, **kwargs)


class _Entry:
    """The `os.DirEntry` of a copy, under the path of its original."""

    def __init__(self, entry: "os.DirEntry[str]", folder: str) -> None:
        self._entry, self.path = entry, os.path.join(folder, entry.name)

    def __fspath__(self) -> str:
        return self.path

    def __getattr__(self, name: str) -> object:
        return getattr(self._entry, name)


class _Listing:
    """The result of `os.scandir` for a directory with changes."""

    def __init__(self, entries: "List[object]") -> None:
        self._entries = iter(entries)

    def __iter__(self) -> "Iterator[object]":
        return self

    def __next__(self) -> object:
        return next(self._entries)

    def __enter__(self) -> "_Listing":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter([])


def _list(snapshot: Snapshot, call: "Any", path: "Any" = None) -> object:
    """Call ``listdir`` or ``scandir``, taking the entries that have changed from the snapshot."""
    path = os.curdir if path is None else path
    folder = snapshot.directory(path)
    if folder not in snapshot.changed_directories:
        return call(path)

    def differs(entry: "Any") -> bool:
        original = os.path.join(folder, os.fsdecode(getattr(entry, "name", entry)))
        return snapshot.still_differs(original)

    path, copy = os.fspath(path), snapshot.copy_of(folder)
    current = [] if snapshot.differs(folder) else [x for x in call(path) if not differs(x)]
    copies = list(filter(differs, call(os.fsencode(copy) if isinstance(path, bytes) else copy)))
    if call.__name__ == "listdir":
        return current + copies
    return _Listing(current + [_Entry(entry, path) for entry in copies])


class _Finder(machinery.FileFinder):
    """Finds the modules of a directory as they were, even if some have been added or removed."""

    def __init__(self, path: str, snapshot: Snapshot) -> None:
        if snapshot.directory(path) not in snapshot.directories:
            raise ImportError("not in the snapshot", path=path)
        super().__init__(
            path,
            (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
            (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
            (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
        )
        self._snapshot = snapshot

    def find_spec(self, fullname: str, target: "Any" = None) -> "Optional[machinery.ModuleSpec]":
        snapshot, spec = self._snapshot, super().find_spec(fullname, target)
        if spec is not None and isinstance(spec.loader, machinery.ExtensionFileLoader):
            return spec
        name = fullname.rpartition(".")[2]
        base = os.path.join(self.path, name)
        known = os.path.join(snapshot.directory(self.path), name)
        for ending in ("/__init__.py", ".py"):
            if spec is not None and spec.origin == base + ending:
                if known + ending in snapshot.files:
                    return spec
                if known + ending in snapshot.changed and snapshot.find_changed(spec.origin):
                    spec = None  # It was added.
            elif known + ending in snapshot.files and not snapshot.is_own(known + ending):
                loader = machinery.SourceFileLoader(fullname, base + ending)
                spec = machinery.ModuleSpec(fullname, loader, origin=base + ending)
                spec.has_location = True
                spec.submodule_search_locations = None if ending == ".py" else [base]
                return spec
        if spec is None and known in snapshot.directories:
            spec = machinery.ModuleSpec(fullname, None)  # a namespace package
            spec.submodule_search_locations = [base]
        return spec


def install(snapshot: Snapshot) -> None:
    """Make ``open`` and the import system of this process read from a snapshot."""
    loader: Any = machinery.SourceFileLoader
    get_data = loader.get_data
    get_cached_code = loader.get_code

    def get_code(self: machinery.SourceFileLoader, fullname: str) -> object:
        if snapshot.find_changed(self.path) is None:
            return get_cached_code(self, fullname)
        # The bytecode in the project belongs to the current file: neither read nor write it.
        return self.source_to_code(self.get_data(self.path), self.path)

    # Patching the class also covers editable installs and spec_from_file_location().
    loader.get_code = get_code
    loader.get_data = lambda self, path: get_data(self, snapshot.find_changed(path) or path)
    sys.path_hooks.insert(0, lambda path: _Finder(path, snapshot))
    sys.path_importer_cache.clear()
    open_code = io.open_code
    io.open_code = lambda path: open_code(snapshot.find_changed(path) or path)
    sys.addaudithook(snapshot.audit)
    wrappers = [_Wrapper(io, "open", _open, snapshot), _Wrapper(os, "system", _system, snapshot)]
    if snapshot.changed:
        wrappers += [_Wrapper(os, x, _describe, snapshot) for x in _DESCRIBING if hasattr(os, x)]
        wrappers += [_Wrapper(os, name, _list, snapshot) for name in ("listdir", "scandir")]
    # These parts of the standard library keep references of their own, if they are imported.
    # Tracebacks, TorchScript and Triton read source through tokenize.
    holders: List[object] = [builtins, io, os, *map(sys.modules.get, ("tokenize", "tarfile"))]
    holders.append(getattr(sys.modules.get("glob"), "_StringGlobber", None))  # Python 3.13
    supports = (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks)
    for wrapper in wrappers:
        for holder in filter(None, holders):
            for name in list(vars(holder)):
                if getattr(holder, name, None) is wrapper.__wrapped__:
                    setattr(holder, name, wrapper)
        for functions in (*supports, os.supports_effective_ids):
            if wrapper.__wrapped__ in functions:
                functions.add(wrapper)


def activate(reports: bool) -> Snapshot:
    """Install the job's snapshot in this process and its children.

    Args:
        reports: Unused. The readers of all releases take it.
    """
    snapshot: Optional[Snapshot] = getattr(builtins.open, "snapshot", None)
    if snapshot is None:
        snapshot = Snapshot(os.environ["HPC_DL_SNAPSHOT"])
        paths = (snapshot.folder, os.environ.get("PYTHONPATH"))
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        install(snapshot)
    for word in sys.argv[1:]:  # The user may name an added file, as when resuming with arguments.
        path = snapshot.original(word.rpartition("=")[2])
        if path in snapshot.changed and snapshot.is_new(path):
            snapshot.claim(path)
    return snapshot


def _customize_site() -> None:
    """Install the snapshot that holds this file, and import the ``sitecustomize`` that it hides."""
    folder = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != folder]
    if hasattr(sys, "addaudithook"):  # Before Python 3.8, a process's own writes would go unseen.
        snapshot = Snapshot(folder)
        arguments = getattr(sys, "argv", [""])
        if snapshot.differs(snapshot.original(arguments[0])):
            # The interpreter reads the script of `python SCRIPT` in C, so let this file run it.
            options = getattr(sys, "orig_argv", [])[1 : -len(arguments)]
            os.execv(sys.executable, [sys.executable, *options, __file__, *arguments])
        snapshot.commands.exempt_arguments(getattr(sys, "orig_argv", arguments))
        install(snapshot)
    this = sys.modules.pop("sitecustomize")
    try:
        __import__("sitecustomize")
    except ImportError as error:
        if error.name != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", this)


def _run_script() -> None:
    """Run the script in ``sys.argv[1]`` as ``python SCRIPT`` would."""
    del sys.argv[0]
    path = os.path.join(os.getcwd(), sys.argv[0])
    if not getattr(sys.flags, "safe_path", False):
        sys.path[0] = os.path.dirname(os.path.realpath(path))
    main = sys.modules["__main__"] = type(sys)("__main__")
    loader = machinery.SourceFileLoader("__main__", path)
    vars(main).update(__file__=path, __loader__=loader, __cached__=None, __builtins__=builtins)
    exec(compile(loader.get_data(path), path, "exec"), vars(main))


if __name__ == "sitecustomize":
    _customize_site()
elif __name__ == "__main__":
    _run_script()
