"""A training without a framework, which a test steers through files in the training's directory.

It takes a step each second until the file ``hurry`` exists. A file ``hang``, ``crash`` or ``bug``
makes one rank fail once. Rank 0 appends its events to the file ``events``.
"""

import hashlib
import json
import os
import socket
import time
from pathlib import Path

import numpy as np

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer

HERE = Path(__file__).resolve().parent
STEPS = 600


def note(event: str, **facts: object) -> None:
    if world.rank() == 0:
        with (HERE / "events").open("a") as file:
            print(json.dumps({"event": event, "time": time.time(), **facts}), file=file)


def is_ordered(order: str, rank: int) -> bool:
    if world.rank() != rank or not (HERE / order).exists():
        return False
    (HERE / order).unlink()
    return True


def main() -> None:
    world.init_framework()
    nodes = world.allgather_object(socket.gethostname())
    state = {"weights": np.linspace(0.0, 1.0, 100)}
    folder = Path(os.environ.get("HPC_DL_RUN_DIR", HERE), "checkpoints")
    with Checkpointer(folder, async_save=False).track(state=state) as checkpoint:
        begin = checkpoint.restore() or 0
        for step in range(begin, STEPS):
            gradient = np.sin(state["weights"] * (world.rank() + 1) + step)
            state["weights"] += 0.01 * world.current().group.comm.allreduce(gradient)
            pause = 0 if (HERE / "hurry").exists() else 1
            if pause:
                note("stepped", step=step, begin=begin)
            if step == begin:
                checkpoint.save(step + 1)
                note("saved", begin=begin, nodes=nodes)
            checkpoint.step(step + 1)
            if is_ordered("hang", rank=1):
                time.sleep(1000)
            if is_ordered("crash", rank=0):
                raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
            if is_ordered("bug", rank=1):
                raise ValueError("a bug in the script")
            time.sleep(pause)
    note("finished", weights=hashlib.sha256(state["weights"].tobytes()).hexdigest())


if __name__ == "__main__":
    main()
