"""Parameter servers as separate processes: ``python -m hpc_dl.strategies.server.process``.

The launcher starts them alongside the workers. Workers publish a description of each optimizer
whose strategy uses servers, and each server process serves all of these until no worker is left or
it is asked to leave.
"""

import json
import os
import signal
import sys
import threading
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

import numpy as np

from hpc_dl.comm import abort
from hpc_dl.comm.protocol import FaultTolerant
from hpc_dl.comm.tcp.communicator import MemberMessages
from hpc_dl.comm.tcp.member import Member, assigned_number, local_member
from hpc_dl.compress import Segment, Unit, only, policy_of
from hpc_dl.core.text import plural
from hpc_dl.errors import OptionError
from hpc_dl.strategies.base import Setting
from hpc_dl.strategies.server.client import Client, SnapshotSender
from hpc_dl.strategies.server.placement import SHARDS, ProcessServers
from hpc_dl.strategies.server.protocol import Rules, ShardSnapshot
from hpc_dl.strategies.server.server import Server
from hpc_dl.strategies.server.service import Plans, Service, plan_shards, read_shards

#: Signals that tell workers to save and stop. Servers ignore them: workers need them to save.
_WORKER_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)

#: The keys of ``Rules`` in a description, in the order of its fields.
_RULES = ("servers", "replicas", "ahead", "patience", "push", "pull", "chance", "seed")


class ProcessService(Service):
    """The worker side of server processes: publishes the optimizer, and sends snapshots."""

    def __init__(self, setting: Setting, comm: FaultTolerant, name: str, rules: Rules):
        """Collective: every worker must call it.

        Raises:
            OptionError: The group is a subset of the ranks, or has too few servers for the
                replicas.
        """
        view = comm.view()
        if comm.size != len(view.workers):
            raise OptionError(
                f"strategy {name!r} on {comm.size} of {len(view.workers)} ranks: server processes "
                "always serve all ranks. Omit process_set"
            )
        if rules.replicas >= len(view.servers):
            raise OptionError(
                f"strategy {name!r} with replicas={rules.replicas} and "
                f"{plural(len(view.servers), 'server')}: each replica needs another server; valid: "
                f"0..{len(view.servers) - 1}, or more servers: hpc-dl launch --servers "
                f"{rules.replicas + 1}"
            )
        self._comm = comm
        self._label = setting.label
        self._replicas = rules.replicas
        self._description = describe(setting, rules)
        self._resets = 0
        self._snapshot_sender: SnapshotSender | None = None
        _, self.plans = read_description(self._description)
        self.reset()

    def start(self, snapshot: Callable[[int], ShardSnapshot]) -> None:
        """Start answering the servers' snapshot requests."""
        if self._snapshot_sender is None:
            self._snapshot_sender = SnapshotSender(self.group, snapshot)

    def stop(self) -> None:
        """Do nothing, because server processes keep running between periods."""

    def reset(self) -> None:
        """Publish the description under a new label, for which servers have no state yet."""
        if self._snapshot_sender is not None:
            self._snapshot_sender.close()
            self._snapshot_sender = None
        self._resets += 1
        label = f"{self._label}#{self._resets}"
        self.group = ProcessServers(
            self._comm.member_messages(label), self._comm.view, self._replicas
        )
        self._comm.publish(label, self._description)

    def checkpoint_state(self, client: Client) -> dict[int, Any]:
        """Return the shards that this worker saves; they are assigned to workers round-robin."""
        return read_shards(client, sorted(self.plans)[self._comm.rank :: self._comm.size])


def describe(setting: Setting, rules: Rules) -> str:
    """Return a JSON description of a model and its optimizer for the servers.

    Raises:
        OptionError: A compressor or optimizer cannot be recreated in another process.
    """
    model = setting.model
    policy = setting.policy
    return json.dumps(
        {
            "parameters": [[segment.name, segment.shape] for segment in model.unit.segments],
            "dtype": np.dtype(model.dtype).name,
            "whole": model.whole,
            "compression": [
                [rule.pattern, rule.scheme.describe(), rule.min_bytes, rule.min_ndim]
                for rule in policy.rules
            ],
            "seed": policy.seed,
            "optimizer": model.recipe(),
            "rules": dict(zip(_RULES, rules, strict=True)),
            "path": sys.path[0],
        }
    )


def read_description(text: str) -> tuple[Rules, Plans]:
    """Return the rules and shard plans for a result of ``describe``."""
    known = json.loads(text)
    segments = []
    end = 0
    for name, shape in known["parameters"]:
        segments.append(Segment(name, tuple(shape), end))
        end = segments[-1].stop
    policy = policy_of([only(*rule) for rule in known["compression"]], seed=known["seed"])
    rules = Rules(*(known["rules"][key] for key in _RULES))
    if known["path"] not in sys.path:  # The optimizer may be in a module beside the script.
        sys.path.append(known["path"])
    os.environ.update(known["optimizer"].get("environment", {}))
    # A framework adapter, which this package must not import statically.
    optimizer = import_module(known["optimizer"]["adapter"]).optimizers(known["optimizer"])
    unit, whole, dtype = Unit(tuple(segments), end), known["whole"], known["dtype"]
    return rules, plan_shards(unit, whole, dtype, policy, optimizer, rules, SHARDS)


def serve(member: Member) -> None:
    """Serve all optimizers that workers have described."""
    threads: dict[str, threading.Thread] = {}

    def is_finished(label: str, server: Server) -> bool:
        view, (name, _, number) = member.view, label.rpartition("#")
        was_reset = f"{name}#{int(number) + 1}" in member.published
        has_left = member.number in view.leaving and server.is_empty()
        return not view.workers or was_reset or has_left

    def is_leaving() -> bool:
        return not member.view.workers or member.number in member.view.leaving

    while True:
        member.wait(lambda: member.published.keys() > threads.keys() or is_leaving())
        for label in member.published.keys() - threads.keys():
            with member.loading():
                rules, plans = read_description(member.published[label])
            messages = MemberMessages(member, label)
            group = ProcessServers(messages, lambda: member.view, rules.replicas)
            server = Server(group, plans, rules.max_staleness)
            threads[label] = threading.Thread(
                target=server.serve,
                args=(partial(is_finished, label, server),),
                name="hpc_dl.server",
            )
            threads[label].start()
        if is_leaving():
            break
    for thread in threads.values():
        thread.join()


def main() -> None:
    """Run this process as a parameter server of its job."""
    abort.install()
    member = local_member()
    if assigned_number() is not None:
        for number in _WORKER_SIGNALS:
            signal.signal(number, signal.SIG_IGN)
    else:  # It is added to a running job, which must not wait while this process loads libraries.
        for text in member.published.values():
            read_description(text)
        member.register_as_server()
    serve(member)


if __name__ == "__main__":
    main()
