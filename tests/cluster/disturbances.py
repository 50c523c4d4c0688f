"""Trainings that something happens to: the end of their time, or the loss of nodes."""

import json
import re
from collections.abc import Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import NamedTuple

from slurm_cluster import MAIN, TIMEOUT, Cluster
from waiting import wait_until

TRAINING = Path(__file__).with_name("training.py")
STEPS = 405
#: Job -> options. They get a minute, and their steps take longer.
SHORT: Mapping[str, tuple[object, ...]] = {
    "again": ("--set", "launcher=mpirun"),
    "chain": ("--template", "chain", "--set", "links=10"),
}
#: Job -> options, and which of its two nodes it loses; the batch shell is on the first.
LOSING: Mapping[str, tuple[tuple[object, ...], int]] = {
    "srun": ((), 0),
    "mpirun": (("--set", "launcher=mpirun"), 1),
    "elastic": (("--template", "elastic"), 1),
}

#: Does not heed the end of its time, the first time.
IGNORES_SIGNALS = """\
import os, signal, time
if "HPC_DL_STARTED_BEFORE" not in os.environ:
    for number in (signal.SIGUSR1, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    time.sleep(1000)
"""


class Disturbed(NamedTuple):
    """Where the trainings run, by their names; and which nodes each will have lost."""

    folder: Path
    lost: "Future[Mapping[str, list[str]]]"


def nodes_of_short_jobs(cluster: Cluster) -> str:
    """Return the nodes that must keep their power, as some jobs are requeued to them."""
    return ",".join(cluster.nodes[MAIN : MAIN + 2])


def start(cluster: Cluster, folder: Path) -> None:
    """Submit all of them, to the partition that is theirs."""
    common = ("--partition", "rough", "--set", "preflight=false")
    nodes = nodes_of_short_jobs(cluster)
    short = ("--time", 1, "--set", "warn_seconds=5", f"--sbatch-arg=--nodelist={nodes}")
    short += ("--resumes",)  # On a busy machine, the start-up may take the whole minute.
    (folder / "ignoring.py").write_text(IGNORES_SIGNALS)
    cluster.submit(folder, "ignoring.py", *common, *short, "--nodes", 2, "--run-dir", "ignoring")
    for name, options in SHORT.items():
        where = (*common, *short, "--nodes", 2, *options, "--run-dir", name)
        cluster.submit(folder, TRAINING, *where, "--", STEPS, 0.15)
    for name, (options, _) in LOSING.items():
        alone = ("--set", f"exclude={nodes}", "--sbatch-arg=--exclusive")
        where = (*common, *alone, "--nodes", 2, *options, "--run-dir", name)
        hold(folder / name)
        cluster.submit(folder, TRAINING, *where, "--", STEPS, 0.05)


def hold(run: Path) -> Path:
    """Keep a training from its end, until the file that is returned is removed."""
    run.mkdir(exist_ok=True)
    (run / "hold").touch()
    return run / "hold"


def lose_nodes(cluster: Cluster, folder: Path) -> Mapping[str, list[str]]:
    """Take the power from a node of each of some trainings, when it has saved; return the nodes."""
    lost: dict[str, list[str]] = {}

    def cut(name: str, number: int) -> None:
        nodes = (folder / name / "slurm" / "nodes").read_text().strip()
        node = cluster.slurm("scontrol", "show", "hostnames", nodes).split()[number]
        cluster.power_off(node)
        lost.setdefault(name, []).append(node)

    for name, (_, number) in LOSING.items():
        saved = folder / name / "checkpoints"
        assert wait_until(lambda s=saved: any(s.glob("*/manifest.json")), TIMEOUT), name
        cut(name, number)
    # The elastic one has gone on in the same job, which now loses the node that leads it.
    assert wait_until(lambda: len(first_steps(folder / "elastic")) > 1, TIMEOUT)
    (job,) = json.loads((folder / "elastic" / "submit.json").read_text())["jobs"]

    def has_watchdog() -> bool:
        steps = cluster.run(["scontrol", "--oneliner", "show", "step", job])
        nodes = re.findall(r" NodeList=(\S+) .* Name=bash ", steps.stdout)
        # Slurm lists a step before it runs, and it never will if its srun is lost in between.
        processes = ("sh", "-c", "cat /proc/[0-9]*/cmdline")
        return any(
            "sleep\x0015\x00" in cluster.run([*cluster.inside(node), *processes]).stdout
            for node in set(nodes) - set(lost["elastic"])
        )

    # The watchdog may have run on the lost node, and the next one starts only after a pause.
    wait_until(has_watchdog, TIMEOUT / 2)
    cut("elastic", 0)
    for name in LOSING:
        (folder / name / "hold").unlink()
    return lost


def digest(run: Path) -> str:
    """Return what tells a run's weights from others."""
    return str(json.loads((run / "summary.json").read_text())["weights_digest"])


def log_of(run: Path) -> str:
    """Return what a job has printed."""
    path = run / "job.log"
    return path.read_text() if path.exists() else ""


def first_steps(run: Path) -> list[int]:
    """Return at which step each start began."""
    return [int(step) for step in re.findall(r"begins at step (\d+)", log_of(run))]


def wait_for_the_end(run: Path) -> None:
    """Wait until a job has finished, and its supervisor has recorded that."""
    ends = ("hpc-dl: finished", "hpc-dl: failed", "hpc-dl: nothing to do", "; not restarted, ")
    assert wait_until(lambda: any(end in log_of(run) for end in ends), 2 * TIMEOUT), log_of(run)
    assert ends[0] in log_of(run), log_of(run)
    # The supervisor logs the end first, and releases the run directory last.
    assert wait_until(lambda: not (run / "slurm" / "owner").is_symlink(), TIMEOUT), log_of(run)
