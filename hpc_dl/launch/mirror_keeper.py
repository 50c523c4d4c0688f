"""Build a job's mirror, keep it in step with the project, and empty it when the job ends.

One such process runs per job, as ``python3 SNAPSHOT/hpc_dl_mirror_keeper.py RUN``. It prints the
mirror's directory, or why there is none, and then works until its standard input is closed. It
handles what the ranks cannot: entries that native code and other programs create in the mirror, and
those that appear in the project.

A snapshot holds a copy of this file, which must run on Python 3.6 without the package.
"""

import os
import select
import shutil
import signal
import sys
import time
import zlib
from contextlib import suppress
from typing import TYPE_CHECKING, Callable, Dict, List, Set, Tuple

if TYPE_CHECKING or __package__:
    from hpc_dl.launch import mirror
else:
    sys.path.append(os.path.dirname(os.path.abspath(__file__)))
    import hpc_dl_mirror as mirror

#: The files that a snapshot holds besides the user's.
LIBRARY, KEEPER, READER = "hpc_dl_mirror.py", "hpc_dl_mirror_keeper.py", "hpc_dl_reader.py"
#: In the directory of a run or task: names the mirror, as long as that exists.
POINTER = os.path.join("slurm", "mirror")
#: A directory above the project, such as /home, is not listed beyond this many entries.
MAX_NEIGHBORS = 2000
#: The least number of seconds between two looks, and the most directories to check per second.
INTERVAL, RATE = 1.0, 10
#: An entry is left alone for this many looks, as it may be temporary, or in the hands of a rank.
SETTLING_LOOKS = 5
#: These programs would copy, move, pack or remove a link in place of the user's file.
WRAPPED = ("cp", "find", "mv", "rm", "rsync", "tar")
#: Runs the program of its own name on the targets of the mirror's links among its arguments.
#: A program that records or matches paths gets the same arguments, and is told to follow links.
#: The reader first looks at the arguments that may be copies or mirrored directories.
WRAPPER = r"""#!/bin/sh
top=${0%/*/*/*} program=${0##*/} links=
PATH=${PATH##*"${0%/*}":}
mode=$program follows=
case $program:" $* " in cp:*" --parents "*) mode=parents ;; esac
for word do
    case $program in mv | rm) [ -e "$word" ] ;; *) [ -d "$word" ] ;; esac || continue
    follows=$(python3 -BES "${0%/*/*}/sitecustomize.py" "$program" "$@") || exit
    break
done
option=${follows:+-L}
for word do
    shift
    link=${word%/}
    if [ "$program$option$word" = cp-L-- ]; then
        set -- "$@" -L
        option=
    fi
    if [ -L "$link" ]; then
        target=$(readlink -- "$link")
        place=$(CDPATH= cd -P -- "$(dirname -- "$link")" && pwd -P)/${link##*/}
        if [ "$place" = "$top${target#/.}" ]; then
            links="$links$place
"
            case $mode in cp | mv | rm) word=${target#/.}${word#"$link"} ;; esac
        fi
    fi
    set -- "$@" "$word"
done
[ -n "$links$follows" ] || exec "$program" "$@"
case $mode in
    parents) exec cp "$@" "${option:--H}" ;;
    rsync) exec rsync --copy-unsafe-links "$@" ;;
    tar) TAR_OPTIONS="--dereference $TAR_OPTIONS" exec tar "$@" ;;
    find) exec find "${option:--H}" "$@" ;;
esac
"$program" "$@" $option
code=$?
printf %s "$links" | while IFS= read -r place; do
    [ -e "$place" ] || [ -L "${place#"$top"}" ] || rm -f -- "$place"
done
exit $code
"""


class Keeper:
    """Keeps the directories of a mirror in step with those of the project."""

    def __init__(self, top: str) -> None:
        self.mirror = mirror.Mirror(top)
        self.snapshot = self.mirror.snapshot
        self._linked: Set[str] = set()
        self._unlinked: Set[str] = set()
        self._names: Dict[str, Set[str]] = {}
        self._stamps: Dict[str, Tuple[str, str]] = {}
        #: For each entry that is out of step and its inode in the mirror, the number of looks.
        self._pending: Dict[str, Dict[Tuple[str, int], int]] = {}

    def update(self, is_idle: bool = False) -> None:
        """Look at each directory once.

        Args:
            is_idle: Whether no rank is running. Nothing needs `SETTLING_LOOKS` then.
        """
        for folder in sorted(self.snapshot.directories):
            stamps = mirror.stamp(folder), mirror.stamp(self.mirror.top + folder)
            # Times may be whole seconds, so a directory is listed once more after a change.
            has_changed = self._stamps.get(folder) != stamps
            if not (is_idle or has_changed or folder in self._pending):
                continue
            self._stamps[folder] = stamps
            earlier, looks = self._pending.pop(folder, {}), {}
            with suppress(OSError):  # The next look tries again.
                looks = {x: earlier.get(x, 0) + 1 for x in self._differences(folder)}
            # The job's renames come first, since it may have reused their old names.
            for path, inode in sorted(looks, key=lambda x: not self.mirror.target(x[0])):
                is_new = not inode and path not in self._linked
                needed = 1 if is_new else SETTLING_LOOKS
                if is_idle or looks[path, inode] >= needed:
                    with suppress(OSError):
                        self._mend(path, is_idle)
            if looks or has_changed:
                self._pending[folder] = looks

    def _differences(self, folder: str) -> Set[Tuple[str, int]]:
        if not self.mirror.holds(folder):
            return set()
        limit = -1 if self.snapshot.in_project(folder) else MAX_NEIGHBORS
        outside = set(mirror.list_names(folder, limit))
        inside = set(mirror.list_names(self.mirror.top + folder))
        for name in self._names.get(folder, set()) - inside - outside:  # It may come back as new.
            self._linked.discard(os.path.join(folder, name))
            self._unlinked.discard(os.path.join(folder, name))
        self._names[folder], found = inside | outside, set()
        targets = {name: self.mirror.target(os.path.join(folder, name)) for name in inside}
        linked = set(targets.values())  # A program may have renamed a link.
        for name in self._names[folder]:
            path = os.path.join(folder, name)
            if path in self.snapshot.directories:
                continue
            if name not in inside:
                is_left_out = self.snapshot.is_copied(path) or self.snapshot.is_hidden(path)
                is_moving = path in linked or f"{mirror.HOME}-" in name
                if not (is_left_out or is_moving or path in self._unlinked):
                    found.add((path, 0))
            elif targets[name] == path:
                self._linked.add(path)
                if name not in outside and not os.path.lexists(path):
                    found.add((path, 0))
            elif not self.snapshot.is_copied(path) or self.mirror.is_written(path):
                with suppress(FileNotFoundError):
                    found.add((path, os.lstat(self.mirror.top + path).st_ino))
        return found

    def _mend(self, path: str, is_idle: bool) -> None:
        place, target = self.mirror.top + path, self.mirror.target(path)
        if target == path:
            if not os.path.lexists(path):
                os.remove(place)
                self._linked.discard(path)
        elif target:
            self.mirror.follow(path)
            if not os.path.lexists(target):
                self._linked.discard(target)
        elif os.path.lexists(place):
            is_known = path in self._linked or self.snapshot.is_copied(path)
            self.mirror.deliver(path, is_known or self.snapshot.is_hidden(path), copies=is_idle)
            self._linked.add(path)
            self._unlinked.discard(path)
        elif path in self._linked:
            if os.path.lexists(path):
                # A purge or a user may remove links too, which must never cost any data.
                self._unlinked.add(path)
                self.snapshot.warn(f"a program has removed the job's link to {path}, which is kept")
        # Outside the project, an entry may be a mount point whose server does not answer.
        elif not self.snapshot.in_project(path) or os.path.lexists(path):
            self.mirror.link(path)
            self._linked.add(path)

    def undelivered(self) -> List[str]:
        """Return the entries that the job has created, and that exist only in the mirror."""
        found = (self._differences(folder) for folder in self.snapshot.directories)
        return [path for paths in found for path, inode in paths if inode]

    def deliver(self) -> None:
        """Move what the ended job has created to the project."""
        for path in sorted(self.undelivered(), key=lambda path: not self.mirror.target(path)):
            with suppress(OSError):
                self._mend(path, is_idle=True)

    def close(self, started: float) -> bool:
        """Deliver the job's files and empty the mirror; return False if some had to stay.

        The job may have recorded absolute paths. So links stay for the project's directories, and
        for the files that have changed since the Unix time ``started``.
        """
        self.deliver()
        left = [self.mirror.top + path for path in self.undelivered()]
        if left:
            self.snapshot.warn(f"cannot move {mirror.enumerate_paths(left)} to the project")
            return False

        def stays(path: str) -> bool:
            if os.path.basename(path).startswith(".") or not self.snapshot.in_project(path):
                return False
            if not os.path.exists(path):
                return False
            return os.path.isdir(path) or os.path.getmtime(path) >= started

        _clear(self.mirror.top, stays)
        return True


def _clear(top: str, stays: Callable[[str], bool] = lambda path: False) -> None:
    """Remove the copies and links of a mirror, and nothing that anybody else has put there."""
    own, laid_out = os.path.join(top, mirror.HOME), set()
    with suppress(OSError):  # Without this file, the copies are not taken for a job's own files.
        os.remove(os.path.join(own, mirror.SOURCE))
    with suppress(OSError):
        snapshot = mirror.Snapshot("", os.path.join(own, mirror.MANIFEST))
        laid_out = {*snapshot.files, *snapshot.aliases}
    for place in _entries_below(top):
        path = place[len(top) :]
        is_cache = os.path.basename(os.path.dirname(place)) == "__pycache__"
        with suppress(OSError):
            if mirror.is_directory(place):
                os.rmdir(place)
            elif mirror.link_target(place):
                if not stays(path):
                    os.remove(place)
            elif is_cache or path in laid_out:
                os.remove(place)
    shutil.rmtree(own, ignore_errors=True)
    with suppress(OSError):
        os.rmdir(top)


def _entries_below(folder: str) -> List[str]:
    """List a tree from the bottom up. Unlike ``os.walk``, this never looks at a link's target."""
    found = []
    with suppress(OSError), os.scandir(folder) as entries:
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                found += _entries_below(entry.path)
            found.append(entry.path)
    return found


def restore_copies(snapshot: mirror.Snapshot) -> List[str]:
    """Restore purged or damaged copies from unchanged files, and return those that are lost."""
    lost = []
    for path, facts in snapshot.files.items():
        copy, content = snapshot.copy_of(path), facts.split()[-1]
        if mirror.checksum(copy) != content:
            if mirror.checksum(path) == content:
                os.makedirs(os.path.dirname(copy), exist_ok=True)
                temporary = f"{copy}.{os.urandom(4).hex()}"  # The tasks of an array share it.
                shutil.copy(path, temporary)
                os.replace(temporary, copy)
            else:
                lost.append(path)
    return lost


def build(snapshot: mirror.Snapshot, run: str) -> Keeper:
    """Create the mirror of a run or task, in place of one that a killed job has left."""
    name = f"{zlib.crc32(os.fsencode(os.path.abspath(run))):08x}"
    try:  # On the project's file system, the job's files can be moved while they are open.
        top = _reserve(os.path.join(snapshot.cwd, mirror.HOME, name))
        _fill(snapshot, top)
    except OSError:  # Some sites mount the home directories read-only on their nodes.
        top = _reserve(os.path.join(os.path.realpath(run), "slurm", mirror.HOME, name))
        _fill(snapshot, top)
    keeper = Keeper(top)
    keeper.update(is_idle=True)
    os.makedirs(os.path.join(run, "slurm"), exist_ok=True)
    _write(os.path.join(run, POINTER), os.fsencode(top))
    return keeper


def _reserve(top: str) -> str:
    is_left = os.path.exists(os.path.join(top, mirror.HOME, mirror.SOURCE))
    if is_left and not Keeper(os.path.realpath(top)).close(0):
        raise FileExistsError(f"{top} holds files of an earlier start")
    _clear(top)
    os.makedirs(top, 0o700, exist_ok=True)
    ignore = os.path.join(os.path.dirname(top), ".gitignore")
    with suppress(FileExistsError), open(ignore, "x") as file:
        file.write("*\n")
    return os.path.realpath(top)


def _fill(snapshot: mirror.Snapshot, top: str) -> None:
    own = os.path.join(top, mirror.HOME)
    try:
        for folder in (own, *(top + folder for folder in sorted(snapshot.directories))):
            os.makedirs(folder, exist_ok=True)
        _write(os.path.join(own, mirror.MANIFEST), mirror.encode(snapshot.records))
        for path, facts in snapshot.files.items():
            shutil.copy(snapshot.copy_of(path), top + path)
            # Copying a run directory loses the times, by which caches recognize a file.
            modified = int(facts.split()[1])
            os.utime(top + path, ns=(int(time.time() * 1e9), modified))
        for path in snapshot.aliases:
            os.symlink(snapshot.text_of(path), top + path)
        for source, name in ((LIBRARY, LIBRARY), (READER, "sitecustomize.py")):
            shutil.copyfile(os.path.join(snapshot.folder, source), os.path.join(own, name))
        os.makedirs(os.path.join(own, mirror.PROGRAMS), exist_ok=True)
        for name in filter(shutil.which, WRAPPED):
            _write(os.path.join(own, mirror.PROGRAMS, name), WRAPPER.encode())
            os.chmod(os.path.join(own, mirror.PROGRAMS, name), 0o700)
        _write(os.path.join(own, mirror.SOURCE), os.fsencode(snapshot.folder))
    except OSError:
        _clear(top)
        raise


def _write(path: str, content: bytes) -> None:
    with open(path, "wb") as file:
        file.write(content)


def recover(run: str, folder: str, closes: bool = False) -> None:
    """Move to the project what a killed job has left in its mirror.

    Args:
        run: The directory of the run or task.
        folder: Its snapshot.
        closes: Whether to empty the mirror too, which only the run's next job may.
    """
    with suppress(OSError):
        keeper = Keeper(os.fsdecode(mirror.read(os.path.join(run, POINTER))))
        # A renamed run owns its former mirror, but a copy must leave that of its original alone.
        former, keeper.snapshot.folder = keeper.snapshot.folder, folder
        if not os.path.exists(former) or os.path.samefile(former, folder):
            keeper.deliver()
            if closes:
                keeper.close(0)


def prepare(run: str, folder: str) -> Keeper:
    """Build the mirror of a run or task from its snapshot, through a brief file system fault.

    Raises:
        OSError: The fault has lasted, or the snapshot is incomplete.
    """

    def attempt() -> Keeper:
        recover(run, folder, closes=True)
        snapshot = mirror.Snapshot(folder)
        lost = restore_copies(snapshot)
        if lost:
            raise _PurgedError(f"has lost {mirror.enumerate_paths(lost)}, as in a purge")
        return build(snapshot, run)

    return mirror.retry(attempt)


class _PurgedError(OSError):
    """Files of a snapshot are missing, and have changed in the project."""


def main(run: str) -> int:
    """Keep the mirror of a run or task, for the snapshot that holds this file."""
    for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # The ranks save after these.
    folder = os.path.dirname(os.path.abspath(__file__))
    started = time.time() - 1  # Some file systems round times down.
    remedy = "run `hpc-dl resume` with --code current to use the files as they are now"
    try:
        keeper = prepare(run, folder)
    except _PurgedError as error:
        return _answer(f"the code snapshot {error}; {remedy}")
    except OSError as error:
        if error.errno in mirror.TRANSIENT:
            remedy = "run `hpc-dl resume` once the file system works again"
        return _answer(f"the code snapshot cannot be used ({error}); {remedy}")
    snapshot = keeper.snapshot
    changes, visible = mirror.retry(snapshot.describe_changes), snapshot.describe_visible_changes()
    if changes:
        but = "" if snapshot.enters else ", but shell commands see the current files"
        mirror.say(f"{changes}; running the submitted code{but}")
    if visible:
        snapshot.warn(visible)
    _answer(keeper.mirror.top)
    interval = max(INTERVAL, len(snapshot.directories) / RATE)
    while not select.select([0], [], [], interval)[0]:
        keeper.update()
    if os.read(0, 100):  # The ranks are still saving.
        keeper.update()
    elif keeper.close(started):
        with suppress(OSError):
            os.remove(os.path.join(run, POINTER))
    later = mirror.Snapshot(folder).describe_visible_changes()
    if later not in ("", visible):
        snapshot.warn(later)
    return 0


def _answer(text: str) -> int:
    os.write(1, os.fsencode(text.replace("\n", " ") + "\n"))
    return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
