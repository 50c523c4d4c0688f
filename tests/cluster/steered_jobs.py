"""Batch scripts that run `steered_training`, as root or as an ordinary user."""

import json
import os
import re
import shutil
import sys
import sysconfig
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from slurm_cluster import Cluster
from users import GROUP, UIDS, Users

TRAINING = Path(__file__).with_name("steered_training.py")
#: Seconds for a start, when many jobs share few cores.
PATIENCE = 360.0
HEADER = """\
#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1 --cpus-per-task=1 --gpus-per-node=1 --mem=4G
#SBATCH --time=60 --exclusive --output=%x-%j.log
{options}
export MASTER_ADDR=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
export MASTER_PORT=$((20000 + 10 * SLURM_JOB_ID + ${{SLURM_RESTART_COUNT:-0}}))
export OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=eth0 OMPI_MCA_mpi_yield_when_idle=1
export SLURM_MPI_TYPE=pmix  # as a site's MPI module sets it
"""


@contextmanager
def dead(cluster: Cluster, node: str, is_silent: bool = True) -> Iterator[None]:
    """Kill a node for a while. Unless it falls silent, its kernel resets all of its connections."""
    network = cluster.hosts.network(cluster.nodes.index(node))
    link = ("nsenter", f"--net={network}", "ip", "link", "set", "eth0")
    if is_silent:
        cluster.run([*link, "down"], check=True)
    cluster.power_off(node)
    try:
        yield
    finally:
        cluster.run([*link, "up"], check=True)
        cluster.power_on(node)


class SteeredJob:
    """A batch script in a folder of its own, whose name identifies its jobs in Slurm."""

    def __init__(
        self,
        cluster: Cluster,
        folder: Path,
        lines: str,
        *options: str,
        users: Users | None = None,
        image: Path | None = None,
    ) -> None:
        """Write and submit the script.

        Args:
            cluster: The cluster.
            folder: The job's working directory, which is created.
            lines: The script's own lines, in which ``@`` stands for ``hpc-dl supervise``.
            options: Further options for its ``#SBATCH`` lines.
            users: If given, Alice submits the job.
            image: The container image, which the script knows as ``train.sif``.
        """
        self.cluster = cluster
        self.folder = folder
        self.users = users
        self.variables = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        folder.mkdir()
        shutil.copy(TRAINING, folder / "train.py")
        directives = "\n".join(f"#SBATCH {x}" for x in (f"--job-name={folder.name}", *options))
        if not lines.startswith("#SBATCH"):
            lines = f"\n{lines}"
        own, _, commands = lines.replace("@ ", "hpc-dl supervise ").partition("\n")
        text = HEADER.format(options=f"{directives}\n{own}") + commands + "\n"
        (folder / "job.sbatch").write_text(text)
        if image is not None:
            (folder / "train.sif").symlink_to(image)
            # The frameworks are mounted, because copying them into the image would take minutes.
            packages = sysconfig.get_path("purelib")
            self.variables |= {"APPTAINER_BIND": packages, "APPTAINERENV_PYTHONPATH": packages}
            if users is None:  # Root in a container of CI lacks some capabilities.
                self.variables["APPTAINER_NO_PRIVS"] = "1"
        if users is not None:
            os.chown(folder, UIDS["alice"], GROUP)
        self.submit()

    def submit(self, *options: str, **variables: str) -> None:
        command = ["sh", "-c", 'cd "$0" && exec sbatch "$@" job.sbatch', str(self.folder), *options]
        variables |= self.variables
        if self.users is None:
            self.cluster.run(command, check=True, **variables)
        else:
            configuration = self.cluster.environment["SLURM_CONF"]
            self.users.run("alice", *command, SLURM_CONF=configuration, **variables)

    @property
    def log(self) -> str:
        paths = sorted(x for x in self.folder.iterdir() if x.suffix in (".log", ".out", ".txt"))
        return "".join(path.read_text(errors="replace") for path in paths)

    def events(self, kind: str) -> list[dict[str, Any]]:
        path = self.folder / "events"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def order(self, order: str) -> None:
        (self.folder / order).touch()

    def ids(self, states: str = "PENDING,RUNNING,COMPLETING,CONFIGURING") -> list[str]:
        options = ("--noheader", "--format=%A", "--sort=i", f"--states={states}")
        return self.cluster.slurm("squeue", f"--name={self.folder.name}", *options).split()

    def shown(self, field: str) -> str:
        """Return a field of Slurm's record of the newest job."""
        record = self.cluster.slurm("scontrol", "show", "job", self.ids("all")[-1])
        return re.findall(rf"\b{field}=(\S*)", record)[0]

    def wait(self, is_done: Callable[[], object], what: str) -> None:
        """Wait for a condition, and fail if the job ends first."""
        deadline = time.monotonic() + PATIENCE
        while not is_done():
            is_alive = self.ids() and time.monotonic() < deadline
            assert is_alive or is_done(), f"{self.folder.name} waited for {what}:\n{self.log}"
            time.sleep(0.5)

    def wait_for_start(self, number: int) -> list[str]:
        """Wait until the training has saved in that many starts, and return each rank's node."""
        self.wait(lambda: len(self.events("saved")) >= number, f"start {number}")
        return self.events("saved")[number - 1]["nodes"]

    def wait_for_end(self) -> str:
        """Wait until no job is left, and return the state of the last."""
        self.wait(lambda: not self.ids(), "its end")
        return self.shown("JobState")

    def finish(self) -> str:
        """Let the training finish, check that each start has resumed, and return the weights."""
        self.order("hurry")
        assert self.wait_for_end() == "COMPLETED", self.log
        begins = [event["begin"] for event in self.events("saved")]
        assert begins == sorted(set(begins)), self.log
        (finished,) = self.events("finished")
        return finished["weights"]
