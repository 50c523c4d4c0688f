"""The seconds that each test file takes in continuous integration, from ``durations.txt``.

To update that table, run ``.ci/run`` on an idle machine, and pass its output to this file:

    .ci/run | tee ci.log
    python tests/harness/durations.py < ci.log
"""

import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path

TABLE = Path(__file__).with_name("durations.txt")
_HEADER = "# Written by durations.py: seconds, suite, and test file with its configuration.\n"

#: Maps a suite and the name of a file in one configuration to seconds.
Durations = Mapping[tuple[str, str], float]


def read() -> Durations:
    """Read the table."""
    lines = (line for line in TABLE.read_text().splitlines() if not line.startswith("#"))
    rows = (line.split(maxsplit=2) for line in lines)
    return {(suite, name): float(seconds) for seconds, suite, name in rows}


def write(durations: Durations) -> None:
    """Write the table, sorted by name so that its versions are easy to compare."""
    rows = sorted((name, suite, seconds) for (suite, name), seconds in durations.items())
    lines = (f"{seconds:6.1f} {suite:6} {name}\n" for name, suite, seconds in rows)
    TABLE.write_text(_HEADER + "".join(lines))


def parse_log(lines: Iterable[str]) -> Durations:
    """Add up the seconds that pytest has printed for each file."""
    durations: dict[tuple[str, str], float] = defaultdict(float)
    suite = ""
    for line in lines:
        if header := re.match(r"suite: (\w+) ", line):
            suite = header[1]
        elif result := re.fullmatch(r"(tests/\S+(?: \[.*\])?) [.sxXFE]+ ([\d.]+) s\n?", line):
            durations[suite, result[1]] += float(result[2])
    return durations


if __name__ == "__main__":
    measured = parse_log(sys.stdin)
    if {suite for suite, _ in measured} != {"core", "system"}:
        sys.exit("the input must be the complete output of .ci/run")
    write(measured)
