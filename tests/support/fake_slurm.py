"""Run job scripts beside programs that stand for Slurm's."""

import shlex
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from hpc_dl.launch.slurm import record
from hpc_dl.launch.slurm.render import JobSpec, render
from hpc_dl.launch.slurm.settings import merge

#: Programs in place of Slurm's: they note their arguments, and print the files beside them.
PROGRAMS = {
    "scontrol": """
echo "scontrol $*" >>"$BIN/calls"
case "$*" in
    requeue*) [ ! -e "$BIN/refuses" ] ;;
    "show hostnames"*) cat "$BIN/nodes" ;;
    *"show job "*) cat "$BIN/state" ;;
    *"show config"*) cat "$BIN/config" ;;
    *"show partition "*) cat "$BIN/partition" ;;
    *"show node "*) sed 's/.*/NodeName=& x=1 NodeAddr=& y=2/' "$BIN/nodes" ;;
esac""",
    "squeue": """
echo "squeue $*" >>"$BIN/calls"
case "$*" in
    *PENDING*) cat "$BIN/pending" ;;
    *) cat "$BIN/queue" ;;
esac""",
    "scancel": 'echo "scancel $*" >>"$BIN/calls"',
    "sinfo": "echo n1",
    "srun": """
case "$*" in *--mpi=none*) exit ;; esac
while [ "${1#-}" != "$1" ]; do shift; done
PMIX_SERVER_TMPDIR=/spool/1 exec "$@\"""",
    # Ranks, unless it is the supervisor that is started.
    "python3": f"""
case "$1" in -IS) shift; exec {shlex.quote(sys.executable)} -IS "$BIN/start.py" "$@" ;; esac
. "$BIN/ranks\"""",
}
#: Starts the supervisor where no time passes, and where nodes answer unless a file says otherwise.
START = """
import os, sys
from pathlib import Path
names = {"__name__": "supervisor", "__file__": sys.argv[1]}
exec(Path(sys.argv[1]).read_text(), names)
silent = Path(os.environ["BIN"], "silent").read_text().split()
names["find_lost_nodes"].__globals__["answers_at"] = lambda address, port: address not in silent
names["time"].sleep = lambda seconds: None
del sys.argv[0]
sys.exit(names["main"]())
"""


class Outcome(NamedTuple):
    """How a job ended, the last line of its history, and its calls of Slurm's programs."""

    code: int
    reason: str
    calls: str


class Job:
    """A job script, beside programs that stand for Slurm's."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.run, self.bin, self.name = folder, folder / "run", folder / ".bin", "job"
        self.bin.mkdir()
        for name, text in PROGRAMS.items():
            self.add_program(name, text)
        (self.bin / "start.py").write_text(START)
        for name in ("pending", "queue", "silent", "calls", "config", "partition"):
            (self.bin / name).touch()
        self.answer("state", "JobState=RUNNING Reason=None")
        self.answer("nodes", "n1\nn2\nn3")

    def add_program(self, name: str, text: str) -> None:
        (self.bin / name).parent.mkdir(exist_ok=True)
        (self.bin / name).write_text(f"#!/bin/sh\n{text}\n")
        (self.bin / name).chmod(0o755)

    def answer(self, name: str, text: str) -> None:
        (self.bin / name).write_text(text + "\n")

    def render(self, template: str = "train", **settings: object) -> str:
        log = self.folder / "job.log"
        work = JobSpec("job", "job", ["a.py"], self.folder, self.run, log, self.bin)
        return render(template, merge({"preflight": False, "nodes": 3, **settings}), work)

    def start(self, ranks: str, template: str = "train", **settings: object) -> Outcome:
        """Run the script of a template; ``ranks`` is what the ranks do, in shell."""
        return self.start_script(self.render(template, **settings), ranks)

    def start_script(self, script: str, ranks: str) -> Outcome:
        self.answer("ranks", ranks)
        self.answer("calls", "")
        (self.bin / "script").write_text(script)
        done = subprocess.run(
            ["bash", self.bin / "script"],
            cwd=self.folder,
            env={
                "PATH": f"{self.bin}:/usr/bin:/bin",
                "BIN": str(self.bin),
                "SLURM_JOB_ID": "7",
                "SLURM_JOB_NAME": self.name,
                "SLURM_JOB_NODELIST": "n[1-3]",
                "SLURMD_NODENAME": "n1",
            },
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        events = record.history(self.run)
        reason = events[-1].words if events else ""
        calls = (self.bin / "calls").read_text()
        return Outcome(done.returncode, reason or done.stdout + done.stderr, calls)

    @property
    def excluded(self) -> list[str]:
        return (self.run / "slurm" / "excluded").read_text().split()


def reports(event: str) -> str:
    """Return shell code with which rank 0 reports an event of `hpc_dl.runs.resuming`."""
    return f"""echo '{{"event": "{event}"}}' >>run/saves.jsonl; """


def ranks(outcome: str, exit_code: int = 0) -> str:
    """Return what ranks do that end like this."""
    return f'printf {outcome} >"$HPC_DL_OUTCOME"; exit {exit_code}'
