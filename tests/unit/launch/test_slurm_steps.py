"""One ``srun`` step per node of an elastic job, with real agents and a mock of srun."""

import os
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from waiting import wait_until

from hpc_dl.comm.tcp.roster import Roster, local_addresses
from hpc_dl.core import size_limits
from hpc_dl.errors import LaunchError, OptionError
from hpc_dl.launch import members
from hpc_dl.launch.elastic.starters import JobProcesses, Location, Process
from hpc_dl.launch.slurm import members as slurm_members
from hpc_dl.launch.slurm.members import StepStarter
from hpc_dl.launch.slurm.render import JobSpec, render
from hpc_dl.launch.slurm.settings import merge
from hpc_dl.launch.slurm.slingshot import request_job_vni
from hpc_dl.launch.staging import wrapper

pytestmark = pytest.mark.system

SRUN = """#!/bin/bash
echo "$*" >>"${0%/*}/steps"
while [[ $1 == --* ]]; do
    [[ $1 == --refused ]] && exit 1
    [[ $1 == --unreachable ]] && exit 233
    [[ $1 == --ntasks=* ]] && tasks=${1#*=}
    shift
done
for ((task = 0; task < tasks; task++)); do SLURM_LOCALID=$task "$@" & done
wait
"""
RANK = 'echo "$SLURM_LOCALID $PPID $$ $SLINGSHOT_VNIS" >"$0/tmp$$"; mv "$0/tmp$$" "$0/$HPC_DL_RANK"'
EXEC = "import os, sys; os.execvp('sh', ['sh', '-c', *sys.argv[1:]])"


class Node:
    """A node with two slots, whose ranks record where they run, and then sleep."""

    def __init__(self, folder: Path, *options: str):
        self.folder, self.roster = folder, Roster(0, begins=False)
        self.nodes = SimpleNamespace(hosts={"a": 2}, job_of={"a": "7"})
        self.starter = StepStarter(self.nodes, 4, options)  # type: ignore[arg-type]
        command = [sys.executable, "-ISc", EXEC, f"{RANK}; exec sleep 100", str(folder)]
        self._job = JobProcesses(2, 0, command)

    def start(self, number: int, slot: int) -> Process:
        where = Location("a", slot, 2)
        return self.starter.start_member(self._job, self.roster, number, where).process

    def record(self, number: int) -> SimpleNamespace:
        assert wait_until((self.folder / str(number)).exists, 120)
        task, agent, rank, vnis = (self.folder / str(number)).read_text().split()
        return SimpleNamespace(task=int(task), agent=int(agent), rank=int(rank), vnis=vnis)

    def steps(self) -> list[str]:
        return (self.folder / "steps").read_text().splitlines()


@pytest.fixture
def node(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Node]:
    for name, text in {"srun": SRUN, "scontrol": "#!/bin/sh\n"}.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("SLINGSHOT_VNIS", "11,22")
    made = Node(tmp_path, getattr(request, "param", "--cpu-bind=mask_cpu:f,f0"))
    yield made
    made.starter.close()
    made.roster.close()


def exit_code(process: Process) -> int | None:
    wait_until(lambda: process.poll() is not None, 60)
    return process.poll()


def is_gone(process: int) -> bool:
    try:
        return ") Z " in Path(f"/proc/{process}/stat").read_text()
    except OSError:
        return True


def test_ranks_fail_and_are_replaced_alone(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = node.start(0, 0), node.start(1, 1)
    assert [node.record(number).task for number in (0, 1)] == [0, 1]
    assert node.record(0).vnis == "22,11"
    (step,) = node.steps()
    assert {"--ntasks=2", "--cpus-per-task=4", "--cpu-bind=mask_cpu:f,f0"} <= set(step.split())
    assert node.roster.secret not in step

    # The replacement of a rank is a child of the same task, so it has the same binding.
    os.kill(node.record(1).rank, signal.SIGKILL)
    assert exit_code(second) == -signal.SIGKILL
    third = node.start(2, 1)
    assert node.record(2).agent == node.record(1).agent
    assert len(node.steps()) == 1

    # A lost agent takes its rank with it, and needs another step.
    os.kill(node.record(2).agent, signal.SIGKILL)
    assert exit_code(third) == 255
    assert wait_until(lambda: is_gone(node.record(2).rank), 60)
    fourth = node.start(3, 1)
    assert node.record(3).task == 1
    assert len(node.steps()) == 2

    # Signals reach a rank from the launcher, and from Slurm through its task.
    assert first.poll() is None
    first.send_signal(signal.SIGUSR2)
    os.kill(node.record(3).agent, signal.SIGUSR1)
    assert (exit_code(first), exit_code(fourth)) == (-signal.SIGUSR2, -signal.SIGUSR1)

    # The steps end on a node that is given back, as the job that has lent it waits for that.
    monkeypatch.setattr(slurm_members, "_END_TIMEOUT", 1000.0)
    node.nodes.hosts = {}
    assert wait_until(lambda: is_gone(first.pid) and is_gone(fourth.pid), 60)


@pytest.mark.parametrize("node", ["--refused"], indirect=True)
def test_ranks_get_the_exit_code_of_a_step_that_does_not_start(node: Node) -> None:
    assert [exit_code(rank) for rank in (node.start(0, 0), node.start(1, 1))] == [1, 1]


@pytest.mark.parametrize("node", ["--unreachable"], indirect=True)
def test_a_rank_on_a_node_that_srun_cannot_reach_is_lost(node: Node) -> None:
    assert exit_code(node.start(0, 0)) == 255


@pytest.mark.slow
def test_a_rank_is_lost_if_its_agent_does_not_confirm_a_kill(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    rank = node.start(0, 0)
    agent = node.record(0).agent
    monkeypatch.setattr(slurm_members, "_END_TIMEOUT", 0.1)
    os.kill(agent, signal.SIGSTOP)
    try:
        rank.kill()
        assert exit_code(rank) == 255
    finally:
        os.kill(agent, signal.SIGCONT)
    assert wait_until(lambda: is_gone(node.record(0).rank), 60)


@pytest.mark.parametrize(
    ("switch", "parameters", "options", "expected"),
    [
        ("none", "(null)", "--a", "--a"),
        ("hpe_slingshot", "job_vni,single_node_vni=user", "--a", "--network=V --a"),
        ("hpe_slingshot", "job_vni=all,single_node_vni", "--network=x", "--network=x,V"),
        ("hpe_slingshot", "job_vni=all,single_node_vni", "--network x sh", "--network x,V sh"),
        ("hpe_slingshot", "job_vni=none,single_node_vni", "--a", None),
        ("hpe_slingshot", "(null)", "--a", None),
    ],
)
def test_steps_request_the_vni_of_the_job_where_slurm_allows_it(
    switch: str, parameters: str, options: str, expected: str | None
) -> None:
    config = f"SwitchParameters        = {parameters}\nSwitchType              = switch/{switch}\n"
    warnings: list[str] = []
    found = " ".join(request_job_vni(options.split(), config, warnings.append))
    assert found == (expected or options).replace("V", "single_node_vni,job_vni")
    assert ["job_vni" in warning for warning in warnings] == ([] if expected else [True])


@pytest.mark.parametrize("script", [["/data"], ["-m", "/data"]])
@pytest.mark.parametrize("agent", [[], [*slurm_members.AGENT_MODULE, "1@host:1"]])
def test_staged_data_replaces_only_arguments_of_the_script(
    agent: list[str], script: list[str]
) -> None:
    text = wrapper.script(wrapper.Copies("/data", data={os.uname().nodename: "/copy"}))
    words = [*agent, *members.WORKER_MODULE, *script]
    command = ["bash", "-c", text, "wrapper", "echo", *words, "/data"]
    assert subprocess.check_output(command, text=True, timeout=60).split() == [*words, "/copy"]


def test_the_roster_is_reached_by_the_interface_of_the_site(
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert local_addresses("lo") == local_addresses("absent0,lo") == ["127.0.0.1"]
    assert not caplog.text
    assert local_addresses("absent0") == local_addresses()
    assert "'absent0' has no IPv4 address" in caplog.text


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--workers=8200 --servers=0 --elastic=2", "at most 8192 ranks on 1024 nodes"),
        ("--workers=513 --servers=1", "at most 512 workers"),
    ],
)
def test_a_job_that_is_too_large_starts_nothing(
    options: str, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "environ", dict(os.environ))
    monkeypatch.setattr(subprocess, "Popen", None)
    result = CliRunner().invoke(members.main, [*options.split(), "train.py"])
    assert result.exit_code == 2
    assert message in result.output


@pytest.mark.parametrize("ranks", [1, 16])
def test_it_is_refused_at_submission(
    ranks: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = min(size_limits.MAX_ELASTIC_NODES, size_limits.MAX_ELASTIC_RANKS // ranks)
    paths = dict.fromkeys(("folder", "run", "log", "python", "supervisor"), tmp_path)
    work = JobSpec(name="a", title="a.py", command=("a.py",), **paths)  # type: ignore[arg-type]
    largest = {"nodes": nodes, "tasks_per_node": ranks, "keep_running": True}
    assert "launch.members" in render("elastic", merge(largest), work)
    with pytest.raises(OptionError, match="at most 8192 ranks on 1024 nodes"):
        render("elastic", merge(largest, {"grow_nodes": 1}), work)
    monkeypatch.setenv(size_limits.IGNORE_SIZE_LIMITS, "1")
    script = render("elastic", merge(largest, {"grow_nodes": 1}), work)
    assert f"export {size_limits.IGNORE_SIZE_LIMITS}=1\n" in script


def test_the_limit_on_open_files_is_raised() -> None:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    hard = before[1]
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (1000, hard))
        members.raise_file_limit(8, 2)
        assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > 1000
        with pytest.raises(LaunchError, match=f"the limit is {hard} "):
            members.raise_file_limit(hard, 2)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
