"""Write the table of a comparison for the terminal and for spreadsheets."""

import csv
import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from rich.cells import cell_len

from hpc_dl.cli.comparison.groups import Statistic
from hpc_dl.core.text import abridged

_NUMBER = re.compile(r"[-+]?[0-9]*\.?[0-9]+(e[-+]?[0-9]+)?", re.IGNORECASE)
#: The terminal shows at most this many characters of a cell.
_MAX_CELL = 80


class Column(NamedTuple):
    """A column, in which None stands for an empty cell."""

    title: str
    cells: Sequence[Any]
    format: Callable[[Any], str] | None = None
    """Formats a number for the terminal. It is None in a column of text."""


def format_metric(value: float | Statistic) -> str:
    """Format a metric with four significant digits, and its deviation with two.

    >>> format_metric(0.91234), format_metric(123456.7), format_metric(Statistic(0.5, 0.01234))
    ('0.9123', '123,457', '0.5 ± 0.012')
    """
    if not isinstance(value, Statistic):
        return f"{value:,.0f}" if 1e3 <= abs(value) < 1e12 else f"{value:.4g}"
    if value.deviation is None:
        return format_metric(value.mean)
    return f"{format_metric(value.mean)} ± {format_metric(float(f'{value.deviation:.2g}'))}"


def printable(text: str) -> str:
    """Replace the characters of a user's text that would control the terminal."""
    return text if text.isprintable() else "".join(x if x.isprintable() else "?" for x in text)


def format_table(columns: Sequence[Column]) -> str:
    """Return the table with one line per row. Rich would take seconds for a thousand rows."""
    padded = []
    for column in columns:
        cells = ["" if cell is None else (column.format or str)(cell) for cell in column.cells]
        texts = [abridged(printable(text), _MAX_CELL) for text in (column.title, *cells)]
        width = max(map(cell_len, texts))
        gaps = [" " * (width - cell_len(text)) for text in texts]
        sides = zip(gaps, texts, strict=True) if column.format else zip(texts, gaps, strict=True)
        padded.append([left + right for left, right in sides])
    titles, *rows = zip(*padded, strict=True)
    rule = "─┼─".join("─" * cell_len(title) for title in titles)
    return "\n".join([" │ ".join(titles).rstrip(), rule, *(" │ ".join(x).rstrip() for x in rows)])


def write_csv(columns: Sequence[Column], path: Path) -> None:
    """Write the table with all digits. A statistic takes two columns."""
    flat: list[Column] = []
    for title, cells, _ in columns:
        if any(isinstance(cell, Statistic) for cell in cells):
            flat.append(Column(f"{title}_mean", [cell and cell.mean for cell in cells]))
            flat.append(Column(f"{title}_std", [cell and cell.deviation for cell in cells]))
        else:
            flat.append(Column(title, cells))
    titles: list[str] = []
    for title, _, _ in flat:  # A script may have both an argument and a metric `lr`.
        while title in titles:
            title += "_"
        titles.append(title)
    rows = [titles, *zip(*(column.cells for column in flat), strict=True)]
    with path.open("w", newline="", encoding="utf-8", errors="replace") as file:
        csv.writer(file).writerows(map(_as_text, row) for row in rows)


def _as_text(cell: object) -> object:
    """Prefix text with an apostrophe if a spreadsheet would evaluate it as a formula."""
    if not isinstance(cell, str) or _NUMBER.fullmatch(cell):
        return cell
    return f"'{cell}" if cell.lstrip().startswith(("=", "+", "-", "@")) else cell
