"""The tree over which rank 0 deals out batches, on ranks that are threads."""

import itertools
from collections import Counter, namedtuple

import numpy as np
import pytest

from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.threads import run_threads
from hpc_dl.keras.fitting import channel, dealing, marks
from hpc_dl.keras.fitting.channel import Channel, Stream
from hpc_dl.keras.fitting.dealing import Batches, Rows

pytestmark = pytest.mark.timeout(120)


@pytest.fixture
def deep_tree(monkeypatch):
    monkeypatch.setattr(channel, "FAN_OUT", 2)


@pytest.mark.parametrize("backend", ["torch", "jax"])
def test_each_rank_gets_its_rows(backend, deep_tree, monkeypatch):
    for module in (dealing, marks):
        monkeypatch.setattr(module, "NAME", backend)
    size = 9
    totals = range(1, 41)  # More steps than a window has, and fewer rows than ranks.

    def parcels():
        for total in totals:
            batch = {"x": np.arange(total), "text": np.arange(total).astype(str).astype(object)}
            yield Rows((batch, None), 0, total, size)

    def receive(comm):
        stream = Stream(Channel(comm), parcels())
        found = [parcel.batch[0] for parcel in stream]
        stream.close()
        return found

    found = run_threads(size, receive)
    for step, total in enumerate(totals):
        rows = []
        for rank in range(size):
            own = found[rank][step]
            assert own["text"].tolist() == list(map(str, own["x"]))
            if len(rows) < total:  # Otherwise it is filler.
                assert (
                    own["x"].tolist()
                    == marks.rows_of_rank(total, rank, size)[: len(own["x"])].tolist()
                )
                rows += own["x"].tolist()
        assert rows == list(range(total))


def test_a_closed_stream_leaves_nothing_for_the_next(deep_tree):
    def receive(comm):
        own = Channel(comm)
        found = []
        for start, count in ((0, 1), (100, 0), (200, 15), (300, 3)):
            numbers = itertools.count(start)
            stream = Stream(own, (Batches([np.array(x)] * 7, 0, 7) for x in numbers))
            found.append([int(x.batches[0]) for x in itertools.islice(stream, count)][:2])
            stream.close()
            if comm.rank == 0 and count == 1:
                assert next(numbers) == 1, "a look at the first batch has read ahead"
        return found

    assert run_threads(7, receive) == [[[0], [], [200, 201], [300, 301]]] * 7


def test_an_error_reaches_all_ranks_after_the_earlier_batches(deep_tree):
    def parcels():
        yield from [Batches([np.zeros(1)], 0, 1)] * 3
        raise OSError("no such file")

    def receive(comm):
        stream = Stream(Channel(comm), parcels())
        assert len(list(itertools.islice(stream, 3))) == 3
        with pytest.raises(PeerFailedError if comm.rank else OSError, match="no such file"):
            next(stream)
        stream.close(has_failed=True)

    run_threads(5, receive)


def test_no_rank_of_8192_sends_more_than_16_messages_per_step(monkeypatch):
    size = 8192
    monkeypatch.setattr(channel, "_private", {})
    monkeypatch.setattr(channel, "_split", lambda comm: None)
    comm = namedtuple("Comm", "rank size")
    places = [Channel(comm(rank, size)) for rank in range(size)]
    assert max(len(place.children) for place in places) == 16
    assert Counter(x.start for place in places for x in place.children) == Counter(range(1, size))
    assert places[0].ahead == 4
    for place in places:
        for child in (places[x.start] for x in place.children):
            assert (child.parent, child.ahead) == (place.rank, place.ahead - 1)
    assert min(place.ahead for place in places) == 0
