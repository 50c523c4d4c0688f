"""``hpc-dl status``, ``report`` and a resumed ``hvd.report``, against only decoding their files."""

import io
import json
import shutil
from collections.abc import Iterator
from contextlib import chdir, contextmanager, redirect_stdout
from functools import partial
from pathlib import Path

from call_rows import OURS, Row, Variants
from hpc_dl.cli import main
from hpc_dl.observe.reporter import Reporter


def write_metrics(run: Path, records: int) -> None:
    """Create a run directory that holds only metrics."""
    run.mkdir(parents=True)
    with (run / "metrics.jsonl").open("w") as file:
        for n in range(1, records + 1):
            values = f'"loss": {1 / n}, "accuracy": {1 - 1 / n}, "seconds": {n / 8}'
            file.write(f'{{"step": {n}, {values}, "steps_per_second": 8.0}}\n')


def decode(folder: Path) -> None:
    """Decode every metrics file below a directory, line by line."""
    for path in folder.glob("*/metrics.jsonl"):
        with path.open() as file:
            for line in file:
                json.loads(line)


def command(*arguments: str) -> None:
    """Run a command in this process, without its output."""
    with redirect_stdout(io.StringIO()):
        main(list(arguments), standalone_mode=False)


def resume(step: int) -> None:
    """Make the first report of a start that repeats the last step."""
    reporter = Reporter(Path("runs/0"), 0, 1)
    reporter.report({"loss": 0.0}, step, show=False)
    reporter.close(complete=False)


@contextmanager
def runs(count: int, records: int, call: partial[None]) -> Iterator[Variants]:
    """Provide a working directory with this many runs."""
    project = Path("project").absolute()
    for number in range(count):
        write_metrics(project / "runs" / str(number), records)
    with chdir(project):
        yield {OURS: call, "json.loads": partial(decode, Path("runs"))}
    shutil.rmtree(project)


def rows() -> Iterator[Row]:
    """Yield the rows of this area."""
    for count in (10, 1000):
        yield Row(
            f"status of {count:,} runs", partial(runs, count, 100, partial(command, "status"))
        )
    for records in (1000, 200_000):
        report = partial(command, "report", "runs/0")
        yield Row(f"report of {records:,} records", partial(runs, 1, records, report))
        first = partial(resume, records)
        yield Row(f"hvd.report after {records:,} records", partial(runs, 1, records, first))
