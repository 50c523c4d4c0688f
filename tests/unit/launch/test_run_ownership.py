"""A run keeps to its own checkpoints, can be renamed or copied, and resumes as it was submitted."""

import json
import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner, Result

from hpc_dl.checkpoint import Checkpointer, CheckpointError
from hpc_dl.cli import main
from hpc_dl.launch.rank import lightning_checkpoints
from hpc_dl.launch.restarts.ending import FINISHED, Ending, write_ending
from hpc_dl.launch.slurm import arrays, record
from hpc_dl.launch.snapshot import manifest
from hpc_dl.runs import admission, sources
from hpc_dl.runs.experiment import Relation

#: Keeps the script and the variables of the last job. scontrol knows the jobs that have a file.
SBATCH = """#!/bin/sh
for script; do :; done
/bin/cp "$script" queued; /usr/bin/env >variables; echo >>calls
echo $(($(/usr/bin/wc -l <calls) + 100))
"""
SCONTROL = """#!/bin/sh
for number; do :; done
[ -e "$number" ] || { echo 'Invalid job id specified' >&2; exit 1; }
echo "JobId=$number JobName=x JobState=RUNNING Reason=None ExitCode=0:0 NodeList=n1"
"""
#: Makes this process a rank of a submitted run.
Enter = Callable[[str], None]


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "bin").mkdir()
    for name, text in {"sbatch": SBATCH, "scontrol": SCONTROL}.items():
        (tmp_path / "bin" / name).write_text(text)
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(record, "describe_environment", lambda folder: "")  # It is slow.
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    Path("evaluate.py").touch()


@pytest.fixture
def enter(monkeypatch: pytest.MonkeyPatch) -> Enter:
    def start(run: str) -> None:
        saved = record.read(Path(run))
        monkeypatch.setattr(sys, "argv", list(saved.command))
        monkeypatch.setenv("HPC_DL_RUN_DIR", os.path.abspath(run))
        monkeypatch.setenv("HPC_DL_SUPERVISOR", "1")
        monkeypatch.setenv("SLURM_JOB_ID", saved.jobs[-1])
        for name in ("HPC_DL_CONTINUE_FROM", "HPC_DL_MAY_CHANGE"):
            monkeypatch.setenv(name, saved.settings["environment"].get(name, ""))
        script = os.path.abspath(saved.command[0])
        monkeypatch.setattr(sys.modules["__main__"], "__file__", script, raising=False)
        sources._read.cache_clear()

    return start


def hpc_dl(*arguments: str, code: int = 0) -> Result:
    done = CliRunner().invoke(main, arguments)
    assert (done.exit_code != 0) == (code != 0), (done.output, done.exception)
    return done


def submit(run: str, *arguments: str, script: str = "train.py") -> None:
    hpc_dl("submit", script, "--no-snapshot", "--run-dir", run, *arguments)


def train(directory: str = "checkpoints") -> int:
    """Train for one more step, and return the step that was resumed."""
    with Checkpointer(directory).track(state={"weights": np.ones(1)}) as checkpoint:
        done = checkpoint.restore() or 0
        checkpoint.save(done + 1)
    return done


def job_variables() -> dict[str, str]:
    lines = Path("variables").read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if "=" in line)


# --- whose checkpoints a run continues ------------------------------------------------------


@pytest.mark.parametrize("other", [["--", "0.001"], ["--set=environment.LR=1", "--", "0.1"]])
def test_another_command_is_refused_until_it_accepts_the_change(
    enter: Enter, other: list[str]
) -> None:
    submit("first", "--", "0.1")
    submit("second", *other)
    enter("first")
    train()
    for _ in range(2):  # Resuming a run that was refused does not give it the checkpoints.
        enter("second")
        with pytest.raises(CheckpointError, match=r"saved by the run \S*first") as refusal:
            train()
        hpc_dl("resume", "second")
    hpc_dl(*str(refusal.value).partition("run `hpc-dl ")[2].partition("`")[0].split())
    enter("second")
    assert train() == 1
    enter("first")
    with pytest.raises(CheckpointError, match=r"saved by the run \S*second"):
        train()


def test_resume_accepts_its_arguments_and_submit_is_compared(enter: Enter) -> None:
    submit("first", "--", "0.1")
    enter("first")
    assert train() == 0
    submit("again", "--nodes=2", "--", "0.1", script="./train.py")
    enter("again")
    assert train() == 1
    hpc_dl("resume", "again", "--", "--epochs=9")
    enter("again")
    with Checkpointer("checkpoints") as checkpoint:
        assert checkpoint._decision[:2] == (Relation.ACCEPTED, ["--epochs"])
    assert train() == 2
    assert "differs in --epochs" in hpc_dl("status", "again").output
    submit("again", "--", "0.5")
    enter("again")
    with pytest.raises(CheckpointError, match="differs in positional, --epochs"):
        train()
    submit("given", "--set=environment.HPC_DL_CONTINUE_FROM=again", "--", "--other")
    enter("given")
    assert train() == 3


def test_a_renamed_run_keeps_its_checkpoints_and_a_copy_does_not_get_them(enter: Enter) -> None:
    submit("first", "--", "0.1")
    enter("first")
    assert (train(), train("first/own")) == (0, 0)
    Path("first").rename("renamed")
    submit("first", "--", "0.2")  # The name is free, but the checkpoints are not.
    enter("first")
    with pytest.raises(CheckpointError):
        train()
    hpc_dl("resume", "renamed", "--", "--epochs=9")
    enter("renamed")
    assert (train(), train("renamed/own")) == (1, 1)
    shutil.copytree("renamed", "copy", symlinks=True)
    hpc_dl("resume", "copy")
    enter("copy")
    assert train("copy/own") == 2
    with pytest.raises(CheckpointError, match=r"copy is a copy of \S*renamed"):
        train()


def test_each_lightning_run_finds_and_retires_only_its_own(enter: Enter) -> None:
    here, saved = Path.cwd(), {}
    for run in ("a", "b", "c"):
        submit(run, "--", run)
    for run in ("a", "b"):  # Both reserve a name before either has saved.
        enter(run)
        saved[run] = lightning_checkpoints.reserve(here)
    for path in saved.values():
        path.touch()
    submit("again", "--", "a")
    for run, expected in {**saved, "c": None, "again": saved["a"]}.items():
        enter(run)
        assert lightning_checkpoints.newest(here) == expected
    enter("b")
    lightning_checkpoints.retire(here, with_unmarked=True)
    assert list(here.glob("hpc_dl_requeue_*")) == [saved["a"]]
    assert not list(here.glob("*hpc_ckpt_*")), "any Slurm job in this directory would load it"


def test_what_lightning_has_found_by_itself_is_checked(
    enter: Enter, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit("a", "--", "a")
    submit("b", "--", "b")
    enter("a")
    marked = {lightning_checkpoints.KEY: admission.new_facts()}
    lightning_checkpoints.check(Path("last.ckpt"), marked, True, True)
    enter("b")
    monkeypatch.setenv("HPC_DL_STARTED_BEFORE", "1")
    for is_fit in (True, False):
        with pytest.raises(CheckpointError, match="load_from_checkpoint"):
            lightning_checkpoints.check(Path("last.ckpt"), marked, is_fit, True)
    with pytest.raises(CheckpointError, match="HPC_DL_CONTINUE_FROM"):
        lightning_checkpoints.check(Path("hpc_ckpt_1.ckpt"), {}, True, True)
    as_released("b")
    enter("b")
    lightning_checkpoints.check(Path("hpc_ckpt_1.ckpt"), {}, True, True)
    submit("test", script="evaluate.py")
    enter("test")
    lightning_checkpoints.check(Path("last.ckpt"), marked, False, True)
    with pytest.raises(CheckpointError, match="differs in script"):
        lightning_checkpoints.check(Path("last.ckpt"), marked, True, True)


# --- renamed and copied directories ---------------------------------------------------------


def as_released(run: str) -> None:
    """Remove what earlier releases did not record."""
    values = json.loads(Path(run, "submit.json").read_text())
    del values["run"], values["run_id"]
    Path(run, "submit.json").write_text(json.dumps(values))
    Path(run, "slurm", "variables.json").unlink()


@pytest.mark.parametrize("move", [shutil.move, shutil.copytree])
@pytest.mark.parametrize("kind", ["train", "array", "released"])
def test_a_moved_run_never_mentions_its_former_place(
    move: Callable[[str, str], object], kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = "it's 100% former"
    monkeypatch.setenv("OUT", f"{old}/out")
    options = ["--array=0-1"] * (kind == "array") + [f"--set=environment.TO={Path.cwd()}/{old}"]
    submit(old, *options, "--", f"--out={old}/a", "0.1")
    monkeypatch.delenv("OUT")
    if kind == "released":
        as_released(old)
    move(old, "new")
    assert "continues in its new place" in hpc_dl("resume", "new").output
    assert "former" not in Path("queued").read_text()
    assert record.read(Path("new")).command == ("train.py", "--out=new/a", "0.1")
    assert "new place" not in hpc_dl("resume", "new").output
    assert job_variables().get("OUT") == (None if kind == "released" else "new/out")


def test_a_copy_leaves_the_running_job_of_its_original_alone() -> None:
    submit("run")
    Path("101").touch()
    Path("run/slurm/owner").symlink_to("101")
    shutil.copytree("run", "copy", symlinks=True)
    assert "is a copy of" in hpc_dl("cancel", "copy", code=1).output
    assert " stopped " in hpc_dl("status", "copy").output
    assert " running " in hpc_dl("status", "run").output
    hpc_dl("resume", "copy")
    assert record.read(Path("copy")).jobs == ("102",)
    assert not os.path.lexists("copy/slurm/owner")
    Path("run").rename("renamed")
    assert "job 101 (running) uses" in hpc_dl("resume", "renamed", code=1).output


def test_an_edited_script_is_moved_by_its_editor() -> None:
    submit("run")
    Path("run").rename("new")
    script = Path("new/job.sbatch")
    script.write_text(script.read_text() + "# mine\n")
    assert "still leads to the former place" in hpc_dl("resume", "new", code=1).output
    script.write_text(script.read_text().replace(f"{Path.cwd()}/run", f"{Path.cwd()}/new"))
    hpc_dl("resume", "new")
    assert Path("queued").read_text().endswith("# mine\n")


# --- moved and copied projects --------------------------------------------------------------


def files_of(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture
def original(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Enter a project whose scripts are in a subdirectory, and whose library is not."""
    top = tmp_path / "original"
    for name in ("pyproject.toml", "lib/model.py", "scripts/train.py", ".venv/pyvenv.cfg"):
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text("# submitted\n")
    monkeypatch.chdir(top / "scripts")
    return top


@pytest.mark.parametrize(
    ("move", "code"), [(shutil.move, "submitted"), (shutil.copytree, "current")]
)
def test_a_moved_project_resumes_there(
    original: Path, move: Callable[[Path, Path], object], code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", f"/opt:{original}/lib")
    hpc_dl("submit", "train.py", "--run-dir=runs/a", "--array=0-1", "--", f"--out={original}/out")
    new = original.with_name("new")
    move(original, new)
    before = files_of(original)
    monkeypatch.chdir(new / "scripts")
    monkeypatch.delenv("PYTHONPATH")
    (new / "lib/model.py").write_text("# current\n")
    hpc_dl("resume", "runs/a", f"--code={code}")
    assert files_of(original) == before
    assert str(original) not in Path("queued").read_text()
    assert f"--out={new}/out" in Path("queued").read_text()
    assert job_variables()["PYTHONPATH"] == f"/opt:{new}/lib"
    snapshot = manifest.Snapshot("runs/a/slurm/snapshot")
    assert not [path for path in snapshot.files if path.startswith(str(original))]
    assert Path(snapshot.copy_of(f"{new}/lib/model.py")).read_text() == f"# {code}\n"
    assert snapshot.find_changes() == [f"{new}/lib/model.py"] * (code == "submitted")


def test_a_refused_resume_leaves_a_moved_project_as_it_was(
    original: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hpc_dl("submit", "train.py", "--run-dir=runs/a")
    new = original.rename(original.with_name("new"))
    monkeypatch.chdir(new / "scripts")
    before = files_of(new)
    hpc_dl("resume", "runs/a", "--time=soon", code=1)
    assert files_of(new) == before


@pytest.mark.parametrize("place", ["runs/archive/a", "../../elsewhere/runs/a"])
def test_a_run_that_has_moved_alone_keeps_its_project(original: Path, place: str) -> None:
    submit("runs/a")
    os.renames("runs/a", place)
    hpc_dl("resume", place)
    assert record.read(Path(place)).folder == f"{original}/scripts"


def test_a_project_that_has_moved_alone_is_where_resume_is_called(
    original: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = original.with_name("run")
    submit(str(run))
    new = original.rename(original.with_name("new"))
    monkeypatch.chdir(run)
    assert "no longer exists" in hpc_dl("resume", str(run), code=1).output
    monkeypatch.chdir(new / "scripts")
    hpc_dl("resume", str(run))
    assert record.read(run).folder == f"{new}/scripts"


def test_a_copy_without_the_environment_uses_that_of_its_original(original: Path) -> None:
    submit("runs/a", f"--set=activate={original}/.venv")
    new = original.with_name("new")
    shutil.copytree(original, new, ignore=shutil.ignore_patterns(".venv"))
    hpc_dl("resume", f"{new}/scripts/runs/a")
    assert record.read(new / "scripts/runs/a").settings["activate"] == f"{original}/.venv"


def test_a_copied_project_continues_only_the_checkpoints_that_were_copied(
    original: Path, enter: Enter, monkeypatch: pytest.MonkeyPatch
) -> None:
    copied = ["checkpoints", "../checkpoints", "runs/a/checkpoints"]
    shared = [f"{original}/absolute", "../../outside", "link"]
    original.with_name("scratch").mkdir()
    Path("link").symlink_to(original.with_name("scratch"))
    submit("runs/a")
    enter("runs/a")
    assert not any(map(train, copied + shared))
    monkeypatch.chdir(shutil.copytree(original, original.with_name("new"), True) / "scripts")
    hpc_dl("resume", "runs/a")
    enter("runs/a")
    assert all(map(train, copied))
    for directory in shared:
        with pytest.raises(CheckpointError, match="is a copy of"):
            train(directory)


def test_a_job_id_does_not_lead_from_a_copy_to_the_job_of_its_original(
    original: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit("runs/a")
    Path("101").touch()
    shutil.copytree("runs/a", "runs/b")
    assert "runs/a" in hpc_dl("status", "101").output
    monkeypatch.chdir(shutil.copytree(original, original.with_name("new")) / "scripts")
    for command in ("status", "cancel", "resume"):
        assert "is a copy" in hpc_dl(command, "101", code=1).output


def test_a_shell_script_that_names_the_original_is_refused_until_it_is_corrected(
    original: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("job.sh").write_text(f"cd {original}/lib  # not {original}\n")
    hpc_dl("submit", "job.sh", "--run-dir=runs/a")
    new = shutil.copytree(original, original.with_name("new"))
    monkeypatch.chdir(new / "scripts")
    said = hpc_dl("resume", "runs/a", code=1).output
    assert "run `hpc-dl resume runs/a --code current`" in said
    Path("job.sh").write_text(f"cd {new}/lib  # not {original}\n")
    hpc_dl("resume", "runs/a", "--code=current")


# --- what resume repeats --------------------------------------------------------------------


def test_variables_are_repeated_and_credentials_are_not_stored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    plain = {"SEED": "7", "LR": "0.1", "MAX_TOKENS": "9", "SSH_AUTH_SOCK": "old"}
    secret = {"HF_TOKEN": "hush1", "WANDB_API_KEY": "hush2", "STORE": "sql://me:hush3@host"}
    with monkeypatch.context() as shell:
        for name, value in (plain | secret).items():
            shell.setenv(name, value)
        submit("run")
    files = [path for path in Path("run").rglob("*") if path.is_file()]
    assert not [path for path in files if b"hush" in path.read_bytes()]
    assert Path("run/slurm/variables.json").stat().st_mode & 0o777 == 0o600
    now = {"LR": "5", "HF_TOKEN": "renewed", "SSH_AUTH_SOCK": "new", "DEBUG_IT": "1"}
    for name, value in now.items():
        monkeypatch.setenv(name, value)
    said = hpc_dl("resume", "run").output
    assert (plain | now | {"LR": "0.1"}).items() <= job_variables().items()
    for text in ("value of LR;", "also gets DEBUG_IT from", "lacks STORE, WANDB_API_KEY,"):
        assert text in said
    monkeypatch.delenv("DEBUG_IT")
    hpc_dl("resume", "run")
    assert job_variables()["DEBUG_IT"] == "1"
    assert "renewed" not in Path("run/slurm/variables.json").read_text()
    Path("run/slurm/variables.json").write_text("[]")
    assert "remove it to resume" in hpc_dl("resume", "run", code=1).output


def test_an_array_resumes_only_its_unfinished_tasks() -> None:
    def finish(*tasks: int) -> None:
        for task in tasks:
            Path(f"run/{task}/slurm").mkdir(parents=True)
            Path(f"run/{task}/slurm/history").touch()
            write_ending(f"run/{task}", Ending(FINISHED, 0))

    submit("run", "--array=0-5%2")
    finish(0, 4)
    hpc_dl("resume", "run")
    assert "#SBATCH --array=1-3,5%2\n" in Path("queued").read_text()
    assert "SLURM_ARRAY_TASK_COUNT=6 SLURM_ARRAY_TASK_MIN=0" in Path("queued").read_text()
    finish(1, 2, 3, 5)
    assert "has finished" in hpc_dl("resume", "run", code=1).output
    hpc_dl("resume", "run", "--", "--epochs=9")
    assert arrays.tasks(Path("queued").read_text()) == list(range(6))
