"""Exclude a straggler's node from the next start of a Slurm job."""

import logging
import os
from contextlib import suppress
from pathlib import Path

from hpc_dl.cluster.launcher_env import RUN_DIR
from hpc_dl.observe.stragglers import SlowRank
from hpc_dl.observe.write_queue import write_queue

log = logging.getLogger("hpc_dl")


def report_and_exclude(slow: SlowRank) -> None:
    """In the background, exclude a straggler's node and log whether that was possible.

    The node is not listed as failed, because an elastic job would drop a failed node immediately.
    """
    folder = os.environ.get(RUN_DIR)

    def write() -> None:
        later = ""
        with suppress(OSError):
            if folder and (path := Path(folder, "slurm")).is_dir():
                with (path / "slow").open("a") as file:
                    file.write(f"{slow.host}\n")
                later = "; the next start of the job leaves this node out"
        log.warning("%s%s", slow.describe(), later)

    write_queue.submit(write)
