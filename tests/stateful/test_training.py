"""Whatever a training script does, it gets the weights of plain torch, or an error on all ranks.

Hypothesis draws the options of an optimizer, and a sequence of the rules below. Each rule runs on
ranks that are threads (``training_script.py``) and on a reference (``training_reference.py``), and
their weights are then compared. If all ranks refuse a rule, the job restarts from its checkpoint.

To add a rule, give the script and the reference a method of the same name, and call ``both``. Use a
precondition only for what the manual forbids. ``exploring.py`` says how to search for longer.
"""

import functools
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import strategies as st
from hypothesis.internal.conjecture.engine import ConjectureRunner
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from hpc_dl.sync.zero import partition

from .exploring import count, explore
from .thread_job import RefusedError, ThreadJob
from .training_problem import FREEZABLE, OPTIMIZERS, Batch, Model, Options
from .training_reference import make_stage
from .training_script import STRATEGIES, Script

pytestmark = [
    pytest.mark.system,
    # Scripts that skip or restore steps call the scheduler in any order.
    pytest.mark.filterwarnings("ignore:.*lr_scheduler.step"),
    # Like Horovod, one rank warns of a `synchronize` whose gradients the model has since cleared.
    pytest.mark.filterwarnings("ignore:optimizer.step.. called without"),
]

EXAMPLES, STEPS = 40, 25

sizes = st.sampled_from([2, 3, 1, 4])
layers = st.frozensets(st.sampled_from(FREEZABLE), max_size=2)
branches = st.sampled_from(["all", "none", "rank 0", "separate"])
clearings = st.tuples(st.sampled_from(["optimizer", "model"]), st.sampled_from([True, False]))


@st.composite
def optimizer_options(draw: st.DrawFn) -> Options:
    """Draw options that ``DistributedOptimizer`` accepts together."""
    chosen: dict[str, Any] = {
        "optimizer": draw(st.sampled_from(list(OPTIMIZERS))),
        "two_groups": draw(st.booleans()),
        "scheduler": draw(st.booleans()),
        "uneven": draw(st.booleans()),
        "passes": draw(st.sampled_from([1, 2, 3])),
        "compression": draw(st.sampled_from([None, None, None, "topk"])),
    }
    kind = draw(st.sampled_from(["plain", "shard", "strategy"]))
    if kind == "strategy":
        chosen["strategy"] = draw(st.sampled_from(list(STRATEGIES)))
        chosen["every"] = draw(st.sampled_from([2, 3, 1]))
    else:
        chosen["buckets"] = draw(st.sampled_from([None, 1, 3]))
    if kind == "shard":
        chosen["shard"] = draw(st.sampled_from(["optimizer", "gradients"]))
    if chosen.get("shard") == "gradients":
        chosen["compression"] = None
    if kind == "plain":
        chosen["compression"] = draw(st.sampled_from([None, "topk", "horovod"]))
    return Options(**chosen)


class Saved(NamedTuple):
    """A checkpoint, with what a script would know when it resumes from it."""

    folder: Path
    number: int
    options: Options
    frozen: frozenset[str]
    expected: Any


RULES: list[str] = []


def action(**arguments: st.SearchStrategy) -> Callable[[Callable[..., None]], Any]:
    """Make a rule that is counted, and ends in a comparison or in a refusal and a restart."""

    def decorate(method: Callable[..., None]) -> Any:
        @functools.wraps(method)
        def run(self: "Training", **drawn: Any) -> None:
            count("steps")
            try:
                method(self, **drawn)
            except RefusedError as refusal:
                self.refusals.append(str(refusal))
                count(f"refused: {str(refusal)[:70]}")
                self.restart(self.size)
            else:
                count(f"compared after {method.__name__}")
            self.compare()

        RULES.append(method.__name__)
        return rule(**arguments)(run)

    return decorate


class Training(RuleBasedStateMachine):
    """A job, and the reference that it must equal."""

    def __init__(self) -> None:
        super().__init__()
        self.root = Path(tempfile.mkdtemp(prefix="hpc_dl-stateful-"))
        # Let ZeRO divide even the small tensors of this model by rows.
        self.patch = pytest.MonkeyPatch()
        self.patch.setattr(partition, "SMALL", 32)
        self.patch.setattr(partition, "MEDIUM", 32)
        self.job: ThreadJob | None = None
        self.saved: Saved | None = None
        self.state_dicts: dict[Options, tuple[Any, Any]] = {}
        self.refusals: list[str] = []
        self.tolerance = 1e-10
        self.batches = self.steps = 0

    @initialize(size=sizes, options=optimizer_options(), frozen=layers, rolls_back=st.booleans())
    def launch(self, size: int, options: Options, frozen: frozenset[str], rolls_back: bool) -> None:
        self.first_options, self.first_frozen, self.rolls_back = options, frozen, rolls_back
        self.restart(size)
        self.compare()

    # --- driving the job and the reference ----------------------------------------------

    @property
    def reference(self) -> Any:
        return self.stages[-1]

    @property
    def options(self) -> Options:
        return self.reference.options

    def on_ranks(self, function: Callable[[Script], Any]) -> list[Any]:
        return self.job.run(lambda rank: function(self.scripts[rank]))

    def both(self, *calls: tuple[Any, ...]) -> None:
        """Call methods, each given with its arguments. No rank waits between two of them."""

        def call_all(target: Any) -> None:
            for method, *arguments in calls:
                getattr(target, method)(*arguments)

        self.on_ranks(call_all)
        call_all(self.reference)

    def compare(self) -> None:
        for rank, weights in enumerate(self.on_ranks(Script.weights)):
            for name, expected in self.reference.weights(rank).items():
                error = float((weights[name] - expected).abs().max())
                assert error <= self.tolerance, f"{name} on rank {rank} is off by {error:.3g}"

    def batch(self, branch: str = "all", skipped_by: int | None = None) -> Batch:
        self.batches += 1
        return Batch(self.batches, self.steps, branch, skipped_by)

    def restart(self, size: int) -> None:
        """End the job as a crash does, and start one that resumes from the last checkpoint."""
        self.kill()
        saved, self.size = self.saved, size
        options = self.first_options if saved is None else saved.options
        self.frozen = self.first_frozen if saved is None else saved.frozen
        self.job = ThreadJob(size)
        self.scripts = self.job.run(lambda rank: Script(self.frozen))
        self.models = [Model(seed=0) for _ in range(size)]
        for model in self.models:
            model.freeze(self.frozen)
        self.stages = []
        self.add_stage(options, keep_previous=False)
        self.open_checkpoints(saved)

    def kill(self) -> None:
        if self.job is not None:
            try:
                self.on_ranks(Script.crash)
            finally:
                self.job.kill()
                self.job = None

    def add_stage(self, options: Options, keep_previous: bool) -> None:
        self.on_ranks(lambda script: script.add_optimizer(options, keep_previous))
        stage = make_stage(self.models, options)
        self.stages = [self.reference, stage] if keep_previous else [stage]
        if options.compression == "topk":
            self.tolerance = 1e-5  # It sends every entry, but as float32.

    def open_checkpoints(self, saved: Saved | None = None) -> None:
        """Resume from a checkpoint, or give the current optimizer a new directory."""
        self.folder = Path(tempfile.mkdtemp(dir=self.root)) if saved is None else saved.folder
        self.passes = 0
        numbers = self.on_ranks(lambda x: x.open_checkpoints(self.folder, self.rolls_back))
        self.number = 0 if saved is None else saved.number
        assert numbers == [self.number] * self.size
        if saved is not None:
            self.reference.restore(saved.expected)
        elif self.rolls_back:  # The Checkpointer has saved the start.
            self.note_checkpoint()

    def save(self) -> None:
        self.number += 1
        self.on_ranks(lambda script: script.save(self.number))
        self.note_checkpoint()

    def note_checkpoint(self) -> None:
        expected = self.reference.checkpoint()
        self.saved = Saved(self.folder, self.number, self.options, self.frozen, expected)

    def end_step(self) -> None:
        self.passes, self.steps, self.number = 0, self.steps + 1, self.number + 1
        self.on_ranks(lambda script: script.report_step(self.number))

    # --- whole steps --------------------------------------------------------------------

    @action(
        steps=st.sampled_from([1, 2, 3]), clearing=clearings, branch=branches, clip=st.booleans()
    )
    def train(self, steps: int, clearing: tuple[str, bool], branch: str, clip: bool) -> None:
        for _ in range(steps):
            # Only the optimizer can drop a step that has begun.
            self.both(("zero_grad", "optimizer" if self.passes else clearing[0], clearing[1]))
            self.both(*(("backward", self.batch(branch)) for _ in range(self.options.passes)))
            if clip:
                self.both(("clip", branch == "separate"))
            self.both(("step",))
            self.end_step()
            self.compare()

    @action(
        rank=st.sampled_from([0, -1]),
        passes=st.sampled_from(["all", "last"]),
        clip=st.sampled_from([None, "after synchronize", "at once"]),
    )
    def train_with_skipped_batch(self, rank: int, passes: str, clip: str | None) -> None:
        skipper = rank % self.size
        batches = [
            self.batch(skipped_by=skipper if passes == "all" else None)
            for _ in range(self.options.passes - 1)
        ]
        batches.append(self.batch(skipped_by=skipper))
        self.both(
            ("zero_grad", "optimizer", True),
            *(("backward", batch) for batch in batches),
            *([] if clip is None else [("clip", clip == "after synchronize")]),
            ("step",),
        )
        self.end_step()

    # --- parts of a step ----------------------------------------------------------------

    @precondition(lambda self: self.passes < self.options.passes)
    @action(branch=branches)
    def backward(self, branch: str) -> None:
        self.both(("backward", self.batch(branch)))
        self.passes += 1

    @action(synchronize=st.booleans())
    def clip(self, synchronize: bool) -> None:
        # The manual asks for `synchronize` in a short step.
        self.both(("clip", synchronize or self.passes < self.options.passes))

    @action()
    def step(self) -> None:
        self.both(("step",))
        self.end_step()

    @action(clearing=clearings)
    def zero_grad(self, clearing: tuple[str, bool]) -> None:
        self.both(("zero_grad", *clearing))
        self.passes = 0

    # --- what scripts do in between -----------------------------------------------------

    @action()
    def evaluate(self) -> None:
        batch = self.batch()
        self.on_ranks(lambda script: script.evaluate(batch))

    @action()
    def finish(self) -> None:
        self.both(("finish",))
        self.assert_replicas_are_equal()

    def assert_replicas_are_equal(self) -> None:
        first, *others = self.on_ranks(Script.weights)
        for weights in others:
            assert [name for name in first if not first[name].equal(weights[name])] == []

    @action(frozen=layers)
    def freeze(self, frozen: frozenset[str]) -> None:
        self.on_ranks(lambda script: script.freeze(frozen))
        self.freeze_reference(frozen)

    def freeze_reference(self, frozen: frozenset[str]) -> None:
        self.frozen = frozen
        for model in self.models:
            model.freeze(frozen)

    @action(seed=st.sampled_from([10, 11]), finish=st.booleans())
    def load_weights(self, seed: int, finish: bool) -> None:
        if finish:
            self.both(("finish",))
        self.on_ranks(lambda script: script.load_weights(seed))
        for model in self.models:
            model.load_state_dict(Model(seed).state_dict())

    @action()
    def save_state_dicts(self) -> None:
        actual = self.on_ranks(Script.state_dicts)[0]
        self.state_dicts[self.options] = actual, self.reference.state_dicts()

    @precondition(lambda self: self.options in self.state_dicts)
    @action(into_new_optimizer=st.booleans())
    def load_state_dicts(self, into_new_optimizer: bool) -> None:
        actual, expected = self.state_dicts[self.options]
        if into_new_optimizer:
            self.change_optimizer(self.options, keep_previous=False, clears_first=False)
        self.on_ranks(lambda script: script.load_state_dicts(actual))
        self.reference.load_state_dicts(expected)
        self.passes = 0

    # --- other optimizers ---------------------------------------------------------------

    @action(options=optimizer_options(), keep_previous=st.booleans(), clears_first=st.booleans())
    def new_optimizer(self, options: Options, keep_previous: bool, clears_first: bool) -> None:
        self.change_optimizer(options, keep_previous, clears_first)

    def change_optimizer(self, options: Options, keep_previous: bool, clears_first: bool) -> None:
        self.both(("finish",))
        if clears_first:
            self.both(("zero_grad", "optimizer", True))
        self.add_stage(options, keep_previous)
        if not clears_first:
            self.both(("zero_grad", "optimizer", True))
        for model in self.models:
            model.zero_grad()
        self.open_checkpoints()

    @precondition(lambda self: len(self.stages) == 2)
    @action()
    def previous_optimizer(self) -> None:
        self.both(("finish",))
        self.on_ranks(Script.switch_optimizer)
        self.stages.reverse()
        self.both(("zero_grad", "optimizer", True))
        for model in self.models:
            model.zero_grad()
        self.open_checkpoints()

    # --- checkpoints --------------------------------------------------------------------

    @action()
    def checkpoint(self) -> None:
        self.save()

    @action(size=sizes)
    def crash(self, size: int) -> None:
        self.restart(size)

    @action()
    def end_and_resume(self) -> None:
        self.on_ranks(Script.end)
        self.reference.finish()
        self.compare()
        self.restart(self.size)

    @action(size=sizes)
    def checkpoint_and_resume(self, size: int) -> None:
        self.save()
        self.restart(size)

    @precondition(lambda self: self.saved is not None and self.saved.folder == self.folder)
    @action()
    def restore(self) -> None:
        self.on_ranks(lambda script: script.freeze(self.saved.frozen))
        self.on_ranks(Script.restore)
        self.return_to_checkpoint()

    @precondition(lambda self: self.rolls_back)
    @action()
    def diverge_and_roll_back(self) -> None:
        batch = self.batch()
        self.on_ranks(lambda script: script.diverge(batch, self.number + 1))
        self.on_ranks(lambda script: script.freeze(self.saved.frozen))
        self.return_to_checkpoint()

    def return_to_checkpoint(self) -> None:
        self.freeze_reference(self.saved.frozen)
        self.reference.restore(self.saved.expected)
        self.reference.zero_grad("optimizer", True)
        self.passes, self.number = 0, self.saved.number

    def teardown(self) -> None:
        try:
            if self.job is not None and sys.exception() is None:
                # Wrong optimizer state shows in the weights only after further steps.
                self.train(steps=3, clearing=("optimizer", True), branch="all", clip=False)
                self.finish()
                count("sequences with a refusal" if self.refusals else "sequences without one")
            if not isinstance(sys.exception(), Exception):  # After a failure, ranks may hang.
                self.kill()
        finally:
            if self.job is not None:
                self.job.kill()
            self.patch.undo()
            shutil.rmtree(self.root, ignore_errors=True)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_training_equals_one_process(monkeypatch: pytest.MonkeyPatch) -> None:
    # Hypothesis would spend most of these few examples on variations of earlier ones.
    monkeypatch.setattr(ConjectureRunner, "generate_mutations_from", lambda *_: None)
    totals = explore(Training, examples=EXAMPLES, steps=STEPS)
    assert [name for name in RULES if not totals[f"compared after {name}"]] == []
    assert totals["sequences without one"] > totals["sequences with a refusal"]
    refusals = sum(n for event, n in totals.items() if event.startswith("refused"))
    assert refusals < 0.05 * totals["steps"]
