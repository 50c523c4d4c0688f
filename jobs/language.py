"""Pretrain or fine-tune a language model: any causal model of Transformers, or the bundled GPT.

The job runs on any number of ranks and any communicator, in PyTorch; see ``--help``. `main` calls
the steps in the order in which they are defined: open the model, arrange the ranks, load the data,
build, train, and save.
"""

import codecs
import json
import logging
import math
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click
from click.core import ParameterSource

from hpc_dl import world
from hpc_dl.checkpoint.state.model_metadata import MODEL
from hpc_dl.cli.data_pack import conversation_options
from hpc_dl.core.step_clock import set_flops
from hpc_dl.data import Tokenizer
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.text.chat import NO_TEMPLATE, TEMPLATE_FILE, chat_encoder
from hpc_dl.data.text.tokens import MOST_TESTED
from hpc_dl.errors import DataError, OptionError
from hpc_dl.jobs.training import Session, TrainingPlan, facts, membership, session
from hpc_dl.jobs.training.lora import LORA_LR, LoraOptions, lora_options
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
from hpc_dl.jobs.training.session import resumes_with
from hpc_dl.runs.directory import SUMMARY
from hpc_dl.strategies import make

if TYPE_CHECKING:
    from hpc_dl.jobs.training.causal_lm import CausalLM
    from hpc_dl.jobs.training.gpt2_files import Pretrained
    from hpc_dl.jobs.training.texts import TrainingText
    from hpc_dl.jobs.training.torch_loop import Learner

log = logging.getLogger("hpc_dl")
#: A Transformers model, GPT-2 weights for the bundled GPT, or None for a new bundled GPT.
type Source = CausalLM | Pretrained | None
#: Adam's beta1 and beta2.
MEAN, SQUARES = 0.9, 0.95
#: The peak learning rates for training from scratch and for fine-tuning.
LR, PRETRAINED_LR = 1e-3, 5e-5
#: The final learning rate, as a fraction of the peak.
LAST_RATE = 0.1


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
    config: str | None = None
    tensor: int = 1
    fsdp: int = 1
    activation_checkpointing: bool = False
    format: str | None = None
    column: str | None = None
    prompt_column: tuple[str, ...] = ()
    completion_column: str | None = None
    role: tuple[str, ...] = ()
    chat_template: str | None = None
    packing: str | None = None
    skip_broken: bool = False
    optimizer: str = "adamw"
    legacy_tokens: bool = False
    """Whether the run began before tables and beginning-of-text tokens were supported."""

    def facts(self) -> dict[str, Any]:
        """Return the options in JSON-serializable form."""
        lists = {"prompt_column": [*self.prompt_column], "role": [*self.role]}
        return {**self._asdict(), **lists, "data": [as_submitted(path) for path in self.data]}

    def reading(self) -> PackOptions:
        """Return the options for the readers, which are those of ``hpc-dl data pack``."""
        shared = {k: x for k, x in self._asdict().items() if k in PackOptions.__annotations__}
        column = () if self.column is None else (self.column,)
        return PackOptions(**{**shared, "column": column, "length": self.context})


def open_model(own: Options, run: Path | None = None, lora: bool = False) -> Source:
    """Read the model's configuration and tokenizer, but no weights; ``run`` may be resumed."""
    from hpc_dl.jobs.training.causal_lm import CausalLM, saved_by_transformers, shared_folder
    from hpc_dl.jobs.training.gpt2_files import is_bundled_gpt, open_pretrained
    from hpc_dl.jobs.training.texts import one_first

    needs_transformers = own.tensor > 1 or own.fsdp > 1 or own.activation_checkpointing or lora
    if own.config is not None and own.pretrained is not None:
        raise OptionError("--config starts from random weights; remove it or --pretrained")
    if own.config is not None:
        return CausalLM(own.config, pretrained=False)
    if (name := own.pretrained) is not None:
        # GPT-2 has two implementations, and a run keeps the one that saved its checkpoints.
        was_transformers = None if run is None else saved_by_transformers(run)
        if needs_transformers and was_transformers is False:
            raise OptionError(
                f"the checkpoints in {run} are not of a Transformers model, which --lora, "
                "--tensor, --fsdp and --activation-checkpointing need; remove these options, or "
                "start a new run with --pretrained from the result of `hpc-dl checkpoint export "
                "--format transformers`"
            )
        needs_transformers |= own.chat_template is not None or own.packing in ("isolated", "none")
        if not (needs_transformers or was_transformers) and is_bundled_gpt(shared_folder(name)):
            return one_first(lambda: open_pretrained(name))
        return CausalLM(name, pretrained=True)
    if needs_transformers:
        raise OptionError(
            "--tensor, --fsdp and --activation-checkpointing need a Transformers model; add "
            "--config llama for a new one, or --pretrained NAME"
        )
    return None


def follow_model(
    common: JobOptions, own: Options, source: Source, given: set[str]
) -> tuple[JobOptions, Options]:
    """Adapt the options to the model; ``given`` names those that the user has set."""
    if source is None or getattr(source, "is_model_type", False):
        if own.width % own.heads:
            raise OptionError(
                f"--width {own.width} is not divisible by --heads {own.heads}; change one of them"
            )
        return common, own
    name, sizes = own.pretrained or own.config, source.sizes
    if fixed := given & {"layers", "width", "heads"}:
        raise OptionError(
            f"--{fixed.pop()} applies only to new models, and {name} has its own sizes; remove one "
            "of the options"
        )
    if own.pretrained is not None and "lr" not in given:
        common = common._replace(lr=LORA_LR if "lora" in given else PRETRAINED_LR)
    return common, own._replace(layers=sizes.layers, width=sizes.width, heads=sizes.heads)


def check_context(own: Options, source: Source) -> None:
    """Reject sequences that are too long for the model."""
    if source is None or getattr(source, "is_model_type", False):
        return
    if own.context > source.sizes.context:
        raise OptionError(
            f"--context {own.context}: {own.pretrained or own.config} takes at most "
            f"{source.sizes.context} tokens"
        )


def arrange_ranks(
    common: JobOptions, own: Options, compute: ComputeOptions, model: "CausalLM | None"
) -> world.Mesh | None:
    """Check the layout, and return its mesh; None if every rank has the whole model."""
    if own.pipeline * own.tensor * own.fsdp == 1:
        return None
    if model is None:
        check_pipeline(own, compute)
        return world.mesh(own.pipeline)
    from hpc_dl.torch.parallel.workers import STRATEGIES

    unsupported = {
        f"--shard {own.shard}": own.shard is not None,
        f"--strategy {common.strategy}": make(common.strategy).name
        not in ("allreduce", *STRATEGIES),
        "--compression auto": common.compression.partition(":")[0] == "auto",
        "--balance": common.balance is not None,
    }
    if option := next((option for option, is_given in unsupported.items() if is_given), None):
        raise OptionError(
            f"{option} needs the whole model on every rank; remove it, or remove --pipeline, "
            "--tensor and --fsdp"
        )
    return model.make_mesh(own.pipeline, own.tensor, own.fsdp)


def check_pipeline(own: Options, compute: ComputeOptions) -> None:
    """Reject options that a pipeline of the bundled GPT does not support."""
    if own.pipeline > 1 and compute.precision == "fp16":
        raise OptionError(
            f"--pipeline {own.pipeline} does not support fp16 with the bundled GPT; pass "
            "--precision bf16 or --precision fp32"
        )


def check_optimizer(own: Options) -> None:
    """Reject an optimizer that this version of PyTorch lacks."""
    import torch

    if own.optimizer == "muon" and not hasattr(torch.optim, "Muon"):
        raise OptionError(
            f"--optimizer muon needs PyTorch 2.9 or newer, and this is {torch.__version__}; "
            "upgrade it, or remove the option"
        )


def microbatches(own: Options, batch_size: int) -> int:
    """Return the number of micro-batches into which a batch is split."""
    if own.microbatches is None:
        most = 4 * own.pipeline if own.pipeline > 1 else 1
        return max(n for n in range(1, most + 1) if batch_size % n == 0)
    if batch_size % own.microbatches:
        raise OptionError(
            f"--batch-size {batch_size} is not divisible by --microbatches {own.microbatches}; "
            "change one of them"
        )
    return own.microbatches


def load_data(
    common: JobOptions,
    own: Options,
    accumulate: int,
    tokenizer: Tokenizer,
    mesh: world.Mesh | None,
    is_transformers: bool,
    is_compiled: bool = False,
) -> tuple["TrainingText", TrainingPlan]:
    """Load the text, and plan this rank's batches."""
    from hpc_dl.jobs.training.texts import load_text

    rank, size = (world.rank(), world.size()) if mesh is None else (mesh.data_rank, mesh.data_size)
    batch, parts = common.batch_size, microbatches(own, common.batch_size)
    most_tested = max(1, MOST_TESTED // own.context)
    if own.steps is not None:  # The global batch is the same under every layout.
        most_tested = min(
            most_tested, own.steps * batch * accumulate * membership.planned_size(size)
        )
    if is_transformers and mesh is not None:  # Its step accumulates over all micro-batches.
        batch, parts, accumulate = batch * accumulate, parts * accumulate, 1
    elif mesh is None:
        batch, parts, accumulate = batch // parts, 1, accumulate * parts
    texts = [Path(path) for path in own.data]
    text = load_text(texts, own.reading(), tokenizer, common.seed, most_tested, own.skip_broken)
    corpus = text.corpus
    if text.packing != "joined" and not is_transformers:
        raise OptionError(
            "conversations and --packing isolated need a Transformers model; add --config llama "
            "for a new one, or --pretrained NAME (for GPT-2, also --packing isolated)"
        )
    if parts > 1 and len(corpus.train) < size * parts * accumulate:
        raise DataError(
            f"the text has {len(corpus.train)} sequences of {own.context} tokens, fewer than the "
            f"{size * parts * accumulate} micro-batches of a step; use more text or a shorter "
            "--context"
        )
    # Meshes and compiled blocks need one shape, and only an all-reduce waits for the longest.
    by_length = mesh is None and not is_compiled and make(common.strategy).name == "allreduce"
    return text, TrainingPlan(
        corpus.train,
        corpus.test if len(corpus.test) else None,
        rank,
        size,
        common.epochs,
        batch,
        common.seed,
        own.steps,
        shares_gradients=False,  # Do not scale the learning rate with the world size.
        counted="tokens",
        keeps_batch=common.keeps_batch,
        balance=common.shares,
        parts=parts,
        accumulate=accumulate,
        pads_test=mesh is not None,
        lengths=text.lengths if by_length else None,
    )


def build(
    common: JobOptions,
    own: Options,
    compute: ComputeOptions,
    source: Any,
    tokenizer: Tokenizer,
    mesh: world.Mesh | None,
    plan: TrainingPlan,
) -> "Learner":
    """Create this rank's part of the model, with its optimizer and learning-rate schedule."""
    import torch
    from torch.nn.functional import cross_entropy

    import hpc_dl.torch as hvd
    from hpc_dl.jobs.models.gpt_torch import GPT, Sizes
    from hpc_dl.jobs.training.causal_lm import CausalLM, MeshAdamW, MeshMuon, flops_per_token
    from hpc_dl.jobs.training.compute_torch import compile_blocks, fused_options
    from hpc_dl.jobs.training.gpt2_files import load_weights
    from hpc_dl.jobs.training.gpt_pipeline import divide
    from hpc_dl.jobs.training.muon import MOMENTUM, MuonAdamW, hidden_matrices
    from hpc_dl.jobs.training.torch_loop import Learner, own_device

    def next_token_loss(logits: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
        return cross_entropy(logits.flatten(0, 1), tokens.flatten())

    device, pipeline, parallel = own_device(), None, None
    has_rounds = make(common.strategy).name != "allreduce"
    torch.manual_seed(common.seed)
    if isinstance(source, CausalLM):
        loss, flops = None, flops_per_token(source.skeleton, source.sizes, own.context)
        if mesh is None:
            model = source.replicate(device, own.activation_checkpointing, compute.precision)
        else:
            parallel = source.parallelize(
                mesh,
                compute.precision,
                activation_checkpointing=own.activation_checkpointing,
                compression=common.compression,
                microbatches=plan.parts,
                schedule="1f1b" if plan.parts >= own.pipeline else "gpipe",  # takes any number
                compile=compute.compile,
                strategy=common.strategy if has_rounds else None,
            )
            model = parallel.module
    else:
        check_pipeline(own, compute)  # Check again, with the precision of a resumed run.
        tied = mesh is None and not own.untied  # The pipeline of the bundled GPT never ties them.
        sizes = Sizes(tokenizer.size, own.context, own.layers, own.width, own.heads, tied)
        if source is not None:
            sizes = source.sizes._replace(tied=tied and source.sizes.tied)
        loss, flops = next_token_loss, flops_per_token(None, sizes, own.context)
        if mesh is None:
            model = GPT(sizes, own.dropout).to(device)
        else:
            shape = common.batch_size, own.context
            pipeline = divide(sizes, own.dropout, shape, plan.parts, mesh, device, compute.compile)
            model = pipeline.module
        if source is not None:
            load_weights(model, source.folder)
    if compute.compile and mesh is None:
        blocks = getattr(model, "_no_split_modules", None) or ["Block"]
        compile_blocks(
            [m for m in model.modules() if type(m).__name__ in blocks], plan.has_static_shapes
        )
    if mesh is None:
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    set_flops(flops * plan.step_size * (plan.mean_length or own.context) * plan.size / world.size())

    # Apply weight decay to matrices, but not to biases and normalization parameters.
    parameters = [p for p in (parallel or model).parameters() if p.requires_grad]
    matrices = hidden_matrices(model) if own.optimizer == "muon" else set()
    groups: list[dict[str, Any]] = [
        {"params": [p for p in parameters if p.ndim > 1 and p not in matrices]},
        {"params": [p for p in parameters if p.ndim <= 1], "weight_decay": 0.0},
    ]
    betas = (optimizer_momentum(common.compression, MEAN), SQUARES)
    settings: dict[str, Any] = {"weight_decay": own.weight_decay}
    kinds: Any = torch.optim.AdamW, MeshAdamW
    if own.optimizer == "muon":
        kinds = MuonAdamW, MeshMuon
        groups.append({"params": [p for p in parameters if p in matrices], "use_muon": True})
        settings["momentum"] = optimizer_momentum(common.compression, MOMENTUM)
    plain, on_mesh = kinds
    settings |= fused_options(plain, compute.steps_locally)
    optimizer: Any
    if parallel is not None and has_rounds:
        optimizer = hvd.DistributedOptimizer(plain(groups, common.lr, betas, **settings))
    elif parallel is not None:  # The model reduces its gradients itself.
        optimizer = on_mesh(groups, common.lr, betas, **settings)
        optimizer.compression = parallel.compression
    else:
        optimizer = hvd.DistributedOptimizer(
            plain(groups, common.lr, betas, **settings),
            named_parameters=model.named_parameters(),
            compression=common.compression,
            strategy=common.strategy,
            process_set=hvd.global_process_set if mesh is None else mesh.data,
            shard=own.shard,
        )
    torch.manual_seed(common.seed + world.rank())  # Give each rank its own dropout masks.
    epochs = plan.epochs / 20 if own.warmup_epochs is None else own.warmup_epochs
    schedule = Cosine(plan.whole, round(epochs * plan.planned_steps), LAST_RATE)
    clip_norm = own.clip_norm or None
    return Learner(
        model, optimizer, schedule, loss, clip_norm, pipeline, compute.precision, parallel
    )


def mask_loss(
    learner: "Learner", common: JobOptions, text: "TrainingText", plan: TrainingPlan, context: int
) -> "Learner":
    """Make the loss the mean over the trained tokens, and check that the model can be packed."""
    from hpc_dl.jobs.training.packed_attention import CHUNK, use_packed_attention
    from hpc_dl.jobs.training.torch_loop import isolates_examples

    if text.packing == "joined":
        return learner
    shares_batch = make(common.strategy).name == "allreduce"
    learner = learner._replace(is_masked=True, shares_batch=shares_batch)
    if text.packing == "isolated" and not isolates_examples(learner, plan):
        raise OptionError(
            "this model lets packed examples attend to each other, as recurrent layers and "
            "older versions of Transformers do; pass --packing "
            + ("joined" if text.chat is None else "none")
        )
    is_long = text.packing == "isolated" and context > CHUNK
    if is_long and not use_packed_attention(learner.model) and world.rank() == 0:
        log.warning(
            "this model has its own attention code, which needs memory that is quadratic in "
            "--context; if it runs out, lower --context or pass --activation-checkpointing"
        )
    return learner


def train(learner: "Learner", plan: TrainingPlan, running: Session) -> dict[str, Any]:
    """Train from the latest checkpoint, and return the contents of summary.json."""
    from hpc_dl.jobs.training.causal_lm import MeshStatistics
    from hpc_dl.jobs.training.compute_torch import peak_memory
    from hpc_dl.jobs.training.torch_loop import fit

    outcome = fit(learner, plan, running)
    summary = facts("language", running.options, outcome, __file__)
    summary["peak_memory_bytes"] = max(world.allgather_object(peak_memory()))
    if outcome.test_loss is not None:
        summary["test_perplexity"] = math.exp(min(outcome.test_loss, 700))
    if isinstance(learner.optimizer, MeshStatistics) and learner.optimizer.compression is None:
        del summary["bytes_sent"], summary["bytes_dense"]  # FSDP does not count them.
    return summary


def save(
    learner: "Learner", source: Any, tokenizer: Tokenizer, folder: Path, step: int | None
) -> Any:
    """Write the trained model for Transformers; ``step`` is that of the last checkpoint, if any.

    Returns:
        The model with which this rank generates text, or None if it takes no part in that.
    """
    from hpc_dl.jobs.training.causal_lm import CausalLM, Decoder, save_parallel
    from hpc_dl.jobs.training.gpt2_files import save_pretrained
    from hpc_dl.jobs.training.gpt_pipeline import GPTOnRanks

    model: Any = learner.model.eval()
    mesh = None if learner.pipeline is None else learner.pipeline.mesh
    if learner.parallel is not None:
        save_parallel(learner.parallel, folder, step, source.merges)
        return Decoder(learner.parallel, source.sizes, tokenizer)
    if (world.rank() if mesh is None else mesh.data_rank) != 0:
        return None
    if isinstance(source, CausalLM):
        source.save(model, folder / MODEL)
        return Decoder(model, source.sizes, tokenizer)
    save_pretrained(folder / MODEL, model, tokenizer, mesh)
    return model if mesh is None else GPTOnRanks(model, mesh)


def generate_later(folder: Path, prompt: str, length: int) -> None:
    """Continue a prompt with the model of a completed run, in this process alone."""
    from hpc_dl.jobs.training.causal_lm import load_decoder
    from hpc_dl.jobs.training.gpt2_files import is_bundled_gpt, load_model, open_pretrained
    from hpc_dl.jobs.training.texts import write_sample

    decoder: Any
    if is_bundled_gpt(folder / MODEL):
        found = open_pretrained(str(folder / MODEL))
        decoder, tokenizer = load_model(found), found.tokenizer
    else:
        decoder, tokenizer = load_decoder(folder / MODEL)
    if (form := json.loads((folder / SUMMARY).read_bytes()).get("prompt_format")) is None:
        write_sample(folder, decoder, tokenizer, prompt, length)
    else:
        template = str(folder / MODEL / TEMPLATE_FILE) if form == "chat" else NO_TEMPLATE
        chat = chat_encoder(getattr(tokenizer, "path", None), tokenizer.end, template, "the prompt")
        write_sample(folder, decoder, tokenizer, chat.prompt(prompt), length)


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
    help="Text files, tables of documents or conversations, or directories of them (repeatable); "
    "or one dataset from `hpc-dl data pack --tokenizer`. Default: Python's built-in help.",
)
@click.option(
    "--format",
    type=click.Choice(["text", "jsonl", "csv", "parquet", "arrow"]),
    help="Format of all files; jsonl includes JSON. Default: that of each file's extension.",
)
@click.option(
    "--column",
    metavar="NAME",
    help="Column with the documents or conversations. Default: text, messages, conversations, or "
    "prompt and completion.",
)
@conversation_options
@click.option(
    "--packing",
    type=click.Choice(["isolated", "joined", "none"]),
    help="How examples share a sequence: without attention between them (isolated, the default for "
    "conversations), with it (joined, the default for documents), or not at all.",
)
@click.option("--skip-broken", is_flag=True, help="Drop rows that cannot be trained on.")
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
    help="Fine-tune this causal language model: a name on the Hugging Face Hub, such as "
    "HuggingFaceTB/SmolLM2-135M-Instruct, or a directory, such as `model` in an earlier run.",
)
@click.option(
    "--config",
    metavar="NAME|DIR|FILE|TYPE",
    help="Pretrain this Transformers model from random weights: a name, directory or config.json, "
    "or a model type such as llama, whose sizes are --layers, --width and --heads.",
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
    "--optimizer",
    type=click.Choice(["adamw", "muon"]),
    default="adamw",
    show_default=True,
    help="With muon, the matrices of the layers are trained with Muon, scaled to share --lr with "
    "AdamW, which trains all other parameters. Needs PyTorch 2.9.",
)
@click.option(
    "--weight-decay",
    type=click.FloatRange(min=0),
    default=0.1,
    show_default=True,
    help="Decoupled weight decay of the matrices.",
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
    help="Number of micro-batches per batch. Default: up to 4 per stage of a pipeline, or else 1.",
)
@click.option(
    "--tensor",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="Degree of tensor parallelism: the number of ranks that compute each layer together.",
)
@click.option(
    "--fsdp",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="Shard the weights, gradients and optimizer state across this many ranks (FSDP, ZeRO-3). "
    "The ranks beyond --pipeline x --tensor x --fsdp are replicas, between which --strategy and "
    "--compression apply.",
)
@click.option(
    "--activation-checkpointing",
    is_flag=True,
    help="Recompute each layer's activations in the backward pass, instead of storing them.",
)
@click.option(
    "--untied",
    is_flag=True,
    help="Do not tie the input and output embeddings. A pipeline of the bundled GPT never ties "
    "them, so pass this to resume its run without --pipeline.",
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
@lora_options
@job_options(
    epochs=5,
    batch_size=32,
    lr=LR,
    samples="texts",
    frameworks=["torch"],
    lr_help="Peak learning rate, independent of the number of ranks. With --pretrained, the "
    f"default is {PRETRAINED_LR:g}, and with --lora {LORA_LR:g}.",
)
@compute_options
def main(generate: str | None, generate_tokens: int, **given: object) -> None:
    """Pretrain or fine-tune a causal language model.

    Without --pretrained or --config, the model is a small GPT. A model without a tokenizer reads
    bytes or packed tokens. Trains with AdamW, a warmup, and cosine decay to a tenth of the learning
    rate. Writes summary.json, metrics.jsonl, curve.png, the model in Transformers format, and a
    sample of generated text.

    \b
    Examples:
      hpc-dl launch -n 2 jobs/language.py                          on Python's own help
      hpc-dl launch -n 2 jobs/language.py --data book.txt --data notes/
      hpc-dl launch -n 2 jobs/language.py --pretrained base/ --data chats.jsonl --context 1024
      hpc-dl launch -n 8 jobs/language.py --config llama --pipeline 2 --tensor 2 --fsdp 2
      hpc-dl launch -n 2 jobs/language.py --run-dir try            resumes when run again
      python jobs/language.py --run-dir try --generate "The with"  from the trained model
    """
    common = JobOptions(**{k: v for k, v in given.items() if k in JobOptions._fields})  # type: ignore[arg-type]
    own = Options(**{k: v for k, v in given.items() if k in Options._fields})  # type: ignore[arg-type]
    compute, lora = ComputeOptions.of(given), LoraOptions.of(given)
    if own.config is None and own.pretrained is None:
        check_pipeline(own, compute)
    adapter(common.framework).init(comm=common.comm)
    from hpc_dl.jobs.models.gpt_torch import Sizes
    from hpc_dl.jobs.training.causal_lm import CausalLM
    from hpc_dl.jobs.training.gpt2_files import save_description
    from hpc_dl.jobs.training.texts import (
        announce,
        choose_prompt,
        fit_to_data,
        save_template,
        write_sample,
    )

    def continue_text(folder: Path) -> None:
        generate_later(folder, generate or "", generate_tokens)

    ctx = click.get_current_context()
    chosen = {k for k in given if ctx.get_parameter_source(k) is not ParameterSource.DEFAULT}
    if generate is not None and common.run_dir is not None and chosen <= {"run_dir", "comm"}:
        is_complete = (common.run_dir / MODEL).exists() and (common.run_dir / SUMMARY).exists()
        if world.broadcast_object(is_complete):
            if world.rank() == 0:
                continue_text(common.run_dir)
            return

    # Whatever can be wrong with the model or the layout is refused before data or weights are read.
    defaults = compute.defaults()
    check_optimizer(own)
    source = open_model(own, common.run_dir, lora is not None)
    common, own = follow_model(common, own, source, chosen)
    texts = [Path(path) for path in own.data]
    pretrained = source.tokenizer if source else None
    tokenizer, context = fit_to_data(texts, pretrained, own.context, "context" not in chosen)
    own = own._replace(context=context)
    check_context(own, source)
    causal = source if isinstance(source, CausalLM) else None
    if causal is not None:
        sizes = Sizes(tokenizer.size, context, own.layers, own.width, own.heads, not own.untied)
        causal.configure(tokenizer, sizes, own.dropout, lora)
    mesh = arrange_ranks(common, own, compute, causal)

    options = {**own.facts(), **common.facts(), **compute.facts()}
    options |= lora.facts() if lora else {}
    resume = "never" if common.saving.every == 0 and not common.run_dir else common.saving.resume
    reads_anew = chosen & {"format", "column", "prompt_column", "role", "chat_template"}
    if not reads_anew and resumes_with(
        "legacy_tokens", "language", options, common.run_dir, resume, defaults
    ):
        own, options["legacy_tokens"] = own._replace(legacy_tokens=True), True
    text, plan = load_data(
        common, own, compute.accumulate, tokenizer, mesh, causal is not None, compute.compile
    )
    again = continue_text if generate is not None else None
    with session(
        "language", options, plan, common.run_dir, common.saving, again, defaults=defaults
    ) as running:
        assert running.folder is not None
        announce(text, tokenizer)
        learner = build(common, own, compute.for_session(running), source, tokenizer, mesh, plan)
        learner = mask_loss(learner, common, text, plan, context)
        if world.rank() == 0:  # `hpc-dl checkpoint export` needs these before the run is complete.
            if causal is not None:
                causal.save_tokenizer(running.folder / MODEL)
                save_template(text, running.folder / MODEL)
            else:
                save_description(running.folder / MODEL, learner.model.sizes, tokenizer)  # type: ignore[arg-type]
        summary = train(learner, plan, running)
        step = None if common.checkpoint_every == 0 else plan.done
        if (decoder := save(learner, source, tokenizer, running.folder, step)) is not None:
            prompt = choose_prompt(text, generate)
            write_sample(running.folder, decoder, tokenizer, prompt, generate_tokens)
        if text.chat is not None:
            summary["prompt_format"] = "plain" if text.chat.template is None else "chat"
        running.run.finish(summary)


if __name__ == "__main__":
    main()
