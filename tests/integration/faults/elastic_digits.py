"""Train on digits in an elastic job, and record which samples each rank was trained on.

    hpc-dl launch -n 4 --elastic 1:4 elastic_digits.py FOLDER EPOCHS SECONDS_OF_A_STEP

Before a step each rank writes which samples it has in hand, and after it whose gradients are in it.
"""

import json
import sys
import time
from pathlib import Path
from typing import Any

import torch

import hpc_dl.torch as hvd
from hpc_dl import world
from hpc_dl.data import Batch, Images, digits
from hpc_dl.jobs.models.digits_torch import digits_cnn
from hpc_dl.jobs.training import Session, TrainingPlan, facts, session
from hpc_dl.jobs.training.membership import communicator
from hpc_dl.jobs.training.schedule import Cosine
from hpc_dl.jobs.training.session import Saving
from hpc_dl.jobs.training.torch_loop import Learner, fit, own_device


class Recorder:
    """Passes on images for training, and writes their numbers."""

    def __init__(self, images: Images, folder: Path):
        comm = communicator()
        assert comm is not None
        self._comm, self._images = comm, images
        self.classes = images.classes
        self.running: Session
        folder.mkdir(exist_ok=True)
        self._file = open(folder / f"samples-{comm.member.number}", "a", buffering=1)  # noqa: SIM115

    def __len__(self) -> int:
        return len(self._images)

    def batch(self, indices: Any, epoch: int = 0) -> Batch:
        """Return images, which the next step uses."""
        self._write(samples=indices.tolist(), epoch=epoch)
        return self._images.batch(indices, epoch)

    def complete(self, *_: object) -> None:
        """Write whose images were used, after the optimizer's step."""
        self._write(contributors=self._comm.contributors)

    def _write(self, **what: object) -> None:
        self._file.write(json.dumps({"step": self.running.steps, **what}) + "\n")


def main(folder: Path, epochs: int, seconds: float) -> None:
    """Train."""
    hvd.init()
    own_device()
    torch.manual_seed(1)
    data = digits()
    images = Recorder(data.train, folder)
    plan = TrainingPlan(images, data.test, world.rank(), world.size(), epochs, 16, seed=1)
    model = digits_cnn()
    plain = torch.optim.SGD(model.parameters(), 0.03 * plan.planned_size, momentum=0.9)
    plain.register_step_post_hook(images.complete)
    optimizer = hvd.DistributedOptimizer(plain, model.named_parameters())
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)

    def loss(logits: Any, labels: Any) -> Any:
        time.sleep(seconds)  # as if an accelerator computed
        return torch.nn.functional.cross_entropy(logits, labels)

    with session("digits", {}, plan, folder, Saving(every=7)) as running:
        images.running = running
        outcome = fit(Learner(model, optimizer, Cosine(plan.whole), loss), plan, running)
        running.run.finish(facts("digits", {}, outcome, __file__))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]))
