"""Put faults into the code, one at a time, and see whether the short suite finds each.

    python tools/planted/run.py [NAME ...]

For each fault the tests run that reach the changed file, the nearest first, up to the first that
fails. A file that has changes of yours is left alone; each is put back as it was.
"""

import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from faults import FAULTS, Fault

sys.path.insert(0, str(Path(__file__).parents[1]))
from nearest import ROOT, nearest_first

#: Seconds for the tests of one fault; what takes longer counts as found: it would not pass.
LIMIT = 900.0
ONLY_SHORT = ("-m", "not slow")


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


def command(fault: Fault) -> list[str]:
    """Return what runs the tests of a fault."""
    files = sorted((ROOT / "tests").glob(fault.tests))
    tests = [str(path) for path in nearest_first([ROOT / fault.file], files) or files]
    if "parallel" in fault.tests:
        comm = "horovod" if Path(fault.file).name.startswith("horovod") else "mpi"
        runner = [sys.executable, str(ROOT / "tools" / "run_parallel.py"), "--comm", comm]
        return [*runner, "--sizes", "3" if comm == "horovod" else "1,2,3", *tests]
    return [sys.executable, "-m", "pytest", "-x", "-q", "--no-header", *ONLY_SHORT, *tests]


def find(fault: Fault) -> tuple[str, float]:
    """Return the first test that fails with a fault, and after how many seconds."""
    begin = time.monotonic()
    with (
        planted(fault),
        subprocess.Popen(
            command(fault), cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        ) as run,
    ):
        try:
            output, _ = run.communicate(timeout=LIMIT)
        except subprocess.TimeoutExpired:
            run.send_signal(signal.SIGTERM)
            return f"no end within {LIMIT:.0f} s", LIMIT
    seconds = time.monotonic() - begin
    failed = [line for line in output.splitlines() if "FAILED " in line or " on rank " in line]
    if run.returncode == 0:
        return "", seconds
    return (failed[-1].split("FAILED ")[-1] if failed else output[-300:]).strip()[:110], seconds


def main(names: Sequence[str]) -> int:
    """Try the faults that are named, or all; return 1 if one was not found."""
    missed = []
    for fault in FAULTS:
        if not names or fault.name in names:
            test, seconds = find(fault)
            print(f"{fault.name:<28}{seconds:5.0f} s  {test or 'NOT FOUND'}", flush=True)
            missed += [] if test else [fault.name]
    if missed:
        print(f"not found: {', '.join(missed)}; see whether `make test-all` finds them")
    return bool(missed)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # the file goes back
    sys.exit(main(sys.argv[1:]))
