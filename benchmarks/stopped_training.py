"""The job of ``stopping.py``: ``stopped_training.py FOLDER SAVER CHILDREN``.

Each step waits for a child process. SAVER is ``checkpointer``, or one of two for plain PyTorch.
With ``sigterm``, the script saves at an interval, and after the step in which it receives SIGTERM.
With ``warning``, it also saves after the step in which it receives Slurm's SIGUSR1.
"""

import itertools
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

STEP_SECONDS, SAVE_EVERY = 0.25, 100


class Samples:
    """A dataset that keeps two loader workers busy."""

    def __len__(self) -> int:
        return 1_000_000

    def __getitem__(self, index: int) -> int:
        time.sleep(2 * STEP_SECONDS)
        return index


def batches(children: str) -> Iterator[object]:
    """Return an iterator that takes `STEP_SECONDS` for each item."""
    if children == "loader":
        from torch.utils.data import DataLoader

        return iter(DataLoader(Samples(), num_workers=2))
    if children == "pool":
        pool = multiprocessing.get_context("spawn").Pool(1)
        return (pool.apply(time.sleep, [STEP_SECONDS]) for _ in itertools.count())
    command = ["sleep", str(STEP_SECONDS)]
    return (subprocess.run(command, check=True) for _ in itertools.count())


def main(folder: Path, saver: str, children: str) -> None:
    """Train until the job is stopped, and append each completed step to ``steps``."""
    if int(os.environ.get("SLURM_RESTART_COUNT", "0")):
        signal.pause()  # Only the first start is measured.
    import torch

    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    received: list[int] = []
    if saver == "checkpointer":
        import hpc_dl.torch as hvd
        from hpc_dl.checkpoint import Checkpointer

        hvd.init()
        checkpoint = Checkpointer(folder / "checkpoints", every_steps=SAVE_EVERY)
        checkpoint.track(model=model, optimizer=optimizer).restore()
    else:
        rank = os.getpid()

        def note(number: int, _frame: object) -> None:
            if os.getpid() == rank:
                received.append(number)

        signal.signal(signal.SIGTERM, note)
        if saver == "warning":
            signal.signal(signal.SIGUSR1, note)
    # The workers start last, so that they inherit the handlers or the Checkpointer's protection.
    data = batches(children)
    is_first = os.environ.get("RANK", os.environ.get("SLURM_PROCID")) == "0"
    for step, _ in enumerate(data, 1):
        optimizer.zero_grad()
        model(torch.ones(4)).backward()
        optimizer.step()
        if is_first:
            with (folder / "steps").open("a") as file:
                print(step, file=file)
        if saver == "checkpointer":
            checkpoint.step(step)
            continue
        is_last = bool(received)
        if is_first and (is_last or step % SAVE_EVERY == 0):
            torch.save(model.state_dict(), folder / f"step-{step}.pt")
        if is_last:
            return


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], sys.argv[3])
