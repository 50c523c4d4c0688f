"""``hpc-dl report``: any run gives a page, which holds all that it needs, and no code of others."""

import json
import os
import re
import shutil
import time
from html.parser import HTMLParser
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from hpc_dl.cli import main
from hpc_dl.cli.report import redact_command
from hpc_dl.health.goodput import Goodput
from hpc_dl.observe.columns import Columns
from hpc_dl.observe.metrics import training_steps
from hpc_dl.observe.reporter import Reporter
from hpc_dl.observe.svg_charts import Chart, ChartSeries, draw_charts, line_chart

pytestmark = pytest.mark.system


ODD = "<script>alert(1)</script> & \"' \ud800"


class Reader(HTMLParser):
    """Collects the text of a page and what it would load, and checks that its tags are closed."""

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.loads: list[str] = []
        self.text = ""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag not in ("meta", "link", "img", "br"):
            self.open.append(tag)
        names = ("src", "href", "srcset", "data")
        self.loads += [f"{tag} {name}" for name, _ in attrs if name in names or name[:2] == "on"]
        self.loads += [tag] * (tag in ("script", "link", "iframe", "img", "object"))

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        self.text += data


def page_of(run: Path) -> str:
    path = run.parent / "page.html"
    done = CliRunner().invoke(main, ["report", str(run), "-o", str(path)], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    assert path.stat().st_mode & 0o777 == 0o600
    reader = Reader()
    reader.feed(path.read_text())
    assert (reader.open, reader.loads) == ([], [])
    assert "url(" not in path.read_text()
    return reader.text


def write(run: Path, name: str, *records: object) -> None:
    run.mkdir(exist_ok=True)
    (run / name).write_text("".join(json.dumps(record) + "\n" for record in records))


def test_a_job_of_an_older_release(tmp_path: Path) -> None:
    run = tmp_path / "digits"
    epochs = [
        {"epoch": n, "loss": 1 / n, "wait_seconds": n * n / 20, "seconds": n} for n in (1, 2, 3)
    ]
    write(run, "metrics.jsonl", *epochs)
    write(run, "options.json", {"lr": 0.04, "strategy": "gossip"})
    write(run, "summary.json", {"job": "digits", "test_accuracy": 0.95, "world_size": 2})
    text = page_of(run)
    for part in ("complete", "0.95", "strategy", "gossip", "fraction of time on rank 0"):
        assert part in text


def test_an_empty_folder_and_damaged_files(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    assert "stopped before completion" in page_of(tmp_path / "empty")
    for name in ("summary.json", "metrics.jsonl", "submit.json", "starts.jsonl", "options.json"):
        (tmp_path / "empty" / name).write_text('{"loss": \n')
    assert "summary.json is corrupt" in page_of(tmp_path / "empty")


def test_strange_names_are_text(tmp_path: Path) -> None:
    run = Path(os.fsdecode(os.fsencode(tmp_path) + b"/r\xff <b>&"))
    write(run, "metrics.jsonl", {"step": 1, ODD: 1.0}, {"step": 2, ODD: 2.0, "loss": None})
    write(run, "options.json", {ODD: [ODD], "api_token": "hunter2"})
    command = [ODD, "--password", "hunter2", "--env=API_KEY=hunter2"]
    start = {"time": 0, "ranks": 1, "host": ODD, "command": command}
    write(run, "starts.jsonl", start)
    text = page_of(run)
    assert text.count("<script>alert(1)</script>") >= 4
    assert "hunter2" not in text


def charts_of(records: list[dict]) -> list[Chart]:
    columns = Columns()
    columns.add(records)
    columns.steps = np.array(training_steps(records), float)
    return draw_charts(columns)


def test_epochs_may_be_numbered_from_0(tmp_path: Path) -> None:
    records = [{"epoch": e, "step": s, "loss": e + s / 4} for e in (0, 1) for s in (1, 2)]
    (chart,) = charts_of(records)
    path = re.search(r'class="line [^"]*" d="M([^"]*)"', str(chart.drawing))
    assert path is not None
    places = [float(point.split()[0]) for point in path[1].split("L")]
    assert places == sorted({*places})


def test_many_ranks_that_are_running(tmp_path: Path) -> None:
    run, size = tmp_path / "large", 200
    for rank in range(size):
        beat = {"rank": rank, "host": f"n{rank}", "steps": 5, "images_per_second": 1.0}
        beat |= {"waiting": 0.5, "staleness": None, "time": time.time()}
        write(run, f".rank-{rank}.json", beat)
    slow = {"rank": 123, "host": "n123", "cause": "data", "factor": 1.9, "since": 0.0}
    times = {part: [0.1] * size for part in ("compute", "reduction", "waiting", "checkpoint")}
    times["data"] = [0.5 if rank == 123 else 0.0 for rank in range(size)]
    line = {"time": 1.0, "step": 5, "steps": 5, **times, "slow": slow}
    write(run, "step-times.jsonl", line | {"hosts": [f"n{rank}" for rank in range(size)]})
    text = page_of(run)
    for part in ("running", "n123", "rank 123 on n123 has been a straggler", "64 slowest of 200"):
        assert part in text


@pytest.mark.parametrize("values", [[0.0], [5.0, 5.0], [1e-9, 3e-9], [-2e12, 7e15], [0.3] * 5000])
def test_any_numbers_give_a_small_chart(values: list[float]) -> None:
    drawn = line_chart([ChartSeries("x", [(float(n), v) for n, v in enumerate(values)])], "step")
    assert 'class="line' in drawn
    assert "nan" not in drawn
    assert len(drawn) < 12_000


@pytest.mark.parametrize("values", [[1e-320, 1.0], [1.0, 1.7e308], [0.3, 2.5], [1e-3, 3e38] * 200])
def test_the_values_of_a_diverging_loss_can_be_drawn(values: list[float]) -> None:
    for chart in charts_of([{"step": n, "loss": loss} for n, loss in enumerate(values)]):
        labels = re.findall(r'class="left">([^<]*)<', chart.drawing)
        assert 2 <= len(labels) <= 10
        assert max(map(len, labels)) <= 10
        assert not re.search(r'd="[^"]*(nan|inf)', chart.drawing)


def test_every_metric_is_on_the_page(tmp_path: Path) -> None:
    splits = ("", "train_", "val_", "test_", "eval_", "valid_", "train/")
    names = [*(f"{split}f1" for split in splits), *(f"m{n}x" for n in range(60))]
    records = [{"step": n, "constant": 77.5, **dict.fromkeys(names, n)} for n in (1, 2)]
    write(tmp_path / "run", "metrics.jsonl", *records)
    text = page_of(tmp_path / "run")
    assert [name for name in names if name not in text and name.replace("_", " ") not in text] == []
    assert "constant77.5" in text
    assert "are left out" in text


def test_metrics_with_their_own_count_are_drawn_at_the_training_step() -> None:
    records: list[dict[str, float]] = []
    for step in range(1, 31):
        records.append({"step": step, "loss": 1 + 1 / step})
        records += [{"step": step // 10, "val_accuracy": step / 100}] * (step % 10 == 0)
    loss, accuracy = charts_of(records)
    assert "loss, step 30:" in loss.drawing
    assert re.findall(r"accuracy, step (\d+)", accuracy.drawing) == ["10", "20", "30"]


def test_a_metric_cannot_replace_the_title_or_our_figures(tmp_path: Path) -> None:
    run, names = tmp_path / "mine", ("job", "seconds", "steps", "world_size", "non_finite")
    reporter = Reporter(run, 0, 1)
    reporter.report(dict.fromkeys(names, 4711), 1, show=False)
    reporter.close(complete=True)
    summary = json.loads((run / "summary.json").read_text())
    assert all(summary.get(name) != 4711 == summary[f"reported_{name}"] for name in names)
    assert "peak host memory" in page_of(run)
    write(run, "summary.json", {"job": 4711})  # As earlier releases wrote it.
    page_of(run)
    assert "<h1>mine</h1>" in (tmp_path / "page.html").read_text()


def test_deeply_nested_files_are_reported_as_corrupt(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    for name in ("metrics.jsonl", "summary.json", "options.json", "starts.jsonl", "submit.json"):
        (tmp_path / "run" / name).write_text("[" * 100_000 + "\n")
    assert "nested too deeply" in page_of(tmp_path / "run")


def test_a_bundled_job_shows_its_checkpoints_and_explains_its_settings(tmp_path: Path) -> None:
    run = tmp_path / "run"
    shutil.copytree(Path(__file__).parents[2] / "golden" / "release_92707bf" / "run", run)
    epochs = [{"epoch": n, "lr": 0.1 / n, "val_accuracy": n / 8} for n in (1, 2)]
    write(run, "metrics.jsonl", *epochs)
    write(run, "options.json", {"lr": 0.04, "comm": "auto"})
    write(run, "summary.json", {"comm": "mpi"})
    text = page_of(run)
    for part in ("step 60", "mpi (chosen by auto)", "lr setting (0.04)", "val accuracy0.25"):
        assert part in text


@pytest.mark.parametrize(
    "shown", ["--max-tokens 512", "--tokens-per-step=4M", "--eos-token END", "--pad_token_id 0"]
)
def test_tokens_of_a_language_model_are_not_secrets(shown: str) -> None:
    assert redact_command(shown.split()) == shown


@pytest.mark.parametrize(
    "command",
    [
        *("--token 1234", "--hf-token=1234", "--auth-tokens a1234", "--password -1234"),
        *("--env HF_TOKEN=1234", "--db=postgres://me:1234@db/x", "--aws-access-key 1234"),
    ],
)
def test_secrets_are_hidden(command: str) -> None:
    assert "1234" not in redact_command(command.split())


def test_the_throughput_is_that_of_the_run_and_not_of_its_last_steps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = tmp_path / "run"
    write(run, "metrics.jsonl", {"step": 2, "loss": 1, "steps_per_second": 62.4})
    assert "latest throughput" in page_of(run)
    monkeypatch.setattr("hpc_dl.cli.report.read_goodput", lambda _: Goodput(1.0, {}, 5.62))
    text = page_of(run)
    assert "5.62 steps/s" in text
    assert "62.4 steps/s" not in text
