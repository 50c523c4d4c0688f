"""Jobs with parameter servers: which exits of members fail the job."""

import re

import pytest
from launches import TIMEOUT, Launch

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

#: Joins the job and takes a few steps; each test adds what follows.
TRAIN = """
import signal
from hpc_dl import world
from hpc_dl.testing.strategies import LeastSquares, begin
world.init_framework()
model = LeastSquares()
runner = begin("parameter_server", world.current().comm, model, "none", "served")
def steps(count):
    for step in range(count):
        model.compute_gradient(step, RANK)
        runner.step(1.0)
steps(3)
"""


@pytest.fixture
def launch_with_server(launch: Launch) -> Launch:
    def launch_with_server(text: str, **options: object):
        given = ("--servers", 1, "--timeout", TIMEOUT)
        return launch(text, options=given, **options)

    return launch_with_server


def test_an_error_on_one_rank_ends_the_job_with_its_traceback(launch_with_server: Launch) -> None:
    done = launch_with_server(
        TRAIN + "if world.rank() == 1: raise ValueError('no such layer')\nsteps(1000000)"
    )
    assert done.code == 1
    assert "rank 1 failed with exit code 1: ValueError: no such layer" in done.err


@pytest.mark.slow
def test_a_job_that_has_lost_all_ranks_has_failed(launch_with_server: Launch) -> None:
    done = launch_with_server(TRAIN + "os.kill(os.getpid(), signal.SIGKILL)")
    assert done.code == 1
    assert "all workers were lost" in done.err


@pytest.mark.slow
def test_a_rank_that_exits_without_leaving_is_lost(launch_with_server: Launch) -> None:
    end = "if world.rank() == 0: os._exit(0)\nrunner.finish()\nprint('left', world.size())"
    done = launch_with_server(TRAIN + end)
    assert done.code == 0, done.err
    assert "[1] left 1" in done.out
    # Two threads of the launcher learn of it at the same moment.
    assert re.search(r"rank 0 is lost \((its connection broke|it ended with exit code 0)", done.err)


@pytest.mark.slow
def test_a_rank_that_never_joins_has_failed(launch_with_server: Launch) -> None:
    done = launch_with_server("if RANK == 1: sys.exit(3)\n" + TRAIN)
    assert done.code == 3
    assert "rank 1 failed with exit code 3" in done.err
