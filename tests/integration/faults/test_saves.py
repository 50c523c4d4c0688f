"""A save that is killed, or whose disk fails, damages no older checkpoint, nor the next save."""

from itertools import islice
from pathlib import Path

import pytest
from disk import Fault
from saving import KINDS, Ground, check

pytestmark = pytest.mark.system

#: CI tries every seventh fault, at other moments for each kind.
STRIDES = [
    pytest.param(7, id="sample"),
    pytest.param(1, id="all", marks=[pytest.mark.slow, pytest.mark.timeout(1200)]),
]


@pytest.fixture(scope="module")
def ground(tmp_path_factory: pytest.TempPathFactory) -> Ground:
    return Ground.make(tmp_path_factory.mktemp("faults") / "ground")


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: Fault(kind, 0).name)
@pytest.mark.parametrize("stride", STRIDES)
def test_a_fault_at_a_change_of_the_disk(ground: Ground, kind: str | int, stride: int) -> None:
    changes = ground.changes()
    assert changes > 40
    for at in range(KINDS.index(kind) % stride, changes, stride):
        ground.survives(Fault(kind, at))


@pytest.mark.parametrize("stride", STRIDES)
def test_a_damaged_file_of_the_newest_checkpoint(ground: Ground, stride: int) -> None:
    for name, damage, allowed in islice(ground.damages(), 0, None, stride):

        def spoil(root: Path, damage=damage, allowed=allowed) -> None:
            damage(root)
            check(root, allowed)

        try:
            ground.on_copy(spoil)
        except Exception as error:
            error.add_note(name)
            raise
