"""How often ranks that share steps by speed exchange their speeds."""

import pytest

from hpc_dl.data.sampling import speed
from hpc_dl.data.sampling.batch_split import Division, parse_balance
from hpc_dl.data.sampling.state import Position

pytestmark = pytest.mark.system


@pytest.mark.parametrize(("other", "least", "most"), [(1000.0, 10, 20), (250.0, 200, 250)])
def test_equal_ranks_exchange_them_seldom(
    other: float, least: int, most: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In 1000 steps of 50 ms or more; those of unequal ranks follow each change closely."""
    rows: list[speed.SpeedRow] = []

    def exchange(row: speed.SpeedRow) -> list[speed.SpeedRow]:
        rows.append(row)
        return [row._replace(speed=1000.0), row._replace(speed=other)]

    monkeypatch.setattr(speed, "_exchange", exchange)
    shares = speed.SharesBySpeed(parse_balance("speed"), Division(0, 2, 100, "drop"))
    for step in range(1000):
        shares.count(Position(0, 100 * step))
    assert least <= len(rows) <= most
