"""Requeue a Slurm job after a preemption, a node failure or its time limit.

This program runs on the job's first node, with ``job.sbatch`` as its child. When Slurm signals the
time limit or a preemption, the ranks save and exit. `decide` then chooses whether to end the job,
requeue it, or rerun its script.

This file runs outside the job's Python environment, so it may use only Python 3.6 and the standard
library.
"""

import argparse
import os
import random
import re
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import List, MutableMapping, NamedTuple, Optional, Sequence

#: The actions of `decide`: end the job, requeue it, rerun its script in the same allocation, or
#: look for failed nodes and decide again.
END, REQUEUE, RESTART, CHECK_NODES = "end", "requeue", "restart", "check nodes"
#: A job that starts this many times in a row without saving makes no progress, and is ended.
MAX_UNSAVED_STARTS = 5
SIGNALS = (signal.SIGUSR1, signal.SIGTERM, signal.SIGCHLD)
#: New files that do not count as a save: logs, figures, and files that a `Checkpointer` writes
#: before the manifest.
_NO_SAVE = re.compile(
    r"(?!.*/manifest\.json$).*/((step-|lock\.)\d[^/]*/.*|room|events\.out\.[^/]*"
    r"|[^/]*\.(csv|err|jsonl?|log|out|pdf|png|pyc?|sbatch|toml|txt))"
)


class Restarts(NamedTuple):
    """A job's restart counts and policy.

    Args:
        used: The number of requeues so far.
        allowed: The maximum number of requeues.
        unsaved: The number of consecutive starts without a save; 0 if this start has saved.
        after_errors: Whether to also requeue after a script error, if this start has saved.
        in_place: Whether to rerun the script without failed nodes instead of requeueing.
    """

    used: int = 0
    allowed: int = 100
    unsaved: int = 0
    after_errors: bool = False
    in_place: bool = False


class Decision(NamedTuple):
    """The action to take for a job, with its reason and exit code."""

    action: str
    reason: str = ""
    exit_code: int = os.EX_TEMPFAIL


def decide(
    exit_code: int,
    outcome: str,
    lost_nodes: Optional[Sequence[str]],
    signalled: bool,
    restarts: Restarts,
) -> Decision:
    """Decide what to do with a job whose script has exited.

    Args:
        exit_code: The script's exit code. mpirun may return 0 even after a node failure.
        outcome: ``finished``, ``saved`` or ``unfit`` (a node failed the preflight) as written by
            the ranks, ``end REASON`` or ``requeue REASON`` as written by the script, or empty.
        lost_nodes: The unresponsive nodes, or None if they have not been checked yet.
        signalled: Whether the job received a stop signal.
        restarts: The job's restart counts and policy.
    """
    request, _, reason = outcome.partition(" ")
    if request == "end":
        return Decision(END, reason, exit_code)
    if exit_code == 0 and request == "finished":
        return Decision(END, "finished", 0)
    if request == "requeue":
        pass
    elif exit_code == os.EX_TEMPFAIL or request == "saved":
        reason = "saved"
    elif signalled or exit_code == 128 + signal.SIGTERM:
        # Slurm may terminate a preempted job's ranks without signaling the supervisor.
        reason = "stopped before it had saved"
    elif lost_nodes is None:
        return Decision(CHECK_NODES)
    elif lost_nodes or request == "unfit":
        lost = "lost " + ", ".join(lost_nodes)
        reason = lost if lost_nodes else "a node failed the preflight check"
        if restarts.in_place:
            return Decision(RESTART, f"{reason}; continuing on the other nodes")
    elif exit_code == 0:
        reason = "the launcher reports success, but rank 0 did not finish the script"
        return Decision(END, reason, 1)
    elif restarts.after_errors and not restarts.unsaved:
        reason = f"failed with exit code {exit_code} after a save"
    else:
        return Decision(END, f"failed with exit code {exit_code}", exit_code)
    if restarts.unsaved >= MAX_UNSAVED_STARTS:
        return Decision(END, f"{reason}; giving up after five starts in a row without a checkpoint")
    if restarts.used >= restarts.allowed:
        return Decision(
            END, f"{reason}; not requeued, because the limit is {restarts.allowed} restarts"
        )
    return Decision(REQUEUE, reason)


class Supervisor:
    """Runs the job script, and carries out the result of `decide`."""

    def __init__(self, options: argparse.Namespace, environ: MutableMapping[str, str]) -> None:
        self.options, self.environ = options, environ
        self.id = self.job = environ["SLURM_JOB_ID"]
        if environ.get("SLURM_ARRAY_JOB_ID"):
            # One task of an array has the ID of the whole array.
            self.job = "{SLURM_ARRAY_JOB_ID}_{SLURM_ARRAY_TASK_ID}".format(**environ)
        self.start = int(environ.get("SLURM_RESTART_COUNT") or 0)
        parts = ("SLURM_JOB_NODELIST", "SLURM_JOB_NODELIST_HET_GROUP_1")
        self.nodes = ",".join(environ[name] for name in parts if environ.get(name))
        self.signalled = self.requeued = False

    def main(self) -> int:
        """Run the job; return its exit code."""
        self.claim_run_directory()
        if os.path.exists(self.path("nodes")):  # The previous start was killed.
            nodes = "--nodes=" + self.read("nodes").strip()
            states = ("--states=down,fail,no_respond", "--format=%N")
            down = call("sinfo", "--noheader", "--Node", nodes, *states) or ""
            self.append("excluded", *sorted(set(down.split())))
            self.remove("nodes")
        elif self.read("outcome").strip() == "finished":
            text = (
                "nothing to do: the run has finished; use a different run directory for a new one"
            )
            return self.end(0, text)
        started_before = os.path.exists(self.path("history"))
        self.append("nodes", self.nodes)
        self.log(f"started on {self.nodes}")
        if self.start and os.path.exists(self.path("grow.sbatch")):
            self.add_nodes()
        while True:
            if started_before:
                self.environ["HPC_DL_STARTED_BEFORE"] = "1"
            decision = self.judge(self.run_script())
            if decision.action == REQUEUE:
                return self.requeue(decision.reason)
            if decision.action == END:
                return self.end(decision.exit_code, decision.reason)
            self.log(decision.reason)
            self.end_staging(keep=True)
            started_before = True

    def claim_run_directory(self) -> None:
        """Lock the run directory for this job, or exit if another job holds it.

        The lock is a symbolic link to the job ID, which only one job can create.
        """
        claim, moved = self.path("owner"), self.path(f"owner.{self.id}")
        while True:
            try:
                os.makedirs(self.path(""), exist_ok=True)
                os.symlink(self.id, claim)
                return
            except FileExistsError:
                pass
            except OSError as error:
                write(f"cannot write to {self.options.run}: {error.strerror}")
                sys.exit(1)
            try:
                owner = os.readlink(claim)
                if owner == self.id:
                    return
                jobs = call("squeue", "--noheader", "--format=%A %t")
                if jobs is None:
                    write(
                        "squeue failed, so it is unknown whether another job uses the run directory"
                    )
                    sys.exit(1)
                states = re.findall(rf"^{owner} (\w+)", jobs, re.MULTILINE)
                if "CG" in states:  # The owner is completing.
                    time.sleep(5)
                elif states:
                    write(f"job {owner} uses {self.options.run}; wait for it or cancel it")
                    sys.exit(2)
                else:  # that job is gone
                    os.rename(claim, moved)
                    if os.readlink(moved) != owner:  # Another job took the lock first; restore it.
                        os.symlink(os.readlink(moved), claim)
            except (FileExistsError, FileNotFoundError):  # another job has changed the claim
                pass
            self.remove(f"owner.{self.id}")

    def run_script(self) -> Optional[int]:
        """Run the job script, and return its exit code, or None if the time limit comes first."""
        self.remove("outcome", "failure")
        own = {"HPC_DL_SUPERVISOR": str(os.getpid()), "HPC_DL_LAUNCH_PORT": str(free_port())}
        script = subprocess.Popen(
            ["bash", self.options.script],
            env=dict(self.environ, **own),
            preexec_fn=lambda: signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS) and None,
        )
        while True:
            received = signal.sigwait(SIGNALS)
            if received == signal.SIGCHLD:
                if script.poll() is not None:
                    return script.returncode if script.returncode >= 0 else 128 - script.returncode
                continue
            self.signalled = True
            script.send_signal(signal.SIGUSR1)
            if received == signal.SIGTERM and not self.options.chain:
                state = job_state(self.job)
                if state.timed_out:
                    return None
                if state.ending and state.preempted and self.start < self.options.restarts:
                    # Without a grace time, Slurm may kill the ranks and the supervisor before the
                    # save completes.
                    self.requeued = call("scontrol", "requeue", self.job) is not None

    def judge(self, exit_code: Optional[int]) -> Decision:
        """Decide what to do with the job, now that its script has ended."""
        outcome = self.read("outcome").strip()
        if exit_code is None:
            exit_code, outcome = 1, "requeue reached its time limit before it had saved"
        elif exit_code == 128 + signal.SIGTERM and not self.signalled:
            exit_code = self.first_failure() or exit_code
        finished = exit_code == 0 and outcome == "finished"
        diverged = modified(os.path.join(self.options.run, "diverged.json"))
        if not finished and diverged >= modified(self.path("nodes")) > 0:
            # A requeued job would resume from the last finite checkpoint and diverge again.
            exit_code = 1 if exit_code in (0, os.EX_TEMPFAIL) else exit_code
            outcome = "end diverged: the parameters are no longer finite"
        saved = exit_code == os.EX_TEMPFAIL or outcome == "saved"
        saved = finished or saved or self.has_saved()
        unsaved = 0 if saved else len(self.read("unsaved").splitlines()) + 1
        options = self.options
        restarts = Restarts(
            self.start, options.restarts, unsaved, options.after_errors, options.elastic
        )
        decision = decide(exit_code, outcome, None, self.signalled, restarts)
        if decision.action == CHECK_NODES:
            # An elastic job's allocation still includes the nodes that failed earlier.
            known = self.read("excluded").split() if options.elastic else []
            lost = find_lost_nodes(self.nodes, known)
            self.append("excluded", *lost)
            decision = decide(exit_code, outcome, lost, self.signalled, restarts)
        if saved:
            self.remove("unsaved")
        elif decision.action == REQUEUE:
            self.append("unsaved", f"{self.id} {self.start}")
        return decision

    def first_failure(self) -> int:
        """Return the exit code of the rank whose failure aborted the job, or 0."""
        try:
            exit_code = int(os.readlink(self.path("failure")))
        except (OSError, ValueError):
            return 0
        # When Slurm terminates ranks, others may fail merely because their peers are gone.
        state = job_state(self.job)
        return 0 if state.ending or state.preempted else exit_code

    def has_saved(self) -> bool:
        """Return whether this start has saved, through a `Checkpointer` or the script's own code.

        Calls such as ``torch.save`` are detected by new files in the run or working directory.
        """
        started = modified(self.path("nodes"))
        end = time.monotonic() + 5.0
        for top in (self.options.run, os.getcwd()):
            for folder, folders, files in os.walk(top):
                if "submit.json" in files and folder != self.options.run:  # another run
                    folders.clear()
                    continue
                folders[:] = [name for name in folders if name[0] != "." and name != "slurm"]
                paths = [os.path.join(folder, name) for name in files]
                saves = [path for path in paths if not _NO_SAVE.fullmatch(path)]
                if any(modified(path) > started for path in saves):
                    return True
                if time.monotonic() > end:
                    return True  # Too many files to check; assume that it has.
        return False

    def requeue(self, reason: str) -> int:
        """Requeue the job, or leave the rest to the next job of its chain; return the exit code."""
        self.remove("nodes", "outcome")
        if self.options.chain:
            links = call("squeue", "--noheader", "--format=%A", "--states=PENDING", *self.chain())
            if not links:
                reason += "; no job of the chain is left, so run `hpc-dl resume`"
                return self.end(os.EX_TEMPFAIL, reason)
            self.exclude_failed_nodes(",".join(links.split()))
            return self.end(0, f"{reason}; the next job of the chain continues")
        state = job_state(self.job)
        if state.ending and not (self.requeued or state.timed_out or state.preempted):
            self.log(f"{reason}; Slurm ends the job")
            self.end_staging(keep=state.restarts > self.start)
        else:
            self.log(f"{reason}; requeued")
            by_slurm = state.preempted and slurm_requeues(self.environ)
            if not (self.requeued or by_slurm or call("scontrol", "requeue", self.job) is not None):
                reason = (
                    "Slurm refused to requeue the job; run `hpc-dl resume`, or use --template chain"
                )
                return self.end(os.EX_TEMPFAIL, reason)
        self.exclude_failed_nodes(self.job)
        self.end_staging(keep=True)
        return os.EX_TEMPFAIL

    def end(self, exit_code: int, reason: str) -> int:
        """End the job, and release the run directory; return the exit code."""
        self.log(reason)
        self.end_staging(keep=False)
        self.remove("owner", "nodes", "unsaved", "failure")
        adding = self.read("grow").split()  # a job that adds nodes to this one
        if adding:
            try_call("scancel", *adding)
        if exit_code:
            self.remove("outcome")  # rank 0 may have finished, and another one failed
            if self.options.chain:
                try_call("scancel", "--state=PENDING", *self.chain())
        return exit_code

    def end_staging(self, keep: bool) -> None:
        """Stop the staging process, which removes the staged files unless ``keep`` is set."""
        name = self.read("staging/socket")
        if name:
            with socket.socket(socket.AF_UNIX) as link, suppress(OSError):  # it may be gone
                link.settimeout(600)
                link.connect("\0" + name)
                link.sendall(b"keep" if keep else b"remove")
                link.recv(1)
            self.remove("staging/socket")

    def add_nodes(self) -> None:
        """Resubmit the job that adds nodes to this one, which ended with the previous start."""
        before = self.read("grow").split()
        if before:
            try_call("scancel", *before)
        self.remove("grow")
        added = try_call("sbatch", "--parsable", self.path("grow.sbatch"))
        if added is None:
            self.log("no nodes will be added, because sbatch failed on this node")
        else:
            self.append("grow", added.strip().split(";")[0])

    def chain(self) -> List[str]:
        """Return the options that select the jobs of this chain."""
        return ["--name=" + self.environ["SLURM_JOB_NAME"], f"--user={os.getuid()}"]

    def exclude_failed_nodes(self, jobs: str) -> None:
        """Add this run's failed and straggling nodes to the exclude list of ``jobs``."""
        nodes = sorted(set(self.read("excluded").split() + self.read("slow").split()))
        if nodes:
            listed = ",".join([*filter(None, [self.options.exclude]), *nodes])
            try_call("scontrol", "update", f"JobId={jobs}", f"ExcNodeList={listed}")

    def log(self, text: str) -> None:
        """Write a line to the job's log and to the history that ``hpc-dl status`` shows."""
        write(text)
        self.append("history", f"{time.time():.0f} {self.id} {self.start} {text}")

    def path(self, name: str) -> str:
        """Return the path of a state file, which persists across requeues."""
        return os.path.join(self.options.run, "slurm", name)

    def read(self, name: str) -> str:
        """Return the contents of a state file, or an empty string if it cannot be read."""
        try:
            return Path(self.path(name)).read_text("utf-8", "surrogateescape")
        except OSError:
            return ""

    def append(self, name: str, *lines: str) -> None:
        try:
            with open(self.path(name), "a", encoding="utf-8", errors="surrogateescape") as file:
                file.writelines(f"{line}\n" for line in lines)
        except OSError as error:  # A full disk must not prevent a requeue.
            write(f"cannot write {self.path(name)}: {error.strerror}")

    def remove(self, *names: str) -> None:
        for name in names:
            with suppress(OSError):  # a script that still runs may have removed it
                os.remove(self.path(name))


def free_port() -> int:
    """Return the first of 16 consecutive free ports on this machine.

    They are below the ephemeral range, where an outgoing connection could take one before it is
    used.
    """
    port = 0
    # Independent of the caller's random seed.
    for port in random.SystemRandom().sample(range(20000, 29000), 100):
        with ExitStack() as probes, suppress(OSError):
            for number in range(port, port + 16):
                probes.enter_context(socket.socket()).bind(("", number))
            break
    return port


class JobState(NamedTuple):
    """Whether Slurm is ending a job, and whether the cause is its time limit or a preemption."""

    ending: bool
    timed_out: bool
    preempted: bool
    restarts: int = 0


def job_state(job: str) -> JobState:
    """Query a job's state with scontrol."""
    shown = call("scontrol", "--oneliner", "show", "job", job) or ""
    signs = (r"JobState=\S*COMPLETING", "Reason=TimeLimit", r"PreemptTime=\d")
    ending, timed_out, preempted = (re.search(sign, shown) is not None for sign in signs)
    return JobState(
        ending, timed_out, preempted, int(re.findall(r"Restarts=(\d+)|$", shown)[0] or 0)
    )


def slurm_requeues(environ: MutableMapping[str, str]) -> bool:
    """Return whether Slurm itself requeues a preempted job that exits within its grace time.

    Slurm 24.05 and later do so if ``PreemptMode`` is REQUEUE. A job that also requeues itself is
    then requeued once more when it next exits, even on success.
    """
    config = call("scontrol", "show", "config") or ""
    version = re.search(r"SLURM_VERSION *= *(\d+)\.(\d+)", config)
    if version is None or tuple(map(int, version.groups())) < (24, 5):
        return False
    shown = try_call("scontrol", "show", "partition", environ.get("SLURM_JOB_PARTITION", "")) or ""
    if "preempt/qos" in config:
        qos = environ.get("SLURM_JOB_QOS", "normal")
        columns = ("--noheader", "format=PreemptMode")
        mode = try_call("sacctmgr", "--parsable2", *columns, "show", "qos", qos) or ""
        shown = config if mode.strip() == "cluster" else f"PreemptMode={mode}"
    return re.search("PreemptMode *= *([A-Z]+,)?REQUEUE", shown, re.IGNORECASE) is not None


def find_lost_nodes(nodes: str, known: Sequence[str] = ()) -> List[str]:
    """Return the nodes, other than ``known``, whose slurmd does not respond.

    If most nodes are unreachable, the network is at fault, and no node is reported.
    """
    config = call("scontrol", "show", "config") or ""
    port = int(re.findall(r"SlurmdPort *= *(\d+)|$", config)[0] or 6818)
    shown = call("scontrol", "--oneliner", "show", "node", nodes) or ""
    found = re.findall(r"^NodeName=(\S+) .*?NodeAddr=(\S+)", shown, re.MULTILINE)
    found = [node for node in found if node[0] not in known]
    with ThreadPoolExecutor(256) as pool:
        answers = list(pool.map(lambda node: answers_at(node[1], port), found))
    lost = [name for (name, _), answer in zip(found, answers) if not answer]
    return lost if 2 * len(lost) <= len(found) else []


def answers_at(address: str, port: int, timeout: float = 15.0) -> bool:
    """Return whether a connection to a port succeeds before the timeout, in seconds."""
    end = time.monotonic() + timeout
    while time.monotonic() < end:
        try:
            socket.create_connection((address, port), end - time.monotonic()).close()
            return True
        except OSError:
            time.sleep(0.5)
    return False


def call(*command: str) -> Optional[str]:
    """Return a Slurm command's stdout, or None if Slurm rejects the command three times.

    While the controller is down, this keeps retrying.
    """
    refusals = 0
    while True:
        output = try_call(*command)
        if output is not None:
            return output
        refusals += try_call("scontrol", "ping") is not None
        if refusals == 3:
            return None
        time.sleep(10)


def try_call(*command: str) -> Optional[str]:
    """Run a command once, and return its stdout, or None if it fails or times out."""
    pipe = subprocess.PIPE
    # `hpc-dl submit` rejects invalid values. Here, one must not prevent a requeue.
    given = os.environ.get("HPC_DL_SLURM_TIMEOUT", "")
    timeout = int(given) if given.isdecimal() and 0 < int(given) <= 86400 else 60
    try:
        done = subprocess.run(command, stdout=pipe, stderr=pipe, timeout=timeout)
    except (OSError, subprocess.TimeoutExpired):
        return None
    # Slurm refuses to requeue a job that it has requeued itself.
    if done.returncode and b"pending execution" not in done.stderr:
        return None
    return done.stdout.decode("utf-8", "surrogateescape")


def modified(path: str) -> int:
    """Return a file's modification time in nanoseconds, or 0 if it does not exist."""
    try:
        return os.lstat(path).st_mtime_ns
    except OSError:
        return 0


def write(text: str) -> None:
    """Write an unbuffered line to the job's log, in UTF-8 regardless of the locale."""
    with suppress(OSError):  # A full disk must not prevent a requeue.
        os.write(1, f"hpc-dl: {text}\n".encode("utf-8", "surrogateescape"))


def main() -> int:
    """Run a job script under supervision, with the options that ``_supervisor.j2`` passes."""
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    for number in SIGNALS:  # bash cannot trap a signal that it inherits as ignored.
        signal.signal(number, signal.SIG_DFL)
    parser = argparse.ArgumentParser()
    parser.add_argument("--restarts", type=int, default=100)
    for name in ("--after-errors", "--chain", "--elastic"):
        parser.add_argument(name, action="store_true")
    parser.add_argument("--exclude")
    parser.add_argument("run")
    parser.add_argument("script")
    options = parser.parse_args()
    outcome = os.path.join(options.run, "slurm", "outcome")
    environ = dict(os.environ, HPC_DL_RUN_DIR=options.run, HPC_DL_OUTCOME=outcome)
    return Supervisor(options, environ).main()


if __name__ == "__main__":
    sys.exit(main())
