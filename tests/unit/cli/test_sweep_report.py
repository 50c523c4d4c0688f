"""``hpc-dl sweep``: the values of ``--grid``, and the ranking of the results."""

import csv
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from hpc_dl.cli import main
from hpc_dl.cli.sweep import grid
from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm.record import Record
from hpc_dl.observe.reporter import Reporter

pytestmark = pytest.mark.system


NAN = float("nan")


@pytest.mark.parametrize(
    "values",
    [
        ["[64,64]", "[128,128]"],
        ["(0.9, 0.99)", "(0.8,0.9)", "none"],
        ['{"a":[1,2],"b":3}', "{}"],
        ['"a,b"', "'c,(d'", "it's"],
        [":)", "x"],
    ],
    ids=str,
)
def test_commas_inside_a_value_do_not_split_it(values: list[str]) -> None:
    assert grid([f"x={','.join(values)}"]) == [{"x": value} for value in values]


def test_a_comma_can_be_escaped_and_a_bracket_must_be_closed() -> None:
    assert grid([r"gpus=0\,1,2"]) == [{"gpus": "0,1"}, {"gpus": "2"}]
    for text in ("x=[1,2", 'x="a,b'):
        with pytest.raises(OptionError, match="unclosed"):
            grid([text])


def make_sweep(run: Path, tasks: dict[str, Sequence[float]], metric: str = "val_loss") -> None:
    """Write a sweep over ``tag``; a task with fewer than two values is unfinished."""
    settings = tuple({"tag": tag} for tag in tasks)
    Record(("1",), ("t.py",), "generic-cpu", "array", {}, settings).write(run)
    for number, values in enumerate(tasks.values()):
        reporter = Reporter(run / str(number), 0, 1)
        for step, value in enumerate(values, 1):
            reporter.report({metric: value}, step, show=False)
        reporter.close(complete=len(values) > 1)


def report(run: Path, *options: str) -> Result:
    return CliRunner().invoke(main, ["sweep", "report", str(run), *options], catch_exceptions=False)


def read_csv(run: Path, *columns: str) -> list[tuple[str, ...]]:
    with (run / "sweep.csv").open(encoding="utf-8") as file:
        return [tuple(row[name] for name in columns) for row in csv.DictReader(file)]


def test_complete_runs_come_first_and_diverged_ones_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("hpc_dl.cli.compare.comparison", lambda *_: None)  # Drawing is slow.
    tasks = {"nan": [0.1, NAN], "queued": [], "early": [0.2], "worse": [1, 0.5], "best": [1, 0.4]}
    make_sweep(tmp_path, tasks)  # type: ignore[arg-type]
    monkeypatch.setenv("PATH", "")  # Without Slurm, the files decide.
    assert report(tmp_path).exit_code == 0
    assert read_csv(tmp_path, "tag") == [(tag,) for tag in tasks]
    assert "diverged" in report(tmp_path, "--metric", "val_loss", "--lowest").output
    assert read_csv(tmp_path, "tag", "val_loss", "state") == [
        ("best", "0.4", "finished"),
        ("worse", "0.5", "finished"),
        ("early", "0.2", "not finished"),
        ("queued", "", "not finished"),
        ("nan", "0.1", "diverged"),
    ]
    unknown = report(tmp_path, "--metric", "val_los", "--lowest")
    assert unknown.exit_code == 2
    assert "did you mean 'val_loss'" in unknown.output
    page = CliRunner().invoke(main, ["report", str(tmp_path)], catch_exceptions=False)
    assert "5 tasks: 2 complete, 2 not finished, 1 diverged" in page.output
    assert "hpc-dl sweep report" in page.output


@pytest.mark.slow
def test_settings_stay_text_in_the_table_the_figure_and_spreadsheets(tmp_path: Path) -> None:
    tags = ["=1+1", "@SUM(A1)", "-2+3", "$SCRATCH/a_b_c/$USER", "[/bold]", "-1e-3", "x" * 400]
    make_sweep(tmp_path, {tag: [0, -n] for n, tag in enumerate(tags)}, metric="$r_a_b$")
    done = report(tmp_path, "--metric", "$r_a_b$", "--highest")
    assert "ranked by the highest $r_a_b$" in done.output
    assert "[/bold]" in done.output
    assert [tag for (tag,) in read_csv(tmp_path, "tag")] == [f"'{t}" for t in tags[:3]] + tags[3:]
    assert (tmp_path / "sweep.png").read_bytes().startswith(b"\x89PNG")


def task_arguments(script: str, index: int) -> list[str]:
    """Run the part of a job script that selects a task's settings."""
    part = script[script.index("\nrun=") : script.index("export HPC_DL_TASK=")]
    text = f'SLURM_ARRAY_TASK_ID={index}\n{part}\nprintf "%s\\n" "${{settings[@]}}"'
    done = subprocess.run(["bash", "-c", text], capture_output=True, text=True, timeout=60)
    return done.stdout.splitlines()


@pytest.fixture
def dry_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Result]:
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    return lambda text: CliRunner().invoke(main, ["sweep", "train.py", "--dry-run", *text.split()])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "second"),
    [
        ("--grid model.optimizer.lr=1,2", ["--model.optimizer.lr=2"]),
        ("--grid lr=1,2 -- tags=a,b", ["--lr=2"]),
        ("--hydra --grid model.lr=1,2 --grid +seed=3", ["model.lr=2", "+seed=3"]),
        ("model.lr=1,2 trainer=ddp sizes=[1,2]", ["model.lr=2"]),
        (r"--hydra db/engine@x=a,b\,c -- --multirun", [r"db/engine@x=b\,c"]),
    ],
)
def test_dotted_names_and_overrides_reach_the_script(
    dry_run: Callable[[str], Result], typed: str, second: list[str]
) -> None:
    done = dry_run(typed)
    assert done.exit_code == 0, done.output
    assert "--array=0-1\n" in done.stdout
    assert task_arguments(done.stdout, 1) == second
    assert ("hydra.run.dir=" in done.stdout) == ("--hydra" in typed)
    assert "--multirun" not in done.stdout


@pytest.mark.parametrize(
    ("typed", "remedy"),
    [("--grid +a=1,2", "add --hydra"), ("a=range(1,4)", "list the values"), ("a=1", "--grid")],
)
def test_unclear_sweeps_are_refused(
    dry_run: Callable[[str], Result], typed: str, remedy: str
) -> None:
    done = dry_run(typed)
    assert done.exit_code != 0
    assert remedy in done.output


def test_a_large_grid_takes_one_line_per_option(dry_run: Callable[[str], Result]) -> None:
    texts = ["a=1,2,3", "b=x,X,$y,*", "c=0", "d=7,8"]
    script = dry_run(" ".join(f"--grid {text}" for text in texts)).stdout
    assert script.count("--a=1") == 1
    for index, task in enumerate(grid(texts)):
        assert task_arguments(script, index) == [f"--{key}={value}" for key, value in task.items()]
    assert task_arguments(script, 24) == ["there is no task 24"]
