"""Ranks that are threads begin without a world."""

import pytest

from hpc_dl import world


@pytest.fixture(autouse=True)
def end_the_world_of_earlier_tests() -> None:
    """A job that ran in this process leaves its world, which ``init`` would give all threads."""
    world.shutdown()
