"""Train on digits with compression, error feedback and an optimizer of one's choice.

    python tests/integration/faults/digits.py FRAMEWORK OPTIMIZER FOLDER

What ``jobs/digits.py`` does, and also with Adam, which it would refuse beside this compression.
"""

import sys
from pathlib import Path

from hpc_dl import world
from hpc_dl.compress import unchecked
from hpc_dl.data import digits
from hpc_dl.jobs.training import Outcome, Session, TrainingPlan, facts, session
from hpc_dl.jobs.training.options import adapter
from hpc_dl.jobs.training.schedule import Cosine
from hpc_dl.jobs.training.session import Saving

COMPRESSION = unchecked("topk:ratio=0.05")


def train_torch(name: str, plan: TrainingPlan, running: Session) -> Outcome:
    """Train in PyTorch."""
    import torch

    import hpc_dl.torch as hvd
    from hpc_dl.jobs.models.digits_torch import digits_cnn
    from hpc_dl.jobs.training.torch_loop import Learner, fit, own_device

    own_device()
    torch.manual_seed(1)
    model = digits_cnn()
    if name == "adam":
        plain = torch.optim.Adam(model.parameters(), 1e-3)
    else:
        plain = torch.optim.SGD(model.parameters(), 0.04, momentum=0.9)
    optimizer = hvd.DistributedOptimizer(plain, model.named_parameters(), compression=COMPRESSION)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    cosine, loss = Cosine(plan.epochs * plan.steps), torch.nn.functional.cross_entropy
    return fit(Learner(model, optimizer, cosine, loss), plan, running)


def train_keras(name: str, plan: TrainingPlan, running: Session) -> Outcome:
    """Train in Keras."""
    import keras

    import hpc_dl.keras as hvd
    from hpc_dl.jobs.models.digits_keras import digits_cnn
    from hpc_dl.jobs.training.keras_loop import fit, own_device

    own_device()
    keras.utils.set_random_seed(1)
    model = digits_cnn()
    if name == "adam":
        plain = keras.optimizers.Adam(1e-3)
    else:
        plain = keras.optimizers.SGD(0.04, momentum=0.9)
    model.compile(
        optimizer=hvd.DistributedOptimizer(plain, compression=COMPRESSION),
        loss=keras.losses.SparseCategoricalCrossentropy(from_logits=True),
        metrics=["accuracy"],
    )
    return fit(model, plan, running, Cosine(plan.epochs * plan.steps))


def main(framework: str, optimizer: str, folder: str) -> None:
    """Train, from where the run in the folder has ended."""
    adapter(framework).init(comm="mpi")
    data = digits()
    plan = TrainingPlan(data.train, data.test, world.rank(), world.size(), 3, 16, seed=1)
    options = {"framework": framework, "optimizer": optimizer}
    with session("digits", options, plan, Path(folder), Saving(every=4)) as running:
        train = {"torch": train_torch, "keras": train_keras}[framework]
        outcome = train(optimizer, plan, running)
        running.run.finish(facts("digits", options, outcome, __file__))


if __name__ == "__main__":
    main(*sys.argv[1:])
