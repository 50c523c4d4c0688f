"""Choose and draw the SVG charts of the HTML report, without matplotlib.

The page's style sheet supplies the colors for light and dark mode.
"""

import itertools
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from markupsafe import Markup, escape

from hpc_dl.core.averages import mean
from hpc_dl.observe.divergence import NON_FINITE, non_finite
from hpc_dl.observe.metrics import is_number, training_steps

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
Records = Sequence[Mapping[str, Any]]


class ChartSeries(NamedTuple):
    """One labeled series of a chart."""

    label: str
    points: Sequence[Point]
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
    points = [point for line in lines for point in line.points]
    xs = _scale([x for x, _ in points], whole=all(x == int(x) for x, _ in points))
    values = [_clamp(y) for _, y in points]
    ys: _Scale | _LogScale
    if log:
        ys = _LogScale(min(values), max(values))
    elif from_zero or 0 < min(values) < 0.4 * max(values):
        ys = _scale([*values, 0.0])
    else:
        ys = _scale(values)
    wide, high = WIDTH - _LEFT - _RIGHT, HEIGHT - _TOP - _BOTTOM

    def place(x: float, y: float) -> Point:
        return _LEFT + wide * xs.part(x), _TOP + high * (1 - ys.part(_clamp(y)))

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
    for number, line in enumerate(lines):
        sections = _sections(line.points)
        if len(sections) < len(line.points):
            above = [place(s[0][0], max(y for _, y in s)) for s in sections]
            below = [place(s[0][0], min(y for _, y in s)) for s in sections]
            parts.append(f'<path class="band part-{number}" d="{_path([*above, *below[::-1]])}z"/>')
        placed = [place(mean(x for x, _ in s), mean(_clamp(y) for _, y in s)) for s in sections]
        parts.append(f'<path class="line line-{number}" d="{_path(placed)}"/>')
        if len(line.points) <= 40:
            parts += [
                f'<circle class="dot-{number}" cx="{x:.1f}" cy="{y:.1f}" r="2.5"><title>'
                f"{escape(line.label)}, {escape(across)} {shorten(point[0])}: {shorten(point[1])}"
                "</title></circle>"
                for (x, y), point in zip(placed, line.points, strict=True)
            ]
    label = escape(", ".join(line.label for line in lines))
    size = f"0 0 {WIDTH} {HEIGHT}"
    return Markup(f'<svg viewBox="{size}" role="img" aria-label="{label}">{"".join(parts)}</svg>')


def _clamp(value: float) -> float:
    """Limit the values of a diverging run, so that sums and differences do not overflow."""
    return max(-1e300, min(1e300, value))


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


def _sections(points: Sequence[Point]) -> list[Sequence[Point]]:
    """Split a line's points into the bins that are averaged for drawing."""
    first, last = points[0][0], points[-1][0]
    if len(points) <= _MOST_POINTS:
        return [[point] for point in points]
    # Use bins of equal width. Records become sparser in a long run, so bins of equal count would
    # make its start look noisy.
    width = (last - first) / _MOST_POINTS or 1.0
    sections = itertools.groupby(points, lambda p: min((p[0] - first) // width, _MOST_POINTS - 1))
    return [[*section] for _, section in sections]


class Chart(NamedTuple):
    """A chart whose legend holds the label and the last value of each line."""

    title: str
    legend: list[tuple[str, str]]
    drawing: Markup
    metrics: tuple[str, ...] = ()
    """The names of the metrics that it shows."""
    note: str = ""


def draw_charts(records: Records) -> list[Chart]:
    """Return the charts of the metrics that change, starting with loss and accuracy."""
    across, places = _places(records)
    points: dict[str, list[Point]] = {}
    for place, record in zip(places, records, strict=True):
        for name, value in record.items():
            if is_number(value) and name not in _POSITION and name not in _COUNTERS:
                points.setdefault(name, []).append((place, float(value)))
    kinds: dict[str, list[str]] = {}
    for name in points:
        kinds.setdefault(_SPLIT.sub("", name), []).append(name)
    last = last_values(records)

    def chart(title: str, names: Sequence[str], log: bool = False) -> Chart:
        lines = [ChartSeries(readable(name), points[name]) for name in names]
        drawing = line_chart(lines, across, title.endswith("/s"), log)
        return Chart(title, [(readable(n), last[n]) for n in names], drawing, tuple(names))

    charts: list[Chart] = []
    for kind in sorted(kinds, key=lambda k: _FIRST.index(k) if k in _FIRST else len(_FIRST)):
        for start in range(0, len(kinds[kind]), MOST_LINES):
            names = kinds[kind][start : start + MOST_LINES]
            changes = any(y != points[name][0][1] for name in names for _, y in points[name])
            if len(charts) < MOST_CHARTS and (changes or kind in _FIRST):
                charts.append(chart(readable(kind), names))
                values = [y for name in names for _, y in points[name]]
                if kind == "loss" and 0 < LOG_RATIO * min(values) <= max(values):
                    charts.append(chart("loss, log scale", names, log=True))
    waiting = _waiting(records, places)
    if len({fraction for _, fraction in waiting}) > 1:
        line = ChartSeries("fraction of time on rank 0", waiting)
        legend = [(line.label, shorten(waiting[-1][1]))]
        charts.append(Chart(_WAITING, legend, line_chart([line], across, from_zero=True)))
    return charts


def last_values(records: Records) -> dict[str, str]:
    """Return the last value of each metric as text, including NaN and infinity."""
    last: dict[str, Any] = {}
    for record in records:
        last |= {name: value for name, value in record.items() if is_number(value)}
        last |= non_finite(record)
    return {
        name: value if isinstance(value, str) else shorten(value)
        for name, value in last.items()
        if name not in _POSITION
    }


def readable(name: str) -> str:
    """Return the label of a metric.

    >>> readable("val_loss"), readable("images_per_second")
    ('val loss', 'images/s')
    """
    counted = name.removesuffix("_per_second")
    return f"{counted}/s" if counted != name else name.replace("_", " ")


def _places(records: Records) -> tuple[str, list[float]]:
    """Return the label of the x-axis, and the x of each record."""
    epochs = [record.get("epoch") for record in records]
    if not all(is_number(record.get("step")) for record in records):
        return "epoch", [e if is_number(e) else n for n, e in enumerate(epochs, 1)]
    steps = [float(step) for step in training_steps(records)]
    if all(a <= b for a, b in itertools.pairwise(steps)):
        return "step", steps
    longest = max(steps) or 1.0  # The script restarts its count in each epoch.
    numbers = [float(epoch) if is_number(epoch) else 1.0 for epoch in epochs]
    first = min(numbers)  # Scripts number epochs from 0 or from 1.
    return "epoch", [e - first + step / longest for e, step in zip(numbers, steps, strict=True)]


def _waiting(records: Records, places: Sequence[float]) -> list[Point]:
    """Return the fraction of each epoch in which rank 0 waited, if the job measured it."""
    found = []
    before = (0.0, 0.0)
    for place, record in zip(places, records, strict=True):
        waited, seconds = record.get("wait_seconds"), record.get("seconds")
        if not is_number(waited) or not is_number(seconds):
            continue
        if seconds > before[1] and waited >= before[0]:
            found.append((place, min(1.0, (waited - before[0]) / (seconds - before[1]))))
        before = float(waited), float(seconds)
    return found
