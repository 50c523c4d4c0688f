"""Monitoring costs a rank bounded work, and its output stays short, however large the job is."""

import io
import threading
import time
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest

from hpc_dl.cli import logs
from hpc_dl.cli.run_status import is_running
from hpc_dl.cli.top import LATE_INTERVALS, OUTLIERS, make_table
from hpc_dl.compress import Limits
from hpc_dl.data.sampling.batch_split import Balance, Division
from hpc_dl.errors import MismatchError, ReplicaDivergenceError
from hpc_dl.observe import heartbeat
from hpc_dl.observe import step_times as record
from hpc_dl.observe.stragglers import SlowRank, find_late
from hpc_dl.observe.write_queue import write_queue
from hpc_dl.sync import step_monitor
from hpc_dl.sync.compression_guard import CompressionGuard
from hpc_dl.sync.exchange import Health
from hpc_dl.sync.parameters import ParameterSpec, check_parameters
from hpc_dl.sync.replica_guard import check_replicas
from hpc_dl.sync.step_monitor import ProbeSchedule
from hpc_dl.testing import run_threads
from hpc_dl.tracing import StepTimes
from hpc_dl.world.group import Group
from scale.harness import SIZES, MirrorCommunicator, measured, node_of, roles
from scale.phases_monitor import (
    SteadyClock,
    compare_steps,
    exchange_speeds,
    heartbeats,
    render,
    write_heartbeats,
)

pytestmark = pytest.mark.system

#: Enough real ranks to take the paths of large groups.
RANKS = 18


@pytest.mark.parametrize("role", roles(64))
def test_comparing_step_times_costs_the_same_at_every_size(role):
    costs = set()
    for size in SIZES:
        comm, usage = compare_steps(size, roles(size)[role], lines=True)
        assert comm.calls.keys() == {"allreduce"}
        costs.add((comm.received, usage.lines))
    assert len(costs) == 1


def test_only_rank_0_works_on_the_times_that_it_records(monkeypatch):
    summarize = step_monitor.summarize
    monkeypatch.setattr(step_monitor, "summarize", lambda *args: summarize(*args[:2], True))
    comms, usages = zip(*(compare_steps(size, size - 1, lines=True) for size in SIZES), strict=True)
    assert all(comm.calls["allgather"] == 1 for comm in comms)
    assert len({usage.lines for usage in usages}) == 1


def test_the_summary_never_hides_a_straggler():
    rng = np.random.default_rng(0)
    jobs = [
        [StepTimes(1, *rng.uniform(1, 1 + spread, 5).tolist()) for _ in range(6)]
        for spread in np.linspace(0, 4, 100)
    ]
    found = run_threads(
        6, lambda comm: [step_monitor.summarize(comm, job[comm.rank], False) for job in jobs]
    )
    assert all(summaries == found[0] for summaries in found)
    outcomes = {
        (find_late(job, "abcdef") is not None, summary.may_have_straggler)
        for job, summary in zip(jobs, found[0], strict=True)
    }
    assert outcomes - {(False, True)} == {(True, True), (False, False)}


def test_a_histogram_finds_the_straggler_that_all_times_show():
    rng, hosts, jobs = np.random.default_rng(0), "aaabbbcc", []
    for slow in ([], [0], [4], [3, 4, 5], [6, 7], [1, 6], [0, 1, 2, 7]):
        for phase, delay in [(0, 0.2), (0, 3.0), (1, 2.0), (2, 500.0)]:
            own = rng.uniform(1, 1.01, (len(hosts), 3))
            own[slow, phase] += delay
            waits = own.sum(1).max() - own.sum(1)
            jobs.append(
                [StepTimes(1, *x[:2], 0.5, w, x[2]) for x, w in zip(own, waits, strict=True)]
            )

    def judge(comm, job):
        mine = job[comm.rank]
        outlier = step_monitor.find_outlier(comm, hosts, [mine.data, mine.compute, mine.checkpoint])
        return step_monitor.judge_outlier(outlier, job[0].total)

    found = run_threads(len(hosts), lambda comm: [judge(comm, job) for job in jobs])
    assert all(suspects == found[0] for suspects in found)
    assert {suspect and suspect.whole_host for suspect in found[0]} == {None, False, True}
    for job, suspect in zip(jobs, found[0], strict=True):
        wanted = find_late(job, hosts)
        assert suspect == (
            wanted and wanted._replace(factor=pytest.approx(wanted.factor, rel=0.02))
        )


def test_no_outlier_is_named_after_a_rank_was_lost():
    found = run_threads(3, lambda comm: step_monitor.find_outlier(comm, "abcd", [1.0 + comm.rank]))
    assert found == [None] * 3


@pytest.mark.parametrize("role", roles(64))
def test_looking_for_a_straggler_and_a_slow_link_costs_the_same_at_every_size(role, monkeypatch):
    summarize, costs = step_monitor.summarize, set()
    suspicious = {"may_have_straggler": True, "on_links": 10.0}
    monkeypatch.setattr(step_monitor, "summarize", lambda *a: summarize(*a)._replace(**suspicious))
    monkeypatch.setattr(step_monitor, "next_probe_bytes", lambda *args: 1)
    monkeypatch.setattr(step_monitor, "FEWEST_BYTES", 1)
    monkeypatch.setattr(ProbeSchedule, "is_due", lambda *args: True)
    monkeypatch.setattr(MirrorCommunicator, "_alltoall_flat", lambda self, x, counts: x)
    for size in SIZES:
        clock = SteadyClock()
        clock.measuring_links, clock.met_others = nullcontext, lambda begin: None
        comm, usage = compare_steps(size, roles(size)[role], clock, lines=True)
        assert comm.calls.keys() == {"allreduce", "barrier"}
        costs.add((comm.received, usage.lines))
    assert len(costs) == 1


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["data", "network"])
def test_a_large_group_gathers_times_only_to_record_them(cause, tmp_path, monkeypatch):
    here = threading.local()
    clock = SimpleNamespace(times=lambda: here.times, measuring_links=nullcontext)
    monkeypatch.setattr(step_monitor, "clock", clock)
    monkeypatch.setattr(step_monitor, "node_name", lambda: here.host)
    monkeypatch.setattr(step_monitor, "FEWEST_BYTES", 8)
    monkeypatch.setattr(step_monitor, "seconds_of", lambda call, device: (call(), here.link)[1])
    monkeypatch.setattr(step_monitor, "watch_loaders", lambda: None)
    monkeypatch.setattr(step_monitor, "is_initialized", lambda: False)
    monkeypatch.setattr(step_monitor, "RANKS_PER_SECOND", 1e-6)
    monkeypatch.setattr(record, "run_folder", record.StepTimesDirectory(tmp_path, RANKS))

    def main(comm):
        comm.name, here.times, gathered = "unshared clocks", StepTimes(), []
        here.host = node_of(comm.rank, 3)
        monitor = step_monitor.StepMonitor(Group(comm))
        gather = monitor._gather
        monitor._gather = lambda row: gathered.append(here.times.steps) or gather(row)
        for step in range(1, 26):
            delay = 20.0 * (10 <= step < 18)
            own = delay * (comm.rank == 6)
            took = StepTimes(1, data=own, compute=20.0, waiting=delay - own)
            if cause == "network":
                took, here.link = StepTimes(1, compute=20.0, reduction=delay), 0.03 + own
            here.times = StepTimes(*np.add(here.times, took).tolist())
            monitor.end_step()
        return gathered

    assert run_threads(RANKS, main) == [[5, 12, 20]] * RANKS
    write_queue.flush()
    lines = [(line.step, line.slow and line.slow[:3:2]) for line in record.read(tmp_path)]
    assert lines == [(5, None), (12, (6, cause)), (20, None)]


def test_healthy_links_of_a_large_job_are_seldom_probed():
    schedule = ProbeSchedule()
    schedule.record([0.001] * 8192, 1.0, healthy=True)
    assert not any(schedule.is_due(1.0) for _ in range(50))
    assert schedule.is_due(1.5)


@pytest.mark.parametrize("size", SIZES)
def test_guards_receive_a_few_bytes_if_the_ranks_agree(size):
    comm = MirrorCommunicator(0, size)
    check_replicas(comm, [("weight", np.ones(4))], 1)
    check_parameters(Group(comm), [ParameterSpec("weight", (4,), "float64")])
    guard = CompressionGuard(comm, Limits(every=1))
    guard.add(Health(0, 0, 0, 0, 0, 0))
    guard.loss = 2.0
    guard.decide(0)
    assert guard.state().tolist() == [0, 0, 2.0]
    assert comm.calls.keys() == {"allreduce"}
    assert comm.received < 200


def test_guards_of_a_large_group_name_what_differs():
    def main(comm):
        named = [("same", np.ones(2)), ("bias", np.full(2, comm.rank > 0))]
        with pytest.raises(ReplicaDivergenceError, match=r"1 of 2 .*'bias'.* 16 and 1 more"):
            check_replicas(comm, named, 1)
        shape = (5,) if comm.rank == 11 else (4,)
        with pytest.raises(MismatchError, match=r"\(4,\) float32 on rank 0 .*\(5,\).* rank 11"):
            check_parameters(Group(comm), [ParameterSpec("weight", shape, "float32")])

    run_threads(RANKS, main)


@pytest.mark.parametrize("size", SIZES)
def test_balancing_has_no_python_loop_over_ranks(size):
    assert exchange_speeds(size, lines=True).lines < 600


def test_the_sizes_of_a_step_are_those_of_its_parts():
    rng = np.random.default_rng(0)
    for size, least, extra in rng.integers((1, 1, 0), (9, 4, 20), (200, 3)).tolist():
        samples = size * least + extra
        for shares in ((), Balance(smallest=least).divide(samples, rng.uniform(1, 9, size))):
            division = Division(0, size, samples, "drop", shares=shares, least=least)
            parts = [len(division.part(samples, rank)) for rank in range(size)]
            assert division.sizes().tolist() == parts


@pytest.mark.parametrize("size", SIZES)
def test_top_summarizes_and_shows_the_outliers(size):
    beats, steps = heartbeats(size, 1e6), [StepTimes(1, 0.1, 0.5, 0.1, 0.3)] * size
    beats[40] = beats[40]._replace(time=0.0, host="silent")
    beats[50], steps[50] = beats[50]._replace(host="busy"), StepTimes(1, 0.1, 0.7, 0.1, 0.1)
    beats[60] = beats[60]._replace(host="unplugged")
    times = record.Line(1e6, 9, 9, tuple(steps), SlowRank(60, "n7", "network", 2.0, 0.0))
    table = make_table(beats, 1e6, times=times)
    assert table.row_count == OUTLIERS
    shown = render(table)
    expected = ("silent", "busy", "unplugged", f"{size:,} ranks", "1 late", "compute 50%")
    assert all(text in shown for text in expected)
    assert make_table(beats[:64], 1e6, show_all=True).row_count == 64


def test_top_and_status_read_a_bounded_number_of_files(tmp_path):
    size, now = 512, time.time()
    write_heartbeats(tmp_path, heartbeats(size, now - 1))
    reader = heartbeat.HeartbeatReader(tmp_path)
    assert reader.read() == heartbeats(size, now - 1)
    write_heartbeats(tmp_path, heartbeats(size, now))
    for _ in range(size // heartbeat.MAX_READS):
        with measured(tmp_path) as usage:
            beats = reader.read()
        assert usage.files["open"] == heartbeat.MAX_READS
    assert beats == heartbeats(size, now)
    with measured(tmp_path) as usage:
        assert is_running(tmp_path)
    assert usage.files["open"] == heartbeat.MAX_READS + 2  # and the records of how the run ended
    for path in tmp_path.iterdir():
        path.unlink()
    assert reader.read() == []


def test_ranks_write_their_heartbeats_at_different_times(tmp_path, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: now, time=lambda: now)
    monkeypatch.setattr(heartbeat, "time", clock)
    monkeypatch.setattr(record, "run_folder", None)
    now, written = 1.0, []
    monkeypatch.setattr(heartbeat, "_write", lambda path, beat: written.append(beat["time"]))
    writers = [heartbeat.HeartbeatWriter(tmp_path, rank, 128) for rank in range(128)]
    for now in range(1, 20):  # noqa: B007 - the clock reads it
        for writer in writers:
            writer.step(1, dict)
    assert [written.count(second) for second in range(1, 20)] == [128] + [16] * 18


def test_a_silent_rank_of_a_large_job_is_late_within_20_minutes():
    beats = heartbeats(8192, 0.0)
    assert not any(heartbeat.missed_heartbeats(beats, 2 * 512, LATE_INTERVALS))
    assert all(heartbeat.missed_heartbeats(beats, 20 * 60, LATE_INTERVALS))


@pytest.mark.parametrize("size", SIZES)
def test_logs_shows_the_traceback_of_all_ranks_once(size, capsysbinary):
    epochs = [line for n in range(20) for line in (b"-----\n", b"epoch %d\n" % n)]
    message = (b"hpc_dl: rank %d failed\n", b"[rank%d]: Traceback\n", b"[rank%d]: KeyError\n")
    burst = [line % rank for rank in range(size) for line in message]
    end = f"srun: error: {node_of(0)}".encode()
    log = io.BytesIO(b"".join([*epochs, *burst, end]))
    logs._show_last(log, 42)
    merged = [b"%s [repeated %d times]\n" % (line.strip() % 0, size) for line in message]
    assert capsysbinary.readouterr().out == b"".join([*epochs[2:], *merged, end])
    assert log.read() == b""
    logs._show_last(log, 3, raw=True)
    assert capsysbinary.readouterr().out == b"".join([*burst[-2:], end])
