"""Transformers: stopped within an epoch and resumed, a training ends like one that was not."""

import os
import shutil
import signal
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

import hpc_dl.torch as hvd
from hpc_dl.errors import CheckpointError, Interrupted
from hpc_dl.transformers import CheckpointCallback, last_checkpoint


class Losses(TrainerCallback):
    """Notes the losses; the last rank gets a signal in step ``stop``."""

    def __init__(self, stop):
        self.losses, self.stop = {}, stop

    def on_log(self, args, state, control, logs, **kwargs):
        """Note a loss."""
        if "loss" in logs:
            self.losses[state.global_step] = logs["loss"]

    def on_step_begin(self, args, state, control, **kwargs):
        """Send the signal."""
        if state.global_step == self.stop and hvd.rank() == hvd.size() - 1:
            os.kill(os.getpid(), signal.SIGUSR1)


def train(folder, stop=None, resume=True):
    """Train for two epochs of ten steps; return losses and weights."""
    torch.manual_seed(0)
    sizes = {"n_embd": 16, "n_layer": 1, "n_head": 2, "vocab_size": 50}
    model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
    rows = torch.randint(50, (40 * hvd.size(), 12), generator=torch.Generator().manual_seed(1))
    args = TrainingArguments(
        folder,
        num_train_epochs=2,
        per_device_train_batch_size=4,
        logging_steps=1,
        save_steps=1000,
        report_to=[],
        disable_tqdm=True,
        use_cpu=True,
    )
    data = [{"input_ids": row, "labels": row} for row in rows]
    noted = Losses(stop)
    trainer = Trainer(model, args, train_dataset=data, callbacks=[noted, CheckpointCallback()])
    trainer.train(resume_from_checkpoint=last_checkpoint(args.output_dir) if resume else None)
    return noted.losses, torch.cat([p.detach().reshape(-1) for p in model.parameters()])


def add_incomplete_ones(folder):
    """Add checkpoints as jobs leave them that are killed while they save."""
    (whole,) = folder.glob("checkpoint-*")
    for step, name in ((17, "model.safetensors"), (18, "optimizer.pt"), (19, "trainer_state.json")):
        file = shutil.copytree(whole, folder / f"checkpoint-{step}") / name
        os.truncate(file, file.stat().st_size // 2)


def main():
    """Compare trainings."""
    hvd.init()
    signal.signal(signal.SIGUSR1, signal.SIG_DFL)  # Ignored where a script before was stopped.
    losses, weights = train("straight")
    try:
        train("stopped", stop=3)
        raise SystemExit("it was not stopped")
    except Interrupted as end:
        print(end.message)
    if hvd.rank() == 0:
        add_incomplete_ones(Path("stopped"))
    hvd.barrier()
    resumed = train("stopped")
    assert 0 < len(resumed[0]) < len(losses)
    assert resumed[0].items() <= losses.items()
    assert torch.equal(resumed[1], weights)
    # Another experiment neither continues these checkpoints nor saves over them.
    with (
        mock.patch.dict(os.environ, HPC_DL_RUN_DIR="other"),
        mock.patch.object(sys, "argv", [*sys.argv, "--lr=1"]),
    ):
        for resume in (True, False):
            with pytest.raises(CheckpointError, match=r"another experiment.*--lr"):
                train("stopped", resume=resume)


def stop_after_every_step():
    """Run a part of the matrix of test_trainer_resume.py, which would need its own launch."""
    sys.path.append(str(Path(__file__).parent))
    import interrupted_trainer

    sys.path.pop()
    quick = ["combined", "stream with accumulation", "augmentation", "divergence", "separate_ranks"]
    interrupted_trainer.main([*quick, "damaged_generators"])


# Each start builds a new model, as a new process would.
with mock.patch.dict(os.environ, HPC_DL_MAY_CHANGE="model"):
    main()
    stop_after_every_step()
