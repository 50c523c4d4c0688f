"""Benchmark phases: the step monitor, the replica guard, ``balance`` and ``hpc-dl top``."""

import io
import json
import tempfile
import time
from pathlib import Path
from unittest import mock

import numpy as np
from rich.console import Console

from hpc_dl.cli.top import make_table
from hpc_dl.data.sampling import speed
from hpc_dl.data.sampling.batch_split import Balance, Division
from hpc_dl.data.sampling.state import Position
from hpc_dl.observe import heartbeat
from hpc_dl.observe import step_times as record
from hpc_dl.sync import step_monitor
from hpc_dl.sync.replica_guard import check_replicas
from hpc_dl.tracing import StepTimes
from hpc_dl.world.group import Group
from scale.harness import MirrorCommunicator, measured, node_of


class SteadyClock:
    """A step clock whose steps are so long that the ranks compare their times after each."""

    def __init__(self):
        self.steps = 0

    def times(self):
        self.steps += 1
        return StepTimes(self.steps, compute=20.0 * self.steps)


def compare_steps(size, rank=0, clock=None, **counters):
    """Return the communicator and the usage of one comparison of a healthy job's step times."""
    comm, clock = MirrorCommunicator(rank, size), clock or SteadyClock()
    hosts = [f"{number} {node_of(number)}" for number in range(size)]
    with (
        mock.patch.multiple(step_monitor, clock=clock, allgather_text=lambda *_: hosts),
        mock.patch.object(step_monitor, "watch_loaders"),
        mock.patch.object(record, "run_folder", None),
    ):
        monitor = step_monitor.StepMonitor(Group(comm))
        for _ in range(step_monitor.FIRST_STEPS + 4):
            monitor.end_step()
        comm.reset()
        with measured(**counters) as usage:
            monitor.end_step()
    return comm, usage


def exchange_speeds(size, **counters):
    """Return the usage of one exchange of speeds among ranks that already have unequal shares."""
    speeds = np.random.default_rng(0).uniform(500, 1000, size)
    table = np.column_stack([speeds, np.zeros((size, 3))])
    shares = speed.SharesBySpeed(Balance(), Division(0, size, 32 * size, "drop"))
    with mock.patch.object(speed, "_exchange", return_value=table):
        shares._agree(Position(0, 0))
        assert len(set(shares.at(Position(1, 0)))) > 1
        with measured(**counters) as usage:
            shares._agree(Position(1, 0))
    return usage


def heartbeats(size, now):
    return [heartbeat.Heartbeat(n, node_of(n), 9, 100.0, 0.2, None, now) for n in range(size)]


def write_heartbeats(folder, beats):
    for beat in beats:
        (folder / f".rank-{beat.rank}.json").write_text(json.dumps(beat._asdict()))


def render(table):
    console = Console(file=io.StringIO(), width=160)
    console.print(table)
    return console.file.getvalue()


def step_times(size):
    comm, usage = compare_steps(size)
    return {"cpu_s": usage.cpu, "messages": comm.calls.total(), "bytes": comm.received}


def replica_guard(size):
    comm = MirrorCommunicator(0, size)
    with measured() as usage:
        check_replicas(comm, [("weight", np.ones(4))], 1)
    return {"cpu_s": usage.cpu, "messages": comm.calls.total(), "bytes": comm.received}


def balance(size):
    return {"cpu_s": exchange_speeds(size).cpu}


def top(size):
    with tempfile.TemporaryDirectory() as folder:
        write_heartbeats(Path(folder), heartbeats(size, time.time()))
        reader = heartbeat.HeartbeatReader(Path(folder))
        for _ in range(2):
            reader.read()
        with measured(folder) as usage:
            render(make_table(reader.read(), time.time()))
    return {"cpu_s": usage.cpu, "opens": usage.files["open"]}


PHASES = {
    "step monitor, one comparison": step_times,
    "replica guard, one check": replica_guard,
    "balance, one exchange": balance,
    "top, one refresh": top,
}
