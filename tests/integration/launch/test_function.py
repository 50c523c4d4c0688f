"""``hpc_dl.run`` calls a function on new ranks and returns the results."""

import pytest

import hpc_dl
from hpc_dl.errors import LaunchError, OptionError

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]


def test_the_results_of_all_ranks_are_returned() -> None:
    def work(x: int, add: int = 0) -> tuple[int, int, int]:
        import mpi4py

        import hpc_dl.world as world

        mpi4py.rc.initialize = False  # as many scripts have it: init() starts MPI, and ends it
        world.init_framework()
        return world.rank(), world.size(), x + add

    assert hpc_dl.run(work, (3,), {"add": 1}, np=2) == [(0, 2, 4), (1, 2, 4)]


def test_a_failure_on_a_rank_is_raised(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(LaunchError, match="ZeroDivisionError"):
        hpc_dl.run(lambda: 1 / 0)
    assert "Traceback" in capfd.readouterr().err


def test_more_ranks_than_the_hosts_have_is_an_error() -> None:
    with pytest.raises(OptionError, match=r"3 ranks were requested, but the hosts hold 2"):
        hpc_dl.run(len, ("ab",), num_proc=3, hosts="localhost:2")


def test_the_others_return_their_results_when_a_rank_is_lost() -> None:
    def work() -> tuple[int, list[int]]:
        import os
        import signal

        import hpc_dl.world as world
        from hpc_dl.world.elastic import ObjectState, run

        @run
        def count(state: ObjectState) -> None:
            while state.step < 30:
                state.step += 1
                state.sizes.append(world.size())
                state.commit()
                if state.step == 10 and world.rank() == 0 and world.size() == 3:
                    os.kill(os.getpid(), signal.SIGKILL)

        world.init_framework()
        state = ObjectState(step=0, sizes=[])
        count(state)
        return world.rank(), state.sizes

    results = hpc_dl.run(work, num_proc=3, min_num_proc=2)
    assert results[0] == (0, results[1][1])
    assert results[1][0] == 1
    assert len(results[0][1]) == 30
    assert results[0][1] in [[3] * n + [2] * (30 - n) for n in (10, 11)]
