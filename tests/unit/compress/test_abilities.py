"""The table of compressors in docs/reference/compression.md says what their class attributes say.

``python tests/unit/compress/test_abilities.py`` prints the table.
"""

from pathlib import Path

import numpy as np

from hpc_dl.compress import make
from hpc_dl.compress.compatibility import (
    OptimizerTraits,
    device_support,
    message_error,
    optimizer_error,
    optimizer_warning,
)
from hpc_dl.compress.registry import BUILT_IN

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "compression.md"
BEGIN = "<!-- made by tests/unit/compress/test_abilities.py -->\n"
END = "<!-- end of the table -->\n"
TITLES = (
    *("name", "error feedback", "with Adam", "on GPUs", "sparse rows"),
    "strategies that send messages",
)
ADAM = OptimizerTraits("Adam", "adaptive")


def cells(name: str) -> tuple[str, ...]:
    """Return what the table says of one compressor with default options."""
    scheme = make(name)
    compressor = scheme.compressor
    feedback = "needed" if compressor.needs_feedback else "optional"
    if name == "eden":
        feedback = "on by default"
    warning = "warning" if optimizer_warning(ADAM, scheme) else "yes"
    rows = compressor.row_dtype
    return (
        feedback if compressor.keeps_scale else "refused",
        "refused" if optimizer_error(ADAM, scheme) else warning,
        device_support(type(compressor)),
        "float32" if rows is None else np.dtype(rows).name,
        "no" if message_error(scheme) else "yes",
    )


def table() -> str:
    """Return the table in Markdown; compressors that are alike share a row."""
    alike: dict[tuple[str, ...], list[str]] = {}
    for name in BUILT_IN:
        if name != "none":
            alike.setdefault(cells(name), []).append(f"`{name}`")
    rows = [(", ".join(names), *rest) for rest, names in alike.items()]
    lines = [f"| {' | '.join(row)} |\n" for row in (TITLES, *rows)]
    return "".join([lines[0], "|---" * len(TITLES) + "|\n", *lines[1:]])


def test_the_docs_have_the_table() -> None:
    _, _, rest = PAGE.read_text().partition(BEGIN)
    written, _, _ = rest.partition(END)
    assert written == table(), "write the output of this file between the comments in the page"


if __name__ == "__main__":
    print(table(), end="")
