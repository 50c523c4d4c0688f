"""The charts of a report."""

import re
from itertools import pairwise

import pytest

from hpc_dl.observe.svg_charts import ChartSeries, line_chart

pytestmark = pytest.mark.system


@pytest.mark.parametrize("epochs", [1, 2, 3, 12, 25, 120])
def test_epochs_have_whole_labels(epochs: int) -> None:
    chart = line_chart([ChartSeries("loss", [(n, 1 / n) for n in range(1, epochs + 1)])], "epoch")
    *labels, _ = re.findall(r'class="below">([^<]*)<', chart)
    assert labels
    assert all(label.isdecimal() for label in labels)


def test_a_line_is_equally_fine_where_records_become_rarer() -> None:
    steps = [*range(1000), *range(1000, 10_000, 20)]
    chart = line_chart([ChartSeries("loss", [(step, step % 7) for step in steps])], "step")
    (path,) = re.findall(r'class="line line-0" d="M([^"]*)"', chart)
    gaps = [b - a for a, b in pairwise(float(point.split()[0]) for point in path.split("L"))]
    assert max(gaps) < 2 * min(gaps)
