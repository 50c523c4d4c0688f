"""A script's own checkpoints in a sweep. ``test_sweep_isolation.py`` runs these cases."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from hpc_dl.errors import CheckpointError
from hpc_dl.health import instrumentation, sweep_guard

#: Makes this process the task with an index.
Become = Callable[[int], None]
REFUSED = r"task 1 .* where task 0 .*HPC_DL_RUN_DIR"


@pytest.fixture
def become(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Become:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "sweep").mkdir()

    def start(index: int) -> None:
        monkeypatch.setattr(instrumentation, "_file_callbacks", [])
        monkeypatch.setattr(instrumentation.observed, "steps", 0)
        monkeypatch.setenv("HPC_DL_TASK", str(tmp_path / "sweep" / str(index)))
        sweep_guard.install.cache_clear()
        sweep_guard.install()

    return start


def safetensors() -> Any:
    """Import it after the hooks are installed, as a script does."""
    return pytest.importorskip("safetensors.torch")


def step() -> None:
    torch.optim.SGD([torch.nn.Parameter(torch.ones(1))]).step()


def save_to_open_file(path: str) -> None:
    with open(path, "wb") as file:
        torch.save({"x": torch.ones(1)}, file)


def save_and_rename(path: str) -> None:
    torch.save({"x": torch.ones(1)}, f"{path}.tmp")
    os.replace(f"{path}.tmp", path)


def save_and_rename_directory(path: str) -> None:
    os.mkdir("partial")
    torch.save({"x": torch.ones(1)}, f"partial/{os.path.basename(path)}")
    shutil.rmtree(os.path.dirname(path))
    os.rename("partial", os.path.dirname(path))


SAVES = {
    "path": (lambda path: torch.save({"x": torch.ones(1)}, path), torch.load),
    "file": (save_to_open_file, torch.load),
    "rename": (save_and_rename, torch.load),
    "directory": (save_and_rename_directory, torch.load),
    "safetensors": (
        lambda path: safetensors().save_file({"x": torch.ones(1)}, path),
        lambda path: safetensors().load_file(path),
    ),
}


@pytest.mark.parametrize(
    ("way", "has_optimizer"),
    [(way, True) for way in SAVES] + [(way, False) for way in SAVES if way != "directory"],
)
def test_a_task_cannot_touch_what_another_has_saved(
    become: Become, tmp_path: Path, way: str, has_optimizer: bool
) -> None:
    save, load = SAVES[way]
    os.mkdir("out")
    become(0)
    step() if has_optimizer else save("out/last")
    save("out/last")
    saved = os.stat("out/last")
    become(1)
    os.symlink("out/last", "latest")
    for touch in (save, load, os.remove, lambda path: os.rename(path, "mine")):
        with pytest.raises(CheckpointError, match=REFUSED):
            touch(str(tmp_path / "out/last"))
    with pytest.raises(CheckpointError, match="would read"):
        load("latest")
    assert os.stat("out/last")[:7] == saved[:7]
    become(0)
    assert load("out/last")["x"] == 1


def test_caches_pretrained_files_and_logs_are_common(become: Become) -> None:
    torch.save(1, "pretrained.pt")
    for index in (0, 1, 0):
        become(index)
        save_to_open_file("rebuilt.pt")
        if not os.path.exists("cache.pt"):
            torch.save(2, "cache.pt")
        step()
        assert (torch.load("pretrained.pt"), torch.load("cache.pt")) == (1, 2)
        Path("log.txt").write_text("a line")
        torch.save(3, "scratch.pt")
        os.remove("scratch.pt")
        torch.save(4, f"model-{index}.pt")


def test_a_process_without_a_worker_is_guarded(become: Become) -> None:
    """Such as that of a shell script, of torchrun, or of ``mp.spawn``."""
    become(0)
    step()
    torch.save(1, "last.pt")
    become(1)
    command = [sys.executable, "-c", "import torch; torch.load('last.pt')"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert "CheckpointError: task 1 of this sweep would read" in done.stderr


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_lightning_does_not_requeue_from_another_task(become: Become) -> None:
    become(0)
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch: torch.Tensor) -> torch.Tensor:
            return self.layer(batch).sum()

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters())

    def fit(**options: Any) -> Any:
        trainer = lightning.Trainer(max_steps=1, logger=False, enable_checkpointing=False)
        trainer.fit(Model(), torch.utils.data.DataLoader(torch.ones(1, 1)), **options)
        return trainer

    fit().save_checkpoint("hpc_ckpt_1.ckpt")
    fit(ckpt_path="hpc")
    become(1)
    with pytest.raises(CheckpointError, match=REFUSED):
        fit(ckpt_path="hpc")
    with pytest.raises(CheckpointError, match=REFUSED):
        fit().save_checkpoint("hpc_ckpt_1.ckpt")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_trainers_do_not_share_an_output_dir(become: Become) -> None:
    become(0)
    import transformers

    from hpc_dl.transformers import CheckpointCallback

    def train(folder: str, resume: bool = False, callbacks: Any = None) -> None:
        config = transformers.GPT2Config(vocab_size=4, n_embd=4, n_layer=1, n_head=1)
        arguments = transformers.TrainingArguments(folder, max_steps=2, save_steps=1, use_cpu=True)
        data: Any = [{"input_ids": [1, 2], "labels": [1, 2]}] * 16
        model = transformers.GPT2LMHeadModel(config)
        trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=callbacks)
        trainer.train(resume_from_checkpoint=resume)

    train("out")
    train("out", resume=True)
    train("early", callbacks=[CheckpointCallback()])
    become(1)
    for resume in (True, False):
        with pytest.raises(CheckpointError, match=REFUSED):
            train("out", resume)
    with pytest.raises(CheckpointError, match=r"would save in .*early, where task 0"):
        train("early", callbacks=[CheckpointCallback()])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", ["model.keras", "model.weights.h5"])
def test_keras_files_are_guarded(become: Become, name: str) -> None:
    become(0)
    os.environ["KERAS_BACKEND"] = "torch"
    import keras

    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    save = model.save if name.endswith(".keras") else model.save_weights
    save(name)
    become(1)
    for touch in (model.load_weights, save):
        with pytest.raises(CheckpointError, match=REFUSED):
            touch(name)
