"""Fine-tune a pretrained model on two ranks, export it, and reload it with ``from_pretrained``.

    python benchmarks/fine_tuning.py [--model NAME] [--steps N] [options of jobs/language.py]

Prints the test loss before training, as the ranks report it, and of the reloaded model. The model
is downloaded, and trains on Python's help texts. The default layout is ``--fsdp 2``.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np

from hpc_dl.data import TokenizerFile, python_topics, split_text, tokenize

JOB = Path(__file__).resolve().parents[1] / "jobs" / "language.py"
CONTEXT, BATCH = 64, 2


def hpc_dl(*words: object) -> int:
    """Run a command, and return the peak resident memory of its largest process in bytes."""
    command = [sys.executable, "-m", "hpc_dl.cli", *map(str, words)]
    with subprocess.Popen(command) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        sys.exit(f"hpc-dl {words[0]} failed")
    return usage.ru_maxrss * 1024


def test_loss(model: str | Path, words: Path, count: int) -> float:
    """Return a model's loss on the job's test windows, computed by Transformers alone."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    theirs = AutoTokenizer.from_pretrained(words)
    tokenizer = TokenizerFile(words / "tokenizer.json", len(theirs), theirs.eos_token_id)
    topics = ([topic] for topic in python_topics())
    text = np.concatenate([*tokenize(topics, tokenizer, tokenizer.start)])
    windows = split_text(text, CONTEXT, tokenizer.size, 1, count).test
    tokens = torch.from_numpy(windows.batch(np.arange(count)).images)
    with torch.no_grad():
        return float(
            AutoModelForCausalLM.from_pretrained(model).float()(tokens, labels=tokens).loss
        )


def main() -> None:
    """Run the three steps, and print the comparison."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--steps", type=int, default=4)
    given, layout = parser.parse_known_args()
    with tempfile.TemporaryDirectory() as folder:
        run, out = Path(folder, "run"), Path(folder, "out")
        hpc_dl(
            *("launch", "-n", 2, "--timeout", 1800, JOB, "--run-dir", run, "--epochs", 1),
            *("--pretrained", given.model, "--steps", given.steps, "--context", CONTEXT),
            *("--batch-size", BATCH, "--generate-tokens", 4, "--precision", "fp32"),
            *("--checkpoint-every", 1000, *(layout or ("--fsdp", 2))),
        )
        export = ("checkpoint", "export", "--format", "transformers", "--max-shard-size", "200MB")
        peak = hpc_dl(*export, "--to", out, run)
        summary = json.loads((run / "summary.json").read_text())
        count = given.steps * BATCH * 2 // (summary["pipeline"] * summary["tensor"])
        print(f"exported files: {', '.join(sorted(path.name for path in out.iterdir()))}")
        print(f"peak memory of the export, with its imports: {peak / 1e6:.0f} MB")
        print(f"test loss before training:   {test_loss(given.model, out, count):.6f}")
        print(f"test loss on the two ranks:  {summary['test_loss']:.6f}")
        print(f"test loss of the export:     {test_loss(out, out, count):.6f}")


if __name__ == "__main__":
    main()
