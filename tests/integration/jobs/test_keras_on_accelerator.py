"""A Keras job trains on an accelerator in mixed precision, and survives a kill."""

from pathlib import Path

import pytest
from device_runs import SAVED, STEPS
from job_runs import TIMEOUT
from test_devices import train_and_resume

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("mpirun"),
    pytest.mark.accelerator,
    pytest.mark.timeout(6 * TIMEOUT),
]


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_keras_on_torch_resumes(
    precision: str, tmp_path: Path, on_accelerator: dict[str, str]
) -> None:
    small = ("--image-size", 32, "--batch-size", 2, "--lr", 1e-4)
    command = ("resnet50", "--framework", "keras", *small, "--precision", precision)
    environment = {**on_accelerator, "KERAS_BACKEND": "torch"}
    runs = train_and_resume(tmp_path, {"keras": command}, environment)
    straight, resumed = runs.by_name["keras"], runs.by_name["keras resumed"]
    assert f"resumes after step {SAVED} of {STEPS}" in resumed.out
    assert resumed.summary["precision"] == straight.summary["precision"] == precision
    if runs.reports:  # The kernels of real GPUs are not deterministic.
        assert resumed.summary["weights_digest"] == straight.summary["weights_digest"]
