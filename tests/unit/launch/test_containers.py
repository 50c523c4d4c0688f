"""The command of ``hpc-dl supervise`` in containers, for which shell scripts stand in."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from hpc_dl.launch.rank.isolation import find_isolation
from hpc_dl.launch.slurm.user_command import WORKER, for_containers, may_lack_worker, with_worker

pytestmark = pytest.mark.system

SCRIPT = "import sys; print(sys.argv, sys.flags.optimize, 'hpc_dl' in sys.modules); sys.exit(3)"
JOB = {"SLURM_JOB_ID": "7", "HPC_DL_SUPERVISED_JOB": "7"}
#: Wrappers that pass on their arguments exactly, unquoted, and as `apptainer run` does.
WRAPPERS = [
    'exec "$@"',
    "exec $*",
    'for word; do line="$line \\"$word\\""; done; eval "exec $line"',
]


def start(folder, wrapper, *options, run="my run", name="apptainer"):
    (folder / "my run" / "slurm").mkdir(parents=True)
    (folder / "train.py").write_text(SCRIPT)
    given = ["bash", "-c", wrapper, name, sys.executable, *options, "train.py", "-m"]
    command = for_containers(with_worker(given), given, folder / run)
    return subprocess.run(
        command, cwd=folder, env=os.environ | JOB, capture_output=True, text=True, timeout=120
    )


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_a_python_without_the_package_runs_its_own_command(wrapper, tmp_path):
    done = start(tmp_path, wrapper, "-OSE", run="unmounted")
    assert (done.returncode, done.stdout) == (3, "['train.py', '-m'] 1 False\n"), done.stderr
    assert "has no hpc_dl" in done.stderr


def test_a_python_with_the_package_runs_the_worker(tmp_path):
    done = start(tmp_path, "exec $*", "-O")
    assert (done.returncode, done.stdout) == (3, "['train.py', '-m'] 1 True\n"), done.stderr


@pytest.mark.parametrize("wrapper", ['eval "$@"', 'bash -c "$*"'])
def test_outside_a_container_a_wrapper_may_evaluate_its_arguments(wrapper, tmp_path):
    done = start(tmp_path, wrapper, name="wrapper")
    assert (done.returncode, done.stdout) == (3, "['train.py', '-m'] 0 True\n"), done.stderr


@pytest.mark.parametrize(
    ("launcher", "is_container"),
    [
        ("srun /usr/bin/singularity exec a.sif", True),
        ("srun ./bind.sh podman run a", True),
        ("srun --container-image=a.sqsh", True),
        ("srun --environment a.toml", True),
        ("srun sh -c 'exec enroot start a \"$@\"' sh", True),
        ("srun", False),
        ("mpirun ./bind.sh conda run -n shifter2", False),
    ],
)
def test_only_a_container_is_probed_for_the_package(launcher, is_container):
    given = shlex.split(f"{launcher} python train.py --container docker")
    command = for_containers(with_worker(given), given, Path("/r"))
    assert may_lack_worker(command) == is_container
    assert (len(command) == len(given) + 3) != is_container


@pytest.mark.parametrize(
    ("wrapper", "run", "remedy"),
    [
        ('exec env -i "$@"', "my run", "--cleanenv"),
        ('exec "$@"', "unmounted", "--container-mounts"),
    ],
)
def test_an_isolated_rank_is_refused_before_its_script(wrapper, run, remedy, tmp_path):
    done = start(tmp_path, wrapper, run=run, name="wrapper")
    assert (done.returncode, done.stdout) == (1, "")
    assert remedy in done.stderr


def test_a_rank_that_mpirun_has_started_over_ssh_needs_no_variables_of_the_job(tmp_path):
    (tmp_path / "slurm").mkdir()
    assert not find_isolation(str(tmp_path), {"OMPI_COMM_WORLD_RANK": "1"})


def test_a_worker_that_the_user_has_named_is_started_directly():
    given = ["srun", "python", "-m", WORKER, "train.py"]
    assert for_containers(given, given, Path("/r")) == [
        *given[:2],
        "-Xhpc_dl_run_dir=/r",
        *given[2:],
    ]
    given[1] = "torchrun"
    assert for_containers(given, given, Path("/r")) == given
