"""Creating the backends of accelerators, with stand-ins for torch's classes."""

import sys
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from torch._C._distributed_c10d import Backend

from hpc_dl.comm.torch import store
from hpc_dl.comm.torch.devices import make_backend
from hpc_dl.errors import LaunchError


def test_xccl_has_no_options_before_torch_2_9(monkeypatch):
    class ProcessGroupXCCL:
        Options = Backend.Options

        def __init__(self, store, rank, size):
            self.size = size

    monkeypatch.setattr(dist, "ProcessGroupXCCL", ProcessGroupXCCL, raising=False)
    assert make_backend("xccl", dist.HashStore(), 0, 3, timedelta(days=1)).size == 3


@pytest.mark.parametrize(
    ("abortable", "version", "variable", "blocking"),
    [
        (False, (2, 27, 5), None, 1),
        (True, (2, 27, 5), None, 0),
        (True, (2, 26, 2), None, 1),
        (True, (2, 27, 5), "0", 1),
    ],
)
def test_an_abortable_communicator_is_non_blocking_unless_that_hangs_or_the_user_has_chosen(
    monkeypatch, abortable, version, variable, blocking
):
    class ProcessGroupNCCL:
        @staticmethod
        def Options():  # noqa: N802
            return SimpleNamespace(config=SimpleNamespace(blocking=1))

        def __init__(self, store, rank, size, options):
            self.config = options.config

    monkeypatch.setattr(dist, "ProcessGroupNCCL", ProcessGroupNCCL, raising=False)
    monkeypatch.setattr(dist, "is_nccl_available", lambda: True)
    monkeypatch.setattr("torch.cuda.nccl.version", lambda: version)
    if variable is not None:
        monkeypatch.setenv("TORCH_NCCL_USE_COMM_NONBLOCKING", variable)
    assert make_backend("nccl", None, 0, 2, None, abortable).config.blocking == blocking


def test_mpi_is_started_only_if_oneccl_connects_through_it(monkeypatch):
    monkeypatch.setattr(store, "find_launcher", object)
    monkeypatch.setattr(store, "reaches_mpi", lambda launcher: True)
    monkeypatch.setitem(sys.modules, "hpc_dl.comm.mpi.library", None)  # The import fails.
    assert store.find_job().size == 1
    monkeypatch.setenv("CCL_KVS_MODE", "mpi")
    with pytest.raises(LaunchError, match="CCL_KVS_MODE=mpi needs MPI"):
        store.find_job()
