"""The membership of this process in a job that survives the loss of ranks."""

import atexit
import contextlib
import functools
import logging
import os
import socket
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn, Protocol

from hpc_dl.comm.abort import before_end
from hpc_dl.comm.protocol import MembershipView
from hpc_dl.comm.tcp.peer_connections import PeerConnections
from hpc_dl.comm.tcp.relay import Relay
from hpc_dl.comm.tcp.roster import HEARTBEAT_SECONDS, MAX_TIMEOUT, FailureDetector, Peer
from hpc_dl.comm.tcp.updates import decode_runs, encode_runs, is_relayed, patch_view
from hpc_dl.core import connection
from hpc_dl.core.launcher_env import ELASTIC, RANK, ROSTER, ROSTER_SECRET, node_name
from hpc_dl.errors import LaunchError, OptionError

log = logging.getLogger("hpc_dl.comm")


@functools.cache
def local_member() -> "Member":
    """Join the job that this process was started for, once.

    Raises:
        OptionError: the job has no roster.
        LaunchError: the roster cannot be reached.
    """
    if ROSTER not in os.environ:
        raise OptionError(
            "the communicator 'tcp' needs a launcher that keeps a roster of the ranks: start the "
            "script with `hpc-dl launch --servers 1`"
        )
    try:
        member = Member(os.environ[ROSTER], os.environ[ROSTER_SECRET], assigned_number())
    except LaunchError as error:
        if ELASTIC not in os.environ:
            raise
        _end_process(str(error))  # The others go on, and this host is tried again.
    atexit.register(member.leave)
    if assigned_number() is not None:  # The others can do without a server that came later.
        before_end.append(member.end_others)
    return member


def assigned_number() -> int | None:
    """Return the member number that the launcher has given this process; None: it has not."""
    return int(os.environ[RANK]) if RANK in os.environ else None


class Rendezvous(NamedTuple):
    """What all workers know after a rendezvous."""

    values: dict[int, Any]
    """The value of each that was a worker before, by its number; see ``Member.last_value``."""
    view: int
    """The number of the membership view."""
    workers: tuple[int, ...]
    """Those of that view."""
    changed: bool
    """Whether all had allowed that others join or leave."""
    number: int
    """Each has another, also in one view: what is named after it meets nothing older."""


class MembershipListener(Protocol):
    """An object that has to know which members are lost."""

    def remove_members(self, members: set[int]) -> None:
        """Go on without these."""


class Member:
    """Sends heartbeats to the roster, knows the membership view, and reaches the other members.

    Args:
        address: of the roster: ``host:port``, or several with commas between them.
        secret: of the job.
        number: of this member: workers from 0, then servers; None: one more server.
        on_evicted: called with the reason if the others go on without this process, as its
            connection broke or its heartbeats stopped; by default the process ends at once.
    """

    def __init__(
        self,
        address: str,
        secret: str,
        number: int | None,
        on_evicted: Callable[[str], object] | None = None,
        node: str | None = None,
    ):
        self.address, self.secret = address, secret
        self._on_evicted = _end_process if on_evicted is None else on_evicted
        self._link = _connect_to_roster(address, secret)
        host = self._link.getsockname()[0]
        self.connections = PeerConnections(host, secret, lambda peer: self._send({"cut": peer}))
        self._sending, self._change = threading.Lock(), threading.Condition()
        self._detector, self._closed = FailureDetector(), False
        self._heartbeat_interval = HEARTBEAT_SECONDS
        self._rendezvous: Rendezvous | None = None
        self._nodes: dict[int, str] = {}
        self._listeners: weakref.WeakSet[MembershipListener] = weakref.WeakSet()
        self.published: Mapping[str, str] = {}
        """What members have published, by label; also members that join later get it."""
        self.view = self.first_view = MembershipView(-1, ())
        """The present view, and that in which all have come: some may have left it already when
        this process is told of it."""
        self.last_value: Any = None
        """What a later rendezvous gets from this member after it has left; None: nothing."""
        self.steps = 0
        """Complete training steps of the job, for the launcher's reports; whoever knows them better
        than by counting sets them."""
        self._node = node or node_name()
        self._neighbors: list[int] = []
        """The members on this node, including this one, in ascending order."""
        self._last_rendezvous = 0
        self._arrival: list[Any] | None = None
        """This member's message to the rendezvous at which it is waiting."""
        self._updating = threading.Lock()
        with self._updating:  # A relay may forward the first update before the roster's reply.
            self._relay = Relay(self.connections, self._receive_update, self._send)
            self._send({"number": number, "port": self.connections.port, "node": self._node})
            reply = connection.recv_json(self._link)
            self.number: int = reply["number"]
            self._sequence: int = reply["sequence"]
            """The sequence number of the last update that this member has applied."""
            self._first_update = self._sequence + 1
        for target in (self._receive_messages, self._send_heartbeats):
            threading.Thread(target=target, name="hpc_dl.member", daemon=True).start()
        with self._change:
            self._change.wait_for(lambda: self.view.number >= 0)

    def node(self, number: int) -> str:
        """Return the name of a member's machine."""
        return self._nodes[number]

    def add_listener(self, listener: MembershipListener) -> None:
        """Tell an object about members that are lost from now on, as long as it is referred to."""
        with self._change:
            self._listeners.add(listener)

    def wait(self, ready: Callable[[], bool], timeout: float | None = None) -> bool:
        """Wait until a change of the membership makes ``ready`` true; return whether it is."""
        with self._change:
            return self._change.wait_for(ready, timeout)

    def wait_until_known(self, number: int) -> None:
        """Wait for the address of a new member, whose messages can overtake the roster's update."""
        self.wait(lambda: number in self._nodes, MAX_TIMEOUT)

    def rendezvous(self, value: int = 0) -> dict[int, int]:
        """Wait for all workers that are left; return the value of each, the same on all."""
        return self.meet(value).values

    def meet(self, value: Any, may_change: bool = False) -> Rendezvous:
        """Wait for all workers that are left, and learn who they are.

        Args:
            value: is sent to the others, as JSON.
            may_change: allow that others join and leave, if all workers do so.
        """
        with self._updating:
            self._arrival = [self._last_rendezvous, value, may_change, self.steps]
            self._report_arrival()
        return self._wait_for_rendezvous()

    def request_admission(self) -> Rendezvous:
        """Wait until the workers take this member in, for one that was started later."""
        self._send({"works": None})
        return self._wait_for_rendezvous()

    def _report_arrival(self) -> None:
        if self._arrival is None:
            return
        if is_relayed(len(self.connections.peers)):
            self._relay.arrive(self.number, self._arrival)
        else:
            self._send({"meet": encode_runs({self.number: self._arrival})})

    def _wait_for_rendezvous(self) -> Rendezvous:
        with self._change:
            self._change.wait_for(lambda: self._rendezvous is not None)
            found, self._rendezvous = self._rendezvous, None
        assert found is not None
        return found

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        """Allow for longer gaps between heartbeats while libraries are loaded."""
        self._send({"loads": True})
        yield
        self._send({"loads": False})

    def publish(self, label: str, text: str) -> None:
        """Send a text to all members; only the first one of each label counts."""
        self._send({"note": [label, text]})

    def register_as_server(self) -> None:
        """Enter the view as one more server, for members that were started later."""
        self._send({"serves": None})

    # Released names.
    join_as_worker, join_as_server = request_admission, register_as_server

    def drain(self, server: int) -> None:
        """Let a server hand over the parameters that it holds, and leave."""
        self._send({"dismiss": server})

    def name_run_folder(self, folder: str) -> None:
        """Tell the launcher where it is to record how many workers there are."""
        self._send({"folder": folder})

    def fail(self, message: str) -> None:
        """End the whole job."""
        self._send({"fail": message})

    def end_others(self) -> None:
        """End the whole job, where this process ends with an exit code of its own."""
        self._closed = True  # The roster tells this member, too.
        self.fail(f"member {self.number} has failed")

    def leave(self) -> None:
        """Leave the job; workers wait for each other, as some may still read from this one."""
        if not self._closed:
            is_worker = self.number in self.view.workers
            self._send({"bye": self.last_value})
            if is_worker:
                self.wait(lambda: self._closed or not self.view.workers)
            with self._updating:  # The last update may not have been queued for forwarding yet.
                pass
            self._relay.flush()
            self.disconnect()

    def withdraw(self, reason: str) -> None:
        """End this process, while the others go on as after a loss."""
        self.disconnect()
        self._on_evicted(reason)

    def disconnect(self) -> None:
        """Close all connections without leaving, as if the process were killed."""
        self._closed = True
        connection.shut_down(self._link)
        self._relay.close()
        self.connections.close()

    # --- messages of the roster ---------------------------------------------------------

    def _send(self, message: Any) -> None:
        with self._sending, contextlib.suppress(OSError):  # `_receive_messages` notices
            connection.send_json(self._link, message)

    def _send_heartbeats(self) -> None:
        """Send heartbeats, and watch those of the roster."""
        unsent = 0.0
        while not self._closed:
            time.sleep(HEARTBEAT_SECONDS)
            unsent += HEARTBEAT_SECONDS
            if unsent >= self._heartbeat_interval:
                self._send({"beat": [self.steps, self._sequence, self._arrival]})
                unsent = 0.0
            if (elapsed := self._detector.elapsed()) > MAX_TIMEOUT:
                self._end(f"the roster of the job sent no heartbeat for {elapsed:.1f} s")

    def _receive_messages(self) -> None:
        try:
            while not self._closed:
                message = connection.recv_json(self._link)
                self._detector.record_heartbeat()
                for kind, value in message.items():
                    self._handle(kind, value)
        except OSError:
            self._end("the roster has evicted it, or is gone itself")

    def _handle(self, kind: str, value: Any) -> None:
        if kind == "end":
            self._end(value)
        elif kind == "signal":
            os.kill(os.getpid(), value)
        elif kind == "beat":
            self._heartbeat_interval = value
        elif kind in ("update", "relay"):
            self._receive_update(value, forward=kind == "relay")

    def _receive_update(self, update: list[Any], forward: bool = False) -> None:
        """Apply each update once and in order, whether it comes from the roster or a relay."""
        sequence, kind, value = update
        with self._updating:
            if self._closed:
                return
            # Relays send both forms of an update to the entire node; only the first is a state.
            is_own_form = (kind == "state") == (sequence == self._first_update)
            if is_own_form and sequence == self._sequence + 1:
                self._apply(kind, value)
                self._sequence = sequence
            elif is_own_form and sequence > self._sequence:
                self._send({"missed": self._sequence})  # The roster resends this update, too.
            if forward:
                self._relay.forward(update, (n for n in self._neighbors if n != self.number))

    def _apply(self, kind: str, value: Any) -> None:
        if kind == "met":  # The previous update has brought the view of the rendezvous.
            runs, changed, steps, number = value
            view, values = self.view, decode_runs(runs)
            self._last_rendezvous, self._arrival = number, None
            if self.number in values or self.number in view.workers:
                self.steps = max(self.steps, steps)
                met = Rendezvous(values, view.number, view.workers, changed, number)
                with self._change:
                    self._rendezvous = met
                    self._change.notify_all()
        elif kind == "state":  # once, followed by changes
            (number, *members), peers, published, reasons = value
            self._update_peers(peers, ())
            self._update_view(MembershipView(number, *map(tuple, members)), published, reasons)
        elif kind == "change":
            difference, added, removed, published, reasons = value
            if added or removed:
                self._update_peers(added, removed)
            view = patch_view(self.view, difference)
            self._update_view(view, {**self.published, **published}, reasons)

    def _update_peers(self, added: Mapping[str, Any], removed: Sequence[int]) -> None:
        new = {int(number): Peer(*peer) for number, peer in added.items()}
        self._nodes.update((number, peer.node) for number, peer in new.items())
        peers = self.connections.peers | new
        for number in removed:
            del peers[number]
        self.connections.update(peers)
        self._neighbors = sorted(n for n, peer in peers.items() if peer.node == self._node)

    def _update_view(
        self, view: MembershipView, published: Mapping[str, str], reasons: Mapping[str, str]
    ) -> None:
        before, workers = self.view, set(view.workers)
        collector_changed = self._relay.set_workers([n for n in self._neighbors if n in workers])
        if collector_changed and is_relayed(len(self.connections.peers)):
            self._report_arrival()
        with self._change:
            if before.number < 0:
                self.first_view = view
            self.published, self.view = published, view
            listeners = list(self._listeners)  # Listeners that are added later read the view.
            self._change.notify_all()
        if lost := set(view.lost) - set(before.lost):
            self._log_lost({n: reasons.get(str(n), "") for n in sorted(lost)}, before)
            for listener in listeners:
                listener.remove_members(lost)

    def _log_lost(self, lost: Mapping[int, str], before: MembershipView) -> None:
        """Log which members are lost, on the first of the workers that are left."""
        if self.view.workers[:1] == (self.number,):
            for number, reason in lost.items():
                kind = "rank" if number in before.workers else "server"
                log.warning("%s %d is lost (%s); the others go on", kind, number, reason)

    def _end(self, reason: str) -> None:
        if not self._closed:
            self._closed = True
            self._on_evicted(reason)


def _connect_to_roster(addresses: str, secret: str) -> socket.socket:
    """Connect to the first address at which the roster can be reached."""
    try:
        return connection.connect_to_first(addresses, secret)
    except ConnectionError as error:
        raise LaunchError(
            f"this process cannot reach the roster of its job ({error}): the launcher has ended, "
            "a firewall is between this machine and that of the launcher, or GLOO_SOCKET_IFNAME "
            "(the site's `interface`) names a network that this machine is not in"
        ) from None


def _end_process(reason: str) -> NoReturn:
    """End this process at once: the others have taken over its part."""
    sys.stderr.write(f"hpc_dl: member {assigned_number()} ends: {reason}\n")
    sys.stderr.flush()
    os._exit(os.EX_UNAVAILABLE)
