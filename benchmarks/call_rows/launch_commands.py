"""``hpc-dl launch`` against torchrun, and ``hpc-dl compare`` against parsing its files."""

import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import compare
import startup

from call_rows import OURS, Row, Variants


def run(command: list[str], folder: Path) -> None:
    """Run a command, which must succeed."""
    startup.measure(command, str(folder))


def launches() -> Variants:
    """Return a job of three steps with each library, under its own launcher."""
    Path("ours.py").write_text(startup.SCRIPTS["hpc_dl.torch"])
    Path("ddp.py").write_text(startup.SCRIPTS["DDP"])
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    return {
        OURS: partial(run, [*compare.HPC_DL, "launch", "-n", "2", "ours.py"], Path()),
        "torchrun": partial(run, [*torchrun, "--nproc-per-node", "2", "ddp.py"], Path()),
    }


def comparisons(runs: int, records: int) -> Variants:
    """Return the comparison of some runs, and a script that only parses their metrics."""
    folder = Path(f"{runs}-runs")
    folder.mkdir()
    for number, copy in enumerate(compare.copy_runs(folder, runs)):
        compare.write_run(copy, number, records)
    parse = partial(run, compare.COMMANDS["json.loads of the metrics"], folder)
    return {
        OURS: partial(run, compare.COMMANDS["compare"], folder),
        "json.loads": parse,
    }


def rows() -> Iterator[Row]:
    """Yield the rows."""
    yield Row("hpc-dl launch, three steps", launches, calls=1)
    for runs, records in [(3, 100), (200, 1000)]:
        setup = partial(comparisons, runs, records)
        yield Row(f"hpc-dl compare, {runs} runs of {records:,} records", setup, calls=1)
