"""Make a Python process of a job run in the mirror of its code snapshot.

The working directory, ``__file__`` and the imported modules lie in the mirror, so Python, native
code and other programs all see the same files. An audit hook prepares each operation that changes
the mirror, so that it takes effect in the project; see `hpc_dl.launch.mirror`. The functions of
`os` that do not follow links are wrapped, so that the mirror's links pass for their targets.

A mirror holds a copy of this file as ``sitecustomize.py``, through which it reaches the Python
processes that a rank starts. Those may belong to another environment, so this file must run on
Python 3.6, and imports no module that a script might shadow. The wrappers of ``cp``, ``rm`` and
similar programs run that copy as a script.
"""

import _thread
import os
import sys
from importlib import machinery

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, Callable, List, Optional, Sequence, Set, Tuple
if TYPE_CHECKING or __package__:
    from hpc_dl.launch import mirror
else:
    import hpc_dl_mirror as mirror

#: These name the snapshot's directory and its mirror in a job.
VARIABLE, MIRROR = "HPC_DL_SNAPSHOT", "HPC_DL_MIRROR"
_WRITES = os.O_WRONLY | os.O_RDWR | os.O_CREAT
#: The most entries that are searched for the user's own links before a program runs.
_MAX_SEARCHED = 5000


def _precedes_destination(word: str) -> bool:
    """Return whether an argument of ``cp`` or ``mv`` is ``-t``, alone or after other flags."""
    is_short = word.startswith("-") and word[1:].isalpha()
    return word == "--target-directory" or (is_short and word.endswith("t"))


class _Wrapper:
    """Replaces a built-in function. Like that, it is pickled by name and never becomes a method."""

    def __init__(self, module: str, original: "Any", call: "Callable[..., Any]") -> None:
        self.__wrapped__, self._call = original, call
        self.__name__ = self.__qualname__ = original.__name__
        self.__doc__, self.__module__ = original.__doc__, module

    def __call__(self, *arguments: "Any", **options: "Any") -> "Any":
        return self._call(self.__wrapped__, *arguments, **options)

    def __reduce__(self) -> str:
        return str(self.__name__)


class _Entry:
    """An `os.DirEntry` for one of the mirror's links, which describes the link's target."""

    def __init__(self, entry: "Any", target: str) -> None:
        self.name, self.path, self._target = entry.name, entry.path, target

    def __fspath__(self) -> "Any":
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self._target, follow_symlinks=follow_symlinks)

    def inode(self) -> int:
        return os.lstat(self._target).st_ino

    def is_symlink(self) -> bool:
        return os.path.islink(self._target)

    def is_junction(self) -> bool:
        return False

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isdir(self._target) and (follow_symlinks or not self.is_symlink())

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isfile(self._target) and (follow_symlinks or not self.is_symlink())


class _Listing:
    """The result of `os.scandir` for a mirrored directory."""

    def __init__(self, entries: "List[Any]") -> None:
        self._entries = iter(entries)

    def __iter__(self) -> "_Listing":
        return self

    def __next__(self) -> "Any":
        return next(self._entries)

    def __enter__(self) -> "_Listing":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._entries = iter([])


class Reader:
    """The view of one process on a mirror. It makes no request that grows with the project."""

    def __init__(self, top: str) -> None:
        self.mirror = mirror.Mirror(top)
        self.top, self.snapshot = top, self.mirror.snapshot
        self._is_first = os.environ.get("RANK", os.environ.get("SLURM_PROCID", "0")) == "0"
        self._names = {os.path.basename(path) for path in self.snapshot.files}
        self._aliases = {os.path.basename(path) for path in self.snapshot.aliases}
        self._checked: Set[str] = set()
        self._busy: Set[object] = set()
        self._handlers = {
            "open": self._open,
            "os.mkdir": self._mkdir,
            "os.remove": self._remove,
            "os.rmdir": self._rmdir,
            "os.rename": self._rename,
            "shutil.rmtree": self._rmtree,
            "sqlite3.connect": self._connect_database,
        }

    def find(self, path: str) -> "Optional[str]":
        """Return the place in the mirror of a copied file, or None for any other path."""
        folder, name = os.path.split(path)
        if name not in self._names and not self.snapshot.aliases:
            return None
        original = os.path.join(os.path.realpath(folder), name)
        original = self.snapshot.aliases.get(original, original)
        return self.top + original if original in self.snapshot.files else None

    def find_changed(self, path: str) -> "Optional[str]":
        """Return the place in the mirror of a copied file that has changed, and otherwise None."""
        copy = self.find(path)
        return copy if copy and self.snapshot.has_changed(copy[len(self.top) :]) else None

    def translate(self, arguments: "Sequence[str]") -> "List[str]":
        """Return a command in which the paths of copied files lead to the mirror."""
        if not self.snapshot.enters:  # The rank runs a shell script, in the project itself.
            return list(arguments)
        words = []
        for word in arguments:
            key, equals, value = word.rpartition("=")
            if os.path.isabs(value):
                value = self.find(value) or value
            elif value and not value.startswith("-"):
                self._show(value)
            words.append(key + equals + value)
        return words

    def _show(self, name: str) -> None:
        """Link a path that the user has named, even if it is new or has too many neighbors."""
        path, is_inside, _ = self._locate(name)
        if is_inside and path not in self.snapshot.files and os.path.lexists(path):
            self.mirror.link(path)

    # --- imports through the project's own paths: PYTHONPATH, editable installs ---------------

    def find_directory(self, path: str) -> "Any":
        """Return the finder of a project directory's mirror; a hook for ``sys.path_hooks``."""
        folder = os.path.realpath(path)
        if folder not in self.snapshot.directories or not self.snapshot.in_project(folder):
            raise ImportError("not in the snapshot", path=path)
        return machinery.FileFinder(
            self.top + folder,
            (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
            (machinery.SourceFileLoader, machinery.SOURCE_SUFFIXES),
            (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
        )

    def find_spec(self, name: str, path: "Any" = None, target: "Any" = None) -> "Any":
        """Redirect a package that an editable install finds without ``sys.path``."""
        if path is not None or name in self._busy:
            return None
        self._busy.add(name)
        try:
            finders = (x for x in sys.meta_path if x is not self and hasattr(x, "find_spec"))
            spec = next(filter(None, (x.find_spec(name, path, target) for x in finders)), None)
        finally:
            self._busy.discard(name)
        if spec and type(spec.loader) is machinery.SourceFileLoader and spec.origin:
            copy = self.find(spec.origin)
            if copy:
                spec.origin, spec.loader = copy, machinery.SourceFileLoader(name, copy)
                spec.cached = None
                if spec.submodule_search_locations:
                    spec.submodule_search_locations[0] = os.path.dirname(copy)
        return spec

    # --- changes to the mirror ----------------------------------------------------------------

    def audit(self, event: str, arguments: "Tuple[Any, ...]") -> None:
        """Prepare an operation on files; an audit hook. Its errors become the operation's."""
        handler = self._handlers.get(event)
        if handler is None or isinstance(arguments[0], int) or _thread.get_ident() in self._busy:
            return
        self._busy.add(_thread.get_ident())
        try:
            handler(*arguments)  # type: ignore[operator]
        finally:
            self._busy.discard(_thread.get_ident())

    def _locate(self, name: "Any", is_exact: bool = False) -> "Tuple[str, bool, bool]":
        """Find the entry of a mirrored directory that a path names or leads through.

        Args:
            name: The path.
            is_exact: Whether to resolve its directory, which asks the file system.

        Returns:
            The entry's path in the project or "", whether it was named through the mirror, and
            whether the path ends there.
        """
        try:
            path = os.fsdecode(name).rstrip(os.sep)
            folder, last = os.path.split(path)
            path = os.path.abspath(
                os.path.join(os.path.realpath(folder), last) if is_exact else path
            )
        except (OSError, TypeError, ValueError):  # The operation itself reports this.
            return "", False, False
        is_inside = path.startswith(self.top + os.sep)
        entry = path = path[len(self.top) :] if is_inside else path
        while os.path.dirname(entry) not in self.snapshot.directories:
            if entry == os.path.dirname(entry):
                return "", False, False
            entry = os.path.dirname(entry)
        follows_alias = entry in self.snapshot.aliases and not (is_exact and entry == path)
        if os.path.basename(entry) in mirror.PRIVATE or follows_alias:
            return "", False, False
        return entry, is_inside, entry == path

    def _whole(self, name: "Any", dir_fd: "Optional[int]") -> "Tuple[str, bool]":
        """Return the entry that an operation removes or replaces, and whether in the mirror."""
        if dir_fd not in (None, -1):
            return "", False
        # Heartbeats and checkpoints are renamed all the time, and must cost no further request.
        text = os.fsdecode(name)
        last = os.path.basename(text)
        if not (
            self._locate(text)[2] or ".." in text or last in self._names or last in self._aliases
        ):
            return "", False
        path, is_inside, is_whole = self._locate(name, is_exact=True)
        # A directory that the job has replaced is a link, whose entries are the project's own.
        if is_whole and (is_inside or self.mirror.holds(os.path.dirname(path))):
            return path, is_inside
        return "", False

    def _connect(self, path: str) -> None:
        """Link an entry that exists in the project, or that the job has created as a directory."""
        place = self.top + path
        if path in self.snapshot.directories or self.mirror.target(path):
            return
        try:
            if mirror.is_directory(place) and self.mirror.holds(os.path.dirname(path)):
                self.mirror.deliver(path)
            is_left_out = path in self.snapshot.files or self.snapshot.is_hidden(path)
            if not is_left_out and os.path.lexists(path):
                self.mirror.link(path)
        except OSError:  # The operation works in the mirror, and the keeper delivers its result.
            return

    def _open(self, name: "Any", _mode: "Any", flags: int) -> None:
        path, is_inside, is_whole = self._locate(name)
        if not path:
            return
        if not flags & _WRITES:
            if path in self._checked:
                return
            if path in self.snapshot.files:
                if self._is_first and not is_inside:
                    self._warn_if_changed(path)
            elif is_inside and not (is_whole and mirror.is_directory(self.top + path)):
                self._connect(path)  # A directory is opened by rmtree, which refuses a link.
                if self.mirror.target(path):  # A dataset's samples cost no further request.
                    self._checked.add(path)
            return
        if not is_whole:
            self._claim(name)
            if is_inside:
                self._connect(path)
            elif path not in self._checked and self.snapshot.in_project(path):
                self._connect(path)
                self._checked.add(path)
            return
        path, is_inside = self._whole(name, None)
        if path and not mirror.is_directory(self.top + path):
            self.mirror.release(path)
            self._complete_rename(path)
            if flags & os.O_EXCL or not flags & os.O_CREAT:  # These do not create through a link.
                self._connect(path)
            elif is_inside or self.snapshot.in_project(path):
                os.makedirs(os.path.dirname(path), exist_ok=True)
                self.mirror.link(path)

    def _connect_database(self, name: "Any") -> None:
        """Link a database first, so that SQLite keeps its journal beside the real file."""
        path = os.fsdecode(name)
        path = path[len("file:") :].partition("?")[0] if path.startswith("file:") else path
        if path not in ("", ":memory:"):
            self._open(path, None, os.O_RDWR | os.O_CREAT)

    def _complete_rename(self, path: str) -> None:
        """Rename an entry whose link another program has just renamed, before it is overwritten."""
        if not os.path.lexists(self.top + path) and os.path.lexists(path):
            folder = os.path.dirname(path)
            for name in mirror.list_names(self.top + folder):
                if self.mirror.target(os.path.join(folder, name)) == path:
                    self.mirror.follow(os.path.join(folder, name))

    def _claim(self, name: "Any", is_tree: bool = False) -> None:
        """Keep the job's own changes to files that were not copied out of the warnings."""
        path = os.path.abspath(os.fsdecode(name))
        path = path[len(self.top) :] if path.startswith(self.top + os.sep) else path
        watched = self.snapshot.watched
        below = [x for x in watched if x.startswith(path + os.sep)] if is_tree else []
        for file in (path, *below):
            if file in watched:
                self.mirror.claim(file)

    def _warn_if_changed(self, path: str) -> None:
        if self.snapshot.has_changed(path) and not self.mirror.target(path):
            self._checked.add(path)
            self.snapshot.warn(
                f"the job reads the current {path}, which has changed since the submission, by a "
                "path that does not lead through the snapshot"
            )

    def _mkdir(self, name: "Any", _mode: int, dir_fd: int) -> None:
        path, is_inside, _ = self._locate(name) if dir_fd == -1 else ("", False, False)
        if is_inside:
            self._connect(path)

    def _remove(self, name: "Any", dir_fd: int) -> None:
        path, is_inside = self._whole(name, dir_fd)
        if not path and dir_fd == -1 and self._locate(name)[0]:
            self._claim(name)
        if path and not mirror.is_directory(self.top + path):
            self.mirror.release(path)
            if is_inside:
                self._connect(path)
                if self.mirror.target(path) == path:
                    os.remove(path)

    def _rmdir(self, name: "Any", dir_fd: int) -> None:
        path, is_inside = self._whole(name, dir_fd)
        if is_inside:
            if path in self.snapshot.directories and not os.listdir(self.top + path):
                self._take(path)
            self._connect(path)
            if self.mirror.target(path) == path:
                os.rmdir(path)
                self._leave_empty_directory(path)

    def _rmtree(self, name: "Any", dir_fd: "Optional[int]" = None) -> None:
        path, is_inside = self._whole(name, dir_fd)
        if dir_fd in (None, -1) and self._locate(name)[0]:
            self._claim(name, is_tree=True)
        if not path or not (is_inside or self.snapshot.in_project(path)):
            return
        self._take(path)
        if is_inside and self.mirror.target(path) == path and mirror.is_directory(path):
            sys.modules["shutil"].rmtree(path, ignore_errors=True)
            if not os.path.lexists(path):
                self._leave_empty_directory(path)

    def _leave_empty_directory(self, path: str) -> None:
        """Give an operation that refuses links something to remove."""
        try:
            os.remove(self.top + path)
            os.mkdir(self.top + path)
        except OSError:  # Another rank removes it too.
            return

    def _take(self, path: str) -> None:
        """Turn an entry into a link, because the job is about to move or remove it."""
        self._complete_rename(path)
        self.mirror.follow(path)
        self.mirror.release(path)
        self.mirror.deliver(path, replaces=True, copies=True)
        self._connect(path)

    def _rename(self, source: "Any", destination: "Any", source_fd: int, target_fd: int) -> None:
        old, is_old_inside = self._whole(source, source_fd)
        new, is_new_inside = self._whole(destination, target_fd)
        for name, dir_fd in ((source, source_fd), (destination, target_fd)):
            if dir_fd == -1 and self._locate(name)[0]:
                self._claim(name, is_tree=True)
        if new and (is_new_inside or self.snapshot.in_project(new)):
            self._take(new)
        elif target_fd == -1:
            through, is_inside, _ = self._locate(destination)
            if is_inside:
                self._connect(through)
        if old and (is_old_inside or self.snapshot.in_project(old)):
            self._take(old)
        if not is_old_inside or self.mirror.target(old) != old:
            return
        if is_new_inside:
            os.makedirs(os.path.dirname(new), exist_ok=True)
            mirror.move(old, new)
            self.mirror.relink(old, new)  # The operation moves this link to its place.
        elif os.path.lexists(old):  # The operation must move the entry itself, not a link to it.
            os.remove(self.top + old)
            try:
                mirror.move(old, self.top + old)
            except OSError as error:
                # After an OSError, shutil.move would copy the link and then remove its target.
                self.mirror.link(old)
                raise RuntimeError(f"cannot move {old}: {error}") from error

    # --- programs that do not follow links ----------------------------------------------------

    def prepare_program(self, program: str, words: "Sequence[str]") -> bool:
        """Prepare the arguments of a wrapped program; return whether it must follow all links."""
        names = list(words)
        has_target = any(word.startswith("--target-directory=") for word in words)
        flags = [n for n, word in enumerate(names[:-1]) if _precedes_destination(word)]
        if program in ("cp", "mv") and flags:  # A destination stays as it is.
            del names[flags[0] + 1]
        elif program in ("cp", "mv", "rsync") and not has_target:
            del names[max((n for n, x in enumerate(names) if not x.startswith("-")), default=-1)]
        if program in ("mv", "rm"):
            for name in names:
                self._take_copy(program, name)
            return False
        folders = [name for name in names if os.path.isdir(name)]
        affected = [name for name in folders if self._has_links(name)]
        if affected and self._may_have_own_links(folders):
            self.snapshot.warn(
                f"{program} sees links in place of the data in {affected[0]}, which is part of the "
                "code snapshot; name the data itself, or submit with --no-snapshot"
            )
            return False
        return bool(affected)

    def _take_copy(self, program: str, name: str) -> None:
        """Turn a copy or mirrored directory into a link, which the wrapper then follows."""
        path, is_inside, is_whole = self._locate(name, is_exact=True)
        if not (is_inside and is_whole and os.path.lexists(name)):
            return
        if path in self.snapshot.directories:
            if mirror.is_below(self.snapshot.cwd, path) or name.rstrip(os.sep).endswith("."):
                sys.exit(f"hpc-dl: {program} refuses {name}; submit with --no-snapshot")
            self._take(path)
        elif self.snapshot.is_copied(path):
            self._take(path)

    def _has_links(self, name: str) -> bool:
        """Return whether a path names a mirrored directory with some of the mirror's links."""
        place = os.path.realpath(name)
        return not os.path.islink(name) and any(
            self.mirror.target(os.path.join(folder, entry))
            for folder in self.snapshot.directories
            if mirror.is_below(self.top + folder, place)
            for entry in mirror.list_names(self.top + folder)
        )

    def _may_have_own_links(self, folders: "Sequence[str]") -> bool:
        """Return whether following all links might lead a program out of some directories."""
        pending, searched = list(folders), 0
        while pending:
            path = pending.pop()
            if os.path.islink(self._target(path) or path):
                return True
            names = mirror.list_names(path, _MAX_SEARCHED)
            pending += [os.path.join(path, name) for name in names]
            searched += len(names)
            if searched >= _MAX_SEARCHED:
                return True
        return False

    # --- functions that do not follow links ---------------------------------------------------

    def _plainly(self, function: "Any", *arguments: "Any", **options: "Any") -> "Any":
        """Call a function, for which the mirror's links are ordinary links."""
        thread = _thread.get_ident()
        if thread in self._busy:
            return function(*arguments, **options)
        self._busy.add(thread)
        try:
            return function(*arguments, **options)
        finally:
            self._busy.discard(thread)

    def _applies(self, arguments: "Sequence[Any]", options: "Any") -> bool:
        """Return whether a call is the script's, and begins with an ordinary path."""
        is_path = bool(arguments) and isinstance(arguments[0], (str, bytes, os.PathLike))
        has_base = options.get("dir_fd", options.get("src_dir_fd")) is not None
        return is_path and not has_base and _thread.get_ident() not in self._busy

    def _target(self, name: "Any") -> str:
        """Return the target of one of the mirror's links, and "" for a copy of such a link."""
        target = mirror.link_target(os.fsdecode(name))
        return target if target and self._locate(name, True) == (target, True, True) else ""

    def _on_target(self, function: "Any", *arguments: "Any", **options: "Any") -> "Any":
        if self._applies(arguments, options):
            target = self._plainly(self._target, arguments[0])
            if target:
                is_bytes = isinstance(arguments[0], bytes)
                arguments = (os.fsencode(target) if is_bytes else target, *arguments[1:])
        return function(*arguments, **options)

    def _stat(self, function: "Any", *arguments: "Any", **options: "Any") -> "Any":
        if options.get("follow_symlinks", True):
            return function(*arguments, **options)
        return self._on_target(function, *arguments, **options)

    def _realpath(self, function: "Any", *arguments: "Any", **options: "Any") -> "Any":
        """Resolve a path to the project also before it exists, so that all starts agree on it."""
        resolved = self._plainly(function, *arguments, **options)
        if self._applies(arguments, {}):
            path, is_inside, _ = self._locate(resolved)
            is_output = is_inside and not self.snapshot.is_hidden(path)
            if is_output and not self._plainly(os.path.lexists, self.top + path):
                top = os.fsencode(self.top) if isinstance(resolved, bytes) else self.top
                return resolved[len(top) :]
        return resolved

    def _scandir(self, function: "Any", path: "Any" = None) -> "Any":
        listing, folder = function(path), os.curdir if path is None else path
        if not self._applies([folder], {}):
            return listing
        # Decided by name, so that the directories of a dataset cost no further request.
        place = os.path.abspath(os.fsdecode(folder))
        inner, snapshot = place[len(self.top) :] or os.sep, self.snapshot
        is_alias = any(mirror.is_below(inner, alias) for alias in snapshot.aliases)
        if not (mirror.is_below(place, self.top) and (inner in snapshot.directories or is_alias)):
            return listing
        with listing:
            found = [(x, x.is_symlink() and self._plainly(self._target, x.path)) for x in listing]
        return _Listing([_Entry(entry, target) if target else entry for entry, target in found])

    def _create(self, function: "Any", *arguments: "Any", **options: "Any") -> "Any":
        """Create an entry that must be new in the project itself, where other jobs compete."""
        path = self._applies(arguments, options) and self._plainly(self._vacancy, arguments[0])
        if not path:
            return function(*arguments, **options)
        try:
            return function(path, *arguments[1:], **options)
        finally:
            if path in self.snapshot.directories:  # The job has removed it before.
                self._plainly(self.mirror.link, path)
            self._plainly(self._connect, path)

    def _vacancy(self, name: "Any") -> str:
        """Return the project's path for a place in the mirror that is free or holds its link."""
        path, is_inside = self._whole(name, None)
        if not (is_inside or (path and self.snapshot.in_project(path))):
            return ""
        self._complete_rename(path)
        if os.path.lexists(self.top + path) and self.mirror.target(path) != path:
            return ""
        os.makedirs(os.path.dirname(path), exist_ok=True)
        return path

    def _open_descriptor(self, function: "Any", *arguments: "Any", **options: "Any") -> "Any":
        flags = arguments[1] if len(arguments) > 1 else options.get("flags", 0)
        if flags & os.O_EXCL:
            return self._create(function, *arguments, **options)
        if flags & os.O_NOFOLLOW:
            return self._on_target(function, *arguments, **options)
        return function(*arguments, **options)

    def _wrap_functions(self) -> None:
        calls = {"stat": self._stat, "mkdir": self._create, "open": self._open_descriptor}
        calls.update(dict.fromkeys(("lstat", "readlink", "link"), self._on_target))
        for name, call in (*calls.items(), ("scandir", self._scandir)):
            original = getattr(os, name)
            wrapper = _Wrapper("os", original, call)
            setattr(os, name, wrapper)
            for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
                if original in functions:
                    functions.add(wrapper)
        os.path.realpath = _Wrapper("posixpath", os.path.realpath, self._realpath)

    def install(self) -> None:
        """Make this process import from the mirror, and pass its changes on to the project."""
        sys.path_hooks.insert(0, self.find_directory)
        sys.path_importer_cache.clear()
        sys.meta_path.insert(0, self)
        if not self._is_first:  # A mirror has no bytecode, which thousands would write at once.
            sys.dont_write_bytecode = True
        if hasattr(sys, "addaudithook"):
            sys.addaudithook(self.audit)
            self._wrap_functions()


def installed() -> "Optional[Reader]":
    """Return this process's reader, which ``sitecustomize`` may have installed."""
    found: Any = next((x for x in sys.meta_path if hasattr(x, "find_changed")), None)
    return found  # type: ignore[no-any-return]


def activate(reports: bool) -> "Optional[Reader]":
    """Enter the job's mirror, if it has a snapshot, with this process and its children.

    Args:
        reports: Whether this is the rank that logs what has changed in an earlier release's run.

    Raises:
        LaunchError: The snapshot or its mirror is missing.
    """
    from hpc_dl.errors import LaunchError

    folder, top, reader = os.environ.get(VARIABLE), os.environ.get(MIRROR), installed()
    if not folder or reader is not None:
        return reader
    try:
        if not top:
            return _activate_earlier(folder, reports)  # type: ignore[no-any-return]
        reader = mirror.retry(lambda: Reader(top))
    except OSError as error:
        raise LaunchError(
            f"the code snapshot cannot be read ({error}); run `hpc-dl resume` with --code current "
            "to use the files as they are now"
        ) from None
    paths = [os.path.join(top, mirror.HOME), os.environ.get("PYTHONPATH", "")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    if reader.snapshot.enters and os.getcwd() in reader.snapshot.directories:
        os.environ["PWD"] = top + os.getcwd()
        os.chdir(os.environ["PWD"])
        programs = os.path.join(top, mirror.HOME, mirror.PROGRAMS)
        os.environ["PATH"] = programs + os.pathsep + os.environ.get("PATH", os.defpath)
    reader.install()
    return reader


def _activate_earlier(folder: str, reports: bool) -> "Any":
    """Activate a snapshot of an earlier release, with the reader that it holds."""
    path = os.path.join(folder, "sitecustomize.py")
    earlier = type(sys)("hpc_dl_earlier_reader")
    exec(compile(mirror.read(path), path, "exec"), vars(earlier))
    snapshot = earlier.Snapshot(folder)
    if reports:
        # It has no record of which copies the job has dropped itself, by writing to their files.
        missing = [x for x in snapshot.files if not os.path.exists(snapshot.copy_of(x))]
        if missing:
            mirror.say(
                f"the job reads the current {mirror.enumerate_paths(missing)}: it has written "
                "them, or their copies were purged"
            )
    return earlier.activate(reports)


def _customize_site() -> None:
    """Install the mirror that holds this file, and import the ``sitecustomize`` that it hides."""
    folder = os.path.dirname(os.path.abspath(__file__))
    sys.path[:] = [entry for entry in sys.path if os.path.abspath(entry) != folder]
    reader = Reader(os.path.dirname(folder))
    script, *arguments = getattr(sys, "argv", [""])
    copy = reader.find(script)
    if copy:  # The interpreter has already chosen the script, by a path outside the mirror.
        words = getattr(sys, "orig_argv", None)
        words = words or os.fsdecode(mirror.read("/proc/self/cmdline")).split("\0")[:-1]
        options = words[1 : -len(arguments) - 1]
        os.execv(sys.executable, [sys.executable, *options, copy, *arguments])
    reader.install()
    this = sys.modules.pop("sitecustomize")
    try:
        __import__("sitecustomize")
    except ImportError as error:
        if error.name != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", this)


if __name__ == "sitecustomize":
    _customize_site()
elif __name__ == "__main__":
    _top = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
    if Reader(_top).prepare_program(sys.argv[1], sys.argv[2:]):
        sys.stdout.write("follow")
