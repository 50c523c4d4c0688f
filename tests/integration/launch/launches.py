"""Start launches as a user does, and check what remains of them."""

import subprocess
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from harness.components import missing
from network_hosts import Hosts
from waiting import wait_until

from hpc_dl.errors import MissingComponentError
from hpc_dl.launch.driver.mpirun import find_mpirun

#: Seconds for one launch, far more than it takes on a busy machine.
TIMEOUT = 240.0

#: The last statement of ranks that only the launcher can end.
WAIT_FOR_EVER = "time.sleep(1000)"

#: A line at which ranks wait until there is a file ``go`` beside their script.
WAIT_FOR_GO = "while not os.path.exists(os.path.dirname(__file__) + '/go'): time.sleep(0.05)"

#: Changes the launcher: ranks have unlimited time after a signal.
ENDLESS_GRACE = """
import hpc_dl.launch.driver.job as job
job.STOP_TIMEOUT = 1000.0
"""

#: Changes the launcher: it waits for mpirun, which alone knows the exit code of a lost rank.
WAIT_FOR_MPIRUN = """
import hpc_dl.launch.driver.job as job
job.FAILURE_TIMEOUT = 60.0
"""

#: Changes the launcher: the time limit is reached as soon as both ranks have called ``ready()``.
LIMIT_WHEN_READY = """
import hpc_dl.launch.driver.job as job, time, types
from pathlib import Path
ready = [Path({folder!r}, f"ready.{{rank}}") for rank in range(2)]
clock = lambda: time.monotonic() + 1e6 * all(path.exists() for path in ready)
job.time = types.SimpleNamespace(monotonic=clock)
"""
LIMIT = ("--timeout", 100_000)


@dataclass(frozen=True)
class Outcome:
    """The exit code and the output of a launch."""

    code: int
    out: str
    err: str


Launch = Callable[..., Outcome]
Start = Callable[..., "subprocess.Popen[str]"]


def command(*arguments: object, change: str = "") -> list[str]:
    """Return the command line of a launch; ``change`` is run in the launcher first."""
    program = f"{change}\nfrom hpc_dl.cli import main; main(prog_name='hpc-dl')"
    start = ["-c", program] if change else ["-m", "hpc_dl.cli"]
    return [sys.executable, *start, "launch", *map(str, arguments)]


def pids_of(job: "subprocess.Popen[str]", ranks: int = 2) -> list[int]:
    """Read the process ids that the ranks print first."""
    assert job.stdout is not None
    return [int(job.stdout.readline().split()[-1]) for _ in range(ranks)]


def gone(pids: Iterable[int]) -> bool:
    """Wait until none of these processes runs; return whether that happened."""
    processes = list(pids)
    return wait_until(lambda: not any(map(alive, processes)), TIMEOUT)


def alive(pid: int) -> bool:
    """Return whether a process runs; a zombie does not."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return False
    return state not in "ZX"


def lend_hosts(count: int, rate: str | None) -> Iterator[Hosts]:
    """Yield hosts for a fixture, or report them as a missing component."""
    try:
        with Hosts(count, rate) as hosts:
            yield hosts
    except MissingComponentError as error:
        missing(str(error))


def mpirun_with_left_files(folder: Path, taken: int) -> tuple[Path, Path]:
    """Write an mpirun that finds files of its process id in TMPDIR, in its first ``taken`` starts.

    Returns:
        The program, and a file with a line for each of those starts.
    """
    real, starter = find_mpirun(), folder / "mpirun"
    if "Open MPI) 5." not in real.version:
        missing(f"mpirun is {real.version}; install Open MPI 5 with the extra `mpi`")
    (folder / "starts").touch()
    starter.write_text(
        f"#!/bin/sh\ncd '{folder}'\nexport TMPDIR=$PWD\n"
        f'if [ "$1" != --version ] && [ "$(wc -l <starts)" -lt {taken} ]; then\n'
        "    echo $$ >>starts\n"
        "    mkdir -m 700 ompi.$$\n"
        '    touch "ompi.$$/pmix.$(uname -n | cut -d. -f1).tool.$$"\n'
        "fi\n"
        f"exec '{real.path}' \"$@\"\n"
    )
    starter.chmod(0o755)
    return starter, folder / "starts"
