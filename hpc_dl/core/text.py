"""Formatting of counts and ranks for log lines and error messages."""

from collections.abc import Sequence


def plural(count: int, noun: str) -> str:
    """Return a count with its noun.

    >>> plural(1, "file"), plural(1200, "file"), plural(2, "class")
    ('1 file', '1,200 files', '2 classes')
    """
    if count != 1:
        noun += "es" if noun.endswith("s") else "s"
    return f"{count:,} {noun}"


def list_ranks(ranks: Sequence[int], limit: int | None = None) -> str:
    """Return the word "rank" or "ranks" with the numbers, of which at most ``limit`` are shown.

    >>> list_ranks([3]), list_ranks([0, 1]), list_ranks(range(100), limit=2)
    ('rank 3', 'ranks 0, 1', 'ranks 0, 1 and 98 more')
    """
    shown = ", ".join(map(str, ranks[:limit]))
    if limit is not None and len(ranks) > limit:
        shown += f" and {len(ranks) - limit:,} more"
    return f"rank {shown}" if len(ranks) == 1 else f"ranks {shown}"
