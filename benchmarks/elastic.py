"""Benchmark the goodput of a job that loses ranks at regular intervals.

    python benchmarks/elastic.py --picture docs/pictures/elastic.png

The same training run uses four ranks. A random one is killed every 30 s, and a replacement node is
available 20 s later. Three kinds of recovery are compared: replacing the lost rank while the others
continue, restarting from the newest checkpoint, and Horovod's elastic mode over Gloo.

The ranks share the CPUs, so steps mostly sleep to simulate an accelerator. Useful time is the
undisturbed duration of the steps that were not repeated. It is reported as a fraction of the time
of the running ranks, and of the time of the available nodes, which includes the startup of new
ranks. A restart does not have to wait for the replacement node.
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

RANKS, LEAST = 4, 2
TRAINING = Path(__file__).parent / "workloads" / "elastic_training.py"
#: The timeouts for the first step of all ranks, and for the end of a job.
START_TIMEOUT, END_TIMEOUT = 120.0, 30.0


class FailureSchedule(NamedTuple):
    """The failures that each job experiences."""

    seconds: float
    """The duration of the observation, from the first step on."""
    loss_every: float
    """The seconds between two failures; the first comes after half of this time."""
    node_after: float
    """The seconds until a replacement node is available."""
    step: float
    """The seconds per step."""


class Step(NamedTuple):
    """A step that was not repeated later."""

    time: float
    """The time at which the first rank completed it."""
    number: int
    size: int
    """The number of ranks."""


class Measured(NamedTuple):
    """The observed steps and failures of a job."""

    steps: list[Step]
    losses: list[float]
    """The times at which ranks were killed."""
    began: float
    ended: float


# --- jobs ----------------------------------------------------------------------------------


class Way:
    """A method of recovering from a rank failure."""

    name = ""
    waits_for_nodes = True
    """Whether the job runs with one rank less until a node is available."""

    def command(self, folder: Path, plan: FailureSchedule) -> list[str]:
        """Return the command of the job, which writes into ``folder``."""
        raise NotImplementedError

    def lose(self, process: int, folder: Path) -> None:
        """Prepare for a rank failure."""

    def add_nodes(self, folder: Path) -> None:
        """Provide a node for each rank that was lost long enough ago."""

    def _training(self, loop: str, folder: Path, plan: FailureSchedule) -> list[str]:
        options = {"--step": plan.step, "--losses": plan.loss_every}
        words = [str(word) for option in options.items() for word in option]
        return [str(TRAINING), loop, str(folder), *words]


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

    name, waits_for_nodes = "restart from a checkpoint", False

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
    """Run a job, kill ranks on schedule, and terminate it."""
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
    began, losses = time.time(), list[float]()
    while (now := time.time()) < began + plan.seconds:
        if job.poll() is not None:
            break  # which counts as time without a useful step
        way.add_nodes(folder)
        ranks = working_ranks(folder)
        if now > began + (len(losses) + 0.5) * plan.loss_every and ranks:
            process = chooser.choice(ranks)
            way.lose(process, folder)
            (folder / "lost").touch()
            os.kill(process, signal.SIGKILL)
            losses.append(time.time())
        time.sleep(0.05)
    return Measured(read_steps(folder), losses, began, began + plan.seconds)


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


def useful_share(found: Measured, plan: FailureSchedule, waits_for_nodes: bool) -> float:
    """Return the useful fraction of the available nodes' time."""
    steps = [step for step in found.steps if found.began < step.time <= found.ended]
    useful = sum(step.size for step in steps) * undisturbed(steps)
    absent = sum(min(plan.node_after, found.ended - loss) for loss in found.losses)
    present = RANKS * (found.ended - found.began) - (absent if waits_for_nodes else 0)
    return useful / present


def useful_share_of_ranks(found: Measured) -> float:
    """Return the useful fraction of the time of the ranks that took part in the steps."""
    steps = [step for step in found.steps if found.began < step.time <= found.ended]
    last = steps[-1]._replace(time=found.ended)
    spent = sum(b.size * (b.time - a.time) for a, b in itertools.pairwise([*steps, last]))
    return sum(step.size for step in steps[1:]) * undisturbed(steps) / spent


def undisturbed(steps: Sequence[Step]) -> float:
    """Return the duration of an undisturbed step."""
    return statistics.median(b.time - a.time for a, b in itertools.pairwise(steps))


def delays(found: Measured) -> tuple[list[float], list[float]]:
    """Return the extra time of the steps in which a rank failed, and in which one was admitted."""
    usual, losses, joins = undisturbed(found.steps), list[float](), list[float]()
    for before, step in itertools.pairwise(found.steps):
        if any(before.time < loss <= step.time for loss in found.losses):
            losses.append(step.time - before.time - usual)
        elif step.size > before.size:
            joins.append(step.time - before.time - usual)
    return losses, joins


def table(
    found: Mapping[str, Measured], shares: Mapping[str, float], plan: FailureSchedule
) -> Results:
    """Compare the recovery methods."""
    rows = []
    for name, measured in found.items():
        of_ranks = f"{useful_share_of_ranks(measured):.1%}"
        cells = [name, str(len(measured.losses)), of_ranks, f"{shares[name]:.1%}"]
        for extra in delays(measured):
            worst = f"{statistics.median(extra):.2f} ({max(extra):.2f})" if extra else "-"
            cells.append(worst)
        rows.append([*cells, f"{undisturbed(measured.steps):.3f}"])
    title = (
        f"{RANKS} ranks for {plan.seconds:.0f} s, one is killed every {plan.loss_every:g} s, "
        f"and replaced from {plan.node_after:g} s later on"
    )
    columns = (
        *("", "losses", "useful time of ranks", "of nodes"),
        *("s/failure (max)", "s/new rank", "s/step"),
    )
    return Results(title, columns, rows)


def draw(found: Mapping[str, Measured], path: str) -> None:
    """Plot the progress over time."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 4.2), dpi=120, layout="constrained")
    FigureCanvasAgg(figure)
    axes = figure.subplots()
    for name, measured in found.items():
        steps = [step for step in measured.steps if step.time > measured.began]
        done, times = 0.0, list[tuple[float, float]]()
        for step in steps:
            done += step.size * undisturbed(steps)
            times.append((step.time - measured.began, done))
        axes.plot(*zip(*times, strict=True), lw=1.5, label=name)
    seconds = max(measured.ended - measured.began for measured in found.values())
    axes.plot([0, seconds], [0, RANKS * seconds], color="0.7", lw=0.8, label="without failures")
    axes.set_xlabel("seconds")
    axes.set_ylabel("useful seconds of all ranks")
    axes.legend(frameon=False)
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path)


@click.command()
@click.option("--seconds", default=300.0, show_default=True, help="How long each job is observed.")
@click.option("--loss-every", default=30.0, show_default=True, help="Seconds between two failures.")
@click.option("--node-after", default=20.0, show_default=True, help="Seconds until a new node.")
@click.option("--step", default=0.1, show_default=True, help="Seconds per step.")
@click.option("--seed", default=1, show_default=True, help="Chooses the ranks that are killed.")
@click.option("--picture", help="The file for the plot.")
@click.option("--only", help="Run only the methods whose names contain this.")
def main(
    seconds: float,
    loss_every: float,
    node_after: float,
    step: float,
    seed: int,
    picture: str | None,
    only: str | None,
) -> None:
    """Compare elastic jobs with restarts, and with Horovod."""
    plan = FailureSchedule(seconds, loss_every, node_after, step)
    ways: list[Way] = [Elastic("tcp"), Elastic("torch"), Restart()]
    if reason := why_not_horovod():
        click.echo(f"without {Horovod.name}: {reason}")
    else:
        ways.append(Horovod(node_after))
    found, shares = dict[str, Measured](), dict[str, float]()
    for way in ways:
        if only is None or only in way.name:
            found[way.name] = run(way, plan, seed)
            shares[way.name] = useful_share(found[way.name], plan, way.waits_for_nodes)
            click.echo(f"{way.name}: {shares[way.name]:.1%} of the nodes' time was useful")
    show(table(found, shares, plan))
    if picture:
        draw(found, picture)


if __name__ == "__main__":
    main()
