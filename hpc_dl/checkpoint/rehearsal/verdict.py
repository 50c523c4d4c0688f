"""Compare a resumed start with the first one, and explain what differs."""

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from hpc_dl.checkpoint.format.tree import GENERATORS, OF_RANK
from hpc_dl.checkpoint.rehearsal.records import Record, Step, Untracked
from hpc_dl.core.text import plural, shortened

EXACT, NOT_EXACT, UNDECIDED = range(3)
#: Libraries draw from the global RNGs for their own purposes, so these only hint at a cause.
_GENERATORS = f"{OF_RANK}/{GENERATORS}/"
#: State was lost if a resume is this many times further from the first start than from another
#: resume. Only the first steps count, because training amplifies rounding errors.
_ABOVE_NOISE, _EARLY_STEPS = 100, 5

_LOOP = """\
Continue the loop from the restored position:
    step = checkpoint.restore() or 0
    while sampler.epoch < epochs:  # or: for step in range(step, steps):"""
_OTHER_STATE = """\
Track whatever one step leaves for the next, such as a counter, a buffer or a generator:
    progress = {"best": best}  # restore() updates a dict in place
    checkpoint.track(progress=progress, rng=rng, sampler=sampler)
Read the batches from `sampler.count(loader)`, and change no tracked object after restore()."""
_KERAS_STATE = """\
Keep whatever one step leaves for the next in the model's weights or a callback's attributes.
Seed the data, validate on the same batches in every epoch, and replace tf.random by:
    self.seeds = keras.random.SeedGenerator(hvd.rank())  # pass seed=self.seeds to keras.random"""
_TENSORFLOW_THREADS = """\
TensorFlow's threads may change the rounding, also on CPUs. To rule that out, rehearse with:
    TF_NUM_INTEROP_THREADS=1"""
_LIGHTNING_STATE = """\
Keep whatever one step leaves for the next in a buffer, or in a callback with a state_dict():
    self.register_buffer("count", torch.zeros(()))
For random augmentation in loader workers, pass replay_batches=True to the callback."""
_TRANSFORMERS_STATE = """\
Keep whatever one step leaves for the next in a buffer or an ExportableState callback, and call:
    trainer.train(resume_from_checkpoint=last_checkpoint(args.output_dir))"""

#: The steps of each rank.
Steps = Sequence[Sequence[Step]]


class Verdict(NamedTuple):
    """The exit code of a rehearsal, and the paragraphs that explain it."""

    code: int
    lines: list[str]


class Difference(NamedTuple):
    """The values that differ after one step of one rank."""

    position: int
    rank: int
    paths: list[str]


def judge(first: list[Record], saved: int, resume: Callable[[], list[Record]]) -> Verdict:
    """Resume once, or twice if the state differs, and return the verdict.

    Args:
        first: The records of the first start, by rank.
        saved: The number of its steps before the checkpoint.
        resume: Starts the script from that checkpoint, and returns the records.
    """
    second = resume()
    expected, actual = [x.steps[saved:] for x in first], [x.steps for x in second]
    advice = _advice(expected[0][0])
    if not actual[0] or actual[0][0].number != expected[0][0].number:
        return Verdict(NOT_EXACT, _wrong_start(first[0], saved, second[0], advice))
    lost, doubts = _untracked(first, saved, second, advice)
    lost += [f"Likely cause: {text}" for kind, text in second[0].warnings if kind == "position"]
    warnings = dict.fromkeys(first[0].warnings + second[0].warnings)
    named = [f"Likely cause: {text}" for kind, text in warnings if kind == "untracked"]
    notes, differences = [], _differences(expected, actual)
    is_reproducible = True
    if differences:
        again = [x.steps for x in resume()]
        noise = _differences(actual, again)
        tensors = {path for steps in actual for path, x in steps[-1].state.items() if x.sample}
        # Plain values that differ in every start are clocks, or the names of files.
        volatile = {path for x in noise for path in x.paths}
        is_reproducible = not volatile & tensors
        if volatile and is_reproducible:
            notes = [
                f"Not compared, since they differ in every start: {shortened(sorted(volatile))}."
            ]
        differences = _differences(expected, actual, volatile - tensors)
    if differences:
        position, rank, _ = difference = differences[0]
        pair = expected[rank][position], actual[rank][position]
        early = range(position, position + _EARLY_STEPS)
        gap, jitter = _distance(expected, actual, early), _distance(actual, again, early)
        if lost or is_reproducible or gap > _ABOVE_NOISE * jitter > 0:
            causes = lost or named or [_likely_cause(*pair), advice]
            lost = [_describe(difference, *pair), *causes]
        else:
            doubts += [
                _describe(difference, *pair),
                "Two resumes from one checkpoint also differ from each other. On CPUs, the likely "
                "cause is an unseeded split, shuffle or generator: seed it, and track generators. "
                "On GPUs, it may be nondeterministic kernels: rehearse with CUDA_VISIBLE_DEVICES= "
                "or torch.use_deterministic_algorithms(True).",
            ]
            doubts += [_TENSORFLOW_THREADS] if advice is _KERAS_STATE else []
    last = expected[0][-1].number
    if len(actual[0]) != len(expected[0]) and is_reproducible:
        ending = "goes on" if second[0].was_stopped else f"ends after step {actual[0][-1].number}"
        lost.append(f"The first start trained until step {last}, but the resumed one {ending}.")
        lost += [_LOOP] if advice is _OTHER_STATE else []
    start, end = first[0].steps[saved - 1], expected[0][-1]
    if end.weights and end.weights.keys().isdisjoint(_changed(start, end)):
        doubts.append(
            f"No weight has changed between steps {start.number} and {last}, so training was not "
            "tested. If it begins later, let it begin sooner or raise --steps."
        )
    if lost or doubts:
        return Verdict(NOT_EXACT if lost else UNDECIDED, lost + doubts + notes)
    if first[0].was_stopped:
        notes.append(
            "The script had not ended, so later steps and their total were not compared. To test "
            "those, give it a few short epochs, or raise --steps."
        )
        if others := sorted(f"`{x.variable}`" for x in end.untracked or () if x.variable):
            notes.append(
                f"Not tracked, with no loss so far: {shortened(others)}. Track any that changes "
                "later, such as a target network or a moving average after its warm-up."
            )
    summary = (
        f"After a resume from step {start.number}, the tracked state was "
        f"equal in each of {plural(len(actual[0]), 'step')}, up to step {last}."
    )
    return Verdict(EXACT, [summary, *notes])


def other_omissions(first: list[Record]) -> list[str]:
    """Return the warnings about a first start that do not concern its resume."""
    warnings = [text for kind, text in first[0].warnings if kind != "untracked"]
    a, b = first[0].steps[-1], first[-1].steps[-1]
    if paths := [path for path in _changed(a, b) if a.weights.get(path) and b.weights.get(path)]:
        warnings.append(
            f"these weights differ between ranks after step {a.number}: {shortened(paths)}. Unless "
            "each rank should train its own, wrap their optimizer in hvd.DistributedOptimizer, "
            "and broadcast the initial weights"
        )
    return warnings


def _advice(step: Step) -> str:
    """Return the way to save more state with the trainer that has recorded a step."""
    for marker, advice in [
        ("/fit/callbacks", _KERAS_STATE),
        ("trainer/lightning/", _LIGHTNING_STATE),
        ("Trainer/model/", _TRANSFORMERS_STATE),
    ]:
        if any(marker in path for path in step.state):
            return advice
    return _OTHER_STATE


def _wrong_start(first: Record, saved: int, second: Record, advice: str) -> list[str]:
    found = f"begins with step {second.steps[0].number}" if second.steps else "takes no step"
    lines = [f"The resumed script {found}, but step {first.steps[saved].number} was next."]
    if others := [path for path in second.directories if path not in first.directories]:
        return [
            *lines,
            f"Likely cause: it saved in {first.directories[0]}, but then looked in {others[0]}. "
            "Give the directory the same name in every start.",
        ]
    cause = (
        "Likely cause: it does not restore, or counts its steps from the start. A requeued job "
        "runs the same command, so restore without asking for an option or an existing directory."
    )
    return [*lines, cause, _LOOP if advice is _OTHER_STATE else advice]


def _untracked(
    first: list[Record], saved: int, second: list[Record], advice: str
) -> tuple[list[str], list[str]]:
    """Describe the objects whose state a resume loses, and those of which that is unknown."""
    lost, doubts = [], []
    for before, after in zip(first, second, strict=True):
        initial = {x.identity: x.digest for x in before.steps[0].untracked or ()}
        at_save = {x.identity: x.digest for x in before.steps[saved].untracked or ()}
        resumed = {x.digest for x in after.steps[0].untracked or ()}
        latest = {x.identity: x for step in before.steps[saved:] for x in step.untracked or ()}
        seen = [x for step in before.steps for x in step.untracked or ()]
        # The script may restore an object by other means, or derive it from the tracked state.
        restored = {
            (x.variable, x.kind)
            for x in before.steps[saved].untracked or ()
            if x.digest in resumed and x.digest != initial.get(x.identity)
        }
        for key, thing in latest.items():
            if (thing.variable, thing.kind) in restored:
                continue
            # A copy of the best model is another object each time, under the same name.
            versions = {
                x.digest for x in seen if (x.variable, x.kind) == (thing.variable, thing.kind)
            }
            if key not in initial and len(versions) == 1:
                doubts.append(
                    f"{_subject(thing)} was created during training, and is not tracked. Create it "
                    "before training, and track it unless it is constant."
                )
            elif thing.digest != initial.get(key):
                lost.append(_name(thing, "changes, but is not tracked", advice))
            elif thing.is_scheduler and before.was_stopped and key in at_save:
                doubts.append(_name(thing, "is not tracked, and has not stepped yet", advice))
    return list(dict.fromkeys(lost)), list(dict.fromkeys(doubts))


def _subject(thing: Untracked) -> str:
    return f"The {thing.kind} `{thing.variable}`" if thing.variable else f"One {thing.kind}"


def _name(thing: Untracked, problem: str, advice: str) -> str:
    subject = _subject(thing)
    if advice is not _OTHER_STATE:
        return f"{subject} {problem}. Make it part of the model, or pass it to the trainer."
    keyword = thing.variable.rpartition(".")[2] or thing.kind.lower()
    argument = f"{keyword}={thing.variable or '...'}"
    return f"{subject} {problem}. Before restore(), add:\n    checkpoint.track({argument})"


def _changed(a: Step, b: Step) -> list[str]:
    old, new = ({path: x.text for path, x in step.state.items()} for step in (a, b))
    # Keras names a variable by where it is built, which a restore changes. Match those by position.
    gone, added = (
        [path for path, x in one.state.items() if x.sample and path not in other.state]
        for one, other in ((a, b), (b, a))
    )
    if len(gone) == len(added):
        new |= {before: new.pop(after) for before, after in zip(gone, added, strict=True)}
    return [path for path in old | new if old.get(path) != new.get(path)]


def _differences(a: Steps, b: Steps, ignored: Collection[str] = ()) -> list[Difference]:
    found = []
    for rank, both in enumerate(zip(a, b, strict=True)):
        for position, (x, y) in enumerate(zip(*both, strict=False)):
            paths = [p for p in _changed(x, y) if not p.startswith(_GENERATORS)]
            if paths := [p for p in paths if p not in ignored]:
                found.append(Difference(position, rank, paths))
    return sorted(found)


def _distance(a: Steps, b: Steps, positions: range) -> float:
    """Return the sum of the absolute differences between the sampled elements of all tensors."""
    total = 0.0
    for both in zip(a, b, strict=True):
        for x, y in list(zip(*both, strict=False))[positions.start : positions.stop]:
            for path in x.state.keys() & y.state.keys():
                if not path.startswith(_GENERATORS):
                    pairs = zip(
                        x.state[path].sample or (), y.state[path].sample or (), strict=False
                    )
                    total += sum(abs(u - v) for u, v in pairs if u != v)
    return total


def _describe(difference: Difference, expected: Step, actual: Step) -> str:
    values, tensors = [], []
    for path in difference.paths:
        old, new = (
            x.state[path].text if path in x.state else "missing" for x in (expected, actual)
        )
        if old.startswith("#") or new.startswith("#"):
            tensors.append(path)
        else:
            values.append(f"{path} is {new} instead of {old}")
    lines = [f"The state first differs after step {expected.number}, on rank {difference.rank}:"]
    return "\n    ".join(lines + [shortened(paths) for paths in (values, tensors) if paths])


def _likely_cause(expected: Step, actual: Step) -> str:
    changed = _changed(expected, actual)
    if any(path.endswith(("/lr", "learning_rate")) for path in changed):
        return "Likely cause: the learning rate depends on a variable that is not restored."
    if any(path.startswith(_GENERATORS) for path in changed):
        return (
            "Likely cause: the resumed script draws other random numbers, because it seeds or "
            "draws after the restore, starts a loader's epoch over, or samples from a lost buffer."
        )
    if all("/fit/callbacks/" in path for path in changed):
        return "Likely cause: validation reads other batches, or a callback loses its state."
    return "Likely cause: the position in the data, a generator or a variable is not restored."
