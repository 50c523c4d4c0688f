"""A process that a rank has started is told from a rank by its environment."""

import gc
import os
import socket

import pytest

from hpc_dl.cluster.launcher_env import RANK_PROCESS, mark_rank
from hpc_dl.comm import make
from hpc_dl.comm.factory import is_child_of_rank

Environment = dict[str, str]


def child(state: str) -> Environment:
    """Return the environment that a rank in this state leaves to its children."""
    environ = {"OMPI_COMM_WORLD_RANK": "1", "PMIX_NAMESPACE": "job 1"}
    mark_rank(state, environ)  # type: ignore[arg-type]
    environ[RANK_PROCESS] = "1 " + environ[RANK_PROCESS].partition(" ")[2]
    return environ


def test_a_child_of_a_rank_that_has_joined_its_job() -> None:
    environ = child("joined")
    assert is_child_of_rank("mpi", 1, environ)
    # A job that the rank starts has ranks of its own, also by a launcher that knows nothing of us.
    assert not is_child_of_rank("mpi", 1, {**environ, "PMIX_NAMESPACE": "job 2"})
    assert not is_child_of_rank("mpi", 1, {**environ, "SLURM_JOB_ID": "8"})  # by sbatch
    mark_rank("joined", environ)
    assert not is_child_of_rank("mpi", 1, environ)
    assert not is_child_of_rank("mpi", 1, {})


def test_a_job_that_a_rank_of_hydra_starts() -> None:
    """Its variables are the same, but it has another connection with its mpiexec."""
    outer, inner = socket.socketpair()
    with outer, inner:
        environ = {"PMI_RANK": "0", "PMI_FD": str(outer.fileno())}
        mark_rank("joined", environ)
        environ[RANK_PROCESS] = "1 " + environ[RANK_PROCESS].partition(" ")[2]
        assert is_child_of_rank("mpi", 0, environ)  # which has inherited the connection
        os.dup2(inner.fileno(), outer.fileno())
        assert not is_child_of_rank("mpi", 0, environ)
    assert is_child_of_rank("mpi", 0, environ)  # which has not


def test_a_child_of_a_script_that_uses_torch_distributed_by_itself() -> None:
    with socket.create_server(("127.0.0.1", 0)) as store:
        port = str(store.getsockname()[1])
        environ = {**child("started"), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
        assert is_child_of_rank("mpi", 1, environ)
        # Over `torch` it would meet the children of other ranks there.
        assert not is_child_of_rank("torch", 1, environ)
        assert is_child_of_rank("torch", 0, environ)
    assert not is_child_of_rank("mpi", 1, environ)


def test_it_is_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in child("joined").items():
        monkeypatch.setenv(name, value)
    communicator, choice = make("mpi")
    assert (communicator.name, communicator.size) == ("serial", 1)
    assert choice.reason == "rank 1 of a job has started this process, which is not a rank itself"


def test_garbage_of_a_rank_is_not_collected_in_a_forked_child() -> None:
    """A process group of gloo would wait there for its threads, which only the rank has."""
    make("serial")
    rank = os.getpid()

    class Group:
        def __init__(self) -> None:
            self.cycle = self

        def __del__(self) -> None:
            if os.getpid() != rank:
                os._exit(1)

    Group()
    child = os.fork()
    if child == 0:
        gc.collect()
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
