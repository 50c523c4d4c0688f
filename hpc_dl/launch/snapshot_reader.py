"""Read a job's code from the snapshot that ``hpc-dl submit`` took, under its original paths.

Only the contents of the files come from the snapshot. ``__file__``, ``sys.path`` and the working
directory stay as they are, so that a script finds its data and writes its outputs where it would
without one. A file that the job itself writes is dropped from the snapshot.

The snapshot holds a copy of this file as ``sitecustomize.py``, through which it reaches the Python
processes that a rank starts. Those may belong to another environment, so this file must run on
Python 3.6, and imports no module that a script might shadow.
"""

import builtins
import io
import os
import sys
from importlib import machinery

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Dict, List, Optional, Set, Tuple

#: Names the snapshot's directory in a job.
VARIABLE = "HPC_DL_SNAPSHOT"
#: In that directory: the original paths, separated by null bytes, and the tree of their copies.
INDEX, FILES = "index", "files"
_WRITES = os.O_WRONLY | os.O_RDWR
#: For the audit events that change a path: the positions of each path and of its ``dir_fd``.
_CHANGES: "Dict[str, List[Tuple[int, int]]]" = {
    "os.remove": [(0, 1)],
    "os.rename": [(0, 2), (1, 3)],
    "shutil.rmtree": [(0, 1)],
}
_open = io.open


class Snapshot:
    """The files of a snapshot, by their original paths with resolved directories."""

    def __init__(self, folder: str) -> None:
        self.folder = folder
        with _open(os.path.join(folder, INDEX), "rb") as file:
            self.files = set(os.fsdecode(file.read()).split("\0")) - {""}
        self.directories: Set[str] = set()
        for path in self.files:
            while os.path.dirname(path) not in self.directories:
                path = os.path.dirname(path)
                self.directories.add(path)
        # Most paths are ruled out by their names, without a request to the file system.
        self._names = {os.path.basename(path) for path in self.files | self.directories}
        self._resolved: Dict[str, str] = {}

    def original(self, path: "Any") -> str:
        """Return a path in the form of `files`, or "" if it cannot be in the snapshot."""
        try:
            folder, name = os.path.split(os.fsdecode(path))
            if name not in self._names:
                return ""
            if not os.path.isabs(folder):
                folder = os.path.join(os.getcwd(), folder)
            if folder not in self._resolved:
                self._resolved[folder] = os.path.realpath(folder)
            return os.path.join(self._resolved[folder], name)
        except Exception:  # It is a file descriptor, or invalid, which the caller will report.
            return ""

    def copy_of(self, original: str) -> str:
        """Return the place of a file's copy, whether or not it exists."""
        return os.path.join(self.folder, FILES, original.lstrip(os.sep))

    def find(self, path: "Any") -> "Optional[str]":
        """Return the copy of a file, or None if the file itself is to be read."""
        original = self.original(path)
        if original in self.files and os.path.exists(self.copy_of(original)):
            return self.copy_of(original)
        return None

    def find_changed(self, path: str) -> "Optional[str]":
        """Return the copy of a file if the two differ, and otherwise None."""
        copy = self.find(path)
        return copy if copy and self.has_changed(self.original(path)) else None

    def find_bytecode(self, path: "Any") -> "Optional[str]":
        """Return the snapshot's counterpart of a file in ``__pycache__``, or None.

        The original's cache would be mistaken for valid after an edit within the same second.
        """
        cache, name = os.path.split(os.fsdecode(path))
        folder, last = os.path.split(cache)
        if last != "__pycache__":
            return None
        copy = self.find(os.path.join(folder, name.partition(".")[0] + ".py"))
        return copy and os.path.join(os.path.dirname(copy), last, name)

    def has_changed(self, original: str) -> bool:
        """Return whether a file that is read from the snapshot has been edited or removed."""
        copy = self.copy_of(original)
        try:
            stamps = [(info.st_size, info.st_mtime_ns) for info in map(os.stat, (copy, original))]
            return stamps[0] != stamps[1] and _read(copy) != _read(original)
        except OSError:
            return os.path.exists(copy)

    def describe_changes(self) -> str:
        """Name the files that have changed since the submission, or return "" if none has."""
        names = [os.path.relpath(path) for path in sorted(self.files) if self.has_changed(path)]
        more = f" and {len(names) - 5} more files" if len(names) > 5 else ""
        verb = "has" if len(names) == 1 else "have"
        return f"{', '.join(names[:5])}{more} {verb} changed since the submission" if names else ""

    def audit(self, event: str, arguments: "Tuple[Any, ...]") -> None:
        """Drop the files that this process is about to change; an audit hook."""
        if event == "open":
            if arguments[2] & _WRITES:
                self._drop(arguments[0])
        elif event in _CHANGES:
            for path, dir_fd in _CHANGES[event]:
                if arguments[dir_fd : dir_fd + 1] in ((), (-1,), (None,)):
                    self._drop(arguments[path])

    def _drop(self, path: "Any") -> None:
        """Remove the copies at or below a path, so that all ranks and later starts read it."""
        original = self.original(path)
        if original in self.directories:
            dropped = [file for file in self.files if file.startswith(original + os.sep)]
        else:
            dropped = [original] if original in self.files else []
        for file in dropped:
            copy = self.copy_of(file)
            try:
                # The job has not seen these edits, and so its new version cannot include them.
                edited = _read(file) if os.path.isfile(file) and self.has_changed(file) else None
                os.remove(copy)
                if edited is not None:
                    with _open(copy + ".replaced", "wb") as backup:
                        backup.write(edited)
                    _say(
                        f"the job changes {file}, which was edited after the submission; the "
                        f"edited version is kept as {copy}.replaced"
                    )
            except OSError:  # Another rank has dropped it.
                pass


def _read(path: str) -> bytes:
    with _open(path, "rb") as file:
        return file.read()


def _say(text: str) -> None:
    os.write(2, os.fsencode(f"hpc-dl: {text}\n"))


class _Open:
    """``open``, reading from a snapshot. Like the built-in, it does not become a bound method."""

    def __init__(self, snapshot: Snapshot) -> None:
        self.snapshot, self.__wrapped__ = snapshot, builtins.open
        self.__name__ = self.__qualname__ = "open"
        self.__module__, self.__doc__ = "io", _open.__doc__

    def __call__(self, file: "Any", mode: "Any" = "r", *args: "Any", **kwargs: "Any") -> "Any":
        reads = isinstance(mode, str) and not mode.strip("rbt")
        if reads and len(args) < 6 and kwargs.get("opener") is None:
            copy = self.snapshot.find(file)
            if copy is not None:  # With an opener, the file object keeps the original's name.
                kwargs["opener"] = lambda path, flags: _open_copy(copy, path, flags)
        return self.__wrapped__(file, mode, *args, **kwargs)

    def __reduce__(self) -> str:
        return "open"


def _open_copy(copy: str, original: str, flags: int) -> int:
    try:
        return os.open(copy, flags)
    except FileNotFoundError:  # Another node has dropped it, which this node's cache did not show.
        return os.open(original, flags)


class _Finder(machinery.FileFinder):
    """Finds the modules of a directory as they were, even if they have been moved or removed."""

    def __init__(self, path: str, snapshot: Snapshot) -> None:
        super().__init__(
            path,
            (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
            (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
            (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
        )
        self._snapshot = snapshot

    def find_spec(self, fullname: str, target: "Any" = None) -> "Optional[machinery.ModuleSpec]":
        current = super().find_spec(fullname, target)
        if current is not None and isinstance(current.loader, machinery.ExtensionFileLoader):
            return current
        base = os.path.join(self.path, fullname.rpartition(".")[2])
        for file, is_package in ((os.path.join(base, "__init__.py"), True), (base + ".py", False)):
            if self._snapshot.find(file) is not None:
                loader = machinery.SourceFileLoader(fullname, file)
                spec = machinery.ModuleSpec(fullname, loader, origin=file)
                spec.has_location = True
                spec.submodule_search_locations = [base] if is_package else None
                return spec
        if current is None and self._snapshot.original(base) in self._snapshot.directories:
            current = machinery.ModuleSpec(fullname, None)  # a namespace package
            current.submodule_search_locations = [base]
        return current


def install(snapshot: Snapshot) -> None:
    """Make ``open`` and the import system of this process read from a snapshot."""
    if hasattr(builtins.open, "snapshot"):  # sitecustomize has installed it.
        return
    loader: Any = machinery.SourceFileLoader
    get_data, set_data, path_stats = loader.get_data, loader.set_data, loader.path_stats

    def read(self: object, path: str) -> "Any":
        return get_data(self, snapshot.find(path) or snapshot.find_bytecode(path) or path)

    def write(self: object, path: str, data: bytes, **options: int) -> None:
        bytecode = snapshot.find_bytecode(path)
        # Each snapshot begins without bytecode, which thousands of ranks would write at once.
        if bytecode is None or os.environ.get("RANK", "0") == "0":
            set_data(self, bytecode or path, data, **options)

    def find_directory(path: str) -> _Finder:
        if os.path.realpath(path) not in snapshot.directories:
            raise ImportError("not in the snapshot", path=path)
        return _Finder(path, snapshot)

    # Patching the class also covers editable installs and spec_from_file_location().
    loader.get_data, loader.set_data = read, write
    loader.path_stats = lambda self, path: path_stats(self, snapshot.find(path) or path)
    sys.path_hooks.insert(0, find_directory)
    sys.path_importer_cache.clear()
    builtins.open = io.open = _Open(snapshot)
    if "tokenize" in sys.modules:  # Tracebacks, TorchScript and Triton read source through it.
        vars(sys.modules["tokenize"])["_builtin_open"] = builtins.open
    if hasattr(sys, "addaudithook"):
        open_code = io.open_code
        io.open_code = lambda path: open_code(snapshot.find(path) or path)
        sys.addaudithook(snapshot.audit)


def activate(reports: bool) -> "Optional[Snapshot]":
    """Install the job's snapshot, if it has one, in this process and its children.

    Args:
        reports: Whether to log the files that have changed, which one rank should.
    """
    folder = os.environ.get(VARIABLE)
    if not folder:
        return None
    try:
        snapshot = Snapshot(folder)
    except OSError as error:
        if reports:
            _say(f"running the current code, because its snapshot cannot be read: {error}")
        return None
    inherited = os.environ.get("PYTHONPATH", "")
    if folder in inherited.split(os.pathsep):  # A parent process has done all this.
        return snapshot
    os.environ["PYTHONPATH"] = folder + (os.pathsep + inherited if inherited else "")
    changes = snapshot.describe_changes() if reports else ""
    if changes:
        _say(f"{changes}; running the submitted code")
    install(snapshot)
    return snapshot


def _customize_site() -> None:
    """Install the snapshot that holds this file, and import the ``sitecustomize`` that it hides."""
    folder = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != folder]
    snapshot = Snapshot(folder)
    arguments = getattr(sys, "argv", [""])
    if snapshot.find_changed(arguments[0]):
        # The interpreter reads the script of `python SCRIPT` in C, so let this file run it.
        python = getattr(sys, "orig_argv", [])[1 : -len(arguments)]
        os.execv(sys.executable, [sys.executable, *python, __file__, *arguments])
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
