"""The training script of ``equal_loss.py``: small tasks, trained with any strategy or compression.

    equal_loss_training.py RUNS RESULTS ADDRESS

RUNS is a JSON list of the fields of ``equal_loss.Run``. Rank 0 appends a line to RESULTS after each
run. ADDRESS is that of rank 0's host, where the process group of DDP meets.
"""

import ast
import functools
import gc
import json
import os
import re
import sys
import sysconfig
import time
from collections import Counter, OrderedDict
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, pad, relu, scaled_dot_product_attention
from torch.optim.lr_scheduler import LambdaLR

import hpc_dl.torch as hvd
from hpc_dl.compress import Policy, only, policy_of, unchecked
from hpc_dl.data import digits, python_topics
from hpc_dl.errors import OptionError
from hpc_dl.jobs.models.digits_torch import digits_cnn

CHARACTERS = 96
WORDS = 3072
HEADS = 2
#: The packages of the standard library whose docstrings are read, beside its top-level modules.
PACKAGES = (
    *("asyncio", "collections", "concurrent", "email", "http", "importlib", "json", "logging"),
    *("multiprocessing", "unittest", "urllib", "xml"),
)
#: The steps at the start of a run that are not timed, because they plan buckets and connect.
UNTIMED = 32
Batch = tuple[Tensor, Tensor]


class Block(nn.Module):
    """A pre-norm transformer block."""

    def __init__(self, width: int):
        super().__init__()
        self.first, self.second = (nn.LayerNorm(width, bias=False) for _ in range(2))
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.up = nn.Linear(width, 2 * width, bias=False)
        self.down = nn.Linear(2 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = self.qkv(self.first(x)).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        mixed = scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(mixed.transpose(1, 2).flatten(2))
        return x + self.down(relu(self.up(self.second(x))))


class Transformer(nn.Module):
    """A language model of two blocks."""

    def __init__(self, width: int, context: int, vocabulary: int):
        super().__init__()
        self.characters = nn.Embedding(vocabulary, width)
        self.places = nn.Embedding(context, width)
        self.blocks = nn.Sequential(Block(width), Block(width))
        self.norm = nn.LayerNorm(width, bias=False)
        self.head = nn.Linear(width, vocabulary, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.norm(self.blocks(self.characters(x) + self.places.weight)))


@functools.cache
def documentation() -> Tensor:
    """Return Python's help and docstrings as 1.6 million characters, each paragraph once."""
    root = Path(sysconfig.get_path("stdlib"))
    files = sorted(root.glob("*.py"))
    for package in PACKAGES:
        files += sorted(file for file in (root / package).rglob("*.py") if "test" not in file.parts)
    documented = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
    texts = python_topics()
    for file in files:
        nodes = ast.walk(ast.parse(file.read_bytes()))
        texts += [ast.get_docstring(node) or "" for node in nodes if isinstance(node, documented)]
    paragraphs = dict.fromkeys(" ".join(p.split()) for text in texts for p in text.split("\n\n"))
    encoded = bytearray(" ".join(filter(None, paragraphs)), "ascii", "ignore")
    return (torch.frombuffer(encoded, dtype=torch.uint8).long() - 32).clamp(0, CHARACTERS - 1)


@functools.cache
def words() -> Tensor:
    """Return the documentation as words and punctuation marks. Rare words share the number 0."""
    found = re.findall(r"[a-z]+|\S", bytes((documentation() + 32).tolist()).decode().lower())
    common = sorted(word for word, _ in Counter(found).most_common(WORDS - 1))
    numbers = {word: number for number, word in enumerate(common, 1)}
    return torch.tensor([numbers.get(word, 0) for word in found])


class Text:
    """Predict the next character or word, without seeing any training text twice."""

    def __init__(
        self,
        seed: int,
        width: int = 64,
        context: int = 32,
        batch_size: int = 20,
        by_word: bool = False,
    ):
        self.model = Transformer(width, context, WORDS if by_word else CHARACTERS)
        tokens = words() if by_word else documentation()
        windows = tokens.unfold(0, context + 1, context)
        held_out = torch.arange(len(windows)) * context // 1024 % 32 == 31  # in long pieces
        self.test = windows[held_out, :-1], windows[held_out, 1:]
        train = windows[~held_out]
        order = torch.randperm(len(train), generator=torch.Generator().manual_seed(seed))
        self._batches = iter(train[order].split(batch_size))

    def next_batch(self) -> Batch:
        """Return the global batch of the next step."""
        windows = next(self._batches)
        return windows[:, :-1], windows[:, 1:]


class Digits:
    """Classify digits that are shifted and noisy, so that the network cannot memorize them."""

    batch_size = 32

    def __init__(self, seed: int):
        self.model = digits_cnn()
        data = digits()
        self._images, self._labels = map(torch.as_tensor, (data.train.images, data.train.labels))
        self._generator = torch.Generator().manual_seed(0)
        images = torch.as_tensor(data.test.images).repeat(8, 1, 1, 1)
        self.test = self._distort(images), torch.as_tensor(data.test.labels).repeat(8)
        self._generator.manual_seed(seed)

    def next_batch(self) -> Batch:
        """Return the global batch of the next step."""
        chosen = torch.randint(len(self._images), (self.batch_size,), generator=self._generator)
        return self._distort(self._images[chosen]), self._labels[chosen]

    def _distort(self, images: Tensor) -> Tensor:
        shifts = pad(images, (1, 1, 1, 1)).unfold(2, 8, 1).unfold(3, 8, 1)
        row, column = torch.randint(3, (2, len(images)), generator=self._generator)
        noise = 0.3 * images.std() * torch.randn(images.shape, generator=self._generator)
        return shifts[torch.arange(len(images)), :, row, column] + noise


@functools.cache
def hidden_states() -> Batch:
    """Return distilgpt2's last hidden states at the 32 most common tokens, and their classes."""
    from transformers import AutoModel, AutoTokenizer

    name = "distilbert/distilgpt2"
    text = bytes((documentation()[:120_000] + 32).tolist()).decode()
    tokens = torch.tensor(AutoTokenizer.from_pretrained(name)(text, verbose=False)["input_ids"])
    windows = tokens.unfold(0, 64, 64)[:320]
    common = windows.flatten().bincount().argsort(descending=True, stable=True)[:32]
    with torch.random.fork_rng(), torch.no_grad():
        model = AutoModel.from_pretrained(name).eval()
        states = torch.cat([model(part).last_hidden_state for part in windows.split(16)])
    places, classes = (windows.reshape(-1, 1) == common).nonzero().unbind(1)
    return states.flatten(0, 1)[places], classes


class Classifier:
    """Recognize tokens in the features of a pretrained model, of which a few are very large."""

    batch_size = 128

    def __init__(self, seed: int):
        states, classes = hidden_states()
        self.model = nn.Sequential(OrderedDict(head=nn.Linear(states.shape[1], 32)))
        held_out = torch.arange(len(states)) // 64 % 5 == 4
        self.test = states[held_out], classes[held_out]
        self._states = states[~held_out]
        self._classes = classes[~held_out]
        self._generator = torch.Generator().manual_seed(seed)

    def next_batch(self) -> Batch:
        """Return the global batch of the next step."""
        chosen = torch.randint(len(self._states), (self.batch_size,), generator=self._generator)
        return self._states[chosen], self._classes[chosen]


class RareClasses:
    """Separate 1,000 Gaussian classes with Zipf's frequencies, so that most miss a given batch."""

    batch_size = 128

    def __init__(self, seed: int):
        self.model = nn.Sequential(OrderedDict(head=nn.Linear(64, 1000)))
        self._generator = torch.Generator().manual_seed(1000)
        self._means = torch.randn(1000, 64, generator=self._generator)
        self._frequencies = 1 / torch.arange(1, 1001)
        self.test = self._draw(16_384)
        self._generator.manual_seed(seed)

    def next_batch(self) -> Batch:
        """Return the global batch of the next step."""
        return self._draw(self.batch_size)

    def _draw(self, count: int) -> Batch:
        classes = torch.multinomial(self._frequencies, count, True, generator=self._generator)
        noise = 0.5 * torch.randn(count, 64, generator=self._generator)
        return self._means[classes] + noise, classes


def sgd(parameters: Iterable[Tensor], lr: float, policy: Policy) -> torch.optim.SGD:
    """Return SGD with Nesterov momentum, unless the compression applies the momentum."""
    momentum = 0.0 if policy.takes_momentum else 0.9
    return torch.optim.SGD(parameters, lr, momentum, nesterov=momentum > 0)


def adamw(parameters: Iterable[Tensor], run: SimpleNamespace) -> torch.optim.AdamW:
    """Return AdamW with a run's rate and betas, and the weight decay of language models."""
    betas = (run.beta1, run.beta2)
    return torch.optim.AdamW(parameters, run.lr, betas, weight_decay=0.1, fused=True)


def local_optimizers(run: SimpleNamespace, model: nn.Module) -> list[torch.optim.Optimizer]:
    """Return the optimizers of a run: one, or Muon for the hidden matrices and AdamW."""
    if run.optimizer == "sgd":
        return [sgd(model.parameters(), run.lr, policy_of(run.compression))]
    if run.optimizer == "adamw":
        return [adamw(model.parameters(), run)]
    hidden = {p: None for p in model.blocks.parameters() if p.ndim == 2}
    return [
        torch.optim.Muon(list(hidden), run.lr, adjust_lr_fn="match_rms_adamw"),
        adamw([p for p in model.parameters() if p not in hidden], run),
    ]


def linear_schedule(optimizer: torch.optim.Optimizer, steps: int) -> LambdaLR:
    """Return a schedule that warms up and then decays linearly to zero."""
    warm_up = steps // 16
    return LambdaLR(optimizer, lambda i: min((i + 1) / warm_up, (steps - i) / (steps - warm_up)))


@torch.no_grad()
def evaluate(task: Text | Digits | Classifier | RareClasses) -> dict[str, float]:
    """Return the test loss and accuracy of a task's model."""
    inputs, targets = task.test
    logits = torch.cat([task.model(part) for part in inputs.split(128)]).flatten(0, -2)
    return {
        "loss": cross_entropy(logits, targets.flatten()).item(),
        "accuracy": (logits.argmax(1) == targets.flatten()).float().mean().item(),
    }


def with_ddp(model: nn.Module, compression: str, address: str) -> nn.Module:
    """Wrap a model in torch's DDP over Gloo, optionally with torch's PowerSGD hook."""
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as powersgd

    if not dist.is_initialized():
        os.environ.update(MASTER_ADDR=address, MASTER_PORT="29517", GLOO_SOCKET_IFNAME="eth0")
        dist.init_process_group("gloo", rank=hvd.rank(), world_size=hvd.size())
    model = nn.parallel.DistributedDataParallel(model)
    if compression != "none":
        rank = int(compression.removeprefix("powersgd:rank="))
        state = powersgd.PowerSGDState(None, rank, start_powerSGD_iter=2, min_compression_rate=1)
        model.register_comm_hook(state, powersgd.powerSGD_hook)
    return model


def bytes_sent() -> int:
    """Return the bytes that this host's network interface has sent, including all headers."""
    lines = Path("/proc/net/dev").read_text().splitlines()
    counters = next(line for line in lines if line.strip().startswith("eth0:")).split(":")[1]
    return int(counters.split()[8])


def mean(value: float) -> float:
    """Return the mean of a value over the ranks."""
    return hvd.allreduce(torch.tensor(value, dtype=torch.float64)).item()


def train(run: SimpleNamespace, address: str) -> dict[str, Any]:
    """Train one run, and return the fields of ``equal_loss.Outcome``."""
    torch.manual_seed(run.seed)
    task = {"text": Text, "digits": Digits}[run.task](run.seed)
    model = task.model
    optimizers = local_optimizers(run, model)
    wrapped = run.strategy not in ("alone", "ddp")
    hvd.barrier()
    at_start = bytes_sent()
    if run.strategy == "ddp":
        model = with_ddp(model, run.compression, address)
    elif wrapped:
        options: dict[str, Any] = {} if run.strategy == "allreduce" else {"strategy": run.strategy}
        if run.compression != "none":
            # By default, tensors as small as these are not compressed.
            options["compression"] = unchecked([only("*", run.compression, min_bytes=0)])
        optimizers = [hvd.DistributedOptimizer(each, **options) for each in optimizers]
    schedules = [linear_schedule(each, run.steps) for each in optimizers]
    steps = run.stop or run.steps
    if run.strategy == "alone" and hvd.rank() > 0:
        steps = 0

    def clocks() -> tuple[float, float]:
        waited = sum(each.traffic().wait_seconds for each in optimizers) if wrapped else 0.0
        return time.perf_counter(), waited

    began = clocks()
    for step in range(steps):
        if step == UNTIMED:
            began = clocks()
        inputs, targets = (part.chunk(hvd.size())[hvd.rank()] for part in task.next_batch())
        for optimizer in optimizers:
            optimizer.zero_grad()
        cross_entropy(model(inputs).flatten(0, -2), targets.flatten()).backward()
        for optimizer, schedule in zip(optimizers, schedules, strict=True):
            optimizer.step()
            schedule.step()
    timed = max(1, steps - UNTIMED)
    seconds, waiting = ((now - then) / timed for now, then in zip(clocks(), began, strict=True))
    if wrapped and run.strategy != "allreduce":
        for optimizer in optimizers:
            optimizer.finish()
    hvd.barrier()  # A send may return before its bytes have left.
    sent = bytes_sent() - at_start
    outcome = {"sent": mean(sent), "seconds": mean(seconds), "waiting": mean(waiting)}
    if hvd.rank() == 0:
        outcome |= evaluate(task)
    return outcome


def main() -> None:
    """Train the runs in turn."""
    runs, results, address = sys.argv[1:]
    torch.set_num_threads(1)
    hvd.init("mpi")
    for fields in json.loads(runs):
        try:
            outcome = train(SimpleNamespace(**fields), address)
        except OptionError as error:
            outcome = {"refused": str(error)}
        gc.collect()  # The model and its optimizer form a reference cycle.
        if hvd.rank() == 0:
            with Path(results).open("a") as file:
                print(json.dumps({"run": fields, "outcome": outcome}), file=file)
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
