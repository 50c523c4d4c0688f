"""The life of a run: submit, train, signal, requeue, cancel, copy, move, resume and finish.

The commands, the job script, the supervisor and the Checkpointer are real, and `scheduler` stands
in for Slurm. `run_model` says which weights each start must begin with. A command or a start that
the model rules out must be refused with one of our errors, and must change nothing.
"""

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from hpc_dl.checkpoint import Store
from hpc_dl.cli import main
from hpc_dl.launch.restarts.policy import MAX_UNSAVED_STARTS, UNDECLARED
from hpc_dl.launch.slurm import cancellation, record

from .exploring import SECONDS, count, explore
from .run_model import EVERY, NAMED, OWN, SHARED, Author, Run, Saved, may_continue
from .scheduler import Scheduler, search_path

pytestmark = pytest.mark.system

SCRIPT = Path(__file__).with_name("lockstep_script.py").read_text()
NAMES = ("a", "b", "c", "d")
#: The ways in which a start ends after a signal that leaves it time to save.
POLITE = ("warning", "time limit", "preemption", "requeue", "cancel")
#: The entries of a run directory that change while its job waits for an order.
LIVE = ("health", "job.log", "goodput")
KILLS = ("killed rank", "node failure", "killed job")

#: Selects one of the runs that a rule applies to, counted from the one that was used last.
picks = st.integers(0, 3)
#: The steps that a job trains at once. With None it stays in the queue.
first_steps = st.sampled_from([4, 1, 3, None, 0])
submissions = {
    "place": st.sampled_from([OWN, SHARED, NAMED]),
    "rate": st.sampled_from([1, 2]),
    "size": st.sampled_from([1, 1, 1, 2]),
}


class RunLife(RuleBasedStateMachine):
    """A project with a script, and a user who starts up to four runs of it."""

    def __init__(self) -> None:
        super().__init__()
        # The path of pytest's temporary directory is too long for a socket.
        self.folder = Path(tempfile.mkdtemp(prefix="life-")).resolve()
        self.project = self.folder / "project"
        self.project.mkdir()
        (self.project / "train.py").write_text(SCRIPT)
        self.scheduler = Scheduler(self.folder)
        self.version = self.dataset = 0
        self.runs: list[Run] = []
        self.shared = Saved()

    def teardown(self) -> None:
        self.scheduler.close()
        shutil.rmtree(self.folder)

    # --- what the user does ---------------------------------------------------------------

    @initialize(**submissions)
    def begin(self, place: str, rate: int, size: int) -> None:
        self.submit("a", place, rate, size, steps=4)

    @rule(name=st.sampled_from(NAMES), steps=first_steps, **submissions)
    def submit(self, name: str, place: str, rate: int, size: int, steps: int | None) -> None:
        """Submit a new run, or a job that takes over the directory of an unfinished one."""
        run = next((run for run in self.runs if run.name == name), None)
        where = {OWN: [], NAMED: [f"--out=runs/{name}/named"], SHARED: ["--shared"]}[place]
        words = ["submit", "train.py", f"--run-dir=runs/{name}", f"--tasks-per-node={size}"]
        words += ["--set=preflight=false", "--", f"--every={EVERY}", f"--rate={rate}", *where]
        if run is not None and (run.job or run.has_finished):
            self.refused(words, "uses" if run.job else "finished")
            return
        if run is None:
            run = Run(name)
            self.runs.insert(0, run)
        run.place, run.rates, run.size = place, (rate,), size
        run.version, run.dataset = self.version, self.dataset
        self.queue(run, words, steps)

    @rule()
    def edit_the_script_and_the_shell(self) -> None:
        self.version += 1
        self.dataset += 1
        edited = SCRIPT.replace("VERSION = 0", f"VERSION = {self.version}")
        (self.project / "train.py").write_text(edited)
        for run in self.runs:
            run.events.add("edit")

    @rule(
        pick=picks,
        change=st.sampled_from(["", "size", "rate", "--code=current", "--code=submitted"]),
        steps=first_steps,
    )
    def resume(self, pick: int, change: str, steps: int | None) -> None:
        run = self.choose(pick, self.idle() + self.active())
        size = 3 - run.size if change == "size" else run.size
        rates = (*run.rates, run.rates[-1] + 1) if change == "rate" else run.rates
        version = self.version if change == "--code=current" else run.version
        options = {
            "": [],
            "size": [f"--tasks-per-node={size}"],
            "rate": ["--", f"--rate={rates[-1]}"],
        }
        words = ["resume", f"runs/{run.name}", *options.get(change, [change])]
        is_ambiguous = run.version != self.version and not change.startswith("--code")
        if run.job:
            self.refused(words, "uses")
        elif run.has_finished and (rates, version) == (run.rates, run.version):
            self.refused(words, "finished")
        elif is_ambiguous and " failed " in self.call(["status", f"runs/{run.name}"])[1]:
            self.refused(words, "--code")
        else:
            run.events.add("resume on another size" if size != run.size else "resume")
            run.size, run.rates, run.version, run.has_finished = size, rates, version, False
            self.queue(run, words, steps)

    @rule(pick=picks)
    def cancel(self, pick: int) -> None:
        run = self.choose(pick, self.active() + self.idle())
        if run.job is None:
            self.refused(["cancel", f"runs/{run.name}"], "cancel")
            return
        # The ranks step only on our orders, so the user ends the wait for their save with Ctrl-C.
        clock = mock.Mock(monotonic=lambda: 0, sleep=mock.Mock(side_effect=KeyboardInterrupt))
        with self.undisturbed(but=run), mock.patch.object(cancellation, "time", clock):
            code, output = self.call(["cancel", f"runs/{run.name}"])
        assert (code, self.scheduler.cancelled_jobs()) == (0, [run.job]), output
        if run.job.is_running:
            self.stop_politely(run, "cancel")
        else:
            run.job.set_state("CANCELLED")
            run.job = None

    @precondition(lambda self: self.free_names())
    @rule(pick=picks, steps=first_steps)
    def copy(self, pick: int, steps: int | None) -> None:
        """Copy a run in whichever state it is, and resume the copy unless ``steps`` is None."""
        original = self.choose(pick, self.runs)
        copy = original.copy(self.free_names()[0])
        if original.weights is not None:
            copy.events.add("copy of a running job")
        # The monitor of a running job may remove a temporary file, of which cp then complains.
        command = ["cp", "-a", self.directory(original), self.directory(copy)]
        subprocess.run(command, check=original.job is None, timeout=60)
        self.runs.insert(0, copy)
        if steps is not None:
            self.resume(0, "", steps)

    @precondition(lambda self: self.free_names() and self.idle())
    @rule(pick=picks, to=picks, steps=first_steps)
    def move(self, pick: int, to: int, steps: int | None) -> None:
        """Rename a run whose job has ended, and resume it unless ``steps`` is None."""
        run, names = self.choose(pick, self.idle()), self.free_names()
        former, run.name = self.directory(run), names[to % len(names)]
        former.rename(self.directory(run))
        run.events.add("move")
        if steps is not None:
            self.resume(0, "", steps)

    @precondition(lambda self: not self.active())
    @rule(pick=picks, steps=first_steps)
    def move_the_project(self, pick: int, steps: int | None) -> None:
        """Rename the project while no job is queued, and resume a run unless ``steps`` is None."""
        self.project = self.project.rename(f"{self.project}x")
        if self.shared.author is not None:  # No run is where it has saved any longer.
            self.shared.author = self.shared.author._replace(name="")
        for run in self.runs:
            run.events.add("move of the project")
        if steps is not None:
            self.resume(pick, "", steps)

    # --- what the job and the scheduler do ------------------------------------------------

    @precondition(lambda self: self.active())
    @rule(pick=picks, steps=st.integers(1, EVERY + 1))
    def train(self, pick: int, steps: int) -> None:
        run = self.choose(pick, self.active())
        if self.restore(run):
            with self.undisturbed(but=run):
                for _ in range(steps):
                    self.step(run, "step")

    @precondition(lambda self: self.active())
    @rule(pick=picks, how=st.sampled_from(POLITE[:-1]), steps=first_steps)
    def interrupt(self, pick: int, how: str, steps: int | None) -> None:
        """Ask a job to stop. One that was queued gets the signal before it has a Checkpointer."""
        run = self.choose(pick, self.active())
        self.start(run)
        self.stop_politely(run, how)
        self.go_on(run, steps)

    @precondition(lambda self: self.active())
    @rule(pick=picks, how=st.sampled_from(KILLS), in_a_save=st.booleans(), steps=first_steps)
    def kill(self, pick: int, how: str, in_a_save: bool, steps: int | None) -> None:
        run = self.choose(pick, self.active())
        if not self.restore(run):
            return
        job, saved = run.job, self.saved(run)
        with self.undisturbed(but=run):
            # The model could not tell who owns the shared directory after that.
            if in_a_save and run.place != SHARED:
                while (len(run.weights) + 1) % EVERY:
                    self.step(run, "step")
                earlier = saved.candidates
                self.step(run, "step and save in the background")
                saved.candidates = earlier + saved.candidates
            if how == "killed rank":
                os.kill(job.ranks[-1], signal.SIGKILL)
            else:
                job.signal_all(signal.SIGKILL)
            assert job.wait() != 0, job.log()
        assert not job.take_mark("requeued"), job.log()
        if how == "node failure":
            job.restarts += 1
        self.end(run, how, "PENDING" if how == "node failure" else "FAILED")
        self.go_on(run, steps)

    @precondition(lambda self: self.active())
    @rule(pick=picks)
    def finish(self, pick: int) -> None:
        run = self.choose(pick, self.active())
        if not self.restore(run):
            return
        with self.undisturbed(but=run):
            self.step(run, "step")
            assert run.job.order("finish") == {"finished": True}
            assert run.job.wait() == 0, run.job.log()
        assert not run.job.take_mark("requeued")
        self.note_save(run)
        run.has_finished, run.unsaved_starts = True, 0
        self.end(run, "finish", "COMPLETED")

    @invariant()
    def nothing_that_was_saved_is_lost(self) -> None:
        places = {self.project / "shared": self.shared}
        for run in self.runs:
            places[self.directory(run) / "checkpoints"] = run.saved[OWN]
            places[self.directory(run) / "named"] = run.saved[NAMED]
        for folder, saved in places.items():
            entries = Store(folder).entries() if folder.exists() else []
            assert (entries[0].step if entries else 0) in map(len, saved.candidates), folder
        count("steps")

    # --- the phases of a job --------------------------------------------------------------

    def queue(self, run: Run, words: list[str], steps: int | None) -> None:
        """Run a command that must queue one job, and let that train."""
        with self.undisturbed(but=run):
            code, output = self.call(words)
        assert code == 0, output
        [run.job] = self.scheduler.new_jobs()
        self.go_on(run, steps)

    def go_on(self, run: Run, steps: int | None) -> None:
        if run.job is not None and steps is not None:
            self.train(self.active().index(run), steps)

    def start(self, run: Run) -> None:
        if not run.job.is_running:
            with self.undisturbed(but=run):
                run.job.start()
            count("starts")

    def restore(self, run: Run) -> bool:
        """Let a job open its checkpoints unless it has; return whether it may train on."""
        if run.weights is not None:
            return True
        self.start(run)
        saved, allowed = self.saved(run), {True}
        if run.place == SHARED:
            is_in_use = any(x.place == SHARED and x.weights is not None for x in self.runs)
            allowed = {False} if is_in_use else may_continue(run, saved.author)
        with self.undisturbed(but=run):
            answer = run.job.order("restore")
            assert ("refusal" not in answer) in allowed, (run.name, answer)
            if "refusal" in answer:
                assert run.job.wait() != 0
                assert not run.job.take_mark("requeued"), run.job.log()
                count("refused start")
                run.unsaved_starts = 0
                self.end(run, "refusal", "FAILED")
                return False
        assert answer["weights"] in saved.candidates, run.job.log()
        assert answer["step"] == len(answer["weights"])
        run.weights, saved.candidates = answer["weights"], [answer["weights"]]
        for event in run.events if run.weights else ():
            count(f"continued after: {event}")
        run.events = set()
        return True

    def step(self, run: Run, order: str) -> bool:
        """Let a job take a step, and return whether it has then saved and stopped."""
        run.weights = [*run.weights, run.next_row()]
        answer = run.job.order(order)
        has_stopped = answer == {"stopped": True} and order == "step when asked to stop"
        assert has_stopped or answer == {"step": len(run.weights), "weights": run.weights}
        if has_stopped or len(run.weights) % EVERY == 0:
            self.note_save(run)
        return has_stopped

    def stop_politely(self, run: Run, how: str) -> None:
        """Signal a running job as Slurm does, and check that it keeps every step."""
        job = run.job
        if how == "requeue":
            job.restarts += 1
        if how == "warning":
            job.warn()
            if not self.restore(run):
                return
        else:
            details = {"time limit": "Reason=TimeLimit", "preemption": "PreemptTime=2030-01-01"}
            job.set_state("COMPLETING", details.get(how, ""))
            job.signal_all(signal.SIGTERM)
        with self.undisturbed(but=run):
            if run.weights is None:  # Without a Checkpointer, SIGTERM ends the script.
                run.unsaved_starts += 1
            else:
                # The ranks agree on a stop about once a second, and at the latest when they save.
                assert any(self.step(run, "step when asked to stop") for _ in range(EVERY))
                run.unsaved_starts = 0
            job.wait()
        assert job.take_mark("cancelled") == (how == "cancel"), job.log()
        is_requeued = job.take_mark("requeued")
        if how in ("cancel", "requeue"):
            assert not is_requeued, job.log()
        elif how == "time limit" and run.weights is None and UNDECLARED in job.log():
            run.unsaved_starts = 0  # Its whole time has passed without a Checkpointer.
        else:
            assert is_requeued or run.unsaved_starts >= MAX_UNSAVED_STARTS, job.log()
        if is_requeued:
            job.restarts += 1
        self.end(run, how, "PENDING" if is_requeued or how == "requeue" else "CANCELLED")

    def end(self, run: Run, event: str, state: str) -> None:
        run.job.set_state(state)
        run.events.add(event)
        run.weights = None
        if state != "PENDING":
            run.job = None
        _, status = self.call(["status", f"runs/{run.name}"])
        assert (" finished " in status) == run.has_finished, status

    def note_save(self, run: Run) -> None:
        saved = self.saved(run)
        saved.candidates, saved.author = [run.weights], Author(run, run.name, run.rates)

    # --- commands and files ---------------------------------------------------------------

    def call(self, words: list[str]) -> tuple[int, str]:
        """Run ``hpc-dl`` in the user's shell, and return its exit code and output."""
        shell = {"PATH": search_path(self.scheduler), "DATASET": str(self.dataset)}
        with chdir(self.project):
            result = CliRunner().invoke(main, words, env=shell, catch_exceptions=False)
        return result.exit_code, result.output

    def refused(self, words: list[str], reason: str) -> None:
        with self.undisturbed():
            code, output = self.call(words)
        assert code != 0, output
        assert output.startswith("Error: "), output
        assert reason in output, output
        assert not self.scheduler.new_jobs()
        assert not self.scheduler.cancelled_jobs()
        count(f"refused: {words[0]} ({reason})")

    @contextmanager
    def undisturbed(self, but: Run | None = None) -> Iterator[None]:
        """Check that a block changes no file of any other run, and creates no further run."""
        others = [run for run in self.runs if run is not but]
        before = {file for run in others for file in self.files(run)}
        yield
        after = {file for run in others for file in self.files(run)}
        assert not sorted({str(path) for path, _ in before ^ after})
        assert set(os.listdir(self.project / "runs")) == {run.name for run in self.runs}

    def files(self, run: Run) -> Iterator[tuple[Path, bytes]]:
        """Yield the files of a run, apart from those that a waiting job updates by itself."""
        is_running = run.job is not None and run.job.is_running
        for top in self.directory(run).iterdir():
            if not (is_running and top.name in LIVE):
                paths = (top, *top.rglob("*"))
                yield from ((path, path.read_bytes()) for path in paths if path.is_file())

    def directory(self, run: Run) -> Path:
        return self.project / "runs" / run.name

    def saved(self, run: Run) -> Saved:
        return self.shared if run.place == SHARED else run.saved[run.place]

    def choose(self, pick: int, runs: list[Run]) -> Run:
        """Return one of some runs, and make it the one that was used last."""
        run = runs[pick % len(runs)]
        self.runs.remove(run)
        self.runs.insert(0, run)
        return run

    def active(self) -> list[Run]:
        return [run for run in self.runs if run.job is not None]

    def idle(self) -> list[Run]:
        return [run for run in self.runs if run.job is None]

    def free_names(self) -> list[str]:
        return [name for name in NAMES if all(run.name != name for run in self.runs)]


class Tour(RunLife):
    """One life that is written by hand, because CI has the time for only a few drawn ones."""

    @initialize()
    def begin(self) -> None:
        self.submit("a", NAMED, rate=1, size=1, steps=4)
        self.resume(0, "", None)
        self.edit_the_script_and_the_shell()
        self.copy(0, steps=2)  # b trains beside a, and is now the run that the rules pick.
        self.interrupt(0, "warning", steps=1)
        self.cancel(0)
        self.move(0, to=0, steps=None)
        self.resume(0, "size", steps=1)
        self.kill(0, "node failure", in_a_save=True, steps=None)
        self.finish(0)
        self.resume(0, "", None)
        self.interrupt(0, "time limit", steps=1)  # This is a again.
        self.cancel(0)
        self.move_the_project(0, steps=1)
        self.cancel(0)
        self.submit("b", SHARED, rate=1, size=1, steps=1)
        self.interrupt(0, "preemption", steps=2)
        self.kill(0, "killed rank", in_a_save=False, steps=None)
        self.submit("d", SHARED, rate=2, size=1, steps=1)


@pytest.fixture(autouse=True)
def _no_list_of_packages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Save the time that each submission takes to write ``environment.txt``."""
    monkeypatch.setattr(record, "describe_environment", lambda folder: "")


@pytest.mark.skipif(SECONDS > 0, reason="it is the same for every seed")
@pytest.mark.timeout(900)
def test_a_tour_of_the_life_of_a_run() -> None:
    totals = explore(Tour, examples=1, steps=1)
    events = ("warning", "time limit", "preemption", "cancel", "node failure", "edit", "move")
    for event in (
        *events,
        "move of the project",
        "copy of a running job",
        "resume on another size",
    ):
        assert totals[f"continued after: {event}"], event
    for refusal in ("refused: resume (uses)", "refused: resume (finished)", "refused start"):
        assert totals[refusal], refusal


@pytest.mark.timeout(900)
@pytest.mark.slow
def test_drawn_lives_of_runs() -> None:
    totals = explore(RunLife, examples=6, steps=12)
    continued = {event for event in totals if event.startswith("continued after")}
    assert totals["starts"] >= 8
    assert len(continued) >= 3, continued
