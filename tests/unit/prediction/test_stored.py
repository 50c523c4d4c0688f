"""``predict(to=...)``: the Parquet files, and their continuation after stops and kills."""

import errno
import itertools
import json
import os
import random
import sys
import threading

import ml_dtypes
import numpy as np
import pyarrow.parquet as pq
import pytest
from elastic_ranks import Job, kill
from predicting import error_of, indices, on_threads, predict

from hpc_dl import prediction, world
from hpc_dl.checkpoint import Checkpointer, Store, load
from hpc_dl.checkpoint.scheduling.stop import Reason, StopWatcher
from hpc_dl.checkpoint.state import origin
from hpc_dl.checkpoint.storage.lock import Lock
from hpc_dl.cli.run_status import progress
from hpc_dl.cluster.launcher_env import LAUNCHED
from hpc_dl.core import retries
from hpc_dl.errors import CheckpointError, DataError, Interrupted, MissingComponentError
from hpc_dl.launch.restarts.evidence import Evidence
from hpc_dl.prediction import directory, journal, loop

pytestmark = pytest.mark.system

SAMPLES = 203
SOURCE = indices(SAMPLES, 4)


def embed(x):
    return np.sin(np.outer(x, [1.0, 2.0, 3.0]) + 1).astype(np.float32)


@pytest.fixture
def out(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["embed.py", "--layer=3"])
    monkeypatch.setattr(retries, "time_left", None)
    monkeypatch.setattr(origin, "_last", None)
    return tmp_path / "out"


def work_of(out):
    return out.with_name("out.partial")


def stopped(size, steps, out, function=embed, **options):
    """Predict until the last rank gets a signal, at its exchange after a number of steps."""
    seen = threading.local()

    def reason_to_stop(*_):
        seen.steps = getattr(seen, "steps", 0) + 1
        return Reason.SIGUSR1 if world.rank() == size - 1 and seen.steps >= steps else None

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "steps_to_next_exchange", lambda *_: 1)
        patch.setattr(StopWatcher, "reason_to_stop", reason_to_stop)
        return predict(size, function, SOURCE, to=out, **options)


def check(out):
    table = pq.read_table(out)
    assert table["index"].to_pylist() == list(range(SAMPLES))
    found = np.stack(table["output"].to_numpy())
    np.testing.assert_array_equal(found, embed(np.arange(SAMPLES)), strict=True)
    files = [pq.read_table(x)["index"].to_pylist() for x in sorted(out.glob("*.parquet"))]
    assert [i for rows in files for i in rows] == list(range(SAMPLES))
    assert not work_of(out).exists()


def test_stopped_starts_on_other_world_sizes_compute_each_batch_once(out):
    computed = []

    def noted(x):
        computed.append(x[0] // 4)
        return embed(x)

    assert "stored 15 of the 51 batches" in error_of(stopped(3, 5, out, noted), Interrupted)
    assert "stored 23 of the 51 batches" in error_of(stopped(2, 5, out, noted), Interrupted)
    assert not out.exists()
    assert predict(4, noted, SOURCE, to=out) == [None] * 4
    check(out)
    assert sorted(x for x in computed if x) == list(range(1, 51))  # Batch 0 is the check.
    assert len(list(out.glob("*.parquet"))) <= 3 + 2 + 4 + 2

    computed.clear()
    before = {x: x.stat().st_mtime_ns for x in out.iterdir()}
    assert predict(2, noted, SOURCE, to=out) == [None] * 2
    assert computed == [0, 0]
    assert {x: x.stat().st_mtime_ns for x in out.iterdir()} == before
    check(out)


@pytest.mark.parametrize("seed", range(4))
def test_journals_that_kills_have_cut_anywhere_are_continued(out, seed, monkeypatch):
    monkeypatch.setattr(journal, "RECORD_BYTES", 2000)
    monkeypatch.setattr(journal, "FILE_BYTES", 2000)
    rng = random.Random(seed)
    for _ in range(3):
        error_of(stopped(rng.randint(1, 3), rng.randint(2, 6), out), Interrupted)
        for path in work_of(out).glob("*.journal"):
            size = path.stat().st_size
            os.truncate(path, rng.choice([size, size - 40, rng.randrange(size)]))
            if size - path.stat().st_size == 40:  # A node may lose data, and keep the length.
                os.truncate(path, size)
    assert predict(rng.randint(1, 5), embed, SOURCE, to=out)[0] is None
    check(out)


def test_a_rank_of_an_earlier_start_may_have_gone_on_writing(out):
    error_of(stopped(1, 30, out), Interrupted)
    (path,) = work_of(out).glob("*.journal")
    whole = path.read_bytes()
    os.truncate(path, len(whole) - 1)
    error_of(stopped(2, 4, out), Interrupted)
    path.write_bytes(whole)
    predict(3, embed, SOURCE, to=out)
    check(out)


def test_the_completion_can_be_interrupted(out, monkeypatch):
    def fail(*_):
        raise CheckpointError("killed")

    with monkeypatch.context() as patch:
        patch.setattr(journal, "FILE_BYTES", 1)
        patch.setattr(journal, "RECORD_BYTES", 5000)
        # The 26 steps end with one more exchange, and the next lies between two conversions.
        error_of(stopped(2, 28, out), Interrupted)
    assert len(list((work_of(out) / "result").glob("*.parquet"))) == 2
    for name in ("rename_folder", "remove_folder"):
        with monkeypatch.context() as patch:
            patch.setattr(directory, name, fail)
            assert error_of(predict(3, embed, SOURCE, to=out), CheckpointError) == "killed"
        assert out.exists() == (name == "remove_folder")
    predict(1, embed, SOURCE, to=out)
    check(out)


def test_all_kinds_of_outputs_are_stored_and_verified(out):
    def rich(x):
        return {
            "half": x.astype(np.float16),
            "brain": np.outer(x, [1, np.nan]).astype(ml_dtypes.bfloat16),
            "grid": np.ones((len(x), 1 + x[0] % 3, 2), np.int32),
            "text": [None if i < 100 else f"t{i}" for i in x],
            "number": [int(i) if i < 50 else i / 2 for i in x],
            "found": ([{"boxes": np.ones((i // 10, 4), np.float32)} for i in x], x > 5, None),
            "wide": np.array([str(i) for i in x]),
        }

    error_of(stopped(2, 3, out, rich), Interrupted)
    for _ in range(2):
        assert predict(3, rich, SOURCE, to=out) == [None] * 3
    rows = pq.read_table(out).to_pylist()
    assert rows[0]["text"] is None
    assert rows[0]["found_0"] == {"boxes": []}
    assert rows[104]["brain"][0] == 104
    del rows[104]["brain"]
    assert rows[104] == {
        "index": 104,
        "half": 104,
        "grid": [[1, 1]] * 3,
        "text": "t104",
        "number": 52.0,
        "found_0": {"boxes": [[1.0] * 4] * 10},
        "found_1": True,
        "wide": "104",
    }


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda x: {"index": x}, "give that output another key"),
        (lambda x: x * 1j, "output of batch 0 cannot be written to Parquet"),
        (lambda x: [object()] * len(x), "output of batch 0 cannot be written"),
        (lambda x: ["a" if x[0] == 12 else 1] * len(x), "output of batch 3 cannot be written"),
    ],
)
def test_outputs_that_parquet_cannot_hold_are_named(out, function, message):
    assert message in error_of(predict(2, function, SOURCE, to=out), DataError)


@pytest.mark.parametrize("is_complete", [False, True])
def test_only_the_same_prediction_is_continued(out, is_complete, monkeypatch):
    stopped(2, 99 if is_complete else 3, out)

    def refusal(function=embed, source=SOURCE, **options):
        return error_of(predict(2, function, source, to=out, **options), CheckpointError)

    assert "verify=False" in refusal(lambda x: embed(x) * 1.01)
    assert "output has another shape" in refusal(lambda x: embed(x)[:, :2])
    assert "has other outputs" in refusal(lambda x: (embed(x), x), verify=False)
    assert "batch_size=5" in refusal(source=indices(SAMPLES, 5))
    monkeypatch.setattr(sys, "argv", ["embed.py", "--layer=4"])
    assert 'pass may_change=["--layer"' in refusal()

    def other_first_batch(factor):
        return lambda x: embed(x) * np.float32(1 if x[0] else factor)

    options = {"may_change": ["--layer"]}
    assert not isinstance(stopped(1, 2, out, other_first_batch(1.0001), **options)[0], Exception)
    assert predict(1, other_first_batch(2), SOURCE, to=out, verify=False, **options) == [None]
    check(out)


def classes(weight, computed):
    """Return a function whose first batch is the same for all weights."""

    def compute(x, _):
        computed.append(x[0])
        return (x > 3) * int(weight[0])

    return compute


def stored_class(out):
    (found,) = set(pq.read_table(out)["output"].to_pylist()[4:])
    return found


def test_predictions_belong_to_their_checkpoint(out, monkeypatch):
    root = out.with_name("checkpoints")

    def start(steps, name=None, root=root, rate=1):
        """Return the stored class, and whether more than the first batch was computed."""
        computed = []

        def main():
            weight = np.zeros(1)
            with Checkpointer(root, may_change=["--layer"]) as checkpoint:
                for _ in range(checkpoint.track(weight=weight).restore() or 0, steps):
                    weight += rate
                    checkpoint.step()
                    if weight == 2:
                        checkpoint.save(name="best")
                if name:
                    load(root, name=name, weight=weight)
                prediction.predict(classes(weight, computed), SOURCE, to=out, show=False)

        origin._last = None
        assert on_threads(1, main) == [None]
        return stored_class(out), any(computed)

    assert start(2) == (2, True)
    assert start(2) == (2, False)
    assert start(3) == (3, True)
    assert start(3, "best") == (2, True)
    assert start(4, "best") == (2, False)
    assert start(1, "best", out.with_name("other"), rate=2) == (2, True)
    assert start(2, None, out.with_name("other"), rate=2) == (4, True)
    assert start(2, None, out.with_name("third"), rate=3) == (6, True)
    monkeypatch.setattr(sys, "argv", ["embed.py", "--layer=4"])  # The training accepts that.
    assert start(2, None, out.with_name("third")) == (6, True)


@pytest.mark.parametrize("is_complete", [False, True])
def test_changes_that_were_accepted_for_training_compute_again(out, is_complete, monkeypatch):
    stopped(3, 99 if is_complete else 3, out, lambda x: embed(x) * np.float32(1 + (x[0] > 0)))
    monkeypatch.setattr(sys, "argv", ["embed.py", "--layer=4"])
    monkeypatch.setenv("HPC_DL_MAY_CHANGE", "--layer")
    assert "stored 8 of" in error_of(stopped(2, 4, out), Interrupted)
    assert not out.exists()
    assert "stored 14 of" in error_of(stopped(2, 4, out), Interrupted)
    predict(1, embed, SOURCE, to=out)
    check(out)


def test_a_complete_prediction_compares_the_variables_that_its_code_reads(out, monkeypatch):
    monkeypatch.setattr("hpc_dl.runs.sources.variables_read", lambda: ["LAYER"])
    predict(1, embed, SOURCE, to=out)
    monkeypatch.setenv("LAYER", "4")
    assert "environment.LAYER" in error_of(predict(1, embed, SOURCE, to=out), CheckpointError)


@pytest.mark.parametrize("size", [1, 2])
def test_a_stop_saves_the_training_first(out, size, monkeypatch):
    root = out.with_name("checkpoints")
    computed = []

    def main():
        weight = np.zeros(1)
        with Checkpointer(root) as checkpoint:
            for _ in range(checkpoint.track(weight=weight).restore() or 0, 5):
                weight += 1
                checkpoint.step()
            prediction.predict(classes(weight, computed), SOURCE, to=out, show=False)

    with monkeypatch.context() as patch:
        patch.setattr(loop, "steps_to_next_exchange", lambda *_: 1)
        patch.setattr(
            StopWatcher, "reason_to_stop", lambda *_: Reason.SIGTERM if 20 in computed else None
        )
        error_of(on_threads(size, main), Interrupted)
    assert Store(root).newest().step == 5
    assert on_threads(1, main) == [None]
    assert stored_class(out) == 5
    assert computed.count(20) == 1


@pytest.mark.parametrize("by_epochs", [True, False])
def test_within_a_step_the_checkpointer_stops(out, by_epochs, monkeypatch):
    torch = pytest.importorskip("torch")
    root = out.with_name("checkpoints")
    computed = []
    monkeypatch.setattr(
        StopWatcher, "reason_to_stop", lambda *_: Reason.SIGTERM if computed else None
    )

    def main():
        model = torch.nn.ParameterList([torch.zeros(1)])
        optimizer = torch.optim.SGD(model.parameters(), 1.0, maximize=True)
        with Checkpointer(root).track(model=model, optimizer=optimizer) as checkpoint:
            for step in checkpoint.epochs(3) if by_epochs else range(checkpoint.restore() or 0, 3):
                optimizer.zero_grad()
                model[0].backward()
                optimizer.step()
                if step == 1:
                    compute = classes(model[0].tolist(), computed)
                    prediction.predict(compute, SOURCE, to=out, show=False)
                if not by_epochs:
                    checkpoint.step(synchronised=True)

    assert "saved at step 2" in error_of(on_threads(1, main), Interrupted)
    assert stored_class(out) == 2


@pytest.mark.parametrize(("victim", "is_stored"), [(0, True), (2, True), (1, False)])
def test_an_elastic_job_goes_on_without_a_lost_rank(out, victim, is_stored, monkeypatch):
    locks = []
    monkeypatch.setattr(directory, "Lock", lambda *a, **k: locks.append(Lock(*a, **k)) or locks[-1])
    release = directory.Directory.release
    # A process that is killed releases nothing.
    lost = threading.local()
    monkeypatch.setattr(directory.Directory, "release", lambda x: vars(lost) or release(x))

    def work(comm, member):
        steps = itertools.count()
        is_victim = comm.rank == victim

        def compute(x, _):
            if is_victim and next(steps) == 5:
                lost.is_killed = True
                kill(member)
            return embed(x)

        return prediction.predict(compute, SOURCE, to=out if is_stored else None, show=False)

    try:
        results = Job(3, work, "torch").run()
    finally:
        for lock in locks:
            lock.release()
    assert len(results) == 2
    if is_stored:
        check(out)
    else:
        for result in results.values():
            np.testing.assert_array_equal(result, embed(np.arange(SAMPLES)))


def test_a_continuation_keeps_the_seed(out):
    def start(seed):
        return prediction.predict(lambda x, seed: [seed] * len(x), SOURCE, seed=seed, to=out)

    on_threads(2, lambda: start(1))
    assert on_threads(3, lambda: start(2)) == [None] * 3


def test_foreign_and_busy_directories_are_left_alone(out):
    for folder, message in ((out, "not the result"), (work_of(out), "holds other files")):
        folder.mkdir()
        (folder / "notes.txt").touch()
        assert message in error_of(predict(2, embed, SOURCE, to=out), CheckpointError)
        assert os.listdir(folder) == ["notes.txt"]
        (folder / "notes.txt").unlink()
    with Lock(work_of(out)):
        assert "is used by" in error_of(predict(2, embed, SOURCE, to=out), CheckpointError)
    predict(2, embed, SOURCE, to=out)  # An empty directory is replaced.
    check(out)


def test_damage_is_named_with_its_remedy(out, monkeypatch):
    monkeypatch.setattr(journal, "RECORD_BYTES", 1)
    error_of(stopped(2, 5, out), Interrupted)
    path = max(work_of(out).glob("*.journal"))
    with path.open("r+b") as file:
        file.seek(100)
        file.write(b"rot")
    assert f"{path} is damaged" in error_of(predict(2, embed, SOURCE, to=out), CheckpointError)
    path.unlink()
    predict(2, embed, SOURCE, to=out)
    check(out)
    last = max(out.glob("*.parquet"))
    last.write_bytes(b"rot")
    assert "is damaged" in error_of(predict(2, embed, SOURCE, to=out), CheckpointError)
    last.unlink()
    assert "has lost the file" in error_of(predict(2, embed, SOURCE, to=out), CheckpointError)
    (out / directory.MANIFEST).write_text(json.dumps({"format": 2}))
    assert "newer version" in error_of(predict(2, embed, SOURCE, to=out), CheckpointError)


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES])
def test_a_brief_fault_is_outlived_and_a_lasting_one_reaches_all_ranks(out, code, monkeypatch):
    write = journal._write_at
    failed = set()

    def flaky(path, offset, header, stream):
        if offset and path not in failed and not path.name.startswith("000000000000"):
            failed.add(path)
            write(path, offset, header, stream[:10])
            raise OSError(code, os.strerror(code))
        write(path, offset, header, stream)

    with monkeypatch.context() as patch:
        patch.setattr(journal, "_write_at", flaky)
        results = predict(2, embed, SOURCE, to=out)
    assert failed
    if code == errno.EACCES:
        assert "cannot write" in error_of(results, CheckpointError)
        predict(2, embed, SOURCE, to=out)
    check(out)


def test_only_a_start_that_stores_batches_has_progressed(out, tmp_path_factory, monkeypatch):
    run = tmp_path_factory.mktemp("run")
    monkeypatch.setenv("HPC_DL_RUN_DIR", str(run))
    monkeypatch.setenv(LAUNCHED, "1")
    monkeypatch.chdir(run)
    for steps, has_progress in ((13, True), (1, False)):
        evidence = Evidence(str(run))
        error_of(stopped(2, steps, out), Interrupted)
        assert evidence.reports().has_progress is has_progress
        assert progress(run, running=False) == "50 %"


def test_pyarrow_is_asked_for_before_any_work(out, monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow.parquet", None)
    results = predict(2, lambda x: pytest.fail("it has computed"), SOURCE, to=out)
    assert "hpc_dl[parquet]" in error_of(results, MissingComponentError)
    assert not list(out.parent.iterdir())
