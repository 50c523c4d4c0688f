"""What is staged is found at its new place: by scripts of the environment, and by the ranks."""

import json
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from staged import SITE_PACKAGES, make_environment

from hpc_dl.cli import main
from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm.render import templates
from hpc_dl.launch.slurm.settings import merge
from hpc_dl.launch.slurm.site import load
from hpc_dl.launch.slurm.stage_options import warn_unnamed_data
from hpc_dl.launch.slurm.submission import prepare
from hpc_dl.launch.staging.archive import list_environment, why_not
from hpc_dl.launch.staging.relocation import relocate
from hpc_dl.launch.staging.wrapper import Copies, script

pytestmark = pytest.mark.system


def output(*command: object, **variables: str) -> str:
    done = subprocess.run(
        list(map(str, command)),
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.parametrize("name", ["short", "with a space", "long" * 60])
def test_a_relocated_environment_does_without_the_original(tmp_path: Path, name: str) -> None:
    prefix, copy = make_environment(tmp_path / "env"), tmp_path / name / "copy"
    editable = {"absolute": tmp_path / "env2", "relative": tmp_path / "src", "own": prefix / "src"}
    for module, folder in editable.items():
        folder.mkdir()
        (folder / f"{module}.py").touch()
        line = os.path.relpath(folder, prefix / SITE_PACKAGES) if module == "relative" else folder
        (prefix / SITE_PACKAGES / f"{module}.pth").write_text(f"{line}\n")
    (prefix / "in").symlink_to(prefix / "src")
    (prefix / "out").symlink_to("../src")
    shutil.copytree(prefix, copy, symlinks=True)
    relocate(copy, [str(prefix)], copy)
    shutil.rmtree(prefix)
    assert output(copy / "bin" / "where") == str(copy / SITE_PACKAGES / "inside.py")
    code = "for name in 'absolute', 'relative', 'own': print(__import__(name).__file__)"
    folders = [Path(line).parent for line in output(copy / "bin/python", "-c", code).splitlines()]
    assert folders == [tmp_path / "env2", tmp_path / "src", copy / "src"]
    assert [(copy / link).resolve() for link in ("in", "out")] == [copy / "src", tmp_path / "src"]


@pytest.mark.parametrize("has_copy", [True, False])
def test_only_arguments_that_name_the_data_are_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_copy: bool
) -> None:
    monkeypatch.chdir(tmp_path)
    name, copy = "it's $a *", "/local/a & b"
    host = socket.gethostname() if has_copy else "another"
    Path("wrapper").write_text(script(Copies(f"{name}/", data={host: copy})))
    Path("python").write_text('#!/bin/sh\nprintf "%s\\n" "$HPC_DL_DATA" "$@"\n')
    Path("python").chmod(0o755)
    start = ["-m", "hpc_dl.launch.worker", "-m", name]
    naming = ["{}", "{}/", "--data={}", "data={}"]
    others = [f"{name}/train", f"{name}2", "", "it's $a b", f"--a=b={name}", "two words"]
    words = [*(one.format(name) for one in naming), f"./{name}", str(tmp_path / name)]
    data, *got = output("bash", "wrapper", "./python", *start, *words, *others).split("\n")
    assert data == (copy if has_copy else str(tmp_path / name))
    replaced = [*(one.format(copy) for one in naming), copy, copy]
    assert got == [*start, *(replaced if has_copy else words), *others]


def test_variables_lead_into_the_copy_of_the_environment(tmp_path: Path) -> None:
    copy = tmp_path / "a & b"
    (copy / "bin").mkdir(parents=True)
    (copy / "bin" / "python3").symlink_to(sys.executable)
    copies = Copies(prefixes=("/env",), environment={socket.gethostname(): str(copy)})
    (tmp_path / "wrapper").write_text(script(copies))
    code = "import json, os; print(json.dumps(dict(os.environ)))"
    before = {"LD_LIBRARY_PATH": "/env/lib:/env/lib64:/env2/lib", "CONDA_PREFIX": "/env"}
    found = json.loads(output("bash", tmp_path / "wrapper", "none", "-Sc", code, **before))
    assert found["LD_LIBRARY_PATH"] == f"{copy}/lib:{copy}/lib64:/env2/lib"
    assert found["CONDA_PREFIX"] == str(copy)
    assert found["PATH"].startswith(f"{copy}/bin:")
    assert "HPC_DL_DATA" not in found


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    Path("data").mkdir()
    return tmp_path


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize("template", templates())
@pytest.mark.parametrize("option", [{"stage_data": "data"}, {"stage_env": True}])
def test_a_template_stages_or_says_why_not(template: str, option: dict[str, object]) -> None:
    needed = {"array": {"array": "0-1"}, "container": {"image": "a.sif"}}.get(template, {})
    arguments = (["train.py"], load("generic-cpu"), {**option, **needed}, template, None, (), False)
    if template == "container":
        with pytest.raises(OptionError, match=r"container.* remove --stage-"):
            prepare(*arguments)
        return
    lines = [line for line in prepare(*arguments).script.splitlines() if line[:1] != "#"]
    assert sum("hpc_dl.launch.slurm.stage --" in line for line in lines) == 1
    assert 'launch+=(bash "$staged")' in lines
    assert all('--srun-arg="$staged"' in line for line in lines if "launch.members" in line)


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(
    "command", ["submit", "sweep --grid lr=1,2", "scaling --nodes 1"], ids=lambda c: c.split()[0]
)
def test_commands_pass_the_options_on(command: str) -> None:
    name, *own = command.split()
    options = ["--stage-data", "data", "--stage-env", "--stage-background", "--dry-run"]
    done = CliRunner().invoke(main, [name, "train.py", *own, *options])
    assert done.exit_code == 0, done.output
    assert ".stage --data=data --environment --background || exit\n" in done.output


@pytest.mark.usefixtures("project")
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("submit train.py --stage-data none", "none does not exist"),
        ("submit train.py --stage-data=", "--stage-data is empty"),
        ("submit train.py --stage-data .", "the run directory"),
        ("submit train.py --stage-background", "name it with --stage-data"),
        ("scaling train.py -n 1 --stage-env", "--stage-env requires --nodes"),
    ],
)
def test_what_cannot_be_staged_is_refused(options: str, message: str) -> None:
    done = CliRunner().invoke(main, options.split())
    assert done.exit_code == 2
    assert message in done.output
    assert not Path("runs").exists()


@pytest.mark.usefixtures("project")
def test_a_warning_if_no_argument_names_the_data() -> None:
    given = {"stage_data": "data"}
    for argument, warns in (("--data=data/", False), ("data", False), ("data/train", True)):
        work = prepare(["train.py", argument], load("generic-cpu"), given).work
        assert ("HPC_DL_DATA" in warn_unnamed_data(merge(given), work)) == warns


def test_the_archive_of_condas_base_leaves_out_its_other_environments(tmp_path: Path) -> None:
    assert "neither in a venv nor in a conda" in why_not(tmp_path, Path("/run"))
    for name in ("conda-meta", "envs", "pkgs", "lib/pkgs"):
        (tmp_path / name).mkdir(parents=True)
    assert not why_not(tmp_path, Path("/run"))
    assert "--run-dir" in why_not(tmp_path, tmp_path / "runs")
    paths = [file.path for file in list_environment(tmp_path).files]
    assert paths == ["conda-meta", "lib", "lib/pkgs"]
