"""Run a program in place of a rank's script: ``python -m hpc_dl.launch.program PROGRAM ARGS...``.

The program is a child rather than a replacement of the worker, which must report how it ended.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from functools import partial

from hpc_dl.cluster.launcher_env import SAVE_SIGNAL
from hpc_dl.launch.processes import die_with_parent
from hpc_dl.launch.protocol import ExitWithMessage

_FORWARDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def main(command: Sequence[str]) -> None:
    """Run a program, forward signals to it, and exit with its exit code."""
    child: subprocess.Popen[bytes] | None = None
    early: list[int] = []

    def forward(number: int, _frame: object) -> None:
        if child is None:
            early.append(number)
        else:
            child.send_signal(number)

    for number in (*_FORWARDED, SAVE_SIGNAL):
        signal.signal(number, forward)
    try:
        child = subprocess.Popen(
            command,
            close_fds=False,  # MPICH's ranks inherit their connection to the launcher.
            preexec_fn=partial(die_with_parent, os.getpid(), signal.SIGKILL),
        )
    except OSError as error:
        raise ExitWithMessage(f"cannot run {command[0]}: {error.strerror}", 126) from None
    for missed in early:
        child.send_signal(missed)
    if (code := child.wait()) < 0:
        raise ExitWithMessage(f"{command[0]} was killed by signal {-code}", 128 - code)
    sys.exit(code)


if __name__ == "__main__":
    main(sys.argv[1:])
