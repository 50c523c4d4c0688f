"""Run the ranks of an elastic Slurm job with one ``srun`` step per node, and track its nodes."""

import os
import selectors
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from hpc_dl.cluster.launcher_env import ROSTER_SECRET
from hpc_dl.comm.tcp.roster import Roster
from hpc_dl.core.connection import AuthenticatedListener, Channel, encode_json, recv_json
from hpc_dl.errors import HpcDlError, LaunchError
from hpc_dl.launch.elastic.starters import JobProcesses, Location, StartedProcess, member_variables
from hpc_dl.launch.slurm.programs import call
from hpc_dl.launch.slurm.slingshot import request_job_vni
from hpc_dl.runs.run_files import EXCLUDED

AGENT_MODULE = ("-m", "hpc_dl.launch.slurm.agent")
#: Seconds between queries to slurmctld. The roster detects a lost rank sooner.
INTERVAL = 15.0
#: Seconds that a step may wait for its node.
_START_SECONDS = 60
#: Seconds for a step's agents to connect; they load Python from a shared file system.
_CONNECT_TIMEOUT = 300.0
#: Seconds for an agent to confirm a kill, and for srun to exit after its agents.
_END_TIMEOUT = 10.0
#: Seconds for the last output. On a cancellation the job script needs the rest of the grace time.
_OUTPUT_TIMEOUT = 3.0
_CHECK_INTERVAL = 0.25
#: The exit code of a rank whose node or step is gone, as opposed to a failure of the script.
_LOST = 255
#: The exit codes of an srun that cannot reach a node, before Slurm has noticed its failure: the low
#: bytes of SLURM_COMMUNICATIONS_CONNECTION_ERROR, SEND_ERROR and RECEIVE_ERROR.
_UNREACHABLE = (233, 234, 235)
#: The subdirectory of a run in which each job that adds nodes registers itself with a file.
ADDED = Path("slurm", "added")
#: Variables of the batch job that would contradict the options of a step on one node.
_OF_THE_JOB = ("SLURM_NTASKS", "SLURM_NPROCS", "SLURM_NTASKS_PER_NODE", "SLURM_TASKS_PER_NODE")


class SlurmNodes:
    """Tracks a job's nodes: its own allocation, and those of jobs that add nodes to it.

    Args:
        ranks: The number of ranks per node.
        run: The run directory.
        report: Called with a warning when Slurm does not answer.
    """

    def __init__(self, ranks: int, run: Path, report: Callable[[str], object]):
        self.hosts: Mapping[str, int] | None = None
        """The number of slots on each node, or None before the first answer."""
        self.job_of: Mapping[str, str] = {}
        """The job to whose allocation each node belongs or belonged."""
        self._ranks = ranks
        self._run = run
        self._report = report
        self._own_job = os.environ["SLURM_JOB_ID"]
        self._closing, self._problem = threading.Event(), ""
        self.ask()
        threading.Thread(target=self._follow, name="hpc_dl.nodes", daemon=True).start()

    def close(self) -> None:
        """Stop polling."""
        self._closing.set()

    def _follow(self) -> None:
        while not self._closing.wait(INTERVAL):
            self.ask()

    def ask(self) -> None:
        """Query Slurm once, and keep the previous answer if that fails."""
        try:
            found = self._find()
            problem = ""
        except (HpcDlError, OSError) as error:
            problem = str(error)
        else:
            # Keep removed nodes, since the launcher may be about to start a rank on one.
            self.job_of = {**self.job_of, **found}
            self.hosts = dict.fromkeys(found, self._ranks)
        if problem and problem != self._problem:
            self._report(f"the nodes of the job stay as they are: {problem}")
        self._problem = problem

    def _find(self) -> dict[str, str]:
        """Return the job ID of each usable node, with this job's nodes first."""
        adding = {path.name for path in (self._run / ADDED).glob("*") if path.name.isdigit()}
        listed = call(
            *("squeue", "--noheader", "--states=RUNNING", f"--user={os.getuid()}"),
            *("--format=%A %N",),
        )
        nodes = dict(line.split() for line in listed.splitlines() if len(line.split()) == 2)
        if self._own_job not in nodes:
            raise LaunchError(f"Slurm does not list job {self._own_job} as running")
        excluded = self._run / "slurm" / EXCLUDED
        lost = set(excluded.read_text().split()) if excluded.exists() else set()
        found: dict[str, str] = {}
        for job in (self._own_job, *sorted(adding)):
            if job in nodes:
                names = call("scontrol", "show", "hostnames", nodes[job]).split()
                found |= {name: job for name in names if name not in lost and name not in found}
        return found


@dataclass(eq=False)
class _Step:
    """An ``srun`` on one node."""

    host: str
    process: "subprocess.Popen[bytes]"
    awaited: set[int]
    """The slots whose agents have yet to connect."""
    deadline: float
    """When the agents must have connected or, once the step has none, when srun is killed."""
    agents: int = 0
    has_output: bool = False
    """Whether its last rank has exited on a live node, so that srun may still forward output."""


class _Agent(Channel):
    """The connection to the agent in one slot."""

    def __init__(
        self, link: socket.socket, selector: selectors.BaseSelector, step: _Step, slot: int
    ):
        self.step = step
        self.slot = (step.host, slot)
        super().__init__(link, selector)


class _RemoteRank:
    """A rank that an agent runs, as a `Process`."""

    def __init__(self, step: _Step, variables: Mapping[str, str], lock: threading.Lock):
        self.step = step
        self.variables = variables
        self._lock = lock
        self.pid = step.process.pid
        self.agent: _Agent | None = None
        self.code: int | None = None
        self.deadline = float("inf")
        """When its agent counts as lost, unless it has confirmed the kill."""

    def start(self, agent: _Agent) -> None:
        self.agent = agent
        agent.send(encode_json(self.variables))

    def poll(self) -> int | None:
        return self.code

    def send_signal(self, number: int) -> None:
        with self._lock:
            if self.code is not None:
                return
            if self.agent is None:  # It never starts.
                self.code = -number
                return
            self.agent.send(encode_json(int(number)))
            if number == signal.SIGKILL:
                self.deadline = min(self.deadline, time.monotonic() + _END_TIMEOUT)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class StepStarter:
    """Starts one step on each node, whose tasks run the ranks; see `hpc_dl.launch.slurm.agent`.

    Replacing a rank needs no new step. If an agent itself is lost, another step is started on its
    node; its tasks get the same binding, and those whose slots have an agent exit at once.

    Args:
        nodes: The nodes of the job.
        cores: Cores per rank, or 0 for Slurm's default.
        options: Additional options for srun, as for an ordinary job.
        report: Called with warnings.
    """

    everywhere = True

    def __init__(
        self,
        nodes: SlurmNodes,
        cores: int,
        options: Sequence[str],
        report: Callable[[str], object] = lambda warning: None,
    ):
        self._nodes = nodes
        self._cores = cores
        self._options = options
        try:
            self._options = request_job_vni(options, call("scontrol", "show", "config"), report)
        except (HpcDlError, OSError) as error:
            report(f"cannot tell whether the steps must request a Slingshot VNI: {error}")
        self._steps: dict[int, _Step] = {}
        self._latest: dict[str, _Step] = {}
        self._started = 0
        self._agents: dict[tuple[str, int], _Agent] = {}
        self._ranks: dict[tuple[str, int], _RemoteRank] = {}
        """The last rank of each slot."""
        self._lock, self._closed = threading.Lock(), False
        self._listener: AuthenticatedListener | None = None

    def start_member(
        self, job: JobProcesses, roster: Roster, number: int, where: Location
    ) -> StartedProcess:
        """See `MemberStarter`. All members must have the same command."""
        slot = where.host, where.local_rank or 0
        with self._lock:
            if (earlier := self._ranks.get(slot)) is not None and earlier.code is None:
                # Its node was gone and is back. A fresh agent takes over the slot.
                earlier.code = _LOST
                if earlier.agent is not None:
                    self._drop(earlier.agent)
            agent = self._agents.get(slot)
            step = self._latest.get(where.host) if agent is None else agent.step
            if step is None or (agent is None and slot[1] not in step.awaited):
                step = self._start_step(job.command(number), roster, where)
            rank = _RemoteRank(step, member_variables(job, roster, number, where), self._lock)
            self._ranks[slot] = rank
            if agent is not None:
                rank.start(agent)
        return StartedProcess(rank, range(number, number + 1))

    def close(self) -> None:
        """End all steps, and wait until they have written their output."""
        with self._lock:
            self._closed = True
            for agent in list(self._agents.values()):
                self._drop(agent)
        if self._listener is not None:
            self._listener.close()
        deadline = time.monotonic() + _OUTPUT_TIMEOUT
        for step in self._steps.values():
            if step.has_output:
                with suppress(subprocess.TimeoutExpired):
                    step.process.wait(max(0.0, deadline - time.monotonic()))
            step.process.kill()
            step.process.wait()

    def _start_step(self, command: Sequence[str], roster: Roster, where: Location) -> _Step:
        if self._listener is None:
            self._selector = selectors.DefaultSelector()
            self._listener = AuthenticatedListener("", roster.secret, self._admit)
            threading.Thread(target=self._serve, name="hpc_dl.steps", daemon=True).start()
        addresses = ",".join(f"{host}:{self._listener.port}" for host in roster.hosts)
        environment = {k: v for k, v in os.environ.items() if k not in _OF_THE_JOB}
        if self._nodes.job_of[where.host] != environment.get("SLURM_JOB_ID"):
            # Whatever --jobid says, srun would ask this job's step manager, which knows no other.
            environment.pop("SLURM_STEPMGR", None)
        environment[ROSTER_SECRET] = roster.secret
        # A failure of srun itself, as for a lost node, must not look like one of the script.
        environment |= dict.fromkeys(("SLURM_EXIT_ERROR", "SLURM_EXIT_IMMEDIATE"), str(_LOST))
        self._started += 1
        srun = [
            *("srun", f"--jobid={self._nodes.job_of[where.host]}", f"--nodelist={where.host}"),
            *("--nodes=1", f"--ntasks={where.local_size}", f"--ntasks-per-node={where.local_size}"),
            *("--overlap", "--mpi=none", "--no-kill", "--kill-on-bad-exit=0", "--wait=0"),
            *(f"--immediate={_START_SECONDS}", "--quiet"),
            *([f"--cpus-per-task={self._cores}"] if self._cores else []),
            *self._options,
            *(command[0], *AGENT_MODULE, f"{self._started}@{addresses}", *command[1:]),
        ]
        process = subprocess.Popen(srun, env=environment, stdin=subprocess.DEVNULL)
        slots = set(range(where.local_size))
        step = _Step(where.host, process, slots, time.monotonic() + _CONNECT_TIMEOUT)
        self._steps[self._started] = self._latest[where.host] = step
        return step

    def _admit(self, link: socket.socket) -> None:
        """Give a new agent its slot; it exits if this returns without keeping the connection."""
        number, local_rank = recv_json(link)
        with self._lock:
            step = self._steps.get(number)
            if self._closed or step is None or local_rank not in step.awaited:
                return
            step.awaited.remove(local_rank)
            slot = step.host, local_rank
            if slot not in self._agents:
                agent = self._agents[slot] = _Agent(link, self._selector, step, local_rank)
                step.agents += 1
                if (rank := self._ranks.get(slot)) is not None and rank.code is None:
                    rank.start(agent)
            self._retire_if_empty(step)

    def _serve(self) -> None:
        """Receive the exit codes of ranks, and watch the steps."""
        next_check = 0.0
        with self._selector:
            while True:
                events = self._selector.select(_CHECK_INTERVAL)
                with self._lock:
                    if self._closed:
                        return
                    for key, _ in events:
                        self._receive(key.data)
                    if (now := time.monotonic()) >= next_check:
                        self._check_steps(now)
                        self._check_slots(now)
                        next_check = now + _CHECK_INTERVAL

    def _receive(self, agent: _Agent) -> None:
        try:
            for code in agent.exchange():
                self._ranks[agent.slot].code, agent.step.has_output = code, True
        except (OSError, ValueError):
            self._drop(agent)

    def _check_steps(self, now: float) -> None:
        for number, step in list(self._steps.items()):
            if step.process.poll() is not None:
                step.awaited.clear()
                del self._steps[number]
            elif now > step.deadline and step.awaited:
                step.awaited.clear()
                self._retire_if_empty(step)
            elif now > step.deadline and not step.agents:
                step.process.kill()  # srun waits for a dead node until Slurm has noticed

    def _check_slots(self, now: float) -> None:
        for (_, local_rank), rank in self._ranks.items():
            if rank.code is None and rank.agent is None and local_rank not in rank.step.awaited:
                # Its agent never connected. The exit code of srun shows whether a retry can help.
                code = rank.step.process.returncode or 0
                rank.code = _LOST if code <= 0 or code in _UNREACHABLE else code
        hosts = self._nodes.hosts or {}
        for slot, agent in list(self._agents.items()):
            last = self._ranks.get(slot)
            if last is not None and last.code is None:
                is_over = now > last.deadline
            else:  # A job that has lent its node waits for the step to end.
                is_over = agent.step.host not in hosts
            if is_over or agent.step.process.returncode is not None:
                self._drop(agent)

    def _drop(self, agent: _Agent) -> None:
        """Close the connection to an agent, which then kills its rank and exits."""
        if agent.closed:
            return
        agent.close()
        del self._agents[agent.slot]
        if (rank := self._ranks.get(agent.slot)) is not None and rank.code is None:
            rank.code, agent.step.has_output = _LOST, False
        agent.step.agents -= 1
        self._retire_if_empty(agent.step)

    def _retire_if_empty(self, step: _Step) -> None:
        if not step.agents and not step.awaited:
            step.deadline = time.monotonic() + _END_TIMEOUT
