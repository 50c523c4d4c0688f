"""The script that the runs of ``test_run_life.py`` submit. It takes each step on the test's order.

Each step adds a row to the weights that says who has trained it, and how. So a lost, repeated or
foreign step shows in them.
"""

import argparse
import json
import multiprocessing
import os
import socket
import time

import numpy as np

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.errors import HpcDlError, Interrupted

VERSION = 0  # The test edits this line.


def load_batch(rate):
    return [int(os.environ["SLURM_JOB_ID"]), rate, VERSION, int(os.environ["DATASET"])]


def train(options, loader, orders, report):
    own = os.path.join(os.environ["HPC_DL_RUN_DIR"], "checkpoints")
    directory = "shared" if options.shared else options.out or own
    state = {"weights": np.zeros((0, 5), np.int64)}
    with Checkpointer(directory, every_steps=options.every).track(state=state) as checkpoint:
        step = checkpoint.restore() or 0
        report(step=step, weights=state["weights"].tolist())
        while (order := next(orders)) != "finish":
            while order == "step when asked to stop" and not checkpoint.stop_requested:
                time.sleep(0.01)
            row = [*loader.apply(load_batch, [options.rate]), world.size()]
            state["weights"] = np.vstack([state["weights"], row])
            step += 1
            checkpoint.step(step)
            if order != "step and save in the background":
                checkpoint.wait()
            report(step=step, weights=state["weights"].tolist())
        checkpoint.save(step)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--rate", type=int)
    parser.add_argument("--every", type=int)
    parser.add_argument("--shared", action="store_true")
    parser.add_argument("--out")
    options = parser.parse_args()
    # A worker process prepares the batches, as that of a DataLoader does.
    with multiprocessing.get_context("fork").Pool(1) as loader:
        world.init_framework()
        with socket.socket(socket.AF_UNIX) as link:
            link.connect(os.environ["TEST_SOCKET"])
            orders = (line.strip() for line in link.makefile())

            def report(**facts):
                link.sendall(json.dumps(facts).encode() + b"\n")

            report(pid=os.getpid())
            next(orders)  # Until then, the script might be importing its libraries.
            try:
                train(options, loader, orders, report)
            except Interrupted:
                report(stopped=True)
                raise
            except HpcDlError as error:
                report(refusal=str(error))
                raise
            report(finished=True)


if __name__ == "__main__":
    main()
