"""The behavior of torch that the patches rely on; tests/unit/test_patches.py checks its source."""

import json
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.overrides import TorchFunctionMode

from hpc_dl.health import collectives
from hpc_dl.torch.patches import is_read_by_scaler
from hpc_dl.torch.pipelining.patches import multiplying_scaler

pytestmark = pytest.mark.system


def test_a_scaler_is_found_from_its_multiplication():
    found = []

    def note():
        found.append(multiplying_scaler())

    class Mode(TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            if "mul" in func.__name__:
                note()
            return func(*args, **(kwargs or {}))

    scaler = torch.amp.GradScaler("cpu")
    with Mode():
        scaler.scale(torch.ones(1) * 2)
    assert found == [None, scaler]


def test_a_property_can_tell_that_a_scaler_reads_it():
    class Optimizer(SimpleNamespace):
        @property
        def _step_supports_amp_scaling(self):
            self.readers.append(is_read_by_scaler())

    p, scaler = torch.ones(1, requires_grad=True), torch.amp.GradScaler("cpu")
    optimizer = Optimizer(param_groups=[{"params": [p]}], step=lambda: None, readers=[])
    scaler.scale(p).backward()
    scaler.step(optimizer)
    assert not optimizer._step_supports_amp_scaling
    assert optimizer.readers == [True, False]


def test_the_flight_recorder_can_be_read():
    """The health monitor skips a missing function silently."""
    nccl, gloo = (getattr(torch._C._distributed_c10d, name, None) for name in collectives._DUMPS)
    assert nccl is not None or not dist.is_nccl_available()
    assert "pg_status" in json.loads(gloo(False, False))
    assert hasattr(dist.distributed_c10d._world, "pg_map")
