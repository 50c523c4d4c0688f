"""Relay between the roster and the members of one node, in large jobs.

Updates from the roster fan out through one member per node, and arrivals at a rendezvous are
collected by one worker per node. A membership change therefore costs the launcher O(nodes)
messages.

Relaying is best effort, and never causes an eviction. Each member's heartbeat carries its last
update and its pending arrival, so a relay that is dead or stopped causes only a delay.
"""

import json
import logging
import queue
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.comm.tcp.peer_connections import PeerConnections
from hpc_dl.comm.tcp.updates import encode_runs

log = logging.getLogger("hpc_dl.comm")

LABEL = "roster relay"
#: Seconds that a departing member waits for its last messages to be sent.
_FLUSH_TIMEOUT = 5.0


class Relay:
    """Exchanges roster traffic with the other members on this node.

    Args:
        connections: This member's connections to the others.
        on_update: Called with each update that another member has forwarded.
        to_roster: Sends a message to the roster.
    """

    def __init__(
        self,
        connections: PeerConnections,
        on_update: Callable[[list[Any]], object],
        to_roster: Callable[[Any], object],
    ):
        self._connections = connections
        self._on_update = on_update
        self._to_roster = to_roster
        self._lock = threading.Lock()
        self._workers: Sequence[int] = ()
        """The workers on this node in ascending order. The first one collects their arrivals."""
        self._arrivals: dict[int, list[Any]] = {}
        """Collected arrivals, each starting with the number of the previous rendezvous."""
        self._outbox: queue.SimpleQueue[Callable[[], object] | None] | None = None
        connections.subscribe(LABEL, self._receive)

    def forward(self, update: list[Any], members: Iterable[int]) -> None:
        """Send an update to other members in the background."""
        self._send({"update": update}, list(members))

    def arrive(self, number: int, arrival: list[Any]) -> None:
        """Report this member's arrival at a rendezvous through the node's first worker."""
        workers = self._workers
        if number not in workers:
            self._to_roster({"meet": encode_runs({number: arrival})})
        elif number == workers[0]:
            self._collect(number, arrival)
        else:
            self._send({"arrival": [number, arrival]}, workers[:1])

    def set_workers(self, workers: Sequence[int]) -> bool:
        """Set the workers on this node, and return whether another one now collects arrivals."""
        with self._lock:
            before, self._workers = self._workers, workers
        self._report_arrivals()  # The worker that was still missing may be gone.
        return before[:1] != workers[:1]

    def flush(self) -> None:
        """Wait briefly until the queued messages have been sent."""
        if self._outbox is not None:
            sent = threading.Event()
            self._outbox.put(sent.set)
            sent.wait(_FLUSH_TIMEOUT)

    def close(self) -> None:
        """Stop the sending thread."""
        if self._outbox is not None:
            self._outbox.put(None)

    def _receive(self, data: Array) -> None:
        message = json.loads(data.tobytes())
        if "update" in message:
            self._on_update(message["update"])
        else:
            self._collect(*message["arrival"])

    def _collect(self, number: int, arrival: list[Any]) -> None:
        with self._lock:
            self._arrivals[number] = arrival
        self._report_arrivals()

    def _report_arrivals(self) -> None:
        """Send the roster one message once all workers on this node are at the same rendezvous."""
        with self._lock:
            arrivals = {n: self._arrivals[n] for n in self._workers if n in self._arrivals}
            if len(arrivals) < len(self._workers) or len({a[0] for a in arrivals.values()}) != 1:
                return
            self._arrivals.clear()
        self._to_roster({"meet": encode_runs(arrivals)})

    def _send(self, message: Any, members: Sequence[int]) -> None:
        """Queue a message for a separate thread, because sending to a stopped member can block."""
        if not members:
            return
        data = np.frombuffer(json.dumps(message, separators=(",", ":")).encode(), np.uint8)

        def send() -> None:
            for member in members:
                try:
                    self._connections.try_send(member, LABEL, 0, 0, data)
                except OSError as error:  # This process is out of file descriptors or memory.
                    log.warning("cannot relay a message to member %d: %s", member, error)

        with self._lock:
            if self._outbox is None:
                self._outbox = queue.SimpleQueue()
                with suppress(RuntimeError):  # No thread can start during interpreter shutdown.
                    threading.Thread(target=self._run, name="hpc_dl.relay", daemon=True).start()
            self._outbox.put(send)

    def _run(self) -> None:
        assert self._outbox is not None
        while (task := self._outbox.get()) is not None:
            task()
