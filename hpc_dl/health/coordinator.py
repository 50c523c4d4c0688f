"""The coordinator of a job's node monitors: it detects a stall, explains it, and ends a hung job.

Each node reports how long its ranks have been idle, and how long they have gone without a step.
Activity postpones the hang timeout, but neither the diagnosis nor the step timeout. Stacks are
collected only for a diagnosis or on request. Whatever is unknown counts in the job's favor: a job
with an unmonitored rank is never ended, because that rank may be working.
"""

import math
import queue
import secrets
import selectors
import socket
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from hpc_dl.cluster.launcher_env import RUN_DIR, scheduled_job
from hpc_dl.core.connection import AuthenticatedListener, Channel, encode_json
from hpc_dl.core.resources import raise_open_file_limit
from hpc_dl.core.text import plural
from hpc_dl.health.detector import STALL_SECONDS, WAIT_SECONDS, StallDetector, WaitDetector
from hpc_dl.health.diagnosis import NodeReport, RankActivity, StackGroup, diagnose, format_stacks
from hpc_dl.health.records import FOLDER, Hang
from hpc_dl.health.run_files import RunFiles
from hpc_dl.health.settings import (
    ABANDON_TICKS,
    ADDRESS,
    MAY_SERVE,
    SECRET,
    TICK,
    TIMEOUT_SAMPLE,
    hang_timeout,
    step_timeout,
)
from hpc_dl.runs.identity import CHOSEN_RUN, chosen_run, run_directory
from hpc_dl.runs.verdict_socket import send_verdict

#: The most status messages per second from all nodes together.
MAX_STATUS_RATE = 500
#: A node is silent after this many seconds beyond its status interval.
_SILENT_SECONDS = 4.0
#: A silent node is blamed only after this many seconds, by when its ranks, if they are healthy,
#: have killed a stuck monitor, which closes its connection.
_DEAD_SECONDS = (ABANDON_TICKS + 5) * TICK
#: Seconds that nodes get to take their stacks, and the file system to store a diagnosis.
_SURVEY_TIMEOUT = 30.0
_WRITE_TIMEOUT = 10.0
#: Seconds for the last line to reach the launcher before the ranks are killed.
_PRINT_SECONDS = 0.3


class _Node:
    """The coordinator's view of one node monitor."""

    def __init__(self, channel: Channel, now: float) -> None:
        self.channel = channel
        self.heard = now
        self.host = ""
        self.ranks: list[list[int]] = []
        """The rank and the member number of each of its ranks."""
        self.size = 0
        self.progressed = -1
        """The node's own count of ticks at its last progress."""
        self.last_step = now
        """The time of the last step, batch, collective or ``progress()`` on any of its ranks."""
        self.waits_since = math.inf
        """Since when one of its ranks has been waiting in a collective."""
        self.is_stopped: bool | None = None
        """Whether all of its running ranks are stopped by a signal; None if it has none."""
        self.has_stepped = False
        self.has_left = False
        self.answer: dict[str, Any] | None = None


class Coordinator:
    """Serves the node monitors of one job on background threads; a context manager.

    Args:
        environ: The ranks' environment, which names the timeouts and the run directory.
        size: The initial number of ranks.
        hosts: The addresses at which the nodes reach this process.
        secret: The roster's secret, if the ranks already have that.
        evict: Removes the ranks at fault from a job that can continue without them.
        is_paused: Returns whether the job is waiting on purpose, as for more nodes.
        key: Identifies the job, if the nodes are to find the coordinator in the run directory.
        clock: The source of monotonic time.

    Raises:
        OptionError: ``HPC_DL_HANG_TIMEOUT`` or ``HPC_DL_STEP_TIMEOUT`` has an invalid value.
    """

    def __init__(
        self,
        environ: Mapping[str, str],
        size: int,
        *,
        hosts: Sequence[str] = ("127.0.0.1",),
        secret: str | None = None,
        evict: Callable[[Hang], object] | None = None,
        is_paused: Callable[[], bool] | None = None,
        key: str = "",
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.ended: Hang | None = None
        """The hang for which the job was ended. It is set before any rank is killed."""
        self.reports: dict[str, dict[str, Any]] = {}
        """The latest values of the node observers, by host and name."""
        self._size = size
        self._evict = evict
        self._is_paused = is_paused
        self._detector = StallDetector(hang_timeout(environ))
        self._waits = WaitDetector(step_timeout(environ))
        self._environ = environ
        job = environ.get("SLURM_JOB_ID")
        self._job = f"{job}.{scheduled_job(environ)[1]}" if job else ""
        self._clock, self._clock_read, self._now = clock, clock(), 0.0
        self._selector = selectors.DefaultSelector()
        self._nodes: dict[Channel, _Node] = {}
        self._hosts: dict[str, _Node] = {}
        self._addresses: dict[str, set[str]] = {}
        self._accepted = queue.SimpleQueue[socket.socket]()
        self._warnings = queue.SimpleQueue[str]()
        self._interval = TICK
        self._surveys = 0
        self._hang: Hang | None = None
        #: The progress after which that hang began.
        self._stalled_at = 0.0
        #: An expired step timeout is not looked into again before this time.
        self._postponed = 0.0
        self._is_open = True
        # A byte on this pair wakes the serving thread.
        self._alarm, self._alarmed = socket.socketpair()
        self._alarm.setblocking(False)
        self._selector.register(self._alarmed, selectors.EVENT_READ)
        if size > 256:
            raise_open_file_limit()
        is_local = all(host == "127.0.0.1" for host in hosts)
        shared = secret or secrets.token_hex(16)
        self._listener = AuthenticatedListener(hosts[0] if is_local else "", shared, self._admit)
        address = ",".join(f"{host}:{self._listener.port}" for host in hosts)
        self._variables = {ADDRESS: address} | ({} if secret else {SECRET: shared})
        contact = {"host": socket.gethostname()}
        if key and not is_local:
            contact |= {"key": key, "address": address, "secret": shared}
        run = Path(named) if (named := chosen_run(environ)) else run_directory(environ)
        chosen = None if environ.get(RUN_DIR) else environ.get(CHOSEN_RUN)
        self._files = RunFiles(run, contact, self.reports.copy, self._warnings.put, chosen)
        self._thread = threading.Thread(target=self._serve, name="hpc_dl.health", daemon=True)
        self._thread.start()

    def __enter__(self) -> "Coordinator":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def variables(self) -> dict[str, str]:
        """Return the environment variables with which the nodes find this coordinator."""
        return dict(self._variables)

    def close(self) -> None:
        """Stop serving, and write the observers' last results."""
        self._is_open = False
        self._listener.close()
        self._wake()
        self._thread.join(2.0)
        self._files.close()

    def _wake(self) -> None:
        with suppress(OSError):
            self._alarm.send(b"!")

    def _admit(self, link: socket.socket) -> None:
        # The listener shuts its socket down when this returns, so take the descriptor away.
        self._accepted.put(socket.socket(fileno=link.detach()))
        self._wake()

    def _serve(self) -> None:
        try:
            checked = 0.0
            while self._is_open:
                self._exchange(TICK / 4)
                if self._now >= checked + TICK / 4:
                    checked = self._now
                    self._check()
            while self._exchange(0.0):  # The nodes' last reports.
                pass
            if self._hang is not None and self._detector.last_progress > self._stalled_at:
                self._withdraw(self._hang)
        except Exception as error:
            self._say(f"hang detection has failed ({error!r}); the job continues without it")
        finally:
            self._listener.close()
            for channel in self._nodes:
                channel.close()
            for resource in (self._selector, self._alarm, self._alarmed):
                resource.close()

    # --- messages ----------------------------------------------------------------------

    def _exchange(self, timeout: float) -> bool:
        """Handle the messages that arrive within ``timeout`` seconds; return whether any did."""
        events = self._selector.select(timeout)
        # This clock skips the time for which the job or its launcher was suspended.
        before, self._clock_read = self._clock_read, self._clock()
        self._now += min(self._clock_read - before, 2 * TICK)
        for key, _ in events:
            if key.data is None:
                self._alarmed.recv(1 << 16)
                continue
            node = self._nodes[key.data]
            try:
                for message in node.channel.exchange():
                    self._receive(node, message)
            except (OSError, ValueError) as error:
                self._nodes.pop(node.channel).channel.close()
                # A connection that is closed rather than timed out has lost only its monitor.
                is_closed = isinstance(error, ConnectionError | ValueError)
                if is_closed and not node.has_left and self._hosts.get(node.host) is node:
                    del self._hosts[node.host]
        while not self._accepted.empty():
            channel = Channel(self._accepted.get(), self._selector)
            self._nodes[channel] = _Node(channel, self._now)
            channel.send(encode_json({"interval": self._interval}))
        return bool(events)

    def _receive(self, node: _Node, message: dict[str, Any]) -> None:
        node.heard = self._now
        if "host" in message:
            if not self._hosts:
                self._detector.restart(self._now)
            node.host = message["host"]
            if earlier := self._hosts.get(node.host):  # It has reconnected.
                node.progressed = earlier.progressed
            self._hosts[node.host] = node
            for address in message["addresses"]:
                self._addresses.setdefault(address, set()).add(node.host)
        if status := message.get("status"):
            node.ranks, node.size = status["ranks"], status["size"]
            self.reports[node.host] = status["reports"]
            for seconds in status["reports"].get(TIMEOUT_SAMPLE, {}).values():
                self._detector.timeout = max(self._detector.timeout, seconds)
            node.last_step = self._now - status["since_step"]
            node.waits_since = self._now - status["waited"] if status["waited"] else math.inf
            node.has_stepped = status["has_stepped"]
            node.is_stopped = status["is_stopped"]
            if status["progressed"] != node.progressed:
                node.progressed = status["progressed"]
                self._detector.record_progress(self._now - status["idle"], status["has_started"])
        node.has_left = message.get("leaves", False)
        if message.get("survey") == self._surveys:
            node.answer = message

    def _is_silent(self, node: _Node) -> bool:
        return not node.has_left and self._now - node.heard > self._interval + _SILENT_SECONDS

    def _answering(self) -> list[_Node]:
        nodes = self._hosts.values()
        return [node for node in nodes if not node.channel.closed and not self._is_silent(node)]

    def _broadcast(self, nodes: Iterable[_Node], message: dict[str, Any]) -> None:
        encoded = encode_json(message)
        for node in nodes:
            node.channel.send(encoded)

    def _say(self, text: str) -> None:
        """Print a line through the node with the lowest rank."""
        nodes = sorted(self._answering(), key=lambda node: min(node.ranks, default=[math.inf]))
        self._broadcast(nodes[:1], {"say": text})

    def _say_warnings(self) -> None:
        while not self._warnings.empty():
            self._say(self._warnings.get())

    def _last_step(self) -> float:
        """Return when any rank last counted a step, batch or collective; inf before training."""
        nodes = self._hosts.values()
        if not any(node.has_stepped for node in nodes):
            return math.inf
        return max(node.last_step for node in nodes)

    def _wait_began(self) -> float:
        """Return since when some rank has been waiting in a collective, or training has paused."""
        waits = [node.waits_since for node in self._answering()]
        return min([self._now, self._last_step(), *waits])

    def _mark_busy(self, nodes: Sequence[NodeReport]) -> list[NodeReport]:
        """Mark the ranks of the last survey that are working, even with a collective under way."""
        marked = []
        for node in nodes:
            busy = (self._hosts[node.host].answer or {}).get("busy", ())
            ranks = [r._replace(activity="busy") if r.rank in busy else r for r in node.ranks]
            marked.append(node._replace(ranks=ranks))
        return marked

    def _survey(self) -> tuple[list[NodeReport], int]:
        """Return the reports of all nodes, and the number of ranks that none of them covers."""
        self._surveys += 1
        for node in self._hosts.values():
            node.answer = None
        self._broadcast(self._hosts.values(), {"survey": self._surveys})
        awaited, deadline = self._answering(), self._now + _SURVEY_TIMEOUT
        while awaited and self._now < deadline and self._is_open:
            last = awaited[-1]
            if last.answer is not None or last.channel.closed or self._is_silent(last):
                awaited.pop()
            else:
                self._exchange(TICK / 4)
        nodes = list(self._hosts.values())
        reports = [self._read_answer(node.host, node.answer) for node in nodes if node.answer]
        size = max((node.size for node in nodes if node.answer and node.ranks), default=self._size)
        missing = size - sum(len(report.ranks) for report in reports)
        # An elastic job has left its earlier silent nodes behind, so take the latest ones.
        absent = [n for n in nodes if not n.answer and (n.has_left or self._is_silent(n))]
        for node in sorted(absent, key=lambda node: -node.heard):
            if missing > 0 and node.ranks:
                ranks = [RankActivity(rank, member, "exited") for rank, member in node.ranks]
                reports.append(NodeReport(node.host, ranks, is_silent=not node.has_left))
                missing -= len(ranks)
        return reports, max(0, missing)

    def _read_answer(self, host: str, answer: dict[str, Any]) -> NodeReport:
        # An address that several nodes have, such as that of a container bridge, identifies none.
        owners = [self._addresses.get(address, set()) for address in answer["unreachable"]]
        return NodeReport(
            host,
            [RankActivity(*fields) for fields in answer["ranks"]],
            [StackGroup(*fields) for fields in answer["stacks"]],
            answer["fallback"],
            sorted({peer for found in owners if len(found) == 1 for peer in found} - {host}),
            answer["ports_down"],
        )

    # --- decisions ---------------------------------------------------------------------

    def _check(self) -> None:
        detector = self._detector
        interval = TICK * max(1, math.ceil(len(self._nodes) / (MAX_STATUS_RATE * TICK)))
        if interval > self._interval:
            self._interval = interval
            self._broadcast(self._nodes.values(), {"interval": interval})
        self._say_warnings()
        if not self._files.requests.empty():
            self._answer_requests()
        if self.ended is not None:
            return
        if self._is_paused is not None and self._is_paused():
            detector.restart(self._now)
            self._waits.restart(self._now)
        states = {node.is_stopped for node in self._hosts.values()}
        if True in states and False not in states:  # The job is suspended, but not its monitors.
            self._waits.restart(self._now)
        if self._hang is not None:  # It has been diagnosed already.
            self._waits.excuse(self._now)
        reported = self._now - (self._interval - TICK)  # The nodes' news may be this old.
        if self._hang is not None and detector.last_progress > self._stalled_at:
            self._withdraw(self._hang)
        elif not self._answering():
            return
        elif detector.is_survey_due(reported):
            self._investigate()
        elif reported > self._postponed and self._waits.has_expired(self._last_step(), reported):
            self._enforce_step_timeout()
        elif self._waits.observe(self._wait_began(), reported):
            self._report_wait()

    def _answer_requests(self) -> None:
        nodes, missing = self._survey()
        idle = self._now - self._detector.last_progress
        headline = f"the job is running; its last progress was {idle:.0f} s ago"
        if idle >= min(self._detector.threshold, STALL_SECONDS):
            headline = diagnose(nodes, idle).message
        elif (waited := self._now - self._wait_began()) >= WAIT_SECONDS:
            headline = diagnose(self._mark_busy(nodes), waited).message
        text = format_stacks(headline + _unmonitored(missing), nodes)
        while not self._files.requests.empty():
            self._files.answer(self._files.requests.get(), text)

    def _withdraw(self, hang: Hang) -> None:
        self._hang, seconds = None, self._detector.last_progress - self._stalled_at
        self._files.save(hang._replace(state="resumed", time=hang.began + seconds))
        self._say(f"the job has continued after {seconds:.0f} s; it was not hung")

    def _investigate(self) -> None:
        detector = self._detector
        since = self._detector.last_progress
        nodes, missing = self._survey()
        if detector.last_progress > since or not self._is_open:
            return
        activities = [rank.activity for node in nodes for rank in node.ranks]
        if len(activities) > 1 and set(activities) == {"stopped"}:
            # The job is suspended. Without cgroups, Slurm's signal does not reach the monitors.
            detector.restart(self._now)
            self._stalled_at = self._now
            return
        previous = self._hang
        hang = self._diagnose(nodes, missing, self._now - since)
        certain_at = self._certain_at(nodes)
        has_hung = detector.has_hung(self._now) and not missing
        if MAY_SERVE in self._environ and self._last_step() == math.inf:
            # It may be a server or an evaluator beside the training, which waits for work.
            has_hung &= "waiting" in activities
        detector.record_survey(self._now)
        if has_hung and self._now <= certain_at:
            detector.survey_again(certain_at)
            has_hung = False
        stacks = format_stacks(hang.message, nodes)
        self._hang, self._stalled_at = hang, since
        if has_hung:
            self._end(hang, stacks, sum(len(node.ranks) for node in nodes), "hang timeout")
            return
        self._files.save(hang, stacks)
        self._say(hang.message + (self._advice(hang) if previous is None else ""))

    def _certain_at(self, nodes: Sequence[NodeReport]) -> float:
        """Return the time after which the silent nodes of a survey can be blamed."""
        heard = [self._hosts[node.host].heard for node in nodes if node.is_silent]
        return max(heard, default=-math.inf) + _DEAD_SECONDS

    def _diagnose(self, nodes: Sequence[NodeReport], missing: int, seconds: float) -> Hang:
        """Return the record of a hang, which continues that of the current stall, if any."""
        hang = diagnose(nodes, seconds)
        now = time.time()
        began = now - seconds if self._hang is None else self._hang.began
        stamp = time.strftime("%Y%m%d-%H%M%S", time.localtime(began))
        return hang._replace(
            message=hang.message + _unmonitored(missing),
            began=began,
            time=now,
            stacks=f"{FOLDER}/stacks-{stamp}.txt" if self._files.run else "",
            job=self._job,
        )

    def _report_wait(self) -> None:
        """Name the ranks that hold up the job. It may well be healthy, so no hang is recorded."""
        nodes, missing = self._survey()
        since = self._wait_began()
        if not self._waits.observe(since, self._now) or not self._is_open:
            return
        self._waits.record_report(since, self._now)
        found = diagnose(self._mark_busy(nodes), self._now - since).message + _unmonitored(missing)
        self._say(f"{found}. The job continues, since this may be a long validation or save")

    def _enforce_step_timeout(self) -> None:
        nodes, missing = self._survey()
        last_step = self._last_step()
        if not self._waits.has_expired(last_step, self._now) or not self._is_open:
            return
        if missing:
            # Unmonitored ranks may be taking steps. The wait is still reported.
            self._postponed = self._now + self._waits.timeout
            return
        self._postponed = self._certain_at(nodes)
        if self._now > self._postponed:
            nodes = self._mark_busy(nodes)
            hang = self._diagnose(nodes, 0, self._now - last_step)
            size = sum(len(node.ranks) for node in nodes)
            self._end(hang, format_stacks(hang.message, nodes), size, "step timeout")

    def _advice(self, hang: Hang) -> str:
        run = self._files.run
        parts = [f"all stacks are in {run / hang.stacks}"] if run else []
        if self._detector.timeout == self._waits.timeout == math.inf:
            # Under plain mpirun or srun, there is no command that would take the option.
            parts.append("HPC_DL_HANG_TIMEOUT=SECONDS or hpc-dl's --hang-timeout ends a hung job")
        return f"\nhpc-dl: {'; '.join(parts)}" if parts else ""

    def _end(self, hang: Hang, stacks: str, size: int, limit: str) -> None:
        evict = self._evict if 0 < len(hang.members) < size else None
        hang = hang._replace(state="ended" if evict is None else "evicted")
        self._hang, self.ended = None, hang if evict is None else None
        self._files.save(hang, stacks).wait(_WRITE_TIMEOUT)
        self._say_warnings()  # No rank will be left to print that the write has failed.
        if evict is None:
            send_verdict(self._environ, hang._asdict())
        action = "ending the job" if evict is None else "the job continues without the hung ranks"
        self._say(f"{hang.message}\nhpc-dl: the {limit} has expired: {action}")
        time.sleep(_PRINT_SECONDS)
        if evict is not None:
            evict(hang)
        self._broadcast(self._hosts.values(), {"kill": None if evict is None else hang.members})
        self._detector.restart(self._now + _PRINT_SECONDS)
        self._waits.restart(self._now + _PRINT_SECONDS)


def _unmonitored(ranks: int) -> str:
    return f" ({plural(ranks, 'unmonitored rank')} may still be working)" if ranks else ""
