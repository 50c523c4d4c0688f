"""The memory monitor, on a node whose /proc and cgroups are files of the test."""

import shutil
import sys
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace

import pytest

from hpc_dl.cluster.launcher_env import SAVE_SIGNAL
from hpc_dl.health import memory, memory_usage
from hpc_dl.health.memory import MemoryLog, MemoryWatch, NodeMemoryUsage, read_memory, read_oom_kill

pytestmark = pytest.mark.system


MB = 1 << 20
RANK, WORKER = 100, 101


class Node:
    """A node with one rank and its loader worker, in a task of a job that is limited to 1000 MB."""

    def __init__(self, root: Path, version: int) -> None:
        self.root, self._version, self.time, self.cpu = root, version, 0.0, 0.0
        self.host, self.lines, self.signals = "n1", list[str](), list[tuple[int, int]]()
        self.ranks = [SimpleNamespace(rank=3, pid=RANK, samples={}, finished=False)]
        self.exited: list[SimpleNamespace] = []
        self._job = "sys/fs/cgroup/job" if version == 2 else "sys/fs/cgroup/memory/job"
        for process in ("self", RANK):
            hierarchy = "0:" if version == 2 else "4:memory"
            self.write(f"proc/{process}/cgroup", f"{hierarchy}:/job/task")
        self.write("proc/meminfo", "MemTotal:  64000000 kB\nMemAvailable:  60000000 kB")
        self.write(f"proc/{WORKER}/comm", "pt_data_worker")
        name, unlimited = ("max", "max") if version == 2 else ("limit_in_bytes", 2**63 - 4096)
        self.write(f"{self._job}/memory.{name}", 1000 * MB)
        self.write(f"{self._job}/task/memory.{name}", unlimited)
        self.use(0, 0)
        self.count_kills(4)
        self.watch = MemoryWatch(root, lambda: self.time, lambda: self.cpu)

    def write(self, name: str, text: object) -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(f"{text}\n")

    def say(self, text: str) -> None:
        self.lines.append(text)

    def count_kills(self, count: int) -> None:
        name = "events" if self._version == 2 else "oom_control"
        self.write(f"{self._job}/task/memory.{name}", f"oom_kill_disable 0\noom_kill {count}")

    def use(self, rank: int, worker: int) -> None:
        """Set the processes' megabytes. The page cache fills the rest of the limit."""
        for pid, size in ((RANK, rank), (WORKER, worker)):
            self.write(f"proc/{pid}/statm", "1000 900")
            self.write(f"proc/{pid}/smaps_rollup", f"Rss: 9999999 kB\nPss_Anon:  {size << 10} kB")
        name, prefix = ("current", "") if self._version == 2 else ("usage_in_bytes", "total_")
        cache = (1000 - rank - worker) * MB // 2
        self.write(f"{self._job}/memory.{name}", 1000 * MB)
        stat = f"{prefix}active_file {cache}\n{prefix}inactive_file {cache}"
        self.write(f"{self._job}/memory.stat", stat)

    def sample(self) -> NodeMemoryUsage:
        self.time += 2
        return self.watch.observe(self)

    def run(self, sizes: Iterable[tuple[int, int]]) -> NodeMemoryUsage:
        for rank, worker in sizes:
            self.use(rank, worker)
            last = self.sample()
        return last


@pytest.fixture(params=[1, 2], ids=["cgroup v1", "cgroup v2"])
def node(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setenv("HPC_DL_RUN_DIR", str(tmp_path / "run"))
    for name in ("SLURM_MEM_PER_NODE", "SLURM_MEM_PER_CPU"):
        monkeypatch.delenv(name, raising=False)
    node = Node(tmp_path, request.param)
    monkeypatch.setattr(memory, "descendants", lambda pid: [WORKER])
    monkeypatch.setattr("os.kill", lambda *sent: node.signals.append(sent))
    return node


def test_the_page_cache_and_the_start_up_raise_no_alarm(node: Node) -> None:
    last = node.run([(10, 1), (300, 1), (700, 50), *[(700, 100)] * 10])
    assert (last.used, last.limit, last.source) == (800 * MB, 1000 * MB, "cgroup")
    assert last.largest == "the largest process is rank 3 (pid 100), with 734 MB"
    assert (node.lines, node.signals, last.growing) == ([], [], "")


def test_a_leaking_worker_is_named_while_there_is_time_to_save(node: Node) -> None:
    node.run([(10, 1), (400, 1), *((400, size) for size in range(20, 300, 20))])
    (line,) = node.lines
    assert line.startswith("n1 is near its memory limit: 629 MB of 1.05 GB (cgroup); ")
    assert "a loader worker of rank 3 (pid 101) has grown by" in line
    assert node.signals == [(RANK, SAVE_SIGNAL)]


def test_a_job_that_stays_near_its_limit_saves_once(node: Node) -> None:
    node.run([(910, 0), (500, 0)] * 10)
    assert len(node.signals) == 1
    node.run([(970, 0)])
    assert len(node.signals) == 2


def test_slurms_limit_counts_shared_pages_once(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "500")
    assert node.run([(200, 200)])[1:5] == (400 * MB, 500 * MB, 400 * MB, "--mem")
    assert not node.signals
    assert "(--mem)" in node.run([(200, 260)]).warning


def test_physical_memory_is_a_limit(node: Node) -> None:
    node.write("proc/meminfo", "MemTotal:  64000000 kB\nMemFree: 1 kB\nMemAvailable:  100000 kB")
    assert "(physical memory)" in node.run([(200, 200)]).warning


def test_only_a_kill_of_the_jobs_own_process_is_reported(node: Node) -> None:
    node.sample()
    node.count_kills(5)  # Another process in the same cgroup.
    node.run([(400, 100)] * 6)
    node.write("proc/vmstat", "oom_kill 9")  # Another job.
    shutil.rmtree(node.root / "proc" / str(WORKER))  # The end of an epoch.
    node.sample()
    assert read_oom_kill(node.root / "run") is None
    node.write(f"proc/{WORKER}/comm", "pt_data_worker")
    node.run([(400, 100)])
    node.count_kills(6)
    node.sample()  # The victim takes a while to exit.
    node.write(f"proc/{WORKER}/statm", "0 0")
    node.sample()
    kill = read_oom_kill(node.root / "run")
    assert kill is not None
    assert node.lines == [kill.message]
    assert "n1 (cgroup: 1.05 GB): the kernel killed a loader worker of rank 3" in kill.message


def test_the_samples_reach_the_run_directory(node: Node) -> None:
    node.ranks[0].samples["memory"] = [30, 50, 80]
    sample, run, log = node.run([(400, 100)]), node.root / "run", MemoryLog()
    assert (sample.device_used, sample.device_peak, sample.device_total) == (30, 50, 80)
    log.observe(None, {"n1": list(sample)}, False)
    assert read_memory(run) == []
    log.observe(run, {}, True)
    assert read_memory(run) == [sample]


def test_measuring_large_processes_takes_a_bounded_share_of_the_time(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    measured = []

    def measure(pid: int, root: Path) -> int:
        measured.append(pid)
        node.time += 0.5
        node.cpu += 0.5
        return MB

    monkeypatch.setattr(memory_usage, "process_memory", measure)
    for _ in range(100):
        node.sample()
    assert 0.5 * len(measured) < 0.015 * node.time
    assert measured[:4] == [RANK, WORKER] * 2


def test_device_memory_initializes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    stats = [{}, {"reserved_bytes.all.current": 3, "reserved_bytes.all.peak": 5}]
    cuda = SimpleNamespace(is_initialized=lambda: False, memory_stats=stats.__getitem__)
    private = SimpleNamespace(_get_privateuse1_backend_name=lambda: "other")
    monkeypatch.setitem(sys.modules, "torch", SimpleNamespace(cuda=cuda, _C=private))
    assert memory_usage.device_memory() is None
    cuda.is_initialized, cuda.device_count = lambda: True, lambda: 2
    cuda.get_device_properties = {1: SimpleNamespace(total_memory=8)}.__getitem__
    assert memory_usage.device_memory() == (3, 5, 8)


def test_a_leak_that_pauses_is_still_forecast(node: Node) -> None:
    """On a busy machine, or with long steps, it does not grow between every two samples."""
    node.run([(400, size) for size in range(20, 300, 40) for _ in range(2)])
    assert node.signals == [(RANK, SAVE_SIGNAL)]


def test_waiting_for_a_core_does_not_delay_the_next_measurement(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Slurm's limit is compared with these measurements, so stale ones would hide a leak."""
    measure = memory_usage.process_memory

    def measure_on_a_busy_machine(pid: int, root: Path) -> int:
        node.time += 0.5
        return measure(pid, root)

    monkeypatch.setattr(memory_usage, "process_memory", measure_on_a_busy_machine)
    monkeypatch.setenv("SLURM_MEM_PER_NODE", "500")
    node.run([(100, 10), (100, 10), (100, 360)])
    assert node.signals == [(RANK, SAVE_SIGNAL)]
