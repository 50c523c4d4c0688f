"""Confine the command of ``hpc-dl supervise --spare-nodes`` to the working nodes, or refuse it."""

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from hpc_dl.cluster.framework_variables import expand_counts, expand_hosts
from hpc_dl.core.text import plural
from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm import render, user_command
from hpc_dl.launch.slurm.scontrol import call
from hpc_dl.launch.slurm.spares import NODE_FILE, narrow_variables

#: The number of nodes that torchrun, Accelerate or DeepSpeed waits for.
_LAUNCHER_NODES = re.compile(r"""(--(?:nnodes?|num[_-]machines|num[_-]nodes))[=\s]+["']?(\d+)""")
_NO_KILL = re.compile(r"#SBATCH[^#]*\s(?:--no-kill|-k)(?:\s|$)")


def hold_back(command: Sequence[str], count: int, run: Path, environ: dict[str, str]) -> list[str]:
    """Return the command with an srun that starts its tasks only on the working nodes.

    Args:
        command: The user's command.
        count: The number of spares.
        run: The run directory.
        environ: The environment of the job, which is adapted as by `user_command.with_launcher`.

    Raises:
        OptionError: The job could not outlive a node, or the command would use the spares.
    """
    allocated = expand_hosts(environ.get("SLURM_JOB_NODELIST", ""))
    _check_allocation(len(allocated), count, environ)
    narrowed = narrow_variables(environ, allocated, allocated[:-count])
    whole = {name: environ[name] for name in narrowed}
    environ.update(narrowed)
    started = user_command.with_launcher(command, environ)
    environ.update(whole)
    names = [os.path.basename(word) for word in started]
    if "srun" not in names:
        raise OptionError(
            "--spare-nodes can keep only srun off the spares; write `hpc-dl supervise "
            f"--spare-nodes {count} srun ...`, with one srun for all nodes"
        )
    position = names.index("srun") + 1
    _check_command(started[position:], len(allocated) - count, environ)
    return [*started[:position], f"--nodelist={run / NODE_FILE}", *started[position:]]


def watchdog() -> str:
    """Return the shell code with which the ``elastic`` template outlives its batch node."""
    return (render.home() / "_watchdog.j2").read_text()


def _check_allocation(nodes: int, count: int, environ: Mapping[str, str]) -> None:
    if "SLURM_HET_SIZE" in environ:
        raise OptionError("a heterogeneous job cannot have spare nodes; remove --spare-nodes")
    if count >= nodes:
        raise OptionError(
            f"--spare-nodes {count} leaves none of the job's {plural(nodes, 'node')} for the "
            "training; add the spares to `#SBATCH --nodes`"
        )
    script = call("scontrol", "write", "batch_script", environ["SLURM_JOB_ID"], "-")
    if script is not None and not _has_no_kill(script, environ):
        raise OptionError(
            "--spare-nodes needs `#SBATCH --no-kill`, or Slurm ends the job when a node dies. Add "
            "that line to the batch script, because a job cannot see sbatch's command line"
        )
    tasks = set(expand_counts(environ.get("SLURM_TASKS_PER_NODE", "")))
    if "SLURM_NTASKS" in environ and len(tasks) > 1:
        raise OptionError(
            f"the job's nodes have different numbers of tasks ({environ['SLURM_TASKS_PER_NODE']}), "
            "so a spare cannot replace each of them; request --ntasks-per-node instead of --ntasks"
        )


def _has_no_kill(script: str, environ: Mapping[str, str]) -> bool:
    if "SBATCH_NO_KILL" in environ:
        return environ["SBATCH_NO_KILL"] not in ("off", "no")
    for line in script.splitlines():
        if line.strip() and not line.lstrip().startswith("#"):
            break  # sbatch reads no further than the first command.
        if _NO_KILL.match(line):
            return True
    return False


def _check_command(words: Sequence[str], nodes: int, environ: Mapping[str, str]) -> None:
    """Refuse the words after ``srun`` unless they fit the number of working nodes."""
    options, program = user_command.split_srun_options(words)
    only = f"the training has {plural(nodes, 'node')} without the spares"
    for name in ("nodelist", "nodefile", "exclude", "relative"):
        if name in options:
            raise OptionError(f"--spare-nodes chooses the nodes itself; remove srun's --{name}")
    if options.get("nodes", str(nodes)) not in (str(nodes), f"{nodes}-{nodes}"):
        raise OptionError(f"srun has --nodes={options['nodes']}, but {only}; remove that option")

    job_tasks = int(environ.get("SLURM_NTASKS", "0"))
    allocated = int(environ["SLURM_JOB_NUM_NODES"])
    per_node = _number(options.get("ntasks-per-node", "")) or job_tasks // allocated
    tasks = _number(options.get("ntasks", ""))
    if tasks % nodes or 0 < per_node * nodes < tasks:
        raise OptionError(
            f"srun has --ntasks={tasks}, but {only}; remove that option, and give the number of "
            "tasks with --ntasks-per-node"
        )

    text = " ".join(program)
    counts = _LAUNCHER_NODES.findall(text)
    for option, value in counts:
        if nodes < int(value) <= allocated:  # A greater number counts something else.
            raise OptionError(
                f"the command has {option} {value}, but {only}; write "
                f"`{option} $((SLURM_JOB_NUM_NODES - {allocated - nodes}))`"
            )
    # A launcher sets the variable anew, and so may a shell in the command.
    counts_spares = environ.get("WORLD_SIZE") == str(job_tasks) and job_tasks > per_node * nodes
    if counts_spares and not counts and "WORLD_SIZE=" not in text:
        raise OptionError(
            f"the batch script exports WORLD_SIZE={job_tasks}, but {only}; export "
            f"WORLD_SIZE={per_node * nodes}"
        )


def _number(text: str) -> int:
    return int(text) if text.isdecimal() else 0
