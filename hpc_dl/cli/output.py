"""Output helpers for the command line."""

import os

from rich.console import Console

#: The console width when the output is not a terminal. It is wide enough to avoid wrapping.
WIDTH = 160


def console(markup: bool = True, width: int = WIDTH) -> Console:
    """Return a console for standard output, which is ``width`` wide in a pipe or a file.

    Args:
        markup: Whether ``[red]`` in a string is a style. The caller must then escape all names,
            paths and messages.
    """
    made = Console(highlight=False, markup=markup, emoji=False)
    if not made.is_terminal and "COLUMNS" not in os.environ:
        made.width = width
    return made
