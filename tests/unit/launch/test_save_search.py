"""The search for checkpoints whose format rank 0 does not recognize."""

import itertools
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from fake_slurm import Job

from hpc_dl.core.file_events import FileEvent
from hpc_dl.health import ledger, records
from hpc_dl.launch.rank import progress
from hpc_dl.launch.restarts import evidence
from hpc_dl.launch.slurm import record
from hpc_dl.observe import heartbeat, step_times
from hpc_dl.runs import directory, run_files
from hpc_dl.sync.auto import step_recorder


@pytest.mark.parametrize("saves", [False, True])
def test_a_large_dataset_neither_counts_as_a_save_nor_hides_one(
    saves: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for number in range(40):
        image = Path(f"class-{number}", "a.jpg")
        image.parent.mkdir()
        image.touch()
        for path in (image, image.parent):
            os.utime(path, ns=(1, 1))
    if saves:
        Path("out").mkdir()
        Path("out", "state.npz").touch()
    assert evidence.has_saved("run", since=2) is saves
    # Each look at the clock takes a second.
    monkeypatch.setattr(evidence, "time", SimpleNamespace(monotonic=itertools.count().__next__))
    assert evidence.has_saved("run", since=2) is (True if saves else None)


@pytest.mark.system
def test_an_incomplete_search_counts_as_progress(tmp_path: Path) -> None:
    job = Job(tmp_path)
    start = job.bin / "start.py"
    change = f"sys.modules[{evidence.__name__!r}].SEARCH_SECONDS = -1\ndel sys"
    start.write_text(start.read_text().replace("del sys", change))
    job.start("exit 143")
    assert not (job.run / "slurm" / "unsaved").exists()


#: What each start does, and whether the second one has made progress.
SCRIPTS = {
    "rewrites": ("open('out.tsv', 'w')", False),
    "renames": ("open('tmp', 'w'); os.replace('tmp', 'out.tsv')", False),
    "reads its data": ("open(os.devnull); open('data.bin'); open('out.tsv', 'w')", False),
    "reports": ("open('run/metrics.jsonl', 'a'); open('run/metrics.jsonl'); open('a', 'w')", False),
    "loads": ("START and open('state.pkl'); open('state.pkl', 'w')", True),
    "loads its position": ("START and open('at.json'); open('a', 'w'); open('at.json', 'w')", True),
    "appends": ("print(1, file=open('out.tsv', 'a'))", True),
    "updates in place": ("print(1, file=open('out.npy', 'r+' if START else 'w'))", True),
    "skips outputs": ("open(f'{START}.npy', 'w')", True),
    "saves natively": (
        "open('out.tsv', 'w'); os.system('echo >a; true'); os.rename('a', 'b')",
        True,
    ),
}
RESTARTS = """
import json, os, sys, time
from pathlib import Path
from hpc_dl.launch.rank.progress import watch_outputs
from hpc_dl.launch.restarts.evidence import Evidence

found = {}
for name, source in json.loads(sys.argv[1]).items():
    run = Path(sys.argv[2], name, "run")
    (run / "slurm").mkdir(parents=True)
    os.chdir(run.parent)
    Path("data.bin").touch()
    os.utime("data.bin", (1, 1))
    (run / "slurm" / "history").write_text(f"{time.time():.0f} 7 0 started on n1")
    for START in range(2):
        time.sleep(0.02)  # The clock of files moves on only every few milliseconds.
        (run / "slurm" / "nodes").touch()
        time.sleep(0.02)
        evidence = Evidence(str(run))
        if not (child := os.fork()):
            START and watch_outputs(run)
            exec(source)
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
    found[name] = evidence.has_progress((run / "slurm" / "nodes").stat().st_mtime_ns)
print(json.dumps(found))
"""


def test_a_restart_that_only_rewrites_its_outputs_has_made_no_progress(tmp_path: Path) -> None:
    sources = json.dumps({name: source for name, (source, _) in SCRIPTS.items()})
    command = [sys.executable, "-c", RESTARTS, sources, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {name: result for name, (_, result) in SCRIPTS.items()}


@pytest.mark.parametrize(
    ("name", "age", "has_resumed"),
    [
        ("scratch/answers.jsonl", 500, True),
        ("scratch/state.pkl", 295, True),  # Slurm has killed the script after the verdict.
        ("cache.pkl", 1500, False),  # It is that of an earlier start.
        ("copy-of-data.npy", 5, False),
        (".cache/kernel", 500, False),
        ("run/metrics.jsonl", 500, False),
    ],
)
def test_a_start_has_made_progress_if_the_next_reads_its_file(
    name: str, age: int, has_resumed: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = tmp_path / "run"
    now = time.time()
    for path, seconds in {run / "slurm" / "unsaved": 300, tmp_path / name: age}.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"7 0 {now - 2000}\n7 1 {now - 1000}\n")
        os.utime(path, (now - seconds, now - seconds))
    found = evidence.Evidence(str(run))
    read = FileEvent("read", str(tmp_path / name))
    monkeypatch.setattr(progress, "watch_files", lambda observe: observe(read))
    progress.watch_inputs(run)
    assert found.has_resumed() == has_resumed


@pytest.mark.system
def test_such_a_start_does_not_count_towards_the_limit(tmp_path: Path) -> None:
    job = Job(tmp_path)
    unsaved = job.run / "slurm" / "unsaved"
    unsaved.parent.mkdir(parents=True)
    unsaved.write_text("7 0\n" * 4)
    assert "let it exit with code 75" in job.start("exit 143").reason
    unsaved.write_text("7 0\n" * 4)
    reads = """echo '{"event": "reread"}' >>"$HPC_DL_RUN_DIR/saves.jsonl"; exit 143"""
    before = time.time()
    assert job.start(reads).reason.endswith("; requeued")
    *start, began = unsaved.read_text().split()
    assert start == ["7", "0"]
    assert before - 1 < float(began) <= unsaved.stat().st_mtime


def test_none_of_our_records_counts_as_the_state_of_a_script() -> None:
    """`progress` repeats these names, because it must not import their modules before a script."""
    names = [heartbeat.POSITION, step_times.FILE, step_recorder.FILE, record.SUBMIT]
    names += [directory.METRICS, directory.STARTS, directory.SUMMARY]
    names += [f"{ledger.FOLDER}/0", f"{records.FOLDER}/0", run_files.RESTARTS]
    assert [name for name in names if not name.startswith(progress._OURS)] == []
