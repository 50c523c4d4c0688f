"""How an elastic job keeps its size; the processes are shells, and members threads of this one."""

import subprocess
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from waiting import wait_until

from hpc_dl.cli.top import make_table
from hpc_dl.comm.tcp.member import Member
from hpc_dl.comm.tcp.roster import Roster
from hpc_dl.errors import OptionError
from hpc_dl.health.records import Hang
from hpc_dl.health.restarts import read_restarts
from hpc_dl.launch.driver.request import Request
from hpc_dl.launch.elastic import controller as elastic
from hpc_dl.launch.elastic.controller import ElasticSupervisor
from hpc_dl.launch.elastic.discovery import HostDiscovery
from hpc_dl.launch.elastic.size_changes import read_size_changes
from hpc_dl.launch.elastic.slots import ElasticPlan, SlotPool, parse_limits
from hpc_dl.launch.elastic.starters import (
    JobProcesses,
    Location,
    SshStarter,
    StartedProcess,
    _start_over_ssh,
)
from hpc_dl.launch.restarts.ending import HUNG
from hpc_dl.launch.slurm.members import ADDED, SlurmNodes

pytestmark = pytest.mark.system


class ShellStarter:
    """Runs a shell command as each rank; those that wait join as threads of this process."""

    everywhere = False

    def __init__(self, command: Callable[[int], str], end_at_once: bool = False):
        self._command, self._end_at_once = command, end_at_once
        self.members: dict[int, Member] = {}
        self.started: list[int] = []
        self.processes: list[subprocess.Popen[bytes]] = []

    def start_member(
        self, job: JobProcesses, roster: Roster, number: int, where: Location
    ) -> StartedProcess:
        self.started.append(number)
        command = self._command(number)
        if command == "wait":
            threading.Thread(target=self._join, args=(roster, number), daemon=True).start()
            command = "exec sleep 100"
        process = subprocess.Popen(["sh", "-c", command])
        self.processes.append(process)
        if self._end_at_once:
            process.wait(60)
        return StartedProcess(process, range(number, number + 1))

    def _join(self, roster: Roster, number: int) -> None:
        self.members[number] = Member(roster.address, roster.secret, number, lambda reason: None)


def run(
    starter: ShellStarter, limits: str, start: int, timeout: float = 100.0
) -> tuple[int, ElasticSupervisor]:
    plan = ElasticPlan(parse_limits(limits), start, 0, timeout)
    supervisor = ElasticSupervisor(plan, [], starter, {"": start})
    return supervisor.wait(), supervisor


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(elastic, "_END_TIMEOUT", 0.0)
    monkeypatch.setattr("hpc_dl.launch.elastic.slots.FIRST_PAUSE", 0.01)


@pytest.mark.parametrize(("command", "code"), [("exit 3", 3), ("kill -SEGV $$", 128 + 11)])
def test_a_script_that_fails_on_all_ranks_is_not_started_again(command: str, code: int) -> None:
    # While one is slow to fail, the other would rightly be started again.
    starter = ShellStarter(lambda number: command, end_at_once=True)
    assert run(starter, "1:2", 2)[0] == code
    assert len(starter.started) <= 3


def test_a_script_may_do_without_the_other_ranks() -> None:
    starter = ShellStarter(lambda number: f"sleep 0.{number}")
    assert run(starter, "1:3", 3)[0] == 0
    assert starter.started == [0, 1, 2]


def test_a_rank_that_is_killed_before_all_have_joined_is_replaced() -> None:
    starter = ShellStarter(lambda number: "wait" if number else "kill -9 $$")

    def leave() -> None:
        assert wait_until(lambda: len(starter.members) == 2, 30)
        for member in starter.members.values():
            threading.Thread(target=member.leave).start()

    threading.Thread(target=leave).start()
    code, supervisor = run(starter, "2:2", 2)
    assert code == 0
    assert starter.members.keys() == {1, 2} == supervisor._roster.finished


def test_no_more_are_started_after_three_failures_in_a_row(
    capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    starter = ShellStarter(lambda number: "wait" if number < 2 else "exit 3")

    def lose_one() -> None:
        assert wait_until(lambda: len(starter.members) == 2, 30)
        starter.members[0].name_run_folder(str(tmp_path))
        starter.members[0].steps = 7
        starter.members[1].disconnect()
        assert wait_until(lambda: len(starter.processes) == 5, 30)
        for process in starter.processes[2:]:
            process.wait()
        starter.members[0].leave()

    threading.Thread(target=lose_one).start()
    assert run(starter, "1:2", 2)[0] == 0
    assert len(starter.started) == 5
    assert (
        "no more ranks will be started, because 3 new ranks in a row have failed"
        in capfd.readouterr().err
    )
    first, second = read_size_changes(tmp_path)
    assert (first.ranks, second.ranks) == (2, 1)
    assert str(second).endswith("rank 1 was killed by signal 9 (SIGKILL)")
    caption = make_table([], 0.0, [first, second]).caption
    assert str(caption).endswith(str(second))


def test_too_few_ranks_end_the_job_so_that_it_can_start_again() -> None:
    starter = ShellStarter(lambda number: "wait" if number == 0 else "kill -9 $$")
    assert run(starter, "2:2", 2, timeout=0.5)[0] == 75


def test_a_job_that_has_lost_all_ranks_has_failed(capfd: pytest.CaptureFixture[str]) -> None:
    starter = ShellStarter(lambda number: "wait")

    def lose_all() -> None:
        assert wait_until(lambda: len(starter.members) == 2, 30)
        for member in list(starter.members.values()):  # one may be replaced meanwhile
            member.disconnect()

    threading.Thread(target=lose_all).start()
    assert run(starter, "1:2", 2)[0] == 1
    assert capfd.readouterr().err.endswith("all ranks are lost\n")


def test_pauses_grow_with_each_failure_and_end_with_success() -> None:
    pool, now = SlotPool(), 0.0
    pool.set_hosts({"a": 1})
    pauses = []
    for lived in (0.001, 0.001, 0.001, 10, 0.001):
        slot = pool.take(now)
        assert slot is not None
        slot.started_at = now
        now += lived
        pool.release(slot, now)
        assert pool.take(now) is None
        pauses.append(slot.free_at - now)
        now = slot.free_at
    assert [round(pause / pauses[0]) for pause in pauses] == [1, 2, 4, 1, 2]


def test_the_last_good_answer_of_the_discovery_holds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hpc_dl.launch.elastic.discovery.INTERVAL", 1000.0)  # Its thread asks once.
    script, said = tmp_path / "hosts", list[str]()
    answers: Mapping[str, bool] = {
        "echo a:2; echo b": False,
        "echo 'no such queue'; exit 1": True,
        "echo 'no such queue'; exit 1 ": False,  # once is enough
        "echo 'a: two'": True,
        "exit 0": True,  # it names none
    }
    script.write_text("#!/bin/sh\necho a:2\n")
    script.chmod(0o755)
    discovery = HostDiscovery(str(script), said.append)
    assert wait_until(lambda: discovery.hosts is not None, 30)
    discovery.close()
    for answer, warns in answers.items():
        script.write_text(f"#!/bin/sh\n{answer}\n")
        said.clear()
        discovery.ask()
        assert discovery.hosts == {"a": 2, "b": 1}
        assert bool(said) is warns, said


def test_the_nodes_of_a_slurm_job_stay_while_slurm_does_not_know_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    programs = {"squeue": 'cat "$0.out"', "scontrol": 'echo "$3" | tr , "\\n"'}
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    (tmp_path / ADDED).mkdir(parents=True)
    (tmp_path / ADDED / "9").touch()
    listed, said = tmp_path / "squeue.out", list[str]()
    listed.write_text("7 a,b\n8 d\n9 c\n")
    nodes = SlurmNodes(2, tmp_path, said.append)
    nodes.close()
    assert nodes.hosts == {"a": 2, "b": 2, "c": 2}
    for text in ("7 a\n", ""):
        listed.write_text(text)
        nodes.ask()
        assert nodes.hosts == {"a": 2}
    assert nodes.job_of["c"] == "9"  # a rank may just be started there
    assert len(said) == 1


def test_ssh_forces_no_terminal_on_a_rank(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It would echo the variables, and the rank would wait forever for their end."""
    ssh = tmp_path / "ssh"
    ssh.write_text('#!/bin/sh\necho "$1 $2 $3"')
    ssh.chmod(0o755)
    monkeypatch.setenv("HPC_DL_SSH", f"{ssh} -tt -p 2222")
    with _start_over_ssh("node1", ["true"], {}) as process:
        assert process.stdout is not None
        assert process.stdout.read() == b"-p 2222 node1\n"


def test_a_host_that_refuses_at_once_does_not_end_the_launcher(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Ended(subprocess.Popen[bytes]):
        def __init__(self, *args: Any, **options: Any):
            super().__init__(*args, **options)
            self.wait()

    monkeypatch.setenv("HPC_DL_SSH", "false")
    monkeypatch.setattr(subprocess, "Popen", Ended)
    roster, job = Roster(0, begins=False), JobProcesses(1, 0, ["true"])
    started = SshStarter([], []).start_member(job, roster, 0, Location("node1", 0))
    assert started.process.returncode == 1
    for reader in started.readers:
        reader.join()
    roster.close()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"elastic": "5:2"}, "must be 5 or more"),
        ({"elastic": "two"}, "MIN:MAX"),
        ({"elastic": "2:3"}, "allows 2 to 3"),
        ({"elastic": "2", "servers": 1}, "--servers"),
        ({"elastic": "2", "environment": {"HPC_DL_COMM": "mpi"}}, "HPC_DL_COMM=mpi"),
        ({"elastic": "2", "hosts": ["a:2", "b"]}, "hold 3"),
        ({"elastic": "2", "discover": "/no/such"}, "chmod"),
        ({"spares": 1}, "--elastic"),
    ],
)
def test_what_cannot_be_is_refused_before_anything_starts(
    options: dict[str, object], message: str
) -> None:
    with pytest.raises(OptionError, match=message):
        Request(__file__, ranks=4, **options)  # type: ignore[arg-type]


# --- hangs ----------------------------------------------------------------------------------


def evict_ranks(
    tmp_path: Path, limits: str, hosts: Mapping[str, int], hangs: int, faulty: bool = False
) -> tuple[int, ElasticSupervisor, ShellStarter]:
    """Run a job in which the newest rank hangs, so many times; then stop it, unless it ends."""
    starter, size = ShellStarter(lambda number: "wait"), sum(hosts.values())
    plan = ElasticPlan(parse_limits(limits), size)
    supervisor = ElasticSupervisor(plan, [], starter, hosts, evicts_hung=True)
    evictor, roster = supervisor._evictor, supervisor._roster
    assert evictor is not None
    with ThreadPoolExecutor(1) as pool:
        code = pool.submit(supervisor.wait)
        try:
            for number in range(size - 1, size - 1 + hangs):
                # A member may connect before `start_member` has returned to the supervisor.
                assert wait_until(partial(supervisor._running.__contains__, number), 60)
                assert wait_until(partial(roster.connected.__contains__, number), 60)
                assert wait_until(lambda: supervisor._has_begun, 60)
                host = (supervisor._log.hosts[number],)
                evictor._evict(Hang("it sleeps", "rank", (1,), (number,), host, host * faulty))
                assert wait_until(partial(lambda n: n not in supervisor._running, number), 60)
            assert wait_until(lambda: len(read_restarts(tmp_path)) == hangs, 60)
        finally:
            if supervisor._code is None:
                supervisor._end(0, "the test is over")
            for process in starter.processes:
                process.kill()
        return code.result(60), supervisor, starter


@pytest.mark.parametrize(("limits", "gives_up"), [("1:2", False), ("2:2", True)])
def test_ranks_that_keep_hanging_are_not_replaced_forever(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limits: str, gives_up: bool
) -> None:
    monkeypatch.setenv("HPC_DL_RUN_DIR", str(tmp_path))
    code, _, starter = evict_ranks(tmp_path, limits, {"": 2}, hangs=3)
    assert starter.started == [0, 1, 2, 3]
    assert (code == HUNG) == gives_up


def test_a_host_that_is_at_fault_for_a_hang_is_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HPC_DL_RUN_DIR", str(tmp_path))
    (tmp_path / "slurm").mkdir()
    _, supervisor, starter = evict_ranks(tmp_path, "1:2", {"a": 1, "b": 1}, hangs=1, faulty=True)
    assert (supervisor._slots.hosts, starter.started) == ({"a": 1}, [0, 1])
    assert (tmp_path / "slurm" / "excluded").read_text() == "b\n"
