"""The remedies that a rehearsal prints for each kind of training loop."""

from typing import NamedTuple

from hpc_dl.checkpoint.rehearsal.records import Data, Loop, Untracked
from hpc_dl.core.text import shortened


class Advice(NamedTuple):
    """The remedies for one kind of loop, by the cause of a difference."""

    data: str
    state: str
    position: str
    rounding: str


_TRACK = """\
Track whatever one step leaves for the next, such as a counter, a buffer or a generator:
    progress = {"best": best}  # restore() updates a dict in place
    checkpoint.track(progress=progress, rng=rng)
Change no tracked object after restore()."""
_STEPS = "for step in range(checkpoint.restore() or 0, steps):"
_TF_DATA = """\
In tf.data, shuffle only once, with a seed, and leave `deterministic` on. Random layers and stateful
operations in map() do not resume, even with a seed. Move such layers into the model, and use
tf.image.stateless_random_* or tf.random.stateless_* in augment(sample, seed):
    seeds = tf.data.Dataset.random(seed + hvd.rank(), rerandomize_each_iteration=True).batch(2)
    data = tf.data.Dataset.zip(data, seeds).map(augment)"""
_DESPITE_LOADER = """\
The cause is one of these:
- The dataset keeps state, such as a counter or a cache of augmented samples. Let a sample depend
  only on its index, the epoch and the global generators.
- The loop fetches a batch ahead. Fetch it after checkpoint.step(); the workers prefetch anyway.
- A second loader is not tracked. Track an hvd.DataLoader for each dataset. That shards the data,
  so all-reduce validation metrics.
- A counter that is not restored decides when to read or validate. Keep it in a tracked dict."""
#: For a script whose steps are exact, but whose final weights are not.
BEST_WEIGHTS = """\
Likely cause: the script loads its best weights, but does not track them or their score. Add:
    best = {"score": 0.0, "weights": copy.deepcopy(model.state_dict())}
    checkpoint.track(best=best)  # before restore(); then assign to the dict's entries"""
#: For a learning rate that differs.
BATCH_INDEX = """\
If that is the index of enumerate(loader), which starts
at 0 after a resume, count from the position of an hvd.DataLoader instead:
    for index, batch in enumerate(loader, loader.sampler.step):"""
#: For a script that fails only after a resume.
AFTER_ERROR = """\
The first start did not fail there. A resumed script begins within an epoch, without the variables
of its earlier steps. Keep those in a tracked dict, and number the batches of an hvd.DataLoader by:
    for index, batch in enumerate(loader, loader.sampler.step):"""
_KERNELS = """\
On GPUs, rule out nondeterministic kernels: rehearse with CUDA_VISIBLE_DEVICES= or call
    torch.use_deterministic_algorithms(True)"""
_THREADS = """\
GPU kernels and TensorFlow's threads may change the rounding. To rule that out, rehearse with:
    CUDA_VISIBLE_DEVICES= TF_NUM_INTEROP_THREADS=1
A shorter last batch causes retracing and may round differently too, so drop it."""
_SAME_DIRECTORY = "Pass the CheckpointCallback in every start, and call the same fits in order."

ADVICE = {
    Loop.TORCH: Advice(
        data="""\
Use hpc_dl.torch.DataLoader, which saves its position and seeds each batch, in place of torch's:
    loader = hvd.DataLoader(data, batch_size, shuffle=True, num_workers=workers)
    checkpoint.track(loader=loader)  # before restore()
    for epoch in loader.epochs(epochs):
        for batch in loader:""",
        state=_TRACK,
        position=f"""\
Call checkpoint.restore(), and continue the loop from the restored position with one of:
    for epoch in checkpoint.epochs(epochs):  # saves between epochs, without checkpoint.step()
    for epoch in loader.epochs(epochs):  # with a tracked hvd.DataLoader
    while sampler.epoch < epochs:  # with a tracked ShardedSampler
    {_STEPS}""",
        rounding=_KERNELS,
    ),
    Loop.TENSORFLOW: Advice(
        data=f"""\
{_TF_DATA}
Build the pipeline for each epoch, and keep the position in a tracked dict:
    for epoch in range(position["epoch"], epochs):
        for batch in dataset(seed=epoch).skip(position["batch"]):""",
        state=f"""\
{_TRACK} In the step, replace tf.random by a tracked generator:
    rng = tf.random.Generator.from_seed(seed + hvd.rank())""",
        position=f"""\
Call checkpoint.restore(), and continue the loop from the restored position with one of:
    for epoch in range(position["epoch"], epochs):  # with a tracked dict, and Dataset.skip()
    {_STEPS}""",
        rounding=_THREADS,
    ),
    Loop.KERAS: Advice(
        data=f"""\
{_TF_DATA}
In a PyDataset, hvd.fit() seeds each batch, except with thread workers, so pass
use_multiprocessing=True. For model.fit() with workers, or a generator of the dataset's own, count
the epochs in on_epoch_end(), and draw each batch's random numbers from:
    rng = np.random.default_rng([seed, hvd.rank(), self.epoch, index])""",
        state="""\
Keep whatever one step leaves for the next in the model's weights or a callback's attributes.
Validate on the same batches in every epoch. In layers and in train_step, replace tf.random by:
    self.seeds = keras.random.SeedGenerator(hvd.rank())  # pass seed=self.seeds to keras.random""",
        position=_SAME_DIRECTORY,
        rounding=_THREADS,
    ),
    Loop.LIGHTNING: Advice(
        data="""\
For random augmentation in loader workers, turn off persistent_workers, and use:
    CheckpointCallback(directory, replay_batches=True)""",
        state="""\
Keep whatever one step leaves for the next in a buffer, or in a callback with a state_dict():
    self.register_buffer("count", torch.zeros(()))""",
        position=_SAME_DIRECTORY,
        rounding=_KERNELS,
    ),
    Loop.TRANSFORMERS: Advice(
        data="""\
The Trainer cannot repeat the random numbers of a dataset or a collator. Apply random masks and
augmentation in the model's forward() or in compute_loss(), with torch's global generator.""",
        state="""\
Keep whatever one step leaves for the next in a buffer, or in an ExportableState callback:
    self.register_buffer("count", torch.zeros(()))""",
        position="""\
Give each Trainer its own output_dir, and call:
    trainer.train(resume_from_checkpoint=last_checkpoint(args.output_dir))""",
        rounding=_KERNELS,
    ),
}


def for_data(loop: Loop, data: Data, is_reproducible: bool) -> list[str]:
    """Explain batches that differ; ``is_reproducible`` says whether two resumes read the same."""
    lines = []
    if not is_reproducible:
        lines.append(
            "Two resumes also read different batches. Seed whatever creates, splits or shuffles "
            "the data, with a seed that is the same in every start and on every rank."
        )
    if data.generators:
        names = shortened([f"`{name}`" for name in data.generators])
        lines.append(
            f"Likely cause: the dataset or a transform has a private generator: {names}. Use the "
            "global functions of torch, np.random or random, or reseed it for every sample:\n"
            "    self.rng = np.random.default_rng(np.random.randint(2**31))"
        )
    if not data.is_seeded:
        if data.has_workers:
            lines.append("The loader has workers, whose random state no checkpoint contains.")
        lines.append(ADVICE[loop].data)
    elif not lines:
        lines.append(_DESPITE_LOADER)
    return lines


def subject(thing: Untracked) -> str:
    """Name an untracked object at the start of a sentence."""
    return f"The {thing.kind} `{thing.variable}`" if thing.variable else f"One {thing.kind}"


def for_object(loop: Loop, thing: Untracked, problem: str) -> str:
    """State the problem of an untracked object, and how to track it."""
    if loop not in (Loop.TORCH, Loop.TENSORFLOW):
        return f"{subject(thing)} {problem}. Make it part of the model, or pass it to the trainer."
    keyword = thing.variable.rpartition(".")[2] or thing.kind.lower()
    return (
        f"{subject(thing)} {problem}. Create it once, before restore(), and add there:\n"
        f"    checkpoint.track({keyword}={thing.variable or '...'})"
    )
