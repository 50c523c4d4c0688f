"""Find the Slurm, Flux, PBS or LSF allocation that ``hpc-dl launch`` runs in, and its launcher."""

import os
import re
import shlex
import shutil
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from hpc_dl.cluster.framework_variables import (
    LAUNCH_HOSTS,
    expand_counts,
    expand_hosts,
    split_hosts,
)
from hpc_dl.cluster.launcher_env import find_launcher
from hpc_dl.cluster.task_map import allocated_slots
from hpc_dl.core.programs import program_output
from hpc_dl.core.text import plural
from hpc_dl.errors import MissingComponentError, OptionError
from hpc_dl.launch.driver.devices import count_gpus
from hpc_dl.launch.driver.hostfile import fill_hosts
from hpc_dl.launch.driver.hosts import Dialect, equal_slots, ssh_command
from hpc_dl.launch.driver.mpirun import MPIRUN_VARIABLE, PALS_VERSION
from hpc_dl.launch.slurm.scontrol import try_call

#: The launchers other than the mpirun of Open MPI and MPICH.
DIALECTS = {
    # Slurm forwards longer lines in pieces, and labels each one.
    "srun": Dialect(
        "srun",
        re.compile(rb"^ *(\d+): "),
        line_limit=1024,
        failure=re.compile(r"^srun: error: \S+: tasks? (?P<rank>\d+)\S*: (?P<cause>.+)"),
    ),
    # `flux run` only forwards SIGTERM, which a hung rank may handle. A second Ctrl-C cancels.
    "flux": Dialect(
        "flux run",
        re.compile(rb"^(\d+): "),
        terminate=(signal.SIGINT,) * 2,
        failure=re.compile(r"task rank (?P<rank>\d+) on host \S+ failed(?P<cause>.*) and exit-on"),
    ),
    "pals": Dialect(
        "mpiexec",
        re.compile(rb"^\S+ (\d+): "),
        failure=re.compile(
            r"^\S+: rank (?P<rank>\d+) (?:died from|exited with) "
            r"(?P<cause>signal \d+|code [1-9]\d*)"
        ),
    ),
    "jsrun": Dialect("jsrun", re.compile(rb"^(?:\d+: )?(\d+): ")),
}
#: The names of Open MPI's parameter for its remote shell, with their former ones.
_AGENT = re.compile(r"(plm|pls|orte)_[rs]sh_agent")


@dataclass(frozen=True)
class Allocation:
    """The nodes that a scheduler has given to this job.

    Args:
        scheduler: ``Slurm``, ``Flux``, ``PBS`` or ``LSF``.
        nodes: The nodes' names. A Flux instance for tests repeats one name.
        slots: The number of tasks that the scheduler would start on each node.
        has_tasks: Whether the user has asked for that number of tasks.
        gpus: The GPUs of each node, or None if the nodes differ.
        cores: The cores of the smallest node, or 0 if the scheduler does not say.
        launcher: A key of `DIALECTS`, or ``mpirun``.
        program: The launcher's executable; None for the mpirun of this Python environment.
    """

    scheduler: str
    nodes: Sequence[str]
    slots: Sequence[int]
    has_tasks: bool = False
    gpus: int | None = 0
    cores: int = 0
    launcher: str = "mpirun"
    program: str | None = None

    def place(self, ranks: int | None, per_node: int | None, nodes: int | None) -> list[str]:
        """Return ``HOST:RANKS`` for the nodes that are used.

        By default, there is one rank per requested task, or else per GPU, or else per slot.

        Args:
            ranks: The total number of ranks, which are spread evenly unless ``per_node`` is given.
            per_node: The number of ranks on each node.
            nodes: The number of nodes to use.
        """
        names = self.nodes[:nodes]
        if nodes is not None and nodes > len(names):
            raise OptionError(
                f"--nnodes {nodes}: the allocation has only {plural(len(names), 'node')}"
            )
        if per_node is not None:
            slots = [per_node] * len(names)
        elif ranks is not None:
            each, extra = divmod(ranks, len(names))
            slots = [each + 1 if number < extra else each for number in range(len(names))]
        elif self.has_tasks or self.gpus == 0:
            slots = list(self.slots[:nodes])
        elif self.gpus is None:
            raise OptionError(
                "the nodes of this allocation have different numbers of GPUs; pass "
                "--nproc-per-node N, or request the same number on each node"
            )
        else:
            slots = [self.gpus] * len(names)
        return fill_hosts(list(zip(names, slots, strict=True)), ranks)

    def command(
        self, hosts: Sequence[str], environment: dict[str, str], given: Sequence[str] = ()
    ) -> list[str]:
        """Return the command of a launcher in `DIALECTS`, and adapt its environment.

        Args:
            hosts: ``HOST:RANKS`` for the nodes to use.
            environment: The launcher's environment, which it passes on to the ranks.
            given: The user's options, which follow this command.
        """
        names, counts = split_hosts(hosts)
        nodes, ranks, most = len(names), sum(counts), max(counts)
        assert self.program is not None
        if self.launcher == "srun":
            # Slurm places the ranks, and tells them where.
            environment.pop(LAUNCH_HOSTS, None)
            return [self.program, *self._srun_options(names, counts, environment)]
        if self.launcher == "flux":
            # By default, Flux kills a job 30 s after its first rank exits, even during a save.
            options = ["run", f"--nodes={nodes}", "--exclusive", "--label-io"]
            options += ["-oexit-timeout=none", "-oexit-on-error", "-ocpu-affinity=per-task"]
            is_even = min(counts) == most  # Only this form allows more ranks than cores.
            options.append(f"--tasks-per-node={most}" if is_even else f"--ntasks={ranks}")
            if self.gpus and is_even:
                options.append(f"--gpus-per-node={self.gpus}")
            if nodes < len(self.nodes):
                options.append(f"--requires=host:{','.join(names)}")
            return [self.program, *options]
        per_node = str(equal_slots(hosts, DIALECTS[self.launcher].name))
        if self.launcher == "pals":  # A transferred Python would not find its environment.
            options = ["-n", str(ranks), "--ppn", per_node, "--hosts", ",".join(names), "--envall"]
            if not any(word.partition("=")[0] == "--cpu-bind" for word in given):
                options += ["--cpu-bind", "none"]
            return [self.program, *options, "--no-transfer", "--label", "--line-buffer"]
        # One resource set per node, so that each rank sees all of its GPUs.
        options = ["--nrs", str(nodes), "--rs_per_host", "1", "--tasks_per_rs", per_node]
        options += ["--cpu_per_rs", "ALL_CPUS", "--gpu_per_rs", "ALL_GPUS", "--bind", "rs"]
        return [self.program, *options, "--stdio_mode", "prepended"]

    def _srun_options(
        self, names: Sequence[str], counts: Sequence[int], environment: dict[str, str]
    ) -> list[str]:
        options = [f"--nodes={len(names)}", f"--ntasks={sum(counts)}", "--distribution=block"]
        if min(counts) == max(counts):
            options.append(f"--ntasks-per-node={counts[0]}")
        if list(counts) != list(self.slots):  # srun would apply these requests to the new ranks.
            # Current Slurm exports --gpus-per-task only as a part of this variable.
            per_task = environment.get("SLURM_TRES_PER_TASK", "")
            if self.gpus and ("SLURM_GPUS_PER_TASK" in environment or "gpu" in per_task):
                options.append(f"--gpus-per-node={self.gpus}")
            for name in ("SLURM_NTASKS_PER_NODE", "SLURM_GPUS_PER_TASK", "SLURM_TRES_PER_TASK"):
                environment.pop(name, None)
        if len(names) < len(self.nodes):
            options.append(f"--nodelist={','.join(names)}")
        # srun does not inherit --cpus-per-task in every version, and then binds to one core.
        if cores := self.cores // max(counts):
            options.append(f"--cpus-per-task={cores}")
        elif self.cores:
            options += ["--cpus-per-task=1", "--overcommit"]
        if self.cores:
            environment.setdefault("OMP_NUM_THREADS", str(cores or 1))
        if self.gpus != 0:  # As under torchrun, a rank selects its GPU by local rank.
            options.append("--gpu-bind=none")
        if "SLURM_STEP_NUM_TASKS" in environment:  # This shell is a step, which holds resources.
            options.append("--overlap")
            for name in [name for name in environment if name.startswith("SLURM_CPU_BIND")]:
                del environment[name]
        return [*options, "--export=ALL", "--kill-on-bad-exit=1", "--wait=0", "--label"]

    def open_mpi_options(self, environment: dict[str, str], given: Sequence[str]) -> list[str]:
        """Make Open MPI start its daemons through PBS or LSF, and return the options for that.

        A build without support for the scheduler, such as the wheel, would log in with ssh. Ranks
        would then run outside the job, and see the GPUs of other jobs.

        Args:
            environment: The environment of mpirun, which is adapted.
            given: The user's options. A remote shell that they or the environment name is kept.
        """
        shell = {"PBS": "pbs_tmrsh", "LSF": "blaunch"}[self.scheduler]
        is_chosen = any(map(_AGENT.search, [*environment, *given]))
        if is_chosen or not shutil.which(shell, path=environment.get("PATH")):
            return []
        # The schedulers know the nodes only by the names that they have listed.
        parameters = {"orte_keep_fqdn_hostnames": "1"}
        options = []
        if self.scheduler == "PBS":
            if re.search(r"[\s:]", sys.executable):  # Open MPI would split the path there.
                return []
            shell = f"{sys.executable} -m hpc_dl.launch.pbs_shell"
            # pbs_tmrsh needs the node file, which only the first node may have. PBS tracks a task
            # by its session, which the daemons must not leave.
            parameters["plm_rsh_no_tree_spawn"] = "1"
            parameters["plm_rsh_num_concurrent"] = str(len(self.nodes) + 1)
            options.append("--leave-session-attached")
        for name, value in {**parameters, "plm_rsh_agent": shell}.items():
            since_5 = name.replace("orte_", "prte_").replace("_rsh_", "_ssh_")
            environment.setdefault(f"OMPI_MCA_{name}", value)
            environment.setdefault(f"PRTE_MCA_{since_5}", value)
        return [option for option in options if option not in given]

    def shell_command(self, host: str, remote: str) -> list[str]:
        """Return the command that runs a shell command on a node. Many sites forbid ssh."""
        if self.launcher == "srun":
            step = ["--nodes=1", "--ntasks=1", f"--nodelist={host}", "--overlap", "--mpi=none"]
            return [str(self.program), *step, "sh", "-c", remote]
        if self.launcher == "flux":
            return [str(self.program), "exec", f"-r{self.nodes.index(host)}", "sh", "-c", remote]
        if self.launcher == "pals":
            options = ["-n", "1", "--hosts", host, "--envall", "--no-transfer"]
            return [str(self.program), *options, "sh", "-c", remote]
        return ssh_command(host, remote)


def find_allocation(environ: Mapping[str, str]) -> Allocation | None:
    """Return the nodes of the allocation that this process runs in, or None outside one."""
    # Flux comes first, because it can run inside the allocation of another scheduler. A task of a
    # Flux job has no instance of its own, and the system's instance spans the whole machine.
    if "FLUX_URI" in environ and "FLUX_JOB_ID" not in environ:
        owner = program_output(["flux", "getattr", "security.owner"]).strip()
        nodes = expand_hosts(program_output(["flux", "getattr", "hostlist"]).strip())
        if nodes and owner in ("", str(os.getuid())):
            return Allocation("Flux", nodes, [1] * len(nodes), launcher="flux")
    if nodes := expand_hosts(environ.get("SLURM_JOB_NODELIST", "")):
        tasks = expand_counts(environ.get("SLURM_TASKS_PER_NODE", ""))
        # Without --ntasks, this variable counts the cores.
        has_tasks = "SLURM_NTASKS" in environ and len(tasks) == len(nodes)
        slots = tasks if has_tasks else [1] * len(nodes)
        return Allocation("Slurm", nodes, slots, has_tasks, launcher="srun")
    if not (hosts := allocated_slots(environ)):
        return None
    nodes, slots = list(hosts), list(hosts.values())
    if environ.get("PBS_NODEFILE"):
        return Allocation("PBS", nodes, slots)
    if len(nodes) > 1 and shutil.which("jsrun", path=environ.get("PATH")):
        # The first host is a launch node, and the slots of the others are cores.
        return Allocation("LSF", nodes[1:], [1] * len(nodes[1:]), launcher="jsrun")
    return Allocation("LSF", nodes, slots)


def single_node_notice(environ: Mapping[str, str]) -> str:
    """Return a notice if ranks on this machine would leave the nodes of an allocation idle."""
    if (found := find_allocation(environ)) is None:
        return ""
    here = environ.get("SLURMD_NODENAME") or socket.gethostname()
    names = {name.partition(".")[0] for name in found.nodes}
    if len(found.nodes) == 1 and names & {here.partition(".")[0], "localhost"}:
        return ""
    listed = ", ".join(found.nodes[:4]) + (", ..." if len(found.nodes) > 4 else "")
    return (
        f"all ranks run on one node, {here}, although this {found.scheduler} allocation has "
        f"{len(found.nodes)} ({listed}); pass --allocation to use them"
    )


def require_allocation(mpirun: str | None, environ: Mapping[str, str]) -> Allocation:
    """Return the allocation with its launcher, GPUs and cores.

    Args:
        mpirun: The value of ``--mpirun``.
        environ: This process's environment.

    Raises:
        OptionError: There is no allocation, or this process is one of several tasks.
        MissingComponentError: The scheduler's launcher is not on ``PATH``.
    """
    outer = find_launcher(environ)
    if outer is not None and (outer.size or 1) > 1 and "SLURM_PTY_PORT" not in environ:
        raise OptionError(
            f"{outer.name} started {outer.size} copies of this command, and each would start ranks "
            "on all nodes; run `hpc-dl launch --allocation` once, directly in the job script"
        )
    if (found := find_allocation(environ)) is None:
        reason = "this shell is not in an allocation of Slurm, Flux, PBS or LSF"
        if path := environ.get("PBS_NODEFILE"):
            reason = f"PBS_NODEFILE={shlex.quote(path)} cannot be read or lists no host"
        raise OptionError(
            f"--allocation: {reason}. Run the command in a batch script, or after salloc, `flux "
            "alloc`, `qsub -I` or `bsub -Is`; or pass --hosts"
        )
    if found.launcher == "mpirun":
        return replace(_with_mpiexec(found, mpirun, environ), gpus=count_gpus())
    if (program := shutil.which(found.launcher, path=environ.get("PATH"))) is None:
        raise MissingComponentError(
            f"{found.launcher} is not on PATH, so --allocation cannot start ranks in this "
            f"{found.scheduler} allocation; load the scheduler's module, or pass --hosts"
        )
    if mpirun:
        raise OptionError(
            f"--allocation uses {found.launcher} here; remove --mpirun, or pass --hosts instead"
        )
    found = replace(found, program=program)
    if found.launcher == "srun":
        return replace(found, gpus=_slurm_gpus(environ), cores=_slurm_cores(found, environ))
    if found.launcher == "flux":
        return _with_flux_resources(found)
    # The launch node has none of the GPUs.
    one_node = [program, "--nrs", "1", "--gpu_per_rs", "ALL_GPUS", "nvidia-smi", "--list-gpus"]
    return replace(found, gpus=len(re.findall(r"^GPU \d", program_output(one_node), re.MULTILINE)))


def _with_mpiexec(found: Allocation, given: str | None, environ: Mapping[str, str]) -> Allocation:
    """Select the mpiexec that the user would get by typing its name, unless it hides PALS.

    The mpiexec of the ``mpi`` extra is first on ``PATH`` without the user having chosen it.
    """
    path = environ.get("PATH", os.defpath)
    chosen = given or environ.get(MPIRUN_VARIABLE)
    program = chosen or shutil.which("mpiexec", path=path) or shutil.which("mpirun", path=path)
    own = os.path.dirname(sys.executable)
    of_site = os.pathsep.join(folder for folder in path.split(os.pathsep) if folder != own)
    pals = chosen or shutil.which("mpiexec", path=of_site)
    if pals and PALS_VERSION.match(program_output([pals, "--version"])):
        return replace(found, launcher="pals", program=pals)
    return replace(found, program=program)


def _slurm_gpus(environ: Mapping[str, str]) -> int | None:
    """Return the GPUs per node. After ``salloc --gres``, no variable has that number."""
    job = environ.get("SLURM_JOB_ID", "")
    details = (job and try_call("scontrol", "--details", "show", "job", job)) or ""
    counts = {
        sum(map(int, re.findall(r"\bgpu(?::[^:,(]+)?:(\d+)(?=[,(]|$)", gres)))
        for gres in re.findall(r"^\s+Nodes=.* GRES=(.*)$", details, re.MULTILINE)
    }
    if counts:
        return counts.pop() if len(counts) == 1 else None
    text = environ.get("SLURM_GPUS_ON_NODE") or environ.get("SLURM_GPUS_PER_NODE", "")
    return sum(map(int, re.findall(r"(?:^|:)(\d+)(?=,|$)", text)))


def _slurm_cores(found: Allocation, environ: Mapping[str, str]) -> int:
    """Return a number of cores that a step can divide among the ranks of each node."""
    cores = expand_counts(environ.get("SLURM_JOB_CPUS_PER_NODE", ""))
    # With --hint=nomultithread, the job has more hardware threads than a step may request.
    per_task = environ.get("SLURM_CPUS_PER_TASK", "")
    if per_task.isdecimal() and found.has_tasks:
        return int(per_task) * max(found.slots)
    if found.has_tasks and len(cores) == len(found.slots):
        return min(c // n for c, n in zip(cores, found.slots, strict=True) if n) * max(found.slots)
    return int(per_task) if per_task.isdecimal() else min(cores, default=0)


def _with_flux_resources(found: Allocation) -> Allocation:
    query = ["flux", "resource", "list", "--states=all", "-no", "{nnodes} {ncores} {ngpus}"]
    rows = re.findall(r"(\d+) +(\d+) +(\d+)", program_output(query))
    nodes, cores, gpus = (sum(int(row[column]) for row in rows) for column in range(3))
    if not nodes:
        return found
    return replace(found, cores=cores // nodes, gpus=None if gpus % nodes else gpus // nodes)
