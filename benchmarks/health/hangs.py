"""Inject eight kinds of hang, and check the diagnosis; count false alarms; measure the overhead.

The cut link needs root. torchfrtrace needs `tabulate`. To compare with NVIDIA's heartbeats, install
`nvidia-resiliency-ext`.

hpc_dl diagnoses each kind five times, and the other tools once. In ``hpc_dl.torch``, skipped or
mismatched collectives do not hang, but raise a ``MismatchError`` with the line. The recorded
figures of hpc_dl are from ``--no-compare --no-overhead``, with three or four jobs at a time.
"""

import importlib.util
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import NamedTuple

import click

from hpc_dl.health.detector import WAIT_SECONDS
from hpc_dl.health.records import read_hangs

sys.path.append(str(Path(__file__).parents[2] / "tests" / "support"))
from network_hosts import Hosts

SCRIPT = Path(__file__).absolute().parents[1] / "workloads" / "hangs_training.py"
KINDS = ("sleep", "gil", "sigstop", "loader", "read", "skipped", "mismatched", "link")
PAUSES = ("loader validation", "plain validation", "computation", "save", "compiler")
APIS = ("ddp", "hpc_dl")
TARGET_SECONDS = 15.0
HANG_TIMEOUT = 10
#: A healthy run pauses for longer than its hang timeout, and long enough for a wait to be reported.
PAUSE_SECONDS = int(WAIT_SECONDS) + 15
#: Seconds for a job to reach its fault, and then for an answer.
START_LIMIT, ANSWER_LIMIT = 300.0, 40.0

#: Times what the probe adds to each optimizer step and each batch.
HOOKS = """\
import time, torch
from hpc_dl.health import instrumentation
optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))], 0.1)
def measure():
    begin = time.thread_time()
    for _ in torch.utils.data.DataLoader(range(500), batch_size=None):
        optimizer.step()
    return (time.thread_time() - begin) / 500
before = min(measure() for _ in range(10))
instrumentation.watch_steps()
instrumentation.watch_loaders()
print(max(0.0, min(measure() for _ in range(10)) - before))
"""
_one_network = threading.Lock()


def ranks_for(kind: str) -> int:
    """Return the smallest job in which this fault has a culprit: some need a majority."""
    return 3 if kind in ("skipped", "mismatched", "link") else 2


class Trial(NamedTuple):
    """A job with one fault or pause."""

    api: str
    kind: str
    rank: int
    step: int
    seconds: int = 0

    @property
    def size(self) -> int:
        """The number of ranks."""
        return ranks_for(self.kind)

    @property
    def line(self) -> str:
        """The line at which the odd rank stops."""
        lines = enumerate(SCRIPT.read_text().splitlines(), 1)
        return next(f"{SCRIPT.name}:{n}" for n, text in lines if text.endswith(f"at: {self.kind}"))


class Result(NamedTuple):
    """The answer to a fault."""

    is_right: bool
    seconds: float
    text: str


@contextmanager
def started(command: Sequence[object], folder: Path) -> Iterator["subprocess.Popen[bytes]"]:
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    with (folder / "log").open("wb") as log:
        job = subprocess.Popen(
            [sys.executable, *map(str, command)],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    try:
        yield job
    finally:
        job.terminate()
        try:
            job.wait(20)
        except subprocess.TimeoutExpired:
            job.kill()
            job.wait()


def launch(trial: Trial, *options: object) -> list[object]:
    return ["-m", "hpc_dl.cli", "launch", "--run-dir", "run", *options, SCRIPT, *trial]


def wait_for_fault(job: "subprocess.Popen[bytes]", folder: Path) -> float:
    deadline, fault = time.monotonic() + START_LIMIT, folder / "fault"
    while not (fault.exists() and fault.read_text()):
        if job.poll() is not None or time.monotonic() > deadline:
            raise click.ClickException(f"no fault was injected:\n{(folder / 'log').read_text()}")
        time.sleep(0.05)
    return float(fault.read_text())


def wait_for_line(
    job: "subprocess.Popen[bytes]", folder: Path, pattern: str, since: float
) -> tuple[str, float]:
    """Return the first line of the job's output that matches, and the seconds until it appeared."""
    while True:
        is_over = job.poll() is not None or time.time() > since + ANSWER_LIMIT
        found = re.search(pattern, (folder / "log").read_text(errors="replace"))
        if found or is_over:
            return found[0] if found else "no answer", time.time() - since
        time.sleep(0.1)


def diagnose(trial: Trial, folder: Path) -> Result:
    """Run a job until it prints a diagnosis, or an error that prevents the hang."""
    is_link = trial.kind == "link"
    with (
        _one_network if is_link else nullcontext(),
        Hosts(trial.size, None) if is_link else nullcontext() as hosts,
    ):
        options: list[object] = ["-n", trial.size, "--grace", 1]
        if hosts:
            given = hosts.mpirun_options()
            place = given.index("--host")
            options += ["--hosts", ",".join(hosts.names)]
            options += [f"--mpirun-arg={word}" for word in given[:place] + given[place + 2 :]]
        with started(launch(trial, *options), folder) as job:
            since = wait_for_fault(job, folder)
            if hosts:
                hosts.cut(trial.rank)
                (folder / "cut").touch()
            pattern = r"(?<=hpc-dl: ).* for \d+ s.*|(?<=hpc-dl launch: ).*MismatchError.*"
            text, seconds = wait_for_line(job, folder, pattern, since)
            if hosts:
                hosts.reconnect(trial.rank)
    if hosts:
        is_right = text.startswith(f"the link between {hosts.names[trial.rank]} and")
    else:
        first = text.partition(";")[0]
        is_right = bool(re.match(rf"rank {trial.rank} on .* at {trial.line}\b", first))
        if "MismatchError" in text:
            is_right = bool(
                re.search(rf"Rank {trial.rank} is the odd one, at {trial.line}\b", text)
            )
    return Result(is_right and seconds <= TARGET_SECONDS, seconds, text)


def ask_torchfrtrace(trial: Trial, folder: Path) -> str:
    """Return what torchfrtrace makes of the dumps of the ranks that could write one."""
    command = ["-m", "torch.distributed.flight_recorder.fr_trace", "--prefix", "rank_", "traces"]
    with started([*command, "--allow-incomplete-ranks"], folder) as tool:
        tool.wait()
    log = (folder / "log").read_text()
    culprits = re.search(r"Culprit rank (\d+)|[Mm]issing ranks: \{(\d+)\}", log)
    if culprits:
        return "rank" if int(culprits[1] or culprits[2]) == trial.rank else "wrong rank"
    return f"fails ({log.splitlines()[-1][:60]})" if tool.returncode else "no culprit"


def ask_nvrx(trial: Trial, folder: Path) -> Result:
    """Run the job with heartbeats under ft_launcher, with the same 8 s of patience."""
    command = ["-m", "nvidia_resiliency_ext.fault_tolerance.launcher", "--max-restarts=0"]
    command += [
        "--rdzv-backend=c10d",
        "--rdzv-endpoint=127.0.0.1:0",
        f"--nproc-per-node={trial.size}",
    ]
    command += ["--ft-rank-heartbeat-timeout=8", "--ft-workload-check-interval=1"]
    with started([*command, SCRIPT, *trial._replace(api="nvrx")], folder) as job:
        since = wait_for_fault(job, folder)
        text, seconds = wait_for_line(job, folder, r".*Did not get subsequent heartbeat.*", since)
        time.sleep(3)
    return Result(trial.line in (folder / "log").read_text(), seconds, text)


def run_healthy(trial: Trial, folder: Path) -> tuple[int, int, int]:
    """Return the exit code of a job with a long pause, its recorded hangs and its lines on them."""
    with started(
        launch(trial, "-n", 2, "--hang-timeout", HANG_TIMEOUT, "--max-restarts", 0), folder
    ) as job:
        code = job.wait(START_LIMIT + PAUSE_SECONDS)
    log = (folder / "log").read_text()
    if code:
        click.echo(log)
    return code, len(read_hangs(folder / "run")), len(re.findall(r"hpc-dl: .* for \d+ s", log))


def show_overhead(folder: Path) -> None:
    with started(launch(Trial("ddp", "overhead", 0, 330, 1), "-n", 2), folder) as job:
        if job.wait(START_LIMIT):
            raise click.ClickException((folder / "log").read_text())
    probe, monitor = json.loads((folder / "overhead").read_text())
    with started(["-c", HOOKS], folder) as job:
        job.wait(START_LIMIT)
    hooks = float((folder / "log").read_text().split()[-1])
    click.echo(
        f"overhead in a rank: {probe + hooks / 0.1:.3%} of a 0.1 s step (thread {probe:.3%}, "
        f"hooks {hooks * 1e6:.1f} us/step); monitor: {monitor:.3%} of one core of the node"
    )


@click.command(help=__doc__)
@click.option("--seed", default=3702, show_default=True, help="Draws the ranks and steps.")
@click.option("--repeats", default=5, show_default=True, help="Runs of each kind of hang.")
@click.option("--healthy", default=30, show_default=True, help="Healthy runs.")
@click.option("--jobs", default=4, show_default=True, help="Concurrent runs.")
@click.option("--kind", "kinds", multiple=True, type=click.Choice(KINDS), default=KINDS)
@click.option("--api", "apis", multiple=True, type=click.Choice(APIS), default=APIS)
@click.option("--compare/--no-compare", default=True, help="Also run the other tools.")
@click.option("--overhead/--no-overhead", default=True, help="Measure the overhead.")
def main(
    seed: int,
    repeats: int,
    healthy: int,
    jobs: int,
    kinds: tuple[str, ...],
    apis: tuple[str, ...],
    compare: bool,
    overhead: bool,
) -> None:
    draw = random.Random(seed)
    trials = [
        Trial(
            APIS[(n + KINDS.index(kind)) % 2],
            kind,
            draw.randrange(ranks_for(kind)),
            draw.randrange(10, 40),
        )
        for n in range(repeats)
        for kind in kinds
    ]
    trials = [trial for trial in trials if trial.api in apis]
    calm = [
        Trial(
            APIS[n % 2], PAUSES[n % 5], draw.randrange(-1, 2), draw.randrange(5, 20), PAUSE_SECONDS
        )
        for n in range(healthy)
    ]
    with tempfile.TemporaryDirectory() as temporary, ThreadPoolExecutor(jobs) as pool:

        def folders(count: int) -> list[Path]:
            return [Path(tempfile.mkdtemp(dir=temporary)) for _ in range(count)]

        places, results = folders(len(trials)), []
        for trial, result in zip(trials, pool.map(diagnose, trials, places), strict=True):
            results.append(result)
            mark = "right" if result.is_right else "WRONG"
            click.echo(
                f"{mark} {result.seconds:4.1f} s {trial.kind}, {trial.api}, rank {trial.rank}: "
                f"{result.text}"
            )
        if results:
            right, slowest = sum(r.is_right for r in results), max(r.seconds for r in results)
            click.echo(f"right within 15 s: {right} of {len(results)}; slowest {slowest:.1f} s")
        first = {t.kind: (t, p) for t, p in zip(trials, places, strict=True) if t.api == "ddp"}
        for trial, place in first.values() if compare else ():
            click.echo(f"torchfrtrace, {trial.kind}: {ask_torchfrtrace(trial, place)}")
        if compare and importlib.util.find_spec("nvidia_resiliency_ext"):
            local = [trial for trial, _ in first.values() if trial.kind != "link"]
            answers = pool.map(ask_nvrx, local, folders(len(local)))
            for trial, result in zip(local, answers, strict=True):
                line = "with" if result.is_right else "without"
                click.echo(
                    f"resiliency-ext, {trial.kind}, rank {trial.rank}: {result.seconds:.1f} s, "
                    f"{line} the line: {result.text}"
                )
        outcomes = list(pool.map(run_healthy, calm, folders(len(calm))))
        for trial, (code, hangs, lines) in zip(calm, outcomes, strict=True):
            if code or hangs or lines > 1:
                click.echo(f"FALSE ALARM {trial}: exit code {code}, {hangs} hangs, {lines} lines")
        if outcomes:
            ended, hung, named = (sum(map(bool, column)) for column in zip(*outcomes, strict=True))
            click.echo(
                f"healthy runs: {len(outcomes)}, failed or ended: {ended}, taken for hung: {hung}, "
                f"with a line on the wait: {named}"
            )
        if overhead:
            show_overhead(*folders(1))
    click.echo(f"load average {os.getloadavg()[1]:.1f} on {os.cpu_count()} cores")


if __name__ == "__main__":
    main()
