"""``hpc-dl resume`` repeats the sbatch command of a supervised job, with the user's changes."""

import os
import shlex
import shutil
import sys
from collections.abc import Callable
from contextlib import chdir
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner

from hpc_dl.checkpoint import Checkpointer
from hpc_dl.cli import main
from hpc_dl.launch.slurm import record
from hpc_dl.launch.slurm.supervised_resume import find_arguments
from hpc_dl.runs.experiment import how_to_accept

SCRIPT = """\
#!/bin/bash
#SBATCH --mem=1G
exec hpc-dl supervise srun python train.py "$@"
"""
#: Slurm has one job, which runs only while the test is inside it.
PROGRAMS = {
    "sbatch": 'printf "%s\\0" "$@" >"$BIN/words"; /usr/bin/env -0 >"$BIN/variables"; echo 8',
    "scontrol": """
case "$*" in
*batch_script*) /bin/cat job.sh ;;
*"show job"*)
    [ "$SLURM_JOB_ID" ] && state=RUNNING || state=FAILED
    echo JobId=7 JobState=$state TimeLimit=01:00:00 Account=lab \\
        Command=$PWD/job.sh --tag a b WorkDir=$PWD
esac""",
    "squeue": "",
}


class User:
    """Runs commands in a project, and the part of each job before its supervisor."""

    def __init__(self, programs: Path) -> None:
        self.bin = programs

    def call(self, *words: str, fails: bool = False) -> str:
        done = CliRunner().invoke(main, words, catch_exceptions=False)
        assert bool(done.exit_code) == fails, done.output
        return done.output

    def queued(self, name: str) -> list[str]:
        return (self.bin / name).read_text().split("\0")[:-1]

    def start(self, job: str, *arguments: str, before: str = "", **more: str) -> dict[str, str]:
        """Return the variables that the job's supervisor gets, with its run directory as RUN."""
        words = ["supervise", *before.split(), "srun", "python", "train.py", *arguments]
        slurm = {"SLURM_JOB_ID": job, "SLURM_JOB_NAME": "a", "SLURM_TASK_PID": str(os.getpid())}
        slurm |= {"SLURM_JOB_NUM_NODES": "2", "SLURM_MEM_PER_NODE": "1024", "MASTER_ADDR": "n1"}
        with (
            mock.patch.dict(os.environ, more | slurm),
            mock.patch.object(sys, "argv", ["hpc-dl", *words]),
            mock.patch("os.execve") as execve,
            mock.patch("hpc_dl.launch.slurm.supervised_run.outlive_sigterm"),
        ):
            self.call(*words)
        _, command, environ = execve.call_args.args
        return environ | {"RUN": command[-2]}

    def start_queued(self, before: str = "") -> dict[str, str]:
        words = self.queued("words")
        script = next(n for n, word in enumerate(words) if not word.startswith("-"))
        variables = dict(entry.split("=", 1) for entry in self.queued("variables"))
        return self.start("8", *words[script + 1 :], before=before, **variables)


@pytest.fixture
def user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> User:
    for name in ("bin", "project"):
        (tmp_path / name).mkdir()
    for name, text in PROGRAMS.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\nBIN={tmp_path}/bin\n{text}\n")
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    monkeypatch.chdir(tmp_path / "project")
    Path("job.sh").write_text(SCRIPT)
    Path("train.py").touch()
    os.utime("train.py", (0, 0))
    return User(tmp_path / "bin")


def test_the_command_is_repeated_with_the_changes_that_it_accepts(user: User) -> None:
    user.start("7", "--tag", "a b", "--lr=1", SEED="3")
    changes = ("--nodes=4", "--set=environment.TO=x", "--mem-per-cpu=2G", "--", "--epochs=9")
    user.call("resume", "runs/a-7", *changes)
    words = user.queued("words")
    assert words[-5:] == [os.path.abspath("job.sh"), "--tag", "a b", "--lr=1", "--epochs=9"]
    assert {"--nodes=4", "--account=lab", "--time=01:00:00", "--mem-per-cpu=2G"} <= set(words)
    assert not {"--nodes=2", "--mem=1024"} & set(words)
    assert "MASTER_ADDR=n1" not in user.queued("variables")
    job = user.start_queued(before="--run-dir=runs/8")
    assert job["RUN"] == os.path.abspath("runs/a-7")
    assert (job["SEED"], job["TO"]) == ("3", "x")
    assert job["HPC_DL_MAY_CHANGE"] == "--epochs,environment.TO"
    assert record.read(Path("runs/a-7")).jobs == ("7", "8")
    # A job that this one submits inherits its variables, but not its run.
    child = user.start("9", HPC_DL_RESUMED_RUN=job["HPC_DL_RESUMED_RUN"])
    assert child["RUN"] == os.path.abspath("runs/a-9")


@pytest.mark.parametrize("name", ["train.py", "job.sh"])
def test_an_edit_is_refused_before_the_queue_until_it_is_accepted(user: User, name: str) -> None:
    user.start("7")
    Path(name).write_text(SCRIPT.replace("1G", "2G"))
    os.utime(name, (2**32, 2**32))
    said = user.call("resume", "runs/a-7", fails=True)
    assert f"{name} changed" in said
    assert "pass --code current" in said
    assert not (user.bin / "words").exists()
    user.call("resume", "runs/a-7", "--code=current")
    assert ("--mem=1024" in user.queued("words")) == (name == "train.py")
    accepted = user.start_queued()["HPC_DL_MAY_CHANGE"].split(",")
    assert "*.py" in accepted
    assert ("-*" in accepted) == (name == "job.sh")


def test_only_an_edit_that_the_checkpoint_would_refuse_is_refused(user: User) -> None:
    Path("train.py").write_text("LR = 1\n")
    variables = {"HPC_DL_RUN_DIR": user.start("7")["RUN"], "HPC_DL_SUPERVISED_JOB": "7"}
    with (
        mock.patch.dict(os.environ, variables),
        mock.patch.object(sys.modules["__main__"], "__file__", os.path.abspath("train.py")),
        Checkpointer("checkpoints").track(state={"loss": 1.0}) as checkpoint,
    ):
        checkpoint.save(1)

    def write(name: str, text: str) -> None:
        Path(name).write_text(text)
        os.utime(name, (2**32, 2**32))  # `cp -r` and `git checkout` renew the time, too.

    write("plot.py", "")
    write("train.py", "LR = 2\n")
    assert "Error: train.py changed" in user.call("resume", "runs/a-7", fails=True)
    write("train.py", "LR = (1)  # the rate\n")
    user.call("resume", "runs/a-7")
    assert user.start_queued()["HPC_DL_MAY_CHANGE"] == ""


def test_a_variable_that_one_resume_adds_stays_for_the_next(user: User) -> None:
    user.start("7")
    with mock.patch.dict(os.environ, SEED="2", NCCL_DEBUG="INFO"):
        user.call("resume", "runs/a-7")
    user.start_queued()
    user.call("resume", "runs/a-7")
    assert "SEED=2" in user.queued("variables")
    assert "NCCL_DEBUG=INFO" not in user.queued("variables")


def test_the_remedy_for_another_experiment_is_one_command(user: User) -> None:
    with mock.patch.dict(os.environ, HPC_DL_RUN_DIR=user.start("7")["RUN"]):
        assert "hpc-dl resume" not in how_to_accept(["--lr"])
        os.environ["HPC_DL_SUPERVISED_JOB"] = "7"
        advice = how_to_accept(["--lr", "a.py"])
    user.call(*shlex.split(advice.split("`")[1])[1:])
    assert user.start_queued()["HPC_DL_MAY_CHANGE"] == "--lr,a.py"


def test_changes_that_the_script_would_ignore_are_refused(user: User) -> None:
    Path("job.sh").write_text(SCRIPT.replace(' "$@"', ""))
    user.start("7")
    assert "ignores its arguments" in user.call("resume", "runs/a-7", "--", "-x", fails=True)
    assert "in the batch script" in user.call("resume", "runs/a-7", "--set=mpi=pmi2", fails=True)
    user.call("resume", "runs/a-7")


def test_a_directory_that_is_named_after_the_job_is_not_left_behind(user: User) -> None:
    Path("job.sh").write_text(SCRIPT.replace('"$@"', '--out "out/$SLURM_JOB_ID"'))
    user.start("7", "--out", "out/7")
    Path("out/7").mkdir(parents=True)
    assert "write 7 there instead" in user.call("resume", "runs/a-7", fails=True)
    Path("job.sh").write_text(SCRIPT.replace('"$@"', "--out out/7"))
    user.call("resume", "runs/a-7", "--code=current")


@pytest.mark.parametrize("move", [shutil.move, partial(shutil.copytree, symlinks=True)])
def test_a_moved_project_resumes_there(user: User, move: Callable[[Path, Path], object]) -> None:
    old = Path.cwd()
    new = old.with_name("new")
    user.start("7", f"--out={old}/out", "--lr=1")
    os.chdir(old.parent)
    move(old, new)
    with chdir(new):
        user.call("resume", "runs/a-7")
        assert not [word for word in user.queued("words") if str(old) in word]
        job = user.start_queued()
    assert (job["RUN"], job["HPC_DL_MAY_CHANGE"]) == (f"{new}/runs/a-7", "--out")


def test_a_script_that_leads_back_to_the_original_is_refused(user: User) -> None:
    old = Path.cwd()
    Path("job.sh").write_text(SCRIPT.replace("exec", f"cd {old}\nexec"))
    user.start("7")
    os.chdir(shutil.copytree(old, old.with_name("new"), symlinks=True))
    assert "still leads to the former place" in user.call("resume", "runs/a-7", fails=True)
    Path("job.sh").write_text(SCRIPT.replace("exec", "cd ~/project\nexec"))
    user.call("resume", "runs/a-7", "--code=current")
    with chdir(old), pytest.raises(AssertionError, match="still leads to the former place"):
        user.start_queued()


@pytest.mark.parametrize(
    ("line", "expanded", "expected"),
    [
        ('a.py "$@"', "a.py", []),
        ('a.py "${@}"  # or "$1"', "a.py a.py 'b c'", ["a.py", "b c"]),
        ('torchrun $FLAGS \\\n a.py "$@"', "torchrun -a -b a.py -c", ["-c"]),
        ('-n 2 a.py --k 2 --to "$TO" "$@"', "-n 2 a.py --k 2 --to x 2", ["2"]),
        ('-n 2 a.py --k 2 "$@"', "-n 2 a.py --k 2 2", ["2"]),
        ("a.py $(hostname | awk '{print $1}')", "a.py n1", []),
        ("a.py --tag \"it's $1 '\"", "a.py --tag x", None),
        ('a.py $MORE "$@"', "a.py -a -b", None),
        ('a.py "$@"\necho "$1"', "a.py -a", None),
    ],
)
def test_the_arguments_of_a_script_are_known_only_if_they_are_certain(
    line: str, expanded: str, expected: list[str] | None
) -> None:
    words = ["supervise", *shlex.split(expanded)]
    assert find_arguments(f"#!/bin/bash\nexec hpc-dl supervise {line}\n", words) == expected
