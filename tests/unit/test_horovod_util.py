"""The helpers that scripts import from ``horovod.common.util``."""

import pytest

from hpc_dl.common import util


@pytest.mark.parametrize(
    ("count", "expected"),
    [(1, ["abcde"]), (3, ["ab", "cd", "e"]), (4, ["ab", "c", "d", "e"]), (6, [*"abcde", ""])],
)
def test_split_list_puts_the_longer_parts_first(count: int, expected: list[str]) -> None:
    assert util.split_list(list("abcde"), count) == [list(part) for part in expected]
