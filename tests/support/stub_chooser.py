"""A stub for ``compression="auto"``, which measures nothing: tests give the choices."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from hpc_dl.compress import Policy


class Stub:
    """Chooses one policy after the other, each after so many steps."""

    is_final = False

    def __init__(self, policies: Sequence[Policy], every: int):
        self._policies, self._every, self._steps = list(policies), every, 0

    def note_gradient(self, when: float | None = None) -> None:
        """Ignore it."""

    def record_step(self, began: float, waited: float) -> None:
        """Count the step."""
        self._steps += 1

    def is_due(self) -> bool:
        """Tell whether to choose now."""
        return self._steps % self._every == 0

    def choose(self, comm: Any, parameters: Any, capacity: int, device: Any = None) -> Policy:
        """Return the next one."""
        chosen = self._policies.pop(0)
        self.is_final = not self._policies
        return chosen


def let_auto_choose(
    monkeypatch: pytest.MonkeyPatch, policies: Callable[[], Sequence[Policy]], every: int = 1
) -> None:
    """Let each optimizer from now on choose the policies that it is given."""
    stub = "hpc_dl.sync.auto.choose.Chooser"
    monkeypatch.setattr(stub, lambda auto, count: Stub(policies(), every))
