"""The jobs' precisions and gradient accumulation on the CPU, and what a resumed run keeps."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from click.testing import CliRunner, Result
from PIL import Image

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.data import ArrayImages, image_folder
from hpc_dl.data.image_folder import DEVIATION, MEAN
from hpc_dl.jobs import digits, language
from hpc_dl.jobs.training import TrainingPlan, compute_torch
from hpc_dl.jobs.training.compute_torch import MixedPrecision
from hpc_dl.jobs.training.session import CHECKPOINTS, OPTIONS, find_run_folder
from hpc_dl.jobs.training.torch_loop import _LoopState
from hpc_dl.observe import read_metrics

pytestmark = pytest.mark.system

CPU = torch.device("cpu")
NEW = {"lr": 0.1, "precision": None, "accumulate": 1, "compile": False, "workers": 16}
ON_GPU = {"precision": "bf16"}


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def invoke(job: Any, *options: object) -> Result:
    try:
        return CliRunner().invoke(job.main, [*map(str, options), "--comm", "serial"])
    finally:
        world.shutdown()


def start_run(options: dict[str, Any]) -> Path:
    """Leave an unfinished run under runs/."""
    folder = find_run_folder("job", options, None, defaults={}).folder
    with Checkpointer(folder / CHECKPOINTS) as checkpoint:
        checkpoint.save(1)
    return folder


@pytest.mark.slow
def test_accumulation_trains_like_a_larger_batch() -> None:
    """The last step of the epoch has 157 images, so its micro-batches differ in size."""
    common = ("--epochs", 1, "--checkpoint-every", 0, "--run-dir")
    for options in (
        ("--batch-size", 256, "--lr", 0.08, *common, "large"),
        ("--batch-size", 64, "--accumulate", 4, "--lr", 0.02, *common, "accumulated"),
    ):
        result = invoke(digits, *options)
        assert result.exit_code == 0, result.output
    (large,), (accumulated,) = (
        read_metrics(Path(name, "metrics.jsonl")) for name in ("large", "accumulated")
    )
    for name in ("loss", "accuracy", "test_loss"):
        assert accumulated[name] == pytest.approx(large[name], rel=1e-4)
    assert json.loads(Path("large/summary.json").read_text())["precision"] == "fp32"


@pytest.mark.parametrize(("last", "passes"), [(2, 1), (5, 2), (6, 3), (11, 3)])
def test_no_micro_batch_is_too_small_for_batch_normalization(last: int, passes: int) -> None:
    count = 12 + last
    data = ArrayImages(np.zeros((count, 1, 1, 1), np.float32), np.zeros(count, np.int64), 1)
    plan = TrainingPlan(data, data, 0, 1, 1, batch_size=4, seed=0, smallest_batch=2, accumulate=3)
    found = [(len(b.labels), plan.passes(len(b.labels))) for b in plan.counted_batches()]
    assert found == [(12, 3), (last, passes)]
    assert len(next(plan.test_batches()).labels) == 4


def test_a_new_run_records_the_default_precision() -> None:
    found = find_run_folder("job", NEW, None, defaults=ON_GPU)
    assert json.loads((found.folder / OPTIONS).read_text()) == found.options == NEW | ON_GPU


@pytest.mark.parametrize(
    ("recorded", "kept"),
    [({**NEW, "precision": "fp16"}, "fp16"), ({"lr": 0.1, "workers": 4}, "fp32")],
    ids=["recorded", "from before the option"],
)
def test_a_resumed_run_keeps_its_precision(
    recorded: dict[str, Any], kept: str, caplog: pytest.LogCaptureFixture
) -> None:
    folder = start_run(recorded)
    for given in (None, folder):
        found = find_run_folder("job", NEW, given, defaults=ON_GPU)
        assert (found.folder, found.options["precision"]) == (folder, kept)
    assert "resumes with" not in caplog.text
    assert find_run_folder("job", NEW | ON_GPU, None, defaults=ON_GPU).folder != folder
    assert find_run_folder("job", NEW | ON_GPU, folder).options["precision"] == "bf16"
    assert f"resumes with precision=bf16 instead of {kept}" in caplog.text


@pytest.mark.parametrize(
    ("job", "options", "said"),
    [
        (digits, ["--precision", "tf32"], "supports only fp32, bf16, fp16; pass --precision fp32"),
        (digits, ["--accumulate", 0], "0 is not in the range x>=1"),
        (digits, ["--framework", "keras", "--compile"], "only with --framework torch"),
        (digits, ["--framework", "keras", "--accumulate", 2], "only with --framework torch"),
        (language, ["--pipeline", 2, "--precision", "fp16"], "pass --precision bf16"),
    ],
)
def test_bad_options_are_refused_before_a_run_begins(job: Any, options: Any, said: str) -> None:
    result = invoke(job, *options)
    assert result.exit_code == 2
    assert said in " ".join(result.output.split())
    assert not Path("runs").exists()


def test_a_run_does_not_resume_in_a_precision_that_the_device_lacks() -> None:
    Path("run").mkdir()
    Path("run", OPTIONS).write_text('{"precision": "tf32"}')
    result = invoke(digits, "--run-dir", "run")
    assert result.exit_code == 2
    assert "this run trains in tf32, but" in result.output


def test_emulated_bfloat16_does_not_count() -> None:
    class V100:
        def is_bf16_supported(self, including_emulation: bool = True) -> bool:
            return including_emulation

    assert not compute_torch._has_native_bf16(V100())


def overflow(precision: MixedPrecision, optimizer: torch.optim.Optimizer) -> None:
    (weight,) = optimizer.param_groups[0]["params"]
    precision.backward(weight.sum() * 1e38)
    precision.unscale(optimizer)
    precision.step(optimizer)


def test_fused_sgd_has_no_momentum_after_a_skipped_first_step() -> None:
    weight, precision = torch.ones(1000, requires_grad=True), MixedPrecision("fp16", CPU)
    optimizer = torch.optim.SGD([weight], 0.1, momentum=0.9, fused=True)
    precision.prepare(optimizer)
    torch.full_like(weight, torch.nan)  # what an uninitialized buffer would get
    overflow(precision, optimizer)
    assert (weight == 1).all()
    assert not optimizer.state[weight]["momentum_buffer"].any()


@pytest.mark.parametrize(
    ("saved", "loaded", "scale"),
    [("fp16", "fp16", [2**15]), ("bf16", "fp16", [2**16]), ("fp16", "bf16", [])],
)
def test_the_loss_scale_is_saved(saved: str, loaded: str, scale: list[float]) -> None:
    before, after = MixedPrecision(saved, CPU), MixedPrecision(loaded, CPU)
    overflow(before, torch.optim.SGD([torch.ones(1, requires_grad=True)], 0.1))
    sums = torch.zeros(3, dtype=torch.float64)
    with Checkpointer("run").track(sums=_LoopState(sums + 7, before)) as checkpoint:
        checkpoint.save(1)
    with Checkpointer("run").track(sums=_LoopState(sums, after)) as checkpoint:
        checkpoint.restore()
    assert sums.tolist() == [7, 7, 7]
    assert after.scaler_state()[:1] == scale


def test_raw_batches_have_the_pixels_of_normalized_ones(tmp_path: Path) -> None:
    (tmp_path / "cat").mkdir()
    pixels = np.random.default_rng(0).integers(0, 256, (20, 30, 3), np.uint8)
    Image.fromarray(pixels).save(tmp_path / "cat" / "0.png")
    images, indices = image_folder(tmp_path, 8, augment=True), np.zeros(1, np.int64)
    for epoch in range(4):  # mirrored in some
        (raw, labels), batch = images.raw_batch(indices, epoch), images.batch(indices, epoch)
        normalized = (raw / np.float32(255) - MEAN) / DEVIATION
        assert raw.dtype == np.uint8
        np.testing.assert_array_equal(normalized.transpose(0, 3, 1, 2), batch.images)
        np.testing.assert_array_equal(labels, batch.labels)
