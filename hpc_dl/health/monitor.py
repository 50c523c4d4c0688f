"""The health monitor of one node: a process beside the ranks, so that no held GIL can stop it.

It samples its ranks once a second, and tells the job's coordinator how long ago any of them made
progress. Whatever may block runs on another thread.
"""

import json
import os
import queue
import selectors
import signal
import socket
import struct
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from hpc_dl.cluster.launcher_env import ROSTER, ROSTER_SECRET
from hpc_dl.core import processes
from hpc_dl.health.activity import Activity, MainThread, take_sample
from hpc_dl.health.observers import NODE_OBSERVERS, Observers
from hpc_dl.health.records import COORDINATOR, FOLDER
from hpc_dl.health.settings import ADDRESS, SECRET, TICK
from hpc_dl.runs.identity import run_directory

#: Seconds that a probe gets to describe its rank, before it is taken to be locked out by the GIL.
_DETAILS_TIMEOUT = 2.0
#: Training has started after an optimizer step, or else after this many other counted events.
_STARTED_EVENTS = 20
#: A rank is busy if its main thread has worked within this many ticks.
_BUSY_TICKS = 5
#: For this long after its script has ended, a busy rank counts as working.
_EXIT_TICKS = 60
#: The longest pause between attempts to reach the coordinator, in seconds.
_LONGEST_PAUSE = 30.0
#: A connection that takes no data for this long is dropped, so that the ranks are still sampled.
_SEND_TIMEOUT = struct.pack("ll", 10, 0)


class Rank:
    """A process of the job on this node."""

    def __init__(self, link: socket.socket) -> None:
        self.link, self.pid = link, processes.peer_of(link)
        self.member = self.rank = -1
        self.takes_part = False
        """False for a spare, a parameter server, and a rank that is not admitted yet."""
        self.parent = 0
        """The PID of the worker whose script has started it, as with ``mp.spawn``, or 0."""
        self.steps = self.count = 0
        self.counted_at = 0
        """The tick of its last step, batch, collective or call of ``progress()``."""
        self.worked_at = -_BUSY_TICKS
        """The last tick in which its main thread has worked."""
        self.waits = False
        """Whether its counters stand still while it has a collective under way."""
        self.finished = self.is_gone = False
        """Whether its script has ended without an error, and whether its process has."""
        self.finished_at = 0
        self.samples: dict[str, Any] = {}
        """The latest value of each of the probe's samplers."""
        self.thread = self.pid
        self.files: list[int] = []
        """Its stderr, and the file for its ``faulthandler``."""
        self.received = b""
        self.is_asked = False
        self.activity = Activity()
        self.details: dict[str, Any] | None = None


class NodeMonitor:
    """Watches the ranks of one job on this node, until the last of them has exited.

    Args:
        listener: The Unix socket to which the ranks connect.
        host: The node's name.
        size: The job's initial number of ranks, or 0 if it is unknown.
        environ: The environment of the rank that started the monitor.
        key: Identifies this start of the job.
    """

    def __init__(
        self, listener: socket.socket, host: str, size: int, environ: Mapping[str, str], key: str
    ) -> None:
        self.host = host
        self.ranks: list[Rank] = []
        self.exited: list[Rank] = []
        self._listener = listener
        self._size = size
        self._environ = environ
        self._key = key
        self._selector = selectors.DefaultSelector()
        self._selector.register(listener, selectors.EVENT_READ, self._accept)
        self._observers = Observers(NODE_OBSERVERS, self.say)
        self._reports: dict[str, Any] = {}
        self._ticks = self._progressed = 0
        self._counted_at = 0
        self._has_started = self._has_stepped = self._is_surveying = False
        self._uplink: socket.socket | None = None
        self._sending = threading.Lock()
        self._status_ticks = 1
        self._coordinator: Any = None
        self._ports: set[str] = set()
        self._lines = queue.Queue[tuple[int, str]]()
        self._printer: threading.Thread | None = None

    def run(self) -> None:
        """Serve the ranks. If this fails, they continue without a monitor."""
        try:
            due = time.monotonic() + TICK
            while self.ranks or not (self.exited or self._ticks > 10) or self._accept_last():
                for key, _ in self._selector.select(max(0.0, due - time.monotonic())):
                    key.data()
                if time.monotonic() >= due:
                    self._tick()
                    due = time.monotonic() + TICK
            self._send({"status": self._status(), "leaves": True})
        except Exception as error:
            self.say(f"the health monitor of {self.host} has failed: {error!r}")
        self._flush()
        if self._coordinator is not None:
            self._coordinator.close()

    def say(self, text: str) -> None:
        """Print a line on the stderr of a rank, which the launcher or Slurm shows."""
        files = [rank.files[0] for rank in sorted(self.ranks, key=lambda r: r.member) if rank.files]
        if files:
            with suppress(OSError):  # The rank has just exited.
                self._lines.put((os.dup(files[0]), text))
        if self._printer is None:
            self._printer = self._spawn(self._print)

    def _print(self) -> None:
        while True:
            file, text = self._lines.get()
            with suppress(OSError):
                os.write(file, f"hpc-dl: {text}\n".encode(errors="replace"))
            os.close(file)
            self._lines.task_done()

    def _flush(self) -> None:
        """Wait briefly for the pending lines. The reader of stderr may have stalled."""
        deadline = time.monotonic() + 0.5
        while self._lines.unfinished_tasks and time.monotonic() < deadline:
            time.sleep(0.01)

    def _spawn(self, target: Callable[[], object]) -> threading.Thread:
        def run() -> None:
            try:
                target()
            except Exception as error:
                self.say(f"the health monitor of {self.host} has failed: {error!r}")
                self._flush()
                os._exit(1)

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    # --- the ranks ---------------------------------------------------------------------

    def _accept(self) -> None:
        link, _ = self._listener.accept()
        try:
            rank = Rank(link)
        except PermissionError:
            link.close()
            return
        link.setblocking(False)
        self.ranks.append(rank)
        self._progressed = self._counted_at = rank.counted_at = self._ticks
        self._selector.register(link, selectors.EVENT_READ, partial(self._receive, rank))

    def _accept_last(self) -> bool:
        """Stop listening, and return whether a rank had just connected."""
        if self._listener.fileno() >= 0:
            self._selector.unregister(self._listener)
            self._listener.shutdown(socket.SHUT_RD)
            with self._listener, suppress(OSError):  # Nobody else is waiting.
                while True:
                    self._accept()
        return bool(self.ranks)

    def _receive(self, rank: Rank) -> None:
        try:
            data, files, _, _ = socket.recv_fds(rank.link, 1 << 16, 2)
        except ConnectionError:
            data = b""
            files = []
        rank.files += files
        if not data:
            self._remove(rank)
        *lines, rank.received = (rank.received + data).split(b"\n")
        for line in lines:
            self._update(rank, json.loads(line))

    def _update(self, rank: Rank, message: dict[str, Any]) -> None:
        if "rank" in message:
            rank.member = message.get("member", rank.member)
            rank.takes_part = message["rank"] is not None
            rank.rank = message["rank"] if rank.takes_part else rank.member
        if "parent" in message:
            self._replace_parent(rank, message["parent"])
        if rank.takes_part:
            self._size = message.get("size", self._size)
        for name in ("thread", "steps", "samples", "finished", "details"):
            if name in message:
                setattr(rank, name, message[name])
        if "finished" in message:
            rank.finished_at = self._ticks
            self._record_count(rank)
        if "count" in message:
            rank.is_asked, before, rank.count = False, rank.count, message["count"]
            self._has_started |= rank.steps > 0 or rank.count >= _STARTED_EVENTS
            self._has_stepped |= self._counts(rank) and message["has_stepped"]
            if rank.count != before:
                rank.activity = Activity()
                self._record_count(rank)
            elif "main" in message:
                rank.waits = message["waits"]
                self._check_activity(rank, MainThread(**message["main"]))

    def _replace_parent(self, rank: Rank, parent: int) -> None:
        """Let the ranks that a worker has started take its place, for as long as they run."""
        if not any(other.parent == parent for other in self.ranks):  # A new training begins.
            self.exited = [other for other in self.exited if other.parent != parent]
        rank.parent = parent
        self._count_parent(parent, False)

    def _count_parent(self, parent: int, takes_part: bool) -> None:
        for rank in self.ranks:
            if rank.pid == parent:
                rank.takes_part = takes_part

    def _check_activity(self, rank: Rank, main: MainThread | None) -> None:
        if rank.takes_part and rank.activity.is_working(take_sample(rank.pid, main)):
            self._record_progress(rank)
            if rank.activity.main_has_worked:
                rank.worked_at = self._ticks

    def _record_count(self, rank: Rank) -> None:
        rank.counted_at = rank.worked_at = self._ticks
        rank.waits = False
        if self._counts(rank):
            self._progressed = self._counted_at = self._ticks

    def _counts(self, rank: Rank) -> bool:
        """Return whether its steps are the job's. A worker may train while its child serves."""
        return rank.takes_part or any(other.parent == rank.pid for other in self.ranks)

    def _record_progress(self, rank: Rank) -> None:
        if rank.takes_part:
            self._progressed = self._ticks

    def _remove(self, rank: Rank) -> None:
        self._selector.unregister(rank.link)
        rank.link.close()
        self.exited.append(rank)
        self.ranks.remove(rank)
        if rank.parent and not any(other.parent == rank.parent for other in self.ranks):
            self._count_parent(rank.parent, True)
        self._observe()
        for file in rank.files:  # The launcher waits until nobody holds a rank's stderr.
            os.close(file)
        self._send({"status": self._status()})

    def _tick(self) -> None:
        # Time is counted in ticks, so that a suspended job has not hung when it is resumed.
        self._ticks += 1
        if self._ticks == 1:
            self._spawn(self._serve_coordinator)
        for rank in self.ranks:
            if rank.finished and self._ticks < rank.finished_at + _EXIT_TICKS:
                # Its probe is parked. Tearing down the interpreter can take a while.
                if processes.state(rank.pid) in "RD":
                    self._record_progress(rank)
            elif rank.is_asked:
                self._check_activity(rank, None)
            else:
                rank.is_asked = True
                self._ask(rank, b"s")
        if self._ticks % 2 == 0:
            self._observe()
        if self._ticks % self._status_ticks == 0:
            self._send({"status": self._status()})

    def _ask(self, rank: Rank, request: bytes) -> None:
        with suppress(OSError):  # It has exited.
            rank.link.send(request)

    def _observe(self) -> None:
        everyone = [*self.exited, *self.ranks]
        reports: dict[str, Any] = {}
        for rank in everyone:
            for name, value in rank.samples.items():
                if name not in self._observers.names and value is not None:
                    reports.setdefault(name, {})[str(rank.rank)] = value
        for name in self._observers.names:
            if (value := self._observers.call(name, self)) is not None:
                reports[name] = value
        self._reports = reports

    def _counted_ranks(self) -> list[Rank]:
        """Return the ranks that the others may be waiting for."""
        # A process that runs on without its probe may be working, so it must count as unknown.
        exited = [] if ROSTER in self._environ else list(self.exited)
        for rank in exited:
            rank.is_gone = rank.is_gone or processes.state(rank.pid) in "XZ"
        gone = [rank for rank in exited if rank.is_gone]
        return [rank for rank in (*self.ranks, *gone) if rank.takes_part]

    def _is_busy(self, rank: Rank) -> bool:
        return not rank.finished and self._ticks - rank.worked_at < _BUSY_TICKS

    def _status(self) -> dict[str, Any]:
        ranks = [rank for rank in list(self.ranks) if rank.takes_part and not rank.finished]
        waits = [self._ticks - r.counted_at for r in ranks if r.waits and not self._is_busy(r)]
        return {
            "progressed": self._progressed,
            "idle": (self._ticks - self._progressed) * TICK,
            "has_started": self._has_started,
            "has_stepped": self._has_stepped,
            "since_step": (self._ticks - self._counted_at) * TICK,
            "waited": max(waits, default=0) * TICK,
            "is_stopped": all(processes.is_stopped(rank.pid) for rank in ranks) if ranks else None,
            "size": self._size,
            "ranks": [(rank.rank, rank.member) for rank in self._counted_ranks()],
            "reports": self._reports,
        }

    # --- the coordinator ---------------------------------------------------------------

    def _send(self, message: dict[str, Any]) -> None:
        """Send a message, unless the connection is down or backed up."""
        if (link := self._uplink) is None:
            return
        from hpc_dl.core.connection import send_json, shut_down

        if self._sending.acquire(timeout=-1 if "survey" in message else 0.1):
            try:
                send_json(link, message)
            except OSError:
                shut_down(link)
            finally:
                self._sending.release()

    def _find_coordinator(self) -> tuple[str, str] | None:
        """Return the coordinator's addresses and secret. Start it if that is up to this node."""
        environ = self._environ
        if ADDRESS in environ:
            return environ[ADDRESS], environ.get(SECRET) or environ[ROSTER_SECRET]
        if self._coordinator is None and any(r.member == 0 for r in (*self.ranks, *self.exited)):
            from hpc_dl.health.coordinator import Coordinator

            local = environ.get("LOCAL_WORLD_SIZE") == str(self._size) or self._size == 1
            # The handshake fails at an address that is translated, such as a cloud's public one.
            remote = dict.fromkeys((environ.get("MASTER_ADDR") or self.host, self.host))
            hosts = ("127.0.0.1",) if local else tuple(remote)
            self._coordinator = Coordinator(environ, self._size, hosts=hosts, key=self._key)
        if self._coordinator is not None:
            variables = self._coordinator.variables()
            return variables[ADDRESS], variables[SECRET]
        if (run := run_directory(environ)) is not None:
            with suppress(OSError, ValueError, KeyError):
                os.listdir(run / FOLDER)  # This refreshes the cache of an NFS client.
                found = json.loads((run / FOLDER / COORDINATOR).read_bytes())
                if found["key"] == self._key:  # Otherwise an earlier start has left it.
                    return found["address"], found["secret"]
        return None

    def _serve_coordinator(self) -> None:
        # These imports are not needed by a job that ends within a second.
        from hpc_dl.core.connection import connect_to_first, recv_json, send_json
        from hpc_dl.health import links, survey  # noqa: F401 (The file system may hang later.)

        self._ports = links.active_ports()
        pause = TICK / 2
        while True:
            with suppress(OSError):
                if (found := self._find_coordinator()) is not None:
                    with connect_to_first(*found) as link:
                        send_json(link, {"host": self.host, "addresses": links.own_addresses()})
                        send_json(link, {"status": self._status()})
                        link.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _SEND_TIMEOUT)
                        self._uplink, pause = link, TICK / 2
                        while True:
                            self._obey(recv_json(link))
            self._uplink = None
            time.sleep(pause)
            pause = min(_LONGEST_PAUSE, 2 * pause)

    def _obey(self, message: dict[str, Any]) -> None:
        if "interval" in message:
            self._status_ticks = max(1, round(message["interval"] / TICK))
        if "say" in message:
            self.say(message["say"])
        if "survey" in message:
            self._send({"survey": message["survey"], **self._survey()})
        if "kill" in message:
            self._flush()
            self._kill(
                [r for r in self.ranks if message["kill"] is None or r.member in message["kill"]]
            )

    def _survey(self) -> dict[str, Any]:
        from hpc_dl.health import links
        from hpc_dl.health.diagnosis import RankActivity
        from hpc_dl.health.survey import Subject, survey

        counted = self._counted_ranks()
        ranks = [rank for rank in counted if rank in self.ranks]
        busy = [rank.rank for rank in ranks if self._is_busy(rank)]
        for rank in ranks:
            rank.details = None
            self._ask(rank, b"d")
        awaited = [r for r in ranks if not r.finished and processes.state(r.pid) not in "Tt"]
        deadline = time.monotonic() + _DETAILS_TIMEOUT
        while any(rank.details is None for rank in awaited) and time.monotonic() < deadline:
            time.sleep(0.02)
        subjects = []
        for r in ranks:
            with suppress(OSError):  # It has exited meanwhile.
                dump = os.dup(r.files[1])
                subjects.append(
                    Subject(r.rank, r.member, r.pid, r.thread, dump, r.finished, r.details)
                )
        reports, stacks, fallback = survey(subjects)
        for subject in subjects:
            os.close(subject.dump)
        for r in counted:
            if r not in ranks:
                reports.append(
                    RankActivity(r.rank, r.member, "finished" if r.finished else "exited")
                )
        return {
            "ranks": reports,
            "stacks": stacks,
            "busy": busy,
            "fallback": fallback,
            "unreachable": links.unreachable_peers(rank.pid for rank in ranks),
            "ports_down": sorted(self._ports - links.active_ports()),
            "status": self._status(),
        }

    def _kill(self, ranks: list[Rank]) -> None:
        pids = [rank.pid for rank in ranks]
        # Stop them all first, or the survivors would report the others' exits as errors.
        processes.send_signal(pids, signal.SIGSTOP)
        children = [child for pid in pids for child in processes.descendants(pid)]
        processes.send_signal([*children, *pids], signal.SIGKILL)
