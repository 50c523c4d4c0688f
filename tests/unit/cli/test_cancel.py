"""``hpc-dl cancel`` asks for a save first, and calls scancel whatever becomes of that."""

import signal
from pathlib import Path

import pytest
from click.testing import CliRunner
from fake_slurm import Job, ranks

from hpc_dl.cli import main
from hpc_dl.cli.run_status import jobs_of
from hpc_dl.errors import LaunchError
from hpc_dl.launch.slurm import cancellation, jobs, record

pytestmark = pytest.mark.system

ASK = "--state=RUNNING --batch --signal=USR1"


@pytest.fixture
def cancel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that cancels a run, and returns the calls of scancel and the output."""

    def run(states, meanwhile=dict.clear, job="7", folder="", mark="cancel", seconds=60):
        calls = []

        def find(_job):
            if calls:
                meanwhile(states)
            return [jobs.SlurmJob(*item) for item in states.items()]

        record.Record((job,), ("a.py",), "", "train", {"warn_seconds": seconds}).write(tmp_path)
        (tmp_path / folder / "slurm/ranks").mkdir(parents=True)
        (tmp_path / folder / "slurm/ranks" / mark).touch()
        monkeypatch.setattr(cancellation, "POLL_INTERVAL", 0.01)
        monkeypatch.setattr(jobs, "find", find)
        monkeypatch.setattr(jobs, "call", lambda _, *words: calls.append(" ".join(words)))
        result = CliRunner().invoke(main, ["cancel", str(tmp_path)])
        assert result.exit_code == 0, result.output
        return calls, result.output

    return run


def test_pending_tasks_are_cancelled_before_the_running_ones_are_asked(cancel, tmp_path):
    states = {"7_0": "COMPLETED", "7_1": "RUNNING", "7_2-5%1": "PENDING"}
    calls, _ = cancel(states, job="7;alpha", folder="1")
    assert calls == [f"--clusters=alpha {x}" for x in ("--state=PENDING 7", f"{ASK} 7_1", "7")]
    assert (tmp_path / "1/slurm/ranks/cancel").read_text()


def test_only_the_first_component_of_a_heterogeneous_job_is_asked(cancel):
    assert cancel({"7": "RUNNING", "8": "RUNNING"})[0] == [f"{ASK} 7", "7"]


@pytest.mark.parametrize(
    ("state", "options"),
    [("PENDING", {}), ("RUNNING", {"mark": "stop"}), ("RUNNING", {"seconds": 0})],
    ids=["pending", "earlier supervisor", "no stop requests"],
)
def test_a_job_that_cannot_be_asked_is_cancelled_at_once(cancel, state, options):
    assert cancel({"7": state}, **options) == (["7"], "cancelled job 7\n")


def test_the_wait_is_bounded(cancel):
    calls, output = cancel({"7": "RUNNING"}, lambda _: None, seconds=0.05)
    assert calls == [f"{ASK} 7", "7"]
    assert "has not stopped" in output


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP, signal.SIGTERM])
def test_an_interrupted_wait_still_cancels(cancel, number):
    default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
    previous = signal.signal(number, default)  # The tests may run under nohup.
    try:
        assert cancel({"7": "RUNNING"}, lambda _: signal.raise_signal(number))[0][-1] == "7"
    finally:
        signal.signal(number, previous)


def test_a_failed_query_still_cancels(cancel):
    def fail(_states):
        raise LaunchError("no answer")

    calls, output = cancel({"7": "RUNNING"}, fail, seconds=0.1)
    assert calls[-1] == "7"
    assert output.count("no answer") == 1


def test_the_wait_outlasts_a_failed_query_and_polls_only_the_remaining_jobs(tmp_path, monkeypatch):
    record.Record(("7", "8", "9"), ("a.py",), "", "chain", {"warn_seconds": 60}).write(tmp_path)
    (tmp_path / "slurm/ranks").mkdir(parents=True)
    (tmp_path / "slurm/ranks/cancel").touch()
    answers = {"7": ["CANCELLED"], "8": ["RUNNING", None, "RUNNING", "CANCELLED"]}

    def find(job):
        if (state := answers[job].pop(0)) is None:
            raise LaunchError("no answer")
        return [jobs.SlurmJob(job, state)]

    monkeypatch.setattr(cancellation, "POLL_INTERVAL", 0.01)
    monkeypatch.setattr(jobs, "find", find)
    monkeypatch.setattr(jobs, "call", lambda *_: "")
    found = {job: [jobs.SlurmJob(job, "RUNNING" if job in answers else "PENDING")] for job in "789"}
    cancellation.save_before_cancel([tmp_path], found, print)
    assert answers == {"7": [], "8": []}


@pytest.fixture
def supervised(tmp_path, monkeypatch):
    """Return a function that records a supervised run in ./runs."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cancellation, "POLL_INTERVAL", 0.01)

    def write(name, *numbers, **settings):
        run = Path("runs", name)
        (run / "slurm/ranks").mkdir(parents=True)
        (run / "slurm/ranks/cancel").touch()
        record.Record(numbers, ("a.py",), "", record.OWN_SCRIPT, settings).write(run)

    return write


@pytest.mark.parametrize("stops", [True, False])
def test_the_wait_outlasts_a_failed_signal(supervised, monkeypatch, stops):
    """Slurm delivers the signal to a task, but reports an error while others are pending."""
    supervised("a", "7_1", warn_seconds=60 if stops else 0.05)
    states = ["RUNNING", "RUNNING", "CANCELLED"] if stops else ["RUNNING"] * 99

    def call(_, *words):
        if "--signal=USR1" in words:
            raise LaunchError("exit code 229")

    monkeypatch.setattr(jobs, "find", lambda job: [jobs.SlurmJob(job, states.pop(0))])
    monkeypatch.setattr(jobs, "call", call)
    output = CliRunner().invoke(main, ["cancel", "7_1"]).output
    assert "waiting up to" in output
    assert (not states) == stops
    assert ("exit code 229" in output) != stops


def test_each_task_of_a_supervised_array_is_asked_as_its_run_requires(supervised, monkeypatch):
    supervised("continued", "7_0", "9_0", warn_seconds=0, in_shell=True)
    supervised("exec", "7_1", warn_seconds=0.05)
    supervised("shell", "7_2", warn_seconds=0.05, in_shell=True)
    tasks = [jobs.SlurmJob(f"7_{n}", "RUNNING" if n else "COMPLETED") for n in range(3)]
    calls = []
    monkeypatch.setattr(jobs, "find", lambda _: tasks)
    monkeypatch.setattr(jobs, "call", lambda _, *words: calls.append(" ".join(words)))
    assert CliRunner().invoke(main, ["cancel", "7"]).exit_code == 0
    assert calls == [f"{ASK} 7_1", "7"]
    marked = [path.parts[1] for path in Path().glob("runs/*/*/*/cancel") if path.read_text()]
    assert sorted(marked) == ["exec", "shell"]


def test_a_task_does_not_stand_for_another_task_that_shares_its_run(supervised):
    supervised("shared", "7_1", "7_2", "9_2")
    assert jobs_of("7_1") == ("7_1",)
    assert jobs_of("7_2") == ("7_2", "9_2")
    assert jobs_of("runs/shared") == ("7_1", "7_2", "9_2")


@pytest.mark.parametrize("template", ["train", "chain", "elastic"])
@pytest.mark.parametrize("end", [ranks("saved"), ranks("finished"), "exit 1"])
def test_a_marked_job_cancels_itself_however_its_script_ends(tmp_path, template, end):
    job = Job(tmp_path)
    job.add_program("sleep", "exit 1")  # An elastic job then has no watchdog to wait for.
    ended = job.start(f'echo x >"$HPC_DL_RUN_DIR/slurm/ranks/cancel"; {end}', template)
    # The watchdog of an elastic job runs in the background, so its queries can come at any time.
    actions = [call for call in ended.calls.splitlines() if " show " not in call]
    assert actions[-1] == "scancel 7"
    assert "requeue" not in ended.calls
    assert ended.reason.endswith("; cancelled")
