"""Parameters that stop being finite never cost the last good checkpoint."""

import json
import logging
import math
import os
import random
import shutil
import signal
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from torch import nn

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer, Store
from hpc_dl.checkpoint.divergence import detection as divergence
from hpc_dl.checkpoint.format.manifest import FileRecord, Manifest
from hpc_dl.checkpoint.scheduling.stop import SIGNALS
from hpc_dl.checkpoint.store import MANIFEST
from hpc_dl.cli.checkpoint import command
from hpc_dl.comm import Communicator, run_threads
from hpc_dl.errors import TrainingDivergedError
from hpc_dl.observe.divergence import Divergence, read_divergence

pytestmark = pytest.mark.system


NAN, INF = math.nan, math.inf
#: These tests concern the checkpoints of a run that trains on after it has diverged.
continuing = partial(Checkpointer, on_divergence="warn")


def on_ranks(size: int, main: Callable[[], Any]) -> list[Any]:
    def rank_main(comm: Communicator) -> Any:
        world.init_framework(comm)
        try:
            return main()
        finally:
            world.shutdown()

    return run_threads(size, rank_main)


def layer(name: str = "w", dtype: torch.dtype = torch.float32) -> nn.ParameterDict:
    return nn.ParameterDict({name: nn.Parameter(torch.zeros(3, dtype=dtype))})


def train(checkpoint: Checkpointer, p: Any, steps: int, bad: int = 0, value: float = NAN) -> None:
    """Count the steps in a parameter, and put ``value`` into it at step ``bad``."""
    for step in range((checkpoint.restore() or 0) + 1, steps + 1):
        p.data += 1
        if step == bad:
            p.data[1] = value
        checkpoint.step(step)


def diverge(folder: Path, steps: int = 12, bad: int = 5, **options: Any) -> None:
    model = layer()
    with continuing(folder, **{"every_steps": 2, **options}).track(model=model) as checkpoint:
        train(checkpoint, model.w, steps, bad)


def restored(folder: Path, step: int | None = None, **options: Any) -> tuple[Any, list[float]]:
    model = layer()
    with Checkpointer(folder, **options).track(model=model) as checkpoint:
        return checkpoint.restore(step), model.w.tolist()


def saved_steps(folder: Path) -> dict[int, bool]:
    return {e.step: e.manifest.divergence is None for e in Store(folder).entries()}


@pytest.mark.parametrize("async_save", [True, False])
@pytest.mark.parametrize("on_nodes", [True, False])
@pytest.mark.parametrize("staged", [True, False], ids=["different layers", "same layers"])
def test_all_ranks_return_when_one_has_diverged(tmp_path, caplog, async_save, on_nodes, staged):
    folder = tmp_path / "checkpoints"

    def start(steps: int) -> Any:
        rank = world.rank()
        name = f"w{rank * staged}"
        model, local = layer(name), tmp_path / f"node{rank}" if on_nodes else None
        options = {"keep": 1, "every_steps": 2, "async_save": async_save, "node_local": local}
        with continuing(folder, **options).track(model=model) as checkpoint:
            train(checkpoint, model[name], steps, bad=5 * rank)
            return checkpoint.divergence, model[name].tolist()

    expected = Divergence(5, 5, f"model/w{int(staged)}")
    assert [found for found, _ in on_ranks(2, lambda: start(10))] == [expected] * 2
    assert saved_steps(folder) == {10: False, 4: True}
    assert read_divergence(tmp_path) == expected
    assert caplog.text.count("stopped being finite at step 5 ") == 1
    if on_nodes:
        for entry in Store(folder).entries():
            shutil.rmtree(entry.folder)
    assert on_ranks(2, lambda: start(0)) == [(None, [4, 4, 4])] * 2
    assert "returning to step 4" in caplog.text
    assert read_divergence(tmp_path) == expected, "opening the directory is not a new start"


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64, torch.complex64])
@pytest.mark.parametrize("value", [NAN, INF, -INF])
def test_the_step_is_exact_even_without_a_save(tmp_path, dtype, value):
    model = layer(dtype=dtype)
    model.w.data += 30_000  # The sum overflows in float16, but every element is finite.
    optimizer = torch.optim.SGD(model.parameters())
    with continuing(tmp_path).track(optimizer=optimizer) as checkpoint:
        train(checkpoint, model.w, 30, bad=29, value=value)
    assert read_divergence(tmp_path) == Divergence(29, 29, "optimizer/param_groups/0/0")


def test_an_expensive_scan_is_skipped_and_the_log_gives_a_range(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(divergence, "scan_seconds", lambda _: 1e6)
    diverge(tmp_path, steps=12, bad=6, every_steps=4)
    assert "between steps 5 and 8" in caplog.text
    assert restored(tmp_path) == (4, [4, 4, 4])


@pytest.mark.parametrize(("applies", "scans"), [(True, 2), (False, 3)], ids=["NaN", "overflow"])
def test_a_non_finite_gradient_brings_the_next_scan_forward(tmp_path, monkeypatch, applies, scans):
    """Only once for consecutive steps. A ``GradScaler`` discards such gradients."""
    monkeypatch.setattr(divergence, "scan_seconds", lambda _: 1e6)
    model, made, scan = layer(), [], divergence.Scan.__init__
    with continuing(tmp_path).track(model=model) as checkpoint:
        monkeypatch.setattr(divergence.Scan, "__init__", lambda *a: made.append(scan(*a)))
        for step in range(1, 13):
            model.zero_grad()
            (model.w.sum() * (INF if step in (5, 6, 7, 10) else 1.0)).backward()
            if applies:
                model.w.data -= model.w.grad
            checkpoint.monitor.step(step)
        assert checkpoint.monitor.local == (Divergence(5, 2, "model/w") if applies else None)
        assert len(made) == scans


def test_intended_infinities_are_not_a_divergence(tmp_path, caplog):
    model = layer()
    model.register_buffer("mask", torch.tensor([-INF, NAN]))
    model["transitions"] = nn.Parameter(torch.tensor([0, -INF]))
    model["frozen"] = nn.Parameter(torch.tensor([NAN]), requires_grad=False)
    optimizer = torch.optim.SGD(model.parameters())
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)  # Its best value is infinite.
    for steps in (4, 8):
        with Checkpointer(tmp_path, every_steps=2) as checkpoint:
            checkpoint.track(model=model, optimizer=optimizer, plateau=plateau)
            train(checkpoint, model.w, steps)
    assert saved_steps(tmp_path) == {8: True, 6: True, 4: True}
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
    with continuing(tmp_path / "new").track(model=model) as checkpoint:
        train(checkpoint, model.transitions, 3, bad=2)
    assert checkpoint.divergence == Divergence(2, 2, "model/transitions")


@pytest.mark.parametrize(("name", "value"), [("running_var", INF), ("codebook", NAN)])
def test_a_checkpoint_with_broken_buffers_displaces_no_other(tmp_path, name, value):
    model = nn.BatchNorm1d(2)
    model.register_buffer("codebook", torch.zeros(2))
    model.register_buffer("lowest", torch.zeros(2))
    model.register_buffer("scratch", torch.zeros(2), persistent=False)
    with continuing(tmp_path, keep=1, every_steps=2).track(model=model) as checkpoint:
        model.lowest.fill_(INF)
        model.scratch.fill_(NAN)
        train(checkpoint, getattr(model, name), 12, bad=5, value=value)
        assert checkpoint.divergence == Divergence(5, 5, f"model/{name}")
        assert checkpoint.restore() == 4
    assert saved_steps(tmp_path) == {12: False, 4: True}


def test_a_run_that_recovers_is_no_longer_marked(tmp_path, monkeypatch):
    monkeypatch.setenv("HPC_DL_RUN_DIR", str(tmp_path))
    folder = tmp_path / "elsewhere"
    diverge(folder)
    assert read_divergence(tmp_path) == read_divergence(folder) == Divergence(5, 5, "model/w")
    assert math.isnan(restored(folder, 12)[1][1]), "it can be loaded for debugging"
    diverge(folder, steps=8, bad=0)
    assert saved_steps(folder) == {8: True, 6: True, 4: True}
    assert read_divergence(tmp_path) is read_divergence(folder) is None


def test_without_a_finite_checkpoint_the_run_starts_again(tmp_path, caplog):
    diverge(tmp_path, bad=1)
    assert restored(tmp_path) == (None, [0, 0, 0])
    assert "there is no earlier one" in caplog.text


@pytest.mark.parametrize(("bad", "expected"), [(0, 12), (9, 8), (1, 12)])
def test_checkpoints_without_a_mark_are_checked_when_loaded(tmp_path, caplog, bad, expected):
    diverge(tmp_path, bad=bad, keep=None)
    for entry in Store(tmp_path).entries():
        (entry.folder / MANIFEST).write_bytes(replace(entry.manifest, facts={}).encode())
    assert restored(tmp_path)[0] == expected
    assert ("step 12 contain NaN" in caplog.text) == bool(bad)


def test_a_diverged_run_does_not_ask_to_be_requeued(tmp_path):
    handlers = {number: signal.signal(number, signal.SIG_DFL) for number in SIGNALS}
    try:
        model = layer()
        checkpoint = continuing(tmp_path, every_steps=2).track(model=model)
        train(checkpoint, model.w, 5, bad=3)
        os.kill(os.getpid(), signal.SIGUSR1)
        with pytest.raises(TrainingDivergedError, match="at step 3"):
            checkpoint.step(6)
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    assert restored(tmp_path) == (2, [2, 2, 2])


def test_pruning_keeps_the_newest_finite_checkpoints_of_any_history(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    mark = {"diverged": Divergence(1, 1, "w")._asdict()}
    for seed in range(40):
        dice, store, finite = random.Random(seed), Store(tmp_path / str(seed)), list[int]()
        keep = dice.randint(1, 3)
        for _ in range(10):
            step, is_finite = dice.randint(1, 6), dice.random() < 0.5
            manifest = Manifest(
                step, 1, (FileRecord("shard", 0, ""),), {}, {} if is_finite else mark
            )
            store.commit(store.begin(step), manifest)
            store.prune(keep)
            finite = list(dict.fromkeys([step] * is_finite + finite))[:keep]
            expected = [(step, False)] * (not is_finite) + [(kept, True) for kept in finite]
            found = [(e.step, e.manifest.divergence is None) for e in store.entries()]
            assert found == expected, seed


def test_the_command_lists_diverged_checkpoints_and_exports_a_finite_one(tmp_path):
    from safetensors.numpy import load_file

    def run(*arguments: Any) -> Any:
        result = CliRunner().invoke(command, [*map(str, arguments), str(tmp_path)])
        assert result.exit_code == 0, result.output
        return result

    diverge(tmp_path)
    run("prune", "--keep", 1)
    listed = json.loads(run("ls", "--json").stdout)
    assert [(row["step"], row["state"]) for row in listed] == [(12, "diverged"), (4, "complete")]
    assert "step 12 has diverged" in run("export", "--to", tmp_path / "w.safetensors").output
    np.testing.assert_array_equal(load_file(tmp_path / "w.safetensors")["w"], [4, 4, 4])
