"""Pass the request to save on to the programs of a shell script, and to none of their children.

A program gets SIGUSR1 if it handles the signal, and its children are left to it. Any other program,
such as torchrun, is looked through. srun would signal every process of its step, so this module
runs on the job's nodes in its place: ``python -m hpc_dl.launch.slurm.stop_relay``.
"""

import os
import re
import signal
import subprocess
import sys

from hpc_dl.core.processes import (
    descendants,
    has_handler,
    read_proc,
    send_signal,
    signals_in,
    stat_fields,
)
from hpc_dl.launch.processes import process_environments

#: A shell runs its trap only after the program that it waits for, so that program is signaled too.
_SHELLS = ("bash", "sh", "dash")
#: Seconds for the step that signals the programs on other nodes.
_STEP_TIMEOUT = 30


def relay(shell: int, is_ending: bool) -> bool:
    """Signal the programs of a shell, and return whether there were any.

    Args:
        shell: The shell's PID.
        is_ending: Whether Slurm is ending the job. It has then sent SIGTERM to all steps, and
            starts no new one.
    """
    programs, ignoring = _find_receivers([shell])
    sruns = [program for program in programs if _name(program) == "srun"]
    send_signal([x for x in (*programs, *ignoring) if x not in sruns], signal.SIGUSR1)
    if sruns and not is_ending and not _relay_on_all_nodes():
        send_signal(sruns, signal.SIGUSR1)
    return bool(programs)


def _find_receivers(roots: list[int]) -> tuple[list[int], list[int]]:
    """Return the outermost processes that take the signal, and those around them that ignore it.

    The signal does not harm the latter. A program in ``sigwait`` looks like one of them, because
    the kernel unblocks the signal for that call.
    """
    found, ignoring, seen = [], [], set[int]()
    for root in roots:
        for process in (root, *descendants(root)):
            if process in seen:
                continue
            seen.add(process)
            if _takes_signal(process):
                found.append(process)
                if _name(process) not in _SHELLS:
                    seen.update(descendants(process))
            elif signal.SIGUSR1 in signals_in(process, "SigIgn"):
                ignoring.append(process)
    return found, ignoring


def _takes_signal(process: int) -> bool:
    """Return whether a process handles the signal, or blocks it in order to wait for it."""
    blocked = signals_in(process, "SigBlk")
    # Shells and vfork block all signals for a moment, which says nothing.
    waits = signal.SIGUSR1 in blocked and signal.SIGSEGV not in blocked
    return waits or has_handler(process, signal.SIGUSR1) or _name(process) == "srun"


def _name(process: int) -> str:
    """Return the name of a process's executable, which for a script is its interpreter."""
    try:
        return os.path.basename(os.readlink(f"/proc/{process}/exe"))
    except OSError:
        return ""


def _relay_on_all_nodes() -> bool:
    """Run `main` on each node of the job, and return whether that has succeeded."""
    nodes = os.environ.get("SLURM_JOB_NUM_NODES", "1")
    command = [
        *("srun", "--overlap", "--mpi=none", "--quiet"),
        *(f"--nodes={nodes}", f"--ntasks={nodes}", "--ntasks-per-node=1"),
        *(sys.executable, "-P", "-m", "hpc_dl.launch.slurm.stop_relay"),
    ]
    # A binding for the script's tasks need not fit one task on each node.
    environment = {name: value for name, value in os.environ.items() if "CPU_BIND" not in name}
    try:
        done = subprocess.run(
            command, env=environment, stdin=subprocess.DEVNULL, timeout=_STEP_TIMEOUT, check=False
        )
    except (OSError, subprocess.TimeoutExpired):
        return False
    return done.returncode == 0


def _children_of_steps(job: str, own_step: str) -> list[int]:
    """Return the processes that Slurm's daemons for the job's other steps have started."""
    found = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        if fields := stat_fields(name):
            title = re.match(rf"slurmstepd: \[{job}\.(\d+)", read_proc(f"{fields[1]}/cmdline"))
            if title and title[1] != own_step:
                found.append(int(name))
    return found


def main() -> None:
    """Signal the programs of the job's other steps on this node."""
    job, own_step = os.environ["SLURM_JOB_ID"], os.environ["SLURM_STEP_ID"]
    tasks = [
        process
        for process, environment in process_environments()
        if environment.get("SLURM_JOB_ID") == job
        and environment.get("SLURM_STEP_ID", own_step) != own_step
        and environment.get("SLURM_TASK_PID") == str(process)
    ]
    # A task may have replaced its environment, as Apptainer and setproctitle do. Its daemon alone
    # does not suffice either, because some sites hide the processes of other users.
    programs, ignoring = _find_receivers([*tasks, *_children_of_steps(job, own_step)])
    send_signal([*programs, *ignoring], signal.SIGUSR1)


if __name__ == "__main__":
    main()
