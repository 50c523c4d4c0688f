"""The faults of ``tools/planted`` still fit the code, so that a refactoring cannot disarm one."""

from pathlib import Path

import pytest
from planted.faults import FAULTS

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)
def test_a_fault_has_one_place_and_its_tests(fault):
    assert (ROOT / fault.file).read_text().count(fault.right) == 1
    assert [name for name in fault.tests.split() if not (ROOT / "tests" / name).exists()] == []
