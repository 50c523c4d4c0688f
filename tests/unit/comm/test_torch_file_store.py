"""Ranks that have met in a file hear of a failure, and end also if the script has removed it."""

import shutil
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import torch.distributed as dist

from hpc_dl.comm import abort
from hpc_dl.comm.torch import store as torch_store
from hpc_dl.comm.torch.store import FailureListener, Job


def listener(path: Path, rank: int) -> FailureListener:
    """Make that of one of two ranks, with prefixes as torch and this package add them."""
    store = dist.PrefixStore("hpc_dl", dist.PrefixStore("default", dist.FileStore(str(path), 2)))
    return FailureListener(Job(store, rank, 2))


@pytest.mark.parametrize(
    "remove", [Path.unlink, lambda path: shutil.rmtree(path.parent)], ids=["file", "folder"]
)
def test_a_rank_ends_after_the_store_was_removed(
    tmp_path: Path, remove: Callable[[Path], None]
) -> None:
    path = tmp_path / "job" / "store"
    path.parent.mkdir()
    closing = threading.Thread(target=listener(path, 0).close, daemon=True)
    remove(path)
    closing.start()
    closing.join(30)
    assert not closing.is_alive()
    assert not path.exists(), "the next job would find old keys"


def test_a_rank_ends_when_another_has_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    ended = threading.Event()
    monkeypatch.setattr(abort, "before_end", [])
    monkeypatch.setattr(abort, "end_job", lambda code: ended.set())
    monkeypatch.setattr(torch_store, "LAUNCHER_GRACE", 0)
    failing = listener(tmp_path / "store", 0)
    (tell_others,) = abort.before_end
    listener(tmp_path / "store", 1)
    tell_others()
    assert ended.wait(30)
    assert "has failed" in capsys.readouterr().err
    failing._closing.set()  # Its process would have ended.
    failing._thread.join()
