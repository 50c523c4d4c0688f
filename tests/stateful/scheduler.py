"""A stand-in for Slurm with a queue, whose jobs start, get signals and end when a test says so.

As in ``fake_slurm.py``, which runs a single job from start to end, Slurm's programs are shell
scripts that read and write files. All ranks run on this machine.
"""

import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, TextIO

from waiting import wait_until

from hpc_dl.core.processes import send_signal, start_time
from hpc_dl.launch.processes import process_environments

#: Seconds after which a job that does not answer counts as hung.
TIMEOUT = 120.0
#: Each job has a directory in ``$JOBS``. Its file ``state`` is the line that scontrol shows.
PROGRAMS = {
    "sbatch": """
job=$(($(ls "$JOBS" | wc -l) + 1))
for script do :; done
mkdir "$JOBS/$job" && cp "$script" "$JOBS/$job/script" && env -0 >"$JOBS/$job/environment"
echo "JobId=$job JobState=PENDING" >"$JOBS/$job/state"
echo $job""",
    "scontrol": """
for job do :; done
case "$*" in
    requeue*) touch "$JOBS/$job/requeued" ;;
    *"show job "*) cat "$JOBS/$job/state" ;;
esac""",
    "squeue": r"""
case "$*" in
    *%L*) echo UNLIMITED ;;
    *) sed -En 's/JobId=([0-9]+) JobState=(RUNNING|PENDING).*/\1 R/p' "$JOBS"/*/state ;;
esac""",
    "scancel": """
case "$*" in *--signal=*) exit ;; esac
for job do touch "$JOBS/$job/cancelled"; done""",
    "sinfo": "",
    "srun": """
case "$*" in *--mpi=list*) exit ;; esac
while [ "$1" != hpc_dl.launch.worker ]; do shift; done
shift
[ "$SLURM_NTASKS" = 1 ] && exec python3 -P -c "$WORKER" "$@"
exec mpirun --allow-run-as-root --oversubscribe --bind-to none -n "$SLURM_NTASKS" \\
    python3 -P -c "$WORKER" "$@\"""",
}
#: Runs the real worker, which then looks for a stop request more often than once a second.
WORKER = """
import sys
from hpc_dl.stopping import stop_requests
from hpc_dl.launch import worker
stop_requests.POLL_INTERVAL, stop_requests.WAKE_SECONDS = 0.1, 0.0
worker.main(sys.argv[1:])
"""


class Scheduler:
    """The queue. Put ``programs`` first on the PATH of the commands that use it."""

    def __init__(self, folder: Path) -> None:
        self.programs, self._folder = folder / "bin", folder / "jobs"
        self.jobs: list[Job] = []
        self.programs.mkdir()
        self._folder.mkdir()
        variables = f"JOBS={shlex.quote(str(self._folder))} WORKER={shlex.quote(WORKER)}"
        for name, text in PROGRAMS.items():
            (self.programs / name).write_text(f"#!/bin/sh\n{variables}\n{text}\n")
            (self.programs / name).chmod(0o755)

    def new_jobs(self) -> "list[Job]":
        """Return the jobs that were submitted since the last call."""
        numbers = range(len(self.jobs) + 1, len(os.listdir(self._folder)) + 1)
        new = [Job(number, self._folder / str(number)) for number in numbers]
        self.jobs += new
        return new

    def cancelled_jobs(self) -> "list[Job]":
        """Return the jobs that scancel was called for since the last call."""
        return [job for job in self.jobs if job.take_mark("cancelled")]

    def close(self) -> None:
        for job in self.jobs:
            if job.is_running:
                job.clean_up()


class Job:
    """A job, and the connections to the ranks of ``lockstep_script.py`` while it runs."""

    def __init__(self, number: int, folder: Path) -> None:
        self.number, self._folder = number, folder
        self.restarts = 0
        self.ranks: list[int] = []
        self._links: list[TextIO] = []
        self._batch: subprocess.Popen[bytes] | None = None
        self._address = str(folder / "socket")
        lines = (folder / "script").read_text().splitlines()
        options = (x.removeprefix("#SBATCH --") for x in lines if x.startswith("#SBATCH --"))
        self._options = dict(option.partition("=")[::2] for option in options)

    @property
    def is_running(self) -> bool:
        return self._batch is not None

    def set_state(self, state: str, details: str = "") -> None:
        line = f"JobId={self.number} JobState={state} Restarts={self.restarts} {details}\n"
        (self._folder / "next").write_text(line)
        (self._folder / "next").replace(self._folder / "state")

    def take_mark(self, name: str) -> bool:
        """Return whether one of Slurm's programs has left a mark, and remove it."""
        found = (self._folder / name).exists()
        (self._folder / name).unlink(missing_ok=True)
        return found

    def start(self) -> None:
        """Run the job script, until all ranks wait for their first order."""
        size = int(self._options["nodes"]) * int(self._options["ntasks-per-node"])
        entries = os.fsdecode((self._folder / "environment").read_bytes()).split("\0")
        environment = dict(entry.split("=", 1) for entry in entries if entry) | {
            "SLURM_JOB_ID": str(self.number),
            "SLURM_JOB_NAME": self._options["job-name"],
            "SLURM_JOB_NODELIST": "localhost",
            "SLURM_NTASKS": str(size),
            "SLURM_RESTART_COUNT": str(self.restarts),
            "TEST_SOCKET": self._address,
            # MPI leaves its files behind when it is killed.
            "TMPDIR": str(self._folder),
            "OMPI_MCA_btl_sm_backing_directory": str(self._folder),
            "OMPI_MCA_btl_vader_backing_directory": str(self._folder),
        }
        self.set_state("RUNNING")
        with socket.socket(socket.AF_UNIX) as server, open(self._options["output"], "a") as log:
            server.bind(self._address)
            server.listen()
            self._batch = subprocess.Popen(
                ["bash", self._folder / "script"],
                cwd=self._options["chdir"],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
            for _ in range(size):
                self._accept(server)
        os.remove(self._address)
        self.ranks = [json.loads(link.readline())["pid"] for link in self._links]

    def _accept(self, server: socket.socket) -> None:
        server.settimeout(0.2)
        deadline = time.monotonic() + TIMEOUT
        while self._batch.poll() is None and time.monotonic() < deadline:
            with suppress(TimeoutError), server.accept()[0] as link:
                link.settimeout(TIMEOUT)
                self._links.append(link.makefile("rw"))
                return
        raise AssertionError(f"job {self.number} has not started its script:\n{self.log()}")

    def order(self, text: str) -> dict[str, Any]:
        """Give all ranks an order, and return their answer, which must be the same."""
        try:
            for link in self._links:
                print(text, file=link, flush=True)
            answers = [link.readline() for link in self._links]
        except OSError as error:
            answers = ["", repr(error)]
        assert all(answers), f"a rank has died or hangs at {text!r}: {answers}\n{self.log()}"
        assert len(set(answers)) == 1, f"the ranks disagree: {answers}"
        return json.loads(answers[0])

    def warn(self) -> None:
        """Send the signal that precedes the time limit, which only the job script gets."""
        assert self._options["signal"].startswith("B:USR1@")
        self._batch.send_signal(signal.SIGUSR1)

    def signal_all(self, number: int) -> None:
        """Signal all processes of the job. Like srun, mpirun is to wait for the ranks."""
        spared = ("mpirun", "prterun", "orterun") if number == signal.SIGTERM else ()
        send_signal([pid for pid, name in self._processes() if name not in spared], number)

    def _processes(self) -> list[tuple[int, str]]:
        found = []
        for pid, environment in process_environments():
            if environment.get("TEST_SOCKET") == self._address:
                with suppress(OSError):
                    found.append((pid, Path(f"/proc/{pid}/comm").read_text().strip()))
        return sorted(found)

    def wait(self) -> int:
        """Wait for the job script and the ranks to end, and return the former's exit code."""
        code = self._batch.wait(TIMEOUT)
        have_ended = wait_until(lambda: not any(map(start_time, self.ranks)), TIMEOUT)
        assert have_ended, f"the ranks do not exit:\n{self.log()}"
        self.clean_up()
        return code

    def clean_up(self) -> None:
        """Kill whatever is left of the job, as Slurm does before it gives the nodes to another."""

        def is_gone() -> bool:
            self.signal_all(signal.SIGKILL)
            return not self._processes()

        wait_until(is_gone, TIMEOUT)
        self._batch.wait(TIMEOUT)
        for link in self._links:
            with suppress(OSError):
                link.close()
        self._batch, self._links, self.ranks = None, [], []

    def log(self) -> str:
        return Path(self._options["output"]).read_text()[-4000:]


def search_path(scheduler: Scheduler) -> str:
    """Return a PATH with the stand-in's programs, and the mpirun of this Python."""
    folders = (scheduler.programs, Path(sys.executable).parent, os.environ["PATH"])
    return os.pathsep.join(map(str, folders))
