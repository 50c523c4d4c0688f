"""The membership service of an elastic job, with simulated connections to its members."""

import json
import time
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

from hpc_dl.comm.tcp import roster
from hpc_dl.comm.tcp.roster import FailureDetector
from hpc_dl.comm.tcp.updates import is_relayed
from hpc_dl.core import connection
from scale.harness import PER_NODE, node_of


class SimulatedJob:
    """Drives a real roster in place of its serving thread, and counts what it sends."""

    def __init__(self, size):
        self.roster, self.size = roster.Roster(size), size
        self.reset()

    def reset(self):
        self.messages = self.bytes = self.received = 0
        self.last = b""
        self._start = time.thread_time()

    def figures(self):
        cpu = time.thread_time() - self._start
        return {"cpu_s": cpu, "messages": self.messages, "bytes": self.bytes}

    def last_message(self):
        return json.loads(self.last[connection.LENGTH.size :])

    def _send(self, encoded):
        self.messages += 1
        self.bytes += len(encoded)
        self.last = encoded

    def _connect(self, link, selector, number, peer, sequence):
        flags = {"has_left": False, "loading": False, "detector": FailureDetector()}
        flags |= {"first": sequence + 1, "delivered": sequence}
        return SimpleNamespace(
            number=number, peer=peer, send=self._send, close=lambda: None, **flags
        )

    def join(self):
        with (
            mock.patch.object(roster, "_MemberConnection", self._connect),
            mock.patch.object(connection, "recv_json", lambda link: link.hello),
        ):
            for number in range(self.size):
                hello = {"number": number, "port": 30000 + number, "node": node_of(number)}
                address = "10.128.100.100", 0
                self.roster._admit(SimpleNamespace(hello=hello, getpeername=lambda a=address: a))

    def receive(self, numbers, kind, value):
        """Handle one batch, in which some members send the same message."""
        for number in numbers:
            self.received += 1
            self.roster._handle(self.roster._members[number], kind, value)
        self.roster._settle()

    def lose_node(self):
        """Evict the ranks of the second node one by one, and let the others regroup."""
        for number in range(PER_NODE, 2 * PER_NODE):
            self.roster.process_ended(number, "it was killed")
        workers, arrival = self.roster.view.workers, [0, [1000, True, False, 500], False, 500]
        batch = PER_NODE if is_relayed(len(workers)) else 1
        for first in workers[::batch]:
            self.receive([first], "meet", [[first, first + batch, arrival]])

    def leave(self):
        """Let the nodes leave one after the other, with updates as often as the roster allows."""
        for first in range(0, self.size, PER_NODE):
            self.receive(range(first, first + PER_NODE), "bye", [1000, True, False, 500])
            if time.monotonic() >= self.roster._next_update:
                self.roster._send_update()
        self.roster._send_update()


@contextmanager
def simulated_job(size):
    job = SimulatedJob(size)
    with job.roster._lock:  # keeps the serving thread out
        try:
            yield job
        finally:
            job.roster.close()


def _phase(*actions):
    def run(size):
        with simulated_job(size) as job:
            for action in actions:
                job.reset()
                action(job)
            return job.figures()

    return run


PHASES = {
    "elastic: all ranks join (launcher)": _phase(SimulatedJob.join),
    "elastic: a node is lost (launcher)": _phase(SimulatedJob.join, SimulatedJob.lose_node),
    "elastic: normal exit (launcher)": _phase(SimulatedJob.join, SimulatedJob.leave),
}
