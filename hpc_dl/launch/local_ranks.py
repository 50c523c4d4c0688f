"""Start the ranks of one machine where there is no mpirun: ``local_ranks RANKS COMMAND...``.

This program does what ``hpc-dl launch`` needs of mpirun: it numbers the ranks, forwards signals,
and ends all ranks once one of its children fails. The keepers and the launcher do the rest, as
they do under mpirun. The ranks connect through torch, or else through the roster that runs here.
"""

import math
import os
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Sequence

from hpc_dl.cluster.launcher_env import LOCAL_RANK, LOCAL_ROSTER, LOCAL_SIZE, RANK, ROSTER_SECRET
from hpc_dl.comm.tcp.roster import Roster

_FORWARDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
#: Seconds between SIGTERM and SIGKILL.
_KILL_DELAY = 2.0
_POLL_INTERVAL = 0.02


def main(size: int, command: Sequence[str]) -> int:
    """Run ``command`` once for each rank, and return the exit code of the first that fails."""
    launcher = os.getppid()
    signals: deque[int] = deque()
    for number in _FORWARDED:
        if signal.getsignal(number) is not signal.SIG_IGN:  # as nohup sets it
            signal.signal(number, lambda received, _: signals.append(received))
    # A rank may pause for as long as under mpirun, for example in a debugger.
    roster = Roster(size, evicts_silent=False)
    running = {rank: _start(rank, size, command, roster) for rank in range(size)}
    code = 0
    kill_at = math.inf
    while running:
        time.sleep(_POLL_INTERVAL)
        for rank, process in list(running.items()):
            if (status := process.poll()) is None:
                continue
            del running[rank]
            if status < 0 and not code:  # The launcher reads mpirun's words for this.
                print(f"process rank {rank} exited on signal {-status}", file=sys.stderr)
            if not code:
                code = status if status >= 0 else 128 - status
            if not status:  # Other ranks may be waiting for it to connect.
                roster.process_ended(rank, "it has exited")
        if (code or os.getppid() != launcher) and kill_at == math.inf:
            signals.append(signal.SIGTERM)
            kill_at = time.monotonic() + _KILL_DELAY
        if time.monotonic() > kill_at:
            signals.append(signal.SIGKILL)
        while signals:
            pending = signals.popleft()
            for process in running.values():
                process.send_signal(pending)
    roster.close()
    return code


def _start(
    rank: int, size: int, command: Sequence[str], roster: Roster
) -> "subprocess.Popen[bytes]":
    variables = {
        RANK: str(rank),
        LOCAL_RANK: str(rank),
        LOCAL_SIZE: str(size),
        LOCAL_ROSTER: roster.address,
        ROSTER_SECRET: roster.secret,
    }
    stdin = None if rank == 0 else subprocess.DEVNULL
    return subprocess.Popen(command, env={**os.environ, **variables}, stdin=stdin)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2:]))
