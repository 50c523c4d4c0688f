"""Record what a release stores in `tests/golden/stored`, by running that release's code.

    python tools/record_stored.py COMMIT FOLDER PROGRAM...

A program is one of `tests/support/stored_programs.py`, or one of these:

    checkpoints   the training of `tests/support/stored_training.py`
    packed        a packed dataset
    prediction    a complete and an interrupted `hvd.predict(to=...)`
    run           the run directory of `tests/support/stored_runs.py`
"""

import argparse
import os
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

REPOSITORY = Path(__file__).parents[1]
SUPPORT = REPOSITORY / "tests" / "support"
sys.path.insert(0, str(SUPPORT))

import stored_runs  # noqa: E402


def export(commit: str, folder: Path) -> None:
    """Write the package of a commit into a directory, as pip would install it."""
    command = ["git", "-C", REPOSITORY, "archive", commit, "hpc_dl", "jobs", "slurm"]
    archive = subprocess.run(command, capture_output=True, check=True).stdout
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive, check=True)
    for name in ("jobs", "slurm"):
        (folder / "hpc_dl" / name).unlink(missing_ok=True)
        (folder / name).rename(folder / "hpc_dl" / name)


def record_program(package: Path, release: str, name: str, ranks: int) -> None:
    """Run a program in processes of its own, since it saves the generators of all frameworks."""
    shutil.rmtree(stored_runs.STORED / release / name, ignore_errors=True)
    mpirun = ["mpirun", "--allow-run-as-root", "--oversubscribe", "--bind-to", "none"]
    on_ranks = [*mpirun, "-n", str(ranks), sys.executable]
    stored = "../golden/stored"  # Stored files may hold these arguments, so they are relative.
    if name == "checkpoints":
        command = [*on_ranks, "stored_training.py", f"{stored}/{release}"]
    elif name == "packed":
        pack = [sys.executable, "-m", "hpc_dl.cli", "data", "pack"]
        command = [*pack, f"{stored}/rows.jsonl", f"{stored}/{release}/packed"]
    elif name == "prediction":  # On several ranks, the failure of one would hang the others.
        command = [sys.executable, "stored_programs.py", release, name]
    else:
        command = [*on_ranks, "stored_programs.py", release, name]
    environment = os.environ | {"PYTHONPATH": str(package), "KERAS_BACKEND": "tensorflow"}
    subprocess.run(command, cwd=SUPPORT, env=environment, check=True, timeout=600)


def record_run(package: Path, release: str) -> None:
    """Submit a job, run it until it requeues itself, and archive the project."""
    project = stored_runs.Project(package.parent)
    project.folder.mkdir()
    (project.folder / "train.py").write_text(stored_runs.SCRIPT)
    environment = {"PATH": project.path, "PYTHONPATH": str(package), "HOME": str(project.root)}
    command = [sys.executable, "-m", "hpc_dl.cli", "submit", "train.py", "--run-dir=runs/a"]
    subprocess.run(command, cwd=project.folder, env=environment, check=True, timeout=600)
    (project.run / "job.log").write_text(project.start_job())
    (project.bin / "state").write_text("PENDING\n")
    for path in [*project.run.glob("checkpoints/room"), *project.run.glob("environment.txt")]:
        path.write_text("")  # One only reserves space, and the other lists this machine's packages.
    shutil.rmtree(package)  # as an upgrade does
    for path in list(project.root.rglob("__pycache__")):
        shutil.rmtree(path)

    def anonymous(text: str) -> str:
        text = text.replace(str(project.root), stored_runs.ROOT)
        text = text.replace(sys.prefix, stored_runs.PYTHON)
        return re.sub(rf"\b{re.escape(socket.gethostname())}\b", "node1", text)

    project.rewrite(anonymous)
    with tarfile.open(stored_runs.STORED / release / stored_runs.ARCHIVE, "w:xz") as archive:
        for name in ("project", "bin/script", "bin/environment", "bin/state"):
            archive.add(project.root / name, name)


def main() -> None:
    """Record the programs that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    parser.add_argument("release", metavar="folder")
    parser.add_argument("programs", nargs="+")
    parser.add_argument("--ranks", type=int, default=2)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        package = Path(folder).resolve() / "package"
        export(options.commit, package)
        for name in options.programs:
            if name != "run":
                record_program(package, options.release, name, options.ranks)
        if "run" in options.programs:
            record_run(package, options.release)


if __name__ == "__main__":
    main()
