"""Only a certain fault of a GPU that the job uses is a problem; the rest are warnings."""

import os
import time
from pathlib import Path

import pytest

from hpc_dl.cluster.framework_variables import VISIBLE_DEVICES
from hpc_dl.cluster.gpu_errors import explain_gpu_error
from hpc_dl.health import devices

pytestmark = pytest.mark.system


#: Two GPUs, of which variables describe the second. Without ACTION, the driver is an old one.
NVIDIA_SMI = """#!/bin/sh
[ -z "$FAILURE" ] || { echo "$FAILURE"; exit 9; }
case $1 in
    *name*) echo "GPU-a, H100, 0"; echo "${SECOND:-GPU-b, H100, 0}" ;;
    *action) [ "$ACTION" ] || exit 2; echo "GPU-a, None"; echo "GPU-b, $ACTION" ;;
    *remapped*) echo "00000000:3B:00.0, ${REMAPPED:-0, 0}" ;;
    *bus_id) echo "GPU-a, 00000000:1A:00.0"; echo "GPU-b, 00000000:3B:00.0" ;;
esac
"""
LOST = "Unable to determine the device handle for GPU0000:3B:00.0: Unknown Error"


def xid(code: int, bus: str = "3b") -> str:
    return f"[    5.250000] NVRM: Xid (PCI:0000:{bus}:00): {code}, pid=7, name=python, text"


@pytest.fixture(autouse=True)
def tools(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, text in {"nvidia-smi": NVIDIA_SMI, "dmesg": '#!/bin/sh\necho "$KMSG"'}.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    for name in (*VISIBLE_DEVICES, "SLURM_GPUS_ON_NODE", "SLURM_JOB_START_TIME"):
        monkeypatch.delenv(name, raising=False)


def result(folder: Path, wanted: int) -> str:
    warnings: list[str] = []
    kernel = folder / "kfd/kfd/topology/nodes"
    gpus, problems = devices.find_gpus("nvidia-smi", kernel, folder, wanted, warn=warnings.append)
    if problems or (gpus is not None and devices.check_gpus(gpus, wanted)):
        return "fault"
    return "warning" if warnings else "healthy"


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ({}, "healthy"),
        ({"ACTION": "None"}, "healthy"),
        ({"ACTION": "[N/A]", "REMAPPED": "[N/A], [N/A]"}, "healthy"),
        ({"ACTION": "Reset"}, "fault"),
        ({"ACTION": "Drain and Reset"}, "fault"),
        ({"ACTION": "[GPU requires reset]"}, "fault"),
        ({"ACTION": "Something New"}, "warning"),
        ({"SECOND": "GPU-b, H100, 1"}, "warning"),
        ({"SECOND": LOST}, "fault"),
        ({"REMAPPED": "Yes, No"}, "fault"),
        ({"REMAPPED": "[GPU requires reset], [GPU requires reset]"}, "fault"),
        ({"REMAPPED": "1, 0"}, "fault"),
        ({"REMAPPED": "0, 1"}, "warning"),
        ({"KMSG": xid(31)}, "healthy"),
        ({"KMSG": xid(79)}, "fault"),
        ({"KMSG": xid(79, "5c")}, "healthy"),
        ({"KMSG": xid(79), "ACTION": "None"}, "warning"),
        ({"KMSG": xid(79) + "\n[9.0] NVRM: loading NVIDIA UNIX Kernel Module"}, "healthy"),
        ({"KMSG": xid(95), "SLURM_JOB_START_TIME": "1"}, "fault"),
        ({"KMSG": xid(95), "SLURM_JOB_START_TIME": str(int(time.time()) + 60)}, "warning"),
        ({"FAILURE": "Failed to initialize NVML"}, "warning"),
        ({"FAILURE": "No devices were found"}, "fault"),
    ],
)
def test_nvidia_gpus(tmp_path: Path, monkeypatch, state: dict[str, str], expected: str) -> None:
    for name, value in state.items():
        monkeypatch.setenv(name, value)
    assert result(tmp_path, 2) == expected


@pytest.mark.parametrize("fault", [("ACTION", "Reset"), ("SECOND", LOST)])
def test_the_gpu_of_another_job_does_not_count(tmp_path: Path, monkeypatch, fault) -> None:
    monkeypatch.setenv(*fault)
    cases = {"0": "warning", "GPU-a": "warning", "1": "fault", "GPU-b": "fault"}
    for visible, expected in cases.items():
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
        assert result(tmp_path, 1) == expected


def test_amd_gpus_beside_an_nvidia_smi_without_a_driver(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("FAILURE", "NVIDIA-SMI has failed")
    for number in (9, 10):
        node = tmp_path / f"kfd/kfd/topology/nodes/{number}"
        node.mkdir(parents=True)
        (node / "gpu_id").write_text(f"{number}\n")
        (node / "properties").write_text(f"drm_render_minor {number}\nunique_id {number}\n")
    assert result(tmp_path, 2) == "healthy"
    ras = tmp_path / "drm/renderD10/device/ras"
    ras.mkdir(parents=True)
    (ras / "umc_err_count").write_text("ue: 1\nce: 0\n")
    cases = [("R", 1, "warning"), ("F", 1, "fault"), ("F", 0, "warning")]
    cases += [("F", "GPU-000000000000000a", "fault"), ("F", "GPU-0000000000000009", "warning")]
    for flag, visible, expected in cases:
        (ras / "gpu_vram_bad_pages").write_text(f"0x00000001 : 0x00001000 : {flag}\n")
        monkeypatch.setenv("ROCR_VISIBLE_DEVICES", str(visible))
        assert result(tmp_path, 1) == expected


def test_nccls_missing_peer_is_blamed_on_the_binding(monkeypatch) -> None:
    monkeypatch.setenv("SLURM_STEP_ID", "0")
    for code in ("", "101 "):
        assert "--gpu-bind=none" in explain_gpu_error(
            f"Cuda failure {code}'invalid device ordinal'"
        )
    assert "LOCAL_RANK" in explain_gpu_error("CUDA error: invalid device ordinal")


def test_the_check_after_a_hang_reports_only_faults_of_gpu_jobs(monkeypatch, capsys) -> None:
    monkeypatch.setattr("sys.argv", ["devices"])
    monkeypatch.setenv("HPC_DL_CHECK_DEVICES", "1")
    for gpus, action, code in (("", "Reset", 0), ("2", "?", 0), ("2", "Reset", os.EX_UNAVAILABLE)):
        monkeypatch.setenv("SLURM_GPUS_ON_NODE", gpus)
        monkeypatch.setenv("ACTION", action)
        assert devices.main() == code
        assert bool(capsys.readouterr().out) == bool(code)
