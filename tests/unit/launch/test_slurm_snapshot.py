"""A job runs the code that was submitted, and otherwise behaves as it would without a snapshot."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from hpc_dl.launch.slurm import record, snapshot
from hpc_dl.launch.slurm.submission import submit_environment
from hpc_dl.launch.snapshot_reader import Snapshot
from unit.launch.test_slurm_submission import here, hpc_dl, write_history  # noqa: F401

PATH = os.environ["PATH"]
#: Reads code and configuration in every common way, and data and outputs by both kinds of path.
TRAIN = """\
import importlib.resources, importlib.util, inspect, io, multiprocessing, pickle, pkgutil, runpy
import shutil, subprocess, sys, traceback
from pathlib import Path
import lib.model, space.part, helper
VALUE = "v1"

def child(queue):
    queue.put((VALUE, lib.model.VALUE, __file__))

if __name__ == "__main__":
    root = Path(__file__).parent
    print(VALUE, lib.VALUE, lib.model.VALUE, space.part.VALUE, helper.VALUE)
    print(__file__, lib.__path__, lib.model.__file__, lib.model.__cached__, Path.cwd(), sys.path)
    print(type(lib.__loader__), lib.model.fail.__code__.co_filename, inspect.getsource(child))
    print(inspect.getsource(lib.model.fail))
    with open("configs/train.yaml") as file:
        print(file.name, file.read(), (root / "configs/data/mnist.yaml").read_text())
    print(pkgutil.get_data("lib", "own.yaml"), open(b"ds_config.json", "rb").read())
    print((importlib.resources.files("lib") / "own.yaml").read_text())
    spec = importlib.util.spec_from_file_location("other", "configs/settings.py")
    spec.loader.exec_module(other := importlib.util.module_from_spec(spec))
    print(other.VALUE, runpy.run_path("configs/settings.py")["VALUE"])
    print(Path("data/x.txt").read_text(), (root / "data/x.txt").read_text())
    print((root / ".project-root").exists(), pickle.loads(pickle.dumps(open)) is io.open)
    print(type("Holder", (), {"open": open})().open("data/x.txt").read())
    shutil.copy(__file__, root / "outputs/script.txt")
    print(Path("outputs/script.txt").read_text())
    context = multiprocessing.get_context("spawn")
    process = context.Process(target=child, args=(queue := context.Queue(),))
    process.start()
    print(queue.get(timeout=200), flush=True)
    process.join()
    subprocess.run([sys.executable, "-u", "tool.py", "a b"], check=True)
"""
PROJECT = {
    "train.py": TRAIN,
    "tool.py": "import sys, helper, sitecustomize as s\n"
    "print('v1', helper.VALUE, __file__, __name__, sys.argv, sys.path, s.OWN)\n",
    "helper.py": "VALUE = 'v1'\n",
    "lib/__init__.py": "VALUE = 'v1'\n",
    "lib/model.py": "VALUE = 'v1'\ndef fail():\n    raise ValueError('v1')\n",
    "lib/own.yaml": "own: v1\n",
    "space/part.py": "VALUE = 'v1'\n",
    "configs/train.yaml": "lr: v1\n",
    "configs/data/mnist.yaml": "size: v1\n",
    "configs/settings.py": "VALUE = 'v1'\n",
    "ds_config.json": '"v1"',
    "data/x.txt": "samples",
    "outputs/earlier.txt": "",
    "site/sitecustomize.py": "OWN = True\n",
    ".project-root": "",
}


@pytest.fixture
def project(here: Path) -> Path:  # noqa: F811
    """The working directory, with stand-ins for Slurm's programs."""
    return here


def create(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def submit(*arguments: str) -> str:
    done = hpc_dl("submit", "--run-dir", "run", *arguments)
    assert done.exit_code == 0, done.output
    return done.output


def python(*arguments: str, **variables: str) -> "subprocess.CompletedProcess[str]":
    environment = {**os.environ, "PATH": PATH, "HPC_DL_MONITOR": "0", **variables}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    command = [sys.executable, *arguments]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stderr
    return done


def start(**variables: str) -> "subprocess.CompletedProcess[str]":
    """Run one rank as the job script would."""
    (folder,) = re.findall(r"export HPC_DL_SNAPSHOT=(\S+)", Path("run/job.sbatch").read_text())
    command = record.read(Path("run")).command
    return python("-m", "hpc_dl.launch.worker", *command, HPC_DL_SNAPSHOT=folder, **variables)


def copied(project: Path) -> set[str]:
    files = Snapshot(str(project / "run" / snapshot.FOLDER)).files
    return {os.path.relpath(path, project) for path in files if path.startswith(f"{project}/")}


@pytest.mark.parametrize(
    "command", [("train.py",), pytest.param(("-m", "train"), marks=pytest.mark.slow)]
)
def test_a_job_behaves_as_python_did_at_its_submission(
    project: Path, command: tuple[str, ...]
) -> None:
    create(project, PROJECT)
    submit(*command)
    site = {"PYTHONPATH": str(project / "site")}
    expected = python(*command, **site).stdout
    for name, text in PROJECT.items():
        # With the same size and second, Python takes the old bytecode for that of the new source.
        before = (project / name).stat().st_mtime_ns
        (project / name).write_text(text.replace("v1", "v2"))
        os.utime(project / name, ns=(before + 1000, before + 1000))
    for cache in project.glob("*/__pycache__"):
        shutil.rmtree(cache)
    assert "v2 v2 v2" in python(*command, **site).stdout
    done = start(**site)
    assert done.stdout == expected
    assert re.search(r"configs/train\.yaml, .* more files have changed since the sub", done.stderr)


def test_modules_may_be_removed_as_by_switching_branches(project: Path) -> None:
    script = "import a, lib.b, space.c, gone.d\nprint(a.__file__, lib.X, space.c, gone.d.__file__)"
    modules = ["a.py", "lib/__init__.py", "lib/b.py", "space/c.py", "gone/__init__.py", "gone/d.py"]
    create(project, {"train.py": script} | dict.fromkeys(modules, "X = 1"))
    submit("train.py")
    expected = python("train.py").stdout
    for name in ("train.py", *modules):
        (project / name).unlink()
    shutil.rmtree(project / "space")
    shutil.rmtree(project / "gone")
    assert start().stdout == expected


def test_a_job_reads_what_it_has_written_also_after_a_restart(project: Path) -> None:
    script = """\
import os, shutil
names = ["written.yaml", "renamed.yaml", "state/tree.yaml", "shared.yaml"]
print(*(open(name).read() for name in names))
for name in ("written.yaml", "new", "shared.yaml"):
    with open(name, "w") as file:
        file.write("new")
os.replace("new", "renamed.yaml")
os.mkdir("next")
shutil.copy("written.yaml", "next/tree.yaml")
shutil.rmtree("state")
os.rename("next", "state")
print(*(open(name).read() for name in names))
"""
    names = ("written.yaml", "renamed.yaml", "state/tree.yaml", "shared.yaml")
    create(project, {"train.py": script} | dict.fromkeys(names, "old"))
    submit("train.py")
    (project / "shared.yaml").write_text("of another job")
    first = start()
    assert first.stdout == "old old old old\nnew new new new\n"
    (kept,) = re.findall(r"the edited version is kept as (.*)", first.stderr)
    assert Path(kept).read_text() == "of another job"
    assert start().stdout == "new new new new\n" * 2


def test_an_editable_install_is_included(
    project: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, site = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("site")
    origin = {"url": source.as_uri(), "dir_info": {"editable": True}}
    create(source, {"src/mine/__init__.py": "print('v1')"})
    create(site, {"mine-1.dist-info/direct_url.json": json.dumps(origin)})
    create(site, {"mine-1.dist-info/METADATA": "Name: mine\nVersion: 1\n"})
    create(site, {"mine.pth": str(source / "src")})
    create(project, {"train.py": f"import site; site.addsitedir({str(site)!r}); import mine"})
    monkeypatch.syspath_prepend(site)
    submit("train.py")
    create(source, {"src/mine/__init__.py": "print('version 2')"})
    assert start().stdout == "v1\n"


def test_data_outputs_and_environments_are_left_out(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted = ["train.py", "data/prepare.py", "configs/data/a.yaml", "configs/b.json", "c.toml"]
    others = ["data/meta.yaml", "outputs/1/config.yaml", "wandb/run/code.py", "results.json"]
    others += ["env/pyvenv.cfg", "env/a.py", "old/submit.json", "old/a.yaml", ".hidden/a.py"]
    others += ["ignored/a.py", "model.pt", "model/config.json", "images/0/a.yaml"]
    others += [f"images/{number}.jpg" for number in range(600)]
    create(project, dict.fromkeys(wanted + others, "") | {".gitignore": "ignored\n"})
    create(project, {"large.yaml": "x" * 300_000})
    (project / "link").symlink_to(project / "ignored")
    (project / "broken.py").symlink_to("nowhere")
    monkeypatch.setenv("PATH", f"{project / 'bin'}:{PATH}")
    subprocess.run(["git", "init", "-q"], check=True, timeout=60)
    submit("train.py")
    assert copied(project) == set(wanted)
    assert (project / "run" / snapshot.FOLDER).stat().st_mode & 0o077 == 0


def test_a_job_reads_the_configuration_that_the_one_before_it_writes(project: Path) -> None:
    create(project, {"best.yaml": ""})
    submit("train.py", "--dependency", "afterok:7")
    assert copied(project) == {"train.py"}


@pytest.mark.parametrize("limit", ["MAX_FILES", "MAX_BYTES", "MAX_DIRECTORIES"])
def test_a_project_that_is_too_large_runs_without_a_snapshot(
    project: Path, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    create(project, {f"{number}/a.py": "pass" for number in range(5)})
    monkeypatch.setattr(snapshot, limit, 4)
    assert "will run its code as it is at each start" in submit("train.py")
    assert "SNAPSHOT" not in (project / "run" / "job.sbatch").read_text()


def test_it_can_be_turned_off(project: Path) -> None:
    submit("train.py")
    submit("train.py", "--no-snapshot")
    assert "SNAPSHOT" not in (project / "run" / "job.sbatch").read_text()
    assert not (project / "run" / snapshot.FOLDER).exists()


def test_a_run_resumes_with_the_submitted_or_the_current_code(project: Path) -> None:
    create(project, {"train.py": "print('submitted')"})
    submit("train.py")
    create(project, {"train.py": "print('fixed')"})
    (project / "101").write_text("CANCELLED\n")
    told = hpc_dl("resume", "run", "--time", "5:00:00").output
    assert "train.py has changed since the submission; the job runs the submitted code" in told
    assert start().stdout == "submitted\n"
    (project / "102").write_text("FAILED\n")
    write_history(project / "run", "", "failed with exit code 1")
    refused = hpc_dl("resume", "run")
    assert (refused.exit_code, "pass --code current" in refused.output) == (2, True)
    assert hpc_dl("resume", "run", "--code", "current").exit_code == 0
    assert start().stdout == "fixed\n"


def test_a_job_that_a_rank_submits_does_not_inherit_the_snapshot() -> None:
    inside = {"HPC_DL_SNAPSHOT": "/run/snapshot", "PYTHONPATH": "/run/snapshot:/mine"}
    assert submit_environment("", inside) == {"PYTHONPATH": "/mine"}


def test_a_shell_script_and_its_python_script_run_as_submitted(project: Path) -> None:
    script = (
        'cd "$(dirname "${BASH_SOURCE[0]}")"; source ./settings.sh; bash ./settings.sh\n'
        f'echo "v1 $0 ${{BASH_SOURCE[0]}} $# $1"; {sys.executable} train.py\n'
    )
    files = {"job/train.sh": script, "job/train.py": "print('v1')"}
    create(project, files | {"job/settings.sh": 'echo "${BASH_SOURCE[0]}"'})
    submit("job/train.sh", "--", "a b")
    command = ("-m", "hpc_dl.launch.shell", str(project / "job" / "train.sh"), "a b")
    plain = ["bash", *command[2:]]
    expected = subprocess.check_output(plain, env={"PATH": PATH}, text=True, timeout=240)
    folder = str(project / "run" / snapshot.FOLDER)
    assert python(*command, HPC_DL_SNAPSHOT=folder).stdout == expected
    create(project, {name: text.replace("v1", "edited") for name, text in files.items()})
    assert python(*command, HPC_DL_SNAPSHOT=folder).stdout == expected
