"""Plot learning curves, sweep comparisons and scaling results as PNG files, with matplotlib."""

import importlib.util
import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from hpc_dl.core.retries import retry, without_waiting
from hpc_dl.errors import MissingComponentError
from hpc_dl.observe.metrics import is_number, steps_over_epochs, training_steps

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_TRAIN = "#2a6fbb"
_TEST = "#d1495b"
_INK = "#333333"
_FAINT = "#dddddd"
#: A colorblind-safe palette (Okabe and Ito, 2008).
_COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#000000")
_OTHERS = "#bbbbbb"
#: Longer labels would push the axes out of the figure.
_MAX_LABEL = 70
Records = Sequence[Mapping[str, Any]]

_MEASURED = "#2a6fbb"
_IDEAL = "#999999"


def check_matplotlib() -> None:
    """Check for matplotlib before training, so that plotting does not fail after it.

    Raises:
        MissingComponentError: matplotlib is not installed.
    """
    if importlib.util.find_spec("matplotlib") is None:
        raise MissingComponentError(
            "plotting requires matplotlib, which is not installed; run `pip install 'hpc_dl[jobs]'`"
        )


def two_panels(width: float, height: float, **options: Any) -> "tuple[Figure, tuple[Axes, Axes]]":
    """Return a new figure with two panels side by side.

    Args:
        width, height: The size in inches, at 150 dpi.
        options: Passed to ``Figure.subplots``.

    Raises:
        MissingComponentError: matplotlib is not installed.
    """
    check_matplotlib()
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height), dpi=150, layout="constrained")
    FigureCanvasAgg(figure)  # Render to files only, whichever backend the script uses.
    left, right = figure.subplots(1, 2, **options)
    return figure, (left, right)


def literal(text: str) -> str:
    r"""Escape a user's text so that matplotlib does not parse it as math, and shorten it.

    >>> print(literal("$SCRATCH/$USER"))
    \$SCRATCH/\$USER
    """
    text = "".join(character if character.isprintable() else "?" for character in text)
    if len(text) > _MAX_LABEL:
        text = f"{text[: _MAX_LABEL // 2]}...{text[-_MAX_LABEL // 2 :]}"
    return text.replace("$", r"\$")


def draw_frame(axes: "Axes") -> None:
    """Draw a faint grid behind the lines, and hide the top and right spines."""
    axes.grid(color=_FAINT, linewidth=0.7)
    axes.set_axisbelow(True)
    axes.spines[["top", "right"]].set_visible(False)


def curve(
    records: Sequence[Mapping[str, Any]], path: str | os.PathLike[str], title: str = ""
) -> None:
    """Plot the loss and accuracy per epoch as a 1500 x 630 PNG.

    Args:
        records: One per epoch, with ``epoch`` and any of ``loss``, ``test_loss``, ``accuracy`` and
            ``test_accuracy``. None values are skipped.
        path: The output file.
        title: The figure's title.

    Raises:
        MissingComponentError: matplotlib is not installed.
    """
    figure, (loss, accuracy) = two_panels(10, 4.2)
    _panel(loss, records, "loss")
    loss.set_ylim(bottom=0)
    _panel(accuracy, records, "accuracy")
    figure.suptitle(literal(title), color=_INK, fontsize=12)
    with without_waiting():
        retry(lambda: figure.savefig(path, format="png"), path)


def _panel(axes: "Axes", records: Sequence[Mapping[str, Any]], metric: str) -> None:
    from matplotlib.ticker import MaxNLocator

    for key, label, colour in ((metric, "training", _TRAIN), (f"test_{metric}", "test", _TEST)):
        points = [(r["epoch"], r[key]) for r in records if is_number(r.get(key))]
        if points:
            epochs, values = zip(*points, strict=True)
            text = f"{label}, {values[-1]:.4f} at the end"
            axes.plot(epochs, values, "o-", color=colour, label=text, markersize=4, linewidth=1.8)
            axes.legend(frameon=False)
    axes.set_title(metric, color=_INK, fontsize=11)
    axes.set_xlabel("epoch", color=_INK)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    draw_frame(axes)


def comparison(
    runs: Sequence[tuple[str, Records]],
    path: str | os.PathLike[str],
    metric: str = "test_accuracy",
) -> None:
    """Plot one metric of several runs, against epochs or steps and against time, as a PNG.

    Args:
        runs: The label and records of each run, best first. The first seven are colored, and the
            rest are gray.
        path: The output file.
        metric: The metric to plot.

    Raises:
        MissingComponentError: matplotlib is not installed.
    """
    figure, (by_epoch, by_time) = two_panels(11, 4.6, sharey=True)
    from matplotlib.ticker import MaxNLocator

    counts_steps = any("step" in record for _, records in runs for record in records)
    _comparison_panel(by_epoch, runs, "step" if counts_steps else "epoch", metric)
    _comparison_panel(by_time, runs, "seconds", metric)
    by_epoch.set_ylabel(literal(metric.replace("_", " ")), color=_INK)
    by_epoch.xaxis.set_major_locator(MaxNLocator(integer=True))
    by_time.set_xlabel("training time (s)", color=_INK)
    lines, labels = by_epoch.get_legend_handles_labels()
    if lines:
        options: dict[str, Any] = {"ncols": 2, "frameon": False, "fontsize": 9}
        figure.legend(lines[::-1], labels[::-1], loc="outside lower center", **options)
    figure.savefig(path, format="png")


def _comparison_panel(
    axes: "Axes", runs: Sequence[tuple[str, Records]], across: str, metric: str
) -> None:
    for place, (label, records) in reversed([*enumerate(runs)]):  # Draw the best run on top.
        xs: Sequence[Any] = [record.get(across) for record in records]
        if across == "step":
            xs = steps_over_epochs(training_steps(records))
        pairs = zip(xs, (record.get(metric) for record in records), strict=True)
        points = [(x, y) for x, y in pairs if is_number(x) and is_number(y)]
        if points:
            named = place < len(_COLOURS)
            axes.plot(
                *zip(*points, strict=True),
                "o-" if named and len(points) <= 100 else "-",
                color=_COLOURS[place] if named else _OTHERS,
                label=f"{points[-1][1]:.4g}  {literal(label)}" if named else None,
                markersize=4,
                linewidth=1.8 if named else 1.0,
            )
    axes.set_xlabel(across, color=_INK)
    draw_frame(axes)


def scaling_chart(
    rows: Sequence[Mapping[str, Any]], path: str | os.PathLike[str], title: str = ""
) -> None:
    """Plot throughput and parallel efficiency against the number of ranks, as a PNG.

    Args:
        rows: Each has ``ranks``, ``efficiency`` and one key that ends in ``_per_second``. Rows
            whose efficiency is None are skipped.
        path: The output file.
        title: The figure's title.

    Raises:
        MissingComponentError: matplotlib is not installed.
    """
    figure, (speed, efficiency) = two_panels(10, 4.2)
    done = [row for row in rows if row["efficiency"] is not None]
    unit = next((key for key in rows[0] if key.endswith("_per_second")), "per_second")
    ranks = [row["ranks"] for row in done]
    if done:
        first = done[0]
        ideal = [first[unit] * n / first["ranks"] for n in ranks]
        speed.plot(ranks, ideal, "--", color=_IDEAL, label="ideal")
        speed.plot(ranks, [row[unit] for row in done], "o-", color=_MEASURED, label="measured")
        speed.legend(frameon=False)
        efficiency.plot(ranks, [100 * row["efficiency"] for row in done], "o-", color=_MEASURED)
    speed.set_ylabel(unit.replace("_per_second", "/s"))
    efficiency.set_ylabel("parallel efficiency (%)")
    efficiency.set_ylim(0, max([105.0, *(105 * row["efficiency"] for row in done)]))
    for axes in (speed, efficiency):
        axes.set_xscale("log", base=2)
        axes.set_xticks(ranks, [str(n) for n in ranks])
        axes.minorticks_off()
        axes.set_xlabel("ranks")
        draw_frame(axes)
    speed.set_ylim(bottom=0)
    figure.suptitle(literal(title), fontsize=12)
    figure.savefig(path, format="png")
