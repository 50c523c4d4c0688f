"""A job runs the code that was submitted, and otherwise behaves as it would without a snapshot."""

import errno
import json
import os
import random
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from hpc_dl.core import retries
from hpc_dl.launch.slurm import record
from hpc_dl.launch.slurm.submission import submit_environment
from hpc_dl.launch.snapshot import check, manifest, reader, selection, storage
from hpc_dl.launch.snapshot.manifest import Snapshot
from unit.launch.test_slurm_submission import here, hpc_dl, no_package_list, write_history  # noqa: F401

pytestmark = pytest.mark.system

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
def project(here: Path, no_package_list: None) -> Path:  # noqa: F811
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


def check_snapshot(run="run", *arguments):
    command = [sys.executable, "-IS", f"{run}/slurm/snapshot/hpc_dl_check.py", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=240)


def start(run="run", *command, **variables):
    """Check the snapshot and run one rank, as a job does."""
    checked = check_snapshot(run)
    assert checked.returncode == 0, checked
    command = command or ("-m", "hpc_dl.launch.worker", *record.read(Path(run)).command)
    done = python(*command, HPC_DL_SNAPSHOT=os.path.abspath(run / storage.FOLDER), **variables)
    done.stderr = checked.stderr + done.stderr
    return done


def copied(project: Path) -> set[str]:
    files = Snapshot(str(project / "run" / storage.FOLDER)).files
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
    assert re.search(r"configs/train\.yaml, .* more have changed since the sub", done.stderr)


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


@pytest.mark.slow
def test_an_editable_install_with_its_own_finder_is_included(project: Path) -> None:
    script = f"""\
import importlib.util, sys
class Finder:
    def find_spec(name, path=None, target=None):
        if name == "mine":
            return importlib.util.spec_from_file_location(name, "{project}/src/mine/__init__.py")
sys.meta_path.append(Finder)
import mine.part
"""
    modules = ["src/mine/__init__.py", "src/mine/part.py"]
    create(project, {"train.py": script} | dict.fromkeys(modules, "print('v1')"))
    submit("train.py")
    create(project, dict.fromkeys(modules, "print('version 2')"))
    assert start().stdout == "v1\nv1\n"


def test_data_outputs_and_environments_are_left_out(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted = ["train.py", "tools/a.sh", "configs/data/a.yaml", "configs/b.json", "c.toml"]
    others = [
        "data/prepare.py",
        "data/meta.yaml",
        "outputs/1/config.yaml",
        "wandb/run/code.py",
        "results.json",
    ]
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
    assert (project / "run" / storage.FOLDER).stat().st_mode & 0o077 == 0


def test_a_job_reads_the_configuration_that_the_one_before_it_writes(project: Path) -> None:
    create(project, {"best.yaml": ""})
    submit("train.py", "--dependency", "afterok:7")
    assert copied(project) == {"train.py"}


@pytest.mark.parametrize("limit", ["MAX_FILES", "MAX_BYTES", "MAX_DIRECTORIES"])
def test_a_project_that_is_too_large_runs_without_a_snapshot(
    project: Path, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    create(project, {f"{number}/a.py": "pass" for number in range(5)})
    monkeypatch.setattr(selection, limit, 4)
    assert "will run its code as it is at each start" in submit("train.py")
    assert "SNAPSHOT" not in (project / "run" / "job.sbatch").read_text()


def test_it_can_be_turned_off(project: Path) -> None:
    submit("train.py")
    submit("train.py", "--no-snapshot")
    assert "SNAPSHOT" not in (project / "run" / "job.sbatch").read_text()
    assert not (project / "run" / storage.FOLDER).exists()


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
    create(project, {name: text.replace("v1", "edited") for name, text in files.items()})
    (project / "job" / "train.py").unlink()
    assert start("run", *command).stdout == expected


def test_what_the_job_still_sees_is_named_in_the_log_and_the_status(project: Path) -> None:
    script = f"print(open('{project}/a.yaml').read())"
    names = ["a.yaml", "prompts/first.txt", "data/prepare.py"]
    create(project, {"train.py": script} | dict.fromkeys(names, "v1"))
    submit("train.py")
    create(project, dict.fromkeys(names, "later"))
    (project / "101").write_text("PENDING\n")
    visible = "data/prepare.py, prompts/first.txt have changed since the submission, and the job"
    assert visible in " ".join(hpc_dl("status", "run").output.split())
    log, status = start().stderr, " ".join(hpc_dl("status", "run").output.split())
    for text in (visible, "a.yaml has changed since the submission; running the submitted code"):
        assert (text in log, text in status) == (True, True)


def test_a_copied_run_has_its_own_snapshot(project: Path) -> None:
    create(project, {"train.py": "print('v1'); open('out', 'w')"})
    submit("train.py")
    shutil.copytree("run", "copy", copy_function=shutil.copyfile)
    shutil.rmtree("run")
    create(project, {"train.py": ""})
    assert start("copy").stdout == "v1\n"
    assert (project / "out").is_file()


def test_a_template_without_the_supervisor_checks_the_snapshot_too(project: Path) -> None:
    template = '#!/bin/bash\n{% include "_environment.j2" %}\n'
    template += (
        shlex.quote(sys.executable) + " -m hpc_dl.launch.worker {{ command | words }} &\nwait\n"
    )
    create(project, {"own.j2": template, "train.py": "open('out', 'w').write('v1')"})
    submit("train.py", "--template", "own.j2")
    create(project, {"train.py": ""})
    variables = {"PATH": PATH, "HPC_DL_MONITOR": "0"}
    job = subprocess.run(
        ["bash", "run/job.sbatch"], env=variables, capture_output=True, timeout=240
    )
    assert b"train.py has changed since" in job.stderr, job
    assert (project / "out").read_text() == "v1"


def test_an_edit_that_the_job_replaces_is_kept_outside_the_snapshot(project: Path) -> None:
    """`resume --code current` removes the snapshot."""
    create(project, {"train.py": "open('a.yaml', 'w').write('job')", "a.yaml": "v1"})
    submit("train.py")
    create(project, {"a.yaml": "my edit"})
    start()
    (kept,) = (project / "run/slurm/replaced").rglob("a.yaml*")
    assert (kept.read_text(), (project / "a.yaml").read_text()) == ("my edit", "job")
    # The file may hold a secret, and the run directory follows the umask.
    for folder in ("snapshot", "replaced"):
        assert not (project / "run/slurm" / folder).stat().st_mode & 0o077, folder


#: Looks at the directory `conf` in every common way.
OBSERVER = """\
import glob, importlib.util, io, os, pkgutil, shutil, sys, tarfile, tempfile
from pathlib import Path
for name in sys.argv[1].split(","):
    for path in (name, os.path.abspath(name), f"./conf/../{name}", name.replace("conf", "link")):
        print(name, os.path.exists(path), os.path.lexists(path), os.access(path, os.R_OK))
        try:
            print(open(path).read(), os.stat(path).st_size, Path(path).stat().st_mtime_ns)
        except FileNotFoundError:
            print("missing")
print(sorted((top, sorted(a), sorted(b)) for top, a, b in os.walk("conf/")))
print(sorted(glob.glob("conf/**", recursive=True)), sorted(Path("conf").rglob("*.yaml")))
print(sorted(os.listdir(b"conf")), sorted(x.name for x in pkgutil.iter_modules(["conf"])))
print(sorted((x.path, x.stat().st_size) for x in os.scandir("conf") if x.is_file()))
print([importlib.util.find_spec(f"conf.{name}") is None for name in "abc"])
with tarfile.open(fileobj=io.BytesIO(), mode="w") as archive:
    archive.add("conf")
    print(sorted((x.name, x.size) for x in archive.getmembers()))
with tempfile.TemporaryDirectory() as copy:
    shutil.copytree("conf", f"{copy}/conf")
    print(sorted(x.read_text() for x in Path(copy).rglob("*.*")))
"""


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_stat_and_listings_agree_with_open_after_any_changes(project, seed):
    draw, folders = random.Random(seed), ["conf", "conf/model", "conf/model/deep"]
    names = [f"{x}/{y}.{z}" for x in folders for y in "abc" for z in ("py", "yaml")]
    submitted = [*draw.sample(names, 10), *(f"{x}/base.yaml" for x in folders)]
    create(project, {"train.py": OBSERVER} | {name: f"# {name}" for name in submitted})
    (project / "link").symlink_to("conf")
    submit("train.py", ",".join(names))
    expected = python("train.py", ",".join(names)).stdout
    create(project, dict.fromkeys(draw.sample(names, 10), "# edited or added"))
    for name in draw.sample(submitted, 4):
        (project / name).unlink()
    if seed < len(folders):
        shutil.rmtree(folders[seed])
    assert start().stdout == expected


def test_stat_and_listings_are_replaced_only_if_the_start_finds_changes(project):
    script = """\
import os, posix
names = [x for x in sorted(os.__all__) if callable(getattr(posix, x, None))]
print(*(x for x in names if getattr(os, x) is not getattr(posix, x)))
"""
    create(project, {"train.py": script})
    submit("train.py")
    assert start().stdout == "system\n"
    create(project, {"added.yaml": ""})
    assert start().stdout == "access getxattr listdir listxattr lstat scandir stat system\n"


@pytest.mark.slow
def test_an_edit_with_the_same_size_and_time_is_noticed_during_the_job(project):
    edit = "cp -p a.py old; sed -i s/1/2/ a.py a.yaml; touch -r old a.py; rm b.py"
    # The command names no file, so its changes stand for those of a user.
    script = "import os; os.system('eval $EDIT'); import a, b; print(open('a.yaml').read())"
    create(project, {"train.py": script, "a.py": "print(1)", "b.py": "print(1)", "a.yaml": "1"})
    submit("train.py")
    done = start(EDIT=edit)
    assert done.stdout == "1\n1\n1\n"
    assert "a.yaml has changed while the job ran" in done.stderr
    assert python("-c", "import a").stdout == "2\n"  # The job has left no bytecode of its version.


COMMANDS = """\
import os, pathlib, subprocess, sys
if "WRITES" in os.environ:
    assert os.system("echo 2 >a.yaml; rm gone.yaml; exit 3") == 3 << 8
    subprocess.run(["sed", "-i", "s/1/2/", pathlib.Path("b c.yaml"), b"settings.py"])
    subprocess.check_call("cp -p d.yaml old; echo 2 >d.yaml; touch -r old d.yaml", shell=True)
    os.popen("sh prepare.sh").close()
    process = subprocess.Popen(f"{sys.executable} -c 'print(2)' >f.yaml", shell=True)
    while process.poll() is None:
        pass
import settings
for name in ("a", "b c", "d", "conf/e", "f", "link", "gone"):
    try:
        print(open(f"{name}.yaml").read())
    except FileNotFoundError:
        print("missing")
"""


@pytest.mark.slow
def test_all_ranks_and_starts_read_what_a_command_has_written(project):
    create(project, {f"{x}.yaml": "1\n" for x in ("a", "b c", "d", "conf/e", "f", "gone")})
    create(project, {"train.py": COMMANDS, "settings.py": "print(1)"})
    create(project, {"prepare.sh": "cd conf\necho 2 >e.yaml\n"})
    Path("link.yaml").symlink_to("a.yaml")
    submit("train.py")
    first = start(WRITES="1")
    assert first.stdout.split() == start().stdout.split() == ["2"] * 7 + ["missing"]
    assert "a.yaml has changed during a command" in first.stderr


@pytest.mark.slow
def test_a_command_does_not_reveal_the_users_edits(project):
    """The user edits before a command, after it, and while the job waits for its training."""
    script = """\
import os, subprocess, sys
subprocess.run(["cat", "before.yaml", "after.yaml"], capture_output=True)
for _ in range(2):
    subprocess.run([sys.executable, "stage.py", "--config=during.yaml"])
print(*(open(f"{name}.yaml").read() for name in ("before", "during", "after")))
"""
    stage = "import os, model; print(1); os.system('eval $EDIT')"
    create(project, {"train.py": script, "stage.py": stage, "model.py": "print(1)"})
    create(project, {f"{name}.yaml": "1" for name in ("before", "during", "after")})
    submit("train.py")
    create(project, {"before.yaml": "2"})
    assert start(EDIT="sed -i s/1/2/ *.py *.yaml").stdout.split() == ["1"] * 7
    assert Path("during.yaml").read_text() == "2"


@pytest.mark.slow
@pytest.mark.parametrize(("command", "requests"), [("ffmpeg -i 7.mp4", 0), ("cat 17.yaml", 7)])
def test_a_command_costs_requests_only_for_the_files_that_it_names(
    project, monkeypatch, command, requests
):
    create(project, {f"{number}.yaml": "" for number in range(50)})
    submit("train.py")
    view = reader.Snapshot(str(project / "run" / storage.FOLDER))
    monkeypatch.setattr(manifest, "read", reads := Mock(wraps=manifest.read))
    monkeypatch.setattr(manifest, "stamp", stamps := Mock(wraps=manifest.stamp))
    view.commands.begin(command)
    view.commands.end(command)
    assert reads.call_count + stamps.call_count <= requests


@pytest.mark.slow
def test_only_files_that_the_script_has_read_count_as_edited(project):
    script = """\
import os
open("early.yaml").close()
os.listdir()
from hpc_dl.checkpoint import Checkpointer
with Checkpointer("checkpoints").track(state={"weight": 1}) as checkpoint:
    if not checkpoint.restore():
        open("late.yaml").close()
        checkpoint.save(1)
"""
    for run in ("first", "second"):
        create(project, {"train.py": script, "early.yaml": run, "late.yaml": run, "x.yaml": run})
        submit("train.py", "--run-dir", run)
        create(project, {"x.yaml": "edited in the queue", "early.yaml": "edited in the queue"})
        done = start(run, HPC_DL_RUN_DIR=str(project / run), HPC_DL_MAY_CHANGE="*")
    assert "and differs in early.yaml, late.yaml\n" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("write", ["open('a.yaml', 'x')", "os.rename('missing', 'a.yaml')"])
def test_a_failed_write_does_not_reveal_an_edit(project, write):
    script = f"import os\ntry: {write}\nexcept OSError: print(open('a.yaml').read())"
    create(project, {"train.py": script, "a.yaml": "v1"})
    submit("train.py")
    create(project, {"a.yaml": "edited"})
    assert start().stdout == start().stdout == "v1\n"


def test_a_restart_sees_the_new_files_that_the_job_has_used(project):
    script = """\
import os
if not os.path.exists("done"):
    os.system("echo 1 >read.yaml; echo 'print(2)' >made.py; touch done unread.yaml")
    open("written.yaml", "w").close()
else:
    os.system("echo 3 >unread.yaml")
import made
print(open("read.yaml").read(), os.path.exists("written.yaml"), os.path.exists("unread.yaml"))
"""
    create(project, {"train.py": script})
    submit("train.py")
    first = start()
    assert first.stdout == start().stdout == "2\n1\n True True\n"
    assert "read.yaml, which is new" in first.stderr


@pytest.mark.slow
def test_a_script_whose_directory_was_renamed_imports_through_it(project):
    script = "import os, sys; sys.path.append(os.path.dirname(__file__) + '/..'); import model"
    create(project, {"scripts/a.py": script, "model.py": "print('v1')"})
    submit("scripts/a.py")
    os.rename("scripts", "tools")
    done = start()
    assert (done.stdout, "create them again: scripts" in done.stderr) == ("v1\n", True)


@pytest.mark.slow
def test_an_added_file_is_seen_if_an_argument_names_it(project):
    create(project, {"train.py": "import glob; print(glob.glob('*.yaml'))"})
    submit("train.py", "--", "--config=named.yaml")
    create(project, {"named.yaml": "", "other.yaml": ""})
    assert start().stdout == "['named.yaml']\n"


@pytest.mark.slow
def test_a_link_to_a_configuration_follows_only_the_jobs_own_changes(project):
    script = "open('b.yaml', 'w').write('job')\n"
    script += "print(open('to_a.yaml').read(), open('to_b.yaml').read())"
    create(project, {"train.py": script, "a.yaml": "a", "b.yaml": "b", "c.yaml": "c"})
    for name in "ab":
        Path(f"to_{name}.yaml").symlink_to(f"{name}.yaml")
    submit("train.py")
    Path("to_a.yaml").unlink()
    Path("to_a.yaml").symlink_to("c.yaml")
    assert start().stdout == "a job\n"


def test_a_file_that_changes_during_the_job_is_named_at_its_end(project):
    create(project, {"train.py": "open('own.txt', 'w').write('1')", "own.txt": "", "a.txt": ""})
    submit("train.py")
    start()
    create(project, {"a.txt": "later", "train.py": ""})
    notice = check_snapshot("run", "end").stderr
    assert ("a.txt" in notice, "own.txt" in notice) == (True, False)
    assert "train.py changed while the job ran" in notice


@pytest.mark.slow
@pytest.mark.needs("git")
def test_trackers_record_the_submitted_commit(project, monkeypatch):
    script = """\
import json, os
from hpc_dl.launch.snapshot.activation import without_snapshot
from hpc_dl.runs.provenance import git_commit
tags = json.loads(os.environ["MLFLOW_RUN_CONTEXT"])
print(os.environ["WANDB_GIT_COMMIT"], tags["mlflow.source.git.commit"], git_commit(__file__))
assert tags["mlflow.source.git.branch"] == "main"
assert git_commit(__file__) not in str(without_snapshot(os.environ))
"""
    create(project, {"train.py": script})
    monkeypatch.setenv("PATH", f"{project / 'bin'}:{PATH}")
    commit = "git add train.py; git -c user.name=a -c user.email=a@example.org commit -qm text"
    first = subprocess.getoutput(f"git init -q -b main; {commit}; git rev-parse HEAD")
    submit("train.py")
    assert subprocess.getoutput(f"echo >>train.py; {commit}; git rev-parse HEAD") != first
    assert start().stdout.split() == [first] * 3
    assert start(WANDB_GIT_COMMIT="mine").stdout.startswith("mine ")


def test_a_purged_copy_is_never_replaced_by_a_changed_file(project):
    create(project, {"train.py": "import a", "a.py": "print('v1')"})
    submit("train.py")
    copy = Path(f"run/slurm/snapshot/files{project}/a.py")
    copy.unlink()
    assert start().stdout == "v1\n"
    assert copy.read_text() == "print('v1')"
    copy.write_text("")
    create(project, {"a.py": "print('v2')"})
    assert "it has lost a.py" in check_snapshot().stdout
    with pytest.raises(RuntimeError, match=r"has lost .*a\.py.* --code current"):  # in mid-job
        reader.Snapshot(str(project / "run" / storage.FOLDER)).find_changed("a.py")


def run_job():
    """Run the job script under its supervisor, with an srun that starts one task."""
    for name, text in {
        "srun": 'while [[ $1 == -* ]]; do shift; done; exec "$@"',
        "scontrol": "",
        "squeue": "",
        "sinfo": "",
    }.items():
        create(Path(".node"), {name: f"#!/bin/bash\n{text}"})
        Path(".node", name).chmod(0o755)
    job = {"SLURM_JOB_ID": record.read(Path("run")).jobs[-1], "SLURM_JOB_NODELIST": "localhost"}
    variables = job | {"PATH": f"{Path.cwd()}/.node:{PATH}", "HPC_DL_MONITOR": "0"}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.run(
        ["bash", "run/job.sbatch"], env=variables, text=True, timeout=240, **pipes
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        "rm -r ../snapshot",
        "rm -r files",
        "truncate -s 20 manifest",
        "truncate -s 0 sitecustomize.py",
        "truncate -s 99 hpc_dl_check.py",
        "rm hpc_dl_check.py",
        "rm hpc_dl_manifest.py",
    ],
)
def test_a_damaged_snapshot_ends_the_job_with_a_command_that_works(project, damage):
    create(project, {"train.py": "print('trained v1')"})
    submit("train.py", "--set", "preflight=false")
    create(project, {"train.py": "print('trained v2')"})
    subprocess.run(damage.split(), cwd="run/slurm/snapshot", env={"PATH": PATH}, check=True)
    done = run_job()
    assert (done.returncode, "trained" in done.stdout) == (1, False), done.stdout
    advice = re.search("`hpc-dl (resume .* --code current)`", done.stdout)[1]
    assert hpc_dl(*shlex.split(advice)).exit_code == 0
    assert "trained v2" in run_job().stdout


def test_a_lost_snapshot_is_not_replaced_unasked(project):
    submit("train.py")
    shutil.rmtree("run/slurm/snapshot")
    done = hpc_dl("resume", "run", "--time", "5:00:00")
    assert (done.exit_code, "--code current" in done.output) == (2, True)
    assert hpc_dl("resume", "run", "--set", "snapshot=false").exit_code == 0


@pytest.mark.parametrize("size", [1, pytest.param(50, marks=pytest.mark.slow)])
def test_a_rank_reads_only_the_files_that_it_uses(project, monkeypatch, size):
    create(project, {f"lib{number}/a.py": "" for number in range(size)})
    submit("train.py")
    with monkeypatch.context() as patch:
        patch.setattr(manifest, "read", reads := Mock(wraps=manifest.read))
        patch.setattr(manifest, "stamp", stamps := Mock(wraps=manifest.stamp))
        patch.setattr(os.path, "realpath", resolves := Mock(wraps=os.path.realpath))
        view = reader.Snapshot(str(project / "run" / storage.FOLDER))
        assert view.find_changed("lib0/a.py") is None
        for number in range(100):
            view.find_changed(f"data/{number}/a.jpg")
            view.audit("open", ("run/beat.tmp", "w", os.O_WRONLY | os.O_CREAT))
            view.audit("os.rename", ("run/beat.tmp", "run/beat.yaml", -1, -1))
    assert (reads.call_count, stamps.call_count, resolves.call_count) == (3, 0, 1)


def test_the_check_waits_out_a_brief_fault(project, monkeypatch):
    submit("train.py")
    faults, read = [errno.ESTALE, errno.EIO], manifest.read

    def read_or_fail(path):
        if faults and path.endswith("train.py"):
            raise OSError(faults.pop(), "injected")
        return read(path)

    monkeypatch.setattr(manifest, "read", read_or_fail)
    monkeypatch.setattr(check, "PAUSES", (0, 0, 0))
    assert (check.prepare_start(str(project / "run" / storage.FOLDER)), faults) == ("", [])
    assert check.TRANSIENT == retries._TRANSIENT
