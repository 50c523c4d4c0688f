"""Runs with the snapshots of 0.2.0 and 0.3.0 resume, and lose none of their files."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from hpc_dl.launch.slurm.submission import submit_environment
from hpc_dl.launch.snapshot import manifest, storage
from unit.launch.test_slurm_snapshot import PATH, create, python, run_job, submit
from unit.launch.test_slurm_submission import here, hpc_dl, no_package_list  # noqa: F401

pytestmark = pytest.mark.system

GOLDEN = Path(__file__).parents[2] / "golden"


@pytest.fixture
def project(here, no_package_list):  # noqa: F811
    return here


@pytest.fixture
def mirror(project):
    """Leave a run as a killed job of 0.3.0 would, and return the project's place in its mirror."""
    script, folder = project / "train.py", project / "run" / storage.FOLDER
    script.write_text("print('v1', '.hpc-dl' in __file__, open('weights').read())")
    submit("train.py", "--set", "preflight=false")
    for path in folder.glob("*.py"):
        path.unlink()
    for path in (GOLDEN / "mirror_0.3.0").iterdir():
        shutil.copy(path, folder / path.stem)
    facts = f"{manifest.stamp(script)} {manifest.checksum(script.read_bytes())}"
    records = [("cwd", str(project), "enters"), ("root", str(project), "")]
    (folder / "manifest").write_bytes(manifest.encode([*records, ("copy", str(script), facts)]))
    command = [sys.executable, "-IS", folder / "hpc_dl_mirror_keeper.py", project / "run"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env={"PATH": PATH}, text=True, **pipes) as keeper:
        inside = Path(keeper.stdout.readline().strip() + str(project))
        keeper.kill()
    (inside / "weights").write_text("saved")
    script.write_text(script.read_text().replace("v1", "version 2"))
    (project / "101").write_text("CANCELLED\n")
    return inside


@pytest.mark.parametrize(
    ("command", "output"),
    [
        ("resume run --time 5:00:00", "v1 False saved"),
        ("resume run --code current", "version 2 False saved"),
        ("resume run --set snapshot=false", "version 2 False saved"),
        ("submit train.py --run-dir run --set preflight=false", "version 2 False saved"),
    ],
)
def test_a_killed_run_continues_with_the_files_in_its_mirror(mirror, command, output):
    done = hpc_dl(*command.split())
    assert done.exit_code == 0, done.output
    assert output in run_job().stdout
    assert Path("weights").read_text() == "saved"
    assert (mirror / "weights").read_text() == "saved"  # A checkpoint may name this path.


def test_a_converted_snapshot_keeps_its_links_and_the_files_that_its_job_wrote(project, mirror):
    folder = project / "run" / storage.FOLDER
    submitted = {"real.yaml": "v1", "own.yaml": "v1"}
    submitted["train.py"] = "print(*(open(x + '.yaml').read() for x in ('link', 'own', 'new')))"
    create(Path(f"{folder / manifest.FILES}{project}"), submitted)
    records = [("cwd", str(project), "enters"), ("closed", str(project), ".py .yaml")]
    for name, text in submitted.items():
        records.append(("copy", str(project / name), f"0 0 {manifest.checksum(text.encode())}"))
    records.append(("alias", str(project / "link.yaml"), str(project / "real.yaml")))
    (folder / "manifest").write_bytes(manifest.encode(records))
    (folder / "written").write_text(f"{project}/own.yaml\0{project}/new.yaml\0")
    create(project, {"real.yaml": "edited", "own.yaml": "rewritten", "new.yaml": "created"})
    (project / "link.yaml").symlink_to("real.yaml")
    assert hpc_dl("resume", "run", "--time", "5:00:00").exit_code == 0
    assert "v1 rewritten created" in run_job().stdout


def test_a_snapshot_is_converted_only_if_its_job_is_queued(project, mirror):
    def contents():
        paths = (project / "run" / storage.FOLDER).rglob("*")
        return {path: path.read_bytes() for path in paths if path.is_file()}

    assert hpc_dl("status", "run").exit_code == 0
    before = contents()
    (project / "bin" / "sbatch").write_text("#!/bin/sh\nexit 1")
    assert hpc_dl("resume", "run", "--time", "5:00:00").exit_code != 0
    assert contents() == before


def test_the_status_recovers_the_files_of_a_run_but_not_of_its_copy(mirror):
    shutil.copytree("run", "copy")
    assert hpc_dl("status", "copy").exit_code == 0
    assert not Path("weights").exists()
    assert hpc_dl("status", "run").exit_code == 0
    assert Path("weights").read_text() == "saved"


def test_a_snapshot_stays_while_files_cannot_be_recovered(mirror):
    keeper = Path("run/slurm/snapshot/hpc_dl_mirror_keeper.py")
    keeper.write_text("open('ran', 'w')")
    assert "may remain in" in hpc_dl("status", "run").output
    done = hpc_dl("resume", "run", "--code", "current")
    assert (done.exit_code, "may remain in" in done.output) == (2, True)
    assert (keeper.exists(), Path("ran").exists()) == (True, False)
    Path("run/slurm/mirror").unlink()
    assert hpc_dl("resume", "run", "--code", "current").exit_code == 0


def test_a_container_with_the_last_release_reads_a_new_snapshot(project):
    create(project, {"a.py": "print('v1')"})
    submit("train.py")
    shutil.copytree(
        GOLDEN / "mirror_0.3.0", "old", copy_function=lambda a, b: shutil.copy(a, b[:-4])
    )
    create(project, {"a.py": "print('v2')"})
    code = "import hpc_dl_reader as r; assert r.activate(True).find_changed('a.py'); import a"
    folder = str(project / "run" / storage.FOLDER)
    assert python("-c", code, PYTHONPATH="old", HPC_DL_SNAPSHOT=folder).stdout == "v1\n"


def test_a_snapshot_of_an_earlier_release_is_read_by_its_own_reader(project: Path) -> None:
    create(project, {"train.py": "print('v1')", "purged.py": ""})
    folder = project / "run" / storage.FOLDER
    files = {f"files{project}/train.py": "print('v1')"}
    files["index"] = f"{project}/train.py\0{project}/purged.py"
    files["sitecustomize.py"] = (GOLDEN / "snapshot_reader.py.txt").read_text()
    create(folder, files)
    create(project, {"train.py": "print('v2')"})
    assert storage.describe_changes(project / "run").startswith("train.py has changed")
    done = python("-m", "hpc_dl.launch.worker", "train.py", HPC_DL_SNAPSHOT=str(folder))
    assert done.stdout == "v1\n"
    assert "reads the current purged.py" in done.stderr


def test_a_job_that_a_rank_submits_has_no_wrappers() -> None:
    inside = {"HPC_DL_SNAPSHOT": "/s", "HPC_DL_MIRROR": "/m", "PATH": "/m/.hpc-dl/bin:/bin"}
    assert submit_environment("", inside)["PATH"] == "/bin"
