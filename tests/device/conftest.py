"""These tests run on ranks like those of tests/parallel, under ``run_parallel.py --device``."""

import os

import pytest
import simulator
from parallel.conftest import (  # noqa: F401
    _only_objects_of_this_file_are_collected,
    _process_sets_of_this_file,
    _unfrozen_at_the_end,
    pytest_collectreport,
    pytest_configure,
    pytest_internalerror,
    pytest_runtest_logreport,
)
from run_parallel import FAILURES


@pytest.fixture(scope="session", autouse=True)
def _needs_an_accelerator() -> None:
    if not (FAILURES in os.environ and os.environ.get(simulator.DEVICE)):
        pytest.skip("needs an accelerator: python tools/run_parallel.py --device sim PATH")
