"""What submit, status, logs, top and report say about a job."""

import json
import os
import pty
import re
import sys
import time
from pathlib import Path

import pytest
from rich.console import Console

from hpc_dl.cli import top
from hpc_dl.cli.report import read_page
from hpc_dl.cli.run_health import describe_goodput
from hpc_dl.cli.run_status import progress
from hpc_dl.core.step_clock import StepTimes
from hpc_dl.health.memory import NodeMemoryUsage
from hpc_dl.launch.restarts.ending import Ending, write_ending
from hpc_dl.observe import heartbeat
from hpc_dl.observe.heartbeat import POSITION, HeartbeatWriter, RunPosition, read_heartbeats
from hpc_dl.observe.step_times import Line
from unit.launch.test_slurm_submission import here, hpc_dl, write_history  # noqa: F401

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("here")]


def test_the_help_of_submit_has_sections() -> None:
    text = hpc_dl("submit", "--help").output
    words = ("Resources:", "--nodes INT", "Scheduling:", "--qos", "Code and data:", "--stage-env")
    places = [text.index(f"  {word}" if word[0] == "-" else word) for word in words]
    assert places == sorted(places)


@pytest.mark.parametrize("option", ["--exclusive", "--mail-type=END", "--output=x.log", "-o"])
def test_an_unknown_option_may_be_one_of_sbatch(option: str) -> None:
    done = hpc_dl("submit", "train.py", option)
    assert done.exit_code == 2
    assert f"--sbatch-arg={'--output' if option == '-o' else option}" in done.output


def test_a_gpu_with_a_single_core_is_pointed_out() -> None:
    def warns(*options: str) -> bool:
        return "one CPU core" in hpc_dl("submit", "train.py", "--dry-run", *options).output

    assert warns("--gres", "gpu:1")
    assert not warns()
    assert not warns("--gres", "gpu:1", "--cpus-per-task", "1")
    assert not warns("--gres", "gpu:1", "--cpus-per-gpu", "1")


def test_the_hint_for_an_array_names_a_task() -> None:
    done = hpc_dl("submit", "train.py", "--array", "3-5", "--run-dir", "run")
    assert "hpc-dl logs -f run --task 3" in done.output


def test_a_job_that_a_rank_submits_works_in_the_project(monkeypatch: pytest.MonkeyPatch) -> None:
    project, top = Path.cwd(), Path.cwd() / ".hpc-dl" / "1"
    Path(f"{top}{project}").mkdir(parents=True)
    monkeypatch.chdir(f"{top}{project}")
    monkeypatch.setenv("HPC_DL_MIRROR", str(top))
    script = hpc_dl("submit", os.path.abspath("train.py"), "--dry-run").output
    assert f"--chdir={project}\n" in script
    assert ".hpc-dl" not in script


def test_a_progress_bar_is_one_line_of_the_log() -> None:
    bar = "".join(f"\r{number}/100" for number in range(100))
    Path("job.log").write_bytes(f"first\n{bar}\nsecond\r\n{bar}".encode())
    assert hpc_dl("logs", ".", "-n", "4").stdout_bytes == Path("job.log").read_bytes()


def test_no_time_is_estimated_from_an_earlier_start() -> None:
    def shown(age: float, rate: float) -> str:
        position = RunPosition(94, 100, rate, time.time() - age)
        Path(POSITION).write_text(json.dumps(position._asdict()))
        return progress(Path(), running=True)

    Path("slurm").mkdir()
    Path("slurm/history").write_text(f"{int(time.time()) - 1000} 101 1 started on n1\n")
    assert shown(0, 1e-4).endswith(" left")
    assert shown(2000, 1e-4) == shown(500, 1.0) == "94 %"


@pytest.mark.parametrize(
    ("message", "cause", "last", "state"),
    [
        ("saved", "cancel", "saved; Slurm ends the job", "checkpointed and cancelled"),
        ("saved", "time limit", "saved; requeued", "checkpointed, waiting to resume"),
        ("lost n1", "node failure", "lost n1; requeued", "requeued, waiting to resume"),
        ("saved; not requeued", "signal", "saved; not requeued", "checkpointed and stopped"),
    ],
)
def test_the_report_says_whether_a_job_will_resume(
    message: str, cause: str, last: str, state: str
) -> None:
    write_history(Path(), "", last)
    kind = "failed" if cause == "node failure" else "stopped"
    write_ending(".", Ending(kind, 75, message, cause))
    page = read_page(Path())
    assert (page.state, page.state_class) == (state, "")


def test_few_node_hours_have_no_exponent() -> None:
    class Short:
        node_hours, fractions = 8.781e-05, dict[str, float]()

    assert describe_goodput(Short) == "0.000088 node-hours"


def test_top_cuts_nothing_at_80_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat.socket, "gethostname", lambda: "nid001234")
    HeartbeatWriter(Path(), 0, 1).step(123456, lambda: {"staleness": 3})
    times = Line(1.0, 9, 9, (StepTimes(1, 0.31, 0.42, 0.1, 0.17),), None, ("nid001234",))
    console = Console(width=80, record=True)
    beats = [beat._replace(images_per_second=1234.5) for beat in read_heartbeats(Path())]
    console.print(top.make_table(beats, time.time(), times=times))
    text = console.export_text()
    assert "\N{HORIZONTAL ELLIPSIS}" not in text
    assert all(word in text for word in ("nid001234", "reduction", "staleness", "heartbeat"))


def screen_with_memory(monkeypatch: pytest.MonkeyPatch, device: int, width: int) -> list[str]:
    largest = "rank 1 (pid 156123), with 30.0 GB"
    node = NodeMemoryUsage("h1", 2 * 10**11, 5 * 10**11, 3 * 10**11, "physical memory", largest)
    node = node._replace(device_used=device, device_peak=device, device_total=device)
    monkeypatch.setattr(top, "read_memory", lambda run: [node])
    console = Console(width=width, record=True)
    console.print(top._read_screen(Path(), [], False))
    return console.export_text().splitlines()


def test_top_sets_the_memory_table_and_its_headings_apart(monkeypatch: pytest.MonkeyPatch) -> None:
    _, blank, headings, *_ = screen_with_memory(monkeypatch, 0, 90)
    assert not blank
    assert re.split("  +", headings.strip())[:3] == ["node", "host memory", "peak"]


def test_top_cuts_no_memory_of_gpus_at_80_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    words = " ".join(screen_with_memory(monkeypatch, 85 * 10**9, 80)).split()
    assert {"capacity", "largest", "process", "156123),", "with"} <= set(words)


@pytest.mark.parametrize("command", ["status", "logs", "top", "report"])
def test_without_a_run_the_job_may_still_be_queued(command: str) -> None:
    done = hpc_dl(command)
    assert done.exit_code == 2
    assert "only once it has started" in done.output


def test_logs_explains_that_the_only_run_was_launched() -> None:
    Path("runs/a/health").mkdir(parents=True)
    assert "runs/a has no log" in hpc_dl("logs").output


@pytest.mark.parametrize(("command", "remedy"), [("cancel", "Ctrl-C"), ("resume", "same command")])
def test_a_launched_run_is_no_slurm_job(command: str, remedy: str) -> None:
    Path("runs/a/health").mkdir(parents=True)
    done = hpc_dl(command, "runs/a")
    assert done.exit_code == 2
    assert remedy in done.output


def test_q_ends_top(monkeypatch: pytest.MonkeyPatch) -> None:
    keyboard, terminal = pty.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal) as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        with top._keyboard() as quits:
            assert not quits(0.01)
            keys.write(b"xq")
            assert quits(240)
