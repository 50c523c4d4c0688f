"""The script of two jobs on one ``MASTER_PORT``, ``first`` and ``second``, and its results.

The first job runs until the file ``enough`` exists, and then initializes a second time. Each rank
writes what has become of it to ``NAME.RANK``.
"""

import hashlib
import os
import sys
import time
from pathlib import Path


def result(folder: Path, name: str) -> str:
    """Return what a rank has written, such as that of ``first.0``, or an empty string."""
    path = folder / name
    return path.read_text() if path.exists() else ""


def main(name: str, port: str = "") -> None:
    from hpc_dl import world
    from hpc_dl.cluster.launcher_env import find_place
    from hpc_dl.cluster.signing import job_key
    from hpc_dl.cluster.step_meeting import variables_after_meeting
    from hpc_dl.errors import LaunchError

    rank = find_place().rank
    if port:
        os.environ["MASTER_PORT"] = port

    def report(text: str) -> None:
        Path(f"{name}.{rank}.new").write_text(text)
        os.replace(f"{name}.{rank}.new", f"{name}.{rank}")

    # Rank 0 would find the port taken, and its launcher would end rank 1 before that has tried.
    if name == "second" and rank == 0 and (port or "MASTER_ADDR" in os.environ):
        variables_after_meeting(find_place(), os.environ)  # Under srun, rank 1 waits for this.
        while not Path("second.1").exists():
            time.sleep(0.1)
    try:
        world.init_framework("torch")
    except LaunchError as error:
        report(f"refused: {error}")
        raise
    key = hashlib.sha256(job_key()).hexdigest() if job_key() else "none"
    report(f"running with key {key}")
    while name == "first" and not world.broadcast_object(os.path.exists("enough")):
        time.sleep(0.2)
    world.shutdown()
    world.init_framework("torch")
    assert world.allgather_object(name) == [name] * 2
    report(f"finished with key {key}")


if __name__ == "__main__":
    main(*sys.argv[1:])
