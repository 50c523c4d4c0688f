"""Train a small convolutional network on handwritten digits.

The job runs on any number of ranks and any communicator, in PyTorch or Keras; see ``--help``.
"""

import click

from hpc_dl import world
from hpc_dl.core.step_clock import set_flops
from hpc_dl.data import digits
from hpc_dl.jobs.training import Outcome, Session, TrainingPlan, facts, session
from hpc_dl.jobs.training.options import (
    ComputeOptions,
    JobCommand,
    JobOptions,
    adapter,
    compute_options,
    job_options,
    learning_rate,
    optimizer_momentum,
)
from hpc_dl.jobs.training.schedule import Cosine

MOMENTUM = 0.9
#: The FLOPs of the forward and backward pass of one image.
FLOPS_PER_IMAGE = 7.95e6


def train_torch(
    options: JobOptions, compute: ComputeOptions, plan: TrainingPlan, running: Session
) -> Outcome:
    """Build the model and optimizer in PyTorch, and train."""
    import torch
    from torch.nn.functional import cross_entropy

    import hpc_dl.torch as hvd
    from hpc_dl.jobs.models.digits_torch import digits_cnn
    from hpc_dl.jobs.training.compute_torch import compile_blocks, fused_options, place_convnet
    from hpc_dl.jobs.training.torch_loop import Learner, fit, own_device

    device = own_device()
    torch.backends.cudnn.deterministic = True
    torch.manual_seed(options.seed)
    model = place_convnet(digits_cnn(), device, autotune=False)
    if compute.compile:
        compile_blocks([model], plan.has_static_shapes)
    momentum = optimizer_momentum(options.compression, MOMENTUM)
    optimizer = torch.optim.SGD(
        model.parameters(),
        learning_rate(options, plan.planned_size) * compute.accumulate,
        momentum=momentum,
        nesterov=momentum > 0,
        **fused_options(torch.optim.SGD, compute.steps_locally),
    )
    optimizer = hvd.DistributedOptimizer(
        optimizer,
        named_parameters=model.named_parameters(),
        compression=options.compression,
        strategy=options.strategy,
    )
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    cosine = Cosine(plan.whole)
    learner = Learner(model, optimizer, cosine, cross_entropy, precision=compute.precision)
    return fit(learner, plan, running)


def train_keras(
    options: JobOptions, compute: ComputeOptions, plan: TrainingPlan, running: Session
) -> Outcome:
    """Build the model and optimizer in Keras, and train."""
    import keras

    import hpc_dl.keras as hvd
    from hpc_dl.jobs.models.digits_keras import digits_cnn
    from hpc_dl.jobs.training.keras_loop import fit, own_device, set_precision, with_loss_scaling

    own_device()
    set_precision(compute.precision)
    keras.utils.set_random_seed(options.seed)
    if keras.backend.backend() == "tensorflow":
        import tensorflow as tf

        tf.config.experimental.enable_op_determinism()
    model = digits_cnn()
    momentum = optimizer_momentum(options.compression, MOMENTUM)
    optimizer = keras.optimizers.SGD(
        learning_rate(options, plan.planned_size) * compute.accumulate,
        momentum=momentum,
        nesterov=momentum > 0,
    )
    model.compile(
        optimizer=hvd.DistributedOptimizer(
            with_loss_scaling(optimizer),
            compression=options.compression,
            strategy=options.counting_strategy,
        ),
        loss=keras.losses.SparseCategoricalCrossentropy(from_logits=True),
        metrics=["accuracy"],
    )
    return fit(model, plan, running, Cosine(plan.whole))


@click.command("digits", cls=JobCommand)
@job_options(epochs=10, batch_size=32, lr=0.04)
@compute_options
def main(**given: object) -> None:
    """Train a small convolutional network on scikit-learn's handwritten digits.

    The learning rate scales linearly with the global batch size and follows a cosine decay. Writes
    summary.json, metrics.jsonl and curve.png.

    \b
    Examples:
      python jobs/digits.py                              one rank
      hpc-dl launch -n 2 jobs/digits.py                  two ranks
      mpirun -np 2 python jobs/digits.py --comm horovod  two ranks, over Horovod
      hpc-dl launch -n 2 jobs/digits.py --framework keras --epochs 5
      hpc-dl launch -n 2 jobs/digits.py --compression fp8
      hpc-dl launch -n 4 jobs/digits.py --strategy local_sgd:every=8
      hpc-dl launch -n 4 --elastic 2:4 jobs/digits.py    survives rank failures
      hpc-dl launch -n 2 jobs/digits.py --run-dir try    resumes when run again
      python -m hpc_dl.jobs.digits --run-dir /tmp/try    from an installed package
    """
    options = JobOptions(**{k: v for k, v in given.items() if k in JobOptions._fields})  # type: ignore[arg-type]
    compute = ComputeOptions.of(given)
    adapter(options.framework).init(comm=options.comm)
    defaults = compute.defaults()
    data = digits()
    plan = TrainingPlan(
        data.train,
        data.test,
        world.rank(),
        world.size(),
        options.epochs,
        options.batch_size,
        options.seed,
        shares_gradients=options.shares_gradients,
        keeps_batch=options.keeps_batch,
        balance=options.shares,
        accumulate=compute.accumulate,
    )
    set_flops(FLOPS_PER_IMAGE * options.batch_size * compute.accumulate)
    train = {"torch": train_torch, "keras": train_keras}[options.framework]
    wanted = {**options.facts(), **compute.facts()}
    with session(
        "digits", wanted, plan, options.run_dir, options.saving, defaults=defaults
    ) as running:
        outcome = train(options, compute.for_session(running), plan, running)
        running.run.finish(facts("digits", running.options, outcome, __file__))


if __name__ == "__main__":
    main()
