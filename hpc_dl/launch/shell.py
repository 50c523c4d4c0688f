"""Run a submitted shell script: ``python -m hpc_dl.launch.shell [--forward] SCRIPT ARGS...``.

It runs under the worker for each rank, or by itself for each node or for the whole job. With
``--forward``, the script and its programs get SIGUSR1, the request to save and exit.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from shlex import quote
from types import FrameType

from hpc_dl.core.processes import descendants
from hpc_dl.core.stop_requests import SHELL_IGNORES, defer_signal
from hpc_dl.launch import keeper, outcome, snapshot_reader

#: Programs inherit the ignored SIGUSR1, so that it reaches only those with a handler. With a trap
#: for SIGTERM, bash waits for a program that is still saving. The script may replace both.
_TRAPS = "trap '' USR1; trap 'exit 143' TERM; "


def main(arguments: Sequence[str]) -> int:
    """Run the script with bash, and return its exit code."""
    forwards = arguments[0] == "--forward"
    script, *rest = arguments[forwards:]
    path = outcome.take_path(os.environ)  # The worker has taken it if it runs this module.
    is_first = os.environ.get("SLURM_PROCID", "0") == "0"
    snapshot = snapshot_reader.activate(reports=is_first)
    text = 'source "$0" "$@"'
    if snapshot is not None and (copy := snapshot.find_changed(script)):
        # Scripts find their directory through BASH_SOURCE, which cannot be assigned.
        text = f'HPC_DL_SOURCE=("$0"); eval "$(sed s/BASH_SOURCE/HPC_DL_SOURCE/g {quote(copy)})"'
    child: subprocess.Popen[bytes] | None = None
    is_stopping = False
    # Slurm signals all processes of its tasks. A second signal would run their handlers twice.
    is_task = "SLURM_STEP_ID" in os.environ and os.environ.get("SLURM_TASK_PID") == str(os.getpid())
    relays = forwards and not is_task

    def note(number: int, frame: FrameType | None) -> None:
        nonlocal is_stopping
        is_stopping = True
        # Slurm sends SIGTERM to all processes.
        if relays and number == signal.SIGUSR1 and child is not None:
            if "SLURM_STEP_ID" not in os.environ:  # In a step, it does so with this signal too.
                _signal_other_groups(child.pid, number)
            with suppress(OSError):
                os.killpg(child.pid, number)

    signal.signal(signal.SIGTERM, note)
    if forwards:
        signal.signal(signal.SIGUSR1, note)
        os.environ[SHELL_IGNORES] = "1"
    else:
        defer_signal(signal.SIGUSR1)
    # The job script starts this step in the background, for which bash ignores these signals.
    for number in (signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)  # Programs do not inherit a handler.
    name = script if os.sep in script else f"./{script}"  # `source` would search PATH.
    command = ["bash", *_shell_options(script), "-c", _TRAPS + text, name, *rest]
    # The launcher's descriptors, such as PMI_FD, must reach the programs.
    child = subprocess.Popen(command, close_fds=False, process_group=0 if relays else None)
    code = child.wait()
    code = code if code >= 0 else 128 - code
    if code:
        outcome.record_failure(code, path)
    elif is_first:
        outcome.write("stopped" if is_stopping else "finished", path)
    return code


def _signal_other_groups(shell: int, number: int) -> None:
    """Signal the programs that have left the shell's process group, as torchrun's ranks do.

    The children of a program with a handler are left to it: mpirun, for one, forwards the signal.
    """
    covered: set[int] = set()
    for process in descendants(shell):
        with suppress(OSError):  # It has exited.
            if process not in covered and keeper.handles(process, number):
                covered.update(descendants(process))
                if os.getpgid(process) != shell:
                    os.kill(process, number)


def _shell_options(script: str) -> list[str]:
    """Return the options in a first line such as ``#!/bin/bash -l``, which ``source`` ignores."""
    with suppress(OSError), open(script, errors="replace") as file:  # bash reports the error.
        if found := re.match(r"#!.*?\b(?:ba|da)?sh\s([^#]*)", file.readline()):
            return [word for word in found[1].split() if word not in ("-", "--")]
    return []


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
