"""Random training scripts must end with the weights and metrics of one process, in float64.

Each seed draws a `Case`, its data, and how the ranks share each batch. `train_alone` is plain
PyTorch on whole batches, and `train_on_ranks` follows the manual. A failure names its seed.
"""

import copy
import random
from dataclasses import dataclass
from typing import NamedTuple

import pytest
import torch
import torch.nn.functional as F  # noqa: N812
from torch import Tensor, nn

import hpc_dl.torch as hvd

torchmetrics = pytest.importorskip("torchmetrics")

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, 3),
    pytest.mark.ranks(2, device=("mock", "gpu")),
    pytest.mark.ranks(3, device="mock", suite="slow"),
    pytest.mark.ranks(2, device="sim", suite="slow"),
    pytest.mark.ranks(2, comm=("torch", "horovod"), suite="slow"),
]

WORDS, WIDTH, LENGTH, STEPS = 11, 4, 3, 5
PADDING = -100
OPTIMIZERS = {
    "SGD": {"lr": 0.2, "momentum": 0.9},
    # A bias before a batch norm has a gradient of rounding errors, which a tiny eps would amplify.
    "AdamW": {"lr": 0.05, "eps": 1e-3},
    "SparseAdam": {"lr": 0.05, "eps": 1e-3},
}


@dataclass(frozen=True)
class Case:
    """The choices of a training script."""

    coupling: str | None
    """The collective of a loss term that couples the samples of a batch."""
    has_norm: bool
    is_tied: bool
    tables: str
    """``dense``, ``sparse`` or ``sparse_as_dense``."""
    mean: str
    """A mean over ``samples``, or over unmasked tokens by ``allreduce`` or ``count_samples``."""
    passes: int
    declares_passes: bool
    """Whether the optimizers have ``backward_passes_per_step``."""
    clipping: str | None
    optimizer: str
    table_optimizer: str | None
    """A second optimizer, for the embeddings."""
    shard: str | None
    set_to_none: bool


def draw_case(draw: random.Random) -> Case:
    """Draw among the combinations that both PyTorch and the manual allow."""
    mean = draw.choice(["samples", "allreduce", "count_samples"])
    may_mix = mean != "count_samples"  # It refuses collectives in backward.
    couplings = ["all rows", "own rows", "broadcast", "reducescatter"] if may_mix else []
    is_tied = draw.random() < 0.4
    tables = draw.choice(["dense", "sparse", "sparse", "sparse_as_dense"])
    shard = None if tables == "sparse" else draw.choice([None, None, "optimizer", "gradients"])
    if tables == "sparse":
        second = draw.choice([None, "SGD", "SGD" if is_tied else "SparseAdam"])
        first = draw.choice(["SGD", "AdamW"]) if second else "SGD"
    else:
        first = draw.choice(["SGD", "AdamW"])
        second = draw.choice([None, "SGD", "AdamW"])
    return Case(
        coupling=draw.choice([None, *couplings]),
        has_norm=may_mix and draw.random() < 0.6,
        is_tied=is_tied,
        tables=tables,
        mean=mean,
        passes=draw.choice([1, 2, 3]),
        declares_passes=shard is not None or draw.random() < 0.5,
        clipping=draw.choice([None, "norm", "norm", "value"]),
        optimizer=first,
        table_optimizer=second,
        shard=shard,
        set_to_none=draw.random() < 0.7,
    )


class Batch(NamedTuple):
    tokens: Tensor
    targets: Tensor
    tags: Tensor
    """A row of a second table for a few samples, and -1 for the others."""

    def rows(self, part: slice | Tensor) -> "Batch":
        return Batch(*(column[part] for column in self))

    def count_tokens(self) -> int:
        return int((self.targets != PADDING).sum())


def draw_batch(draw: random.Random, samples: int, is_padded: bool) -> Batch:
    tokens = torch.tensor([draw.choices(range(WORDS), k=LENGTH) for _ in range(samples)])
    targets = (2 * tokens + 1) % WORDS
    if is_padded:
        lengths = torch.tensor(draw.choices([0, 0, 1, 2, LENGTH], k=samples))
        lengths[draw.randrange(samples)] = LENGTH
        targets[torch.arange(LENGTH) >= lengths[:, None]] = PADDING
    tags = [draw.randrange(WORDS) if draw.random() < 0.15 else -1 for _ in range(samples)]
    return Batch(tokens, targets, torch.tensor(tags))


class Pass(NamedTuple):
    """The samples of one backward pass, and this rank's share of them, which may be empty."""

    batch: Batch
    own: slice


def draw_steps(draw: random.Random, case: Case) -> list[list[Pass]]:
    """Draw the passes of each step. One step may have too few, like the last of an epoch."""
    short = draw.randrange(STEPS + 1)
    steps = []
    for step in range(STEPS):
        passes = []
        for _ in range(max(1, case.passes - (step == short))):
            samples = draw.randint(4, 8)
            # Rank 0 has the first sample, which the loss with a broadcast needs.
            ends = [0, *sorted(draw.choices(range(1, samples + 1), k=hvd.size() - 1)), samples]
            batch = draw_batch(draw, samples, case.mean != "samples")
            passes.append(Pass(batch, slice(ends[hvd.rank()], ends[hvd.rank() + 1])))
        steps.append(passes)
    return steps


class Model(nn.Module):
    def __init__(self, case: Case, seed: int):
        super().__init__()
        self.words = nn.Embedding(WORDS, WIDTH, sparse=case.tables != "dense")
        self.tags = nn.Embedding(WORDS, WIDTH, sparse=case.tables != "dense")
        self.hidden = nn.Linear(WIDTH, WIDTH)
        self.norm = nn.BatchNorm1d(WIDTH) if case.has_norm else nn.Identity()
        self.output = nn.Linear(WIDTH, WORDS)
        self.tower = nn.Linear(WIDTH, WIDTH) if case.coupling else nn.Identity()
        self.temperature = nn.Parameter(torch.ones(()), requires_grad=case.coupling is not None)
        if case.is_tied:
            self.output.weight = self.words.weight
        generator = torch.Generator().manual_seed(seed)
        for p in self.double().parameters():
            nn.init.normal_(p, 0.2, 0.5, generator)

    def forward(self, batch: Batch) -> tuple[Tensor, Tensor, Tensor]:
        """Return the logits of each token, and two views of each sample."""
        device = self.temperature.device
        x = self.words(batch.tokens.to(device))
        has_tag = batch.tags >= 0
        if has_tag.any():  # Some ranks skip this table, and in some steps all do.
            tags = self.tags(batch.tags[has_tag].to(device))[:, None].expand(-1, LENGTH, -1)
            x = x.index_add(0, has_tag.nonzero()[:, 0].to(device), tags)
        hidden = self.norm(self.hidden(x).flatten(0, 1)).tanh()
        first = hidden.view(-1, LENGTH, WIDTH).mean(1)
        return self.output(hidden), self.temperature * first, self.tower(x.mean(1))


def create_optimizers(model: Model, case: Case) -> list[torch.optim.Optimizer]:
    tables = [model.words.weight, model.tags.weight] if case.table_optimizer else []
    others = [p for p in model.parameters() if not any(p is table for table in tables)]
    pairs = (case.optimizer, others), (case.table_optimizer, tables)
    return [getattr(torch.optim, kind)(own, **OPTIMIZERS[kind]) for kind, own in pairs if kind]


def clip(model: Model, case: Case) -> None:
    """Clip to limits that most steps exceed. PyTorch cannot clip sparse gradients."""
    skipped = ("words.weight", "tags.weight") if case.tables == "sparse" else ()
    dense = [p for name, p in model.named_parameters() if name not in skipped]
    if case.clipping == "norm":
        nn.utils.clip_grad_norm_(dense, 0.3)
    elif case.clipping == "value":
        nn.utils.clip_grad_value_(dense, 0.03)


def token_losses(logits: Tensor, batch: Batch) -> Tensor:
    targets = batch.targets.flatten().to(logits.device)
    return F.cross_entropy(logits, targets, ignore_index=PADDING, reduction="sum")


def contrastive(left: Tensor, right: Tensor, first: int = 0) -> Tensor:
    """Return the summed loss of some rows, the first of which matches ``right[first]``."""
    targets = torch.arange(first, first + len(left), device=left.device)
    return F.cross_entropy(left @ right.T, targets, reduction="sum")


def coupled_alone(coupling: str, left: Tensor, right: Tensor) -> Tensor:
    if coupling == "broadcast":
        return (left - right[0]).square().sum()
    if coupling == "reducescatter":
        return (left.T @ right).sin().sum()
    return contrastive(left, right)


def coupled_on_ranks(coupling: str, left: Tensor, right: Tensor, own: slice) -> Tensor:
    """Return a loss whose mean over the ranks is `coupled_alone`."""
    if coupling == "all rows":
        return contrastive(hvd.allgather(left), hvd.allgather(right))
    if coupling == "own rows":
        part = contrastive(left, hvd.allgather(right), own.start)
    elif coupling == "broadcast":
        part = (left - hvd.broadcast(right[:1].sum(0), 0)).square().sum()
    else:
        part = hvd.reducescatter(left.T @ right, op=hvd.Sum).sin().sum()
    return part * hvd.size()


def train_alone(model: Model, case: Case, steps: list[list[Pass]]) -> None:
    optimizers = create_optimizers(model, case)
    for passes in steps:
        for optimizer in optimizers:
            optimizer.zero_grad(case.set_to_none)
        tokens = sum(batch.count_tokens() for batch, _ in passes)
        for batch, _ in passes:
            logits, left, right = model(batch)
            loss = token_losses(logits, batch) / tokens
            if case.coupling:
                loss = loss + coupled_alone(case.coupling, left, right) / len(batch.tokens)
            loss.backward()
        for p in model.parameters():
            if case.tables == "sparse_as_dense" and p.grad is not None:
                p.grad = p.grad.to_dense()
        clip(model, case)
        for optimizer in optimizers:
            optimizer.step()


def train_on_ranks(model: Model, case: Case, steps: list[list[Pass]]) -> None:
    hvd.broadcast_parameters(model.state_dict())
    optimizers = [
        hvd.DistributedOptimizer(
            optimizer,
            backward_passes_per_step=case.passes if case.declares_passes else 1,
            sparse_as_dense=case.tables == "sparse_as_dense",
            shard=case.shard,
        )
        for optimizer in create_optimizers(model, case)
    ]
    for passes in steps:
        for optimizer in optimizers:
            optimizer.zero_grad(case.set_to_none)
        own_tokens = sum(batch.rows(own).count_tokens() for batch, own in passes)
        tokens = torch.tensor(own_tokens, dtype=torch.float64).to(model.temperature.device)
        if case.mean == "count_samples":
            for optimizer in optimizers:
                optimizer.count_samples(own_tokens)
        elif case.mean == "allreduce":
            tokens = hvd.allreduce(tokens)
        else:  # This is what `sampler.weight` amounts to.
            tokens.fill_(sum(batch.count_tokens() for batch, _ in passes) / hvd.size())
        for batch, own in passes:
            logits, left, right = model(batch.rows(own))
            loss = token_losses(logits, batch.rows(own)) / tokens
            if case.coupling:
                loss = loss + coupled_on_ranks(case.coupling, left, right, own) / len(batch.tokens)
            loss.backward()
        clip(model, case)
        for optimizer in optimizers:
            optimizer.step()


@torch.no_grad()
def validate(model: Model, batches: list[Batch], is_alone: bool) -> dict[str, Tensor]:
    """Return the loss, and metrics with summed and with concatenated states."""
    device = model.temperature.device
    options = {"num_classes": WORDS, "ignore_index": PADDING, "sync_on_compute": not is_alone}
    kinds = torchmetrics.AUROC, torchmetrics.ConfusionMatrix
    metrics = {kind.__name__: kind("multiclass", **options).to(device) for kind in kinds}
    totals = torch.zeros(2, dtype=torch.float64, device=device)
    for batch in batches:
        logits, _, _ = model.eval()(batch)
        totals[0] += token_losses(logits, batch)
        totals[1] += batch.count_tokens()
        scores = logits.softmax(1).round(decimals=4)  # Equal tokens must tie in the AUROC.
        for metric in metrics.values():
            metric.update(scores, batch.targets.flatten().to(device))
    loss, tokens = totals if is_alone else hvd.allreduce(totals, op=hvd.Sum)
    return {"loss": loss / tokens} | {name: metric.compute() for name, metric in metrics.items()}


def compare(seed: int, device: torch.device) -> None:
    draw = random.Random(seed)
    case = draw_case(draw)
    steps = draw_steps(draw, case)
    held_out = draw_batch(draw, draw.choice([2, 7, 13]), is_padded=True)
    alone = Model(case, seed)
    model = hvd.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(alone)).to(device)
    if case.is_tied:  # The move to the simulator replaces each parameter.
        model.output.weight = model.words.weight
    try:
        train_alone(alone, case, steps)
        train_on_ranks(model, case, steps)
        expected = alone.state_dict() | validate(alone, [held_out], is_alone=True)
        loader = hvd.DataLoader(range(len(held_out.tokens)), batch_size=2, remainder="uneven")
        batches = [held_out.rows(rows) for rows in loader]
        found = model.state_dict() | validate(model, batches, is_alone=False)
        torch.testing.assert_close(found, expected, rtol=1e-9, atol=1e-9, check_device=False)
    except Exception as error:
        error.add_note(f"seed {seed}: {case}")
        raise


@pytest.fixture(autouse=True)
def _init():
    hvd.init()


# The validation data lacks some classes, and one rank may get none of it.
quiet = pytest.mark.filterwarnings("ignore:No (positive|negative) samples", "ignore:The ``compute")


@quiet
@pytest.mark.promise("Losses and metrics of one process.")
def test_ranks_train_and_validate_like_one_process(device):
    for seed in range(12):
        compare(seed, device)


@quiet
@pytest.mark.slow
@pytest.mark.parametrize("first", range(100, 1100, 100))
def test_further_seeds(first, device):
    for seed in range(first, first + 100):
        compare(seed, device)
