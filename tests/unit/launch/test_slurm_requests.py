"""What people type after `submit` and `resume` is accepted, or refused without leaving a trace."""

import re
from pathlib import Path
from shutil import copytree

import pytest

from hpc_dl.cli.run_status import last_error
from hpc_dl.cluster.launcher_env import find_place
from hpc_dl.launch.protocol import ExitReport
from hpc_dl.launch.rank import outcome
from hpc_dl.launch.slurm import record
from hpc_dl.launch.slurm.render import templates
from unit.launch.test_slurm_submission import here, hpc_dl, write_history  # noqa: F401

pytestmark = pytest.mark.system


@pytest.fixture
def project(here: Path) -> Path:  # noqa: F811
    """The working directory, with stand-ins for Slurm's programs."""
    (here / "train.sh").write_text("#!/usr/bin/env bash\npython train.py\n")
    return here


def dry_run(line: str) -> str:
    done = hpc_dl("submit", "--dry-run", *line.split())
    assert done.exit_code == 0, done.output
    return done.stdout


def resources(script: str) -> str:
    """Return the options of a job script that request ranks, cores, GPUs and memory."""
    return " ".join(re.findall(r"^#SBATCH --((?:nodes|ntasks|cpus|g|mem).*)", script, re.MULTILINE))


def tree(folder: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


GPU, JUWELS, LUMI = "--site generic-gpu", "--site juwels-like", "--site lumi-like"


@pytest.mark.parametrize(
    ("line", "nodes", "ranks", "cores", "others"),
    [
        ("--gpus-per-node 4", 1, 4, 1, "gpus-per-node=4"),
        ("--gpus-per-node 4 --tasks-per-node 1", 1, 1, 1, "gpus-per-node=4"),
        ("--gpus-per-node 4 --ntasks-per-node 2", 1, 2, 1, "gpus-per-node=4"),
        ("--gpus-per-node 4 --gpus-per-task 2", 1, 2, 1, "gpus-per-node=4 gpus-per-task=2"),
        ("--gres gpu", 1, 1, 1, "gres=gpu"),
        (f"{GPU} --gpus-per-node a100:8", 1, 8, 8, "gpus-per-node=a100:8"),
        (f"{GPU} --gpus-per-node 0", 1, 4, 8, ""),
        (f"{GPU} --gres gpu:h100:2,nvme:1", 1, 2, 8, "gres=gpu:h100:2,nvme:1"),
        (f"{GPU} --sbatch-arg=--gres=gpu:1", 1, 1, 8, "gres=gpu:1"),
        (f"{GPU} --gres nvme:1", 1, 4, 8, "gpus-per-node=4 gres=nvme:1"),
        (f"{GPU} --nodes 2 --gpus 4", 2, 2, 8, "gpus-per-node=2"),
        (f"{GPU} --nodes 2 --ntasks 2", 2, 1, 8, "gpus-per-node=4"),
        (f"{GPU} --gpus-per-task 1", 1, 4, 8, "gpus-per-task=1"),
        (f"{GPU} --cpus-per-gpu 6 --tasks-per-node 2", 1, 2, 12, "gpus-per-node=4"),
        (f"{GPU} --sbatch-arg=--ntasks-per-gpu=2", 1, 8, 8, "gpus-per-node=4"),
        (f"{JUWELS} --gpus-per-node 2", 1, 2, 12, "gpus-per-node=2"),
        (f"{JUWELS} --gres gpu:1", 1, 1, 12, "gres=gpu:1"),
        (f"{JUWELS} --gres nvme:1", 1, 4, 12, "gres=gpu:4,nvme:1"),
        (f"{LUMI} --mem-per-gpu 60G", 1, 8, 7, "gpus-per-node=8 mem-per-gpu=60G"),
        (f"{LUMI} --sbatch-arg=--mem=1G", 1, 8, 7, "gpus-per-node=8 mem=1G"),
    ],
)
def test_a_request_replaces_the_profiles(
    project: Path, line: str, nodes: int, ranks: int, cores: int, others: str
) -> None:
    script = dry_run(f"train.py {line}")
    expected = f"nodes={nodes} ntasks-per-node={ranks} cpus-per-task={cores} {others}"
    assert resources(script) == expected.strip()
    assert f"preflight --ranks={nodes * ranks} " in script


def test_a_profile_may_choose_its_own_ranks(project: Path) -> None:
    for text, ranks in (("gpus_per_node = 4", 8), ("gpus_per_node = 4\ntasks_per_node = 1", 1)):
        (project / "own.toml").write_text(text)
        assert f"per-node={ranks} cpus" in resources(
            dry_run("train.py --site own.toml --gres gpu:8")
        )


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("train.py --gpus-per-node 4 --gres gpu:2", "=4 and --gres=gpu:2 contradict"),
        ("train.py --gpus-per-node 4 --gpus 4 --nodes 2", "contradict"),
        ("train.py --nodes 2 --sbatch-arg=-N4", "nodes=2 and -N4 contradict"),
        ("train.py --tasks-per-node 2 --ntasks 3", "contradict"),
        ("train.py --mem 1G --mem-per-cpu 1G", "--mem-per-cpu=1G and --mem=1G contradict"),
        ("train.py --cpus-per-task 2 --cpus-per-gpu 2 --gpus 1", "contradict"),
        ("train.py --nodes 2 --gpus 3", "GPUs do not spread evenly"),
        ("train.py --gpus-per-node 2 --gpus-per-task 1 --tasks-per-node 4", "need more than the 2"),
        ("train.py --cpus-per-gpu 2", "needs GPUs"),
        ("-m no_such.module", "there is no module 'no_such.module'"),
        ("-m hpc_dl.jobs.digts", "there is no module 'hpc_dl.jobs.digts'"),
        ("-m email", "there is no module 'email.__main__'"),
        ("train.py -m lr=1,2", "If -m is an option of the script, put it after `--`"),
        ("missing.py", "there is no script 'missing.py'"),
        ("broken.py", "broken.py is not valid Python"),
        ("a.ipynb", "is a notebook"),
        ("train.py --shell-per node", "is for shell scripts"),
        ("train.sh --nodes 2", "--shell-per rank  for each rank"),
        ("train.sh --gres gpu:2", "--shell-per node  on each node"),
        ("train.sh --shell-per node --tasks-per-node 2", "contradict"),
        ("train.sh --shell-per rank --elastic", "needs a Python script"),
        ("train.sh --shell-per job --stage-env", "requires --shell-per rank"),
        ("z.sh", "is a zsh script"),
        ("windows.sh", "dos2unix"),
        ("signal.sh", "would reach the supervisor"),
    ],
)
def test_bad_input_is_refused_and_leaves_nothing(project: Path, line: str, message: str) -> None:
    files = {"broken.py": "def f(:", "a.ipynb": "{}", "z.sh": "#!/bin/zsh\n"}
    files |= {"windows.sh": "echo\r\n", "signal.sh": "#SBATCH --signal=B:USR1@60\n"}
    for name, text in files.items():
        (project / name).write_bytes(text.encode())
    before = tree(project)
    for more in (["--dry-run"], []):
        done = hpc_dl("submit", *line.split(), *more)
        assert (done.exit_code, done.stdout) == (2, ""), done.output
        assert message in done.stderr
    assert tree(project) == before


def test_modules_are_found_without_running_their_packages(project: Path) -> None:
    (project / "space" / "own").mkdir(parents=True)
    (project / "space" / "own" / "__init__.py").write_text("raise SystemExit")
    (project / "space" / "own" / "__main__.py").touch()
    for name in ("train", "space.own", "hpc_dl.jobs.digits", "json.tool"):
        assert f"worker -m {name}\n" in dry_run(f"-m {name}")
    elsewhere = hpc_dl("submit", "-m", "theirs", "--set", "activate=conda activate dl")
    assert elsewhere.exit_code == 0
    assert "Warning: there is no module 'theirs'" in elsewhere.stderr


def test_a_job_that_sbatch_rejects_changes_nothing(project: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "run")
    write_history(project / "run", "saved", "saved")
    copytree(project / "run", project / "done")
    write_history(project / "done", "finished", "finished")
    (project / "train.py").write_text("edited = True")
    (project / "asked").touch()
    (project / "bin" / "sbatch").write_text("#!/bin/sh\necho 'Invalid partition name' >&2; exit 1")
    before = tree(project)
    for line in (
        "submit train.py",
        "sweep train.py --grid lr=1,2",
        "submit train.py --run-dir a/b/c",
        "submit train.py --run-dir run --nodes 2",
        "resume run --nodes 2 --code current",
        "resume done -- --epochs 9",
    ):
        assert "Invalid partition name" in hpc_dl(*line.split()).output
        (project / "asked").write_text("")
        assert tree(project) == before, line


def test_a_job_that_may_be_queued_keeps_its_files(project: Path) -> None:
    (project / "bin" / "sbatch").write_text("#!/bin/sh\necho 'Socket timed out' >&2; exit 1")
    assert "queued anyway" in hpc_dl("submit", "train.py").output
    assert list(project.glob("runs/*/slurm/supervisor.py"))


@pytest.mark.parametrize("template", templates())
def test_a_printed_script_has_at_most_100_lines(project: Path, template: str) -> None:
    needed = {"array": "--array 0-99", "container": "--set image=a.sif", "elastic": "--grow 2"}
    staging = "" if template == "container" else "--stage-data bin --stage-env"
    for site in ("frontier-like", "lumi-like"):  # the longest profiles
        line = f"train.py --site {site} --template {template} --nodes 2 --account a {staging}"
        assert len(dry_run(f"{line} {needed.get(template, '')}").splitlines()) <= 100, site


def test_a_short_option_of_sbatch_gets_its_long_name(project: Path) -> None:
    assert "For sbatch's -N, use --nodes" in hpc_dl("submit", "-N2", "train.py").output
    assert "sbatch's" not in hpc_dl("submit", "train.py", "-b", "2").output


def test_a_terminated_peer_is_not_the_last_error(tmp_path: Path) -> None:
    first = "srun: error: n1: task 0: Bus error"
    (tmp_path / "log").write_text(f"{first}\nsrun: error: n2: task 1: Terminated\n")
    assert last_error(tmp_path / "log") == first


def test_a_long_error_keeps_the_remedy_at_its_end(tmp_path: Path) -> None:
    error = f"CheckpointError: {'word ' * 1000}set HPC_DL_CONTINUE_FROM=/{'long/' * 40}"
    (tmp_path / "log").write_text(error)
    recorded = outcome._describe_crash(ExitReport(1, error), "worker", find_place(), "").text
    for shown in (last_error(tmp_path / "log"), recorded):
        assert (shown[:100], shown[-250:]) == (error[:100], error[-250:])
        assert len(shown) <= 1000


def test_hydras_arguments_need_no_dashes(project: Path) -> None:
    script = dry_run("train.py lr=0.1 --nodes 2 +a.b=[1,2] ~c d=${e} -- -m")
    assert "worker train.py lr=0.1 '+a.b=[1,2]' '~c' 'd=${e}' -m\n" in script


def test_a_shell_script_runs_per_rank_node_or_job(project: Path) -> None:
    shell = f"-m hpc_dl.launch.shell {project}/train.sh x\n"
    for per, ranks, cores, start in (
        ("rank", 8, 7, '"${launch[@]}" python3 -m hpc_dl.launch.worker'),
        ("node", 1, 56, '"${launch[@]}" python3'),
        ("job", 1, 56, "python3"),
    ):
        script = dry_run(f"train.sh x {LUMI} --nodes 2 --shell-per {per}")
        assert f"ntasks-per-node={ranks} cpus-per-task={cores} gpus-per-node=8" in resources(script)
        assert f"run_step {start} {shell}" in script
        assert ("mask_cpu" in script) == ("OMP_NUM_THREADS" in script) == (per == "rank")
        assert "--restarts=0" in script
        assert "--signal" not in script
        assert "HANG_TIMEOUT" not in script
    restarted = dry_run("train.sh --set restarts=5")
    assert "--signal=B:USR1@120" in restarted
    assert "shell --forward" in restarted


def test_an_sbatch_script_brings_its_own_options(project: Path) -> None:
    (project / "job.slurm").write_text(
        "#!/bin/bash\n#SBATCH -N 2 --time 3:00:00  # long\n\n# GPUs\n#SBATCH --gres=gpu:2\n"
        "#SBATCH -c16\n#SBATCH -o own.log\n#SBATCH --comment='a b' --exclusive\n"
        "#SBATCH --array=0-3\nsrun torchrun train.py\n#SBATCH --mem=1G\n"
    )
    script = dry_run(f"job.slurm {GPU} --nodes 4")
    assert resources(script) == "nodes=4 ntasks-per-node=1 cpus-per-task=16 gres=gpu:2"
    for line in ("--time=3:00:00", "--exclusive", '"--comment=a b"', "--array=0-3"):
        assert f"#SBATCH {line}\n" in script
    assert "own.log" not in script
    assert "/$SLURM_ARRAY_TASK_ID" in script


@pytest.mark.parametrize(
    ("lines", "options", "expected"),
    [
        ("--ntasks=16 --gpus-per-task=1", "", "cpus-per-task=1 gpus-per-task=1 ntasks=16"),
        ("--gpus=8 --ntasks=8 --cpus-per-gpu=4", "", "cpus-per-task=4 ntasks=8 gpus=8"),
        ("--nodelist=a,b", "", "ntasks-per-node=1 cpus-per-task=1"),
        ("--ntasks=8 --ntasks-per-node=4", "", "nodes=2 ntasks-per-node=4 cpus-per-task=1"),
        ("--ntasks=8", "--tasks-per-node 2", "ntasks-per-node=2 cpus-per-task=1"),
        ("--ntasks=8", "--nodes 1", "nodes=1 ntasks-per-node=8 cpus-per-task=1"),
    ],
)
def test_a_batch_script_gets_only_the_stated_limit_and_nodes(
    project: Path, lines: str, options: str, expected: str
) -> None:
    (project / "job.sh").write_text(f"#!/bin/bash\n#SBATCH {lines}\nsrun python train.py\n")
    script = dry_run(f"job.sh {options}")
    assert resources(script) == expected
    assert "--time" not in script


def test_a_run_that_has_left_its_nodes_to_slurm_is_resumed(project: Path) -> None:
    (project / "job.sh").write_text("#!/bin/bash\n#SBATCH --ntasks=8 --gpus=8\nsrun train\n")
    hpc_dl("submit", "job.sh", "--run-dir", "run")
    for options, expected in (
        ("--time 5", "cpus-per-task=1 ntasks=8 gpus=8"),
        ("--nodes 2", "nodes=2 ntasks-per-node=4 cpus-per-task=1 gpus-per-node=4"),
    ):
        done = hpc_dl("resume", "run", *options.split())
        assert resources((project / "run" / "job.sbatch").read_text()) == expected, done.output


@pytest.mark.parametrize("script", ["train.py", "train.sh --shell-per rank"])
def test_a_run_is_resumed_with_other_resources(
    project: Path, monkeypatch: pytest.MonkeyPatch, script: str
) -> None:
    """Its script is then that of a submission with them, from wherever it is resumed."""
    first = f"submit {script} {JUWELS} --run-dir run --ntasks 4 --set environment.A=1"
    hpc_dl(*first.split(), "--mem-per-cpu", "1G", "--", "--lr", "1")
    changes = ("--time", "2", "--mem", "9G", "--nodes", "3")
    with monkeypatch.context() as patch:
        patch.chdir(project / "bin")
        assert hpc_dl("resume", "../run", *changes, "--", "--epochs", "9").exit_code == 0
    assert hpc_dl("resume", "run").exit_code == 0
    resumed, saved = (project / "run" / "job.sbatch").read_text(), record.read(project / "run")
    assert (len(saved.jobs), saved.settings["nodes"]) == (3, 3)
    again = first.replace("--ntasks", "--tasks-per-node").split()
    assert hpc_dl(*again, *changes, "--", "--lr", "1", "--epochs", "9").exit_code == 0
    assert resumed == (project / "run" / "job.sbatch").read_text()


def test_a_finished_run_continues_with_more_arguments(project: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "run")
    write_history(project / "run", "finished", "finished")
    for more in ((), ("--time", "9"), ("--code", "current")):
        assert "-- --epochs 100" in hpc_dl("resume", "run", *more).output
    assert hpc_dl("resume", "run", "trainer.max_epochs=9").exit_code == 0
    assert record.outcome(project / "run") == ""
    assert record.history(project / "run")
    assert "train.py trainer.max_epochs=9\n" in (project / "run" / "job.sbatch").read_text()


def test_the_finished_tasks_of_a_sweep_continue_too(project: Path) -> None:
    hpc_dl("sweep", "train.py", "--grid", "lr=1,2", "--run-dir", "run")
    (project / "run" / "0").mkdir()
    write_history(project / "run" / "0", "finished", "finished")
    assert hpc_dl("resume", "run", "--time", "9").exit_code == 0
    assert record.outcome(project / "run" / "0") == "finished"
    assert hpc_dl("resume", "run", "--", "--epochs=9").exit_code == 0
    assert record.outcome(project / "run" / "0") == ""
    assert "settings=(--lr=2)" in (project / "run" / "job.sbatch").read_text()


def test_checkpoints_are_found_by_the_job_id(project: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "runs/a")
    (project / "runs/a/checkpoints/step-000000001.1").mkdir(parents=True)
    (job,) = record.read(project / "runs/a").jobs
    by_path = hpc_dl("checkpoint", "ls", "--json", "runs/a").output
    assert hpc_dl("checkpoint", "ls", "--json", job).output == by_path


def test_an_edited_job_script_is_not_replaced(project: Path) -> None:
    hpc_dl("submit", "train.py", "--run-dir", "run")
    with (project / "run" / "job.sbatch").open("a") as file:
        file.write("# mine\n")
    assert "was edited" in hpc_dl("resume", "run", "--nodes", "2").output
    assert hpc_dl("resume", "run").exit_code == 0


def test_a_run_of_the_first_release_takes_new_options(project: Path) -> None:
    copytree(Path(__file__).parents[2] / "golden" / "released" / "run", project / "run")
    script = project / "run" / "job.sbatch"
    script.write_text(old := script.read_text().replace("FOLDER", str(project)))
    done = hpc_dl("resume", "run", "--nodes", "4", "--", "--epochs", "9")
    assert done.exit_code == 0, done.output
    assert "#SBATCH --nodes=4\n" in script.read_text()
    assert "train.py --epochs 2 --epochs 9\n" in script.read_text()
    assert re.findall("export PATH=.*", old)[-1] in script.read_text()
    assert "SNAPSHOT" not in script.read_text()
    assert (project / "run" / "slurm" / "job-1.sbatch").read_text() == old
