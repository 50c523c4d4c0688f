"""Messages between ranks."""

import logging
import time
from types import SimpleNamespace

import numpy as np
import pytest

from hpc_dl.comm import run_threads
from hpc_dl.strategies.messages import MessageChannel

pytestmark = pytest.mark.system


@pytest.mark.parametrize("piece_bytes", [0, 1, 8, 25, 1000])
def test_messages_of_a_rank_arrive_whole_and_in_order(piece_bytes: int) -> None:
    def on_rank(comm) -> list[tuple[int, float, bytes]]:
        channel = MessageChannel(comm, tag=3, piece_bytes=piece_bytes)
        if comm.rank == 0:
            for number in range(5):
                body = np.full(number, number, np.uint8)
                channel.send(1, kind=7, number=number, value=number / 2, body=body)
                body[:] = 99  # The message has its own copy.
            channel.flush()
            return []
        messages = [channel.receive(0) for _ in range(5)]
        assert {message.kind for message in messages} == {7}
        return [(message.number, message.value, message.body.tobytes()) for message in messages]

    assert run_threads(2, on_rank)[1] == [(n, n / 2, bytes([n]) * n) for n in range(5)]


def test_a_message_that_is_put_back_is_the_next_of_its_source() -> None:
    def on_rank(comm) -> None:
        channel = MessageChannel(comm)
        channel.send(1 - comm.rank, kind=1)
        channel.send(1 - comm.rank, kind=2)
        first = channel.receive()
        channel.put_back(first)
        assert [channel.receive().kind, channel.receive().kind] == [1, 2]

    run_threads(2, on_rank)


def test_messages_that_are_skipped_leave_the_memory() -> None:
    def on_rank(comm) -> None:
        channel = MessageChannel(comm)
        channel.send(1 - comm.rank, kind=1)
        channel.send(1 - comm.rank, kind=2)
        channel.put_back(channel.receive())
        comm.barrier()
        channel.skip_messages()
        assert comm.iprobe() is None
        comm.barrier()
        channel.send(1 - comm.rank, kind=3)
        assert channel.receive().kind == 3

    run_threads(2, on_rank)


def test_a_long_wait_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    def on_rank(comm) -> None:
        comm.watchdog.warn_seconds = 0.05
        channel = MessageChannel(comm)
        if comm.rank == 0:
            while "rank 1 of 2 has waited for a message from rank 0" not in caplog.text:
                time.sleep(0.01)
            channel.send(1, kind=1)
        else:
            channel.receive(0)

    with caplog.at_level(logging.WARNING, "hpc_dl.strategies"):
        run_threads(2, on_rank)


def test_other_messages_may_come_between_the_parts_of_an_uncopied_one() -> None:
    """A rank's worker and its server thread send with the same tag."""
    large = np.random.default_rng(0).integers(0, 256, 1 << 20, np.uint8)

    def on_rank(comm) -> None:
        other = MessageChannel(comm)

        def isend(*arguments):
            other.send(0, kind=1)
            return comm.isend(*arguments)

        channel = MessageChannel(SimpleNamespace(isend=isend))
        channel.send(0, kind=2, body=large, prefix=large[:8], copy=False)
        received = list(iter(other.poll, None))
        assert [message.kind for message in received] == [1, 1, 1, 2]
        np.testing.assert_array_equal(received[-1].body, np.r_[large[:8], large])

    run_threads(1, on_rank)
