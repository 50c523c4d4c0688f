"""The ResNet-50 job trains on noise, on folders of images, and on packed ones."""

import json
import subprocess
import sys
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path

import numpy as np
import pytest
from job_runs import FRAMEWORKS, TIMEOUT, Finished, RunJob, run_in_turn
from PIL import Image

from hpc_dl.checkpoint.state.model_metadata import model_metadata
from hpc_dl.observe import read_metrics

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun"), pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Mapping[str, Finished]]:
    """Return a function that trains in a framework, on noise and on images, in one launch."""

    @cache
    def trained(framework: str) -> Mapping[str, Finished]:
        folder = tmp_path_factory.mktemp("resnet50")
        options = ("--framework", framework, "--image-size", 32, "--epochs", 2)
        noise = ("--batch-size", 2, "--steps", 2, "--label-smoothing", 0.1, "--lr", 0.001)
        images = ("--data", make_pictures(folder), "--batch-size", 3, "--sync-batch-norm")
        runs = {"noise": (*options, *noise), "images": (*options, *images)}
        return run_in_turn("resnet50", runs, folder)

    return trained


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.slow
def test_noise_goes_through(
    framework: str, trained: Callable[[str], Mapping[str, Finished]]
) -> None:
    run = trained(framework)["noise"]
    summary = run.summary
    assert (summary["job"], summary["world_size"]) == ("resnet50", 2)
    assert (summary["data"], summary["image_size"]) == ("synthetic", 32)
    assert summary["test_accuracy"] is None
    assert summary["images_per_second"] > 0
    # 4 steps of some 25.57 M gradients, of which each of 2 ranks sends as many.
    assert summary["bytes_sent"] == pytest.approx(4 * 25.57e6 * 4, rel=0.001)
    first, last = read_metrics(run.folder / "metrics.jsonl")
    assert first["loss"] < 10
    assert last["loss"] < 10
    assert last["lr"] < first["lr"]
    assert (run.folder / "curve.png").is_file()


@pytest.fixture
def pictures(tmp_path: Path) -> Path:
    return make_pictures(tmp_path)


def make_pictures(tmp_path: Path) -> Path:
    """Make a folder with two classes: ten images for training, three for the test.

    One more is broken.
    """
    generator = np.random.default_rng(0)
    for part, count in (("train", 5), ("val", 2)):
        for name in ("cat", "dog"):
            folder = tmp_path / "images of mine" / part / name
            folder.mkdir(parents=True)
            for i in range(count - (name == "dog" and part == "val")):
                pixels = generator.integers(0, 256, (40, 50, 3), np.uint8)
                Image.fromarray(pixels).save(folder / f"{i}.jpg")
    (tmp_path / "images of mine/train/cat/broken.jpg").write_bytes(b"no picture")
    return tmp_path / "images of mine"


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.slow
def test_a_folder_of_images_is_learned_and_tested(
    framework: str, trained: Callable[[str], Mapping[str, Finished]]
) -> None:
    run = trained(framework)["images"]
    right = run.summary["test_accuracy"] * 3
    assert right == pytest.approx(round(right))
    records = read_metrics(run.folder / "metrics.jsonl")
    assert [record["epoch"] for record in records] == [1, 2]
    assert "train: 11 images in 2 classes" in run.out
    assert "broken.jpg: cannot be decoded" in run.out
    assert model_metadata(run.folder / "checkpoints") == {"classes": '["cat", "dog"]'}


@pytest.mark.slow
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_packed_set_is_learned_and_tested(
    framework: str, pictures: Path, run_job: RunJob
) -> None:
    packed = pictures.with_name("packed")
    pack = [sys.executable, "-m", "hpc_dl.cli", "data", "pack", pictures, packed]
    subprocess.run(pack, check=True, timeout=TIMEOUT)
    options = ("--framework", framework, "--image-size", 32, "--epochs", 2, "--batch-size", 3)
    run = run_in_turn("resnet50", {"run": (*options, "--data", packed)}, pictures.parent)["run"]
    right = run.summary["test_accuracy"] * 3
    assert right == pytest.approx(round(right))
    assert "train: 10 images in 2 classes, 1 shard" in run.out
    assert "val: 3 images in 2 classes" in run.out
    assert "skipped during packing: 1, such as" in run.out
    assert json.loads((run.folder / "classes.json").read_text()) == ["cat", "dog"]


@pytest.mark.slow
def test_folders_of_different_classes_are_refused(pictures: Path, run_job: RunJob) -> None:
    (pictures / "val" / "dog").rename(pictures / "val" / "wolf")
    run = run_job("resnet50", "--data", pictures, "--image-size", 32, ranks=0)
    assert run.code == 2
    assert "use the same class directories" in run.err


def test_a_missing_folder_is_refused(tmp_path: Path, run_job: RunJob) -> None:
    run = run_job("resnet50", "--data", tmp_path / "nothing", ranks=0)
    assert run.code == 2
    assert "cannot be read" in run.err
    assert "Traceback" not in run.err
