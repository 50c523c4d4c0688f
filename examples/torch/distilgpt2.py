"""Fine-tune DistilGPT-2 on Python's documentation: one training run, written in three ways.

    hpc-dl launch -n 2 examples/torch/distilgpt2.py --how loop
    hpc-dl launch -n 2 examples/torch/distilgpt2.py --how ddp
    hpc-dl launch -n 2 examples/torch/distilgpt2.py --how trainer

All print the same losses, and use GPUs if there are any. The last one needs Transformers 5.2 or
later.
"""

import argparse
import tempfile
import time
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    GPT2Config,
    GPT2LMHeadModel,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

import hpc_dl.torch as hvd

NO_DROPOUT = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}


def load(name, length):
    """Return a model, and the text as blocks of tokens."""
    text = "\n".join(topics.values())
    if name == "tiny":  # for tests: random weights, and bytes as tokens
        torch.manual_seed(0)
        sizes = {"n_embd": 32, "n_layer": 2, "n_head": 2, "vocab_size": 256}
        model = GPT2LMHeadModel(GPT2Config(**sizes, **NO_DROPOUT, eos_token_id=0, bos_token_id=0))
        tokens = torch.tensor(list(text.encode()))
    else:
        model = AutoModelForCausalLM.from_pretrained(name, **NO_DROPOUT)
        tokenizer = AutoTokenizer.from_pretrained(name)
        tokens = tokenizer(text, return_tensors="pt", verbose=False).input_ids[0]
    return model, tokens[: len(tokens) // length * length].view(-1, length)


class Report:
    """Prints the mean loss of the ranks and the duration of each step."""

    def __init__(self):
        self.start, self.step = time.perf_counter(), 0

    def __call__(self, loss):
        """Report a step."""
        seconds, self.step = time.perf_counter() - self.start, self.step + 1
        loss = hvd.allreduce(torch.as_tensor(loss)).item()
        if hvd.rank() == 0:
            print(f"step {self.step} loss {loss:.4f} in {1000 * seconds:.0f} ms", flush=True)
        self.start = time.perf_counter()


def train_in_loop(model, blocks, args, distribute):
    """Train in a plain loop; ``distribute`` returns the model and the optimizer to use."""
    model, blocks = model.to(hvd.device()), blocks.to(hvd.device())
    model, optimizer = distribute(model, torch.optim.AdamW(model.parameters(), args.lr))
    model.train()
    report = Report()
    for step in range(args.steps):
        first = (step * hvd.size() + hvd.rank()) * args.batch_size
        batch = blocks[first : first + args.batch_size]
        optimizer.zero_grad()
        loss = model(input_ids=batch, labels=batch).loss
        loss.backward()
        optimizer.step()
        report(loss.detach())


def with_hpc_dl(model, optimizer):
    """Distribute training with ``hvd.DistributedOptimizer``."""
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    return model, hvd.DistributedOptimizer(optimizer, model.named_parameters())


def with_ddp(model, optimizer):
    """Distribute training with PyTorch's DDP."""
    return DistributedDataParallel(model), optimizer


class Reporting(TrainerCallback):
    """Prints what the Trainer logs."""

    def on_train_begin(self, args, state, control, **kwargs):
        """Start the clock."""
        self.report = Report()

    def on_log(self, args, state, control, logs, **kwargs):
        """Report a step."""
        if "loss" in logs:
            self.report(logs["loss"])


def train_by_trainer(model, blocks, args):
    """Train with the Transformers Trainer, which uses DDP."""
    options = TrainingArguments(
        tempfile.mkdtemp(),
        max_steps=args.steps,
        per_device_train_batch_size=args.batch_size,
        learning_rate=args.lr,
        lr_scheduler_type="constant",
        weight_decay=0.01,
        max_grad_norm=0,
        train_sampling_strategy="sequential",
        logging_steps=1,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        use_cpu=hvd.device().type == "cpu",
    )
    # The Trainer would count the first token of a block, too, which nothing predicts.
    labels = blocks.clone()
    labels[:, 0] = -100
    data = [{"input_ids": x, "labels": y} for x, y in zip(blocks, labels, strict=True)]
    Trainer(model, options, train_dataset=data, callbacks=[Reporting()]).train()


def main():
    """Parse the options and train."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--how", choices=["loop", "ddp", "trainer"], default="loop")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--batch-size", type=int, default=4)
    parser.add_argument("--length", type=int, default=128)
    parser.add_argument("--lr", type=float, default=5e-5)
    parser.add_argument(
        "--backend", help="torch.distributed backend (default: torch's for GPUs, hpc_dl for CPUs)"
    )
    args = parser.parse_args()

    hvd.init()
    if args.how != "loop" and not dist.is_initialized():
        kind = hvd.device().type
        default = "hpc_dl" if kind == "cpu" else dist.get_default_backend_for_device(kind)
        dist.init_process_group(args.backend or default)
    model, blocks = load(args.model, args.length)
    if args.how == "trainer":
        train_by_trainer(model, blocks, args)
    else:
        train_in_loop(model, blocks, args, with_ddp if args.how == "ddp" else with_hpc_dl)


if __name__ == "__main__":
    main()
