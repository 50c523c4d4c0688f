"""Instruction-tune a model with the language job on three ranks, and with TRL in one process.

    pip install trl peft
    python benchmarks/instruction_tuning.py [--model NAME] [--steps N]

Compares the tokens and labels, and prints the loss of each step, with and without LoRA. Every step
takes all conversations, so the losses do not depend on their order or on how they are packed.
"""

import argparse
import gc
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hpc_dl import world
from hpc_dl.observe import read_metrics

SEED, CONTEXT, RANK, LR, LORA_LR = 1, 64, 8, 1e-5, 2e-4
#: With SmolLM2's template, two of these fill a sequence.
TURNS = [
    ("Hi", "Hello!", "Bye", "Bye."),
    ("Name a prime.", "Seven."),
    ("What does MPI stand for?", "Message Passing Interface."),
    ("Count to four.", "One, two, three, four."),
    ("Is Slurm a scheduler?", "Yes."),
    ("2+2?", "It is 4."),
]
LAYOUTS = {
    "`--fsdp 3`": "--fsdp 3 --batch-size 1",
    "`--tensor 3`": "--tensor 3 --batch-size 3",
    "`--pipeline 3`": "--pipeline 3 --batch-size 3",
    "`--fsdp 3 --packing none`": "--fsdp 3 --packing none --batch-size 2",
}


def conversations() -> list[dict[str, Any]]:
    """Return the rows of the chat file."""
    system, roles = {"role": "system", "content": "Help."}, ("user", "assistant")
    return [
        {"messages": [system, *({"role": roles[n % 2], "content": t} for n, t in enumerate(texts))]}
        for texts in TURNS
    ]


def train_with_trl(model: str, steps: int, lora: bool, folder: Path) -> tuple[Any, list[float]]:
    """Return TRL's tokenized dataset, and its losses."""
    import peft
    import torch
    from datasets import Dataset
    from transformers import AutoModelForCausalLM, AutoTokenizer
    from trl import SFTConfig, SFTTrainer

    network = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    if lora:
        torch.manual_seed(SEED)
        adapter = {"r": RANK, "lora_alpha": 2 * RANK, "target_modules": "all-linear"}
        network = peft.get_peft_model(network, peft.LoraConfig(task_type="CAUSAL_LM", **adapter))
    settings = SFTConfig(
        str(folder / "trl"),
        assistant_only_loss=True,
        max_length=CONTEXT,
        per_device_train_batch_size=len(TURNS),
        num_train_epochs=steps,
        learning_rate=LORA_LR if lora else LR,
        lr_scheduler_type="cosine_with_min_lr",
        lr_scheduler_kwargs={"min_lr_rate": 0.1},
        adam_beta2=0.95,
        shuffle_dataset=False,
        gradient_checkpointing=False,
        use_cpu=True,
        bf16=False,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
    )
    trainer = SFTTrainer(
        network,
        settings,
        train_dataset=Dataset.from_list(conversations()),
        processing_class=AutoTokenizer.from_pretrained(model),
    )
    trainer.train()
    return trainer.train_dataset, [x["loss"] for x in trainer.state.log_history if "loss" in x]


def compare_tokens(model: str, folder: Path, theirs: Any) -> str:
    """Return whether the job's tokens and labels are those of TRL's dataset."""
    import numpy as np

    from hpc_dl.core.hub import model_folder
    from hpc_dl.data.packing.options import PackOptions
    from hpc_dl.data.packing.readers.text import find_tokenizer
    from hpc_dl.data.text.loading import Examples, TextLoader

    tokenizer = find_tokenizer(str(model_folder(model)), None).load()
    found = TextLoader([folder / "chats.jsonl"], PackOptions(), tokenizer, folder).load(())
    assert isinstance(found, Examples)
    ours = [found.example(number) for number in range(len(found.ends))]
    pairs = [
        (x.tokens.tolist(), np.where(x.trained, x.tokens.astype(int), -100).tolist()) for x in ours
    ]
    is_same = pairs == [(row["input_ids"], row["labels"]) for row in theirs]
    return (
        f"{len(found.values)} tokens and {found.counts.trained_tokens} labels: "
        f"{'the same as' if is_same else 'DIFFERENT from'} TRL's"
    )


def train_on_ranks(model: str, steps: int, folder: Path) -> None:
    """Run the job under every layout, as one of the ranks."""
    from hpc_dl.jobs import language

    shared = f"--context {CONTEXT} --epochs {steps} --seed {SEED} --warmup-epochs 0"
    shared += " --weight-decay 0 --precision fp32 --checkpoint-every 0 --generate-tokens 0"
    for lora in (True, False):
        for number, layout in enumerate(LAYOUTS.values()):
            # A rank that is ahead must not join the process group of the previous run.
            os.environ["MASTER_PORT"] = str(int(os.environ["MASTER_PORT"]) + 1)
            tuning = f"--lora {RANK} --lr {LORA_LR}" if lora else f"--lr {LR}"
            paths = ("--data", folder / "chats.jsonl", "--run-dir", folder / f"{lora}-{number}")
            words = [
                "--pretrained",
                model,
                *map(str, paths),
                *f"{shared} {layout} {tuning}".split(),
            ]
            language.main(words, standalone_mode=False)
            world.shutdown()
            gc.collect()


def main() -> None:
    """Train both ways, and print the comparison."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--steps", type=int, default=2)
    parser.add_argument("--ranks-in", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.ranks_in is not None:
        train_on_ranks(given.model, given.steps, given.ranks_in)
        return
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "chats.jsonl").write_text("\n".join(map(json.dumps, conversations())))
        launch = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", "3", __file__]
        with subprocess.Popen([*launch, *sys.argv[1:], "--ranks-in", name]) as ranks:
            theirs = []
            for lora in (False, True):
                theirs.append(train_with_trl(given.model, given.steps, lora, folder))
                print(f"TRL's losses: {theirs[-1][1]}", flush=True)
                gc.collect()
            print(compare_tokens(given.model, folder, theirs[0][0]), flush=True)
        if ranks.returncode:
            sys.exit("the job failed")
        for lora, (_, expected) in zip((False, True), theirs, strict=True):
            print(f"\n| {'LoRA' if lora else 'All weights'} | Losses | Largest difference |")
            print(f"|---|---|---:|\n| TRL | {', '.join(f'{x:.6f}' for x in expected)} | |")
            for number, layout in enumerate(LAYOUTS):
                records = read_metrics(folder / f"{lora}-{number}" / "metrics.jsonl")
                losses = [record["loss"] for record in records]
                error = max(abs(a - b) for a, b in zip(losses, expected, strict=True))
                print(f"| {layout} | {', '.join(f'{x:.6f}' for x in losses)} | {error:.0e} |")


if __name__ == "__main__":
    main()
