"""Take the Python stacks of another process, with py-spy or else with its ``faulthandler``."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from typing import Any

from hpc_dl.core import processes
from hpc_dl.errors import HpcDlError
from hpc_dl.health.frames import Frame
from hpc_dl.health.settings import DUMP_SIGNAL

#: The stacks of a process's threads, with the main thread first.
Threads = list[list[Frame]]

_SPY_TIMEOUT = 4.0
_SIGNAL_TIMEOUT = 1.0
_RUNNERS = ("runpy>", "/runpy.py", "/hpc_dl/launch/rank/script.py")
#: The files in which the monitoring threads of a rank start.
_OWN_THREADS = {
    os.path.join(os.path.dirname(os.path.abspath(__file__)), name)
    for name in ("probe.py", "accounting.py")
}


class NoStacksError(HpcDlError):
    """py-spy cannot read a process; the message says why."""


def spy_on(pid: int) -> Threads:
    """Read a process's stacks with py-spy, without pausing it.

    Raises:
        NoStacksError: py-spy is missing or has failed.
    """
    folders = [os.path.dirname(sys.executable), *os.get_exec_path()]
    program = shutil.which("py-spy", path=os.pathsep.join(folders))
    if program is None:
        raise NoStacksError("py-spy is not installed")
    command = [program, "dump", "--nonblocking", "--json", "--full-filenames", "--pid", str(pid)]
    reason = ""
    for _ in range(3):  # Reading a running process sometimes fails.
        try:
            spy = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
            try:
                output, errors = spy.communicate(timeout=_SPY_TIMEOUT)
            except subprocess.TimeoutExpired:
                spy.kill()  # It may be blocked in the kernel, so do not wait for it.
                raise NoStacksError("py-spy has timed out") from None
            if spy.returncode == 0:
                threads = sorted(json.loads(output), key=lambda t: t["os_thread_id"] != pid)
                if not any(thread["os_thread_id"] == pid for thread in threads):
                    threads.reverse()  # Python lists its newest thread first.
                return _without_own([list(map(_frame, t["frames"])) for t in threads])
        except (OSError, ValueError, KeyError) as error:
            raise NoStacksError(f"py-spy has failed: {error}") from error
        reason = errors.decode(errors="replace").strip()
        if re.search("permission denied|not permitted", reason, re.IGNORECASE):
            raise NoStacksError("ptrace is forbidden")
    raise NoStacksError(f"py-spy has failed: {reason.partition(chr(10))[0][:100]}")


def _frame(found: dict[str, Any]) -> Frame:
    # Recent versions of py-spy qualify the name with its class, which the other sources do not.
    return Frame(found["filename"], found["line"], found["name"].rpartition(".")[2])


def signal_for_stacks(pid: int, thread: int, dump: int) -> Threads:
    """Make a process write its stacks with ``faulthandler``, which needs no GIL.

    Args:
        pid: The process.
        thread: The thread that is to take the signal. Another one's sleep would be cut short.
        dump: The file that its handler appends to.
    """
    if processes.state(pid) in "TtXZ" or not processes.has_handler(pid, DUMP_SIGNAL):
        return []
    os.ftruncate(dump, 0)
    processes.send_signal([thread], DUMP_SIGNAL)
    size, deadline = 0, time.monotonic() + _SIGNAL_TIMEOUT
    while time.monotonic() < deadline:
        time.sleep(0.05)
        before, size = size, os.fstat(dump).st_size
        if size == before > 0:
            break
    return parse_faulthandler(os.pread(dump, size, 0).decode(errors="replace"))


def parse_faulthandler(text: str) -> Threads:
    """Parse the output of ``faulthandler``, which lists the main thread last."""
    threads = [
        [
            Frame(file, int(line), function)
            for file, line, function in re.findall(r'File "(.*)", line (\d+) in (.*)', block)
        ]
        for block in re.split(r"(?m)^(?:Current thread|Thread) 0x", text)[1:]
    ]
    return _without_own(threads[::-1])


def _without_own(threads: Threads) -> Threads:
    return [stack for stack in threads if stack and stack[-1].file not in _OWN_THREADS]


def format_stack(stack: list[Frame]) -> str:
    """Format a stack as a traceback, with the most recent call last and without the worker."""
    runner = [n for n, frame in enumerate(stack) if frame.file.endswith(_RUNNERS)]
    shown = stack[: runner[0]] if runner and runner[0] else stack
    lines = [f'  File "{f.file}", line {f.line}, in {f.function}' for f in reversed(shown)]
    return "\n".join(lines) or "  (no stack)"
