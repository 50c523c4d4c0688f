"""Train a GPT on text files, from nothing or from a pretrained model.

On any number of ranks, over any communicator, in PyTorch; see ``--help``.
"""

import codecs
import math
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click
from click.core import ParameterSource

from hpc_dl import world
from hpc_dl.errors import OptionError
from hpc_dl.jobs.training import Outcome, Session, TrainingPlan, facts, session
from hpc_dl.jobs.training.options import (
    ComputeOptions,
    JobCommand,
    JobOptions,
    adapter,
    as_submitted,
    compute_options,
    job_options,
    optimizer_momentum,
)
from hpc_dl.jobs.training.schedule import Cosine
from hpc_dl.observe.run_directory import SUMMARY

if TYPE_CHECKING:
    from hpc_dl.jobs.models.gpt_torch import GPT, Sizes

#: Of Adam: the weights of the past in the means of gradients and of their squares.
MEAN, SQUARES = 0.9, 0.95
#: The highest learning rates of a new and of a pretrained model.
LR, PRETRAINED_LR = 1e-3, 5e-5
#: The learning rate at the end, relative to the highest.
LAST_RATE = 0.1
#: The folder of the trained model, in that of the run.
MODEL = "model"


class Options(NamedTuple):
    """The options of this job besides those of every job."""

    data: tuple[str, ...]
    encoding: str
    pretrained: str | None
    context: int
    layers: int
    width: int
    heads: int
    dropout: float
    steps: int | None
    warmup_epochs: float | None
    weight_decay: float
    clip_norm: float
    shard: str | None
    pipeline: int
    microbatches: int | None
    untied: bool

    def facts(self) -> dict[str, Any]:
        """Return the options as data for JSON."""
        return {**self._asdict(), "data": [as_submitted(path) for path in self.data]}


def train(
    common: JobOptions,
    own: Options,
    compute: ComputeOptions,
    plan: TrainingPlan,
    running: Session,
    model: "GPT",
    pipeline: Any,
) -> Outcome:
    """Train the model, or this rank's layers of it."""
    import torch
    from torch.nn.functional import cross_entropy

    import hpc_dl.torch as hvd
    from hpc_dl.jobs.training.compute_torch import compile_blocks, fused_options
    from hpc_dl.jobs.training.torch_loop import Learner, fit

    if compute.compile:
        compile_blocks(model.h, plan.has_static_shapes)
    if pipeline is None:
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    # Matrices decay; biases and the parameters of normalisation do not.
    matrices = [p for p in model.parameters() if p.ndim > 1]
    vectors = [p for p in model.parameters() if p.ndim == 1]
    groups: list[dict[str, Any]] = [{"params": matrices}, {"params": vectors, "weight_decay": 0.0}]
    betas = (optimizer_momentum(common.compression, MEAN), SQUARES)
    fused = fused_options(torch.optim.AdamW, compute.steps_locally)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.AdamW(groups, common.lr, betas, weight_decay=own.weight_decay, **fused),
        named_parameters=model.named_parameters(),
        compression=common.compression,
        strategy=common.strategy,
        process_set=hvd.global_process_set if pipeline is None else pipeline.mesh.data,
        shard=own.shard,
    )
    torch.manual_seed(common.seed + world.rank())  # each rank drops other activations
    epochs = plan.epochs / 20 if own.warmup_epochs is None else own.warmup_epochs
    schedule = Cosine(plan.whole, round(epochs * plan.planned_steps), LAST_RATE)

    def loss(logits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
        return cross_entropy(logits.flatten(0, 1), tokens.flatten())

    clip_norm = own.clip_norm or None
    learner = Learner(model, optimizer, schedule, loss, clip_norm, pipeline, compute.precision)
    return fit(learner, plan, running)


def follow_model(
    common: JobOptions, own: Options, sizes: "Sizes", given: set[str]
) -> tuple[JobOptions, Options]:
    """Return the options for a pretrained model, of which the user has given some."""
    if fixed := given & {"layers", "width", "heads"}:
        raise OptionError(
            f"--{fixed.pop()} is for new models, and --pretrained {own.pretrained} has its own "
            "sizes; leave out one of them"
        )
    if own.context > sizes.context:
        raise OptionError(
            f"--context {own.context}: {own.pretrained} takes at most {sizes.context} tokens"
        )
    own = own._replace(layers=sizes.layers, width=sizes.width, heads=sizes.heads)
    return common if "lr" in given else common._replace(lr=PRETRAINED_LR), own


def microbatches(own: Options, batch_size: int) -> int:
    """Return into how many parts a pipeline divides a batch."""
    if own.microbatches is None:
        return max(n for n in range(1, 4 * own.pipeline + 1) if batch_size % n == 0)
    if batch_size % own.microbatches:
        raise OptionError(
            f"--batch-size {batch_size} cannot be divided by --microbatches {own.microbatches}; "
            "change one of them"
        )
    return own.microbatches


def check_pipeline(own: Options, compute: ComputeOptions) -> None:
    """Refuse options that pipeline parallelism does not support."""
    if own.pipeline > 1 and compute.precision == "fp16":
        raise OptionError(
            f"--pipeline {own.pipeline} does not support fp16, because its stages would have to "
            "share a loss scale; pass --precision bf16 or --precision fp32"
        )
    if own.pipeline > 1 and compute.compile:
        raise OptionError(
            f"--pipeline {own.pipeline} traces the model itself, and does not support --compile; "
            "leave out one of them"
        )


def _check_encoding(ctx: click.Context, parameter: click.Parameter, value: str) -> str:
    try:
        codecs.lookup(value)
    except LookupError as error:
        raise click.BadParameter(f"{value!r}; give utf-8, cp1252, latin-1 or another.") from error
    return value


@click.command("language", cls=JobCommand)
@click.option(
    "--data",
    multiple=True,
    metavar="FILE|FOLDER",
    help="Text or JSON Lines files, optionally compressed, or directories of them (repeatable); or "
    "one dataset from `hpc-dl data pack --tokenizer`. Default: Python's built-in help.",
)
@click.option(
    "--encoding",
    default="utf-8",
    show_default=True,
    callback=_check_encoding,
    help="Encoding of text files without a byte order mark.",
)
@click.option(
    "--pretrained",
    metavar="NAME|FOLDER",
    help="Begin from this model: one of the kind GPT-2 on the Hugging Face Hub, such as "
    "distilbert/distilgpt2, or the folder `model` of an earlier run.",
)
@click.option(
    "--context",
    type=click.IntRange(min=2),
    default=128,
    show_default=True,
    help="Length of a text in a batch, in tokens.",
)
@click.option(
    "--layers",
    type=click.IntRange(min=1),
    default=4,
    show_default=True,
    help="Layers of a new model.",
)
@click.option(
    "--width",
    type=click.IntRange(min=1),
    default=128,
    show_default=True,
    help="Length of the vector for each token in a new model.",
)
@click.option(
    "--heads",
    type=click.IntRange(min=1),
    default=4,
    show_default=True,
    help="Attention heads in each layer of a new model.",
)
@click.option(
    "--dropout",
    type=click.FloatRange(0, 1, max_open=True),
    default=0.0,
    show_default=True,
    help="The part of the activations that is dropped in training: 0.1 or more for little text.",
)
@click.option(
    "--steps",
    type=click.IntRange(min=1),
    help="End each epoch after this many optimizer steps, and test on at most as many batches. "
    "Default: all of the text.",
)
@click.option(
    "--warmup-epochs",
    type=click.FloatRange(min=0),
    help="Epochs in which the learning rate rises; else 1/20 of all.",
)
@click.option(
    "--weight-decay",
    type=click.FloatRange(min=0),
    default=0.1,
    show_default=True,
    help="Weight decay of AdamW.",
)
@click.option(
    "--clip-norm",
    type=click.FloatRange(min=0),
    default=1.0,
    show_default=True,
    help="The largest norm of the gradients of a step; 0: any.",
)
@click.option(
    "--shard",
    type=click.Choice(["optimizer", "gradients"]),
    help="Divide the state of the optimizer among the ranks, or also the gradients; else each has "
    "all.",
)
@click.option(
    "--pipeline",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="Divide the layers of the model over so many ranks.",
)
@click.option(
    "--microbatches",
    type=click.IntRange(min=1),
    help="Into how many parts a pipeline divides a batch; else up to 4 for each of its ranks.",
)
@click.option(
    "--untied",
    is_flag=True,
    help="Embed and predict tokens by two matrices, as a pipeline always does: give this to resume "
    "its run without one.",
)
@click.option(
    "--generate",
    metavar="TEXT",
    help="Let the trained model continue this text; else one that it was tested on. If the run is "
    "complete already, do only that: its folder is enough then.",
)
@click.option(
    "--generate-tokens",
    type=click.IntRange(min=0),
    default=200,
    show_default=True,
    help="How many tokens to add to it at most.",
)
@job_options(
    epochs=5,
    batch_size=32,
    lr=LR,
    samples="texts",
    frameworks=["torch"],
    lr_help=f"Highest learning rate, for any number of ranks. With --pretrained {PRETRAINED_LR:g} "
    "unless it is given.",
)
@compute_options
def main(generate: str | None, generate_tokens: int, **given: object) -> None:
    """Train a GPT to predict the next token of texts.

    A new model reads bytes or packed tokens; a pretrained one uses its own tokenizer. Trains with
    AdamW, a warmup, and cosine decay to a tenth of the learning rate. Writes summary.json,
    metrics.jsonl, curve.png, the model in the format of Transformers, and a generated text.

    \b
    Examples:
      hpc-dl launch -n 2 jobs/language.py                          on Python's own help
      hpc-dl launch -n 2 jobs/language.py --data book.txt --data notes/
      hpc-dl launch -n 2 jobs/language.py --pretrained distilbert/distilgpt2 --epochs 1
      hpc-dl launch -n 2 jobs/language.py --run-dir try            stop it, and call it again
      python jobs/language.py --run-dir try --generate "The with"  from the trained model
    """
    common = JobOptions(**{k: v for k, v in given.items() if k in JobOptions._fields})  # type: ignore[arg-type]
    own = Options(**{k: v for k, v in given.items() if k in Options._fields})  # type: ignore[arg-type]
    compute = ComputeOptions.of(given)
    check_pipeline(own, compute)
    adapter(common.framework).init(comm=common.comm)
    import torch

    from hpc_dl.jobs.models.gpt_torch import GPT, Sizes
    from hpc_dl.jobs.training.gpt2_files import (
        load_model,
        load_weights,
        open_pretrained,
        save_pretrained,
    )
    from hpc_dl.jobs.training.gpt_pipeline import GPTOnRanks, divide
    from hpc_dl.jobs.training.texts import (
        fit_to_data,
        load_corpus,
        one_first,
        unseen_text,
        write_sample,
    )
    from hpc_dl.jobs.training.torch_loop import own_device

    def continue_text(folder: Path) -> None:
        found = open_pretrained(str(folder / MODEL))
        write_sample(folder, load_model(found), found.tokenizer, generate or "", generate_tokens)

    ctx = click.get_current_context()
    chosen = {k for k in given if ctx.get_parameter_source(k) is not ParameterSource.DEFAULT}
    if generate is not None and common.run_dir is not None and chosen <= {"run_dir", "comm"}:
        is_complete = (common.run_dir / MODEL).exists() and (common.run_dir / SUMMARY).exists()
        if world.broadcast_object(is_complete):
            if world.rank() == 0:
                continue_text(common.run_dir)
            return

    defaults = compute.defaults()
    pretrained = None
    if (name := own.pretrained) is not None:
        pretrained = one_first(lambda: open_pretrained(name))
        common, own = follow_model(common, own, pretrained.sizes, chosen)
    elif own.width % own.heads:
        raise OptionError(
            f"--width {own.width} cannot be shared by --heads {own.heads}; give a multiple of them"
        )
    mesh = world.mesh(own.pipeline) if own.pipeline > 1 else None
    texts = [Path(path) for path in own.data]
    tokenizer, context = fit_to_data(
        texts, pretrained.tokenizer if pretrained else None, own.context
    )
    own = own._replace(context=context)
    most_tested = None if own.steps is None else own.steps * common.batch_size
    corpus = load_corpus(texts, own.encoding, tokenizer, own.context, common.seed, most_tested)
    plan = TrainingPlan(
        corpus.train,
        corpus.test if len(corpus.test) else None,
        world.rank() if mesh is None else mesh.data_rank,
        world.size() if mesh is None else mesh.data_size,
        common.epochs,
        common.batch_size,
        common.seed,
        own.steps,
        shares_gradients=False,  # the learning rate does not follow the number of ranks
        counted="tokens",
        keeps_batch=common.keeps_batch,
        balance=common.shares,
        parts=1 if mesh is None else microbatches(own, common.batch_size),
        accumulate=compute.accumulate,
    )

    options = {**own.facts(), **common.facts(), **compute.facts()}
    again = continue_text if generate is not None else None
    with session(
        "language", options, plan, common.run_dir, common.saving, again, defaults=defaults
    ) as running:
        compute = compute.for_session(running)
        check_pipeline(own, compute)  # again, with the precision of a resumed run
        # Weights that are both in the first and in the last layer would have to be on one rank.
        tied = mesh is None and not own.untied
        sizes = Sizes(tokenizer.size, own.context, own.layers, own.width, own.heads, tied)
        if pretrained is not None:
            sizes = pretrained.sizes._replace(tied=tied and pretrained.sizes.tied)
        device = own_device()
        torch.manual_seed(common.seed)
        if mesh is None:
            model, pipeline = GPT(sizes, own.dropout).to(device), None
        else:
            shape = common.batch_size, own.context
            pipeline = divide(sizes, own.dropout, shape, plan.parts, mesh, device)
            model = pipeline.module
        if pretrained is not None:
            load_weights(model, pretrained.folder)
        outcome = train(common, own, compute, plan, running, model, pipeline)
        if (world.rank() if mesh is None else mesh.data_rank) == 0 and running.folder is not None:
            save_pretrained(running.folder / MODEL, model, tokenizer, mesh)
            whole = model.eval() if mesh is None else GPTOnRanks(model, mesh)
            prompt = unseen_text(corpus) if generate is None else generate
            write_sample(running.folder, whole, tokenizer, prompt, generate_tokens)
        found = facts("language", running.options, outcome, __file__)
        if outcome.test_loss is not None:
            found["test_perplexity"] = math.exp(min(outcome.test_loss, 700))
        running.run.finish(found)


if __name__ == "__main__":
    main()
