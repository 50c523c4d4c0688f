"""Which mpirun is used, and with which options and environment; the messages of ranks."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from hpc_dl.cluster.framework_variables import LAUNCH_PORT
from hpc_dl.cluster.launcher_env import EXPECTED_SIZE
from hpc_dl.core.resources import cores
from hpc_dl.errors import LaunchError, MissingComponentError, OptionError
from hpc_dl.launch.driver import mpirun
from hpc_dl.launch.driver.mpirun import (
    Mpirun,
    find_mpirun,
    mpi_family,
    start_environment,
    start_options,
    transport_defaults,
)
from hpc_dl.launch.driver.request import Request, plan_job
from hpc_dl.launch.protocol import (
    SHARED_FOLDER,
    SOCKET,
    ExitReport,
    Handshake,
    decode_exit_report,
    decode_handshake,
    encode,
)


def program(path: Path, output: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\ncat <<'EOT'\n{output}\nEOT\n")
    path.chmod(0o755)
    return path


@pytest.fixture
def bare(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """A Python environment without an mpirun, and a PATH with only the basic tools."""
    monkeypatch.setattr(sys, "executable", str(tmp_path / "env" / "bin" / "python"))
    monkeypatch.setattr(mpirun.sys, "executable", str(tmp_path / "env" / "bin" / "python"))
    (tmp_path / "path").mkdir()
    return {"PATH": str(tmp_path / "path")}


@pytest.mark.parametrize(
    ("text", "family"),
    [
        ("mpirun (Open MPI) 5.0.11", "openmpi"),
        ("mpirun (Open MPI) 4.1.4\n\nReport bugs to http://www.open-mpi.org", "openmpi"),
        ("prterun (PRRTE) 3.0.5", "openmpi"),
        ("HYDRA build details:\n    Version:    4.2.0", "hydra"),
        ("Intel(R) MPI Library for Linux* OS, Version 2021.11", "hydra"),
        ("slurm 22.05", None),
    ],
)
def test_families(text: str, family: str | None) -> None:
    assert mpi_family(text) == family


def test_search_order(tmp_path: Path, bare: dict[str, str]) -> None:
    on_path = program(tmp_path / "path" / "mpirun", "mpirun (Open MPI) 4.1.4")
    assert find_mpirun(None, bare).path == on_path
    beside = program(tmp_path / "env" / "bin" / "mpirun", "mpirun (Open MPI) 5.0.11")
    assert find_mpirun(None, bare).path == beside
    named = program(tmp_path / "site" / "mpirun", "HYDRA build details:\n    Version:   4.2.0")
    found = find_mpirun(None, {**bare, "HPC_DL_MPIRUN": str(named)})
    assert (found.path, found.family, found.version) == (named, "hydra", "Hydra 4.2.0")
    assert find_mpirun(str(on_path), {**bare, "HPC_DL_MPIRUN": str(named)}).path == on_path


def test_none_found_says_how_to_get_one(bare: dict[str, str]) -> None:
    with pytest.raises(MissingComponentError, match=r"--mpirun or HPC_DL_MPIRUN.*hpc_dl\[mpi\]"):
        find_mpirun(None, bare)


def test_a_given_program_must_exist(bare: dict[str, str]) -> None:
    with pytest.raises(MissingComponentError, match="--mpirun names 'nope'"):
        find_mpirun("nope", bare)


def test_an_unknown_program_is_an_error(tmp_path: Path, bare: dict[str, str]) -> None:
    program(tmp_path / "path" / "mpirun", "frobnicate 1.0")
    with pytest.raises(LaunchError, match="frobnicate"):
        find_mpirun(None, {**bare, "PATH": f"{tmp_path / 'path'}:{os.defpath}"})


def test_open_mpi_gets_what_a_small_machine_needs() -> None:
    found = Mpirun(Path("/opt/mpi/bin/mpirun"), "openmpi", "5", "PATH")
    options = start_options(found, 3, ("NAME",))
    assert options[:2] == ["-n", "3"]
    assert {"--oversubscribe", "--bind-to", "-x"} <= set(options)
    assert options[options.index("--host") + 1] == "localhost:3"
    hydra = Mpirun(Path("/opt/mpi/bin/mpirun"), "hydra", "4", "PATH")
    assert start_options(hydra, 3, ("NAME",)) == ["-n", "3", "-hosts", "localhost"]


@pytest.mark.parametrize(
    ("given", "replaced", "kept"),
    [
        (["--bind-to", "core"], "--bind-to", "--oversubscribe"),
        (["--map-by", "numa"], "--oversubscribe", "--bind-to"),
        (["-map-by", "slot:PE=2", "--bind-to", "core"], "--oversubscribe", "--host"),
        (["--hostfile", "hosts"], "--host", "--bind-to"),
        (["-H", "localhost:8"], "--host", "--bind-to"),
    ],
)
def test_an_option_of_the_user_replaces_the_default(
    given: list[str], replaced: str, kept: str
) -> None:
    found = Mpirun(Path("/opt/mpi/bin/mpirun"), "openmpi", "5", "PATH")
    options = start_options(found, 2, (), given)
    assert replaced not in options
    assert kept in options


@pytest.mark.parametrize("user", [0, 1000])
def test_root_is_allowed_to_run_mpirun(user: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: user)
    found = Mpirun(Path("mpirun"), "openmpi", "5", "PATH")
    assert ("OMPI_ALLOW_RUN_AS_ROOT" in start_environment(found, {})) is (user == 0)


def test_variables_of_an_outer_job_are_not_inherited() -> None:
    outer = {
        "OMPI_COMM_WORLD_RANK": "1",
        "PMIX_NAMESPACE": "x",
        "PMI_RANK": "1",
        "PMIX_MCA_gds": "hash",
        "OMPI_MCA_btl": "self,sm",
        "HOME": "/home/me",
        "HPC_DL_LAUNCH_SOCKET": "/tmp/x",
        "HPC_DL_LAUNCH_TERMINAL": "/dev/pts/1",
        "HPC_DL_LAUNCH_MERGED": "1",
        "HPC_DL_EXPECTED_SIZE": "2",
        "HPC_DL_COMM": "mpi",
    }
    assert start_environment(None, outer) == {
        "PMIX_MCA_gds": "hash",
        "OMPI_MCA_btl": "self,sm",
        "HOME": "/home/me",
        "HPC_DL_COMM": "mpi",
    }


def test_a_job_that_a_rank_of_torchrun_starts_is_not_torchruns() -> None:
    of_rank = {"TORCHELASTIC_RESTART_COUNT": "0", "TORCHELASTIC_USE_AGENT_STORE": "True"}
    given = {"MASTER_ADDR": "n1", "MASTER_PORT": "29500"}
    assert start_environment(None, of_rank | given | {"RANK": "0"}) == {}
    assert start_environment(None, given) == given


#: Variables of a shell in a Slurm allocation that this machine is not part of.
ELSEWHERE = {
    "SLURM_JOBID": "7",
    "SLURM_JOB_ID": "7",
    "SLURM_NODELIST": "node1",
    "SLURM_JOB_NODELIST": "node1",
    "SLURM_TASKS_PER_NODE": "2",
    "SLURM_NNODES": "1",
}


def test_ranks_start_here_inside_an_allocation(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.touch()
    job = plan_job(Request(str(script), ranks=2), find_mpirun(), {**os.environ, **ELSEWHERE})
    command = [*job.command[: job.command.index(sys.executable)], "echo", "here"]
    done = subprocess.run(
        command, env=dict(job.environment), capture_output=True, text=True, timeout=60, check=False
    )
    assert done.stdout.split() == ["here", "here"], done.stderr


def test_hydra_does_not_call_srun_unless_hosts_are_given(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.touch()
    hydra = Mpirun(Path("/opt/mpi/bin/mpirun"), "hydra", "4", "PATH")
    job = plan_job(Request(str(script), ranks=2), hydra, ELSEWHERE)
    assert job.environment["HYDRA_LAUNCHER"] == "fork"
    assert job.environment["I_MPI_HYDRA_BOOTSTRAP"] == "fork"
    # A job that a rank starts does not inherit it.
    rank = {**job.environment, SOCKET: "/tmp/x"}
    assert start_environment(None, rank).keys() == {*ELSEWHERE, "OMP_NUM_THREADS", "PYTHONHASHSEED"}
    assert plan_job(Request(str(script)), hydra, rank).environment["HYDRA_LAUNCHER"] == "fork"
    there = Request(str(script), ranks=2, mpirun_options=["-hosts", "node1"])
    assert "HYDRA_LAUNCHER" not in plan_job(there, hydra, ELSEWHERE).environment
    named = plan_job(Request(str(script)), hydra, {"HYDRA_LAUNCHER": "ssh"})
    assert named.environment["HYDRA_LAUNCHER"] == "ssh"
    # As modules of Intel's MPI set it for the whole site.
    site = plan_job(Request(str(script)), hydra, {**ELSEWHERE, "I_MPI_HYDRA_BOOTSTRAP": "slurm"})
    assert site.environment["I_MPI_HYDRA_BOOTSTRAP"] == "fork"


def test_each_job_has_a_folder_in_shared_memory_unless_the_user_names_one() -> None:
    one, two, named = {SOCKET: "/tmp/x"}, dict[str, str](), {SHARED_FOLDER: "/mine"}
    with mpirun.own_shared_memory(one), mpirun.own_shared_memory(two):
        assert one[SHARED_FOLDER] != two[SHARED_FOLDER]
        assert start_environment(None, one) == {}  # of a job that a rank starts
    with mpirun.own_shared_memory(named):
        assert start_environment(None, named) == {SHARED_FOLDER: "/mine"}


def test_waiting_ranks_yield_their_core_if_there_are_more_ranks_than_cores(tmp_path: Path) -> None:
    script, name = tmp_path / "train.py", "OMPI_MCA_mpi_yield_when_idle"
    script.touch()
    openmpi = Mpirun(tmp_path / "mpirun", "openmpi", "5", "a test")

    def planned(ranks: int, environ: dict[str, str]) -> str | None:
        job = plan_job(Request(str(script), ranks=ranks), openmpi, environ)
        return job.environment.get(name)

    assert planned(cores(), {}) is None
    assert planned(cores() + 1, {}) == "1"
    assert planned(cores() + 1, {name: "0"}) == "0"


def test_ranks_share_the_cores_unless_the_user_sets_the_threads(tmp_path: Path) -> None:
    script = tmp_path / "a script.py"
    script.touch()
    for ranks in (1, 2, 10_000):
        job = plan_job(Request(str(script), ["x y"], ranks=ranks), None, {})
        assert job.environment["OMP_NUM_THREADS"] == str(max(1, cores() // ranks))
        assert job.command[-2:] == [str(script), "x y"]
    job = plan_job(Request(str(script)), None, {"OMP_NUM_THREADS": "7"})
    assert job.environment["OMP_NUM_THREADS"] == "7"
    job = plan_job(Request(str(script), environment={"OMP_NUM_THREADS": "3"}), None, {})
    assert job.environment["OMP_NUM_THREADS"] == "3"


def test_variables_of_the_user_are_exported_to_all_ranks(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.touch()
    found = Mpirun(Path("/opt/mpi/bin/mpirun"), "openmpi", "5", "PATH")
    request = Request(str(script), ranks=2, environment={"A": "1"}, mpirun_options=["--tag"])
    job = plan_job(request, found, {})
    exported = [
        name for flag, name in zip(job.command, job.command[1:], strict=False) if flag == "-x"
    ]
    own = {SOCKET, EXPECTED_SIZE, LAUNCH_PORT, "HPC_DL_LAUNCH_SECRET", "OMP_NUM_THREADS"}
    assert set(exported) == {*own, "A"}
    assert job.environment["A"] == "1"
    assert job.command.index("--tag") < job.command.index(sys.executable)


@pytest.mark.parametrize(
    ("changes", "match"),
    [
        ({"ranks": 0}, "-n 0"),
        ({"timeout": -1.0}, "--timeout -1"),
        ({"timeout": float("nan")}, "--timeout nan"),
        ({"script": "missing.py"}, "no script 'missing.py'"),
    ],
)
def test_invalid_requests(changes: dict[str, object], match: str, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.touch()
    with pytest.raises(OptionError, match=match):
        Request(**{"script": str(script), **changes})  # type: ignore[arg-type]


@pytest.mark.parametrize("message", [Handshake(3, 12, ("stdout", "stderr")), Handshake(0, 1)])
def test_a_handshake_is_decoded_as_it_was(message: Handshake) -> None:
    assert decode_handshake(encode(message)) == message


@pytest.mark.parametrize(
    "message", [ExitReport(0), ExitReport(3, "ü: \n", "line\nline\n", remedy="try this")]
)
def test_an_exit_report_is_decoded_as_it_was(message: ExitReport) -> None:
    line = encode(message)
    assert line.count(b"\n") == 1
    assert decode_exit_report(line) == message


@pytest.mark.parametrize(
    "line",
    [
        b"",
        b"[]",
        b'{"rank": 0, "pid": 1, "streams": ["stdin"]}',
        b'{"streams": ["stdout"]}',
        b"GET / HTTP/1.1",
    ],
)
def test_other_messages_are_no_handshake(line: bytes) -> None:
    with pytest.raises(ValueError, match="not the handshake of a rank"):
        decode_handshake(line)


def test_libfabric_is_left_out_only_on_one_machine_and_without_settings(tmp_path: Path) -> None:
    found = Mpirun(tmp_path / "bin" / "mpirun", "openmpi", "5", "PATH")
    environ = {"HOME": str(tmp_path)}
    site, user = tmp_path / "etc/openmpi-mca-params.conf", tmp_path / ".openmpi/mca-params.conf"
    site.parent.mkdir()
    user.parent.mkdir()
    assert not transport_defaults(found, [], environ)
    site.write_text("btl = ^uct\n")
    assert not transport_defaults(found, [], environ)
    site.write_text("# btl = ^uct\n\n")
    defaults = transport_defaults(found, [], environ)
    assert defaults == {"OMPI_MCA_btl": "^ofi"}
    # A job that a rank starts may have several hosts.
    assert not start_environment(None, {**defaults, "HPC_DL_LAUNCH_SOCKET": "path"})
    assert not transport_defaults(found, ["--host", "a,b"], environ)
    assert not transport_defaults(found, [], {**environ, "OMPI_MCA_btl": "self,ofi"})
    user.write_text("btl = self,tcp\n")
    assert not transport_defaults(found, [], environ)
