"""Calls on all ranks, over messages beside the training and over its collectives."""

from collections.abc import Callable

import numpy as np
import pytest

from hpc_dl.checkpoint.ranks.coordination import Ranks, RanksOverCollectives, ranks_of
from hpc_dl.comm import Communicator, SerialCommunicator, run_threads
from hpc_dl.errors import CheckpointError

MAKERS: dict[str, Callable[[Communicator], Ranks]] = {
    "messages": ranks_of,
    "collectives": RanksOverCollectives,
}


@pytest.mark.parametrize("size", [1, 2, 5])
@pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)
class TestRanks:
    """Both implementations behave alike."""

    def test_gather_and_broadcast(self, make: Callable[[Communicator], Ranks], size: int) -> None:
        def main(comm: Communicator) -> None:
            ranks = make(comm)
            for turn in range(3):  # a second message does not overtake the first
                value = {"rank": ranks.rank, "turn": turn, "text": "é" * turn * 100_000}
                gathered = ranks.gather(value)
                assert [entry["rank"] for entry in gathered] == list(range(size))[: len(gathered)]
                assert len(gathered) == (size if ranks.rank == 0 else 0)
                assert ranks.broadcast(value)["rank"] == 0
            ranks.close()

        run_threads(size, main)

    def test_results_are_merged_once_and_returned_on_all_ranks(
        self, make: Callable[[Communicator], Ranks], size: int
    ) -> None:
        def main(comm: Communicator) -> tuple[int, list[int]]:
            ranks = make(comm)
            results = (
                ranks.run_on_all_ranks("adding", lambda: ranks.rank + 1, sum),
                ranks.run_on_all_ranks("listing", lambda: ranks.rank),
            )
            ranks.close()
            return results

        expected = (size * (size + 1) // 2, list(range(size)))
        assert run_threads(size, main) == [expected] * size

    def test_a_failure_on_one_rank_is_an_error_on_all(
        self, make: Callable[[Communicator], Ranks], size: int
    ) -> None:
        bad = size - 1

        def main(comm: Communicator) -> str:
            ranks = make(comm)

            def call() -> None:
                if ranks.rank == bad:
                    raise OSError("no more paper")

            with pytest.raises(CheckpointError) as caught:
                ranks.run_on_all_ranks("printing", call)
            assert ranks.run_on_all_ranks("going on", lambda: 1) == [1] * size
            ranks.close()
            return str(caught.value)

        messages = set(run_threads(size, main))
        assert len(messages) == 1
        message = messages.pop()
        assert "printing failed" in message
        assert "no more paper" in message
        assert size == 1 or f"rank {bad} of {size}" in message

    def test_a_failing_merge_is_an_error_on_all(
        self, make: Callable[[Communicator], Ranks], size: int
    ) -> None:
        def main(comm: Communicator) -> None:
            ranks = make(comm)
            with pytest.raises(CheckpointError, match=r"dividing failed: .* by zero"):
                ranks.run_on_all_ranks("dividing", lambda: 0, lambda results: 1 // results[0])
            ranks.close()

        run_threads(size, main)


def test_messages_do_not_disturb_collectives() -> None:
    """A writer sends messages while the training reduces gradients."""
    turns, size = 20, 3

    def main(comm: Communicator) -> None:
        ranks = ranks_of(comm)
        assert ranks.concurrent
        work = comm.submit(lambda: [comm.allreduce(np.ones(4)) for _ in range(turns)])
        for turn in range(turns):
            assert ranks.run_on_all_ranks("counting", lambda turn=turn: turn) == [turn] * size
        for reduced in work.wait():
            np.testing.assert_array_equal(reduced, np.full(4, float(size)))
        ranks.close()

    run_threads(size, main)


def test_one_rank_alone() -> None:
    assert ranks_of(SerialCommunicator()).run_on_all_ranks("waiting", lambda: "done") == ["done"]
