"""A Trainer that is stopped after every step and resumed ends like one that is not.

Usage: interrupted_trainer.py [FEATURE...]; by default all features.
"""

import gc
import logging
import math
import os
import random
import signal
import sys
from pathlib import Path
from unittest import mock

import torch
import transformers
from torch.utils.data import Dataset, IterableDataset, Sampler, WeightedRandomSampler
from transformers.trainer_callback import ExportableState

import hpc_dl.torch as hvd
from hpc_dl.checkpoint.scheduling import save_scheduler
from hpc_dl.errors import Interrupted, OptionError, TrainingDivergedError
from hpc_dl.observe.divergence import read_divergence
from hpc_dl.stopping import stop_requests
from hpc_dl.transformers import CheckpointCallback, last_checkpoint

hvd.init()
#: An epoch has three batches on each rank.
X = torch.randn(6 * hvd.size(), 4, generator=torch.Generator().manual_seed(0))
ROWS = [{"x": x, "labels": x.sum()} for x in X]
STEPS = 7
WARNINGS = []


class Model(torch.nn.Linear):
    def forward(self, x, labels):
        x = torch.nn.functional.dropout(x, 0.2, self.training)
        return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}


class Stream(IterableDataset):
    """A stream whose order depends on the epoch."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(random.Random(self.epoch).sample(ROWS, len(ROWS)))


class Augmented(Dataset):
    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return {**ROWS[index], "x": X[index] + torch.randn(4)}


class Rotating(Sampler):
    """A sampler with hidden state."""

    passes = 0

    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        self.passes += 1
        return iter([(i + self.passes) % len(ROWS) for i in range(len(ROWS))])


class StatefulRotating(Rotating):
    def state_dict(self):
        return {"passes": self.passes}

    def load_state_dict(self, state):
        self.passes = state["passes"]


class Shuffling(Rotating):
    def __iter__(self):
        return iter(random.sample(range(len(ROWS)), len(ROWS)))


class Unfreezing(transformers.TrainerCallback):
    """Fine-tunes the weight from the second epoch on, and shrinks the bias after each epoch."""

    def __init__(self):
        self.epochs = 0

    def on_train_begin(self, *_, **__):
        self.epochs = 0

    def on_epoch_begin(self, *_, **__):
        self.epochs += 1

    def on_pre_optimizer_step(self, *_, model, **__):
        model.weight.grad *= self.epochs > 1

    def on_epoch_end(self, *_, model, **__):
        model.bias.data *= 0.5


class ExportedUnfreezing(Unfreezing, ExportableState):
    def state(self):
        return {"args": {}, "attributes": {"epochs": self.epochs}}


class Observer(transformers.TrainerCallback):
    """Records steps and evaluations; one rank gets a stop signal or a NaN at some steps."""

    def __init__(self, events, stops, poisoned):
        self.events, self.stops, self.poisoned = events, stops, poisoned

    def on_step_end(self, args, state, control, model, **_):
        self.events.append(state.global_step)
        if hvd.rank() == hvd.size() - 1 and state.global_step in self.poisoned:
            model.bias.data.fill_(math.nan)
        if hvd.rank() == hvd.size() - 1 and state.global_step in self.stops:
            os.kill(os.getpid(), signal.SIGUSR1)

    def on_evaluate(self, args, state, control, metrics, **_):
        self.events.append((state.global_step, metrics["eval_loss"]))


def weighted(generator=None):
    return WeightedRandomSampler(range(1, len(ROWS) + 1), len(ROWS), generator=generator)


def early_stopping():
    return [transformers.EarlyStoppingCallback(2, 100.0)]


EVALUATED = {"eval_strategy": "steps", "eval_steps": 1, "metric_for_best_model": "loss"}
BY_EPOCH = {**EVALUATED, "eval_strategy": "epoch"}
PLATEAU = {
    "lr_scheduler_type": "reduce_lr_on_plateau",
    "lr_scheduler_kwargs": {"patience": 0, "threshold": 0.5, "factor": 0.7},
}
BEST = {"load_best_model_at_end": True, "learning_rate": 1.0}
EXACT = {
    "plain": {},
    "accumulation": {"gradient_accumulation_steps": 2, "lr_scheduler_type": "cosine"},
    "workers": {"dataloader_num_workers": 1},
    "weighted sampler": {"sampler": weighted},
    "sampler with generator": {"sampler": lambda: weighted(torch.Generator().manual_seed(5))},
    "sampler with state_dict": {"sampler": StatefulRotating},
    "sampler with global RNG": {"sampler": Shuffling},
    "stream": {"data": Stream},
    "stream with accumulation": {"data": Stream, "gradient_accumulation_steps": 2, **BY_EPOCH},
    "plateau by step": {**EVALUATED, **PLATEAU},
    "plateau by epoch": {**BY_EPOCH, **PLATEAU, "save_steps": 3},
    "best model": {**EVALUATED, **BEST, "save_steps": 1, "save_total_limit": 1},
    "only best saves": {**EVALUATED, **BEST, "save_strategy": "best"},
    "early stopping": {**EVALUATED, "eval_steps": 2, "save_steps": 2, "callbacks": early_stopping},
    "epoch hooks": {"callbacks": lambda: [ExportedUnfreezing()]},
    "combined": {
        **BY_EPOCH,
        **PLATEAU,
        "sampler": weighted,
        "callbacks": lambda: [ExportedUnfreezing(), *early_stopping()],
        "max_steps": 12,
    },
}
#: Features that cannot resume exactly, and what the warning must name.
INEXACT = {
    "augmentation": ({"data": Augmented}, "draws from a global RNG"),
    "augmentation in workers": ({"data": Augmented, "dataloader_num_workers": 1}, "workers draw"),
    "persistent workers": (
        {"dataloader_num_workers": 1, "dataloader_persistent_workers": True},
        "persistent",
    ),
    "hidden sampler state": ({"sampler": Rotating}, "sampler Rotating"),
    "hidden callback state": ({"callbacks": lambda: [Unfreezing()]}, "Unfreezing.epochs"),
    "no data skip": ({"ignore_data_skip": True}, "ignore_data_skip"),
}


def start(
    folder, events, stops=(), poisoned=(), data=None, sampler=None, callbacks=list, **options
):
    """Do what one start of a script does; return the weights, or None if it was stopped."""
    signal.signal(signal.SIGUSR1, signal.SIG_DFL)  # It is ignored after a stop.
    stop_requests.unanswered.clear()  # A new process knows of no signal in an earlier last step.
    transformers.set_seed(1)
    model = Model(4, 1)
    defaults = {"per_device_train_batch_size": 2, "max_steps": STEPS, "learning_rate": 0.1}
    args = transformers.TrainingArguments(
        folder, report_to=[], disable_tqdm=True, use_cpu=True, **{**defaults, **options}
    )
    trainer = transformers.Trainer(
        model,
        args,
        train_dataset=ROWS if data is None else data(),
        eval_dataset=ROWS[: 2 * hvd.size()],
        callbacks=[CheckpointCallback(), Observer(events, stops, poisoned), *callbacks()],
    )
    trainer.remove_callback(transformers.PrinterCallback)
    if sampler is not None:
        trainer._get_train_sampler = lambda *_: sampler()
    try:
        trainer.train(resume_from_checkpoint=last_checkpoint(folder))
    except Interrupted:
        return None
    return [p.tolist() for p in model.parameters()]


def compare(name, options, stops=range(99)):
    """Return whether a run that stops after these steps is exact, and its warnings."""
    expected, events, starts = [], [], 1
    weights = start(f"{name}/whole", expected, **options)
    WARNINGS.clear()
    while (resumed := start(f"{name}/stopped", events, stops, **options)) is None:
        starts += 1
    steps = [event for event in events if isinstance(event, int)]
    assert starts == 1 + sum(step in stops for step in steps[:-1]), (name, starts, events)
    if hvd.rank() == 0:
        print(f"{name}: {starts - 1} resumes, warnings: {set(WARNINGS)}")
    return (resumed, events) == (weights, expected), hvd.broadcast_object(" ".join(WARNINGS))


def finished_runs():
    for name in ("plain", "early stopping"):
        events = []
        weights = start(f"finished {name}", [], **EXACT[name])
        assert start(f"finished {name}", events, **EXACT[name]) == weights
        assert not events, events


def divergence():
    options = {"poisoned": [3], "save_steps": 1, "save_total_limit": 1}
    assert "at step 3" in error_of(TrainingDivergedError, "diverged", [], **options)
    assert Path(last_checkpoint("diverged")).name == "checkpoint-2"
    assert read_divergence(Path("diverged")) == (3, 3, "bias")
    assert "at step 3" in error_of(TrainingDivergedError, "diverged", [], [4], **options)


def damaged_generators():
    start("damaged", [], stops=[2])
    file = Path(last_checkpoint("damaged"), "rng_state_0.pth")
    hvd.barrier()
    if hvd.rank() == 0:
        file.write_bytes(b"cut short")
    hvd.barrier()
    events = []
    assert start("damaged", events) is not None
    assert events[0] == 3, events
    assert file.read_bytes() == b"cut short", "it may be in another run's directory"


def separate_ranks():
    kind, shared = transformers.TrainingArguments, transformers.TrainingArguments.world_size
    kind.world_size = 1  # as if the launcher's variables had not reached Accelerate
    try:
        assert hvd.size() == 1 or "separate models" in error_of(OptionError, "separate", [])
    finally:
        kind.world_size = shared


def error_of(kind, *arguments, **options):
    try:
        start(*arguments, **options)
    except kind as error:
        return str(error)
    return ""


class Collect(logging.Handler):
    def emit(self, record):
        if "does not resume exactly" in record.getMessage():
            WARNINGS.append(record.getMessage().split(": ", 1)[1])


def check(names):
    checks = (finished_runs, divergence, damaged_generators, separate_ranks)
    others = {other.__name__: other for other in checks}
    failed = []
    for name in names or [*EXACT, *INEXACT, *others]:
        if name in others:
            others[name]()
        elif name in EXACT:
            exact, warnings = compare(name, EXACT[name])
            # The callback cannot see inside workers or custom samplers, and says "if".
            certain = name not in ("workers", "sampler with global RNG")
            failed += [name] * (not exact or (certain and bool(warnings)))
        else:
            options, cause = INEXACT[name]
            exact, warnings = compare(name, options, stops=(2, 5))
            failed += [name] * (all(hvd.allgather_object(exact)) or cause not in warnings)
    assert not failed, failed


def main(names):
    logger = logging.getLogger("hpc_dl")
    with (
        mock.patch.object(logger, "handlers", [*logger.handlers, Collect()]),
        mock.patch.object(save_scheduler, "steps_to_next_exchange", return_value=1),
        # Each start builds a new model, as a new process would.
        mock.patch.dict(os.environ, HPC_DL_MAY_CHANGE="model"),
    ):
        gc.freeze()  # Every start collects garbage, which otherwise takes most of the time.
        check(names)
        gc.unfreeze()


if __name__ == "__main__":
    main(sys.argv[1:])
