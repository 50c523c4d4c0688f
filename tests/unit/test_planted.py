"""The faults that ``make test-the-tests`` plants still fit the code."""

import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
sys.path.append(str(ROOT / "tools" / "planted"))

from faults import FAULTS  # noqa: E402


def test_each_fault_changes_one_place() -> None:
    counts = {fault.name: (ROOT / fault.file).read_text().count(fault.right) for fault in FAULTS}
    assert {name: count for name, count in counts.items() if count != 1} == {}
