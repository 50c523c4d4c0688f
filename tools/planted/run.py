"""Put faults into the code, one at a time, and report the first suite that finds each.

    python tools/planted/run.py [--stateful] [NAME ...]

Only the test files that a fault names are run, so an earlier suite may find it too. A file that has
changes of yours is left alone; each is put back as it was.

With ``--stateful``, only the state machines of tests/stateful search for the faults, by default for
those in training and in the life of a run.
"""

import argparse
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
from faults import FAULTS, RUN_LIFE_FAULTS, TRAINING_FAULTS, Fault

ROOT = Path(__file__).resolve().parents[2]
#: Seconds for the tests of one fault; what takes longer counts as found: it would not pass.
LIMIT = 900.0
PYTEST = (sys.executable, "-m", "pytest", "-x", "-q", "--no-header")
#: The state machines, and the faults in their subjects.
MACHINES = {
    "tests/stateful/test_training.py": TRAINING_FAULTS,
    "tests/stateful/test_run_life.py": RUN_LIFE_FAULTS,
}


@contextmanager
def planted(fault: Fault) -> Iterator[None]:
    """Change the file of a fault for a while."""
    path = ROOT / fault.file
    if subprocess.run(["git", "diff", "--quiet", "HEAD", "--", path], cwd=ROOT).returncode:
        sys.exit(f"{fault.file} has changes that are not committed; commit them first")
    before = path.read_text()
    if before.count(fault.right) != 1:
        sys.exit(
            f"{fault.name}: {fault.file} has {fault.right!r} {before.count(fault.right)} times"
        )
    try:
        path.write_text(before.replace(fault.right, fault.wrong))
        yield
    finally:
        path.write_text(before)


def files_of(fault: Fault, stateful: bool) -> list[str]:
    """Return the test files of a fault, or the state machines for its subject."""
    if stateful:
        return [file for file, faults in MACHINES.items() if fault in faults] or list(MACHINES)
    return [f"tests/{name}" for name in fault.tests.split()]


def find(fault: Fault, tests: list[str]) -> tuple[str, float]:
    """Return the first test that fails with a fault, and after how many seconds."""
    environment = {**os.environ, "HPC_DL_TEST_SHRINK": "0"}  # Any failing sequence will do.
    begin = time.monotonic()
    with (
        planted(fault),
        subprocess.Popen(
            tests,
            cwd=ROOT,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as run,
    ):
        try:
            output, _ = run.communicate(timeout=LIMIT)
        except subprocess.TimeoutExpired:
            run.send_signal(signal.SIGTERM)
            return f"no end within {LIMIT:.0f} s", LIMIT
    seconds = time.monotonic() - begin
    if run.returncode in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        return "", seconds
    failed = re.search(r"^(?:FAILED|ERROR) tests/(.*)", output, re.MULTILINE)
    if failed is None:
        sys.exit(f"{fault.name}: the tests did not run:\n{output}")
    return failed[1][:110], seconds


def main(arguments: Sequence[str]) -> int:
    """Try the faults that are named, or all; return 1 if one was not found."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help="the faults to plant")
    parser.add_argument("--stateful", action="store_true", help="run only the state machines")
    options = parser.parse_args(arguments)
    by_name = {fault.name: fault for fault in FAULTS}
    if unknown := [name for name in options.names if name not in by_name]:
        parser.error(f"no fault is called {unknown[0]!r}; see tools/planted/faults.py")
    default = (*TRAINING_FAULTS, *RUN_LIFE_FAULTS) if options.stateful else FAULTS
    missed = []
    for fault in [by_name[name] for name in options.names] or default:
        files = files_of(fault, options.stateful)
        for suite in ("core", "system"):
            test, seconds = find(fault, [*PYTEST, f"--suite={suite}", *files])
            if test:
                break
        print(
            f"{fault.name:<30}{suite if test else 'MISSED':<7}{seconds:4.0f} s {test}", flush=True
        )
        if not test:
            missed.append(fault.name)
    if missed:
        print(f"not found: {', '.join(missed)}; see whether `make test-all` finds them")
    return bool(missed)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # the file goes back
    sys.exit(main(sys.argv[1:]))
