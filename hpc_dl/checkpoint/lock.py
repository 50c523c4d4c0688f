"""Lock a folder of checkpoints, so that two jobs never write to it.

``lock.7/owner.json`` names the folder's 7th owner. A job that finds this owner gone creates
``lock.8`` by renaming a complete folder, in which only one job can succeed. Numbers never go down:
an owner that was suspended finds a higher one, and stops.
"""

import atexit
import json
import logging
import os
import pwd
import re
import secrets
import socket
import threading
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple, Self

from hpc_dl.checkpoint.format.files import (
    disk_error,
    make_folder,
    remove_file,
    remove_folder,
    rename_folder,
    touch,
    write_durably,
)
from hpc_dl.errors import CheckpointError

log = logging.getLogger("hpc_dl.checkpoint")
#: Seconds between an owner's heartbeats, and after which one on another host counts as dead.
HEARTBEAT, LEASE = 5.0, 30.0
#: Seconds by which the clocks of hosts may differ.
SKEW = 120.0
#: Content of the file when its owner has released the folder.
RELEASED = b"{}"
_FILE = "owner.json"
#: A file that each save creates if it is missing, and each new owner removes first: where a killed
#: save has filled the disk, this leaves room for the lock, and the new owner can free the rest.
RESERVE, RESERVE_BYTES = "room", 1 << 16
_FOLDER = re.compile(r"lock\.(\d+)")


class Lock:
    """The right to change a folder of checkpoints; a thread sends heartbeats until it is released.

    Args:
        root: the folder; it is created if necessary.
        job: the scheduler's name of this job, if there is one.
        restart: how often the scheduler has started this job before.
        heartbeat: seconds between heartbeats.
        lease: seconds without one after which an owner on another host counts as dead.
        lost: the token of an owner that is known to be dead.

    Raises:
        CheckpointError: another job uses the folder, or it cannot be written.
    """

    def __init__(
        self,
        root: Path,
        job: str = "",
        restart: int = 0,
        heartbeat: float = HEARTBEAT,
        lease: float = LEASE,
        lost: str = "",
    ):
        self.owner = Owner.this(job, restart)
        self._root, self._heartbeat = root, heartbeat
        self._path = _acquire(root, self.owner, lease, lost) / _FILE
        self._released = threading.Event()
        self._thread = threading.Thread(
            target=self._send_heartbeats, name="checkpoint-lock", daemon=True
        )
        self._thread.start()
        atexit.register(self.release)

    def check(self) -> None:
        """Check that the folder still belongs to this job, before it is changed.

        Raises:
            CheckpointError: another job has taken it, as this one sent no heartbeat.
        """
        with suppress(OSError):
            touch(self._path)
        latest = _latest(self._root)
        if not latest.is_of(self.owner):
            raise CheckpointError(
                f"{self._root} is no longer this job's: {latest.owner or 'someone'} has taken it, "
                "as this job sent no heartbeat; end one of the two, or give each its own folder"
            )

    def release(self) -> None:
        """Release the folder; does nothing the second time, and in a forked process."""
        if self._released.is_set() or os.getpid() != self.owner.pid:
            return
        self._released.set()
        atexit.unregister(self.release)
        self._thread.join()
        try:
            if _latest(self._root).is_of(self.owner):
                write_durably(self._path, [RELEASED])
        except CheckpointError as error:  # the end of this process releases it too
            log.warning("%s", error)

    def _send_heartbeats(self) -> None:
        while not self._released.wait(self._heartbeat):
            with suppress(OSError):  # `check` reports it
                touch(self._path)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.release()


class Owner(NamedTuple):
    """A process that uses a folder.

    Attributes:
        host: the name of its host.
        machine: where equal process numbers mean the same process: the boot of a kernel, and the
            namespace of process numbers; "" where that is not known.
        pid: its number.
        started: when, in ticks since the boot; numbers are used again.
        user: the user who runs it.
        job: of the scheduler, if it is known.
        restart: how often that job was started before.
        since: when it took the folder, in UTC.
        token: differs for every owner.
    """

    host: str
    machine: str
    pid: int
    started: str
    user: str
    job: str
    restart: int
    since: str
    token: str

    @classmethod
    def this(cls, job: str = "", restart: int = 0) -> "Owner":
        """Describe this process."""
        uid = os.getuid()
        user = str(uid)
        with suppress(KeyError):
            user = pwd.getpwuid(uid).pw_name
        now = datetime.now(UTC).isoformat(timespec="seconds")
        pid, machine = os.getpid(), _machine_id()
        started = _start_time(pid) or ""
        token = secrets.token_hex(8)
        return cls(socket.gethostname(), machine, pid, started, user, job, restart, now, token)

    @classmethod
    def decode(cls, text: bytes) -> "Owner | None":
        """Return the owner that a file names; None: nobody, or the file is incomplete."""
        try:
            return cls(**json.loads(text.decode()))
        except (ValueError, TypeError):
            return None

    def encode(self) -> bytes:
        """Return the text of the file."""
        return json.dumps(self._asdict(), indent=1).encode()

    def is_alive(self, new: "Owner") -> bool | None:
        """Return whether it still runs; None: the process ``new`` cannot know."""
        if self.job and self.job == new.job and self.restart < new.restart:
            return False  # a scheduler starts a job again when all its processes have ended
        if self.machine and self.machine == new.machine:
            return _start_time(self.pid) == self.started
        return None

    def __str__(self) -> str:
        job = f", job {self.job}" if self.job else ""
        return f"process {self.pid} on {self.host} (user {self.user}{job}, since {self.since})"


class LockState(NamedTuple):
    """The latest lock of a folder."""

    number: int
    owner: Owner | None = None
    """None: nobody."""
    heartbeat: float = 0.0
    """When the owner sent its last heartbeat, in seconds since 1970."""

    def is_of(self, owner: Owner) -> bool:
        """Return whether ``owner`` holds it."""
        return self.owner is not None and self.owner.token == owner.token


def _acquire(root: Path, owner: Owner, lease: float, lost: str) -> Path:
    """Create the lock of a new owner; return its folder."""
    make_folder(root)
    while True:
        number = _latest_abandoned(root, owner, lease, lost)
        remove_file(root / RESERVE)
        path, candidate = root / f"lock.{number + 1}", root / f"lock-{owner.token}"
        try:
            make_folder(candidate)
            write_durably(candidate / _FILE, [owner.encode()])
            rename_folder(candidate, path)
        finally:
            remove_folder(candidate)
        # Read it back: NFS may report failure for a rename that has succeeded.
        if _latest(root).is_of(owner):
            break
    for old in root.glob("lock[.-]*"):
        if old != path:
            remove_folder(old)
    return path


def _latest_abandoned(root: Path, new: Owner, lease: float, lost: str) -> int:
    """Return the number of the latest lock if its owner is gone, else raise."""
    latest = _latest(root)
    while (owner := latest.owner) is not None and owner.token != lost:
        alive = owner.is_alive(new)
        if alive is None:
            before, latest = latest, _wait_for_heartbeat(root, latest, lease)
            if latest.owner != owner:
                continue
            alive = latest != before
        if alive:
            raise CheckpointError(f"{root} is used by {owner}; wait for its end, or name another")
        break
    return latest.number


def _wait_for_heartbeat(root: Path, latest: LockState, lease: float) -> LockState:
    """Return the lock when it has changed, or after ``lease`` seconds."""
    if time.time() - latest.heartbeat > lease + SKEW:
        return latest
    log.warning("%s was used by %s: waiting %.0f s for a heartbeat", root, latest.owner, lease)
    end = time.monotonic() + lease
    while (found := _latest(root)) == latest and time.monotonic() < end:
        time.sleep(lease / 100)
    return found


def _latest(root: Path) -> LockState:
    """Return the lock with the highest number; 0 if there is none."""
    try:
        while True:
            number = _highest_number(root)
            try:
                with open(root / f"lock.{number}" / _FILE, "rb") as file:
                    owner = Owner.decode(file.read())
                    return LockState(number, owner, os.fstat(file.fileno()).st_mtime)
            except FileNotFoundError:  # lost in a power cut, or removed by a new owner
                if _highest_number(root) == number:
                    return LockState(number)
    except OSError as error:
        raise disk_error("read", root, error) from error


def _highest_number(root: Path) -> int:
    matches = (_FOLDER.fullmatch(name) for name in os.listdir(root))
    return max((int(match[1]) for match in matches if match), default=0)


def _machine_id() -> str:
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""


def _start_time(pid: int) -> str | None:
    """Return when a process of this machine was started; None: it is gone."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    # The second field is the program's name in brackets, and may hold spaces.
    state, *fields = text.rpartition(")")[2].split()
    return None if state in "ZX" else fields[18]
