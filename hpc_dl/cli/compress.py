"""``hpc-dl compress``: list the gradient compressors."""

import inspect
import json
from typing import Any

import click
from rich.table import Table

from hpc_dl.cli.output import WIDTH, console
from hpc_dl.compress import Compressor, names
from hpc_dl.compress.compatibility import device_support
from hpc_dl.compress.registry import REQUIRED, SCHEME_OPTIONS, find, options_of
from hpc_dl.errors import OptionError
from hpc_dl.sync.savings import RANKS, SHAPE, nominal_ratio, traffic_ratio

#: The world sizes for which ratios are listed by default.
SIZES = (8, 64, 512)


@click.group("compress")
def command() -> None:
    """Show the available gradient compressors.

    \b
    Examples:
      hpc-dl compress list
      hpc-dl compress list --json
    """


@command.command("list")
@click.option(
    "--ranks",
    "sizes",
    type=click.IntRange(2, 1 << 20),
    multiple=True,
    default=SIZES,
    show_default=True,
    help="Number of ranks or sharded workers for which to show the ratio (repeatable).",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def list_command(as_json: bool, sizes: tuple[int, ...] = SIZES) -> None:
    """List all compressors with their reduction class, ratio, options and supported devices.

    The column "ratio" is nominal: it compares the float32 size of six 1024 x 1024 matrices with the
    size of one rank's encoding. The columns "on N" compare the bytes of an all-reduce among N ranks
    with those of the compressed exchange. A ratio is omitted if it depends on the data or on a
    required option, or if the compressor does not support that many ranks. Select a compressor with
    compression="fp8" in a script, or with --compression fp8 in a bundled job.

    \b
    Examples:
      hpc-dl compress list
      hpc-dl compress list --ranks 128 --json
    """
    found = [_facts(name, sizes) for name in names()]
    if as_json:
        click.echo(json.dumps(found, indent=2, default=str))
        return
    out = console(markup=False, width=WIDTH + 14 * len(sizes))
    table = Table(show_edge=False)
    figures = ("ratio", *(f"on {size}" for size in sizes))
    for title in ("name", "class", *figures, "options and defaults", "description"):
        table.add_column(title, justify="right" if title in figures else "left")
    for facts in found:
        options = ", ".join(f"{key}={value}" for key, value in facts["options"].items())
        ratios = [facts["ratio"], *(facts["ratio_by_ranks"][size] for size in sizes)]
        cells = ["" if ratio is None else f"{ratio:.1f}" for ratio in ratios]
        table.add_row(facts["name"], facts["class"], *cells, options, facts["summary"])
    out.print(table)
    out.print("\nrecommended: bf16, or fp8 if that does not suffice")
    out.print("the others are for research, and most of them cost more loss")
    out.print(f"\ncompression ratios, for matrices of {SHAPE[0]} x {SHAPE[1]}, after any warm-up:")
    out.print(f"  ratio           of one rank's encoding, in a job of {RANKS} ranks")
    out.print("  on N            of the traffic among N ranks, against an all-reduce")
    out.print("\nwith gradients on an accelerator:")
    for where in dict.fromkeys(facts["accelerators"] for facts in found):
        matching = [facts["name"] for facts in found if facts["accelerators"] == where]
        out.print(f"  {where}: {', '.join(matching)}")
    out.print("\noptions that all compressors accept:")
    for key, text in SCHEME_OPTIONS.items():
        out.print(f"  {key:16}{text}")
    out.print("\ninstead of a name:")
    out.print("  auto            measures the first steps and picks the fastest, which may be none")


def _ratio_on(compressor: Compressor, size: int) -> float | None:
    try:
        return traffic_ratio(compressor, size)
    except OptionError:  # It does not support this many ranks.
        return None


def _facts(name: str, sizes: tuple[int, ...]) -> dict[str, Any]:
    kind = find(name)
    options = options_of(kind)
    ratio, by_ranks = None, dict.fromkeys(sizes)
    if getattr(kind, "fixed", True) and not any(value is REQUIRED for value in options.values()):
        ratio = nominal_ratio(kind())
        by_ranks = {size: _ratio_on(kind(), size) for size in sizes}
    summary = kind.summary or (inspect.getdoc(kind) or "").partition("\n")[0]
    return {
        "name": name,
        "class": kind.reduction.value,
        "ratio": ratio,
        "ratio_by_ranks": by_ranks,
        "options": options,
        "error_feedback": kind.needs_feedback if isinstance(kind.needs_feedback, bool) else True,
        "accelerators": device_support(kind),
        "summary": summary,
    }
