"""A framework that cannot use the GPUs of its node says so, whoever made them."""

import functools
import json
import os
import sys
from types import SimpleNamespace

import pytest
import torch

from hpc_dl.cluster.framework_variables import VISIBLE_DEVICES
from hpc_dl.comm import cuda_builds
from hpc_dl.comm.torch import devices as torch_devices
from hpc_dl.errors import LaunchError
from hpc_dl.health.devices import find_gpus
from hpc_dl.horovod_build import toolchain
from hpc_dl.preflight import bandwidth

pytestmark = pytest.mark.system

#: The line of torch's version.py that marks each platform.
BUILDS = {
    "CUDA": "cuda: Optional[str] = '13.0'",
    "ROCm": "cuda: Optional[str] = None\nhip: Optional[str] = '6.4'",
    "XPU": "hip: Optional[str] = None\nxpu: Optional[str] = '20250101'",
}
MASKS = {"CUDA": "CUDA_VISIBLE_DEVICES", "ROCm": "ROCR_VISIBLE_DEVICES", "XPU": "ZE_AFFINITY_MASK"}


@pytest.fixture(params=BUILDS)
def platform(request, tmp_path, monkeypatch):
    """Give this node two GPUs, through the tool or the files of their driver."""
    tools = {
        "CUDA": ("nvidia-smi", "GPU-1, Tesla T4, 0\nGPU-2, Tesla T4, 0"),
        "XPU": ("xpu-smi", json.dumps({"device_list": [{}, {}], "number_of_tiles": 1})),
    }
    if request.param in tools:
        name, output = tools[request.param]
        (tmp_path / name).write_text(f"#!/bin/sh\necho '{output}'\n")
        (tmp_path / name).chmod(0o755)
    else:
        for node in ("1", "2"):
            (tmp_path / node).mkdir()
            (tmp_path / node / "gpu_id").write_text(node)
        monkeypatch.setattr(cuda_builds, "has_gpu_driver", lambda: True)
    monkeypatch.setenv("PATH", str(tmp_path))
    for name in (*VISIBLE_DEVICES, "ZE_AFFINITY_MASK", "SLURM_GPUS_ON_NODE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(cuda_builds, "find_gpus", functools.partial(find_gpus, kernel=tmp_path))
    monkeypatch.setattr(cuda_builds, "has_gpu", lambda _: False)
    return request.param


def warning(caplog):
    caplog.clear()
    cuda_builds.check_unseen_gpus.__wrapped__("torch")
    return caplog.text


@pytest.mark.parametrize("build", BUILDS)
def test_the_warning_names_the_missing_build_or_the_mask(platform, build, monkeypatch, caplog):
    monkeypatch.setattr(cuda_builds, "_build_file", lambda _: BUILDS[build])
    monkeypatch.setenv(MASKS[platform], "7")
    text = warning(caplog)
    assert "although this node has 2" in text
    assert (f"install its {platform} build" in text) == (build != platform)
    assert (f"{MASKS[platform]}=7" in text) == (build == platform)


def test_gpus_that_are_hidden_on_purpose_cause_no_warning(platform, monkeypatch, caplog):
    monkeypatch.setenv("ROCR_VISIBLE_DEVICES", "")
    assert bool(warning(caplog)) == (platform != "ROCm")
    monkeypatch.delenv("ROCR_VISIBLE_DEVICES")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert not warning(caplog)


@pytest.mark.parametrize("has_tools", [True, False])
def test_allocated_gpus_must_be_usable_or_hidden(platform, has_tools, tmp_path, monkeypatch):
    monkeypatch.setattr(cuda_builds, "_build_file", lambda _: "")
    monkeypatch.setattr(cuda_builds, "_KERNEL_DRIVERS", {"NVIDIA": str(tmp_path)})
    if not has_tools:  # as in a container without --nv
        monkeypatch.setattr(cuda_builds, "has_gpu_driver", lambda: False)
    check = functools.partial(cuda_builds.check_unseen_gpus.__wrapped__, "torch", may_warn=False)
    check()
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "2")
    with pytest.raises(LaunchError, match=f"its {platform} build" if has_tools else "--nv"):
        check()
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    check()


def test_the_import_of_tensorflow_runs_no_program(platform, monkeypatch):
    """It happens on every rank."""
    imported = []
    monkeypatch.delitem(sys.modules, "tensorflow", raising=False)
    monkeypatch.setenv("HPC_DL_COMM", "torch")
    monkeypatch.setattr(cuda_builds, "cuda_major", lambda _: 12)
    monkeypatch.setattr(cuda_builds, "find_launcher", lambda: "srun")
    monkeypatch.setattr(cuda_builds, "find_gpus", lambda **_: pytest.fail("the GPUs were listed"))
    monkeypatch.setattr(cuda_builds, "importlib", SimpleNamespace(import_module=imported.append))
    cuda_builds.import_torch_before_tensorflow()
    assert imported == ["torch"] * (platform == "CUDA" or os.path.exists("/dev/nvidiactl"))


def test_the_preflight_does_not_blame_the_driver(platform, monkeypatch):
    monkeypatch.setattr(cuda_builds, "_build_file", lambda _: "")
    monkeypatch.setattr(bandwidth, "gpu_module", lambda: None)
    with pytest.raises(LaunchError, match=f"install its {platform} build"):
        bandwidth._device_calls(None, 0)


def test_tiles_without_a_uuid_differ_by_their_masks(monkeypatch):
    module = SimpleNamespace(get_device_properties=lambda _: SimpleNamespace(name="Max 1550"))
    monkeypatch.setattr(torch_devices, "gpu_module", lambda _: module)
    identities = set()
    for mask in ("0.0", "0.1", "0.1"):
        monkeypatch.setenv("ZE_AFFINITY_MASK", mask)
        identities.add(torch_devices._identity(torch.device("xpu", 0)))
    assert len(identities) == 2


@pytest.mark.parametrize("is_cuda_build", [True, False])
def test_the_cuda_version_of_tensorflow_2_22_is_found(is_cuda_build, tmp_path, monkeypatch):
    """Its ``build_info`` names no version."""
    files = {
        "tensorflow/__init__.py": "",
        "tensorflow/python/platform/build_info.py": f"[('is_cuda_build', {is_cuda_build})]",
        "tensorflow-2.22.1.dist-info/METADATA": "Name: tensorflow\nVersion: 2.22.1\n"
        "Classifier: Environment :: GPU :: NVIDIA CUDA :: 12\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "tensorflow", raising=False)
    assert cuda_builds.cuda_major("tensorflow") == (12 if is_cuda_build else None)
    assert toolchain.find_tensorflow().cuda == ("12" if is_cuda_build else None)
    assert ("CUDA 12" in cuda_builds.explain_unseen_gpus("tensorflow", "NVIDIA")) == is_cuda_build
