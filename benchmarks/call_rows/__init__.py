"""The rows of ``calls.py``. Each module of this package is an area, and runs as a job of its own.

An area has a generator ``rows()``, which initializes what it needs and yields `Row` objects. It
runs on two ranks, in an empty working directory that they share. An area whose name ends with
``_commands`` runs in one plain process instead.
"""

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

#: The name of the variant that uses hpc_dl.
OURS = "ours"


class Variant(NamedTuple):
    """One way to do the work of a row. A plain function stands for ``Variant(function)``."""

    call: Callable[[], object]
    running: Callable[[], AbstractContextManager] = nullcontext
    """The untimed context of each turn, which may start Horovod or delete the files of a save."""
    is_peer: bool = True
    """False for a lower bound, which is shown but does not count for the ratio."""


Variants = Mapping[str, Variant | Callable[[], object]]


class Row(NamedTuple):
    """A call on one input. Its ratio is the time of `OURS` over that of the fastest peer."""

    name: str
    setup: Callable[[], Variants | AbstractContextManager[Variants]]
    """Builds the input and the variants, and is called only if the row is selected."""
    goal: float | None = None
    calls: int | None = None
    """The number of calls in a turn. By default, it is chosen so that a turn is long enough."""
