"""What torch.distributed, TensorFlow and JAX read is right in each rank, however it was started."""

import errno
import json
import os
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from hpc_dl.cluster.framework_variables import (
    LAUNCH_ADDRESS,
    LAUNCH_HOSTS,
    LAUNCH_PORT,
    LAUNCH_VARIABLES,
    PORTS,
    expand_hosts,
    find_meeting,
    find_other_node,
    framework_variables,
)
from hpc_dl.cluster.launcher_env import find_place
from hpc_dl.core.network import check_address, device_towards
from hpc_dl.core.processes import find_ancestor
from hpc_dl.errors import LaunchError
from hpc_dl.launch.driver.mpirun import Mpirun, start_environment
from hpc_dl.launch.driver.request import Request, plan_job
from hpc_dl.launch.worker import check_library_sizes

Environment = dict[str, str]

#: A shell's leftovers of other jobs.
STALE = {"RANK": "7", "WORLD_SIZE": "64", "LOCAL_RANK": "3", "TF_CONFIG": "{}"}


def openmpi(rank: int, size: int, local_rank: int, local_size: int) -> Environment:
    names = ("RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE")
    numbers = (rank, size, local_rank, local_size)
    return {f"OMPI_COMM_WORLD_{n}": str(v) for n, v in zip(names, numbers, strict=True)}


def slurm_step(rank: int, local_rank: int, node: int, **more: str) -> Environment:
    """Return the variables of a task among five on three nodes, under `srun --mpi=pmix`."""
    return {
        "PMIX_NAMESPACE": "slurm.pmix.77.1",
        "SLURM_PMIX_MAPPING_SERV": "(vector,(0,2,2),(2,1,1))",
        "SLURM_JOB_ID": "77",
        "SLURM_STEP_ID": "1",
        "SLURM_JOB_NODELIST": "n[08-11]",
        "SLURM_STEP_NODELIST": "n[08-10]",
        "SLURM_STEP_TASKS_PER_NODE": "2(x2),1",
        "SLURM_STEP_NUM_TASKS": "5",
        "SLURM_NTASKS": "5",
        "SLURM_PROCID": str(rank),
        "SLURM_LOCALID": str(local_rank),
        "SLURMD_NODENAME": f"n{8 + node:02}",
        **more,
    }


def variables(environ: Environment) -> Environment:
    return framework_variables(find_place(environ), environ)


def position(found: Environment) -> list[int]:
    names = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK")
    assert found["GROUP_RANK"] == found["NODE_RANK"]
    return [int(found[name]) for name in names]


@pytest.mark.parametrize(
    ("environ", "expected", "address"),
    [
        (openmpi(1, 2, 1, 2), [1, 2, 1, 2, 0], "127.0.0.1"),
        ({LAUNCH_HOSTS: "a:1,b:2", **openmpi(2, 3, 1, 2)}, [2, 3, 1, 2, 1], "a"),
        ({"PMIX_NAMESPACE": "prterun-n-1-99@1", **openmpi(3, 4, 1, 2)}, [3, 4, 1, 2, 1], "n-1"),
        (slurm_step(3, 1, 1), [3, 5, 1, 2, 1], "n08"),
        (slurm_step(4, 0, 2, PMIX_RANK="4"), [4, 5, 0, 1, 2], "n08"),
        (slurm_step(3, 1, 1, PMI_RANK="3", PMI_SIZE="5"), [3, 5, 1, 2, 1], "n08"),
        (slurm_step(3, 1, 1, HPC_DL_NODE_ADDRESSES="n08=10.0.0.8"), [3, 5, 1, 2, 1], "10.0.0.8"),
        # mpirun hands on the variables of the batch shell, or of a step that starts daemons.
        ({**slurm_step(0, 0, 0), **openmpi(3, 8, 1, 2)}, [3, 8, 1, 2, 1], "n08"),
        (
            {"SLURM_JOB_NODELIST": "n[1-2]", "PMIX_NAMESPACE": "prterun-n2-99@1"}
            | openmpi(3, 4, 1, 2),
            [3, 4, 1, 2, 1],
            "n2",
        ),
        (
            {"PMI_RANK": "1", "PMI_SIZE": "2", "MPI_LOCALRANKID": "1", "MPI_LOCALNRANKS": "2"},
            [1, 2, 1, 2, 0],
            "127.0.0.1",
        ),
        (
            {
                "HPC_DL_RANK": "1",
                "HPC_DL_EXPECTED_SIZE": "2",
                "HPC_DL_LOCAL_RANK": "0",
                "HPC_DL_LOCAL_SIZE": "1",
                LAUNCH_HOSTS: "a,b",
            },
            [1, 2, 0, 1, 1],
            "a",
        ),
    ],
    ids=[
        *("launch", "hosts", "mpirun", "srun", "pmix", "pmi2", "interface"),
        *("submit, mpirun", "mpirun on the second node", "Hydra", "servers"),
    ],
)
def test_each_launcher(environ: Environment, expected: list[int], address: str) -> None:
    found = variables({**STALE, **environ})
    assert position(found) == expected
    assert found["MASTER_ADDR"] == address
    assert int(found["MASTER_PORT"]) in PORTS
    assert found["JAX_COORDINATOR_ADDRESS"] == f"{address}:{int(found['MASTER_PORT']) + 1}"


def test_one_rank_without_mpirun(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.touch()
    environ = dict(plan_job(Request(str(script)), None, STALE).environment)
    environ["HPC_DL_EXPECTED_SIZE"] = "1"  # as `run_job` sets it
    assert position(variables(environ)) == [0, 1, 0, 1, 0]
    assert variables({}) == {}  # nobody has started ranks


def test_the_ranks_hash_strings_alike_unless_the_user_chooses() -> None:
    openmpi_5 = Mpirun(Path("mpirun"), "openmpi", "mpirun (Open MPI) 5.0", "a test")
    request = Request("json", ranks=2, module=True, hosts=["a", "b"])
    for given, expected in [({}, "0"), ({"PYTHONHASHSEED": "random"}, "random")]:
        job = plan_job(request, openmpi_5, given)
        assert job.environment["PYTHONHASHSEED"] == expected
        assert "PYTHONHASHSEED" in job.command  # It is exported to the other hosts.


def test_deepxde_finds_the_size_under_srun_only_as_a_horovod_script() -> None:
    assert "OMPI_COMM_WORLD_SIZE" not in variables(slurm_step(3, 1, 1))
    found = variables(slurm_step(3, 1, 1, HPC_DL_AS_HOROVOD="1"))
    assert found["OMPI_COMM_WORLD_SIZE"] == found["WORLD_SIZE"]
    assert "OMPI_COMM_WORLD_RANK" not in found  # That would identify mpirun as the launcher.


def test_tensorflow_gets_an_address_for_each_rank() -> None:
    environ = slurm_step(3, 1, 1, HPC_DL_LAUNCH_PORT="20000")
    config = json.loads(variables(environ)["TF_CONFIG"])
    assert config["task"] == {"type": "worker", "index": 3}
    hosts = ["n08:20002", "n08:20003", "n09:20002", "n09:20003", "n10:20002"]
    assert config["cluster"] == {"worker": hosts}
    # Not where it is so long that no program can be started with it.
    many = {LAUNCH_HOSTS: ",".join(f"node{n}:8" for n in range(1000)), **openmpi(9, 8000, 1, 8)}
    assert "TF_CONFIG" not in variables(many)


@pytest.mark.parametrize(
    "node_of_rank",
    [(0, 0, 1, 1, 2), (2, 1, 1, 0, 0), (0, 0, 2, 1, 1), (0, 1, 2, 0, 1), (1, 0, 2, 0, 1)],
    ids=["in order", "reversed", "rank 0 first", "cyclic", "arbitrary"],
)
@pytest.mark.parametrize("has_map", [True, False])
def test_the_order_of_slurms_node_list_means_nothing(
    node_of_rank: tuple[int, ...], has_map: bool
) -> None:
    first = f"n{8 + node_of_rank[0]:02}"
    blocks = ",".join(f"({node},1,1)" for node in node_of_rank)
    given = {"SLURM_PMIX_MAPPING_SERV": f"(vector,{blocks})", LAUNCH_ADDRESS: "the batch node"}
    if not has_map:  # It is that of the step which has submitted the job.
        given["PMIX_NAMESPACE"] = "slurm.pmix.76.1"
    configs = []
    groups = set()
    for rank, node in enumerate(node_of_rank):
        environ = slurm_step(rank, node_of_rank[:rank].count(node), node, **given)
        place = find_place(environ)
        assert (find_meeting(place, environ) is None) == has_map
        assert ("MASTER_ADDR" in variables(environ)) == has_map
        found = framework_variables(place, environ, "" if has_map else first)
        assert found["MASTER_ADDR"] == first
        assert found["JAX_COORDINATOR_ADDRESS"].startswith(f"{first}:")
        assert found["LOCAL_WORLD_SIZE"] == str(node_of_rank.count(node))
        assert (found["NODE_RANK"] == "0") == (place.node == first)
        groups.add((found["NODE_RANK"], node))
        configs.append(config := json.loads(found["TF_CONFIG"]))
        assert config["cluster"]["worker"][config["task"]["index"]].startswith(f"{place.node}:")
        assert config["cluster"] == configs[0]["cluster"]
    assert sorted(number for number, _ in groups) == ["0", "1", "2"]
    assert configs[0]["task"]["index"] == 0
    assert sorted(config["task"]["index"] for config in configs) == list(range(5))


def test_ranks_meet_only_if_they_need_to() -> None:
    step = slurm_step(3, 1, 1, PMIX_NAMESPACE="", HPC_DL_NODE_ADDRESSES="n08=10.0.0.8")
    meeting = find_meeting(find_place(step), step)
    assert meeting is not None
    assert (meeting.address, meeting.own_node) == ("10.0.0.8", "n09")
    one_node = {"SLURM_STEP_NODELIST": "n09", "SLURM_STEP_TASKS_PER_NODE": "5"}
    for more in ({"MASTER_ADDR": "n10"}, one_node, openmpi(3, 8, 1, 2)):
        assert find_meeting(find_place(step | more), step | more) is None


def test_jax_finds_the_rank() -> None:
    """By the variables that its classes for Slurm and Open MPI read."""
    mark = "OMPI_MCA_orte_hnp_uri"
    assert mark not in variables(slurm_step(3, 1, 1))
    assert mark in variables(openmpi(1, 2, 1, 2))
    hydra = {"PMI_RANK": "1", "PMI_SIZE": "2", "MPI_LOCALRANKID": "1", "MPI_LOCALNRANKS": "2"}
    assert variables(hydra)["OMPI_COMM_WORLD_LOCAL_RANK"] == "1"
    pbs = {"PMI_RANK": "3", "PMI_SIZE": "4", "PMI_LOCAL_RANK": "1", "PMI_LOCAL_SIZE": "2"}
    assert variables(pbs)["OMPI_COMM_WORLD_RANK"] == "3"
    torchrun = {"RANK": "1", "WORLD_SIZE": "2", "TORCHELASTIC_RESTART_COUNT": "0"}
    assert mark not in variables(torchrun)  # it would look like a torchrun on each rank of mpirun
    own = variables({**openmpi(1, 2, 1, 2), "CUDA_VISIBLE_DEVICES": "1"})
    assert own["JAX_LOCAL_DEVICE_IDS"] == "0"
    all_devices = {**openmpi(1, 2, 1, 2), "CUDA_VISIBLE_DEVICES": "0,1"}
    assert "JAX_LOCAL_DEVICE_IDS" not in variables(all_devices)


def test_what_the_user_has_set_about_the_network_stays() -> None:
    given = {"MASTER_ADDR": "10.0.0.7", "MASTER_PORT": "29500", "GLOO_SOCKET_IFNAME": "ib0"}
    found = variables({**given, **openmpi(0, 2, 0, 2)})
    assert not given.keys() & found.keys()
    assert found["JAX_COORDINATOR_ADDRESS"].startswith("10.0.0.7:")
    assert "NCCL_SOCKET_IFNAME" not in found  # the loopback device does not reach that address
    # Also on other hosts, which mpirun gives no other variables.
    openmpi_5 = Mpirun(Path("mpirun"), "openmpi", "mpirun (Open MPI) 5.0", "a test")
    request = Request("json", ranks=2, module=True, hosts=["a", "localhost"])
    job = plan_job(request, openmpi_5, given)
    assert {*given, LAUNCH_HOSTS, LAUNCH_PORT} <= set(job.command)
    assert "localhost" not in job.environment[LAUNCH_HOSTS]


def test_a_job_that_a_rank_starts_has_its_own_variables() -> None:
    rank = {"MASTER_PORT": "29500", LAUNCH_ADDRESS: "10.0.0.8", **openmpi(0, 2, 0, 2)}
    found = variables(rank)
    environ = {**rank, **found, LAUNCH_VARIABLES: " ".join(found)}
    assert start_environment(None, environ) == {"MASTER_PORT": "29500"}


def test_every_start_has_a_port() -> None:
    """The same on all ranks, and another one for another job, step or restart."""

    def port(rank: int, **other: str) -> str:
        return variables(slurm_step(rank, rank % 2, rank // 2, **other))["MASTER_PORT"]

    assert len({port(rank) for rank in range(5)}) == 1
    others = ({"SLURM_JOB_ID": "78"}, {"SLURM_STEP_ID": "2"}, {"SLURM_RESTART_COUNT": "1"})
    assert len({port(0), *(port(0, **other) for other in others)}) == 4
    mpirun = {"PMIX_NAMESPACE": "prterun-a-1@1", "SLURM_JOB_ID": "77", **openmpi(1, 2, 0, 1)}
    assert variables(mpirun) | variables({**mpirun, "SLURM_STEP_ID": "0"}) == variables(mpirun)


def test_starts_of_hydra_are_told_apart_by_its_process() -> None:
    parent = os.getppid()
    assert find_ancestor(Path(f"/proc/{parent}/comm").read_text().strip()) == parent
    assert find_ancestor("no such program") == 0


def test_an_address_that_cannot_work_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        assert f"MASTER_PORT={port}: another program has this port" in check_address("", port)
    assert check_address("127.0.0.1", port) == ""
    assert "a number up to 65535" in check_address("127.0.0.1", "many")

    def bind(_socket: socket.socket, _address: object) -> None:
        raise OSError(errno.EADDRNOTAVAIL, "as for the address of another machine")

    monkeypatch.setattr(socket.socket, "bind", bind)
    assert "has another address" in check_address("127.0.0.1", port)
    assert "unset" in check_address("127.0.0.1", port)
    assert "unset" not in check_address("127.0.0.1", port, ["MASTER_ADDR"])


def test_the_device_that_leads_to_other_nodes() -> None:
    """Gloo needs its name where a machine knows itself as 127.0.1.1."""
    ranks = (slurm_step(0, 0, 0), slurm_step(3, 1, 1), openmpi(0, 2, 0, 2))
    assert [find_other_node(find_place(rank), rank) for rank in ranks] == ["n09", "n08", ""]
    assert device_towards("127.0.0.1") == "lo"


def test_ranks_that_have_trained_alone_are_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    yes, no = (lambda: True), (lambda: False)
    group = SimpleNamespace(is_available=yes, is_initialized=yes, get_world_size=lambda: 1)
    monkeypatch.setitem(sys.modules, "torch.distributed", group)
    monkeypatch.setitem(sys.modules, "mpi4py.MPI", SimpleNamespace(Is_initialized=no))
    check_library_sizes(1)
    with pytest.raises(LaunchError, match=r"2 ranks were started.* a process group of 1"):
        check_library_sizes(2)


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("", []),
        ("n1", ["n1"]),
        ("a,n[9-10]-ib,b", ["a", "n9-ib", "n10-ib", "b"]),
        ("r[1-2]c[01,03]", ["r1c01", "r1c03", "r2c01", "r2c03"]),
    ],
)
def test_hosts_as_slurm_abbreviates_them(text: str, hosts: list[str]) -> None:
    assert expand_hosts(text) == hosts


def test_nodes_are_reached_at_their_addresses_on_the_interface() -> None:
    found = variables(slurm_step(3, 1, 1, HPC_DL_NODE_ADDRESSES="n10=10.0.0.10\nn08=10.0.0.8"))
    workers = [name.split(":")[0] for name in json.loads(found["TF_CONFIG"])["cluster"]["worker"]]
    assert workers == ["10.0.0.8", "10.0.0.8", "n09", "n09", "10.0.0.10"]
    assert found["MASTER_ADDR"] == "10.0.0.8"
