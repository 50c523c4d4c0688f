"""Draw the README's figure from the first table of docs/benchmarks.md.

python tools/draw_step_times.py
"""

from pathlib import Path

import matplotlib.pyplot as plt
import numpy as np

DOCS = Path(__file__).resolve().parents[1] / "docs"
#: The label and the color of each bar, by the heading of its column.
BARS = {
    "DDP": ("DDP", "#b0b0b0"),
    "hpc_dl": ("hpc_dl", "#8fb8de"),
    "DDP in a CUDA graph": ("DDP in a hand-made CUDA graph", "#606060"),
    "`hvd.graphed`": ("hpc_dl with @hvd.graphed", "#1f5fa8"),
}


def read_table() -> list[dict[str, str]]:
    """Return the rows of the table of step times, with DDP's own ratio added."""
    text = (DOCS / "benchmarks.md").read_text()
    lines = text[text.index("| Model |") :].partition("\n\n")[0].splitlines()
    headings, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    return [{"DDP": "1.00", **dict(zip(headings, row, strict=True))} for row in rows]


def main() -> None:
    """Write docs/pictures/step-times.png."""
    rows = read_table()
    figure, axes = plt.subplots(figsize=(9, 3.4), layout="constrained")
    places = np.arange(len(rows))
    for number, (heading, (label, color)) in enumerate(BARS.items()):
        ratios = [float(row[heading]) for row in rows]
        bars = axes.bar(places + 0.21 * (number - 1.5), ratios, 0.2, label=label, color=color)
        axes.bar_label(bars, fmt="%.2f", fontsize=8)
    axes.set_xticks(places, [row["Model"].strip("`") for row in rows])
    axes.set_ylabel("Step time relative to DDP")
    axes.set_title("One NVIDIA H200, PyTorch 2.11; lower is better", fontsize=10)
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside lower center", ncols=len(BARS), frameon=False)
    figure.savefig(DOCS / "pictures" / "step-times.png", dpi=110)


if __name__ == "__main__":
    main()
