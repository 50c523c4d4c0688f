"""Presets, lists and container sections of site profiles, and the check on a login node."""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from hpc_dl.cli import main
from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm import site
from hpc_dl.launch.slurm.render import exports
from hpc_dl.launch.slurm.settings import merge, read
from hpc_dl.launch.slurm.submission import Submission, prepare
from hpc_dl.preflight import site as site_checks

pytestmark = pytest.mark.system

PROGRAMS = {
    "sbatch": "echo 7",
    "sinfo": "echo gpu",
    "srun": r"printf 'MPI plugin types are...\n\tpmix\n'",
    "module": '[ "$2" = gcc ]',
    "podman-hpc": 'printf "%s\\n" "$@"',
}


@pytest.fixture(autouse=True)
def login_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, text in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "train.py").touch()
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    for name in ("BASH_FUNC_module%%", "BASH_ENV"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.chdir(tmp_path)


def job(name: str, *pairs: str) -> Submission:
    given = read(["nodes=2", *pairs])
    template = "container" if "image" in given else "train"
    return prepare(["train.py"], site.load(name), given, template, submitted=False)


def run_launch(submission: Submission, command: str, **variables: str) -> list[str]:
    """Run a command after the lines that add the container to ``launch``."""
    lines = re.findall(r"^(?:launch\+=|\[\[ -d \$TMPDIR).*", submission.script, re.MULTILINE)
    script, environ = "\n".join([*lines, command]), os.environ | variables
    return subprocess.check_output(
        ["bash", "-c", script], env=environ, text=True, timeout=60
    ).split()


def test_each_center_names_its_source() -> None:
    for name, path in site.sites().items():
        if name.endswith("-like"):
            assert re.match(
                r"(?s)# Follows .*20\d\d-\d\d-\d\d.*has not run there", path.read_text()
            )


def test_the_generic_profile_selects_presets() -> None:
    pairs = ("fabric=slingshot", "gpu_vendor=amd", "environment.FI_MR_CACHE_MONITOR=kdreg2")
    settings = job("generic-gpu", *pairs).record.settings
    assert (settings["container_args"], settings["nccl_net"]) == (("--rocm",), "AWS Libfabric")
    assert settings["environment"]["FI_MR_CACHE_MONITOR"] == "kdreg2"
    assert {"FI_CXI_RDZV_THRESHOLD", "MIOPEN_CUSTOM_CACHE_DIR"} < set(settings["environment"])
    assert "FI_CXI" not in job("perlmutter-like", "fabric=").script
    with pytest.raises(OptionError, match="the fabric of a run cannot change"):
        prepare(["train.py"], site.Site("", "", settings), {"fabric": ""}, resumed=True)


def test_a_list_loses_no_entry_silently() -> None:
    added = job("juwels-like", "modules+=a", "modules+=b")
    assert added.record.settings["modules"] == ("GCC", "OpenMPI", "CUDA", "NCCL", "a", "b")
    assert not added.warnings
    replaced = job("juwels-like", "modules=GCC,CUDA", "modules+=a")
    assert replaced.record.settings["modules"] == ("GCC", "CUDA", "a")
    assert "drops 'OpenMPI', 'NCCL'; to add to it, write --set modules+=" in replaced.warnings[0]
    assert "disable_rdzv_get" in job("frontier-like", "sbatch_args=--network=job_vni").warnings[0]
    with pytest.raises(OptionError, match="nodes is not a list"):
        read(["nodes+=1"])


def test_a_variable_may_refer_to_the_one_before() -> None:
    lines = exports({"FI_A": "1", "FI_B": "2", "FI_C": "$FI_B"})
    assert lines == ['export FI_A="1" FI_B="2"', 'export FI_C="$FI_B"']


@pytest.mark.slow
def test_each_runtime_gets_its_own_settings() -> None:
    shifter = job("perlmutter-like", "image=a", "container=shifter")
    assert "(shifter --image=a '--module=gpu,nccl-plugin')" in shifter.script
    assert "singularity-bindings" in job("lumi-like", "image=a").script
    assert "singularity-bindings" not in job("lumi-like").script
    for text in ("[containers.docker]", "containers = 'apptainer'", "[containers.pyxis]\nx = 1"):
        Path("own.toml").write_text(text)
        with pytest.raises(OptionError, match=r"own\.toml.*containers"):
            site.load("own.toml")


def test_podman_gets_the_variables_of_the_rank_but_not_the_paths_of_the_host() -> None:
    submission = job("perlmutter-like", "image=a", "mpi=pmix", "container_args+=--net=host")
    words = run_launch(submission, '"${launch[@]}"', PMIX_SERVER_TMPDIR="/s", LD_LIBRARY_PATH="/x")
    assert {"--env=PMIX_SERVER_TMPDIR", "--volume=/s:/s", "--ipc=host", "--gpu"} < set(words)
    assert not {"--env=PATH", "--env=LD_LIBRARY_PATH", "--env-host", "--network=host"} & set(words)


@pytest.mark.slow
def test_podman_is_not_sent_a_signal_that_would_kill_it() -> None:
    assert "--signal=" in job("perlmutter-like", "image=a").script
    shared = job("perlmutter-like", "image=a", "container_args+=--mpi")
    assert "--signal=" not in shared.script
    assert "passes no signal" in shared.warnings[0]
    # The signal is back once the user follows the warning.
    saved, given = site.Site("", "", shared.record.settings), read(["container_args=--gpu"])
    resumed = prepare(["train.py"], saved, given, "container", submitted=False, resumed=True)
    assert "--signal=B:USR1@120" in resumed.script


def test_resuming_with_another_runtime_names_the_settings_that_stay() -> None:
    saved = site.Site("", "", job("perlmutter-like", "image=a").record.settings)
    given = read(["container=shifter"])
    resumed = prepare(["train.py"], saved, given, "container", submitted=False, resumed=True)
    assert "keeps the container_args and modules of podman-hpc" in resumed.warnings[0]


@pytest.mark.slow
@pytest.mark.parametrize("runtime", ["podman-hpc", "{{ container }}"])
def test_a_custom_template_for_podman(runtime: str) -> None:
    Path("own.j2").write_text(f"srun --mpi=pmix {runtime} run {{{{ container_args | words }}}} a")
    for added in ("--rm", "--mpi", "--network=host,--ipc=host,--pid=host"):
        profile, given = site.load("perlmutter-like"), read([f"container_args+={added}"])
        own = prepare(["train.py"], profile, given, "own.j2", submitted=False)
        assert "podman-hpc run --gpu --nccl " in own.script
        assert any("host's network" in text for text in own.warnings) == (added == "--rm")
    assert not job("perlmutter-like", "image=a").warnings


def test_the_images_of_lumi_get_no_gpudirect_level() -> None:
    assert 'NCCL_NET_GDR_LEVEL=""' in job("lumi-like", "image=a").script
    assert 'NCCL_NET_GDR_LEVEL="PHB"' in job("lumi-like").script


def test_pyxis_mounts_the_temporary_directory() -> None:
    submission = job("alps-like", "image=./a.toml")
    words = run_launch(submission, 'echo "${launch[@]}"', TMPDIR="/usr")
    assert words[0] == "--environment=./a.toml"
    assert words[-1].endswith(",/usr:/usr:nofail")
    assert "nofail" not in run_launch(submission, 'echo "${launch[@]}"', TMPDIR="/none")[-1]


@pytest.mark.parametrize(
    ("profile", "setting"),
    [
        ("partition = 'gpu'\nmodules = ['gcc']\ncontainer = 'podman-hpc'", ""),
        ("partition = 'booster'", "partition"),
        ("setup = ['module --force purge']\nmodules = ['gcc', 'rocm']", "modules"),
        ("setup = ['module purge; touch ran']\nmodules = ['rocm']", ""),
        ("mpi = 'cray_shasta'", "mpi"),
        ("container = 'shifter'", "container"),
        ("container = 'pyxis'", "container"),
        ("activate = '/no/such/env'", "activate"),
    ],
)
def test_the_doctor_names_the_setting_that_the_site_lacks(profile: str, setting: str) -> None:
    Path("own.toml").write_text(profile)
    done = CliRunner().invoke(main, "doctor --site own.toml --json")
    broken = [one for one in json.loads(done.stdout)["findings"] if one["state"] == "broken"]
    assert done.exit_code == len(broken) == bool(setting)
    assert all(f"--set {setting}=" in one["remedy"] for one in broken)
    assert not Path("ran").exists()


@pytest.mark.slow
def test_submit_warns_before_it_queues() -> None:
    output = CliRunner().invoke(main, "submit train.py --set modules=gcc,rocm").output
    assert output.index("`module load` fails for rocm ") < output.index("submitted job 7")


def test_the_doctor_does_not_pass_a_plugin_that_it_could_not_check() -> None:
    Path("srun").write_text("#!/bin/sh\nexit 1\n")
    done = CliRunner().invoke(main, "doctor --site generic-cpu --json")
    states = {one["name"]: one["state"] for one in json.loads(done.stdout)["findings"]}
    assert (done.exit_code, states["mpi"]) == (0, "absent")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["frontier-like", "lumi-like"])
@pytest.mark.parametrize(
    ("pairs", "is_bound"),
    [
        (("tasks_per_node=8", "launch_args+=--label"), True),
        (("gpus_per_node=1",), False),
        (("gpus_per_node=4", "tasks_per_node=8"), False),
        (("tasks_per_node=1", "cpus_per_task=56"), False),
        (("cpus_per_task=4", "launch_args+=--label"), False),
    ],
)
def test_cpu_masks_apply_only_to_the_ranks_of_their_profile(
    name: str, pairs: tuple[str, ...], is_bound: bool
) -> None:
    whole = site.Site("", "", job(name).record.settings)
    resumed = prepare(["train.py"], whole, read(pairs), submitted=False, resumed=True)
    for submission in (job(name, *pairs), resumed):
        assert ("mask_cpu" in submission.script) == is_bound
        assert ("--label" in submission.script) == ("launch_args+=--label" in pairs)
        assert any("8 ranks of 7 cores" in text for text in submission.warnings) != is_bound


def test_cpu_masks_that_the_user_passes_are_kept() -> None:
    own = job("lumi-like", "gpus_per_node=1", "launch_args+=--cpu-bind=mask_cpu:fe")
    assert re.findall(r"mask_cpu:[\w,]+", own.script) == ["mask_cpu:fe"]


def test_an_exported_nccl_debug_reaches_the_job() -> None:
    (line,) = re.findall(r"export NCCL_DEBUG=.*", job("generic-gpu").script)
    for given, expected in (("INFO", "INFO"), ("", "WARN")):
        script = f"NCCL_DEBUG={given}; {line}; echo $NCCL_DEBUG"
        assert subprocess.getoutput(script) == expected


@pytest.mark.slow
@pytest.mark.needs("mpi4py")
def test_submit_names_the_installed_open_mpi_under_crays_plugin() -> None:
    Path("srun").write_text("#!/bin/sh\nprintf ' pmix\\n cray_shasta\\n'\n")
    output = CliRunner().invoke(main, "submit train.py --set mpi=cray_shasta").output
    assert output.index("mpi4py loads Open MPI v") < output.index("submitted job 7")
    assert "Open MPI" not in CliRunner().invoke(main, "submit train.py --run-dir other").output


@pytest.mark.parametrize(
    ("library", "pairs", "remedy"),
    [
        ("Open MPI v5.0.8, package: x", "mpi=pmi2", "pmix"),
        ("Open MPI v4.1.6, package: x", "mpi=pmi2", ""),
        ("Open MPI v4.1.6, package: x", "mpi=cray_shasta", "pmix"),
        ("Open MPI v5.0.8, package: x", "mpi=none", ""),
        ("Open MPI v5.0.8, package: x", "mpi=pmi2 activate=other", ""),
        ("Open MPI v5.0.8, package: x", "mpi=pmi2 image=a", ""),
        ("MPI VERSION    : CRAY MPICH version 8.1.28.29 (ANL base)", "mpi=pmix", "cray_shasta"),
        ("MPI VERSION    : CRAY MPICH version 8.1.28.29 (ANL base)", "mpi=cray_shasta", ""),
        ("", "mpi=cray_shasta", ""),
    ],
)
def test_the_mpi_library_is_compared_with_the_plugin(
    library: str, pairs: str, remedy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path("srun").write_text("#!/bin/sh\nprintf ' %s\\n' none pmi2 pmix cray_shasta\n")
    monkeypatch.setattr(site_checks, "_mpi_library", lambda: library)
    result = next(site_checks.check_job(merge(read(pairs.split())), "image" in pairs))
    assert re.findall(r"--set mpi=(\w+)", result.problem) == remedy.split()


def test_the_ranks_of_perlmutter_run_beside_their_gpus() -> None:
    (masks,) = re.findall(r"mask_cpu:([\w,]+)", job("perlmutter-like").script)
    for mask, first in zip(masks.split(","), (48, 32, 16, 0), strict=True):
        cpus = [cpu for cpu in range(256) if int(mask, 16) >> cpu & 1]
        assert cpus == [*range(first, first + 16), *range(first + 64, first + 80)]
    assert "mask_cpu" not in job("perlmutter-like", "gpus_per_node=1").script


@pytest.mark.slow
@pytest.mark.parametrize("name", ["alps-like", "perlmutter-like"])
def test_openmp_leaves_cores_for_loader_workers(name: str) -> None:
    for pairs, threads in (((), "8"), (("environment.OMP_NUM_THREADS=2",), "2")):
        lines = re.findall(r"export OMP_NUM_THREADS=.*", job(name, *pairs).script)
        assert subprocess.getoutput("\n".join([*lines, "echo $OMP_NUM_THREADS"])) == threads
