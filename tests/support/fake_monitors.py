"""Node monitors that speak to a real coordinator, whose clock the test advances."""

import select
import time
from pathlib import Path

from hpc_dl.core.connection import connect_to_first, encode_json, recv_json
from hpc_dl.health.coordinator import Coordinator
from hpc_dl.health.settings import ADDRESS, HANG_TIMEOUT, SECRET

WAITS = ("waiting", "train.py:44", "all_reduce #812", "Float[9]")


class FakeMonitor:
    """A node whose ranks wait in a collective, except those in ``odd``."""

    def __init__(self, variables: dict[str, str], host: str, ranks: range, size: int) -> None:
        self.link = connect_to_first(variables[ADDRESS], variables[SECRET])
        self.ranks, self.size = ranks, size
        self.odd: dict[int, tuple] = {}
        self.received: list[dict] = []
        self.is_frozen = self.is_working = False
        self.is_stepping = self.is_stopped = False
        self.has_stepped = True
        self.busy: list[int] = []
        """The ranks whose main threads are working."""
        self.advanced = 0
        self.reports: dict = {}
        self.ticks = self.progressed = self.statuses = 0
        self.interval = 1
        self.link.sendall(encode_json({"host": host, "addresses": []}))

    def status(self) -> dict:
        return {
            "progressed": self.progressed,
            "idle": self.ticks - self.progressed,
            "has_started": True,
            "has_stepped": self.has_stepped,
            "since_step": self.ticks - self.advanced,
            "waited": self.ticks - self.advanced if set(self.ranks) - set(self.odd) else 0,
            "is_stopped": self.is_stopped,
            "size": self.size,
            "ranks": [(rank, rank) for rank in self.ranks],
            "reports": self.reports,
        }

    def tick(self) -> None:
        self.ticks += 1
        if self.is_stepping:
            self.advanced = self.ticks
        if self.is_working or self.is_stepping or self.busy:
            self.progressed = self.ticks
        if self.ticks == 1 or self.ticks % self.interval == 0:
            self.statuses += 1
            self.link.sendall(encode_json({"status": self.status()}))

    def obey(self) -> None:
        self.received.append(message := recv_json(self.link))
        self.interval = message.get("interval", self.interval)
        if "survey" in message:
            answer = {
                "ranks": [(n, n, *self.odd.get(n, WAITS)) for n in self.ranks],
                "stacks": [(self.odd.get(n, WAITS)[1], "main thread", [n]) for n in self.ranks],
                "busy": self.busy,
                "fallback": "",
                "unreachable": [],
                "ports_down": [],
            }
            self.link.sendall(encode_json(answer | message | {"status": self.status()}))

    def got(self, name: str) -> list:
        return [message[name] for message in self.received if name in message]


class FakeJob:
    """A coordinator and its nodes; a context manager."""

    def __init__(
        self, run: Path, nodes: int, per_node: int, timeout: int, step_timeout: int = 0, **options
    ) -> None:
        self._now, self._reads, size = 0.0, 0, nodes * per_node
        environ = {"HPC_DL_RUN_DIR": str(run), HANG_TIMEOUT: str(timeout)}
        environ["HPC_DL_STEP_TIMEOUT"] = str(step_timeout)
        self.coordinator = Coordinator(environ, size, clock=self._clock, **options)
        self.nodes = [
            FakeMonitor(self.coordinator.variables(), f"n{n}", range(first, first + per_node), size)
            for n, first in enumerate(range(0, size, per_node))
        ]

    def __enter__(self) -> "FakeJob":
        return self

    def __exit__(self, *_: object) -> None:
        self.coordinator.close()
        for node in self.nodes:
            node.link.close()

    def _clock(self) -> float:
        self._reads += 1
        return self._now

    def run(self, seconds: int, jump: float = 1.0) -> None:
        """Let time pass, and wait for the coordinator after each second."""
        nodes = {n.link.fileno(): n for n in self.nodes if not n.is_frozen and n.link.fileno() > 0}
        poll = select.poll()
        for descriptor in nodes:
            poll.register(descriptor, select.POLLIN)
        for _ in range(seconds):
            # The coordinator dates a status by its arrival, so it must see the new time first.
            self._now += jump
            self._settle()
            for node in nodes.values():
                node.tick()
            while True:
                self._settle()
                if not (ready := poll.poll(0)):
                    break
                for descriptor, _ in ready:
                    nodes[descriptor].obey()

    def _settle(self) -> None:
        """Wait until the coordinator has gone through its loop a few times."""
        target, deadline = self._reads + 4, time.monotonic() + 120
        while self._reads < target:
            assert time.monotonic() < deadline, "the coordinator has stopped"
            self.coordinator._wake()
            time.sleep(0.001)
