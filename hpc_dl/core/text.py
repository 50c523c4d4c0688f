"""Formatting of counts, sizes, ranks and lists for log lines and error messages.

The staging agents import this module, so it may use only the standard library.
"""

from collections.abc import Iterable, Sequence


def plural(count: int, noun: str) -> str:
    """Return a count with its noun.

    >>> plural(1, "file"), plural(1200, "file"), plural(2, "class")
    ('1 file', '1,200 files', '2 classes')
    """
    if count != 1:
        if noun.endswith("s"):
            noun += "es"
        else:
            noun += "s"
    return f"{count:,} {noun}"


def size_text(count: float) -> str:
    """Format a byte count with a decimal unit.

    >>> size_text(1_234_567), size_text(999_999), size_text(12)
    ('1.23 MB', '1 MB', '12 bytes')
    """
    for unit in ("bytes", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.3g} TB"


def shortened(names: Sequence[object], most: int = 5) -> str:
    """Join the first few names, and say how many are omitted.

    >>> shortened(["a", "b", "c"], 2)
    'a, b and 1 more'
    """
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return ", ".join(map(str, names[:most])) + more


def abridged(error: str, limit: int = 1000) -> str:
    """Shorten an error in the middle, because it starts with the cause and ends with the remedy.

    >>> abridged("cause, details, details, remedy", 17)
    'cause, ... remedy'
    """
    half = (limit - len(" ... ")) // 2
    return error if len(error) <= limit else f"{error[:half]} ... {error[-half:]}"


def list_ranks(ranks: Sequence[int], limit: int | None = None) -> str:
    """Return the word "rank" or "ranks" with the numbers, of which at most ``limit`` are shown.

    >>> list_ranks([3]), list_ranks([0, 1]), list_ranks(range(100), limit=2)
    ('rank 3', 'ranks 0, 1', 'ranks 0, 1 and 98 more')
    """
    if limit is None:
        limit = len(ranks)
    shown = shortened(ranks, limit)
    return f"rank {shown}" if len(ranks) == 1 else f"ranks {shown}"


def ranges(numbers: Iterable[int]) -> list[str]:
    """Abbreviate a set of numbers, such as ranks or CPUs, as ascending ranges.

    >>> ranges([5, 0, 1, 2, 2])
    ['0-2', '5']
    """
    runs: list[list[int]] = []
    for number in sorted(set(numbers)):
        if runs and runs[-1][1] == number - 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    texts = []
    for first, last in runs:
        if first == last:
            texts.append(str(first))
        else:
            texts.append(f"{first}-{last}")
    return texts
