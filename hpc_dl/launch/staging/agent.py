"""The staging agent, which makes and removes the copies on one node for the coordinator.

It runs from one zip file, without the job's environment: ``python -IS agent.pyz HOST PORT JOB``.
"""

import ipaddress
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from hpc_dl.launch.staging.broadcast import PEER_TIMEOUT, BroadcastPeer, FileBroadcast, matches
from hpc_dl.launch.staging.connection import SECRET, Connection, Listener, connect, extended_timeout
from hpc_dl.launch.staging.disk import Disk, remove
from hpc_dl.launch.staging.listing import File, StagingListing, describe, disk_bytes
from hpc_dl.launch.staging.relocation import relocate

DATA = "data"
ENVIRONMENT = "environment"
#: The directory for a single file from the coordinator: the archive or the data listing.
_INBOX = "inbox"
#: A file in a packed dataset's copy that names the original, which has any missing shards.
STAGED_FROM = "staged-from"
#: Seconds between progress reports, which also serve as heartbeats.
HEARTBEAT = 5.0


class StagingAgent:
    """Executes the coordinator's commands: its public methods, which may raise ``OSError``."""

    def __init__(self, disk: Disk, address: str, secret: str) -> None:
        self.disk, self.listener = disk, Listener(address, secret, self._serve)
        self._secret = secret
        self._broadcast: FileBroadcast | None = None
        self._listing, self._present = StagingListing([], []), set[int]()
        self._child: subprocess.Popen[bytes] | None = None
        #: Held so that no directory or process is created once shutdown has begun.
        self._starting = threading.Lock()

    @property
    def copied_bytes(self) -> int:
        """The bytes received so far in the current broadcast."""
        return self._broadcast.copied_bytes if self._broadcast else 0

    def claim(self, ended: Sequence[str]) -> None:
        """Create the job's directory, and remove those left by jobs that have ended."""
        with self._starting:
            self.disk.claim(ended)

    def has_environment(self, key: str, nbytes: int, files: int) -> bool:
        """Return whether an earlier start left this environment, and check that it fits."""
        remove(self.disk.folder / _INBOX)
        self.disk.check_executable()
        present = self.disk.holds(ENVIRONMENT, key)
        self.disk.reserve(ENVIRONMENT, nbytes, 0 if present else files, nbytes * present)
        return present

    def expect_file(self, source: str, file: Any, peers: Any, node: int, room: int) -> None:
        """Prepare the broadcast of one file, which with its unpacked form needs ``room`` bytes."""
        inbox = self.disk.renew(_INBOX)
        if room:
            self.disk.reserve(ENVIRONMENT, room, 1)
        self._prepare(StagingListing([], [File(*file)]), Path(source), inbox, (), peers, node)

    def copy(self, stop: int | None = None) -> dict[str, int]:
        """Take part in the most recently prepared broadcast."""
        assert self._broadcast is not None
        self._broadcast.copy(stop)
        return {"read": self._broadcast.read_bytes, "copied": self._broadcast.copied_bytes}

    def unpack(self, archive: str, prefixes: Sequence[str], key: str) -> None:
        """Unpack and relocate the environment, and check that its Python starts."""
        part, target = self.disk.renew(f"{ENVIRONMENT}.part"), self.disk.folder / ENVIRONMENT
        path = self.disk.folder / _INBOX / archive
        with path.open("rb") as content:
            compressor = "--use-compress-program=" + ("zstd" if path.suffix == ".zst" else "gzip")
            self._run(["tar", "--extract", "--no-same-owner", compressor], part, content)
        remove(path.parent)
        relocate(part, prefixes, target)
        part.rename(target)
        self._run([str(target / "bin" / "python3"), "-S", "-c", ""], target, subprocess.DEVNULL)
        self.disk.record(ENVIRONMENT, key)

    def choose_data(self, listing: str, key: str, share: Any) -> dict[str, Any]:
        """Choose the files to hold: all if they fit, and otherwise the ranges in ``share``.

        Returns:
            The chosen ranges, whether they are present already, and the reason if not all fit.
        """
        self._listing = StagingListing.decode((self.disk.folder / _INBOX / listing).read_bytes())
        remove(self.disk.folder / _INBOX)
        remove(self.disk.folder / f"{DATA}.part")
        files, data = self._listing.files, self.disk.folder / DATA
        self._present = set()
        if any((data / folder).is_symlink() for folder in self._listing.folders):
            self.disk.drop(DATA)  # A script created this link, and its target is not ours.
        if self.disk.holds(DATA, key):
            self._present = {n for n, file in enumerate(files) if _is_copy(data / file.path, file)}
        else:
            self.disk.record(DATA, key)
        held, why = disk_bytes(files[n] for n in self._present), ""
        for ranges in ([[0, len(files)]], *([] if share is None else [share])):
            wanted = {number for start, stop in ranges for number in range(start, stop)}
            missing = len(wanted - self._present)
            try:
                self.disk.reserve(DATA, disk_bytes(files[n] for n in wanted), missing, held)
            except OSError as error:
                why = describe(error)
                continue
            for number in self._present - wanted:  # left from a start with a different node index
                remove(data / files[number].path)
            self._present &= wanted
            return {"files": ranges, "complete": not missing, "why": why}
        raise OSError(why)

    def expect_data(self, source: str, peers: Any, node: int, background: bool) -> None:
        """Prepare the data broadcast. With ``background``, the copy is usable while it runs."""
        original, data, listing = Path(source), self.disk.folder / DATA, self._listing
        for folder in ("", *listing.folders):
            (data / folder).mkdir(exist_ok=True)
        for number, file in enumerate(listing.files):
            if number not in self._present:
                (data / file.path).unlink(missing_ok=True)
                # A packed dataset's reader knows the original; other scripts follow a link to it.
                if background and not listing.shards:
                    (data / file.path).symlink_to(original.parent / file.path)
        if listing.shards:
            (data / original.name / STAGED_FROM).write_bytes(os.fsencode(original) + b"\n")
        self._prepare(listing, original.parent, data, self._present, peers, node)

    def drop(self, part: str) -> None:
        """Remove the data or the environment after its copy has failed."""
        for name in (_INBOX, "parts"):
            remove(self.disk.folder / name)
        self.disk.drop(part)

    def rest(self) -> None:
        """Stop serving other nodes, once all of them have their copies."""
        self.listener.close()
        self._broadcast, self._listing, self._present = None, StagingListing([], []), set()

    def end(self, coordinator: Connection, keep: bool) -> NoReturn:
        """Exit regardless of running threads, and remove the copies unless ``keep`` is set."""
        self._starting.acquire()
        if self._child is not None and self._child.poll() is None:
            with suppress(OSError):
                os.killpg(self._child.pid, signal.SIGKILL)
            self._child.wait()
        if keep:
            os._exit(0)
        coordinator.sending.acquire()
        os.dup2(coordinator.socket.fileno(), 1)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        # Only exec stops threads that are still writing. Scripts may leave read-only directories.
        removal = '{ rm -rf -- "$1" 2>/dev/null || { chmod -R u+rwX -- "$1"; rm -rf -- "$1"; }; }'
        script = (removal if self.disk.is_claimed else ":") + """ && echo '{"removed": true}'"""
        os.execv("/bin/sh", ["sh", "-c", script, "sh", str(self.disk.folder)])

    def _prepare(
        self,
        listing: StagingListing,
        source: Path,
        target: Path,
        present: Any,
        peers: Any,
        node: int,
    ) -> None:
        self._broadcast = FileBroadcast(
            str(source / listing.files[0].path),
            listing,
            source=source,
            target=target,
            parts=self.disk.renew("parts"),
            present=present,
            peers=[BroadcastPeer(*peer) for peer in peers],
            node=node,
            secret=self._secret,
        )

    def _serve(self, peer: Connection) -> None:
        peer.socket.settimeout(extended_timeout(PEER_TIMEOUT))
        name, number = peer.receive()
        broadcast = self._broadcast
        if broadcast is not None and name == broadcast.name:
            data = broadcast.piece(number)
            peer.send(len(data))
            peer.socket.sendall(data)

    def _run(self, command: Sequence[str], folder: Path, source: Any) -> None:
        with self._starting:
            self._child = child = subprocess.Popen(
                command, cwd=folder, stdin=source, stderr=subprocess.PIPE, process_group=0
            )
        said = child.communicate()[1].decode(errors="replace").splitlines()
        if child.returncode:
            raise OSError(said[0] if said else f"{command[0]} has ended with {child.returncode}")


def _is_copy(path: Path, file: File) -> bool:
    try:
        return matches(file, path.lstat())
    except OSError:
        return False


def _answer(agent: StagingAgent, coordinator: Connection, command: str, arguments: Any) -> None:
    try:
        answer = {"result": getattr(agent, command)(**arguments)}
    except Exception as error:  # The coordinator is waiting, and the node can run without a copy.
        answer = {"error": describe(error)}
    with suppress(OSError):
        coordinator.send(answer)


def _report_progress(agent: StagingAgent, coordinator: Connection) -> None:
    with suppress(OSError):
        while agent.listener.is_open:
            coordinator.send({"copied": agent.copied_bytes})
            time.sleep(HEARTBEAT)


def main() -> None:
    """Serve the coordinator until it sends "end" or disconnects."""
    host, port, job = sys.argv[1:]
    for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)  # the ranks need the copies until they have saved
    secret, name = os.environ.pop(SECRET), socket.gethostname()
    try:
        coordinator = connect(host, int(port), secret)
    except OSError as error:
        sys.exit(f"hpc-dl: staging: {name} cannot reach {host}: {describe(error)}")
    address = coordinator.socket.getsockname()[0]
    everywhere = ipaddress.ip_address(address).is_loopback or ":" in address
    agent = StagingAgent(Disk(job), "" if everywhere else address, secret)
    keep = True  # If the coordinator is lost, the ranks may still be running.
    with suppress(OSError):
        coordinator.send(
            {
                "name": os.environ.get("SLURMD_NODENAME", name),
                "hostname": name,
                "address": host if everywhere else address,
                "port": agent.listener.port,
                "folder": str(agent.disk.folder),
                "other_jobs": agent.disk.other_jobs(),
            }
        )
        threading.Thread(target=_report_progress, args=(agent, coordinator), daemon=True).start()
        command, arguments = coordinator.receive()
        while command != "end":
            work = (agent, coordinator, command, arguments)
            threading.Thread(target=_answer, args=work, daemon=True).start()
            command, arguments = coordinator.receive()
        keep = arguments["keep"]
    agent.end(coordinator, keep)
