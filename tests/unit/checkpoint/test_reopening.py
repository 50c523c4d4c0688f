"""A script that catches an exception during a background save can open its directory again."""

import threading
from contextlib import suppress

import pytest

from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.saving.save import Destination
from hpc_dl.checkpoint.storage.lock import Lock
from hpc_dl.errors import CheckpointError

pytestmark = pytest.mark.core


@pytest.fixture
def may_write(tmp_path, monkeypatch):
    """Leave a checkpointer by an exception, while its save waits for the returned event."""
    event, save = threading.Event(), Destination.save
    monkeypatch.setattr(Destination, "save", lambda *given: event.wait(60) and save(*given))
    with suppress(MemoryError), Checkpointer(tmp_path, every_steps=1) as first:
        first.track(values={"best": 7}).restore()
        first.step(1)
        raise MemoryError
    yield event
    event.set()
    first.close()


@pytest.mark.parametrize("seconds", [0, 0.3])
def test_the_next_checkpointer_resumes_from_that_save(tmp_path, may_write, seconds):
    threading.Timer(seconds, may_write.set).start()
    values = {"best": 0}
    with Checkpointer(tmp_path).track(values=values) as second:
        assert second.restore() == 1
        second.save(2)
    assert values == {"best": 7}


def test_a_save_that_does_not_end_keeps_the_directory(tmp_path, may_write):
    with pytest.raises(CheckpointError, match="this process is still saving"):
        Lock(tmp_path, lease=0.1)
    may_write.set()
    Lock(tmp_path).release()
