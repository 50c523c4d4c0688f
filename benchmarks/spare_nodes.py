"""Time a job from the death of a node to its next step, with a spare and a requeue. Needs root.

The jobs run side by side on the cluster of ``tests/cluster``, where no queue waits, Slurm marks a
node down after 10 s of silence, and holds a requeued job for 5 s. Its defaults are 300 s and 120 s.
The training needs no framework, so a real one adds its imports to both sides.
"""

import argparse
import os
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier

from printing import Results, markdown

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT / "tests" / "support"), str(ROOT / "tests" / "cluster")]

from slurm_cluster import Cluster  # noqa: E402
from steered_jobs import PATIENCE, SteeredJob, dead  # noqa: E402

#: Each job's launch line, and its options for sbatch.
RECOVERIES = {
    "spare": ("@ --spare-nodes 1 srun python train.py", "--nodes=3", "--no-kill"),
    "requeue": ("@ srun python train.py",),
}
#: Whether a death is silent. Otherwise, the other ranks notice it before Slurm does.
DEATHS = {"power loss": True, "connections reset": False}
CASES = [(death, recovery) for death in DEATHS for recovery in RECOVERIES]


def measure(job: SteeredJob, is_silent: bool, together: Barrier) -> tuple[float, float]:
    """Return the seconds from the death to the next step, and until Slurm marks the node down."""
    node = job.wait_for_start(1)[1]
    together.wait()
    died = time.time()
    with dead(job.cluster, node, is_silent):
        query = ("sinfo", "--noheader", f"--nodes={node}", "--states=down", "--format=%N")
        while node not in job.cluster.slurm(*query) and time.time() < died + PATIENCE:
            time.sleep(0.25)
        noticed = time.time()
        job.wait_for_start(2)
        together.wait()  # Nothing else may take the cores while another job still restarts.
        job.finish()
    resumed = next(event for event in job.events("stepped") if event["begin"])
    return resumed["time"] - died, noticed - died


def main() -> None:
    """Run all cases, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=1, help="each takes about 90 s")
    rounds = parser.parse_args().rounds
    os.environ |= {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    found: dict[tuple[str, str], list[tuple[float, float]]] = {case: [] for case in CASES}
    together = Barrier(len(CASES), timeout=PATIENCE)
    with tempfile.TemporaryDirectory(prefix="hpc-dl-spares-") as folder:
        os.chmod(folder, 0o755)
        with Cluster(Path(folder), rough=12) as cluster, ThreadPoolExecutor(len(CASES)) as pool:
            for number in range(rounds):
                results = {}
                for index, (death, recovery) in enumerate(CASES):
                    here = Path(folder, f"job-{number}-{index}")
                    job = SteeredJob(cluster, here, *RECOVERIES[recovery], "--partition=rough")
                    results[death, recovery] = pool.submit(measure, job, DEATHS[death], together)
                for case, result in results.items():
                    found[case].append(result.result())

    rows = []
    for case, times in found.items():
        columns = zip(*((step, slurm, step - slurm) for step, slurm in times), strict=True)
        rows.append([", ".join(case), *(f"{statistics.median(x):.1f}" for x in columns)])
    names = ("death, recovery", "next step", "Slurm marks the node down", "difference")
    print(markdown(Results(f"Seconds after a node's death (median of {rounds})", names, rows)))


if __name__ == "__main__":
    main()
