"""Elastic jobs: lost ranks are replaced, and which ends of ranks end the job."""

import re
import signal
import subprocess
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from launches import TIMEOUT, Launch, Start, command, lend_hosts
from network_hosts import Hosts

from hpc_dl.comm.tcp.roster import CONNECTION_BROKEN

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

#: Counts steps on all ranks; tests put what they do into it.
STEPS = """
import signal
from pathlib import Path
import numpy as np
from hpc_dl import world
from hpc_dl.errors import Interrupted
from hpc_dl.world.membership import enter_job, update_members
HERE = Path(__file__).parent
BEFORE
world.init_framework()
comm, step = world.current().comm, np.zeros(1, np.int64)
if comm.is_new:
    enter_job(comm)
    comm.broadcast(step)
world.current().unfinished["last"] = comm.barrier  # not for ranks that were told to leave
while not (step[0] >= 50 and DONE):  # however long new ranks take to start
    assert comm.allreduce(np.ones(1))[0] == comm.size
    step += 1
    comm.member.steps = int(step[0])
    time.sleep(0.01)
    HOOK
    if update_members(comm):
        comm.broadcast(step)
print("done at", step[0], "with", comm.size, flush=True)
"""


def steps(hook: str, done: str = "True", before: str = "") -> str:
    hook = hook.replace("\n", "\n    ")
    return STEPS.replace("HOOK", hook).replace("DONE", done).replace("BEFORE", before)


@pytest.fixture
def launch_elastic(launch: Launch) -> Launch:
    def launch_elastic(text: str, *options: object, ranks: int = 3):
        return launch(text, options=("--timeout", TIMEOUT / 2, *options), ranks=ranks)

    return launch_elastic


@pytest.fixture
def hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A program that prints the hosts of a file; they are all this machine."""
    agent, script = tmp_path / "ssh", tmp_path / "hosts.sh"
    agent.write_text('#!/bin/sh\nshift\nexec sh -c "$*"\n')
    script.write_text(f"#!/bin/sh\ncat '{tmp_path}/my jobs/hosts'\n")
    for program in (agent, script):
        program.chmod(0o755)
    monkeypatch.setenv("HPC_DL_SSH", str(agent))
    return script


def ends(out: str) -> list[tuple[int, ...]]:
    """Return the number of each rank that came to the end, the step, and the number of ranks."""
    found = re.findall(r"\[(\d+)\] done at (\d+) with (\d+)", out)
    return sorted(tuple(map(int, end)) for end in found)


@pytest.mark.promise("elastic training without restarting the surviving ranks")
def test_lost_ranks_are_replaced(launch_elastic: Launch) -> None:
    """One is killed, and one stopped; the first that is to replace them fails."""
    hook = """
if RANK == 1 and step[0] == 20: os.kill(os.getpid(), signal.SIGKILL)
if RANK == 2 and step[0] == 30: os.kill(os.getpid(), signal.SIGSTOP)"""
    before = "if RANK == 3: raise ValueError('no GPU here')"
    script = steps(hook, "comm.size == 3 and not {1, 2} & {*comm.members}", before)
    done = launch_elastic(script, "--elastic", "1:3")
    assert done.code == 0, done.err
    ended = ends(done.out)
    assert [rank for rank, *_ in ended] == [0, 4, 5]
    assert len({tuple(rest) for _, *rest in ended}) == 1
    # The launcher waits only a second for the exit code, which a busy machine may deliver later.
    cause = f"was killed by signal 9|is lost: {CONNECTION_BROKEN}"
    assert re.search(rf"2 ranks after step \d+: rank 1 ({cause})", done.err), done.err
    assert "rank 2 is lost: it sent no heartbeat" in done.err
    assert "[3] ValueError: no GPU here" in done.err


@pytest.mark.slow
def test_a_sharded_optimizer_survives_a_rank(launch_elastic: Launch) -> None:
    """It ends with the weights of a whole one, also on the rank that replaces the lost one."""
    script = """
import copy, signal
from pathlib import Path
import torch
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.jobs.training.membership import members

def train(model, optimizer, step):
    optimizer.zero_grad()
    model(torch.full((2, 512), 1 / (1 + step))).square().mean().backward()
    optimizer.step()

hvd.init()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(512, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))
whole = copy.deepcopy(model)
optimizer = hvd.DistributedOptimizer(torch.optim.Adam(model.parameters()), shard="optimizer")
with Checkpointer(Path(__file__).parent / "checkpoints") as checkpoint:
    checkpoint.track(model=model, optimizer=optimizer)
    step = checkpoint.restore() or 0
    while step % 10 or len(members()) < 4 or 1 in members():
        if RANK == 1 and step == 5:
            os.kill(os.getpid(), signal.SIGKILL)
        train(model, optimizer, step)
        step += 1
        checkpoint.step(step)
        time.sleep(0.02)
alone = torch.optim.Adam(whole.parameters())
for number in range(step):
    train(whole, alone, number)
for here, there in zip(model.parameters(), whole.parameters()):
    torch.testing.assert_close(here, there)
print("done at", step, "with", hvd.size(), flush=True)
"""
    done = launch_elastic(script, "--elastic", "1:4", ranks=4)
    assert done.code == 0, done.err
    assert [rank for rank, *_ in ends(done.out)] == [0, 2, 3, 4]


@pytest.mark.slow
def test_strategies_go_on_without_lost_ranks(launch_elastic: Launch) -> None:
    """One is killed under each."""
    script = """
import signal
if RANK > 3: raise ValueError("not needed")
from hpc_dl import world
from hpc_dl.testing.strategies import LeastSquares, begin
world.init_framework()
comm = world.current().comm
for victim, strategy in enumerate(("gossip", "round_robin", "parameter_server"), 1):
    model = LeastSquares()
    runner = begin(strategy, comm, model, "none", strategy)
    for step in range(60):
        if (RANK, step) == (victim, 20): os.kill(os.getpid(), signal.SIGKILL)
        model.compute_gradient(step, RANK)
        runner.step(1.0)
    runner.finish()
    learned = model.distance() < 0.5 * LeastSquares().distance()
    print("end", strategy, comm.size, learned, model.flat.sum(), flush=True)
"""
    done = launch_elastic(script, "--elastic", "1:4", ranks=4)
    assert done.code == 0, done.err
    ended = re.findall(r"\] end (\w+) (\d) True (.*)", done.out)
    assert sorted(Counter(ended).values()) == [1, 2, 3]  # with the same weights
    assert Counter(size for _, size, _ in ended) == {"3": 3, "2": 2, "1": 1}


@pytest.mark.slow
def test_an_error_on_a_rank_that_works_ends_the_job(launch_elastic: Launch) -> None:
    script = steps("if RANK == 1: raise ValueError('no such layer')")
    done = launch_elastic(script, "--elastic", "1:3")
    assert done.code == 1
    assert "rank 1 failed with exit code 1: ValueError: no such layer" in done.err
    assert "[1] ValueError: no such layer" in done.err


@pytest.mark.slow
def test_ranks_follow_the_hosts(launch_elastic: Launch, hosts: Path) -> None:
    """A slot is taken away, a host is added, and a spare rank replaces a lost one at once."""
    before = """
if not (HERE / "hosts").exists(): (HERE / "hosts").write_text("a:2")"""
    hook = """
if RANK == 0 and step[0] == 20: (HERE / "hosts").write_text("a:1\\nb:3")
if RANK == 0 and comm.size == 3 and 1 not in comm.members and len(comm._member._nodes) == 5:
    (HERE / "hosts").write_text("nonsense: 3")
    os.kill(os.getpid(), signal.SIGKILL)"""
    script = steps(hook, "comm.size == 3 and 0 not in comm.members", before)
    (hosts.parent / "my jobs").mkdir()
    (hosts.parent / "my jobs" / "hosts").write_text("a:2")
    done = launch_elastic(script, "--elastic", "2:3", "--discover", hosts, "--spares", 1, ranks=2)
    assert done.code == 0, done.err
    assert [rank for rank, *_ in ends(done.out)] == [2, 3, 4], done.err


@pytest.fixture
def three(monkeypatch: pytest.MonkeyPatch) -> Iterator[Hosts]:
    for hosts in lend_hosts(3, None):
        monkeypatch.setenv("HPC_DL_SSH", str(hosts.agent))
        yield hosts


@pytest.mark.slow
def test_a_host_that_was_cut_off_is_used_again(three: Hosts, write: Callable[[str], Path]) -> None:
    script = write(steps("time.sleep(0.1)", "comm.size == 3 and 1 not in comm.members"))
    options = ("--hosts", "h1:1,h2:1,h3:1", "--elastic", 2, "--timeout", TIMEOUT / 2)
    with subprocess.Popen(
        command(*options, script), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as job:
        assert job.stderr is not None
        said = [job.stderr.readline()]  # the ranks are connected
        three.cut(1)
        while job.poll() is None and "launch: 2 ranks" not in said[-1]:
            said.append(job.stderr.readline())
        three.reconnect(1)
        out, rest = job.communicate(timeout=TIMEOUT)
    assert job.returncode == 0, "".join(said) + rest
    assert "rank 1 (h2) is lost: " in said[-1]
    assert re.search(r"3 ranks.*: rank \d+ \(h2\) was admitted", rest)
    assert len(ends(out)) == 3


@pytest.mark.slow
def test_a_job_that_is_told_to_stop_saves_and_replaces_no_rank(start: Start) -> None:
    before = """
from hpc_dl.checkpoint.scheduling.stop import StopWatcher
watcher = StopWatcher().__enter__()"""
    hook = """
if step[0] == 20 and comm.rank == 0: print("ready", flush=True)
if comm.allreduce(np.array([watcher.reason_to_stop(0.0) or 0]))[0]: raise Interrupted("saved")"""
    job = start(steps(hook, "False", before), options=("--elastic", "1:2", "--timeout", TIMEOUT))
    assert job.stdout is not None
    assert job.stdout.readline() == "[0] ready\n"
    job.send_signal(signal.SIGTERM)
    _, errors = job.communicate(timeout=TIMEOUT)
    assert job.returncode == 75, errors
    assert "hpc-dl launch: saved" in errors
    assert "admitted" not in errors


@pytest.mark.slow
def test_a_job_with_too_few_ranks_starts_again(launch_elastic: Launch) -> None:
    before = "if RANK > 1: os.kill(os.getpid(), signal.SIGKILL)"
    hook = """
mark = HERE / "mark"
if RANK == 1 and step[0] == 20 and not mark.exists():
    mark.touch()
    os.kill(os.getpid(), signal.SIGKILL)"""
    options = ("--elastic", "2:2", "--elastic-timeout", 1.5, "--max-restarts", 1)
    done = launch_elastic(steps(hook, before=before), *options, ranks=2)
    assert done.code == 0, done.err
    assert "there were fewer than 2 ranks for 1.5 s" in done.err
    assert "restarting (1 of 1)" in done.err
    assert ends(done.out) == [(0, 50, 2), (1, 50, 2)]
