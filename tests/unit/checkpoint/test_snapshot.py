"""The host copy of a save: its bits, its threads, and the pass that it shares with the NaN scan."""

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer, CheckpointError
from hpc_dl.checkpoint.divergence import detection
from hpc_dl.checkpoint.format.tree import Flat
from hpc_dl.checkpoint.saving import snapshot
from hpc_dl.comm import run_threads

SHAPE = (8, 64, 32, 32)


@pytest.fixture
def two_threads() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    yield
    torch.set_num_threads(before)


def random_bits(dtype: torch.dtype) -> torch.Tensor:
    """Return a tensor of random bytes, among them signaling NaNs and denormal numbers."""
    generator = torch.Generator().manual_seed(0)
    shape = (*SHAPE[:-1], SHAPE[-1] * dtype.itemsize)
    return torch.randint(256, shape, dtype=torch.uint8, generator=generator).view(dtype)


@pytest.mark.parametrize(
    "dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.float8_e5m2]
)
def test_the_copy_keeps_every_bit_of_every_layout(dtype: torch.dtype, two_threads: None) -> None:
    x = random_bits(dtype)
    array = snapshot.view_on_host(x)
    read_only = array.view()
    read_only.flags.writeable = False
    tensors = {
        "plain": x,
        "tied": x,
        "permuted": x.permute(0, 2, 3, 1),
        "strided": x[::2],
        "expanded": x[:1].expand(SHAPE),
        "reversed": array[::-1],
        "read-only": read_only,
    }
    copied = snapshot.HostBuffer().copy(Flat(None, tensors)).tensors
    for name, tensor in tensors.items():
        assert copied[name].tobytes() == snapshot.view_on_host(tensor).tobytes(), name
        assert not np.shares_memory(copied[name], array)


def test_a_large_tensor_is_copied_by_torchs_threads(two_threads: None) -> None:
    tensors = {"large": torch.ones(SHAPE), "small": torch.ones(8)}
    with torch.profiler.profile() as profile:
        snapshot.HostBuffer().copy(Flat(None, tensors))
    assert [event.name for event in profile.events()].count("aten::copy_") == 1


def on_one_rank(function):
    def rank(comm):
        world.init_framework(comm)
        try:
            function()
        finally:
            world.shutdown()

    run_threads(1, rank)


def test_each_parameter_is_copied_right_after_its_scan(tmp_path: Path, monkeypatch) -> None:
    model = torch.nn.Sequential(*(torch.nn.Linear(512, 512, bias=False) for _ in range(3)))
    weights = {p.data_ptr(): p.detach().clone() for p in model.parameters()}
    is_finite = detection._is_finite
    copy_on_host = snapshot._copy_on_host
    events = []

    def scan(values):
        events.append(("scan", values.data_ptr()))
        return is_finite(values)

    def copy(target, source):
        events.append(("copy", source.ctypes.data))
        copy_on_host(target, source)

    def save():
        with Checkpointer(tmp_path) as checkpoint:
            checkpoint.track(model=model)
            with monkeypatch.context() as patch:
                patch.setattr(detection, "_is_finite", scan)
                patch.setattr(snapshot, "_copy_on_host", copy)
                checkpoint.save(1)
            for p in model.parameters():
                p.data.zero_()
        with Checkpointer(tmp_path) as checkpoint:
            checkpoint.track(model=model).restore()

    on_one_rank(save)
    assert events == [(event, address) for address in weights for event in ("scan", "copy")]
    assert all(map(torch.equal, model.parameters(), weights.values()))


def test_a_copy_that_fails_during_the_scan_fails_the_save(tmp_path: Path, monkeypatch) -> None:
    def fail(target, source):
        raise RuntimeError("no copy")

    def save():
        with Checkpointer(tmp_path) as checkpoint:
            checkpoint.track(model=torch.nn.Linear(512, 512))
            checkpoint.save(1)
            with pytest.raises(CheckpointError, match="no copy"):
                checkpoint.wait()

    monkeypatch.setattr(snapshot, "_copy_on_host", fail)
    on_one_rank(save)
    assert not list(tmp_path.glob("*/manifest.json"))
