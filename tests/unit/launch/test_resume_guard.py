"""A restarted script must not replace the checkpoints that it has not loaded."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from fake_slurm import Job

from hpc_dl.launch.rank import resume_guard
from hpc_dl.launch.restarts.files import read_lines
from hpc_dl.runs.run_files import SAVES

pytestmark = pytest.mark.system

#: Runs each start in a fork of one process that has imported torch, and prints its exit code.
STARTS = """
import json, os, pickle, shutil, sys
from pathlib import Path
import safetensors.torch, torch, torch._dynamo
from hpc_dl.launch.rank import resume_guard

def train():
    torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1).step()

codes = {}
for name, source in json.loads(sys.argv[1]).items():
    os.makedirs(name)
    for START in range(2):
        if not (child := os.fork()):
            os.chdir(name)
            environ = {"HPC_DL_RUN_DIR": "run"} | ({"HPC_DL_STARTED_BEFORE": "1"} if START else {})
            if name == "allowed":
                environ[resume_guard.ALLOW_OVERWRITE] = "1"
            resume_guard.install(environ, True)
            try:
                exec(source)
            except SystemExit:
                os._exit(7)
            os._exit(0)
        codes[name] = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
print(json.dumps(codes))
"""
SAVE = "train(); torch.save(START, 'last.pt')"
#: Scripts that would destroy the first start's `last.pt`.
REFUSED = {
    "path": SAVE,
    "open file": "train()\nwith open('last.pt', 'wb') as file: torch.save(START, file)",
    "rename": "train(); torch.save(START, 'tmp.pt'); os.replace('tmp.pt', 'last.pt')",
    "rotation": "train(); torch.save(0, 'n' * START + 'last.pt'); START and os.remove('last.pt')",
    "before training": f"START and torch.save(START, 'last.pt'); {SAVE}",
    "caught": "train()\ntry: torch.save(START, 'last.pt')\nexcept Exception: pass",
    "loads a cache": f"torch.load('data.pt') if START else torch.save(0, 'data.pt'); {SAVE}",
    "reads a later cache": (
        f"START and open('val.pkl'); {SAVE}; open('val.pkl', 'w'); {SAVE}; {SAVE}"
    ),
    "reads its log": f"START and open('log.txt').read(); {SAVE}; open('log.txt', 'w')",
    "reads a new file": f"torch.save(0, 'init.pt'); torch.load('init.pt'); {SAVE}",
}
ACCEPTED = {
    "resumes": f"START and torch.load('last.pt'); {SAVE}",
    "warms up first": f"train(); START and torch.load('last.pt'); {SAVE}",
    "rewrites a cache": f"torch.save(0, 'data.pt'); START and torch.load('last.pt'); {SAVE}",
    "loads a copy": f"START and torch.load('best.pt'); {SAVE}; shutil.copy('last.pt', 'best.pt')",
    "pickle": f"START and open('state.pkl', 'rb'); {SAVE}; pickle.dump(1, open('state.pkl', 'wb'))",
    "rarer pickle": (
        f"START and open('state.pkl'); {SAVE}; open('state.pkl', 'w'); {SAVE}; "
        f"open('state.pkl', 'w'); {SAVE}; {SAVE}"
    ),
    "numbered pickles": (
        f"START and open('2.pkl')\nfor n in range(3): {SAVE}; START or open(f'{{n}}.pkl', 'w')"
    ),
    "safetensors": (
        f"START and safetensors.torch.load_file('w.safetensors'); {SAVE}; "
        "safetensors.torch.save_file({'w': torch.ones(1)}, 'w.safetensors')"
    ),
    "link": f"START and torch.load('latest'); {SAVE}; START or os.symlink('last.pt', 'latest')",
    "deleted by the user": f"{SAVE}; START or os.unlink('last.pt')",
    "allowed": SAVE,
}
WARNED = {"new name": "train(); torch.save(START, f'{START}.pt')"}


@pytest.fixture(scope="module")
def starts(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict[str, int]]:
    folder = tmp_path_factory.mktemp("starts")
    command = [sys.executable, "-c", STARTS, json.dumps(REFUSED | ACCEPTED | WARNED)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr
    return folder, json.loads(done.stdout)


def events(run: Path) -> dict[str, str]:
    return {one["event"]: one["text"] for one in read_lines(f"{run}/{SAVES}")}


@pytest.mark.parametrize("name", REFUSED)
def test_a_checkpoint_that_was_not_loaded_is_kept(starts, name: str) -> None:
    import torch

    folder, codes = starts
    assert codes[name] == 7
    assert torch.load(folder / name / "last.pt") == 0
    assert "-- --resume " in events(folder / name / "run")["refused"]


@pytest.mark.parametrize("name", ACCEPTED)
def test_a_script_that_resumes_is_left_alone(starts, name: str) -> None:
    folder, codes = starts
    assert codes[name] == 0
    assert set(events(folder / name / "run")) - {"cache"} == {"saved"}


def test_a_script_that_destroys_nothing_is_only_warned(starts) -> None:
    folder, codes = starts
    assert codes["new name"] == 0
    assert "0.pt" in events(folder / "new name" / "run")["from scratch"]


def reports(event: str) -> str:
    line = shlex.quote(json.dumps({"event": event, "text": "it started over", "resumed": True}))
    return f"echo {line} >>run/{resume_guard.FILE}; "


def test_a_job_that_starts_from_scratch_ends_at_its_time_limit(tmp_path: Path) -> None:
    job = Job(tmp_path)
    job.answer("state", "JobState=RUNNING Reason=None PreemptTime=2026-12-24T12:00:00")
    saves = reports("saved") + reports("from scratch")
    assert job.start(f"{saves}exit 143").reason.endswith("; requeued")  # It may yet finish.
    job.answer("state", "JobState=COMPLETING Reason=TimeLimit")
    ended = job.start(f"{saves}exit 143")
    assert ended.reason.endswith("; not requeued, because it started over")
    assert "requeue" not in ended.calls


def test_a_refusal_ends_the_job(tmp_path: Path) -> None:
    ended = Job(tmp_path).start(f"{reports('saved')}{reports('refused')}exit 1", after_errors=True)
    assert ended[:2] == (1, "it started over")


def test_saves_elsewhere_and_saves_on_sigterm_are_progress(tmp_path: Path) -> None:
    job = Job(tmp_path)
    job.answer("state", "JobState=COMPLETING Reason=TimeLimit")
    for _ in range(3):
        assert job.start("exit 143").reason.endswith("; requeued")
        assert job.start("exit 143").reason.endswith("; requeued")
        # The supervisor does not wait for the ranks at the time limit.
        subprocess.run(["sh", "-c", f"sleep 0.05; {reports('saved')}"], cwd=tmp_path, timeout=60)
    assert job.start(reports("saved") + "exit 143").reason.endswith("; requeued")
    assert not os.path.exists(job.run / "slurm" / "unsaved")
