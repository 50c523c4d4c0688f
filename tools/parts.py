"""Run the parts of a test run, each a target of the Makefile, and say how long each took.

python tools/parts.py MAKE PART ...    a part with + before it runs beside the ones that follow

The first failure ends the run, with the parts that run beside it, except under ``make -k``.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import IO


@dataclass
class Part:
    """A target of the Makefile that runs; ``log`` holds what it prints until it has ended."""

    name: str
    process: "subprocess.Popen[bytes]"
    log: IO[bytes] | None
    begin: float = field(default_factory=time.monotonic)

    def __post_init__(self) -> None:
        # One that runs beside others may end long before anybody asks for its result.
        self._watch = threading.Thread(target=self._measure, daemon=True)
        self._watch.start()

    def _measure(self) -> None:
        self.process.wait()
        self.seconds = time.monotonic() - self.begin

    def finish(self) -> int:
        """Wait for its end, show its log, and return its exit code."""
        self._watch.join()
        code = self.process.wait()
        if self.log is not None:
            print(f"\n== {self.name}, which ran beside the others", flush=True)
            self.log.seek(0)
            shutil.copyfileobj(self.log, sys.stdout.buffer)
            sys.stdout.flush()
        return code

    def stop(self) -> None:
        """End it as Ctrl-C does, with all that it has started; show what it has said so far."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGINT)
        self.finish()


def start(make: str, name: str, beside: bool) -> Part:
    """Start a part; one beside others has a log and a process group of its own."""
    log = tempfile.TemporaryFile() if beside else None  # noqa: SIM115  (closed with the program)
    print(f"\n== {name}{' begins, beside the others' if beside else ''}", flush=True)
    command = [make, "--no-print-directory", name]
    return Part(
        name, subprocess.Popen(command, stdout=log, stderr=log, start_new_session=beside), log
    )


def main(make: str, names: Sequence[str]) -> int:
    """Run all parts and return the exit code of the first that fails."""
    begin, ended, beside = time.monotonic(), [], []
    keep_going = "k" in os.environ.get("MAKEFLAGS", "").partition(" ")[0].partition("-")[0]
    try:
        for name in names:
            part = start(make, name.removeprefix("+"), name.startswith("+"))
            if part.log is not None:
                beside.append(part)
                continue
            ended.append(part)
            if part.finish() and not keep_going:
                break
        else:
            while beside:
                ended.append(beside.pop(0))
                if ended[-1].finish() and not keep_going:
                    break
    finally:
        for part in beside:
            part.stop()
    print()
    for part in ended:
        print(f"{part.name:<16}{part.seconds:6.0f} s")
    print(f"{'together':<16}{time.monotonic() - begin:6.0f} s")
    failed = [part for part in ended if part.process.returncode]
    for part in failed:
        print(f"{part.name} FAILED with exit code {part.process.returncode}")
    return failed[0].process.returncode if failed else 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    sys.exit(main(sys.argv[1], sys.argv[2:]))
