"""The tests nearest to a change are those that import it, directly before by way of others."""

from pathlib import Path

import nearest
import pytest

pytestmark = pytest.mark.system

TESTS = sorted(Path(__file__).parent.rglob("test_*.py"))


@pytest.mark.parametrize(
    ("file", "first", "last"),
    [
        ("hpc_dl/sync/replica_guard.py", "test_guard", "test_strategies"),
        ("hpc_dl/strategies/topology.py", "test_topology", None),
        ("tools/run_parallel.py", "test_run_parallel", None),
    ],
)
def test_the_nearest_comes_first(file: str, first: str, last: str | None) -> None:
    found = [path.stem for path in nearest.nearest_first([nearest.ROOT / file], TESTS)]
    assert found[0] == first
    assert last is None or last in found[1:]
    assert "test_spec" not in found


def test_a_changed_test_is_its_own_nearest() -> None:
    assert nearest.nearest_first([TESTS[3]], TESTS) == [TESTS[3]]


def test_when_the_time_is_over_the_rest_is_skipped() -> None:
    limit = nearest.Limit(0.0)
    limit.pytest_runtest_setup()
    limit.pytest_runtest_logfinish()
    with pytest.raises(pytest.skip.Exception, match="make test"):
        limit.pytest_runtest_setup()
