"""The GPU support of MPICH 3.4 and Cray MPICH is detected without the query that aborts."""

import sys
from unittest import mock

import pytest

from hpc_dl.comm.mpi import cuda

pytestmark = pytest.mark.system


@pytest.mark.parametrize("supported", [0, 1])
@pytest.mark.parametrize("version", ["MPICH Version: 3.4.3", "MPI VERSION : CRAY MPICH version 8"])
def test_gpu_support(monkeypatch: pytest.MonkeyPatch, version: str, supported: int) -> None:
    def query(kind, result):
        result[0] = "CRAY" in version or supported

    library, mpi4py = mock.Mock(MPIX_GPU_query_support=query), mock.Mock()
    mpi4py.MPI.Get_library_version.return_value = version
    monkeypatch.setitem(sys.modules, "mpi4py.MPI", mpi4py.MPI)
    monkeypatch.setitem(sys.modules, "torch", None)
    monkeypatch.setattr(cuda, "mpi_library", lambda: library)
    monkeypatch.setenv("MPICH_GPU_SUPPORT_ENABLED", str(supported))
    assert cuda.mpi_is_cuda_aware() == bool(supported)
    library.MPIX_Query_cuda_support.assert_not_called()
