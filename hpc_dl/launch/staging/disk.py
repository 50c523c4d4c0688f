"""A job's staging directory on a node-local disk: ownership, free space and reuse of copies."""

import os
import re
import shutil
import socket
import stat
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from hpc_dl.core import resources
from hpc_dl.core.resources import boot_id
from hpc_dl.core.text import size_text

#: The node-local directory that the site profile names.
SCRATCH = "HPC_DL_SCRATCH"
#: Variables that name a node-local directory. The first one that is set is used.
_VARIABLES = (SCRATCH, "SLURM_TMPDIR", "TMPDIR")
_SHARED = {"beegfs", "ceph", "cifs", "dvs", "fuse.sshfs", "gpfs", "lustre", "nfs", "nfs4", "panfs"}
#: Space left free for the training run: this many bytes, or this fraction of a small disk.
_RESERVE_BYTES = 2e9
_RESERVE_PART = 0.1
_HINT = "choose a node-local disk with --set scratch=DIRECTORY"


class Disk:
    """The staging directory ``hpc-dl-USER-JOB``, which `claim` creates.

    Args:
        job: The job ID, which a requeue preserves.
        environ: This node's environment variables.
    """

    def __init__(self, job: str, environ: Mapping[str, str] = os.environ) -> None:
        base = next((environ[name] for name in _VARIABLES if environ.get(name)), "/tmp")
        self._base, self._prefix = Path(os.path.abspath(base)), f"hpc-dl-{os.getuid()}-"
        self.folder = self._base / (self._prefix + job)
        #: The final size in bytes of the data and of the environment.
        self._taken: dict[str, int] = {}

    @property
    def is_claimed(self) -> bool:
        """Whether this node created the directory, in this start or an earlier one."""
        return _is_own(self.folder) and _is_of_node(self.folder)

    def other_jobs(self) -> list[str]:
        """Return the IDs of this user's other jobs that have a directory on this disk."""
        found = []
        with suppress(OSError):
            for path in self._base.glob(self._prefix + "*"):
                job = path.name.removeprefix(self._prefix)
                if job.isdigit() and path != self.folder and _is_own(path) and _is_of_node(path):
                    found.append(job)
        return found

    def claim(self, ended: Iterable[str]) -> None:
        """Create the directory, and remove those of jobs that have ended.

        Raises:
            OSError: The disk is missing, or is shared with other nodes.
        """
        if not self._base.is_dir():
            raise OSError(f"there is no directory {self._base}; {_HINT}")
        if (kind := file_system(self._base)) in _SHARED:
            raise OSError(f"{self._base} is a network file system ({kind}); {_HINT}")
        for job in set(ended).intersection(self.other_jobs()):
            remove(self._base / (self._prefix + job))
        with suppress(FileExistsError):
            self.folder.mkdir(0o700)
        if not _is_own(self.folder):  # In /tmp, any user may have created it.
            raise OSError(
                f"{self.folder} is not a directory that only this user can write to; {_HINT}"
            )
        with suppress(FileExistsError):
            os.symlink(socket.gethostname(), self.folder / "node")
        if not _is_of_node(self.folder):
            raise OSError(f"other nodes have the same {self._base}; {_HINT}")

    def check_executable(self) -> None:
        """Raise ``OSError`` if programs and compiled modules cannot be run from this disk."""
        if os.statvfs(self.folder).f_flag & os.ST_NOEXEC:
            raise OSError(f"{self._base} is mounted with noexec; {_HINT}")

    def holds(self, part: str, key: str) -> bool:
        """Return whether a copy has this source fingerprint, and remove it if not."""
        with suppress(OSError):
            if os.readlink(self.folder / f"{part}.key") == _since_boot(key):
                return True
        self.drop(part)
        return False

    def record(self, part: str, key: str) -> None:
        """Record the source fingerprint of a copy."""
        os.symlink(_since_boot(key), self.folder / f"{part}.key")

    def drop(self, part: str) -> None:
        """Remove a copy and its temporary files."""
        self._taken.pop(part, None)
        for name in (f"{part}.key", part, f"{part}.part"):
            remove(self.folder / name)

    def renew(self, name: str) -> Path:
        """Create or empty a subdirectory, and return its path."""
        remove(self.folder / name)
        (self.folder / name).mkdir()
        return self.folder / name

    def reserve(self, part: str, nbytes: int, files: int, held: int = 0) -> None:
        """Check that a copy fits on the disk, and reserve its space.

        Args:
            part: The name of the copy.
            nbytes: Its total size.
            files: The number of files still to be created.
            held: Its bytes that are on the disk already, or will be removed.

        Raises:
            OSError: It does not fit.
        """
        state = os.statvfs(self.folder)
        reserve = min(_RESERVE_BYTES, _RESERVE_PART * state.f_blocks * state.f_frsize)
        room, where = state.f_bavail * state.f_frsize - reserve + held, str(self._base)
        if file_system(self._base) == "tmpfs" and (memory := resources.memory()) is not None:
            others = sum(size for name, size in self._taken.items() if name != part)
            if memory / 2 - others < room:
                room, where = memory / 2 - others, f"{where}, in half of the job's memory,"
        if nbytes > max(room, held if not files else 0):
            free = size_text(max(room, 0))
            raise OSError(f"{where} has space for {free}, and {size_text(nbytes)} are needed")
        if state.f_files and files > state.f_favail:
            raise OSError(f"{where} has space for {state.f_favail} files, and {files} are needed")
        self._taken[part] = nbytes


def remove(path: Path) -> None:
    """Remove a directory, file or link if it exists."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)


def file_system(path: Path, mounts: Path = Path("/proc/mounts")) -> str:
    """Return the type of the file system that holds a path."""
    real, found, longest = path.resolve(), "", 0
    for line in mounts.read_text(errors="surrogateescape").splitlines():
        _, place, kind, *_ = line.split(" ")
        place = re.sub(r"\\(\d{3})", lambda code: chr(int(code[1], 8)), place)
        if real.is_relative_to(place) and len(place) >= longest:
            found, longest = kind, len(place)
    return found


def _since_boot(key: str) -> str:
    """Tie a key to this boot. Copies are not synced to disk, so a reboot invalidates them."""
    return key + "." + boot_id()


def _is_own(folder: Path) -> bool:
    try:
        state = folder.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(state.st_mode) and state.st_uid == os.getuid() and not state.st_mode & 0o22


def _is_of_node(folder: Path) -> bool:
    """Return whether no other node has claimed a directory."""
    try:
        return os.readlink(folder / "node") == socket.gethostname()
    except FileNotFoundError:
        return True
