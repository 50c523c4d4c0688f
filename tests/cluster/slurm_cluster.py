"""A real Slurm cluster on one machine: its nodes are namespaces with a network of their own.

It runs whichever Slurm is first on PATH.
"""

import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from network_hosts import Hosts
from network_hosts import unavailable as no_hosts
from waiting import wait_until

from hpc_dl.errors import MissingComponentError
from hpc_dl.launch.ports import free_port

#: Seconds for any one command, far above what it takes.
TIMEOUT = 240.0
PROGRAMS = ("slurmctld", "slurmd", "munged", "nsenter", "unshare", "setpriv")

ROOT = Path(__file__).parents[2]


class CommandLine(NamedTuple):
    """A training on the command line: what stands before its own options, and these."""

    before: Sequence[object]
    after: Sequence[object]


#: Nodes of the partition `main`, where tests work one after the other, and of `rough`, where jobs
#: run all the while, and lose nodes.
MAIN, ROUGH = 4, 16
#: Nodes of the partition `renamed`, whose hostnames differ from their names in Slurm, and whose
#: order in topology.conf differs from that of their names.
RENAMED = 3

DIGITS = CommandLine(
    (ROOT / "jobs" / "digits.py", "--nodes", 2, "--tasks-per-node", 2, "--time", "00:10:00"),
    ("--", "--epochs", 5, "--checkpoint-every", 10),
)

_CONFIGURATION = """\
ClusterName=tests
SlurmctldHost={host}({subnet}.254)
SlurmctldPort={port}
SlurmUser=root
AuthType=auth/munge
# A requeued job waits for cred_expire before it starts again.
AuthInfo=socket={folder}/munge/socket,cred_expire=5
CredType=cred/munge
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
TmpFS={folder}/tmp-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd-%n.log
ProctrackType=proctrack/{proctrack}
TaskPlugin=task/none
DebugFlags=NO_CONF_HASH
TaskProlog={folder}/prolog
JobAcctGatherType=jobacct_gather/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core
SlurmdParameters=config_overrides
{by_version}
SchedulerParameters=batch_sched_delay=0,sched_interval=2,sched_min_interval=0,bf_interval=2
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
ReturnToService=2
KillWait=10
SlurmdTimeout=10
MinJobAge=3600
GresTypes=gpu
# More than there is, so that the jobs of large machines are accepted.
NodeName={nodes} CPUs=128 RealMemory=600000 Gres=gpu:8 Feature=gpu,nvme State=UNKNOWN \
{addresses} NodeHostname={hostnames}
# The only node with as many cores as Slurm believes, so that its tasks can really be bound.
NodeName={bound} CPUs=2 RealMemory=600000 State=UNKNOWN NodeAddr={bound_address}
PartitionName=bound Nodes={bound} State=UP
PartitionName=renamed Nodes={renamed} State=UP
PartitionName=rough Nodes={rough} State=UP
PartitionName=main Nodes={main} Default=YES State=UP PriorityTier=1 GraceTime=600
PartitionName=cancel Nodes={main} State=UP PriorityTier=1 PreemptMode=CANCEL
PartitionName=high Nodes={main} State=UP PriorityTier=10 PreemptMode=OFF
# Those of the site profiles.
PartitionName=batch Nodes={main} State=UP
PartitionName=booster Nodes={main} State=UP
PartitionName=boost_usr_prod Nodes={main} State=UP
PartitionName=normal Nodes={main} State=UP
PartitionName=standard-g Nodes={main} State=UP
"""

_BEFORE_24_05 = "SlurmctldParameters=preempt_send_user_signal"
#: Each job's first node manages its steps. Slurm holds a job that it requeues for the third time.
_SINCE_24_05 = f"""\
{_BEFORE_24_05},enable_stepmgr
PrologFlags=Contain
MaxBatchRequeue=3"""

#: Since 26.05, Slurm numbers a step's tasks in the order of topology.conf.
_SINCE_26_05 = f"""\
{_SINCE_24_05}
TopologyPlugin=topology/tree"""

#: What runs in each node: its own name, shared memory, disk and table of hosts, and Slurm's daemon.
_NODE = """
hostname "$4"
mount -t tmpfs tmpfs /dev/shm
mount --bind "$2/hosts" /etc/hosts
mount --bind "$2/disk-$1" "$2/local"
# A munged that nodes share rejects a step's credential on the second node as a replay.
mount -t tmpfs -o mode=755 tmpfs "$2/munge"
munged --key-file="$2/munge.key" --socket="$2/munge/socket" --pid-file="$2/munge/pid" \\
    --log-file="$2/munge/log" --seed-file="$2/munge/seed"
# The shell stays as the node's init. proctrack/pgid waits forever for orphans that nobody reaps.
slurmd -D -f "$3" -N "$1"
exit
"""


def unavailable() -> str:
    """Say why there can be no cluster here; empty if there can."""
    missing = [program for program in PROGRAMS if shutil.which(program) is None]
    if missing:
        return f"no {', '.join(missing)} here; as root on Debian `make components` installs them"
    return no_hosts()


def slurm_version() -> tuple[int, ...]:
    """Return the release of the Slurm on PATH, such as ``(24, 11)``."""
    shown = subprocess.check_output(["slurmd", "-V"], text=True, timeout=TIMEOUT)
    return tuple(map(int, re.findall(r"\d+", shown)[:2]))


class Cluster:
    """A cluster as a context manager that takes it away again."""

    def __init__(self, folder: Path, rough: int = ROUGH) -> None:
        if missing := unavailable():
            raise MissingComponentError(missing)
        self.hosts = Hosts(MAIN + rough + RENAMED + 1, None)
        self.folder = folder
        self.nodes = self.hosts.names
        self.renamed = self.nodes[MAIN + rough : -1]
        self.version = slurm_version()
        #: The configuration with `task/affinity` and `proctrack/pgid`, of the last node and of jobs
        #: for it. Unlike linuxproc, pgid kills the rest of a task with its first process.
        self.bound_configuration = folder / "bound.conf"
        self._daemons: dict[str, subprocess.Popen[bytes]] = {}
        self._open = ExitStack()
        self.environment = {**os.environ, "SLURM_CONF": str(folder / "slurm.conf")}
        #: A disk of 1 MB that the nodes see.
        self.small_disk = folder / "small disk"
        #: Where each node has a disk of its own; see `disk`.
        self.local = folder / "local"

    def __enter__(self) -> "Cluster":
        with ExitStack() as stack:
            stack.enter_context(self.hosts)
            self._configure()
            stack.enter_context(self._mounted())
            stack.callback(self._stop)
            self._start("munged", "munged", "--foreground", *self._munge_files())
            wait_until((self.folder / "munge" / "socket").exists, TIMEOUT)
            self.start_controller()
            for node in self.nodes:
                self.power_on(node)
            assert wait_until(self.is_idle, TIMEOUT), self.slurm("sinfo", "-N")
            self._open = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._open.close()

    def _munge_files(self) -> list[str]:
        key = self.folder / "munge.key"
        key.write_bytes(secrets.token_bytes(1024))
        key.chmod(0o400)
        names = ("socket", "pid", "log", "seed")
        files = [f"--{n}{'' if n == 'socket' else '-file'}={self.folder}/munge/{n}" for n in names]
        return [*files, f"--key-file={key}"]

    def _settings_of_version(self) -> str:
        if self.version >= (26, 5):
            return _SINCE_26_05
        return _SINCE_24_05 if self.version >= (24, 5) else _BEFORE_24_05

    def _topology(self) -> str:
        """Return a tree that has the nodes of `renamed` in the reverse order of their names.

        The other nodes share one switch, because many tests expect their ranks on h1 and h2.
        """
        others = ",".join(node for node in self.nodes if node not in self.renamed)
        groups = [others, *reversed(self.renamed)]
        leaves = [f"SwitchName=s{n} Nodes={nodes}" for n, nodes in enumerate(groups)]
        return "\n".join([*leaves, f"SwitchName=root Switches=s[0-{len(leaves) - 1}]", ""])

    def _configure(self) -> None:
        port = free_port()
        addresses = [self.hosts.address(number) for number in range(len(self.nodes))]
        hostnames = [self.hostname(node) for node in self.nodes]
        text = _CONFIGURATION.format(
            host=socket.gethostname(),
            subnet=addresses[0].rpartition(".")[0],
            port=port,
            proctrack=os.environ.get("HPC_DL_TEST_PROCTRACK", "linuxproc"),
            folder=self.folder,
            nodes=",".join(self.nodes[:-1]),
            main=",".join(self.nodes[:MAIN]),
            rough=",".join(self.nodes[MAIN : -RENAMED - 1]),
            renamed=",".join(self.renamed),
            addresses="NodeAddr=" + ",".join(addresses[:-1]),
            hostnames=",".join(hostnames[:-1]),
            by_version=self._settings_of_version(),
            bound=self.nodes[-1],
            bound_address=addresses[-1],
        )
        (self.folder / "slurm.conf").write_text(text)
        (self.folder / "topology.conf").write_text(self._topology())
        bound = text.replace("task/none", "task/affinity").replace("/linuxproc", "/pgid")
        self.bound_configuration.write_text(bound)
        if self.version >= (24, 5):  # It would ask systemd for a cgroup, even if nothing uses one.
            (self.folder / "cgroup.conf").write_text("CgroupPlugin=disabled\n")
        # The Open MPI of PyPI knows no munge. And PMIx's memory that ranks share with Slurm has a
        # lock: a rank that ends while it holds it would keep its step from ending.
        (self.folder / "mpi.conf").write_text("PMIxEnv=PMIX_MCA_psec=native;PMIX_MCA_gds=hash\n")
        # Nodes have process ids of their own, by which Open MPI calls its files.
        prolog = self.folder / "prolog"
        prolog.write_text(f'#!/bin/sh\necho "export TMPDIR={self.folder}/tmp-$SLURMD_NODENAME"\n')
        prolog.chmod(0o755)
        for number in range(8):
            (self.folder / f"gpu{number}").touch()
        (self.folder / "gres.conf").write_text(f"Name=gpu File={self.folder}/gpu[0-7]\n")
        names = [" ".join(row) for row in zip(addresses, hostnames, self.nodes, strict=True)]
        known = Path("/etc/hosts").read_text().splitlines()
        (self.folder / "hosts").write_text("\n".join([*known, *names]) + "\n")
        own = (f"{kind}-{node}" for kind in ("tmp", "disk") for node in self.nodes)
        for name in ("state", "munge", self.local.name, *own):
            (self.folder / name).mkdir()
        # Slurm opens the library by a name that Debian ships for developers only.
        for library in Path("/usr/lib").glob("*/pmix2/lib/libpmix.so.2"):
            if not library.with_suffix("").exists():
                library.with_suffix("").symlink_to(library.name)

    @contextmanager
    def _mounted(self) -> Iterator[None]:
        self.small_disk.mkdir()
        mount = ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", str(self.small_disk)]
        subprocess.run(mount, check=True, timeout=TIMEOUT)
        try:
            yield
        finally:
            subprocess.run(["umount", "-l", str(self.small_disk)], check=True, timeout=TIMEOUT)

    def _start(self, name: str, *command: str) -> None:
        with (self.folder / f"{name}.out").open("ab") as out:
            self._daemons[name] = subprocess.Popen(
                # Without these tests there is no cluster, however they end.
                ["setpriv", "--pdeathsig", "KILL", *command],
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
            )

    def _end(self, name: str, number: int) -> None:
        daemon = self._daemons.pop(name)
        daemon.send_signal(number)
        daemon.wait(TIMEOUT)

    def _stop(self) -> None:
        for name in list(self._daemons):
            # `unshare` ignores TERM; with it all that runs in its node goes.
            self._end(name, signal.SIGKILL if name in self.nodes else signal.SIGTERM)

    def start_controller(self) -> None:
        """Start the controller with its saved state."""
        self._start("slurmctld", "slurmctld", "-D", "-f", str(self.folder / "slurm.conf"))

    def stop_controller(self) -> None:
        """Stop the controller; jobs go on."""
        self._end("slurmctld", signal.SIGTERM)

    def power_on(self, node: str) -> None:
        """Start a node."""
        network = f"--net={self.hosts.network(self.nodes.index(node))}"
        spaces = ("--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc")
        is_bound = node == self.nodes[-1]
        configuration = self.bound_configuration if is_bound else self.folder / "slurm.conf"
        inside = ("sh", "-ec", _NODE, "node", node, str(self.folder), str(configuration))
        self._start(node, "nsenter", network, "unshare", *spaces, *inside, self.hostname(node))

    def hostname(self, node: str) -> str:
        """Return the hostname of the node with this name in Slurm."""
        return f"host-{node}" if node in self.renamed else node

    def power_off(self, node: str) -> None:
        """End all that runs on a node at once, without a word to anybody."""
        self._end(node, signal.SIGKILL)

    def disk(self, node: str) -> Path:
        """Return the folder that a node sees as `local`."""
        return self.folder / f"disk-{node}"

    def inside(self, node: str) -> list[str]:
        """Return what runs a command on a node, outside any job."""
        process = self._daemons[node].pid
        ids = f"--pid=/proc/{process}/ns/pid_for_children"
        return ["nsenter", f"--target={process}", "--mount", "--net", "--uts", ids]

    def is_idle(self) -> bool:
        """Tell whether all nodes of `main` wait for jobs, and run nothing of an earlier one."""
        # While the controller starts, it fails and says nothing.
        states = self.run(["sinfo", "-h", "-N", "-p", "main", "-t", "idle", "-o", "%T"]).stdout
        # The filter matches the base state, which is idle from the moment that a job is cancelled.
        # Its processes run until the flag for a completing job has gone, too.
        return len(states.split()) == MAIN and not re.search("completing|draining", states)

    def slurm(self, *command: str) -> str:
        """Run a program of Slurm's and return what it prints."""
        return self.run(command, check=True).stdout

    def run(
        self, command: Sequence[str], check: bool = False, folder: Path | None = None, **more: str
    ) -> "subprocess.CompletedProcess[str]":
        """Run a program as a user of the cluster does."""
        environment: Mapping[str, str] = {**self.environment, **more}
        return subprocess.run(
            command,
            env=environment,
            cwd=folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=check,
        )

    def hpc_dl(self, folder: Path, *arguments: object) -> "subprocess.CompletedProcess[str]":
        """Run ``hpc-dl`` in a folder."""
        words = [str(argument) for argument in arguments]
        try:
            return self.run([sys.executable, "-m", "hpc_dl.cli", *words], folder=folder)
        except subprocess.TimeoutExpired as error:
            # The cluster is gone by the time that somebody reads the failure.
            logs = [log.read_text()[-3000:] for log in folder.glob("*/job.log")]
            error.add_note("\n".join([self.slurm("squeue", "-l"), self.slurm("sinfo"), *logs]))
            raise

    def submit(self, folder: Path, *arguments: object) -> None:
        """Submit a job that must be accepted."""
        done = self.hpc_dl(folder, "submit", *arguments)
        assert done.returncode == 0, done.stderr
