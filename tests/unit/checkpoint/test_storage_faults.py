"""Each file operation of a restore, a save and a report fails in turn: briefly, and for good.

Ranks are threads, and waiting takes no time. ``pytest -s`` prints the counts.
"""

import errno
import itertools
import logging
import math
import os
import shutil
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from failing_files import Clock, FailingFiles, Fault

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer, CheckpointError, Store
from hpc_dl.checkpoint.format.files import disk_error
from hpc_dl.comm import Communicator, run_threads
from hpc_dl.core import retries
from hpc_dl.observe import read_metrics
from hpc_dl.observe.reporter import Reporter

pytestmark = pytest.mark.system

ERRORS = (errno.EIO, errno.ESTALE, errno.EDQUOT)
DURATIONS = {"once": 0.0, "a minute": 60.0, "for good": math.inf}
ENDED, LOST, UNEXPLAINED = "ended the job", "lost a checkpoint", "did not name the cause"


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Return the directory of a sweep, whose task 0 this process is."""
    root = tmp_path / "sweep"
    (root / "0").mkdir(parents=True)
    for name in ("HPC_DL_RUN_DIR", "HPC_DL_TASK"):
        monkeypatch.setenv(name, str(root / "0"))
    for module in ("checkpoint.format.manifest", "runs.provenance"):
        monkeypatch.setattr(f"hpc_dl.{module}.git_commit", lambda _: None)
    monkeypatch.setattr("hpc_dl.checkpoint.format.files.PIECE", 1 << 17)  # Cheaper to allocate.
    monkeypatch.setattr(retries, "RETRY_SECONDS", 120.0)
    monkeypatch.setattr(retries, "time_left", None)
    logging.disable(logging.WARNING)
    yield root
    logging.disable(logging.NOTSET)


class Trials:
    """Runs a job on ``root`` as it is now, once for each fault."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch):
        self._root, self._monkeypatch = root, monkeypatch
        self._original = shutil.copytree(root, root.with_name("original"), symlinks=True)

    def run(self, job: Callable[[FailingFiles], None], fault: Fault | None) -> tuple[Any, ...]:
        """Return the file system after the job, the job's error, and the seconds that it waited."""
        shutil.rmtree(self._root)
        shutil.copytree(self._original, self._root, symlinks=True)
        clock, error = Clock(), None
        self._monkeypatch.setattr(retries, "time", clock)
        self._monkeypatch.setattr(retries, "_gave_up_at", -math.inf)
        files = FailingFiles(self._root, clock, fault)
        with files.mounted():
            try:
                job(files)
            except Exception as caught:
                error = caught
        return files, error, clock.now

    def count(
        self, job: Callable[[FailingFiles], None], judge: Callable[..., list[str]], share: int
    ) -> list[Any]:
        """Try one in ``share`` of the faults of each operation; print and return the findings."""
        files, error, waited = self.run(job, None)
        assert error is None, error
        assert not waited
        kinds = list(itertools.product(DURATIONS, ERRORS))
        table, findings = Counter[tuple[str, str, str]](), []
        for number, (operation, phase) in enumerate(sorted(files.operations.items())):
            for duration, code in kinds[number % share :: share]:
                fault = Fault(operation, code, DURATIONS[duration])
                found, error, waited = self.run(job, fault)
                results = judge(fault, error, waited)
                table[phase, duration, "faults"] += found.has_failed
                table.update((phase, duration, result) for result in results)
                findings += [(result, fault, error) for result in results]
        print("\noperations:", dict(Counter(files.operations.values())))
        for row, count in sorted(table.items()):
            print(*row, count, sep="\t")
        assert len(files.operations) > 20
        return findings


class Job:
    """Restores the newest checkpoint, and saves the next step."""

    def __init__(self, root: Path, size: int, **options: Any):
        self.folder, self._size, self._options = root / "checkpoints", size, options
        self.restored: set[tuple[int, float]] = set()

    def __call__(self, files: FailingFiles) -> None:
        def main(comm: Communicator) -> None:
            def begin(phase: str) -> None:
                if comm.rank == 0:
                    files.phase = phase

            world.init_framework(comm)
            try:
                state = {"shared": np.zeros(20_000, np.float32), "own": np.full(2, comm.rank)}
                begin("lock and owner")
                with Checkpointer(self.folder, keep=2, **self._options) as checkpoint:
                    begin("restore")
                    step = checkpoint.track(state=state).restore() or 0
                    self.restored.add((step, float(state["shared"].mean())))
                    begin("save")
                    state["shared"] += 1
                    checkpoint.save(step + 1)
                    checkpoint.wait()
                    begin("lock and owner")
            finally:
                world.shutdown()

        self.restored.clear()
        run_threads(self._size, main)

    def intact_steps(self) -> list[int]:
        store, steps = Store(self.folder), []
        for entry in store.entries():
            try:
                store.verify(entry)
                steps.append(entry.step)
            except CheckpointError:
                pass
        return steps

    def judge(self, fault: Fault, error: Exception | None, waited: float) -> list[str]:
        steps, results = self.intact_steps(), []
        expected = ([3, 2], [3, 2, 1], *([] if error is None else [[2, 1]]))
        if self.restored - {(2, 2.0)} or steps not in expected:
            results.append(LOST)
        if error is not None and fault.seconds < math.inf:
            results.append(ENDED)
        elif error is not None and not (
            isinstance(error, CheckpointError) and os.strerror(fault.error) in str(error)
        ):
            results.append(UNEXPLAINED)
        # Each thread's pauses advance the same clock.
        assert waited <= 3 * retries.RETRY_SECONDS
        return results


@pytest.mark.parametrize(
    ("size", "is_local", "share"),
    [
        (2, False, 9),
        *(pytest.param(size, False, 1, marks=pytest.mark.slow) for size in (1, 2)),
        pytest.param(2, True, 9, marks=pytest.mark.slow),
    ],
)
@pytest.mark.timeout(1800)
def test_no_fault_loses_a_checkpoint_and_no_brief_one_ends_the_job(
    root: Path, monkeypatch: pytest.MonkeyPatch, size: int, is_local: bool, share: int
) -> None:
    job = Job(root, size, **({"node_local": root / "node"} if is_local else {}))
    for _ in range(2):
        job(FailingFiles(root, Clock()))
    findings = Trials(root, monkeypatch).count(job, job.judge, share)
    assert not findings, "\n".join(map(str, findings[:30]))


@pytest.mark.slow
@pytest.mark.parametrize("share", [3, pytest.param(1, marks=pytest.mark.slow)])
def test_no_fault_stops_a_report(root: Path, monkeypatch: pytest.MonkeyPatch, share: int) -> None:
    def report(steps: range, complete: bool) -> None:
        reporters = [Reporter(root / "0", rank, 2) for rank in range(2)]
        try:
            for step, reporter in itertools.product(steps, reporters):
                reporter.report({"loss": 1 / step}, step, 6, show=False)
        finally:
            for reporter in reporters:
                reporter.close(complete)

    def job(files: FailingFiles) -> None:
        files.phase = "report"
        report(range(3, 7), complete=True)

    def judge(fault: Fault, error: Exception | None, waited: float) -> list[str]:
        steps = [record["step"] for record in read_metrics(root / "0" / "metrics.jsonl")]
        is_whole = steps == [1, 2, 3, 4, 5, 6] and (root / "0" / "summary.json").exists()
        if error is not None:
            return [ENDED]
        return [] if is_whole or (fault.seconds and steps[:2] == [1, 2]) else ["lost a record"]

    # Further heartbeats would make the list of operations depend on the machine's speed.
    monkeypatch.setattr("hpc_dl.observe.heartbeat.INTERVAL", 1e6)
    monkeypatch.setattr("hpc_dl.observe.heartbeat.POSITION_INTERVAL", 1e6)
    report(range(1, 5), complete=False)
    findings = Trials(root, monkeypatch).count(job, judge, share)
    assert not findings, "\n".join(map(str, findings[:30]))


def saved(folder: Path, *steps: int) -> list[Path]:
    """Save some steps, and return the directories of all checkpoints, newest first."""
    with Checkpointer(folder, keep=None).track(x=np.zeros(3)) as checkpoint:
        for step in steps:
            checkpoint.save(step)
    return sorted(folder.glob("step-*"), reverse=True)


def restore(folder: Path) -> int | None:
    with Checkpointer(folder) as checkpoint:
        return checkpoint.track(x=np.zeros(3)).restore()


class Unreadable(FailingFiles):
    """Fails every operation on the files whose paths start with ``root``."""

    def __init__(self, root: Path):
        super().__init__(root, Clock())

    def _check(self, call: str, file: Any) -> None:
        if str(file).startswith(self._root):
            raise OSError(errno.EIO, os.strerror(errno.EIO))


@pytest.mark.parametrize("name", ["manifest", "shard"])
def test_only_a_corrupt_checkpoint_is_skipped(tmp_path: Path, name: str) -> None:
    third, second, first = saved(tmp_path, 1, 2, 3)
    with Unreadable(first / name).mounted():
        assert restore(tmp_path) == 3
    for unreadable in (third, second):
        error = rf"Input/output error.*{unreadable.name} may be intact"
        with Unreadable(unreadable / name).mounted(), pytest.raises(CheckpointError, match=error):
            restore(tmp_path)
        next(unreadable.glob("shard*")).write_bytes(b"corrupt")
    assert restore(tmp_path) == 1


@pytest.mark.parametrize("has_grown", [False, True])
def test_a_checkpoint_that_one_node_does_not_see_is_not_skipped(
    tmp_path: Path, has_grown: bool
) -> None:
    blind = threading.local()

    class Unmounted(Unreadable):
        def _check(self, call: str, file: Any) -> None:
            if getattr(blind, "is_set", False) and str(file).startswith(self._root):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))

    def main(comm: Communicator) -> None:
        world.init_framework(comm)
        try:
            with Checkpointer(tmp_path, async_save=False) as checkpoint:
                checkpoint.track(x=np.zeros(3))
                for step in () if has_grown else (1, 2):
                    checkpoint.save(step)
                blind.is_set = comm.rank == 1
                with pytest.raises(CheckpointError, match=f"{newest.name} may be intact"):
                    checkpoint.restore()
        finally:
            world.shutdown()

    if has_grown:  # Rank 1 then has no shard to verify.
        with Checkpointer(tmp_path, async_save=False) as checkpoint:
            checkpoint.track(x=np.zeros(3)).save(1)
            checkpoint.save(2)
    newest = Store(tmp_path).folder(2, 2)
    with Unmounted(newest).mounted():
        run_threads(2, main)


def test_an_unreadable_checkpoint_is_not_pruned(tmp_path: Path) -> None:
    _, second, first = saved(tmp_path, 1, 2, 3)
    with Unreadable(first / "manifest").mounted():
        (second / "manifest.json").write_text("corrupt")
        assert Store(tmp_path).prune(1) == [second]


def test_a_purge_is_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for folder in saved(tmp_path, 1, 2):
        for file in folder.iterdir():
            file.unlink()
    assert restore(tmp_path) is None
    assert "starts from step 0. There is no manifest in step-000000002.2, step-" in caplog.text


def test_a_lock_that_could_not_be_released_does_not_block_its_process(tmp_path: Path) -> None:
    checkpoint = Checkpointer(tmp_path)
    with Unreadable(tmp_path / "lock.").mounted():
        checkpoint.close()
    assert restore(tmp_path) is None


def test_a_hole_in_the_metrics_costs_only_its_own_records(tmp_path: Path) -> None:
    def report(steps: range) -> None:
        reporter = Reporter(tmp_path, 0, 1)
        for step in steps:
            reporter.report({"loss": 1 / step}, step, show=False)
        reporter.close(complete=False)

    report(range(1, 8))
    path = tmp_path / "metrics.jsonl"
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join([lines[0], bytes(4096), *lines[2:]]))
    report(range(6, 9))
    assert [record["step"] for record in read_metrics(path)] == [1, 4, 5, 6, 7, 8]


@pytest.mark.parametrize(("doing", "remedy"), [("read", "read access"), ("write", "may write to")])
def test_the_remedy_for_a_refusal_fits_the_operation(doing: str, remedy: str) -> None:
    error = PermissionError(errno.EACCES, "Permission denied")
    assert remedy in str(disk_error(doing, Path("theirs"), error))
