"""The parent process of a rank under ``hpc-dl launch``: ``python keeper.py [-m] SCRIPT ARGS...``.

mpirun kills all ranks within a second once one of its children fails, which cuts their saves short.
So its child is this program, which starts the worker, reports its exit status to the launcher, and
after a failure stays until the launcher has shut the other ranks down.

It delays every start, so it imports nothing from the package, and repeats a few of its constants.
"""

import os
import signal
import socket
import sys
import time
from contextlib import suppress

#: Tells the worker that it has a keeper, and the descriptor of their connection to the launcher.
VARIABLE = "HPC_DL_LAUNCH_KEEPER"
#: Precedes the worker's exit status, which is negative for a signal, as in `subprocess`.
STATUS_PREFIX = b"\x1ehpc-dl exit "
#: Tells a keeper that another rank has failed. Open MPI's mpirun forwards this signal.
PEER_FAILED = signal.SIGALRM

_SOCKET = "HPC_DL_LAUNCH_SOCKET"
_SAVE_SIGNAL = signal.SIGURG
_ENDING = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP}
#: These are for the rank alone, because they would kill its children.
_REQUESTS = {signal.SIGUSR1, signal.SIGUSR2}
_FORWARDED = _ENDING | _REQUESTS | {signal.SIGQUIT, signal.SIGABRT}
_AWAITED = _FORWARDED | {signal.SIGCHLD, PEER_FAILED}
#: Seconds for a rank with a Checkpointer to notice a failed peer, and to begin its own shutdown.
_CHECKPOINTER_TIMEOUT = 2.0
_POLL_INTERVAL = 0.25
#: Unlike ``python -m``, this imports nothing while the working directory is on the path.
_WORKER = (
    "import sys; del sys.path[:not sys.flags.safe_path]; "
    "from hpc_dl.launch.worker import main; main(sys.argv[1:])"
)


def command(arguments: list[str]) -> list[str]:
    """Return the command that runs a script under a keeper.

    Words that mpirun could take for its own, such as ``:``, are escaped with a plus sign.
    """
    escaped = []
    for word in arguments:
        if word[:1] in ("", ":", "-", "+"):
            word = "+" + word
        escaped.append(word)
    return [sys.executable, "-S", "-P", __file__, *escaped]


def main(arguments: list[str]) -> None:
    """Run the worker, and exit as it did."""
    link = None
    if _SOCKET in os.environ:
        link = socket.socket(socket.AF_UNIX)
        if link.connect_ex(os.environ[_SOCKET]):  # The worker explains this error.
            os.execv(sys.executable, [sys.executable, "-c", _WORKER, *arguments])
        link.set_inheritable(True)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _AWAITED)
    python = [sys.executable]
    environment = {**os.environ, VARIABLE: ""}
    if link:
        # torchrun passes -u, too. On other hosts, mpirun would mix the ranks' partial lines.
        python.append("-u")
        environment[VARIABLE] = str(link.fileno())
    worker = os.posix_spawn(
        sys.executable,
        [*python, "-c", _WORKER, *arguments],
        environment,
        setsigmask=mask,
        setpgroup=0,  # A signal for this process's group then reaches the worker only once.
    )
    # This module passes every signal on to a program, so its handlers say nothing.
    status, is_aborted = _wait(worker, arguments[:2] != ["-m", "hpc_dl.launch.program"])
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.signal(PEER_FAILED, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _ENDING)
    if not is_aborted:
        with suppress(OSError):  # The launcher has ended.
            descriptor = link.fileno() if link else 2
            os.write(descriptor, b"\n%s%d\n" % (STATUS_PREFIX, status))
            if status and link:
                link.recv(1)  # until the launcher closes the connection
            elif status:
                signal.pause()  # until the launcher terminates mpirun
    exit_code = status if status >= 0 else 128 - status
    os._exit(exit_code)


def _wait(worker: int, is_script: bool) -> tuple[int, bool]:
    """Forward signals to the worker. Return its exit status, and whether mpirun has ended it."""
    is_aborted = False
    deadline = None
    received: signal.struct_siginfo | None
    while True:
        if deadline is None:
            received = signal.sigwaitinfo(_AWAITED)
        else:
            received = signal.sigtimedwait(_AWAITED, _POLL_INTERVAL)
        pid, status = os.waitpid(worker, os.WNOHANG)
        if pid:
            return os.waitstatus_to_exitcode(status), is_aborted
        # A Checkpointer handles SIGTERM, but cannot save without the failed rank.
        is_due = deadline is not None and time.monotonic() > deadline
        if is_due and is_script and handles(worker, _SAVE_SIGNAL):
            os.kill(worker, signal.SIGKILL)
        if received is None:
            continue
        if received.si_signo == PEER_FAILED and deadline is None:  # The launcher repeats it.
            deadline = time.monotonic() + _CHECKPOINTER_TIMEOUT
            os.kill(worker, signal.SIGTERM)
        elif received.si_signo in _REQUESTS:
            os.kill(worker, received.si_signo)
        elif received.si_signo in _FORWARDED:
            is_aborted |= received.si_signo in _ENDING
            with suppress(ProcessLookupError):  # The script has moved to another process group.
                os.killpg(worker, received.si_signo)


def handles(process: int, number: int) -> bool:
    """Return whether a process has a handler for a signal."""
    with open(f"/proc/{process}/status", "rb") as status:
        caught = next(line for line in status if line.startswith(b"SigCgt:"))
    return bool(int(caught.split()[1], 16) >> (number - 1) & 1)


if __name__ == "__main__":
    main([word.removeprefix("+") for word in sys.argv[1:]])
