"""Limits, caches, timeouts and warnings that matter when a rank of a large job starts."""

import os
import resource
import tempfile
from pathlib import Path

import pytest

from hpc_dl.cluster.framework_variables import LAUNCH_HOSTS, framework_variables
from hpc_dl.cluster.launcher_env import START_TIMEOUT, find_place, start_timeout
from hpc_dl.errors import OptionError
from hpc_dl.launch import worker


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ((1024, 4096), [(4096, 4096)]),
        ((1024, 1 << 30), [(1 << 17, 1 << 30)]),
        ((1024, resource.RLIM_INFINITY), [(1 << 17, resource.RLIM_INFINITY)]),
        ((1 << 20, 1 << 20), []),
    ],
)
def test_the_open_file_limit_is_raised_and_never_lowered(before, after, monkeypatch):
    calls = []
    monkeypatch.setattr(resource, "getrlimit", lambda kind: before)
    monkeypatch.setattr(resource, "setrlimit", lambda kind, limits: calls.append(limits))
    worker.raise_open_file_limit()
    assert calls == after


@pytest.fixture
def cache(tmp_path, monkeypatch):
    """Simulate a node with AMD GPUs, and return its cache directory."""
    caches = {str(tmp_path): worker.KERNEL_CACHES["/dev/kfd"], "/no/such/gpu": {"A": "a"}}
    monkeypatch.setattr(worker, "KERNEL_CACHES", caches)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path / f"hpc-dl-kernels-{os.getuid()}-n1"


def test_kernel_caches_are_node_local_unless_they_are_set(cache):
    for _ in range(2):  # the ranks of a node share them
        environ = {"MIOPEN_USER_DB_PATH": "/mine"}
        assert worker.use_local_kernel_caches("n1", environ) == ""
        assert environ.pop("MIOPEN_USER_DB_PATH") == "/mine"
        assert environ.keys() == {
            "TRITON_HOME",
            "TORCHINDUCTOR_CACHE_DIR",
            "MIOPEN_CUSTOM_CACHE_DIR",
        }
        assert all(Path(path).is_dir() and Path(path).parent == cache for path in environ.values())


@pytest.mark.slow
@pytest.mark.needs("torch")
def test_inductor_compiles_in_the_cache_of_its_node(cache, monkeypatch):
    from torch._inductor.runtime.runtime_utils import cache_dir

    monkeypatch.setattr(os, "environ", {})
    worker.use_local_kernel_caches("n1", os.environ)
    found = Path(cache_dir())
    monkeypatch.undo()
    assert found.parent == cache


@pytest.mark.parametrize("kind", ["link", "writable"])
def test_a_cache_that_others_could_write_to_is_not_used(kind, cache):
    if kind == "link":
        cache.symlink_to(cache.parent)
    else:
        cache.mkdir()
        cache.chmod(0o777)
    environ = {}
    assert "set TRITON_HOME" in worker.use_local_kernel_caches("n1", environ)
    assert environ == {}


@pytest.mark.parametrize("is_taken", [False, True])
def test_the_cache_of_the_amd_preset_is_private(is_taken, tmp_path, monkeypatch):
    preset = Path(worker.__file__).parents[2] / "slurm/presets/amd.toml"
    assert f'"{worker.PRESET_CACHE}$SLURM_JOB_ID"' in preset.read_text()
    monkeypatch.setattr(worker, "PRESET_CACHE", f"{tmp_path}/miopen-")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    named = tmp_path / "miopen-7"
    if is_taken:
        named.symlink_to(tmp_path)
    environ = {"SLURM_JOB_ID": "7", "MIOPEN_USER_DB_PATH": str(named), "TRITON_HOME": "/mine"}
    worker.claim_preset_cache(environ)
    used = Path(environ["MIOPEN_USER_DB_PATH"])
    assert (used != named, used.lstat().st_mode & 0o777) == (is_taken, 0o700)
    assert environ["TRITON_HOME"] == "/mine"


def environment(rank, size):
    return {
        LAUNCH_HOSTS: ",".join(f"nid{node:06}:8" for node in range(size // 8)),
        "OMPI_COMM_WORLD_RANK": str(rank),
        "OMPI_COMM_WORLD_SIZE": str(size),
        "OMPI_COMM_WORLD_LOCAL_RANK": str(rank % 8),
        "OMPI_COMM_WORLD_LOCAL_SIZE": "8",
        "GLOO_SOCKET_IFNAME": "lo",
    }


@pytest.mark.parametrize(
    ("rank", "size", "installed", "warns"),
    [(0, 8192, True, True), (1, 8192, True, False), (0, 8192, False, False), (0, 64, True, False)],
)
def test_rank_0_warns_if_tf_config_is_too_long(rank, size, installed, warns, monkeypatch, capsys):
    monkeypatch.setattr(worker, "_find_obstacle", lambda place, environ: "")
    environ = environment(rank, size)
    with monkeypatch.context() as patch:
        patch.setattr(worker.importlib.util, "find_spec", lambda name: installed)
        worker._set_framework_variables(find_place(environ), environ)
    assert ("TF_CONFIG is not set" in capsys.readouterr().err) == warns
    assert ("TF_CONFIG" in environ) == (size == 64)


def test_all_ranks_get_tf_config_or_none_does(monkeypatch):
    for limit in range(280, 400):
        monkeypatch.setattr("hpc_dl.cluster.framework_variables._LONGEST", limit)
        first, last = (
            "TF_CONFIG" in framework_variables(find_place(environ), environ)
            for environ in (environment(0, 16), environment(15, 16))
        )
        assert first == last
    assert first


def test_the_start_timeout_can_be_set(monkeypatch):
    monkeypatch.delenv(START_TIMEOUT, raising=False)
    assert start_timeout(120.0) == 120
    monkeypatch.setenv(START_TIMEOUT, "1800")
    assert start_timeout(120.0) == 1800
    monkeypatch.setenv(START_TIMEOUT, "30m")
    with pytest.raises(OptionError, match="whole seconds"):
        start_timeout()
