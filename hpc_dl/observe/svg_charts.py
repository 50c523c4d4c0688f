"""Choose and draw the SVG charts of the HTML report, without matplotlib.

The page's style sheet supplies the colors for light and dark mode.
"""

import math
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
from markupsafe import Markup, escape
from numpy.typing import NDArray

from hpc_dl.observe.columns import Columns, Floats
from hpc_dl.observe.divergence import NON_FINITE

#: The chart size in pixels, chosen so that text stays readable on narrow screens.
WIDTH = 380
HEIGHT = 210
_LEFT = 48
_RIGHT = 20
_TOP = 8
_BOTTOM = 34
#: A longer line is downsampled to this many means, drawn over a band from minimum to maximum.
_MOST_POINTS = 150
Point = tuple[float, float]

#: The maximum number of charts, which bounds the size of the page, and of lines in each.
MOST_CHARTS = 48
MOST_LINES = 5
#: The loss is also drawn on a log scale if its largest value is this many times its smallest.
LOG_RATIO = 10
#: Metrics that differ only in this prefix share a chart.
_SPLIT = re.compile(r"^(train|training|test|val|valid|validation|eval)[_/.]")
_POSITION = {"epoch", "step", "seconds", NON_FINITE}
#: Counters of the bundled jobs, whose curves would be straight lines.
_COUNTERS = {"bytes_sent", "version", "wait_seconds"}
_FIRST = ("loss", "accuracy", "perplexity")
_WAITING = "time spent waiting"
#: The values of a diverging run are limited, so that sums and differences do not overflow.
_LARGEST = 1e300


class ChartSeries(NamedTuple):
    """One labeled series of a chart."""

    label: str
    points: Sequence[Point] | Floats
    """The points, sorted by x."""


def line_chart(
    lines: Sequence[ChartSeries], across: str, from_zero: bool = False, log: bool = False
) -> Markup:
    """Draw a line chart. The n-th line has the CSS class ``line-n``.

    Args:
        lines: The series. Each needs at least one point, and all values must be finite.
        across: The label of the x-axis.
        from_zero: Whether the y-axis includes 0 even if the values are far from it.
        log: Whether to use a logarithmic y-axis. All values must then be positive.
    """
    tables = [np.asarray(line.points, np.float64) for line in lines]
    corners = [(f(x[:, 0]), f(x[:, 1])) for x in tables for f in (np.min, np.max)]
    whole = not any((x[:, 0] % 1).any() for x in tables)
    xs = _scale([_clamp(x) for x, _ in corners], whole)
    values = [_clamp(y) for _, y in corners]
    ys: _Scale | _LogScale
    if log:
        ys = _LogScale(min(values), max(values))
    elif from_zero or 0 < min(values) < 0.4 * max(values):
        ys = _scale([*values, 0.0])
    else:
        ys = _scale(values)
    wide, high = WIDTH - _LEFT - _RIGHT, HEIGHT - _TOP - _BOTTOM

    def place(x: float, y: float) -> Point:
        return _LEFT + wide * xs.part(_clamp(x)), _TOP + high * (1 - ys.part(_clamp(y)))

    parts = []
    for y in ys.ticks:
        _, down = place(xs.low, y)
        parts.append(f'<path class="grid" d="M{_LEFT} {down:.1f}h{wide}"/>')
        parts.append(f'<text x="{_LEFT - 6}" y="{down + 3.5:.1f}" class="left">{ys.text(y)}</text>')
    for x in xs.ticks:
        right, _ = place(x, ys.low)
        parts.append(f'<text x="{right:.1f}" y="{HEIGHT - 18}" class="below">{xs.text(x)}</text>')
    middle = _LEFT + wide / 2
    parts.append(f'<text x="{middle}" y="{HEIGHT - 3}" class="below">{escape(across)}</text>')
    for number, (line, points) in enumerate(zip(lines, tables, strict=True)):
        starts = _sections(points[:, 0])
        if len(starts) < len(points):
            lefts = points[starts, 0]
            above = list(map(place, lefts, np.maximum.reduceat(points[:, 1], starts)))
            below = list(map(place, lefts, np.minimum.reduceat(points[:, 1], starts)))
            parts.append(f'<path class="band part-{number}" d="{_path([*above, *below[::-1]])}z"/>')
        sums = np.add.reduceat(points.clip(-_LARGEST, _LARGEST), starts)
        placed = [place(x, y) for x, y in sums / np.diff(starts, append=len(points))[:, None]]
        parts.append(f'<path class="line line-{number}" d="{_path(placed)}"/>')
        if len(line.points) <= 40:
            parts += [
                f'<circle class="dot-{number}" cx="{x:.1f}" cy="{y:.1f}" r="2.5"><title>'
                f"{escape(line.label)}, {escape(across)} {shorten(point[0])}: {shorten(point[1])}"
                "</title></circle>"
                for (x, y), point in zip(placed, points.tolist(), strict=True)
            ]
    label = escape(", ".join(line.label for line in lines))
    size = f"0 0 {WIDTH} {HEIGHT}"
    return Markup(f'<svg viewBox="{size}" role="img" aria-label="{label}">{"".join(parts)}</svg>')


def _clamp(value: float) -> float:
    return max(-_LARGEST, min(_LARGEST, float(value)))


def _path(points: Sequence[Point]) -> str:
    return "M" + "L".join(f"{x:.1f} {y:.1f}" for x, y in points)


def stacked_bar(parts: Mapping[str, float], longest: float) -> Markup:
    """Draw a stacked bar. Each segment has its name as its CSS class.

    Args:
        parts: The length of each segment, by name.
        longest: The total length that fills the bar's width.
    """
    drawn = []
    begin = 0.0
    for name, value in parts.items():
        length = 100 * max(0.0, value) / longest if longest > 0 else 0.0
        drawn.append(
            f'<rect class="{escape(name)}" x="{begin:.2f}%" width="{length:.2f}%" height="14">'
            f"<title>{escape(name)}: {shorten(value)}</title></rect>"
        )
        begin += length
    return Markup(f'<svg class="bar" role="img">{"".join(drawn)}</svg>')


def shorten(value: float) -> str:
    """Format a number with four significant digits, or as an integer if it is large.

    >>> shorten(0.123456), shorten(1234567.0), shorten(12.0)
    ('0.1235', '1,234,567', '12')
    """
    if not math.isfinite(value):
        return str(value)
    if value == int(value) or abs(value) >= 10_000:
        return f"{value:,.0f}" if abs(value) < 1e15 else f"{value:.3e}"
    return f"{value:.4g}"


class _Scale(NamedTuple):
    """A linear axis."""

    low: float
    high: float
    step: float

    @property
    def ticks(self) -> list[float]:
        """The values that have a label."""
        first = math.ceil(self.low / self.step - 1e-9)
        last = math.floor(self.high / self.step + 1e-9)
        return [number * self.step for number in range(first, last + 1)]

    def part(self, value: float) -> float:
        """Return the position of a value, from 0 to 1."""
        return (value - self.low) / (self.high - self.low)

    def text(self, value: float) -> str:
        """Return the label of a tick."""
        size = max(abs(self.low), abs(self.high))
        if size >= 1e12:
            return f"{value:.2g}".replace("e+", "e")
        for unit, suffix in ((1e9, "G"), (1e6, "M"), (1e4, "k")):
            if size >= unit:
                unit = 1e3 if suffix == "k" else unit
                return f"{value / unit:g}{suffix}" if value else "0"
        if size < 1e-3:
            return f"{value:.1e}" if value else "0"
        digits = len(f"{self.step:.6f}".rstrip("0").partition(".")[2])
        return f"{value:,.{digits}f}"


class _LogScale(NamedTuple):
    """A logarithmic axis."""

    low: float
    high: float

    @property
    def ticks(self) -> list[float]:
        """The values that have a label."""
        first, last = math.floor(math.log10(self.low)), math.floor(math.log10(self.high))
        factors = (1, 2, 5) if last - first <= 2 else (1,)
        powers = range(first, last + 1, 1 + (last - first) // 7)
        values = (factor * 10.0**power for power in powers for factor in factors)
        return [value for value in values if self.low <= value <= self.high]

    def part(self, value: float) -> float:
        """Return the position of a value, from 0 to 1."""
        span = math.log(self.high) - math.log(self.low)
        return (math.log(value) - math.log(self.low)) / span if span else 0.5

    def text(self, value: float) -> str:
        """Return the label of a tick."""
        return f"{value:.4g}".replace("e+", "e")


def _scale(values: Sequence[float], whole: bool = False) -> _Scale:
    """Return a linear axis that covers the values.

    Args:
        whole: Whether to label only integers, such as epochs.
    """
    low, high = min(values), max(values)
    if high - low <= max(1e-300, 1e-12 * max(abs(low), abs(high))):
        margin = abs(high) * 0.1 if abs(high) > 1e-290 else 1.0
        low, high = low - margin, high + margin
    rough = max((high - low) / 5, whole)
    unit = 10.0 ** math.floor(math.log10(rough))
    steps = (unit * n for n in (1, 2, 2.5, 5, 10) if not (whole and unit * n % 1))
    step = next(step for step in steps if step >= rough * 0.99)
    above = math.ceil(high / step - 1e-9) * step
    if above - high < 0.1 * (high - low):  # The line ends just below the next label.
        high = above
    return _Scale(low, high, step)


def _sections(xs: Floats) -> NDArray[np.intp]:
    """Return the index at which each of the bins begins that are averaged for drawing."""
    if len(xs) <= _MOST_POINTS:
        return np.arange(len(xs))
    # Use bins of equal width. Records become sparser in a long run, so bins of equal count would
    # make its start look noisy.
    first = _clamp(xs[0])
    width = (_clamp(xs[-1]) - first) / _MOST_POINTS or 1.0
    # The running maximum keeps a damaged step from making a bin of every point.
    edges = first + width * np.arange(1, _MOST_POINTS)
    starts = np.unique(np.append(0, np.searchsorted(np.maximum.accumulate(xs), edges)))
    return starts[starts < len(xs)]


class Chart(NamedTuple):
    """A chart whose legend holds the label and the last value of each line."""

    title: str
    legend: list[tuple[str, str]]
    drawing: Markup
    metrics: tuple[str, ...] = ()
    """The names of the metrics that it shows."""
    note: str = ""


def draw_charts(columns: Columns) -> list[Chart]:
    """Return the charts of the metrics that change, starting with loss and accuracy."""
    across, places = _places(columns)
    kinds: dict[str, list[str]] = {}
    for name in columns.names:
        if name not in _POSITION and name not in _COUNTERS:
            kinds.setdefault(_SPLIT.sub("", name), []).append(name)
    last = last_values(columns)

    def series(name: str) -> ChartSeries:
        rows, values = columns.sparse(name)
        return ChartSeries(readable(name), np.column_stack((places[rows], values)))

    def chart(title: str, names: Sequence[str], log: bool = False) -> Chart:
        drawing = line_chart(list(map(series, names)), across, title.endswith("/s"), log)
        return Chart(title, [(readable(n), last[n]) for n in names], drawing, tuple(names))

    charts: list[Chart] = []
    for kind in sorted(kinds, key=lambda k: _FIRST.index(k) if k in _FIRST else len(_FIRST)):
        for start in range(0, len(kinds[kind]), MOST_LINES):
            names = kinds[kind][start : start + MOST_LINES]
            ranges = [(float(x.min()), float(x.max())) for _, x in map(columns.sparse, names)]
            lows, highs = zip(*ranges, strict=True)
            if len(charts) < MOST_CHARTS and (lows != highs or kind in _FIRST):
                charts.append(chart(readable(kind), names))
                if kind == "loss" and 0 < LOG_RATIO * min(lows) <= max(highs):
                    charts.append(chart("loss, log scale", names, log=True))
    waiting = _waiting(columns, places)
    if len(waiting) and np.ptp(waiting[:, 1]):
        line = ChartSeries("fraction of time on rank 0", waiting)
        legend = [(line.label, shorten(waiting[-1, 1]))]
        charts.append(Chart(_WAITING, legend, line_chart([line], across, from_zero=True)))
    return charts


def last_values(columns: Columns) -> dict[str, str]:
    """Return the last value of each metric as text, including NaN and infinity."""
    return {
        name: value if isinstance(value, str) else shorten(value)
        for name, value in columns.last.items()
        if name not in _POSITION
    }


def readable(name: str) -> str:
    """Return the label of a metric.

    >>> readable("val_loss"), readable("images_per_second")
    ('val loss', 'images/s')
    """
    counted = name.removesuffix("_per_second")
    return f"{counted}/s" if counted != name else name.replace("_", " ")


def _places(columns: Columns) -> tuple[str, Floats]:
    """Return the label of the x-axis, and the x of each record."""
    steps = columns.steps
    if len(columns.sparse("step")[0]) < columns.count:
        epochs = columns.dense("epoch")
        return "epoch", np.where(np.isnan(epochs), np.arange(1, columns.count + 1), epochs)
    if (steps[:-1] <= steps[1:]).all():
        return "step", steps
    # The script restarts its count in each epoch, which it may number from 0 or from 1.
    epochs = np.nan_to_num(columns.dense("epoch"), nan=1.0).clip(-_LARGEST, _LARGEST)
    return "epoch", epochs - epochs.min() + steps / (steps.max() or 1.0)


def _waiting(columns: Columns, places: Floats) -> Floats:
    """Return the fraction of each epoch in which rank 0 waited, if the job measured it."""
    rows, waited = columns.sparse("wait_seconds")
    seconds = columns.dense("seconds")[rows]
    known = ~np.isnan(seconds)
    with np.errstate(all="ignore"):  # A damaged record may hold any number.
        waits = np.diff(waited[known], prepend=0.0)
        spans = np.diff(seconds[known], prepend=0.0)
        points = np.column_stack((places[rows[known]], np.fmin(1.0, waits / spans)))
    valid: Floats = points[(spans > 0) & (waits >= 0)]
    return valid
