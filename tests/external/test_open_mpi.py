"""`hpc-dl launch` with the real Open MPI 4 and 5. The schedulers' programs are stand-ins.

`make components` installs version 4. Both nodes of an allocation are this machine, and Open MPI
takes 127.0.0.2 for another one.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from harness.components import OPEN_MPI_4, require

from hpc_dl.launch.driver.mpirun import find_mpirun

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

Environment = dict[str, str]

#: The schedulers start a program with the job's GPU on that node. Only blaunch uses a shell.
PROGRAMS = {
    "ssh": "echo 'Permission denied (publickey).' >&2; exit 255",
    "blaunch": 'shift; CUDA_VISIBLE_DEVICES=3 exec sh -c "$*"',
    "pbs_tmrsh": 'shift; CUDA_VISIBLE_DEVICES=3 exec "$@"',
}
SUM = """
import os
from mpi4py import MPI
version = MPI.get_vendor()[1][0]
print(version, MPI.COMM_WORLD.allreduce(1), os.environ.get("CUDA_VISIBLE_DEVICES"))
"""
#: Open MPI 5 hangs in MPI calls between two daemons on one machine, also over ssh.
WITHOUT_MPI = "from os import environ as e; print(5, e['WORLD_SIZE'], e['CUDA_VISIBLE_DEVICES'])"
FAILS_ONCE = """
import os
if "HPC_DL_STARTED_BEFORE" in os.environ:
    print("of", os.environ["WORLD_SIZE"])
elif os.environ["RANK"] == "0":
    if os.environ["BREAKS"] == "yes":
        with open("bin/blaunch", "w") as program:
            program.write("#!/bin/sh\\nexit 255\\n")
    raise RuntimeError("CUDA error: unspecified launch failure")
"""


def site(version: int, scheduler: str, folder: Path) -> Environment:
    """Return the environment of a job on two nodes, with an Open MPI whose module is loaded."""
    environ = {**os.environ, "CUDA_VISIBLE_DEVICES": "1"}
    programs = find_mpirun().bin_directory
    if version == 4:
        require("open_mpi_4")
        programs = OPEN_MPI_4 / "bin"
        environ["MPI4PY_LIBMPI"] = str(OPEN_MPI_4 / "lib" / "libmpi.so.40")
    (folder / "bin").mkdir()
    for name, text in PROGRAMS.items():
        (folder / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / "bin" / name).chmod(0o755)
    environ["PATH"] = os.pathsep.join([str(folder / "bin"), str(programs), environ["PATH"]])
    # Two daemons on one machine would share the names of their shared memory.
    environ |= {"OMPI_MCA_btl": "self,tcp", "OMPI_MCA_btl_tcp_if_include": "lo"}
    if scheduler == "LSF":
        return environ | {"LSB_JOBID": "7", "LSB_MCPU_HOSTS": "localhost 1 127.0.0.2 1"}
    if scheduler == "PBS":
        (folder / "nodes").write_text("localhost\n127.0.0.2\n")
        return environ | {"PBS_JOBID": "7.server", "PBS_NODEFILE": str(folder / "nodes")}
    return environ


def launch(
    folder: Path, environ: Environment, script: str, *options: str
) -> "subprocess.CompletedProcess[str]":
    (folder / "train.py").write_text(script)
    command = [sys.executable, "-m", "hpc_dl.cli", "launch", "--timeout=200", *options, "train.py"]
    return subprocess.run(
        command,
        cwd=folder,
        env=environ,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )


@pytest.mark.parametrize(
    ("version", "scheduler"),
    [
        (4, "PBS"),
        pytest.param(5, "PBS", marks=pytest.mark.slow),
        pytest.param(5, "LSF", marks=pytest.mark.slow),
        pytest.param(4, "LSF", marks=pytest.mark.slow),
    ],
)
def test_ranks_start_inside_the_job(tmp_path: Path, version: int, scheduler: str) -> None:
    script = SUM if version == 4 else WITHOUT_MPI
    done = launch(tmp_path, site(version, scheduler, tmp_path), script, "--allocation")
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == [f"[0] {version} 2 1", f"[1] {version} 2 3"]


@pytest.mark.slow
def test_version_4_reports_a_failed_rank_on_one_machine(tmp_path: Path) -> None:
    script = SUM + "raise SystemExit(7 * MPI.COMM_WORLD.rank)"
    done = launch(tmp_path, site(4, "", tmp_path), script, "-n", "2", "--mpirun", "mpiexec")
    assert done.returncode == 7, done.stderr
    assert "[1] 4 2 1" in done.stdout
    assert "rank 1 failed with exit code 7" in done.stderr


@pytest.mark.parametrize(
    ("version", "scheduler", "breaks"),
    [
        (4, "PBS", False),
        pytest.param(5, "PBS", False, marks=pytest.mark.slow),
        pytest.param(4, "LSF", True, marks=pytest.mark.slow),
        pytest.param(5, "LSF", True, marks=pytest.mark.slow),
    ],
)
def test_without_ssh_a_restart_drops_only_a_broken_node(
    tmp_path: Path, version: int, scheduler: str, breaks: bool
) -> None:
    environ = site(version, scheduler, tmp_path) | {"BREAKS": "yes" if breaks else "no"}
    done = launch(tmp_path, environ, FAILS_ONCE, "--allocation")
    assert done.returncode == 0, done.stderr
    assert ("127.0.0.2 is at fault" in done.stderr) == breaks
    assert f"of {1 if breaks else 2}" in done.stdout
