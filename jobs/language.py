"""Train a GPT on text files, from scratch or from a pretrained model.

The job runs on any number of ranks and any communicator, in PyTorch; see ``--help``.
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

#: Adam's beta1 and beta2.
MEAN, SQUARES = 0.9, 0.95
#: The peak learning rates for training from scratch and for fine-tuning.
LR, PRETRAINED_LR = 1e-3, 5e-5
#: The final learning rate, as a fraction of the peak.
LAST_RATE = 0.1
#: The subdirectory of the run directory that holds the trained model.
MODEL = "model"


class Options(NamedTuple):
    """The options specific to the language job."""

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
        """Return the options in JSON-serializable form."""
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
    """Train the model, or this rank's pipeline stage."""
    import torch
    from torch.nn.functional import cross_entropy

    import hpc_dl.torch as hvd
    from hpc_dl.jobs.training.compute_torch import compile_blocks, fused_options
    from hpc_dl.jobs.training.torch_loop import Learner, fit

    if compute.compile:
        compile_blocks(model.h, plan.has_static_shapes)
    if pipeline is None:
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    # Apply weight decay to matrices, but not to biases and normalization parameters.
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
    torch.manual_seed(common.seed + world.rank())  # Give each rank its own dropout masks.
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
    """Adapt the options to a pretrained model; ``given`` names those that the user has set."""
    if fixed := given & {"layers", "width", "heads"}:
        raise OptionError(
            f"--{fixed.pop()} applies only to new models, and --pretrained {own.pretrained} has "
            "its own sizes; remove one of the options"
        )
    if own.context > sizes.context:
        raise OptionError(
            f"--context {own.context}: {own.pretrained} takes at most {sizes.context} tokens"
        )
    own = own._replace(layers=sizes.layers, width=sizes.width, heads=sizes.heads)
    return common if "lr" in given else common._replace(lr=PRETRAINED_LR), own


def microbatches(own: Options, batch_size: int) -> int:
    """Return the number of micro-batches into which the pipeline splits a batch."""
    if own.microbatches is None:
        return max(n for n in range(1, 4 * own.pipeline + 1) if batch_size % n == 0)
    if batch_size % own.microbatches:
        raise OptionError(
            f"--batch-size {batch_size} is not divisible by --microbatches {own.microbatches}; "
            "change one of them"
        )
    return own.microbatches


def check_pipeline(own: Options, compute: ComputeOptions) -> None:
    """Reject options that pipeline parallelism does not support."""
    if own.pipeline > 1 and compute.precision == "fp16":
        raise OptionError(
            f"--pipeline {own.pipeline} does not support fp16, because its stages would have to "
            "share a loss scale; pass --precision bf16 or --precision fp32"
        )
    if own.pipeline > 1 and compute.compile:
        raise OptionError(
            f"--pipeline {own.pipeline} traces the model itself, and does not support --compile; "
            "remove one of the options"
        )


def _check_encoding(ctx: click.Context, parameter: click.Parameter, value: str) -> str:
    try:
        codecs.lookup(value)
    except LookupError as error:
        raise click.BadParameter(
            f"{value!r} is not a known encoding; pass one such as utf-8, cp1252 or latin-1."
        ) from error
    return value


@click.command("language", cls=JobCommand)
@click.option(
    "--data",
    multiple=True,
    metavar="FILE|DIR",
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
    metavar="NAME|DIR",
    help="Fine-tune this model: a GPT-2 model on the Hugging Face Hub, such as "
    "distilbert/distilgpt2, or the `model` directory of an earlier run.",
)
@click.option(
    "--context",
    type=click.IntRange(min=2),
    default=128,
    show_default=True,
    help="Sequence length, in tokens.",
)
@click.option(
    "--layers",
    type=click.IntRange(min=1),
    default=4,
    show_default=True,
    help="Number of transformer layers of a new model.",
)
@click.option(
    "--width",
    type=click.IntRange(min=1),
    default=128,
    show_default=True,
    help="Embedding dimension of a new model.",
)
@click.option(
    "--heads",
    type=click.IntRange(min=1),
    default=4,
    show_default=True,
    help="Number of attention heads per layer of a new model.",
)
@click.option(
    "--dropout",
    type=click.FloatRange(0, 1, max_open=True),
    default=0.0,
    show_default=True,
    help="Dropout probability. Use 0.1 or more for small datasets.",
)
@click.option(
    "--steps",
    type=click.IntRange(min=1),
    help="End each epoch after this many optimizer steps, and evaluate on at most as many "
    "batches. Default: all of the text.",
)
@click.option(
    "--warmup-epochs",
    type=click.FloatRange(min=0),
    help="Epochs of learning-rate warm-up. Default: 1/20 of all epochs.",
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
    help="Clip the gradients to this global norm; 0 disables clipping.",
)
@click.option(
    "--shard",
    type=click.Choice(["optimizer", "gradients"]),
    help="Shard the optimizer state (ZeRO-1), or also the gradients (ZeRO-2), across the "
    "ranks. Default: no sharding.",
)
@click.option(
    "--pipeline",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="Number of pipeline stages, each on its own rank.",
)
@click.option(
    "--microbatches",
    type=click.IntRange(min=1),
    help="Number of micro-batches per batch in a pipeline. Default: up to 4 per stage.",
)
@click.option(
    "--untied",
    is_flag=True,
    help="Do not tie the input and output embeddings. A pipeline never ties them, so pass "
    "this to resume its run without --pipeline.",
)
@click.option(
    "--generate",
    metavar="TEXT",
    help="Prompt for the trained model to continue. Default: a passage from the test set. "
    "For a completed run, --run-dir and --generate suffice to generate without training.",
)
@click.option(
    "--generate-tokens",
    type=click.IntRange(min=0),
    default=200,
    show_default=True,
    help="Maximum number of tokens to generate.",
)
@job_options(
    epochs=5,
    batch_size=32,
    lr=LR,
    samples="texts",
    frameworks=["torch"],
    lr_help="Peak learning rate, independent of the number of ranks. With --pretrained, the "
    f"default is {PRETRAINED_LR:g}.",
)
@compute_options
def main(generate: str | None, generate_tokens: int, **given: object) -> None:
    """Train a GPT language model.

    A new model reads bytes or packed tokens; a pretrained one uses its own tokenizer. Trains with
    AdamW, a warmup, and cosine decay to a tenth of the learning rate. Writes summary.json,
    metrics.jsonl, curve.png, the model in Transformers format, and a sample of generated text.

    \b
    Examples:
      hpc-dl launch -n 2 jobs/language.py                          on Python's own help
      hpc-dl launch -n 2 jobs/language.py --data book.txt --data notes/
      hpc-dl launch -n 2 jobs/language.py --pretrained distilbert/distilgpt2 --epochs 1
      hpc-dl launch -n 2 jobs/language.py --run-dir try            resumes when run again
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
            f"--width {own.width} is not divisible by --heads {own.heads}; change one of them"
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
        shares_gradients=False,  # Do not scale the learning rate with the world size.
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
        check_pipeline(own, compute)  # Check again, with the precision of a resumed run.
        # Tied weights would have to be on both the first and the last stage.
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
