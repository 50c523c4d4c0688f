"""Show the progress of training: a bar on a terminal, one line per epoch elsewhere."""

import os
import sys
import time
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, Self

import rich.progress
from rich.console import Console
from rich.text import Text

from hpc_dl.observe.divergence import main_losses, non_finite

#: Seconds between two updates of the metrics; each may have to wait for a GPU.
UPDATE_SECONDS = 0.1
#: Metrics that fit beside the bar; a line has room for all.
BAR_METRICS = ("loss", "accuracy", "images_per_second", "tokens_per_second")
Values = Mapping[str, Any]

#: Seconds between two lines at first, and in a long run: a loop may report thousands of steps.
FIRST_PAUSE, LONGEST_PAUSE = 10.0, 60.0


def format_metrics(values: Values) -> str:
    """Format metrics as one line, without those that are None.

    >>> format_metrics({"loss": 0.25, "accuracy": 0.9, "images_per_second": 12345.6})
    'loss 0.2500  accuracy 0.9000  12,346 images/s'
    >>> format_metrics({"loss": float("nan")})
    'loss nan  diverged'
    """
    parts = []
    for name, value in values.items():
        if value is None:
            continue
        counted = name.removesuffix("_per_second")
        if counted != name:
            parts.append(
                f"{value:,.0f} {counted}/s" if value >= 100 else f"{value:.3g} {counted}/s"
            )
        else:
            digits = ".2g" if 0 < value < 0.001 else ".4f"  # small learning rates
            parts.append(f"{name.replace('_', ' ')} {value:{digits}}")
    if non_finite(values).keys() & main_losses(values, evaluation=False):
        parts.append("diverged")
    return "  ".join(parts)


class Progress:
    """The progress display of one run."""

    def __init__(self, epochs: int, steps: int, console: Console | None = None):
        """Prepare to show ``epochs`` epochs of ``steps`` steps each."""
        self._epochs, self._steps = epochs, steps
        self._console = console or make_console()
        self._shown = 0.0
        self._bar = make_bar(self._console)
        self._task = self._bar.add_task(self._title(1), total=epochs * steps, metrics="")

    def step(self, epoch: int, values: Callable[[], Values], done: int | None = None) -> None:
        """Count one step of ``epoch`` (from 1).

        Args:
            epoch: the number of the epoch.
            values: returns the metrics; called some times a second at most.
            done: how many steps of the epoch are complete; None: one more than before.
        """
        if done is None:
            self._bar.advance(self._task)
        else:
            self._bar.update(self._task, completed=(epoch - 1) * self._steps + done)
        now = time.monotonic()
        if self._console.is_terminal and now - self._shown >= UPDATE_SECONDS:
            self._shown = now
            self._bar.update(
                self._task, description=self._title(epoch), metrics=format_metrics(values())
            )

    def epoch(self, epoch: int, values: Values) -> None:
        """Show the metrics at the end of ``epoch`` (from 1)."""
        if self._console.is_terminal:
            self._update(epoch, values, completed=epoch * self._steps)
        else:
            line = Text(f"{self._title(epoch)}  {format_metrics(values)}")
            self._console.print(line, soft_wrap=True)

    def _update(self, epoch: int, values: Values, completed: int | None = None) -> None:
        shown = {name: values[name] for name in BAR_METRICS if name in values}
        self._bar.update(
            self._task,
            completed=completed,
            description=self._title(epoch),
            metrics=format_metrics(shown),
        )

    def resume_after(self, epoch: int, step: int) -> None:
        """Start after so many epochs, and so many steps of the next."""
        completed = epoch * self._steps + step
        self._bar.update(self._task, completed=completed, description=self._title(epoch + 1))
        if not self._console.is_terminal:
            text = f"{self._title(epoch + 1)}  resumes after step {step} of {self._steps}"
            self._console.print(Text(text), soft_wrap=True)

    go_on_after = resume_after  # its name in the first release

    def __enter__(self) -> Self:
        self._bar.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._bar.stop()

    def _title(self, epoch: int) -> str:
        return f"epoch {epoch:{len(str(self._epochs))}}/{self._epochs}"


def make_bar(console: Console) -> rich.progress.Progress:
    """Return a bar whose tasks have the field ``metrics``; it is off where there is no terminal."""
    return rich.progress.Progress(
        rich.progress.TextColumn("{task.description}"),
        rich.progress.BarColumn(bar_width=None),
        rich.progress.TaskProgressColumn(),
        rich.progress.TextColumn("{task.fields[metrics]}", markup=False),
        rich.progress.TimeRemainingColumn(compact=True),
        console=console,
        expand=True,
        disable=not console.is_terminal,
    )


def make_console() -> Console:
    """Return a console on the standard output.

    Open MPI's mpirun gives rank 0 a terminal even if its own output goes into a file. That
    terminal has no size, and a bar would fill the file with escape sequences; so it is treated as
    a file.
    """
    try:
        drawable = os.get_terminal_size(sys.stdout.fileno()).columns > 0
    except (OSError, ValueError):  # no terminal, or no file at all
        return Console()
    return Console() if drawable else Console(force_terminal=False)


class StepProgress:
    """The progress display of a loop whose length may be unknown."""

    def __init__(self, console: Console):
        """Prepare to show it on this console."""
        self._console = console
        self._bar: rich.progress.Progress | None = None
        self._begin, self._next = time.monotonic(), 0.0

    def show(
        self,
        title: str,
        step: int,
        steps: int | None,
        left: float | None,
        values: Callable[[], Values],
    ) -> None:
        """Show a step, if it is time for that.

        Args:
            title: what stands before the metrics.
            step: how many steps are complete.
            steps: how many there will be; None: that is not known.
            left: the seconds that they will take.
            values: returns the metrics; it is called only if they are shown.
        """
        now = time.monotonic()
        is_last = step == steps
        if now < self._next and not is_last:
            return
        if steps is not None and self._has_screen():
            self._next = now + UPDATE_SECONDS
            self._update_bar(title, step, steps, format_metrics(values()))
            return
        self._next = now + min(LONGEST_PAUSE, max(FIRST_PAUSE, (now - self._begin) / 60))
        parts = [title, format_metrics(values())]
        if left is not None and not is_last:
            parts.append(f"{timedelta(seconds=round(left))} left")
        self._console.print(Text("  ".join(filter(None, parts))), soft_wrap=True)

    def _has_screen(self) -> bool:
        """Tell whether a bar can be drawn: on a terminal, unless tqdm draws there."""
        if self._bar is not None:
            return True
        tqdm = getattr(sys.modules.get("tqdm"), "tqdm", None)
        return self._console.is_terminal and not getattr(tqdm, "_instances", None)

    def _update_bar(self, title: str, step: int, steps: int, metrics: str) -> None:
        if self._bar is None:
            self._bar = make_bar(self._console)
            self._bar.add_task(title, total=steps, metrics=metrics)
            self._bar.start()
        self._bar.update(
            self._bar.task_ids[0], completed=step, total=steps, description=title, metrics=metrics
        )

    def close(self) -> None:
        """Leave the bar as it is; does nothing the second time."""
        if self._bar is not None:
            self._bar.stop()
            self._bar = None
