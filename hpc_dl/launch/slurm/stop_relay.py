"""Pass the request to save on to the programs of a shell script, and to none of their children.

A program gets SIGUSR1 if it handles the signal, and its children are left to it. Any other program,
such as torchrun, is looked through. Ranks that have attached themselves read the request on their
own, so above them only a wrapper script's trap or handler gets it.

srun would signal every process of its step, so this module runs on the job's nodes in its place:
``python -m hpc_dl.launch.slurm.stop_relay [--by-clock]``.
"""

import os
import re
import signal
import subprocess
import sys

from hpc_dl.core.processes import (
    descendants,
    has_handler,
    open_files,
    read_proc,
    send_signal,
    signals_in,
    stat_fields,
    state,
)
from hpc_dl.launch.processes import process_environments
from hpc_dl.launch.rank.outcome import RANK_FILE

#: A shell runs its trap only after the program that it waits for, so that program is signaled too.
_SHELLS = ("bash", "sh", "dash")
#: Seconds for the step that signals the programs on other nodes.
_STEP_TIMEOUT = 30
#: What that step prints on a node where it has found any.
_FOUND = "signaled"


def relay(shell: int, is_ending: bool, by_clock: bool = False, has_ranks: bool = False) -> bool:
    """Signal the programs of a shell, and return whether any of them may have got the request.

    Args:
        shell: The shell's PID.
        is_ending: Whether Slurm is ending the job. It has then sent SIGTERM to all steps, and
            starts no new one.
        by_clock: Whether the request comes from the supervisor's clock, and not from a signal.
        has_ranks: Whether ranks have attached themselves to the job.
    """
    programs, ignoring = _find_receivers([shell], by_clock)
    sruns = [program for program in programs if _name(program) == "srun"]
    send_signal([x for x in (*programs, *ignoring) if x not in sruns], signal.SIGUSR1)
    elsewhere = _relay_on_all_nodes(by_clock) if sruns and not is_ending else False
    if by_clock or has_ranks:
        return len(programs) > len(sruns) or bool(elsewhere)
    if elsewhere is None:
        send_signal(sruns, signal.SIGUSR1)
    return bool(programs)


def is_attached_rank(process: int) -> bool:
    """Return whether a process has attached itself as a rank, or is a fork of one."""
    return any(RANK_FILE in name for name in open_files(process))


def _find_receivers(roots: list[int], by_clock: bool) -> tuple[list[int], list[int]]:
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
            if is_attached_rank(process):
                seen.update(descendants(process))
            elif not _takes_signal(process):
                if _ignores_signal(process):
                    ignoring.append(process)
            elif not _is_looked_through(process, by_clock):
                found.append(process)
                if _name(process) not in _SHELLS:
                    seen.update(descendants(process))
    return found, ignoring


def _is_looked_through(program: int, by_clock: bool) -> bool:
    """Return whether a program that takes the signal must not get it, because it may forward it."""
    below = descendants(program)
    ranks = set(filter(is_attached_rank, below))
    if by_clock:  # The user has not asked for this request, so it must do no harm.
        return bool(ranks) or any(map(_would_die, below))
    if not ranks or _name(program) in _SHELLS:
        return False
    if not _name(program).startswith("python"):  # It has no code of the user's, as uv has none.
        return True
    launchers = [process for process in below if not ranks.isdisjoint(descendants(process))]
    return any(map(_would_die, launchers))


def _would_die(process: int) -> bool:
    return not (_takes_signal(process) or _ignores_signal(process) or state(process) in "XZ")


def _ignores_signal(process: int) -> bool:
    return signal.SIGUSR1 in signals_in(process, "SigIgn")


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


def _relay_on_all_nodes(by_clock: bool) -> bool | None:
    """Run `main` on each node; return whether it has found programs, or None if it has failed."""
    nodes = os.environ.get("SLURM_JOB_NUM_NODES", "1")
    command = [
        *("srun", "--overlap", "--mpi=none", "--quiet"),
        *(f"--nodes={nodes}", f"--ntasks={nodes}", "--ntasks-per-node=1"),
        f"--nodelist={os.environ.get('SLURM_JOB_NODELIST', '')}",  # without the job's spares
        *(sys.executable, "-P", "-m", "hpc_dl.launch.slurm.stop_relay"),
    ]
    if by_clock:
        command.append("--by-clock")
    # A binding for the script's tasks need not fit one task on each node.
    environment = {name: value for name, value in os.environ.items() if "CPU_BIND" not in name}
    try:
        done = subprocess.run(
            command,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            timeout=_STEP_TIMEOUT,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired):
        return None
    return None if done.returncode else _FOUND.encode() in done.stdout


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
    roots = [*tasks, *_children_of_steps(job, own_step)]
    programs, ignoring = _find_receivers(roots, by_clock="--by-clock" in sys.argv)
    send_signal([*programs, *ignoring], signal.SIGUSR1)
    if programs:
        print(_FOUND)


if __name__ == "__main__":
    main()
