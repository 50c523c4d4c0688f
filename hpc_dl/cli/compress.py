"""``hpc-dl compress``: list the gradient compressors."""

import inspect
import json
from typing import Any

import click
from rich.table import Table

from hpc_dl.cli.output import console
from hpc_dl.compress import Unit, names
from hpc_dl.compress.compatibility import device_support
from hpc_dl.compress.registry import REQUIRED, SCHEME_OPTIONS, find, options_of

#: Compression ratios are computed for a matrix of this shape on this many ranks.
SHAPE, RANKS = (1024, 1024), 4


@click.group("compress")
def command() -> None:
    """Show the available gradient compressors.

    \b
    Examples:
      hpc-dl compress list
      hpc-dl compress list --json
    """


@command.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def list_command(as_json: bool) -> None:
    """List all compressors with their reduction class, ratio, options and supported devices.

    The ratio compares the float32 size of a 1024 x 1024 matrix with the size of one rank's
    encoding, on 4 ranks. It is omitted if it depends on the data or on a required option. Select a
    compressor with compression="topk:ratio=0.01" in a script, or with --compression topk:ratio=0.01
    in a bundled job.

    \b
    Examples:
      hpc-dl compress list
      hpc-dl compress list --json
    """
    found = [_facts(name) for name in names()]
    if as_json:
        click.echo(json.dumps(found, indent=2, default=str))
        return
    out = console(markup=False)
    table = Table(show_edge=False)
    for title in ("name", "class", "ratio", "options and defaults", "description"):
        table.add_column(title, justify="right" if title == "ratio" else "left")
    for facts in found:
        options = ", ".join(f"{key}={value}" for key, value in facts["options"].items())
        ratio = "" if facts["ratio"] is None else f"{facts['ratio']:.1f}"
        table.add_row(facts["name"], facts["class"], ratio, options, facts["summary"])
    out.print(table)
    out.print("\nwith gradients on an accelerator:")
    for where in dict.fromkeys(facts["accelerators"] for facts in found):
        matching = [facts["name"] for facts in found if facts["accelerators"] == where]
        out.print(f"  {where}: {', '.join(matching)}")
    out.print("\noptions that all compressors accept:")
    for key, text in SCHEME_OPTIONS.items():
        out.print(f"  {key:16}{text}")
    out.print("\ninstead of a name:")
    out.print("  auto            measures the first steps and picks the fastest, which may be none")


def _facts(name: str) -> dict[str, Any]:
    kind = find(name)
    options = options_of(kind)
    unit = Unit.single("matrix", SHAPE)
    ratio = None
    if getattr(kind, "fixed", True) and not any(value is REQUIRED for value in options.values()):
        ratio = 4 * unit.size / kind().payload_bytes(unit, RANKS)
    summary = kind.summary or (inspect.getdoc(kind) or "").partition("\n")[0]
    return {
        "name": name,
        "class": kind.reduction.value,
        "ratio": ratio,
        "options": options,
        "error_feedback": kind.needs_feedback if isinstance(kind.needs_feedback, bool) else True,
        "accelerators": device_support(kind),
        "summary": summary,
    }
