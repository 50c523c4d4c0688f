"""A training without a framework, for tests: ``training.py STEPS SECONDS``, so long for a step.

Each step depends on all before it and on all ranks, so that the result tells whether one was
lost, or done twice. While its run directory has a file ``hold``, it stays before its last quarter.
"""

import hashlib
import json
import os
import socket
import sys
import time
from contextlib import nullcontext
from pathlib import Path

import numpy as np

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer

RUN = Path(os.environ["HPC_DL_RUN_DIR"])


class Weights:
    """Some numbers that are learned."""

    def __init__(self) -> None:
        self.values = np.linspace(0.0, 1.0, 1000)

    def step(self) -> None:
        gradient = np.sin(self.values * (world.rank() + 1))
        # Larger steps reach a fixed point, at which a lost step no longer changes the result.
        self.values += 0.001 * world.current().group.comm.allreduce(gradient)

    def state_dict(self) -> dict[str, np.ndarray]:
        return {"values": self.values}

    def load_state_dict(self, state: dict[str, np.ndarray]) -> None:
        self.values[:] = state["values"]


def meet_rank_0() -> None:
    """Connect to rank 0 as torch.distributed does, by the variables of the launcher."""
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    barrier = world.current().comm.barrier
    with socket.create_server(("", address[1])) if world.rank() == 0 else nullcontext():
        barrier()
        if world.rank() > 0:
            socket.create_connection(address, timeout=60).close()
        barrier()


def wait_while_held() -> None:
    """Wait in collectives, where the loss of a rank has the same effect as in a step."""
    comm = world.current().group.comm
    while comm.allreduce(np.array([float((RUN / "hold").exists())]))[0]:
        time.sleep(0.05)


def main(steps: int, seconds: float) -> None:
    if "HPC_DL_ELASTIC" in os.environ:  # The number of ranks may change.
        world.init_framework()
    else:
        world.init_framework(comm="mpi")
        meet_rank_0()
    weights = Weights()
    with Checkpointer(RUN / "checkpoints", every_steps=10) as checkpoint:
        checkpoint.track(weights=weights)
        begin = checkpoint.restore() or 0
        if world.rank() == 0:
            print(f"begins at step {begin} of {steps}", flush=True)
        for step in range(begin, steps):
            if step == 3 * steps // 4:
                wait_while_held()
            weights.step()
            time.sleep(seconds)
            checkpoint.step(step + 1)
    if world.rank() == 0:
        digest = hashlib.sha256(weights.values.tobytes()).hexdigest()
        result = {"world_size": world.size(), "steps": steps, "weights_digest": digest}
        (RUN / "summary.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]))
