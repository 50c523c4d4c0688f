"""Allocations are read, ranks are placed in them, and ranks find their nodes.

The schedulers' programs are stand-ins here. tests/cluster/test_allocation.py uses a real Slurm.
"""

import io
import json
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from hpc_dl.cluster import task_map
from hpc_dl.cluster.framework_variables import LAUNCH_HOSTS, framework_variables
from hpc_dl.cluster.launcher_env import find_place, find_starter, mpi_remedy
from hpc_dl.errors import MissingComponentError, OptionError
from hpc_dl.launch.driver import allocation
from hpc_dl.launch.driver.allocation import (
    DIALECTS,
    Allocation,
    require_allocation,
    single_node_notice,
)
from hpc_dl.launch.driver.hosts import host_options, run_on_hosts, shared_variables, with_host_file
from hpc_dl.launch.driver.job import Job
from hpc_dl.launch.driver.job_result import JobResult
from hpc_dl.launch.driver.mpirun import Mpirun, mpi_family
from hpc_dl.launch.driver.request import Request, plan_job
from hpc_dl.launch.driver.screen import Screen
from hpc_dl.launch.driver.stop_timer import Step, StopTimer
from hpc_dl.launch.protocol import REPORT_PREFIX, ExitReport, encode
from hpc_dl.launch.rank.keeper import STATUS_PREFIX

Environment = dict[str, str]
Install = Callable[[str, str], None]

SLURM = {"SLURM_JOB_NODELIST": "n[1-2]", "SLURM_JOB_CPUS_PER_NODE": "32(x2)"}
FLUX = """case $2 in
    security.owner) echo ${OWNER:-$(/usr/bin/id -u)};;
    hostlist) echo 'n[1-2]';;
    list) echo 2 64 8;;
    taskmap) echo asked >>"$0.log"; printf 'n1: 0,2,4\\nn2: 1,3\\n';;
esac"""


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Install:
    """Put a shell script on an otherwise empty PATH."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(allocation, "count_gpus", lambda: 0)
    task_map._ask_flux.cache_clear()

    def install(name: str, text: str) -> None:
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)

    return install


def find(environ: Environment) -> Allocation:
    return require_allocation(None, {**environ, "PATH": os.environ["PATH"]})


def options(found: Allocation, ranks: int | None = None, per_node: int | None = None) -> str:
    return " ".join(found.command(found.place(ranks, per_node, None), {})[1:])


def pbs(folder: Path, *lines: str) -> Environment:
    (folder / "nodefile").write_text("".join(f"{line}\n" for line in lines))
    return {"PBS_JOBID": "7.server", "PBS_NODEFILE": str(folder / "nodefile")}


@pytest.mark.parametrize(
    ("more", "hosts", "cores"),
    [
        ({"SLURM_TASKS_PER_NODE": "32(x2)"}, ["n1:1", "n2:1"], 32),
        ({"SLURM_GPUS_ON_NODE": "4"}, ["n1:4", "n2:4"], 8),
        ({"SLURM_GPUS_PER_NODE": "a100:2"}, ["n1:2", "n2:2"], 16),
        ({"SLURM_NTASKS": "3", "SLURM_TASKS_PER_NODE": "2,1"}, ["n1:2", "n2:1"], 16),
        (
            {"SLURM_NTASKS": "4", "SLURM_TASKS_PER_NODE": "2(x2)", "SLURM_GPUS_ON_NODE": "4"}
            | {"SLURM_CPUS_PER_TASK": "7"},
            ["n1:2", "n2:2"],
            7,
        ),
    ],
)
def test_slurm_starts_the_requested_tasks_or_one_rank_per_gpu(
    install: Install, more: Environment, hosts: list[str], cores: int
) -> None:
    install("srun", "")
    found = find(SLURM | more)
    assert found.place(None, None, None) == hosts
    assert f"--cpus-per-task={cores} " in options(found)
    assert ("--gpu-bind=none" in options(found)) == any("GPUS" in name for name in more)


def test_slurm_nodes_with_different_gpus_need_a_number(install: Install) -> None:
    install("srun", "")
    lines = ("gpu:a100:4(IDX:0-3),nvme:1", "gpu:a100:2(IDX:0,2)")
    install("scontrol", "".join(f"echo '   Nodes=n CPU_IDs=0 Mem=0 GRES={g}'\n" for g in lines))
    found = find(SLURM | {"SLURM_JOB_ID": "7"})
    with pytest.raises(OptionError, match="--nproc-per-node N"):
        found.place(None, None, None)
    assert found.place(None, 2, None) == ["n1:2", "n2:2"]


def test_a_large_allocation_has_a_short_command(install: Install) -> None:
    install("srun", "")
    found = find({"SLURM_JOB_NODELIST": "nid[00001-02048]", "SLURM_GPUS_ON_NODE": "4"})
    environment = {LAUNCH_HOSTS: "a long list"}
    command = found.command(found.place(None, None, None), environment)
    assert "--ntasks=8192" in command
    assert len("".join([*command[1:], *environment.values()])) < 200


def test_flux(install: Install, monkeypatch: pytest.MonkeyPatch) -> None:
    install("flux", FLUX)
    found = find({"FLUX_URI": "local:///none"} | SLURM)
    assert "--tasks-per-node=4 --gpus-per-node=4" in options(found)
    assert "--ntasks=3" in options(found, 3)
    assert "-oexit-timeout=none" in options(found)
    with pytest.raises(OptionError, match="not in an allocation"):
        find({"FLUX_URI": "local:///none", "FLUX_JOB_ID": "f1"})
    monkeypatch.setenv("OWNER", str(os.getuid() + 1))  # The instance of the whole machine.
    with pytest.raises(OptionError, match="not in an allocation"):
        find({"FLUX_URI": "local:///none"})


def test_pbs(install: Install, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    environ = pbs(tmp_path, "b.site", "a.site", "b.site")
    install("mpiexec", "echo HYDRA build details")
    found = find(environ)
    assert (found.launcher, found.place(None, None, None)) == ("mpirun", ["b.site:2", "a.site:1"])
    install("mpiexec", "echo mpiexec version 1.8.0")
    with pytest.raises(OptionError, match="same number of ranks"):
        options(find(environ))
    monkeypatch.setattr(allocation, "count_gpus", lambda: 4)
    assert options(find(environ)).startswith("-n 8 --ppn 4 --hosts b.site,a.site ")


def test_pals_is_preferred_to_the_wheel(
    install: Install, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "env").mkdir()
    install("env/mpiexec", "echo 'mpiexec (Open MPI) 5.0.11'")
    install("mpiexec", "echo mpiexec version 1.8.0")
    monkeypatch.setattr(sys, "executable", str(tmp_path / "env" / "python"))
    environ = pbs(tmp_path, "a", "b") | {"PATH": f"{tmp_path}/env:{tmp_path}"}
    found = require_allocation(None, environ)
    assert (found.launcher, found.program) == ("pals", str(tmp_path / "mpiexec"))
    assert found.shell_command("b", "true")[:5] == [found.program, "-n", "1", "--hosts", "b"]
    assert "--cpu-bind" in found.command(["a:1"], {})
    assert "--cpu-bind" not in found.command(["a:1"], {}, ["--cpu-bind=list:1-8"])
    assert require_allocation(f"{tmp_path}/env/mpiexec", environ).launcher == "mpirun"


def test_open_mpi_keeps_a_remote_shell_that_the_user_has_chosen(install: Install) -> None:
    site, path = Allocation("LSF", ["a"], [1]), {"PATH": os.environ["PATH"]}

    def added(environment: Environment, *given: str) -> Environment:
        site.open_mpi_options(changed := dict(environment), given)
        return dict(changed.items() - environment.items())

    assert not added(path)
    install("blaunch", "")
    assert added(path)["PRTE_MCA_plm_ssh_agent"] == "blaunch"
    assert not added(path | {"OMPI_MCA_plm_rsh_agent": "ssh"})
    assert not added(path, "--prtemca", "plm_ssh_agent", "ssh")


@pytest.mark.parametrize(
    ("version", "option", "line"),
    [("", "--hostfile", "{}"), ("Open MPI", "--hostfile", "{} slots=12"), ("Hydra", "-f", "{}")],
)
def test_all_nodes_of_aurora_fit_into_a_command(version: str, option: str, line: str) -> None:
    names = [
        f"x{n // 16:04}c{n % 8}s{n % 16}b0n0.hsn.cm.machine.lab.invalid" for n in range(10_624)
    ]
    site = Allocation("PBS", names, [12] * len(names), launcher="mpirun" if version else "pals")
    mpirun = Mpirun(Path("mpiexec"), mpi_family(version) or "openmpi", version, "PATH")
    hosts, size = site.place(None, None, None), 12 * len(names)
    request = Request(
        __file__, ranks=size, hosts=hosts, allocation=replace(site, program="mpiexec")
    )
    job = plan_job(request, mpirun if version else None, {})
    with with_host_file(job.command) as command:
        subprocess.run(["/bin/sh", "-c", ":", *command], env=job.environment, check=True)
        listed = Path(command[command.index(option) + 1]).read_text()
    assert listed.splitlines() == [line.format(name) for name in names]
    rank = {**job.environment, **hydra(size - 1, size, 11, 12)}
    found = framework_variables(find_place(rank), rank)
    assert (found["MASTER_ADDR"], found["GROUP_RANK"]) == (names[0], "10623")


@pytest.mark.parametrize(
    ("threads", "ncpus", "given", "expected"),
    [
        ("64", "64", {}, "16"),
        ("4", "4", {}, "4"),  # ompthreads=4
        ("32", "64", {}, "32"),
        ("64", "64", {"OMP_NUM_THREADS": "64"}, "64"),
    ],
)
def test_ranks_share_the_threads_that_pbs_has_set(
    monkeypatch: pytest.MonkeyPatch, threads: str, ncpus: str, given: Environment, expected: str
) -> None:
    monkeypatch.setattr("hpc_dl.launch.processes.cores", lambda: 64)
    environ = {"PBS_JOBID": "7", "OMP_NUM_THREADS": threads, "NCPUS": ncpus}
    for ranks, hosts in ((4, []), (8, ["a:4", "b:4"])):
        request = Request(__file__, ranks=ranks, hosts=hosts, environment=given)
        assert plan_job(request, None, environ).environment["OMP_NUM_THREADS"] == expected


def test_lsf(install: Install) -> None:
    environ = {"LSB_MCPU_HOSTS": "launch 1 a 42 b 42 "}
    assert find(environ).place(None, None, None) == ["launch:1", "a:42", "b:42"]
    install("jsrun", "echo 'GPU 0: V100'; echo 'GPU 1: V100'")
    assert options(find(environ)).startswith("--nrs 2 --rs_per_host 1 --tasks_per_rs 2 ")


def test_refusals(install: Install, tmp_path: Path) -> None:
    with pytest.raises(OptionError, match="salloc"):
        find({})
    with pytest.raises(OptionError, match=r"PBS_NODEFILE=.* cannot be read"):
        find({"PBS_NODEFILE": str(tmp_path / "missing")})
    with pytest.raises(MissingComponentError, match="srun is not on PATH"):
        find(SLURM)
    install("srun", "")
    step = SLURM | {"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "2"}
    with pytest.raises(OptionError, match="once"):
        find(step)
    with pytest.raises(OptionError, match="only 2 node"):
        find(step | {"SLURM_PTY_PORT": "1"}).place(None, None, 3)


def test_the_notice_names_the_node_that_is_used(install: Install, tmp_path: Path) -> None:
    install("flux", FLUX)
    here = socket.gethostname()
    login = {"SLURM_JOB_NODELIST": "n1"}
    others = ({"FLUX_URI": "local:///none"}, {"LSB_MCPU_HOSTS": "a 1 b 1"}, pbs(tmp_path, "a", "b"))
    for environ in (SLURM, login, *others):
        assert f"one node, {here}," in single_node_notice(environ)
        assert "--allocation" in single_node_notice(environ)
    for environ in ({}, login | {"SLURMD_NODENAME": "n1"}, pbs(tmp_path, here, here)):
        assert single_node_notice(environ) == ""


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [(["a:2", "b:2", "c:1"], "-hosts a,b,c -ppn 2 "), (["a:1", "b:2"], "-hosts a:1,b:2 -prepend")],
)
def test_mpich_takes_hosts(hosts: list[str], expected: str) -> None:
    hydra = Mpirun(Path("mpiexec"), "hydra", "Hydra 4.2", "PATH")
    assert " ".join(host_options(hosts, hydra)).startswith(expected)


def test_other_hosts_get_the_variables_that_are_not_about_this_one() -> None:
    own = ("HOSTNAME", "TMPDIR", "CUDA_VISIBLE_DEVICES", "PBS_NODENUM", "BASH_FUNC_module%%")
    shared = ["PATH", "LD_LIBRARY_PATH", "NCCL_DEBUG", "OMP_NUM_THREADS"]
    assert shared_variables(dict.fromkeys([*own, *shared], "")) == shared


# --- the launchers' output --------------------------------------------------------------


def replay(folder: Path, launcher: str, text: bytes, code: int) -> tuple[int, str, list[str]]:
    (folder / "output").write_bytes(text)
    command = ["sh", "-c", f'cat "$0" >&2; exit {code}', str(folder / "output")]
    shown = io.BytesIO()
    screen = Screen(shown, shown, prefix=True, colour=(False, False), terminal=False)
    result = run_on_hosts(Job(command, os.environ, 2, 60), screen, DIALECTS[launcher])
    screen.close()
    return result.code, result.message, shown.getvalue().decode().splitlines()


@pytest.mark.parametrize(
    ("launcher", "label"),
    [("srun", b" 1: "), ("flux", b"1: "), ("pals", b"x3.hsn.site 1: "), ("jsrun", b"4: 1: ")],
)
def test_labels_become_prefixes(tmp_path: Path, launcher: str, label: bytes) -> None:
    report = REPORT_PREFIX + encode(ExitReport(3, "no data"))
    text = b"waiting for nodes\n" + label + b"10%\r20%\n" + label + b"\n" + label + report
    code, message, lines = replay(tmp_path, launcher, text, 1)
    assert (code, lines) == (3, ["waiting for nodes", "[1] 20%"])
    assert message.startswith("rank 1 failed with exit code 3: no data")


@pytest.mark.parametrize(
    ("launcher", "line", "code"),
    [
        ("srun", "srun: error: n2: task 1: Killed", 137),
        ("srun", "srun: error: n2: task 1: Out Of Memory", 137),
        ("srun", "srun: error: n2: tasks 1-3: Segmentation fault (core dumped)", 139),
        ("srun", "srun: error: n2: task 1: Exited with exit code 7", 7),
        ("flux", "python: task rank 1 on host n2 failed (Killed) and exit-on-error is set", 137),
        ("flux", "python: task rank 1 on host n2 failed (Exit 7) and exit-on-error is set", 7),
        ("pals", "n2.site: rank 1 died from signal 9\nn1.site: rank 0 died from signal 15", 137),
        ("pals", "n2.site: rank 1 died from signal 11 and dumped core", 139),
        ("pals", "n2.site: rank 1 exited with code 7", 7),
    ],
)
def test_a_lost_rank_is_named(tmp_path: Path, launcher: str, line: str, code: int) -> None:
    label = b"n1.site 0: " if launcher == "pals" else b"0: "
    peer = label + REPORT_PREFIX + encode(ExitReport(1, "connection closed"))
    found, message, _ = replay(tmp_path, launcher, peer + line.encode() + b"\n", 143)
    assert found == code
    assert message.startswith("rank 1 failed")


def replay_keepers(folder: Path, lines: list[tuple[int, bytes]], last: bytes = b"") -> JobResult:
    """Return the result of a job whose mpirun prints the ranks' lines, and then its own."""
    tagged = b"".join(b"[0,%d]<stderr>: %s" % line for line in lines)
    (folder / "output").write_bytes(tagged + last)
    command = ["sh", "-c", "trap '' ALRM; cat \"$0\" >&2; exit 14", str(folder / "output")]
    screen = Screen(io.BytesIO(), io.BytesIO(), prefix=True, colour=(False, False), terminal=False)
    return run_on_hosts(Job(command, os.environ, 2, 60, has_keepers=True), screen)


#: Open MPI aborts rank 0, because rank 1 on another node has exited.
ABORTED = [
    (0, b" [h1:00000] *** An error occurred in Socket closed\n"),
    (0, STATUS_PREFIX + b"14\n"),
]
RAISED = [(1, REPORT_PREFIX + encode(ExitReport(1, "KeyError: 'loss'")))]
CRASHED = [(1, STATUS_PREFIX + b"-11\n")]


@pytest.mark.parametrize(
    ("lines", "code", "message"),
    [
        (RAISED + ABORTED, 1, "rank 1 failed with exit code 1: KeyError: 'loss'"),
        (ABORTED + RAISED, 1, "rank 1 failed with exit code 1: KeyError: 'loss'"),
        (CRASHED + ABORTED, 139, "rank 1 was killed by signal 11"),
        (ABORTED + CRASHED, 139, "rank 1 was killed by signal 11"),
        # Without Open MPI's message, rank 0 has crashed, and rank 1's error may follow from that.
        (RAISED + ABORTED[1:], 14, "rank 0 ended the job with exit code 14"),
    ],
    ids=["exception", "late exception", "crash", "late crash", "control"],
)
def test_a_rank_that_has_lost_its_peer_is_not_the_cause(
    tmp_path: Path, lines: list[tuple[int, bytes]], code: int, message: str
) -> None:
    result = replay_keepers(tmp_path, lines)
    assert result.code == code
    assert result.message.startswith(message)


def test_mpirun_names_the_lost_node_of_a_peer_that_reports_nothing(tmp_path: Path) -> None:
    lost = "PRTE has lost communication with a remote daemon on node h2"
    result = replay_keepers(tmp_path, ABORTED, lost.encode() + b"\n")
    assert (result.code, result.mpirun_output) == (14, lost)


def test_the_timer_waits_briefly_for_the_peer_of_an_aborted_rank() -> None:
    timer = StopTimer(3, 30.0, 0.0, 1.0, print)
    timer.observe_exits(0.0, {}, {0: 14}, {0})
    assert not list(timer.due_steps(0.0))
    assert list(timer.due_steps(3.0)) == [Step.TERMINATE_PEERS]
    # A rank that the launcher has terminated is not the cause either.
    timer.observe_exits(3.0, {}, {0: 14, 2: -signal.SIGTERM}, {0})
    assert timer.crash == (0, 14)


def test_peers_that_the_launcher_lets_run_are_ended(tmp_path: Path) -> None:
    """MPICH's mpiexec does so if the failed rank has not used MPI."""
    (tmp_path / "output").write_bytes(b"[0,1]<stdout>: " + REPORT_PREFIX + encode(ExitReport(3)))
    command = ["sh", "-c", 'cat "$0"; exec sleep 1000', str(tmp_path / "output")]
    job = Job(command, {**os.environ, "HPC_DL_SHUTDOWN_TIMEOUT": "0"}, 2)
    screen = Screen(io.BytesIO(), io.BytesIO(), prefix=True, colour=(False, False), terminal=False)
    result = run_on_hosts(job, screen)
    assert (result.code, result.failed_rank) == (3, 1)


# --- ranks that the site's launcher starts ------------------------------------------------


def position(environ: Environment, host: str, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    found = framework_variables(find_place(environ), environ)
    names = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "MASTER_ADDR")
    return " ".join(found.get(name, "unset") for name in names)


def hydra(rank: int, size: int, local_rank: int, local_size: int) -> Environment:
    names = ("PMI_RANK", "PMI_SIZE", "MPI_LOCALRANKID", "MPI_LOCALNRANKS")
    return dict(zip(names, map(str, (rank, size, local_rank, local_size)), strict=True))


def test_ranks_of_mpiexec(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    uneven = pbs(tmp_path, "a.site", "b.site", "b.site")
    assert position(uneven | hydra(1, 3, 0, 2), "b", monkeypatch) == "1 3 0 2 1 a.site"
    lsf = {"LSB_MCPU_HOSTS": "a 1 b 1"}
    assert position(lsf | hydra(2, 4, 1, 2), "a", monkeypatch) == "2 4 1 2 0 a"  # round robin
    found = framework_variables(find_place(dealt := lsf | hydra(2, 4, 1, 2)), dealt)
    config = json.loads(found["TF_CONFIG"])
    assert config["cluster"]["worker"][config["task"]["index"]].startswith("a:")
    assert position(lsf | hydra(4, 5, 1, 2), "b", monkeypatch) == "4 5 1 2 1 a"
    assert position(lsf | hydra(1, 2, 1, 2), "b", monkeypatch) == "1 2 1 2 0 127.0.0.1"
    # torchrun numbers the nodes in the order of their arrival.
    torchrun = {"RANK": "0", "WORLD_SIZE": "4", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "2"}
    torchrun["TORCHELASTIC_RESTART_COUNT"] = "0"
    assert position(lsf | torchrun, "b", monkeypatch) == "0 4 0 2 0 unset"


def test_ranks_of_jsrun(monkeypatch: pytest.MonkeyPatch) -> None:
    numbers = {"RANK": "3", "SIZE": "4", "LOCAL_RANK": "1", "LOCAL_SIZE": "2"}
    environ = {f"JSM_NAMESPACE_{name}": value for name, value in numbers.items()}
    environ["LSB_MCPU_HOSTS"] = "launch 1 a 42 b 42"
    assert position(environ, "b", monkeypatch) == "3 4 1 2 1 a"


def test_ranks_of_flux(install: Install, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install("flux", FLUX)
    job = {"FLUX_JOB_ID": "f1", "FLUX_JOB_SIZE": "5", "FLUX_JOB_TMPDIR": str(tmp_path)}
    for rank, local_rank, expected in (("1", "0", "1 5 0 2 1 n1"), ("3", "1", "3 5 1 2 1 n1")):
        task_map._ask_flux.cache_clear()  # Each rank is a process of its own.
        environ = job | {"FLUX_TASK_RANK": rank, "FLUX_TASK_LOCAL_ID": local_rank, "PMI_RANK": rank}
        assert position(environ, "n2", monkeypatch) == expected
    assert (tmp_path / "flux.log").read_text() == "asked\n"
    environ |= framework_variables(find_place(environ), environ)
    workers = json.loads(environ["TF_CONFIG"])["cluster"]["worker"]
    assert [worker[:2] for worker in workers] == ["n1", "n2", "n1", "n2", "n1"]
    # The variables that the worker has set do not hide the launcher from hvd.init().
    starter = find_starter(environ | {"HPC_DL_EXPECTED_SIZE": "5"})
    assert starter is not None
    assert starter.name == "flux run"
    assert "srun" not in mpi_remedy(starter.name)


def test_ranks_of_pals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its variables lack the world size. tests/cluster reads a file that Slurm has written."""
    ranks = b"".join(struct.pack("iii", *rank) for rank in ((0, 0, 0), (0, 0, 1), (1, 0, 1)))
    nodes = struct.pack("i64s", 0, b"a") + struct.pack("i64s", 1, b"b")
    header = struct.pack("iN" + 4 * "NNi", 5, 0, *[0] * 6, 12, 200, 3, 68, 236, 2)
    (tmp_path / "apinfo").write_bytes(header.ljust(200) + ranks + nodes)
    (tmp_path / "cut").write_bytes(header)
    environ = {"PALS_RANKID": "2", "PALS_LOCAL_RANKID": "1", "PALS_LOCAL_SIZE": "2"}
    known = environ | {"PALS_APINFO": str(tmp_path / "apinfo")}
    assert position(known, "b", monkeypatch) == "2 3 1 2 1 a"
    assert find_place(environ | {"PALS_APINFO": str(tmp_path / "cut")}).size is None
