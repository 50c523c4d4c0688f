"""Choose the steps to resume from, compare each resume with the first start, and explain."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from hpc_dl.checkpoint.rehearsal import advice, checks
from hpc_dl.checkpoint.rehearsal.advice import ADVICE
from hpc_dl.checkpoint.rehearsal.comparison import (
    GLOBAL_GENERATORS,
    Difference,
    Steps,
    changed,
    data_difference,
    distance,
    is_learning_rate,
    is_rounding,
    relative_size,
    state_differences,
)
from hpc_dl.checkpoint.rehearsal.records import RESUMED_STAGES, Loop, Record, Step
from hpc_dl.core.text import plural, shortened

EXACT, NOT_EXACT, UNDECIDED = range(3)
#: State was lost if a resume is this many times further from the first start than from another
#: resume. Only the first steps count, because training amplifies rounding errors.
_ABOVE_NOISE = 100
_EARLY_STEPS = 5

#: Starts the script from the checkpoint after this many steps, and returns the records by rank.
Resume = Callable[[int], list[Record]]


class Conclusion(NamedTuple):
    """The exit code of a rehearsal, and the paragraphs that explain it."""

    code: int
    lines: list[str]


class _Findings(NamedTuple):
    """The paragraphs about one resume."""

    lost: list[str]
    doubts: list[str]
    notes: list[str]


def judge(first: list[Record], saves: Sequence[int], resume: Resume) -> Conclusion:
    """Resume past the middle and at the beginning of each stage, and return the verdict.

    Args:
        first: The records of the first start, by rank.
        saves: The numbers of its steps before each checkpoint, in ascending order.
    """
    steps = first[0].steps
    points = _resume_points(steps, saves)
    lost, doubts, notes = _Findings([], [], [])
    summaries = []
    examined: set[tuple[int, str, str]] = set()
    for saved, middle in points.items():
        # Once the verdict is clear, a resume is worth its time only if it may name more objects.
        if lost and _names(steps[saved]) <= examined:
            continue
        examined |= _names(steps[saved])
        found = _check_resume(first, saved, middle, resume)
        lost += found.lost
        doubts = doubts or found.doubts
        notes = notes or found.notes
        summaries.append(
            f"After a resume from {step_name(steps[saved - 1])}, the tracked state was equal in "
            f"each of {plural(len(steps) - saved, 'step')}, up to {step_name(steps[-1])}."
        )
    if not lost and any(steps[middle - 1].data.replays_all for middle in points.values()):
        doubts.append(
            "A fit() was resumed only within its first epoch, which does not show whether the data "
            "of later epochs repeats. Shorten the epochs, as with data.take(10), or raise --steps "
            "to cover three of them."
        )
    start = steps[min(points.values()) - 1]
    end = steps[-1]
    if end.weights and end.weights.keys().isdisjoint(changed(start, end)):
        doubts.append(
            f"No weight has changed between {step_name(start)} and {step_name(end)}, so training "
            "was not tested. If it begins later, let it begin sooner or raise --steps."
        )
    if lost or doubts:
        return Conclusion(NOT_EXACT if lost else UNDECIDED, [*dict.fromkeys(lost + doubts), *notes])
    return Conclusion(EXACT, summaries + notes + _untested(first[0]))


def _resume_points(steps: list[Step], saves: Sequence[int]) -> dict[int, int]:
    """Return the saves to resume from, each with the save past the middle of its stage."""
    inner = [count for count in saves if steps[count].stage == steps[count - 1].stage] or saves
    stages = [min(step.stage, RESUMED_STAGES) for step in steps]
    points = {}
    for stage in sorted({stages[count] for count in inner}):
        own = [count for count in inner if stages[count] == stage]
        half = stages.index(stage) + stages.count(stage) / 2
        middle = next((count for count in own if count > half), own[-1])
        points[middle] = middle
        if stage:  # A script that only saves has no checkpoint within an epoch.
            points[own[0]] = middle
    return points


def step_name(step: Step) -> str:
    """Name a step. Each stage of a script may count from 1."""
    return f"step {step.number}" + (f" of stage {step.stage}" if step.stage > 1 else "")


def other_omissions(first: list[Record]) -> list[str]:
    """Return the warnings about a first start that do not concern its resume."""
    # The checks have these kinds.
    skipped = {"untracked", *checks.WARNINGS}
    warnings = [text for kind, text in first[0].warnings if kind not in skipped]
    if not all(record.steps for record in first):
        return warnings
    a = first[0].steps[-1]
    b = first[-1].steps[-1]
    if a.number != b.number:  # The script has failed.
        return warnings
    if paths := [path for path in changed(a, b) if a.weights.get(path) and b.weights.get(path)]:
        warnings.append(
            f"these weights differ between ranks after step {a.number}: {shortened(paths)}. Unless "
            "each rank should train its own, wrap their optimizer in hvd.DistributedOptimizer, "
            "and broadcast the initial weights"
        )
    return warnings


def _untested(first: Record) -> list[str]:
    end = first.steps[-1]
    notes = []
    if end.stage > RESUMED_STAGES:
        notes.append(f"Stages {RESUMED_STAGES} to {end.stage} were tested as one.")
    if first.was_stopped:
        notes.append(
            "The script had not ended, so later steps and their total were not compared. To test "
            "those, give it a few short epochs, or raise --steps."
        )
        if others := sorted(f"`{x.variable}`" for x in end.untracked or () if x.variable):
            notes.append(
                f"Not tracked, with no loss so far: {shortened(others)}. Track any that changes "
                "later, such as a target network or a moving average after its warm-up."
            )
    return notes


def _check_resume(first: list[Record], saved: int, middle: int, resume: Resume) -> _Findings:
    """Resume from one checkpoint, and once more if the state differs."""
    second = resume(saved)
    expected = [x.steps[saved:] for x in first]
    actual = [x.steps for x in second]
    if not actual[0] or actual[0][0].number != expected[0][0].number:
        return _Findings(_wrong_start(first[0], saved, second[0]), [], [])
    lost, doubts, notes = _untracked(first, saved, middle, second)
    lost += [f"Likely cause: {text}" for kind, text in second[0].warnings if kind == "position"]
    is_reproducible = True
    if state_differences(expected, actual):
        again = [x.steps for x in resume(saved)]
        states = (step.state for steps in actual for step in steps)
        tensors = {path for state in states for path, x in state.items() if x.is_tensor}
        # Plain values that differ in every start are clocks, or the names of files.
        volatile = {path for x in state_differences(actual, again) for path in x.paths}
        is_reproducible = not volatile & tensors
        if volatile and is_reproducible:
            notes.append(
                f"Not compared, since they differ in every start: {shortened(sorted(volatile))}."
            )
        if differences := state_differences(expected, actual, volatile - tensors):
            code, lines = _explain(first, saved, second, again, differences, lost)
            if code == NOT_EXACT:
                lost = lines
            else:
                doubts += lines
    if len(actual[0]) != len(expected[0]) and is_reproducible:
        last = expected[0][-1]
        ending = "goes on" if second[0].was_stopped else f"ends after step {actual[0][-1].number}"
        lost.append(
            f"The first start trained until {step_name(last)}, but the resumed one {ending}."
        )
        lost.append(ADVICE[last.loop].position)
    if not lost and not doubts and expected[0][-1].loop == Loop.TORCH:
        lost += _other_result(first[0], second[0])
    return _Findings(lost, doubts, notes)


def _other_result(first: Record, second: Record) -> list[str]:
    """Describe the parameters with which two starts end differently, despite equal steps."""
    paths = [
        path
        for directory, hashes in second.results.items()
        for path, digest in hashes.items()
        if first.results.get(directory, {}).get(path, digest) != digest
    ]
    if not paths:
        return []
    heading = f"All steps were equal, but a resume ends with other weights: {shortened(paths)}."
    return [heading, advice.BEST_WEIGHTS]


def _explain(
    first: list[Record],
    saved: int,
    second: list[Record],
    again: Steps,
    differences: list[Difference],
    causes: list[str],
) -> Conclusion:
    """Attribute the first difference to the data, to lost state or to rounding.

    Args:
        again: The steps of another resume from the same checkpoint.
        causes: The omissions that are already certain.
    """
    expected = [x.steps[saved:] for x in first]
    actual = [x.steps for x in second]
    position, rank, paths = differences[0]
    old = expected[rank][position]
    new = actual[rank][position]
    remedies = ADVICE[old.loop]
    warnings = dict.fromkeys(first[0].warnings + second[0].warnings)
    suspects = [text for kind, text in warnings if kind in ("untracked", "stream")]
    named = causes or [f"Likely cause: {text}" for text in suspects]
    opening = f"After a resume from {step_name(first[0].steps[saved - 1])}"
    description = _describe(differences, expected, actual)

    if (other := data_difference(expected, actual, position)) is not None:
        step = expected[other.rank][other.position]
        heading = f"{opening}, the data differs first: in {step_name(step)}, on rank {other.rank}."
        is_reproducible = data_difference(actual, again, position) is None
        remedy = advice.for_data(step.loop, step.data, is_reproducible)
        return Conclusion(NOT_EXACT, [heading, description, *named, *remedy])

    if old.data.batches and new.data.batches:
        lines = [f"{opening}, the state differs although the batches are equal.", description]
        if_data = []
    else:
        lines = [f"{opening}, the state differs. The batches could not be compared.", description]
        if_data = ["If the cause is the data:", *advice.for_data(old.loop, old.data, True)]
    if not causes and is_rounding(first[rank].steps[saved + position - 1], old, new, paths):
        lines.append("The first difference has the size of rounding, rather than of lost state.")
        if distance(actual, again, slice(None)):
            lines.append("Two resumes from one checkpoint also differ from each other.")
        return Conclusion(UNDECIDED, [*lines, *named, remedies.rounding])

    early = slice(position, position + _EARLY_STEPS)
    jitter = distance(actual, again, early)
    if not causes and distance(expected, actual, early) < _ABOVE_NOISE * jitter:
        lines.append(
            "Two resumes from one checkpoint also differ from each other. On CPUs, the likely "
            "cause is an unseeded split, shuffle, generator or model: seed it."
        )
        return Conclusion(UNDECIDED, [*lines, *named, remedies.state, *if_data, remedies.rounding])
    return Conclusion(
        NOT_EXACT, lines + (named or [_likely_cause(old, new), remedies.state, *if_data])
    )


def _wrong_start(first: Record, saved: int, second: Record) -> list[str]:
    found = f"begins with step {second.steps[0].number}" if second.steps else "takes no step"
    lines = [f"The resumed script {found}, but {step_name(first.steps[saved])} was next."]
    if others := [path for path in second.directories if path not in first.directories]:
        return [
            *lines,
            f"Likely cause: it saved in {first.directories[0]}, but then looked in {others[0]}. "
            "Give the directory the same name in every start.",
        ]
    lines.append(
        "Likely cause: it does not restore, or counts its steps from the start. A requeued job "
        "runs the same command, so restore without asking for an option or an existing directory."
    )
    if first.steps[saved].stage > 1:
        lines.append("Each stage needs its own directory, and a save after its last step.")
    return [*lines, ADVICE[first.steps[saved].loop].position]


def _names(step: Step) -> set[tuple[int, str, str]]:
    return {(step.stage, x.variable, x.kind) for x in step.untracked or ()}


def _untracked(first: list[Record], saved: int, middle: int, second: list[Record]) -> _Findings:
    """Describe the objects whose state a resume loses, and those of which that is unknown."""
    found = _Findings([], [], [])
    for before, after in zip(first, second, strict=True):
        start = before.steps[saved]
        # What the script does between two stages, it does again after a restart.
        stage = [step for step in before.steps if step.stage == start.stage]
        rest = [step for step in before.steps[saved:] if step.stage == start.stage]
        initial = {x.identity: x.digest for x in stage[0].untracked or ()}
        at_save = {x.identity: x.digest for x in start.untracked or ()}
        resumed = {x.digest for x in after.steps[0].untracked or ()}
        latest = {x.identity: x for step in rest for x in step.untracked or ()}
        seen = [x for step in stage for x in step.untracked or ()]
        # The script may restore an object by other means, or derive it from the tracked state.
        settled = {
            (start.stage, x.variable, x.kind)
            for x in start.untracked or ()
            if x.digest in resumed and x.digest != initial.get(x.identity)
        }
        if saved != middle:  # That resume can tell better, since more objects have changed by then.
            settled |= _names(before.steps[middle])
        is_cut_short = before.was_stopped and start.stage == before.steps[-1].stage
        for key, thing in latest.items():
            if (start.stage, thing.variable, thing.kind) in settled:
                continue
            # A copy of the best model is another object each time, under the same name.
            versions = {
                x.digest for x in seen if (x.variable, x.kind) == (thing.variable, thing.kind)
            }
            if key not in initial and len(versions) == 1:
                found.doubts.append(
                    f"{advice.subject(thing)} was created during training, and is not tracked. "
                    "Create it before training, and track it unless it is constant."
                )
            elif thing.digest != initial.get(key):
                problem = "changes, but is not tracked"
                found.lost.append(advice.for_object(start.loop, thing, problem))
            elif thing.is_scheduler and is_cut_short and key in at_save:
                problem = "is not tracked, and has not stepped yet"
                found.doubts.append(advice.for_object(start.loop, thing, problem))
    return found


def _describe(differences: list[Difference], expected: Steps, actual: Steps) -> str:
    position, rank, paths = differences[0]
    pair = expected[rank][position], actual[rank][position]
    values = []
    tensors = []
    for path in paths:
        old, new = (x.state[path].text if path in x.state else "missing" for x in pair)
        if old.startswith("#") or new.startswith("#"):
            tensors.append(path)
        else:
            values.append(f"{path} is {new} instead of {old}")
    lines = [f"The state first differs after {step_name(pair[0])}, on rank {rank}:"]
    lines += [shortened(group) for group in (values, tensors) if group]
    last = [x for x in differences if x.rank == rank][-1]
    sizes = {}
    for difference in (differences[0], last):
        step = expected[rank][difference.position]
        if size := relative_size(step, actual[rank][difference.position], difference.paths):
            sizes[difference.position] = f"{size:.0e} after {step_name(step)}"
    if sizes:
        lines.append(f"relative difference: about {', and '.join(sizes.values())}")
    return "\n    ".join(lines)


def _likely_cause(expected: Step, actual: Step) -> str:
    paths = changed(expected, actual)
    if any(map(is_learning_rate, paths)):
        cause = "Likely cause: the learning rate depends on a variable that is not restored."
        return f"{cause} {advice.BATCH_INDEX}" if expected.loop == Loop.TORCH else cause
    if any(path.startswith(GLOBAL_GENERATORS) for path in paths):
        return (
            "Likely cause: the resumed script draws other random numbers, because it seeds or "
            "draws after the restore, starts a loader's epoch over, or samples from a lost buffer."
        )
    if all("/fit/callbacks/" in path for path in paths):
        return "Likely cause: validation reads other batches, or a callback loses its state."
    return "Likely cause: something that the step depends on is not restored."
