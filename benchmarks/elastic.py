"""Benchmark the work that a job loses when a rank fails.

    python benchmarks/elastic.py [--rounds 5] [--node-after 20] [--comm tcp]

A job trains on three ranks, until a random one is killed and all three train again. Three kinds of
recovery take turns: replacing the lost rank while the others continue, restarting from a checkpoint
that is saved every second, and Horovod's elastic mode over Gloo, which commits every step. Each
failure gets a new job, so that no method pays for a backoff or for an earlier failure.

The ranks share the CPUs, so steps mostly sleep to simulate an accelerator. Lost work is the time by
which the job falls behind an uninterrupted one. It includes repeated steps, and the absent rank's
time until its replacement trains. A restart does not have to wait for ``--node-after``.
"""

import importlib.util
import itertools
import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, NamedTuple

import click
from printing import Results, show

RANKS = 3
LEAST = 2
#: The steps of all ranks that show that a job has recovered.
RECOVERED_STEPS = 3
TRAINING = Path(__file__).parent / "workloads" / "elastic_training.py"
#: The timeouts for the first step of all ranks, and for the end of a job.
START_TIMEOUT, END_TIMEOUT = 120.0, 30.0
#: A Horovod rank that is not waiting for the dead one notices the failure only after this timeout,
#: which defaults to 30 s. It also limits the rendezvous, and so must cover a new rank's imports.
GLOO_TIMEOUT = 5


class FailureSchedule(NamedTuple):
    """The failure that each job experiences."""

    seconds: float
    """The period over which throughput is computed, and the longest observation."""
    node_after: float
    """The seconds until a replacement node is available."""
    step: float
    """The seconds per step."""


class Step(NamedTuple):
    """A step that was not repeated later."""

    time: float
    """The time at which the last rank completed it."""
    number: int
    size: int
    """The number of ranks."""


class Measured(NamedTuple):
    """The observed steps and the failure of a job."""

    steps: list[Step]
    killed: float
    began: float
    ended: float


# --- jobs ----------------------------------------------------------------------------------


class Way:
    """A method of recovering from a rank failure."""

    name = ""

    def command(self, folder: Path, plan: FailureSchedule) -> list[str]:
        """Return the command of the job, which writes into ``folder``."""
        raise NotImplementedError

    def lose(self, process: int, folder: Path) -> None:
        """Prepare for a rank failure."""

    def add_nodes(self, folder: Path) -> None:
        """Provide a node for each rank that was lost long enough ago."""

    def _training(self, loop: str, folder: Path, plan: FailureSchedule) -> list[str]:
        return [str(TRAINING), loop, str(folder), "--step", str(plan.step)]


class Elastic(Way):
    """Recovery by replacing lost ranks while the others continue."""

    def __init__(self, comm: str = "tcp"):
        self.name, self._comm = f"elastic, over {comm}", comm

    def command(self, folder: Path, plan: FailureSchedule) -> list[str]:
        launch = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", str(RANKS)]
        options = ["--elastic", f"{LEAST}:{RANKS}", "--env", f"HPC_DL_COMM={self._comm}"]
        training = self._training("hpc_dl", folder, plan)
        return [*launch, *options, *training, "--node-after", str(plan.node_after)]


class Restart(Way):
    """Recovery by restarting the job from a checkpoint."""

    name = "restart from a checkpoint"

    def command(self, folder: Path, plan: FailureSchedule) -> list[str]:
        launch = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", str(RANKS)]
        return [*launch, "--max-restarts", "1000", *self._training("hpc_dl", folder, plan)]


class Horovod(Way):
    """Horovod's elastic mode. It blacklists a failed host, so each rank needs its own."""

    name = "Horovod's elastic mode"

    def __init__(self, node_after: float):
        self._names = _names_of_this_host()
        self._hosts = {next(self._names): 0.0 for _ in range(RANKS)}
        """The time at which each host becomes available."""
        self._node_after = node_after

    def command(self, folder: Path, plan: FailureSchedule) -> list[str]:
        script = folder / "hosts.sh"
        script.write_text(f'#!/bin/sh\ncat "{folder}/hosts"\n')
        script.chmod(0o700)
        self.add_nodes(folder)
        launch = [sys.executable, "-m", "horovod.runner.launch", "--gloo", "-np", str(RANKS)]
        limits = ["--min-np", str(LEAST), "--max-np", str(RANKS), "--network-interfaces", "lo"]
        limits += ["--gloo-timeout-seconds", str(GLOO_TIMEOUT)]
        discovery = ["--host-discovery-script", str(script), sys.executable]
        return [*launch, *limits, *discovery, *self._training("horovod", folder, plan)]

    def lose(self, process: int, folder: Path) -> None:
        variables = Path(f"/proc/{process}/environ").read_bytes().decode().split("\0")
        host = next(v.partition("=")[2] for v in variables if v.startswith("HOROVOD_HOSTNAME="))
        del self._hosts[host]
        self._hosts[next(self._names)] = time.time() + self._node_after
        self.add_nodes(folder)

    def add_nodes(self, folder: Path) -> None:
        present = [name for name, begins in self._hosts.items() if begins <= time.time()]
        part = folder / "hosts.part"
        part.write_text("".join(f"{name}:1\n" for name in present))
        part.rename(folder / "hosts")


def _names_of_this_host() -> Iterator[str]:
    """Yield spellings of localhost, which Horovod treats as different hosts."""
    for pair in itertools.product(*((c, c.upper()) for c in "localhost")):
        yield "".join(pair)


def why_not_horovod() -> str:
    """Return why Horovod's elastic mode cannot run here; "" if it can."""
    if importlib.util.find_spec("horovod") is None:
        return "Horovod is not installed: make horovod"
    import horovod.torch

    return "" if horovod.torch.gloo_built() else "Horovod was built without Gloo"


def run(way: Way, plan: FailureSchedule, seed: int) -> Measured:
    """Run a job, kill a rank, and terminate the job once it has recovered."""
    chooser = random.Random(seed)
    with tempfile.TemporaryDirectory() as name, open(Path(name, "output"), "w+") as output:
        folder = Path(name)
        with subprocess.Popen(
            way.command(folder, plan),
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        ) as job:
            try:
                return _disturb(way, plan, folder, job, output, chooser)
            finally:
                _end(job, folder)


def _disturb(
    way: Way,
    plan: FailureSchedule,
    folder: Path,
    job: "subprocess.Popen[bytes]",
    output: IO[str],
    chooser: random.Random,
) -> Measured:
    start = time.time()
    while len(working_ranks(folder)) < RANKS:
        if job.poll() is not None or time.time() > start + START_TIMEOUT:
            output.seek(0)
            raise click.ClickException(f"{way.name}: the job did not begin:\n{output.read()}")
        time.sleep(0.05)
    # The failure comes after the first save, at a random point between two saves.
    time.sleep(1.5 + chooser.random())
    began = read_steps(folder)[0].time
    process = chooser.choice(working_ranks(folder))
    way.lose(process, folder)
    (folder / "lost").touch()
    os.kill(process, signal.SIGKILL)
    killed = time.time()
    while time.time() < began + plan.seconds and job.poll() is None:
        way.add_nodes(folder)
        steps = read_steps(folder)
        if has_recovered(steps, killed):
            return Measured(steps, killed, began, steps[-1].time)
        time.sleep(0.1)
    return Measured(read_steps(folder), killed, began, began + plan.seconds)


def has_recovered(steps: Sequence[Step], killed: float) -> bool:
    """Return whether all ranks train again, and have repeated every step that was lost."""
    complete = [step for step in steps if step.time > killed and step.size == RANKS]
    newest = max(step.number for step in steps)
    return len(complete) >= RECOVERED_STEPS and complete[-1].number == newest


def working_ranks(folder: Path) -> list[int]:
    """Return the processes that have completed a step and still run, in order."""
    processes = sorted(int(path.stem) for path in folder.glob("*.steps") if path.stat().st_size)
    return [process for process in processes if Path(f"/proc/{process}").exists()]


def read_steps(folder: Path) -> list[Step]:
    """Return the last execution of each step."""
    found: dict[int, Step] = {}
    for path in folder.glob("*.steps"):
        for line in path.read_text().splitlines():
            written, number, size = line.split()
            step = Step(float(written), int(number), int(size))
            other = found.get(step.number)
            if other is None or step.time > other.time:
                found[step.number] = step
    return sorted(found.values())


def _end(job: "subprocess.Popen[bytes]", folder: Path) -> None:
    """Terminate the launcher and the ranks."""
    job.terminate()
    try:
        job.wait(END_TIMEOUT)
    except subprocess.TimeoutExpired:
        job.kill()
    for process in working_ranks(folder):
        os.kill(process, signal.SIGKILL)


# --- results -------------------------------------------------------------------------------


def lost_seconds(found: Measured) -> float:
    """Return the time by which the job has fallen behind an uninterrupted one."""
    rank_steps = sum(step.size for step in found.steps[1:])  # The first step ends at `began`.
    return found.ended - found.began - rank_steps / RANKS * undisturbed(found.steps)


def undisturbed(steps: Sequence[Step]) -> float:
    """Return the duration of an undisturbed step."""
    return statistics.median(b.time - a.time for a, b in itertools.pairwise(steps))


def longest_pause(found: Measured) -> float:
    """Return the longest time without progress, beyond the duration of a step."""
    times = [found.began, *(step.time for step in found.steps), found.ended]
    return max(b - a for a, b in itertools.pairwise(times)) - undisturbed(found.steps)


def table(found: Mapping[str, Sequence[Measured]], plan: FailureSchedule) -> Results:
    """Compare the recovery methods."""
    rows = []
    for name, jobs in found.items():
        recovered = sum(has_recovered(job.steps, job.killed) for job in jobs)
        row = [name, f"{recovered} of {len(jobs)}"]
        pauses = [longest_pause(job) for job in jobs]
        lost = [lost_seconds(job) for job in jobs]
        for values in (pauses, lost):
            row.append(f"{statistics.median(values):.2f} ({min(values):.2f}-{max(values):.2f})")
        row.append(f"{1 - statistics.median(lost) / plan.seconds:.0%}")
        row.append(f"{statistics.median(undisturbed(job.steps) for job in jobs):.3f}")
        rows.append(row)
    title = f"one of {RANKS} ranks is killed, new node after {plan.node_after:g} s: median (range)"
    throughput = f"throughput over {plan.seconds:g} s"
    return Results(title, ("", "recovered", "pause, s", "work lost, s", throughput, "s/step"), rows)


@click.command()
@click.option("--rounds", default=5, show_default=True, help="Failures for each method.")
@click.option("--seconds", default=60.0, show_default=True, help="The longest observation.")
@click.option("--node-after", default=0.0, show_default=True, help="Seconds until a new node.")
@click.option("--step", default=0.1, show_default=True, help="Seconds per step.")
@click.option("--seed", default=1, show_default=True, help="Chooses the ranks that are killed.")
@click.option("--comm", multiple=True, default=["tcp", "torch"], help="An elastic job's transport.")
@click.option("--only", default="", help="Run only the methods whose names contain this.")
def main(
    rounds: int,
    seconds: float,
    node_after: float,
    step: float,
    seed: int,
    comm: Sequence[str],
    only: str,
) -> None:
    """Compare elastic jobs with restarts, and with Horovod."""
    plan = FailureSchedule(seconds, node_after, step)
    if reason := why_not_horovod():
        click.echo(f"without {Horovod.name}: {reason}")
    found: dict[str, list[Measured]] = {}
    for number in range(rounds):
        ways: list[Way] = [*map(Elastic, comm), Restart()]
        if not reason:
            ways.append(Horovod(node_after))
        for way in ways:
            if only in way.name:
                job = run(way, plan, seed + number)
                found.setdefault(way.name, []).append(job)
                click.echo(
                    f"{way.name}: paused {longest_pause(job):.2f} s, lost {lost_seconds(job):.2f} s"
                )
        show(table(found, plan))


if __name__ == "__main__":
    main()
