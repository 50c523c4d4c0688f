"""Plot learning curves, comparisons of runs and scaling results, with matplotlib."""

import importlib.util
import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from hpc_dl.core.retries import retry, without_waiting
from hpc_dl.errors import MissingComponentError, OptionError
from hpc_dl.observe.metrics import is_number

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
_MAX_PANELS = 12
_FORMATS = (".png", ".pdf", ".svg")

_MEASURED = "#2a6fbb"
_IDEAL = "#999999"


class Curve(NamedTuple):
    """The values of one metric during a run, or their mean over several runs."""

    steps: NDArray[np.float64]
    seconds: NDArray[np.float64]
    values: NDArray[np.float64]
    deviation: NDArray[np.float64] | None = None


def check_matplotlib() -> None:
    """Check for matplotlib before training, so that plotting does not fail after it.

    Raises:
        MissingComponentError: matplotlib is not installed.
    """
    if importlib.util.find_spec("matplotlib") is None:
        raise MissingComponentError(
            "plotting requires matplotlib, which is not installed; run `pip install 'hpc_dl[jobs]'`"
        )


def check_figure_path(path: str | os.PathLike[str]) -> None:
    """Check that `comparison` can write a file of this type.

    Raises:
        MissingComponentError: matplotlib is not installed.
        OptionError: The file has another suffix.
    """
    check_matplotlib()
    if not os.fspath(path).lower().endswith(_FORMATS):
        raise OptionError(f"{path}: the name of a figure must end in one of {', '.join(_FORMATS)}")


def _new_figure(width: float, height: float) -> "Figure":
    check_matplotlib()
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height), dpi=150, layout="constrained")
    FigureCanvasAgg(figure)  # Render to files only, whichever backend the script uses.
    return figure


def two_panels(width: float, height: float, **options: Any) -> "tuple[Figure, tuple[Axes, Axes]]":
    """Return a new figure with two panels side by side.

    Args:
        width, height: The size in inches, at 150 dpi.
        options: Passed to ``Figure.subplots``.

    Raises:
        MissingComponentError: matplotlib is not installed.
    """
    figure = _new_figure(width, height)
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
    runs: Sequence[tuple[str, Mapping[str, Curve]]], path: str | os.PathLike[str], unit: str
) -> None:
    """Plot the metrics of several runs, each in a panel. A single one is also plotted against time.

    Args:
        runs: The label and the curves of each run, best first. The first seven are colored, and
            the rest are gray.
        path: The output file, whose suffix selects the format.
        unit: The name for `Curve.steps`, such as ``epoch``.

    Raises:
        MissingComponentError: matplotlib is not installed.
    """
    metrics = list(dict.fromkeys(name for _, curves in runs for name in curves))
    panels = [(metric, False) for metric in metrics[:_MAX_PANELS]]
    if len(panels) == 1:
        panels.append((metrics[0], True))
    columns = 3 if len(panels) in (3, 5, 6) or len(panels) > 8 else 2
    rows = -(-len(panels) // columns)
    figure = _new_figure(11, 1.2 + 3.4 * rows)
    from matplotlib.lines import Line2D
    from matplotlib.ticker import MaxNLocator

    for number, (metric, by_time) in enumerate(panels, 1):
        axes = figure.add_subplot(rows, columns, number)
        for place, (_, curves) in reversed([*enumerate(runs)]):  # Draw the best run on top.
            if metric in curves:
                _draw_curve(axes, curves[metric], by_time, place)
        axes.set_xlabel("training time (s)" if by_time else unit, color=_INK)
        axes.set_ylabel(literal(metric), color=_INK)
        if not by_time:
            axes.xaxis.set_major_locator(MaxNLocator("auto", integer=True))
        draw_frame(axes)
    named = {x: literal(run[0]) for x, run in zip(_COLOURS, runs, strict=False) if run[1]}
    if others := sum(bool(curves) for _, curves in runs[len(_COLOURS) :]):
        named[_OTHERS] = f"{others:,} more"
    if named:
        lines = [Line2D([], [], color=colour, linewidth=1.8) for colour in named]
        options: dict[str, Any] = {"ncols": 2, "frameon": False, "fontsize": 9}
        figure.legend(lines, named.values(), loc="outside lower center", **options)
    if len(metrics) > _MAX_PANELS:
        figure.suptitle(f"the first {_MAX_PANELS} of {len(metrics):,} metrics", color=_INK)
    figure.savefig(path)


def _draw_curve(axes: "Axes", curve: Curve, by_time: bool, place: int) -> None:
    xs = curve.seconds if by_time else curve.steps
    is_named = place < len(_COLOURS)
    colour = _COLOURS[place] if is_named else _OTHERS
    style = "o-" if len(xs) <= (100 if is_named else 1) else "-"
    axes.plot(xs, curve.values, style, color=colour, markersize=4, linewidth=1.8 if is_named else 1)
    if curve.deviation is not None and is_named:
        low = curve.values - curve.deviation
        high = curve.values + curve.deviation
        axes.fill_between(xs, low, high, color=colour, alpha=0.2, linewidth=0)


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
