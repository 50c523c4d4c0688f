"""Console output of the ``hpc-dl data`` commands: sizes, columns, progress and log messages."""

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import click
from rich.console import Console

from hpc_dl.core.text import plural, shortened, size_text
from hpc_dl.data.packed.manifest import Column
from hpc_dl.observe.progress import make_bar

#: Seconds between the lines of progress where there is no terminal.
_INTERVAL = 30.0


def printable(text: str) -> str:
    """Escape the characters that are not printable."""
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


def column_text(column: Column) -> str:
    """Describe a column in a line."""
    text = f"{column.name} ({column.type}{', a label' if column.label else ''})"
    if column.classes:
        text += f": {plural(len(column.classes), 'class')}: {shortened(column.classes)}"
    return printable(text)


@contextmanager
def progress() -> Iterator[Callable[[str, int, int], None]]:
    """Yield a callback ``(stage, done, total)`` that draws a bar, or prints lines without a TTY."""
    bar, last = make_bar(Console(stderr=True)), time.monotonic()
    bar.live.transient = True
    task = bar.add_task("", metrics="")

    def show(stage: str, done: int, total: int) -> None:
        nonlocal last
        sizes = f"{size_text(done)} of {size_text(total)}"
        if not bar.disable:
            if bar.tasks[0].description != stage:
                bar.reset(task)
            bar.update(task, description=stage, completed=done, total=total, metrics=sizes)
            if done < total:
                bar.start()
            else:
                bar.stop()
        elif time.monotonic() - last > _INTERVAL:
            last = time.monotonic()
            click.echo(f"{stage}: {sizes}", err=True)

    try:
        yield show
    finally:
        if not bar.disable:
            bar.stop()


class _Echo(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        kind = "Warning: " if record.levelno >= logging.WARNING else ""
        click.echo(kind + printable(record.getMessage()), err=True)


@contextmanager
def notes() -> Iterator[None]:
    """Print the package's log messages to stderr within the block."""
    log, handler = logging.getLogger("hpc_dl"), _Echo()
    level = log.level
    log.addHandler(handler)
    log.setLevel(logging.INFO)
    try:
        yield
    finally:
        log.setLevel(level)
        log.removeHandler(handler)
