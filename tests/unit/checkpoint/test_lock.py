"""Only one job uses a folder of checkpoints, and one that is dead does not block it."""

import errno
import json
import os
import shutil
import threading
import time
from pathlib import Path

import pytest
from checkpoints import fork
from waiting import wait_until

from hpc_dl.checkpoint.storage.lock import RESERVE, Lock, Owner
from hpc_dl.checkpoint.store import Store
from hpc_dl.errors import CheckpointError
from hpc_dl.health import probe

#: An owner that no process here can look up.
ELSEWHERE = Owner.this("77")._replace(host="node9", machine="another", token="theirs")


def leave(root: Path, owner: Owner, number: int = 1, age: float = 0.0) -> Path:
    """Write a lock as a job on another host has left it."""
    path = root / f"lock.{number}" / "owner.json"
    path.parent.mkdir()
    path.write_bytes(owner.encode())
    os.utime(path, (time.time() - age,) * 2)
    return path


def test_the_second_job_gets_an_error_that_names_the_first(tmp_path: Path) -> None:
    with Lock(tmp_path, job="4711") as lock:
        with pytest.raises(CheckpointError, match=rf"process {os.getpid()} on .*, job 4711, since"):
            Lock(tmp_path)
        lock.check()
    Lock(tmp_path).release()


@pytest.mark.parametrize("change", [{"pid": 2**22 + 1}, {"started": "1"}], ids=str)
def test_the_lock_of_a_dead_process_is_taken(tmp_path: Path, change: dict[str, object]) -> None:
    leave(tmp_path, Owner.this()._replace(**change))
    Lock(tmp_path, lease=1e6).release()


@pytest.mark.parametrize("text", [b"", b"{", bytes(100), b"[1]", b'{"host": 3}'], ids=repr)
def test_an_incomplete_lock_does_not_block(tmp_path: Path, text: bytes) -> None:
    leave(tmp_path, ELSEWHERE).write_bytes(text)
    Lock(tmp_path, lease=1e6).release()


def test_a_job_that_the_scheduler_starts_again_does_not_wait(tmp_path: Path) -> None:
    leave(tmp_path, ELSEWHERE)
    Lock(tmp_path, job="77", restart=1, lease=1e6).release()


def test_an_old_heartbeat_of_another_host_is_not_waited_for(tmp_path: Path) -> None:
    leave(tmp_path, ELSEWHERE, age=3600)
    Lock(tmp_path, lease=600).release()


def test_a_recent_heartbeat_of_another_host_is_waited_for(tmp_path: Path) -> None:
    leave(tmp_path, ELSEWHERE)
    start = time.monotonic()
    events = probe._events
    with Lock(tmp_path, lease=0.5):
        assert time.monotonic() - start >= 0.5
    assert probe._events > events  # The wait is no hang.


def test_a_heartbeat_of_another_host_keeps_the_lock(tmp_path: Path) -> None:
    path, ended = leave(tmp_path, ELSEWHERE, age=1), threading.Event()

    def live() -> None:
        while not ended.wait(0.05):
            os.utime(path)

    heartbeats = threading.Thread(target=live)
    heartbeats.start()
    try:
        with pytest.raises(CheckpointError, match=r"process \d+ on node9"):
            Lock(tmp_path, lease=60)
    finally:
        ended.set()
        heartbeats.join()


def test_a_disk_that_a_killed_job_has_filled_has_room_for_the_next_lock(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    Store(tmp_path).begin(1)
    leave(tmp_path, Owner.this()._replace(started="1"))
    room, write = tmp_path / RESERVE, os.write
    assert room.exists()

    def full(descriptor: int, data: bytes) -> int:
        if room.exists():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(descriptor, data)

    monkeypatch.setattr("hpc_dl.checkpoint.format.files.os.write", full)
    Lock(tmp_path).release()


def test_a_folder_that_is_gone_can_be_released(tmp_path: Path) -> None:
    with Lock(tmp_path / "gone"):
        shutil.rmtree(tmp_path / "gone")


def test_only_one_of_many_jobs_takes_an_abandoned_lock(tmp_path: Path) -> None:
    for attempt in range(10):
        root = tmp_path / str(attempt)
        root.mkdir()
        leave(root, Owner.this()._replace(started="1"))
        together, taken, refused = threading.Barrier(8), [], []

        def take(root=root, together=together, taken=taken, refused=refused) -> None:
            together.wait(60)
            try:
                taken.append(Lock(root))
            except CheckpointError as error:
                refused.append(error)

        threads = [threading.Thread(target=take) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert (len(taken), len(refused)) == (1, 7)
        taken[0].check()
        taken[0].release()


def test_the_owner_sends_heartbeats_and_notices_that_it_has_lost_the_lock(tmp_path: Path) -> None:
    with Lock(tmp_path, heartbeat=0.01) as lock:
        path = tmp_path / "lock.1" / "owner.json"
        os.utime(path, (0, 0))
        assert wait_until(lambda: path.stat().st_mtime > 0, 60)
        store = Store(tmp_path, lock)
        folder = store.begin(1)
        leave(tmp_path, ELSEWHERE, number=2)
        for change in (lambda: store.begin(2), lambda: store.prune(1)):
            with pytest.raises(CheckpointError, match=r"process .* on node9 .* took it over"):
                change()
        store.discard(folder)
        assert folder.exists()
    theirs = tmp_path / "lock.2" / "owner.json"
    assert Owner.decode(theirs.read_bytes()) == ELSEWHERE, "what is another's is not released"


def test_a_forked_process_does_not_release(tmp_path: Path) -> None:
    with Lock(tmp_path) as lock:
        child = fork()
        if child == 0:
            lock.release()
            os._exit(0)
        os.waitpid(child, 0)
        lock.check()


def test_a_copy_of_a_directory_in_use_is_free(tmp_path: Path) -> None:
    original, copy, link = tmp_path / "original", tmp_path / "copy", tmp_path / "link"
    with Lock(original) as held:
        shutil.copytree(original, copy)
        with Lock(copy):
            held.check()
        # Under other names, it is still the same directory.
        link.symlink_to(original)
        with pytest.raises(CheckpointError, match=str(os.getpid())):
            Lock(link)
        original.rename(tmp_path / "moved")
        original.mkdir()
        with pytest.raises(CheckpointError, match=str(os.getpid())):
            Lock(tmp_path / "moved")


def test_earlier_releases_can_read_the_owner(tmp_path: Path) -> None:
    """They take an owner with any other field for a released lock."""
    with Lock(tmp_path):
        fields = json.loads((tmp_path / "lock.1" / "owner.json").read_text())
    assert " ".join(fields) == "host machine pid started user job restart since token"


def test_another_mount_with_other_inode_numbers_is_no_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second, stat = tmp_path / "first", tmp_path / "second", Path.stat

    def renumbered(path: Path, **options: bool) -> os.stat_result:
        mode, inode, *rest = stat(path, **options)
        return os.stat_result((mode, inode + (path == second), *rest))

    with Lock(first) as held:
        second.symlink_to(first)
        monkeypatch.setattr(Path, "stat", renumbered)
        with pytest.raises(CheckpointError, match=str(os.getpid())):
            Lock(second)
        held.check()
        assert os.listdir(first) == ["lock.1"]


def test_only_heartbeats_tell_whether_another_user_is_alive() -> None:
    """With ``hidepid``, the processes of other users are missing from /proc."""
    hidden = Owner.this()._replace(pid=2**22 + 1)
    assert hidden.is_alive(Owner.this()) is False
    assert hidden._replace(user="a colleague").is_alive(Owner.this()) is None
