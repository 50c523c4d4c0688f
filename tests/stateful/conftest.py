"""The stateful tests draw the same sequences in each run, unless they are asked to explore."""

import pytest
from hypothesis.internal.conjecture import providers

from .exploring import SECONDS

# Whatever the seed, Hypothesis would also draw the constants of the project's imported modules, so
# the sequences would change with every edit. No setting turns that off.
providers.is_local_module_file = lambda path: False


def pytest_itemcollected(item: pytest.Item) -> None:
    if SECONDS:
        # The machines have their own limits for a hang, and shrinking a failure takes long.
        item.add_marker(pytest.mark.timeout(0), append=False)
