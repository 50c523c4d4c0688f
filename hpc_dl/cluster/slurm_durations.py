"""Slurm's notation for durations. The supervisor imports this module under Python 3.6."""

import re
from typing import Optional

_DURATION = re.compile(r"(?:(\d+)-)?(\d+)(?::(\d+))?(?::(\d+))?")


def parse_duration(text: str) -> Optional[float]:
    """Parse ``MM``, ``MM:SS``, ``HH:MM:SS``, ``D-HH`` or ``D-HH:MM[:SS]``.

    Returns:
        The seconds, which are infinite for ``UNLIMITED`` and ``INFINITE``; None for any other text.

    >>> parse_duration("1-02"), parse_duration("1:02"), parse_duration("NOT_SET")
    (93600.0, 62.0, None)
    """
    if text.upper() in ("UNLIMITED", "INFINITE"):
        return float("inf")
    matched = _DURATION.fullmatch(text)
    if matched is None:
        return None
    days, *parts = matched.groups()
    first, second, third = (int(part or 0) for part in parts)
    if days is None and parts[2] is None:
        return float(first * 60 + second)
    return float(((int(days or 0) * 24 + first) * 60 + second) * 60 + third)
