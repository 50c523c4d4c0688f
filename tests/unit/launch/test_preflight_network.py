"""The preflight's choice of a backend, its all-reduce, and its checks of binding and NCCL."""

import threading
from pathlib import Path

import numpy as np
import pytest

from hpc_dl.cli import preflight
from hpc_dl.cli.preflight import Options, check_network, check_nodes
from hpc_dl.comm.choice import HorovodBuild
from hpc_dl.comm.threads import run_threads
from hpc_dl.errors import LaunchError, OptionError
from hpc_dl.launch.slurm.render import JobSpec, render
from hpc_dl.launch.slurm.settings import merge, read
from hpc_dl.launch.slurm.site import load, sites
from hpc_dl.preflight import backend, bandwidth, nccl, sums
from hpc_dl.preflight.backend import Backend, backend_of_script, backend_of_source, resolve
from hpc_dl.preflight.binding import CoreBinding, check_binding, check_threads, inspect_binding
from hpc_dl.preflight.findings import Findings
from hpc_dl.preflight.nodes import RankReport

pytestmark = pytest.mark.system

SOCKET_LOG = """\
n1:7:9 [0] NCCL INFO NET/Plugin : No plugin found (libnccl-net.so), using internal implementation
n1:7:9 [0] NCCL INFO NET/IB : No device found.
n1:7:9 [0] NCCL INFO NET/Socket : Using [0]hsn0:10.1.0.7<0>
n1:7:9 [0] NCCL INFO Using network Socket
"""
IB_LOG = "n1:7:9 [0] NCCL INFO Using network IB\n"


@pytest.mark.parametrize(
    ("source", "spec", "framework"),
    [
        ("import torch; torch.distributed.init_process_group(name)", "torch", "torch"),
        ("dist.init_process_group(backend='gloo')", "torch:backend=gloo", "torch"),
        ("init_process_group('nccl') if gpu else init_process_group('gloo')", "torch", "torch"),
        ("import hpc_dl.torch; dist.init_process_group('nccl')", "torch", "torch"),
        ("from transformers import Trainer", "torch", "torch"),
        ("import lightning; from hpc_dl.checkpoint import Checkpointer", "torch", "torch"),
        ("import torch, hpc_dl.torch as hvd; hvd.init(); wandb.init('x')", "auto", "torch"),
        ("import hpc_dl.torch as hvd; hvd.init('mpi:cuda=stage')", "mpi:cuda=stage", "torch"),
        ("from hpc_dl import world", "auto", None),
        ("import horovod.torch as hvd", "horovod", "torch"),
        ("import horovod.keras as hvd", "horovod", "tensorflow"),
        ("import torch; from mpi4py import MPI", "mpi", "torch"),
        ("import tensorflow as tf", "mpi", "numpy"),
        ("import jax", "mpi", "numpy"),
        ("# import torch\nprint(", "auto", None),
    ],
)
def test_the_backend_is_that_of_the_script(source: str, spec: str, framework: str | None) -> None:
    assert backend_of_source(source) == (spec, framework)


def test_a_script_may_be_a_module_or_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "some_training.py").write_text("import torch; raise SystemExit")
    (tmp_path / "some_package" / "runs").mkdir(parents=True)
    (tmp_path / "some_package" / "__init__.py").write_text("raise KeyError('RANK')")
    (tmp_path / "some_package" / "runs" / "train.py").write_text("import torch")
    monkeypatch.syspath_prepend(tmp_path)
    assert backend_of_script("some_package.runs.train").spec == "torch"
    assert "def main" in backend._read_script("hpc_dl.jobs.digits")
    assert backend_of_script("some_training").spec == "torch"
    assert backend_of_script("no/such.py") == backend_of_script("no.such") == Backend()


def test_the_choice_depends_on_the_installation_and_not_on_the_gpus(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("HPC_DL_COMM", raising=False)
    monkeypatch.setattr(backend, "has_device_backend", lambda: True)
    cases = ((False, "", "torch"), (True, "it does not load", "torch"), (True, "", "horovod"))
    for has_nccl, problem, spec in cases:
        monkeypatch.setattr(backend, "horovod_problem", lambda _, problem=problem: problem)
        build = HorovodBuild(frozenset(["torch", "tensorflow"]), has_nccl)
        monkeypatch.setattr(backend, "installed_horovod", lambda build=build: build)
        assert resolve(Backend(), on_gpus=True, fault_tolerant=False).spec == spec
        keras = Backend(framework="tensorflow")
        assert resolve(keras, on_gpus=True, fault_tolerant=False).spec == spec
    assert resolve(Backend(), on_gpus=True, fault_tolerant=True).spec == "torch"
    assert resolve(Backend("torch"), on_gpus=True, fault_tolerant=False).spec == "torch"
    assert resolve(Backend(), on_gpus=False, fault_tolerant=False).spec == "auto"


def bound(*masks: int, threads: int = 1, allowed: int = 0xFF) -> list[CoreBinding]:
    return [
        CoreBinding(mask, allowed, mask.bit_count(), threads, "OMP_NUM_THREADS") for mask in masks
    ]


@pytest.mark.parametrize(
    ("ranks", "binding", "severe", "threads"),
    [
        (bound(0x0F, 0xF0, threads=4), "", False, ""),
        (bound(0xFF, 0xFF, threads=4), "", False, ""),  # unbound
        (bound(0x0F, 0x0F, 0xF0, 0xF0, threads=2), "", False, ""),  # bound to sockets
        (bound(3, 3, 3, 3, allowed=3), "", False, ""),  # The allocation is that small.
        (bound(1, 1), "local ranks 0-1 are bound to the same cores (0, of 8", True, ""),
        (bound(0x0F, 0x0F, threads=4), "same cores (0-3, of 8", False, "OMP_NUM_THREADS=2,"),
        (bound(1, 2, 1, 2, allowed=3), "local ranks 0,2 are", False, ""),  # No core is idle.
        (bound(0xFF, 0xFF, threads=8), "", False, "2 ranks start 16 on 8 cores"),
        (bound(1, 2, threads=4), "", False, "1 rank starts 4 on 1 core"),
    ],
)
def test_binding_and_threads(
    ranks: list[CoreBinding], binding: str, severe: bool, threads: str
) -> None:
    message, is_severe = check_binding(ranks)
    assert (binding in message, bool(message), is_severe) == (True, bool(binding), severe)
    message = check_threads(ranks)
    assert (threads in message, bool(message)) == (True, bool(threads))


def test_inspecting_the_binding_leaves_it_unchanged() -> None:
    first = inspect_binding({"OMP_NUM_THREADS": "3,2", "MKL_NUM_THREADS": "x"})
    assert (first.threads, first.variable) == (3, "OMP_NUM_THREADS")
    assert inspect_binding({}) == first._replace(threads=first.cores, variable="")


def test_the_log_of_nccl_is_captured_and_parsed() -> None:
    environ = {"NCCL_DEBUG": "WARN"}
    path = nccl.capture_log(environ)
    assert environ["NCCL_DEBUG"] == "INFO"
    warning = "n1:7:9 [0] plugin/net.cc:349 NCCL WARN Failed to initialize any NET plugin\n"
    Path(environ["NCCL_DEBUG_FILE"]).write_text(SOCKET_LOG + warning)
    assert nccl.parse_log(path.read_text()) == ("Socket", "Failed to initialize any NET plugin")
    nvlink = "NCCL INFO comm 0x1 rank 0 nRanks 8 nNodes 1 localRanks 8 localRank 0 MNNVL 1\n"
    assert nccl.parse_log(SOCKET_LOG + nvlink).network == "NVLink"


@pytest.mark.parametrize(
    ("state", "layer", "fabric"),
    [
        ("4: ACTIVE", "InfiniBand", "InfiniBand"),
        ("4: ACTIVE", "Ethernet", "RoCE"),
        ("1: DOWN", "InfiniBand", ""),
    ],
)
def test_the_fabric_is_found(tmp_path: Path, state: str, layer: str, fabric: str) -> None:
    port = tmp_path / "infiniband/mlx5_0/ports/1"
    port.mkdir(parents=True)
    (port / "state").write_text(f"{state}\n")
    (port / "link_layer").write_text(f"{layer}\n")
    assert nccl.find_fabric(tmp_path) == fabric
    (tmp_path / "cxi/cxi0").mkdir(parents=True)
    assert nccl.find_fabric(tmp_path) == "Slingshot"


def test_sockets_are_only_a_warning_if_they_may_be_intended() -> None:
    assert nccl.describe_fallback("InfiniBand", {})[1]
    assert nccl.describe_fallback("Slingshot", {"NCCL_IB_DISABLE": "1"})[1]
    assert not nccl.describe_fallback("InfiniBand", {"NCCL_IB_DISABLE": "1"})[1]
    assert not nccl.describe_fallback("Slingshot", {"NCCL_NET": "Socket"})[1]
    assert not nccl.describe_fallback("RoCE", {})[1]


@pytest.fixture
def job(tmp_path, monkeypatch):
    """Return a function that checks five nodes of two ranks, whose links have given speeds."""
    for name in ("NCCL_NET", "NCCL_IB_DISABLE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(nccl, "find_fabric", lambda: "InfiniBand")
    monkeypatch.setattr(bandwidth, "_POLL_SECONDS", 0.02)

    def run(
        link=lambda node: 50e9,
        log=lambda node: IB_LOG,
        shared=8e9,
        corrupts=lambda a, b: False,
        **given,
    ):
        node_of = {}

        def bus_bandwidth(group, local_rank, seconds):
            pair = {int(x[0]) for x in group.allgather(np.array([int(node_of[group][1:])]))}
            if corrupts(*sorted(pair)):
                raise bandwidth._WrongSumError("a wrong sum", 50e9)
            return group.allreduce(np.array([link(node_of[group])]), "min")[0]

        def rank_main(world):
            node, split = f"n{world.rank % 5}", world.split  # a cyclic distribution

            def recorded_split(color):
                node_of[group := split(color)] = node
                return group

            world.split = recorded_split
            path = tmp_path / f"{world.rank}.log"
            path.write_text(log(node))
            report = RankReport(world.rank, node, 8, shared_bytes=shared)
            findings, nodes = check_nodes(world, report, *bound(0xFF), Options(**given))
            check_network(world, nodes, False, path, Options(**given), findings)
            return findings

        monkeypatch.setattr(bandwidth, "bus_bandwidth", bus_bandwidth)
        return run_threads(10, rank_main)[0]

    return run


def summary(findings: Findings) -> tuple[int, list[str], bool]:
    """Return the number of nodes with warnings, the excluded nodes, and whether the job ends."""
    ends = findings.has_failed and findings.ends_job
    return len(findings.warnings), [] if ends else list(findings.problems), ends


def test_only_the_slow_node_is_excluded(job) -> None:
    assert summary(job(bandwidth=60e9)) == (0, [], False)
    findings = job(link=lambda node: 5e9 if node == "n3" else 50e9)
    assert summary(findings) == (0, ["n3"], False)
    assert "reaches 5 GB/s, elsewhere 50 GB/s; ask" in findings.problems["n3"][0]


def test_a_moment_of_congestion_is_no_fault(job) -> None:
    speeds = iter([1e9] * 4)  # two ranks, with two neighbors
    assert not job(link=lambda node: next(speeds, 50e9) if node == "n3" else 50e9).has_failed


def test_the_bandwidth_is_compared_with_the_profile(job) -> None:
    assert summary(job(bandwidth=200e9)) == (5, [], False)
    assert summary(job(bandwidth=600e9)) == (0, [], True)
    assert summary(job(bandwidth=600e9, gpus=2)) == (5, [], False)  # in host memory
    assert summary(job(bandwidth=600e9, ignored=["bandwidth"])) == (0, [], False)


def test_sockets_exclude_one_node_and_end_a_job(job) -> None:
    one = job(log=lambda node: SOCKET_LOG if node == "n1" else IB_LOG)
    assert summary(one) == (0, ["n1"], False)
    assert summary(job(log=lambda node: SOCKET_LOG)) == (0, [], True)
    assert summary(job(log=lambda node: SOCKET_LOG, ignored=["sockets"])) == (0, [], False)


def test_a_small_shared_memory_is_a_warning_and_a_full_one_an_error(job) -> None:
    assert summary(job(shared=64e6)) == (5, [], False)
    assert summary(job(shared=1e6)) == (0, [], True)


@pytest.mark.parametrize("raises", [True, False], ids=["error", "hang"])
def test_a_failed_all_reduce_is_named_while_ranks_are_blocked_in_it(
    job, monkeypatch: pytest.MonkeyPatch, raises: bool
) -> None:
    release, groups = threading.Event(), []

    def link(node):
        if node == "n1" and raises:
            raise RuntimeError("NCCL error: invalid usage")
        if node == "n1":
            release.wait(240)
        return 50e9

    def run_watched(world, group, *others, original=bandwidth._run_watched):
        groups.append(group)
        return original(world, group, *others)

    monkeypatch.setattr(bandwidth, "_run_watched", run_watched)
    monkeypatch.setattr(preflight, "ALLREDUCE_TIMEOUT", 240 if raises else 0.2)
    try:
        problems = job(link=link).problems
    finally:
        release.set()
        for group in filter(None, groups):
            group._group.abort()
    if raises:
        assert list(problems) == ["n1"]
        assert "failed: NCCL error: invalid usage; check that" in problems["n1"][0]
    else:  # It is unknown which end of the link is at fault.
        assert {"n0", "n1"} <= set(problems)
        assert "has not completed in 0.2 s; check that" in problems["n1"][0]


def test_the_all_reduce_is_timed_and_verified(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bandwidth, "_SIZES", (1024,))
    first, second = run_threads(2, lambda world: bandwidth.bus_bandwidth(world, None))
    assert first == second > 0


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("fault", ["one value", "swapped halves", "stale"])
def test_a_wrong_sum_on_one_rank_is_noticed_by_all(monkeypatch, dtype: str, fault: str) -> None:
    monkeypatch.setattr(bandwidth, "_SIZES", (1 << 17, 1 << 19))

    def host_calls(group):
        last = {}

        def allreduce(x):
            right = group.allreduce(x).copy()
            if (group.rank, x.nbytes, x.dtype.name) == (1, 1 << 19, dtype):
                if fault == "one value":
                    x[-1] += 1
                elif fault == "stale":
                    x[:32] = last[dtype][:32]
                else:
                    x[:] = np.roll(x, len(x) // 2)
            last[x.dtype.name] = right

        return bandwidth._fill_array, allreduce

    def rank_main(world):
        with pytest.raises(LaunchError, match=f"0.5 MB of {dtype} gave a wrong sum"):
            bandwidth.bus_bandwidth(world, None, seconds=240)

    monkeypatch.setattr(bandwidth, "_host_calls", host_calls)
    run_threads(2, rank_main)


@pytest.mark.parametrize("size", [2, 3, 8, 9, 20])
def test_no_partial_sum_of_the_test_data_is_rounded(monkeypatch, size: int) -> None:
    monkeypatch.setitem(sums._EXACT, "tiny", 8)
    monkeypatch.setattr(sums, "PERIOD", 1009)
    own, totals = np.stack([sums.make_pattern(rank, size, "tiny") for rank in range(size)], 1)
    assert (own.sum(0) == totals).all()
    assert abs(own).sum(0).max() <= 8
    assert len(np.unique(own, axis=0)) == size


def test_the_node_that_gives_wrong_sums_is_named(job) -> None:
    assert summary(job(corrupts=lambda *pair: 3 in pair)) == (0, ["n3"], False)
    assert summary(job(corrupts=lambda *pair: pair == (1, 2))) == (0, ["n1", "n2"], False)
    assert summary(job(corrupts=lambda *pair: True)) == (0, [], True)
    assert summary(job(corrupts=lambda *pair: True, ignored=["sums"])) == (0, [], False)


def test_slingshot_without_its_settings_is_a_warning(job, monkeypatch) -> None:
    monkeypatch.setattr(nccl, "find_fabric", lambda: "Slingshot")
    assert summary(job()) == (5, [], False)
    for name in ("alps-like", "frontier-like", "lumi-like", "perlmutter-like"):
        assert not nccl.check_slingshot(load(name).settings["environment"])


def test_the_configuration_files_of_nccl_are_read(tmp_path: Path, monkeypatch) -> None:
    site, own = tmp_path / "site.conf", tmp_path / "own.conf"
    monkeypatch.setattr(nccl, "_SITE_CONFIG", str(site))
    environ = {"NCCL_CONF_FILE": str(own)}
    site.write_text("#NCCL_IB_DISABLE=0\nNCCL_IB_DISABLE=1\n")
    message, is_severe = nccl.describe_fallback("InfiniBand", environ)
    assert (f"{site} sets NCCL_IB_DISABLE=1" in message, is_severe) == (True, False)
    assert nccl.describe_fallback("InfiniBand", environ | {"NCCL_IB_DISABLE": "0"})[1]
    own.write_text("NCCL_IB_DISABLE=1  # the fabric is for storage")
    assert not nccl.describe_fallback("InfiniBand", environ)[1]
    own.write_text("NCCL_IB_DISABLE=0")
    assert nccl.describe_fallback("InfiniBand", environ)[1]


def script(site: str, template: str = "train", **given: object) -> str:
    here = Path("/here")
    work = JobSpec("a", "a", ["-m", "pkg.train"], here, here, here / "log", here)
    return render(template, merge(load(site).settings, given), work)


@pytest.mark.parametrize("site", sorted(name for name in sites() if name.endswith("-like")))
def test_the_profiles_of_centres_refuse_the_fallback(site: str) -> None:
    text = script(site, nodes=2)
    assert "export NCCL_NET=" in text
    assert "NCCL_NET=Socket" not in text
    assert " --script=pkg.train --bandwidth=" in text
    assert "export NCCL_NET=Socket" in script(site, nodes=1)
    assert (
        load(site).settings["hang_timeout"] == load("generic-gpu").settings["hang_timeout"] == 1800
    )


def test_the_settings_of_the_preflight() -> None:
    given = read(["allreduce_bandwidth=0.5", "preflight_ignore=shm,threads", "preflight_comm=mpi"])
    assert "--comm=mpi --bandwidth=0.5 --ignore=shm --ignore=threads" in script(
        "generic-cpu", **given
    )
    for pair, message in (
        ("allreduce_bandwidth=fast", "expected a number"),
        ("allreduce_bandwidth=-1", "0 or more"),
        ("preflight_ignore=gpu", "valid: allreduce, backend"),
    ):
        with pytest.raises(OptionError, match=message):
            read([pair])


def test_keras_on_jax_does_not_use_the_nccl_of_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KERAS_BACKEND", "jax")
    assert backend_of_source("import hpc_dl.keras as hvd; hvd.init()") == ("mpi", "numpy")


def test_a_job_with_servers_never_falls_back_to_mpi(monkeypatch):
    monkeypatch.setattr("importlib.util.find_spec", lambda name: name == "mpi4py" or None)
    assert resolve(Backend("tcp"), on_gpus=False, fault_tolerant=False).spec == ""
    assert resolve(Backend("mpi"), on_gpus=False, fault_tolerant=False).spec == "mpi"
