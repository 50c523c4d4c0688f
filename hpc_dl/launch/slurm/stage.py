"""Stage data and the environment from a job script: ``python -m hpc_dl.launch.slurm.stage``.

The command returns when the ranks can start. A child process stays behind, with an agent on each
node, until the supervisor reports whether the job has ended or will restart.
"""

import argparse
import json
import os
import secrets
import select
import shlex
import signal
import socket
import struct
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hpc_dl.cluster.framework_variables import LAUNCH_ADDRESS
from hpc_dl.cluster.launcher_env import RUN_DIR, SUPERVISOR
from hpc_dl.core.files import replace_file
from hpc_dl.core.programs import program_output
from hpc_dl.core.resources import raise_open_file_limit
from hpc_dl.errors import HpcDlError
from hpc_dl.launch.rank import outcome
from hpc_dl.launch.slurm import jobs, record, supervisor
from hpc_dl.launch.slurm.programs import call
from hpc_dl.launch.slurm.submission import sbatch
from hpc_dl.launch.staging import wrapper
from hpc_dl.launch.staging.connection import SECRET, extended_timeout
from hpc_dl.launch.staging.coordinator import Coordinator
from hpc_dl.launch.staging.listing import describe
from hpc_dl.launch.staging.nodes import AgentConnections, write_agent
from hpc_dl.runs.run_files import EXCLUDED

_SYSTEM_PYTHON = "/usr/bin/python3"
_SIGNALS = (signal.SIGUSR1, signal.SIGTERM)
#: The agents share all of the job's resources with the ranks, and survive each other's failure.
_SRUN = (
    *("srun", "--overlap", "--whole", "--mem=0", "--ntasks-per-node=1"),
    *("--mpi=none", "--no-kill", "--kill-on-bad-exit=0", "--wait=0", "--quiet", "--input=none"),
    "--job-name=hpc-dl-staging",
)


class Staging:
    """Runs staging for one start of a job.

    Args:
        options: The command-line options.
        run: The run directory.
        waiting: A pipe to the parent process, for which the job script is waiting.
    """

    def __init__(self, options: argparse.Namespace, run: Path, waiting: int) -> None:
        self._options, self._run, self._folder = options, run, run / "slurm" / "staging"
        self._waiting: int | None = waiting
        self._copies = wrapper.Copies(options.data or "")
        self._groups = _node_groups(run, options.elastic > 0)
        self._address = os.environ.get(LAUNCH_ADDRESS, "")
        self._nodes = AgentConnections(
            [name for group in self._groups for name in group], self._address
        )
        self._cleanup = CleanupJobs(self._folder, run, options.cleanup_arg, supervisor.write)
        self._steps: list[subprocess.Popen[bytes]] = []
        #: Held so that nothing is started or queued once shutdown has begun.
        self._starting = threading.Lock()

    def run(self) -> None:
        """Stage, then wait until the supervisor reports the job's outcome or exits."""
        parent = int(os.environ[SUPERVISOR])
        name = f"hpc-dl-staging-{secrets.token_hex(16)}"
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind("\0" + name)
            listener.listen()
            replace_file(self._folder / "socket", [name.encode()])
            work = threading.Thread(target=self._stage, daemon=True)
            work.start()
            link = _accept(listener, parent)
        keep = link is None or link.recv(16) != b"remove"
        with self._starting:
            clean = self._nodes.end(keep)
            if self._options.cleanup_job:
                self._cleanup.release(clean)
        work.join(2.0)  # Lets it remove a partly written archive.
        for step in self._steps:
            with suppress(subprocess.TimeoutExpired):
                step.wait(2.0)
            step.kill()

    def _say(self, text: str) -> None:
        if not self._nodes.ending.is_set():  # During shutdown, all nodes would appear to fail.
            supervisor.write(text)

    def _stage(self) -> None:
        nodes = self._nodes
        options = self._options
        coordinator = Coordinator(nodes, self._folder, self._copies, self._say)
        names = [name for group in self._groups for name in group]
        try:
            self._start_agents()
            nodes.wait_for_agents(lambda: any(step.poll() is None for step in self._steps))
            with self._starting:
                if options.cleanup_job and not nodes.ending.is_set():
                    self._cleanup.cover({name: one.folder for name, one in nodes.connected.items()})
            others = {job for node in nodes.connected.values() for job in node.other_jobs}
            coordinator.claim(names, ended_jobs(others))
            if options.environment:
                coordinator.stage_environment(names, Path(sys.prefix), self._run)
            if options.data:
                workers = self._groups[-1]  # parameter servers read no data
                ranked = min(options.elastic or len(workers), len(workers))
                coordinator.stage_data(workers, ranked, options.background, self._ready)
            self._ready()
            nodes.ask("rest", {name: {} for name in nodes.connected})
        except (HpcDlError, OSError) as error:
            self._say(f"staging has failed: {describe(error)}")
        finally:
            self._stop_waiting()

    def _start_agents(self) -> None:
        program = self._folder / "agent.pyz"
        write_agent(program)
        host, job = self._address or socket.gethostname(), os.environ["SLURM_JOB_ID"]
        agent = [_agent_python(), "-IS", str(program), host, str(self._nodes.port), job]
        environment = {k: v for k, v in os.environ.items() if not k.startswith("SLURM_MEM_PER_")}
        environment[SECRET] = self._nodes.secret
        with self._starting:
            for number, group in enumerate(() if self._nodes.ending.is_set() else self._groups):
                where = [f"--het-group={number}"] if len(self._groups) > 1 else []
                where += [f"--nodes={len(group)}", f"--ntasks={len(group)}"]
                command = [*_SRUN, *where, f"--nodelist={','.join(group)}", *agent]
                self._steps.append(subprocess.Popen(command, env=environment))

    def _ready(self) -> None:
        """Let the ranks start with the copies made so far."""
        if self._waiting is not None:
            _write_wrapper(self._folder, self._copies)
            with suppress(OSError):  # The job is being stopped.
                os.write(self._waiting, b"1")
            self._stop_waiting()

    def _stop_waiting(self) -> None:
        if self._waiting is not None:
            os.close(self._waiting)
            self._waiting = None


_CLEANUP_SCRIPT = """\
#!/bin/bash
# Removes what job {job} has staged on these nodes; queued by that job.
#SBATCH --job-name=hpc-dl-cleanup
#SBATCH --time=10
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=1
#SBATCH --chdir=/
#SBATCH --output=/dev/null
#SBATCH --no-kill
srun --mpi=none --no-kill --kill-on-bad-exit=0 --wait=0 sh -c 'for folder; do
    [ -O "$folder" ] && [ ! -L "$folder" ] || continue  # in /tmp anybody may have made it
    rm -rf -- "$folder" || {{ chmod -R u+rwX -- "$folder"; rm -rf -- "$folder"; }}
done' sh {folders}
"""
_INHERITED = ("partition", "account", "qos", "reservation")


class CleanupJobs:
    """Keeps a cleanup job queued for each node that may hold copies, across restarts.

    A job cannot remove its own copies if it is killed, or on nodes that it does not get back after
    a requeue. So a dependent cleanup job is queued before anything is copied, and is canceled once
    the copies have been removed.

    Args:
        folder: The directory for the cleanup script and the list of queued jobs.
        run: The run directory.
        options: Additional options for sbatch.
        say: Writes a line to the job's log.
    """

    def __init__(
        self, folder: Path, run: Path, options: Sequence[str], say: Callable[[str], object]
    ) -> None:
        self._folder = folder
        self._run = run
        self._options = options
        self._say = say
        self._job = os.environ["SLURM_JOB_ID"]
        self._path = folder / f"cleanup-{self._job}.json"
        #: For each cleanup job, the directory on each of its nodes.
        self._queued: dict[str, dict[str, str]] = {}
        with suppress(OSError, ValueError):
            self._queued = json.loads(self._path.read_text())

    def cover(self, folders: Mapping[str, str]) -> None:
        """Ensure that a cleanup job will remove these directories, given by node."""
        known = {node: path for nodes in self._queued.values() for node, path in nodes.items()}
        new = {node: path for node, path in folders.items() if known.get(node) != path}
        self._queue(new)
        self.release(())

    def release(self, clean: Collection[str]) -> None:
        """Cancel cleanup on clean nodes, and give each lost node its own job, which awaits it."""
        lost = set(record.excluded_nodes(self._run))
        for job, folders in list(self._queued.items()):
            left = {node: path for node, path in folders.items() if node not in clean}
            if left == folders and (len(left) == 1 or not lost & left.keys()):
                continue
            groups = [{node: left.pop(node)} for node in sorted(lost & left.keys())]
            queued = [self._queue(group) for group in (*groups, left)]
            if all(queued):
                with suppress(HpcDlError):  # it would find nothing to remove
                    jobs.cancel([job])
                del self._queued[job]
        with suppress(OSError):  # a later start would only queue them again
            if self._queued:
                replace_file(self._path, [json.dumps(self._queued).encode()])
            else:
                self._path.unlink()

    def _queue(self, folders: Mapping[str, str]) -> bool:
        if not folders:
            return True
        environ, script = os.environ, self._folder / "cleanup.sbatch"
        own = self._job
        if environ.get("SLURM_ARRAY_JOB_ID"):  # one task has the id of the whole array
            own = f"{environ['SLURM_ARRAY_JOB_ID']}_{environ['SLURM_ARRAY_TASK_ID']}"
        inherited = {name: environ.get(f"SLURM_JOB_{name.upper()}") for name in _INHERITED}
        options = [f"--{name}={value}" for name, value in inherited.items() if value]
        options += [f"--nodes={len(folders)}", f"--nodelist={','.join(folders)}", *self._options]
        paths = shlex.join(sorted(set(folders.values())))
        try:
            record.write_private(script, _CLEANUP_SCRIPT.format(job=self._job, folders=paths))
            job = sbatch(script, f"--dependency=afterany:{own}", *options)
        except (HpcDlError, OSError) as error:
            self._say(
                "staging: no cleanup job could be queued, so if this job is killed, its copies "
                f"stay until you next stage on these nodes: {' '.join(str(error).split())}"
            )
            return False
        self._queued[job] = dict(folders)
        return True


def ended_jobs(candidates: Collection[str]) -> set[str]:
    """Return the candidate jobs that are neither queued nor running, or none if in doubt."""
    if not candidates:
        return set()
    try:
        listed = call("squeue", "--noheader", "--all", f"--user={os.getuid()}", "--format=%A")
    except HpcDlError:
        return set()
    known = set(listed.split())
    # SQUEUE_* variables may hide jobs.
    return set(candidates) - known if os.environ["SLURM_JOB_ID"] in known else set()


def _node_groups(run: Path, elastic: bool) -> list[list[str]]:
    """Return the nodes of each component of the job, as Slurm lists them."""
    parts = [os.environ.get(f"SLURM_JOB_NODELIST_HET_GROUP_{n}") for n in (0, 1)]
    lists = list(filter(None, parts)) or [os.environ["SLURM_JOB_NODELIST"]]
    lost: Sequence[str] = ()
    if elastic:  # An elastic job's node list still includes its lost nodes.
        lost = (run / "slurm" / EXCLUDED).read_text().split()
    groups = [call("scontrol", "show", "hostnames", nodes).split() for nodes in lists]
    return [[name for name in group if name not in lost] for group in groups]


def _agent_python() -> str:
    """Return the system Python, which is local to each node, unless it is too old."""
    check = "import sys; print(sys.version_info >= (3, 11))"
    suits = program_output([_SYSTEM_PYTHON, "-IS", "-c", check]).strip() == "True"
    return _SYSTEM_PYTHON if suits else sys.executable


def _accept(listener: socket.socket, parent: int) -> socket.socket | None:
    """Accept a connection from the supervisor only, or return None if it has exited."""
    credentials = struct.Struct("3i")
    while True:
        if select.select([listener], [], [], 1.0)[0]:
            link = listener.accept()[0]
            peer = link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, credentials.size)
            if credentials.unpack(peer)[0] == parent:
                return link
            link.close()
        try:
            os.kill(parent, 0)
        except OSError:
            return None


def _write_wrapper(folder: Path, copies: wrapper.Copies) -> None:
    replace_file(folder / "wrapper.sh", [os.fsencode(wrapper.script(copies))])


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", help="file or directory to stage")
    parser.add_argument("--environment", action="store_true", help="stage this Python environment")
    parser.add_argument("--background", action="store_true", help="do not wait for the data")
    parser.add_argument("--elastic", type=int, default=0, help="number of nodes that run ranks")
    parser.add_argument("--no-cleanup-job", dest="cleanup_job", action="store_false")
    parser.add_argument(
        "--cleanup-arg", action="append", default=[], help="additional sbatch option"
    )
    return parser.parse_args(arguments)


def main(arguments: Sequence[str]) -> int:
    """Start staging, and return an exit code once the ranks can start, with or without copies."""
    options, run = _parse(arguments), Path(os.environ[RUN_DIR])
    try:
        extended_timeout(0.0)
    except ValueError as error:
        Path(os.environ[outcome.VARIABLE]).write_bytes(os.fsencode(f"end {error}"))
        return 2
    if options.data and not wrapper.original(options.data).exists():
        reason = f"end --stage-data: there is no {wrapper.original(options.data)} on this node"
        Path(os.environ[outcome.VARIABLE]).write_bytes(os.fsencode(reason))
        return 2
    folder = run / "slurm" / "staging"
    folder.mkdir(exist_ok=True)
    _write_wrapper(folder, wrapper.Copies(options.data or ""))
    reading, writing = os.pipe()
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    child = os.fork()
    # The parent exits, as the job script waits for it; the child cleans up.
    for number in _SIGNALS:
        signal.signal(number, lambda *_: os._exit(128 + signal.SIGTERM) if child else None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
    os.close(writing if child else reading)
    if child:
        if not os.read(reading, 1):
            supervisor.write("staging has ended early; all is read from the shared file system")
        return 0
    try:
        raise_open_file_limit()  # one connection per node
        Staging(options, run, writing).run()
    except (HpcDlError, OSError) as error:
        supervisor.write(f"staging has failed: {describe(error)}")
    except Exception:
        traceback.print_exc()
    os._exit(0)  # threads may still wait for the shared file system


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
