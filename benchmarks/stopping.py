"""Count the steps that a job loses when Slurm stops it, against plain sbatch jobs. Needs root.

One peer runs under torchrun, and saves on SIGTERM. The other asks Slurm for the same warning as
hpc_dl does, and runs directly under srun, so that its own handler receives it.

Each job runs on the cluster of ``tests/cluster``. The jobs of one event and round run side by side.
"""

import argparse
import math
import os
import re
import shlex
import shutil
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from printing import Results, markdown

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT / "tests" / "support"), str(ROOT / "tests" / "cluster")]

from slurm_cluster import MAIN, Cluster  # noqa: E402
from waiting import wait_until  # noqa: E402

TRAINING = ROOT / "benchmarks" / "stopped_training.py"
#: The partition of each event. The first one shares no nodes with the others.
EVENTS = {
    "time limit": "renamed",
    "scancel": "main",
    "preemption with grace": "main",
    "preemption without grace": "cancel",
}
#: The children of each script, and for a shell script how often it runs.
SCRIPTS = {
    "loader workers": ("loader", ""),
    "spawned pool": ("pool", ""),
    "subprocess": ("subprocess", ""),
    "torchrun in a shell script": ("loader", "node"),
    "srun torchrun in a shell script": ("pool", "job"),
}
#: The ways of saving that ``stopped_training.py`` has, with hpc_dl's first.
SAVERS = ("checkpointer", "sigterm", "warning")
WARN_SECONDS = 30
TIMEOUT = 900.0


class Cell(NamedTuple):
    """A job, and the directory in which it counts its steps."""

    job: str
    folder: Path

    @property
    def steps(self) -> int:
        """The number of completed steps."""
        path = self.folder / "steps"
        return len(path.read_text().split()) if path.exists() else 0

    @property
    def saved(self) -> int:
        """The step of the last complete checkpoint, or 0."""
        paths = [*self.folder.glob("step-*.pt"), *self.folder.glob("*/step-*/manifest.json")]
        return max((int(re.findall(r"step-(\d+)", str(path))[-1]) for path in paths), default=0)


class Outcome(NamedTuple):
    """The steps that a job has completed and not saved, and whether it was requeued."""

    lost: int
    is_requeued: bool
    log: str


def submit(cluster: Cluster, event: str, script: str, saver: str, ranks: int) -> Cell:
    """Submit the job of one cell, with ``hpc-dl submit`` or with sbatch."""
    folder = Path(tempfile.mkdtemp(dir=cluster.folder))
    shutil.copy(TRAINING, folder / "train.py")
    children, per = SCRIPTS[script]
    is_ours = saver == "checkpointer"
    words = ["train.py", str(folder), saver, children]
    options = [f"--partition={EVENTS[event]}", "--time=30", "--mem=4G"]
    if saver == "warning":
        line = shlex.join([sys.executable, *words])
        options += [f"--ntasks={ranks}", f"--signal=USR1@{WARN_SECONDS}"]
    else:
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
        line = shlex.join([*torchrun, f"--nproc-per-node={ranks}", *words])
    if per == "job" or not is_ours:
        line = f"srun --mpi=none {line}"
    (folder / "job.sh").write_text(f"#!/bin/bash\n{line}\n")
    if not is_ours:
        command = ["sbatch", "--parsable", "--requeue", "--output=job.log", "--open-mode=append"]
        done = cluster.run([*command, *options, "job.sh"], check=True, folder=folder)
        return Cell(done.stdout.strip(), folder)
    options += ["--run-dir=run", "--set=preflight=false", f"--set=warn_seconds={WARN_SECONDS}"]
    if per:
        cluster.submit(folder, "job.sh", *options, f"--shell-per={per}", "--set=restarts=100")
    else:
        cluster.submit(folder, words[0], *options, f"--tasks-per-node={ranks}", "--", *words[1:])
    listed = cluster.slurm("squeue", "--noheader", "--format=%A %Z").splitlines()
    return Cell(next(row.split()[0] for row in listed if row.endswith(f" {folder}")), folder)


def measure(
    cluster: Cluster, event: str, jobs: Sequence[tuple[str, str]], ranks: int = 1
) -> list[Outcome]:
    """Stop jobs, each given as a script and one of ``SAVERS``, and return the outcomes."""
    began = time.monotonic()
    cells = [submit(cluster, event, script, saver, ranks) for script, saver in jobs]
    ids = [cell.job for cell in cells]

    def log(cell: Cell) -> str:
        return "".join(path.read_text() for path in cell.folder.glob("**/job.log"))

    def in_first_start() -> list[str]:
        fields = "--Format=JobID,RestartCnt,StateCompact"
        rows = map(str.split, cluster.slurm("squeue", "--noheader", fields).splitlines())
        time.sleep(1)
        return [
            job
            for job, restarts, state in rows
            if job in ids and (state == "CG" or (state, restarts) == ("R", "0"))
        ]

    try:
        is_training = wait_until(lambda: all(cell.steps >= 10 for cell in cells), TIMEOUT)
        assert is_training, [log(cell) for cell in cells if cell.steps < 10]
        if event == "time limit":
            minutes = math.ceil((time.monotonic() - began + 45) / 60)
            for job in ids:
                cluster.slurm("scontrol", "update", f"JobId={job}", f"TimeLimit={minutes}")
        elif event == "scancel":
            cluster.slurm("scancel", *ids)
        else:
            urgent = ("--partition=high", f"--nodes={MAIN}", "--exclusive", "--output=/dev/null")
            ids.append(cluster.slurm("sbatch", "--parsable", *urgent, "--wrap=true").strip())
        # A job that hangs is left to the end of its grace time, by which it has saved no more.
        wait_until(lambda: not in_first_start(), 60 if event.endswith("with grace") else TIMEOUT)
        shown = [cluster.slurm("scontrol", "show", "job", cell.job) for cell in cells]
        return [
            Outcome(cell.steps - cell.saved, "Restarts=0" not in state, log(cell))
            for cell, state in zip(cells, shown, strict=True)
        ]
    finally:
        cluster.run(["scancel", *ids])


def summary(outcomes: Sequence[Outcome]) -> str:
    """Format the median and the range of the steps lost, with a star if all jobs were requeued."""
    lost = [outcome.lost for outcome in outcomes]
    text = f"{statistics.median(lost):g}"
    if min(lost) < max(lost):
        text += f" ({min(lost)}-{max(lost)})"
    if all(outcome.is_requeued for outcome in outcomes):
        text += "*"
    return text


def main() -> None:
    """Run all cells, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--event", action="append", choices=EVENTS, help="may be repeated")
    parser.add_argument("--logs", type=Path, help="a file for the logs of all jobs")
    options = parser.parse_args()
    os.environ |= {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    events = options.event or list(EVENTS)
    # Under sbatch, the shell scripts would repeat the cells of the same children.
    plain = {children: script for script, (children, per) in SCRIPTS.items() if not per}
    cells = {
        script: [(script, SAVERS[0]), *((plain[children], saver) for saver in SAVERS[1:])]
        for script, (children, _) in SCRIPTS.items()
    }
    jobs = list(dict.fromkeys(job for cell in cells.values() for job in cell))
    found: dict[tuple[str, tuple[str, str]], list[Outcome]] = defaultdict(list)

    def run(in_turn: Sequence[str]) -> None:
        for event in list(in_turn) * options.rounds:
            outcomes = measure(cluster, event, jobs)
            print(event, [outcome[:2] for outcome in outcomes], file=sys.stderr, flush=True)
            for job, outcome in zip(jobs, outcomes, strict=True):
                found[event, job].append(outcome)
                if options.logs:
                    with options.logs.open("a") as file:
                        file.write(f"== {event} {job}\n{outcome.log}")

    apart = [event for event in events if EVENTS[event] == "renamed"]
    sharing = [event for event in events if event not in apart]
    with tempfile.TemporaryDirectory(prefix="hpc-dl-stopping-") as folder:
        os.chmod(folder, 0o755)
        with Cluster(Path(folder), rough=1) as cluster, ThreadPoolExecutor() as pool:
            list(pool.map(run, (apart, sharing)))

    rows = []
    for script, cell in cells.items():
        figures = [" / ".join(summary(found[event, job]) for job in cell) for event in events]
        rows.append([script, *figures])
    title = "Steps lost with hpc-dl submit / torchrun and SIGTERM / srun and SIGUSR1 (* requeued)"
    print(markdown(Results(title, ("script", *events), rows)))


if __name__ == "__main__":
    main()
