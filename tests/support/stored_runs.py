"""Projects with a queued Slurm job, as earlier releases left them, and a stand-in for Slurm.

The job of each has taken four of its six steps, saved after a signal, and requeued itself.
`tools/record_stored.py` records it as `run.tar.xz`, with placeholders for the recording machine's
paths. An archive keeps the links and permissions, and hides the release's code from our tools.
"""

import json
import os
import subprocess
import sys
import tarfile
import zlib
from collections.abc import Callable
from pathlib import Path

import xxhash

STORED = Path(__file__).parents[1] / "golden" / "stored"
ARCHIVE = "run.tar.xz"
ROOT, PYTHON = "/recorded/root", "/recorded/python"
SCRIPT = """\
import argparse
import os
import signal
import time

import numpy as np

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer


class Model:
    steps = np.zeros(0)

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=6)
options = parser.parse_args()
world.init_framework()
model = Model()
folder = os.path.join(os.environ["HPC_DL_RUN_DIR"], "checkpoints")
with Checkpointer(folder).track(model=model) as checkpoint:
    done = checkpoint.restore() or 0
    for step in range(done + 1, options.steps + 1):
        model.steps = np.append(model.steps, step)
        if step == 3:  # The time limit is near.
            os.kill(int(os.environ["HPC_DL_SUPERVISOR"]), signal.SIGUSR1)
            while not checkpoint.stop_requested:
                time.sleep(0.01)
        checkpoint.step(step)
    checkpoint.save(options.steps)
print(f"the submitted code went from step {done} to", model.steps.astype(int).tolist())
"""
#: Slurm knows only the last job, whose ID, script and state are files beside these programs.
PROGRAMS = {
    "sbatch": """
for script do :; done
job=$(cat "$BIN/job")
if [ -e "$BIN/script" ]; then job=$((job + 1)); fi
cp "$script" "$BIN/script" && env -0 >"$BIN/environment" && echo PENDING >"$BIN/state" || exit
echo "$job" | tee "$BIN/job\"""",
    "scontrol": """
case "$*" in *"show job "*) echo "JobId=$(cat "$BIN/job") JobState=$(cat "$BIN/state")" ;; esac""",
    "squeue": 'case "$*" in *%L*) echo UNLIMITED ;; esac',
    "scancel": "",
    "sinfo": "",
    "srun": """
case "$*" in *--mpi=list*) exit ;; esac
while [ "${1#-}" != "$1" ]; do shift; done
exec "$@\"""",
}


class Project:
    """A project with the run directory ``runs/a``, and Slurm's programs beside it."""

    def __init__(self, root: Path) -> None:
        self.root, self.folder, self.bin = root, root / "project", root / "bin"
        self.run = self.folder / "runs" / "a"
        self.path = f"{self.bin}:/usr/bin:/bin"
        self.bin.mkdir(parents=True)
        for name, text in PROGRAMS.items():
            (self.bin / name).write_text(f'#!/bin/sh\nBIN=$(dirname "$0")\n{text}\n')
            (self.bin / name).chmod(0o755)
        (self.bin / "job").write_text("1\n")

    def unpack(self, release: str) -> None:
        """Create the project and the queued job of a release."""
        with tarfile.open(STORED / release / ARCHIVE) as archive:
            archive.extractall(self.root, filter="fully_trusted")
        self.rewrite(lambda text: text.replace(ROOT, str(self.root)).replace(PYTHON, sys.prefix))

    def start_job(self, restarts: int = 0) -> str:
        """Run the queued job to its end, and return its output."""
        entries = (self.bin / "environment").read_text().split("\0")
        environment = dict(entry.split("=", 1) for entry in entries if entry) | {
            "SLURM_JOB_ID": (self.bin / "job").read_text().strip(),
            "SLURM_JOB_NAME": "a",
            "SLURM_JOB_NODELIST": "localhost",
            "SLURM_NTASKS": "1",
            "SLURM_RESTART_COUNT": str(restarts),
        }
        (self.bin / "state").write_text("RUNNING\n")
        pipes = {
            "stdin": subprocess.DEVNULL,
            "stdout": subprocess.PIPE,
            "stderr": subprocess.STDOUT,
        }
        command = ["bash", self.bin / "script"]
        done = subprocess.run(
            command, cwd=self.folder, env=environment, text=True, timeout=240, check=False, **pipes
        )
        (self.bin / "state").write_text("COMPLETED\n")
        return done.stdout

    def rewrite(self, replaced: Callable[[str], str]) -> None:
        """Replace text in files, links and the names of directories, and correct the checksums."""
        for folder, _, _ in os.walk(self.root):  # A snapshot repeats the project's whole path.
            inside = folder.removeprefix(str(self.root))
            if replaced(inside) != inside and os.path.exists(folder):
                os.renames(folder, f"{self.root}{replaced(inside)}")
        paths = [
            Path(folder, name)
            for folder, folders, files in os.walk(self.root)
            for name in (*folders, *files)
        ]
        for path in paths:
            if path.is_symlink():
                target = replaced(os.readlink(path))
                path.unlink()
                path.symlink_to(target)
            elif path.is_file() and path.suffix not in (".safetensors", ".py"):
                text = os.fsdecode(path.read_bytes())
                if replaced(text) != text:
                    path.write_bytes(os.fsencode(replaced(text)))
        for path in self.run.glob("checkpoints/*/manifest.json"):
            manifest = json.loads(path.read_text())
            del manifest["xxh3"]
            text = json.dumps(manifest, sort_keys=True, separators=(",", ":"))
            path.write_text(
                json.dumps(manifest | {"xxh3": xxhash.xxh3_128_hexdigest(text.encode())})
            )
        submitted = json.loads((self.run / "submit.json").read_text())
        if "checksum" in submitted:
            submitted["checksum"] = zlib.crc32((self.run / "job.sbatch").read_bytes())
            (self.run / "submit.json").write_text(json.dumps(submitted, indent=2))
