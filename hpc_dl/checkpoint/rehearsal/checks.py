"""The checks of a rehearsal: what a script can get wrong although its weights resume exactly."""

import itertools
import math
import os
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from hpc_dl.checkpoint.rehearsal.records import (
    UNKNOWN,
    WEIGHTS,
    Evaluation,
    Fingerprint,
    Loop,
    Record,
    Step,
    Variable,
)
from hpc_dl.core.text import shortened

DATASET = "All ranks have the same dataset"
EVALUATION = "A sharded evaluation is combined"
FILES = "Each file has one writer"
VARIABLES = "No variable that outlives an epoch starts over at a resume"
FINISHED = "A finished run stays finished"
UPDATES = "Three ranks make the updates of one"

#: The kinds of the warnings of ordinary runs that belong to a check.
WARNINGS = {"metrics": EVALUATION, "files": FILES}

_ONE_RANK = "it needs several ranks"
_NOT_ENDED = "the script had not ended; give it a few short epochs, or raise --steps"

#: Gradients that differ by less than these fractions of their norm count as equal, and as
#: possibly equal if the model computes in 16 bits.
_ROUNDING = 3e-3
_ROUNDING_IN_16_BITS = 0.1

_SUMMED_LOSS = """\
Likely cause: the loss is a sum over the batch, but the ranks' gradients are averaged. Write:
    loss = hvd.batch_sum(loss)"""
_SUMMED_MEANS = """\
Likely cause: the ranks' means are added up. If the loss is a mean, write:
    loss = hvd.batch_mean(loss)"""
_OTHER_LOSS = """\
Likely cause: the loss is not a mean over the samples. For a mean over tokens, pass their number:
    loss = hvd.batch_mean(loss, count=(y != -100).sum())
Otherwise, look for a summed term, which needs hvd.batch_sum; for a statistic of the batch, such as
an unsynchronized batch norm; and for a setting that depends on hvd.size()."""
_KEEP_VARIABLES = {
    Loop.KERAS: "Keep such values in the attributes of a callback, which are restored.",
    Loop.LIGHTNING: "Keep such values in a buffer, or in a callback with a state_dict().",
    Loop.TRANSFORMERS: "Keep such values in a buffer, or in an ExportableState callback.",
}
_TRACK_VARIABLES = """\
Keep the best score and weights, the counters of early stopping and the lists of a log in a tracked
dict, including those that have not changed yet:
    progress = {"best": 0.0}  # read and assign progress["best"]; for an object, use vars(stopper)
    checkpoint.track(progress=progress)  # before restore()"""
_STAY_STOPPED = """\
If it stops early, keep that in a tracked dict, and test it before each epoch:
    for epoch in loader.epochs(epochs):
        if progress["waited"] >= patience:
            break"""
_CLOSE = """\
The script does not close its Checkpointer, so no checkpoint holds its last steps. Put the loop into
this block, or call checkpoint.close() after it:
    with Checkpointer(directory) as checkpoint:"""
_STAY_STOPPED_IN_TRAINER = (
    "If it stops early or ends between two saves, save at its end, and skip a finished training."
)


class Check(NamedTuple):
    """The result of one check. It has passed if it has neither findings nor an obstacle."""

    title: str
    findings: Sequence[str] = ()
    """Each names the script's line, the mistake and the remedy."""
    obstacle: str = ""
    """Why it could not be made, or not completely."""

    def describe(self) -> str:
        """Return its line in the list of checks."""
        if self.findings:
            return f"FAILED      {self.title}."
        if self.obstacle:
            return f"not tested  {self.title}: {self.obstacle}."
        return f"passed      {self.title}."


def _at(line: str, text: str) -> str:
    return f"{line}: {text}" if line else text


def _warned(first: list[Record], title: str) -> list[str]:
    return [f"{text}." for kind, text in first[0].warnings if WARNINGS.get(kind) == title]


def check_datasets(first: list[Record]) -> Check:
    """Compare the samples that the ranks' sharded loaders read for the same indices and seed."""
    if len(first) == 1:
        return Check(DATASET, obstacle=_ONE_RANK)
    digests = defaultdict[tuple[str, int], dict[int, str]](dict)
    for rank, record in enumerate(first):
        for line, number, digest in record.datasets:
            digests[line, number][rank] = digest
    shared = {key: set(found.values()) for key, found in digests.items() if len(found) > 1}
    lines = sorted({line for (line, _), found in shared.items() if len(found - {""}) > 1})
    findings = []
    if lines:
        findings.append(
            _at(
                shortened(lines),
                "the dataset of this loop differs between ranks, so they may train on each "
                "other's validation data. Create, shuffle and split it with one fixed seed, and "
                "only then give each rank its own:\n"
                "    torch.manual_seed(0); np.random.seed(0); random.seed(0)",
            )
        )
    unread = sorted({line for (line, _), found in shared.items() if "" in found})
    obstacle = ""
    if unread:
        obstacle = f"the samples at {shortened(unread)} vary, or a worker process cannot read them"
    elif not shared and not any(step.data.is_divided for step in first[0].steps):
        obstacle = "no sampler or hvd.fit divides one"
    return Check(DATASET, findings, obstacle)


def check_evaluations(first: list[Record]) -> Check:
    """Check that a reduction or a gather follows each sharded loop that does not train."""
    if len(first) == 1:
        return Check(EVALUATION, obstacle=_ONE_RANK)
    by_line = defaultdict[str, dict[int, list[Evaluation]]](lambda: defaultdict(list))
    for rank, record in enumerate(first):
        for evaluation in record.evaluations:
            by_line[evaluation.line][rank].append(evaluation)
    in_loaders = []
    in_keras = []
    obstacles = []
    for line, by_rank in sorted(by_line.items()):
        alone = [x for found in by_rank.values() for x in found if not x.is_combined]
        if not alone:
            continue
        at = f" at {line}" if line else ""
        digests = {frozenset(x.digest for x in found) for found in by_rank.values()}
        files = [{path for x in found for path in x.files} for found in by_rank.values()]
        if alone[0].digest == UNKNOWN and len(by_rank) > 1:
            obstacles.append(f"it is unknown whether the data{at} is sharded")
        elif alone[0].digest and len(digests) == 1:
            continue  # One rank evaluates, or all evaluate the same arrays.
        elif alone[0].unseen:
            obstacles.append(f"the results{at} may be combined through {alone[0].unseen}")
        elif len(files) == len(first) and all(files) and not set.intersection(*files):
            obstacles.append(f"each rank writes its own results{at}")
        elif alone[0].digest:
            in_keras.append(line)
        else:
            in_loaders.append(line)
    findings = _warned(first, EVALUATION)
    if in_loaders:
        findings.append(
            _at(
                shortened(in_loaders),
                "this loop sees only one rank's share of the data, and no hvd.allreduce or "
                "hvd.allgather follows it. Combine its results after the loop, on every rank:\n"
                "    correct, total = hvd.allreduce(torch.tensor([correct, total]), op=hvd.Sum)\n"
                "Or evaluate all the data on each rank, with torch's own DataLoader.",
            )
        )
    if in_keras:
        findings.append(
            _at(
                shortened(in_keras),
                "each rank evaluates other data here, and gets only its own metrics. Pass all the "
                "data, split with one seed, or add this to the callbacks:\n"
                "    hvd.callbacks.MetricAverageCallback(in_evaluate=True)",
            )
        )
    if not by_line:
        obstacles.append(_NOT_ENDED if first[0].was_stopped else "no sharded evaluation was seen")
    return Check(EVALUATION, findings, next(iter(obstacles), ""))


def check_files(first: list[Record], run: Path) -> Check:
    """Check that no two ranks have written one file. Call this right after the first start."""
    if len(first) == 1:
        return Check(FILES, obstacle=_ONE_RANK)
    writers = defaultdict[str, list[str]](list)
    for record in first:
        for path, line in record.files:
            writers[path].append(line)
    by_line = defaultdict[str, list[str]](list)
    for path, lines in writers.items():
        name = _short_name(Path(path), run)
        # Libraries keep their caches in hidden directories, and their locks in empty files.
        is_hidden = any(part.startswith(".") for part in Path(name).parts)
        if len(lines) > 1 and not is_hidden and os.path.isfile(path) and os.path.getsize(path):
            by_line[lines[0]].append(name)
    findings = [
        _at(
            line,
            f"several ranks write {shortened(names)}, which can corrupt or repeat its contents. "
            "Write only `if hvd.rank() == 0:`, and call hvd.barrier() before other ranks read.",
        )
        for line, names in by_line.items()
    ]
    obstacle = _NOT_ENDED if first[0].was_stopped else ""
    return Check(FILES, findings or _warned(first, FILES), obstacle)


def _short_name(path: Path, run: Path) -> str:
    if path.is_relative_to(run):
        return f"$HPC_DL_RUN_DIR/{path.relative_to(run)}"
    return str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)


def check_variables(first: Record, resumes: dict[int, Record]) -> Check:
    """Find the variables that a resume sets back to a value which training had left for good.

    Args:
        first: Rank 0's record of the first start.
        resumes: Its records of the resumed starts, by the number of steps before each.
    """
    lost: dict[str, tuple[Variable, str]] = {}
    is_tested = False
    obstacle = "no resume followed the end of an epoch; give the script a few short epochs"
    for saved, second in sorted(resumes.items()):
        if not second.steps:
            continue
        step = first.steps[saved]
        stage = [x for x in first.steps if x.stage == step.stage]
        if _follows_epoch_callbacks(stage, first.steps[saved - 1], step):
            obstacle = "the resume began with an epoch's last step; change the steps per epoch"
        else:
            # A loop that counts only steps has no epochs, and may validate at any time.
            is_tested |= _epoch(stage[0]) != _epoch(step) or not _epoch(step)
        lost |= dict(_started_over(stage, step, second.steps[0]))
    if not lost:
        return Check(VARIABLES, obstacle="" if is_tested else obstacle)
    lines = [_describe_loss(variable, expected) for variable, expected in lost.values()]
    remedy = _KEEP_VARIABLES.get(first.steps[-1].loop, _TRACK_VARIABLES)
    listing = "\n    ".join(["a resume resets these variables:", *lines])
    return Check(VARIABLES, [f"{listing}\n{remedy}"])


def _describe_loss(variable: Variable, expected: str) -> str:
    if variable.text.startswith(WEIGHTS):
        return f"{variable.line}: `{variable.name}` has the initial weights again"
    expected = "a model's weights" if expected.startswith(WEIGHTS) else expected
    return f"{variable.line}: `{variable.name}` is {variable.text} instead of {expected}"


def _epoch(step: Step) -> list[str]:
    return [x.text for path, x in step.state.items() if "epoch" in path.split("/")]


def _follows_epoch_callbacks(stage: list[Step], previous: Step, step: Step) -> bool:
    """Return whether a step is recorded after ``on_epoch_end``, unlike the first of its stage.

    A variable that has started over may then have left its initial value already.
    """
    has_longer_epochs = any(_epoch(a) == _epoch(b) for a, b in itertools.pairwise(stage))
    return step.loop == Loop.KERAS and has_longer_epochs and _epoch(previous) != _epoch(step)


def _started_over(
    stage: list[Step], expected: Step, resumed: Step
) -> Iterator[tuple[str, tuple[Variable, str]]]:
    is_one_epoch = bool(_epoch(expected)) and _epoch(stage[0]) == _epoch(stage[-1])
    for key, variable in resumed.variables.items():
        if key not in expected.variables or expected.variables[key].text == variable.text:
            continue
        texts = [x.variables[key].text if key in x.variables else None for x in stage]
        initial = variable.text
        is_weights = initial.startswith(WEIGHTS)
        if is_weights and initial not in texts:  # Unseeded weights differ in every start.
            initial = texts[0] or initial
        is_initial = [text == initial for text in texts]
        # The index and the sums of an epoch return to their first values by themselves. Within
        # one epoch, they are recognized by changing in every step.
        # So is a batch that is a dict of tensors.
        never_returns = is_initial == sorted(is_initial, reverse=True)
        is_of_step = (is_one_epoch or is_weights) and not any(is_initial[1:2])
        has_changed = expected.variables[key].text != initial
        if is_initial[0] and never_returns and has_changed and not is_of_step:
            yield key, (variable, expected.variables[key].text)


def check_unfinished(first: list[Record]) -> Check | None:
    """Return the last check if starting the script once more would tell nothing new."""
    return Check(FINISHED, obstacle=_NOT_ENDED) if first[0].was_stopped else None


def check_finished(first: Record, again: Record, failure: str) -> Check:
    """Check that a finished run takes no step when it is started again, as by a late requeue.

    Args:
        first: Rank 0's record of the first start.
        again: Its record of the further start.
        failure: How it has failed, if it has.
    """
    if again.steps:
        step = again.steps[0]
        is_own_loop = step.loop in (Loop.TORCH, Loop.TENSORFLOW)
        remedy = _STAY_STOPPED if is_own_loop else _STAY_STOPPED_IN_TRAINER
        if first.is_unclosed and is_own_loop:
            remedy = _CLOSE
        text = f"the finished run trains on with step {step.number} when it is started again. "
        return Check(FINISHED, [_at(step.line, text + remedy)])
    if failure:
        text = (
            f"{failure}\nThe training loop does not run then, so the code after it must not need "
            "the loop's variables. Keep those in a tracked dict."
        )
        return Check(FINISHED, [text])
    return Check(FINISHED)


def check_undivided(first: list[Record]) -> Check | None:
    """Return the check of the updates if the script does not aim at those of one process."""
    if len(first) == 1:
        return Check(UPDATES, obstacle=_ONE_RANK)
    if not first[0].is_divided:
        return Check(UPDATES, obstacle="no torch loader divides the batch of one process")
    return None


def check_updates(alone: Record, ranks: list[Record], failure: str) -> Check:
    """Compare the gradients of the first updates, which unlike Adam's steps show a wrong scale.

    Args:
        alone: The record of a start on one rank.
        ranks: The records of a start on three.
        failure: How the latter has failed, if it has.
    """
    if "hvd.batch_mean" in failure:  # That error names its own remedy.
        return Check(UPDATES, [f"on three ranks, the script {failure}"])
    pairs = zip(alone.updates, *(record.updates for record in ranks), strict=False)
    number = 0
    for number, (expected, *found) in enumerate(pairs, 1):
        gap = _relative_distance(expected.gradients, found[0].gradients)
        if gap <= _ROUNDING:
            continue
        if obstacle := _excuse(alone, ranks, number, gap):
            return Check(UPDATES, obstacle=obstacle)
        ratio = found[0].gradients.norm / (expected.gradients.norm or math.inf)
        remedy = _OTHER_LOSS
        if math.isclose(ratio * len(ranks), 1, rel_tol=0.1):
            remedy = _SUMMED_LOSS
        elif math.isclose(ratio, len(ranks), rel_tol=0.1):
            remedy = _SUMMED_MEANS
        text = f"in update {number}, the gradients on three ranks differ from those on one by "
        return Check(UPDATES, [_at(expected.line, f"{text}about {gap:.1%}.\n{remedy}")])
    if failure:
        return Check(UPDATES, obstacle=f"on three ranks, the script {failure.splitlines()[0]}")
    return Check(UPDATES, obstacle="" if number else "no step of a torch optimizer was seen")


def _excuse(alone: Record, ranks: list[Record], count: int, gap: float) -> str:
    """Return why a correct script may differ by ``gap`` after ``count`` updates, if it may."""
    expected = alone.updates[:count]
    found = [record.updates[:count] for record in ranks]
    updates = [update for of_rank in (expected, *found) for update in of_rank]
    if obstacle := next((x.obstacle for x in updates if x.obstacle), ""):
        return obstacle
    if math.isinf(gap):
        return "the gradients could not be read"
    a = expected[0]
    b = found[0][0]
    if a.seed != b.seed or _relative_distance(a.weights, b.weights) > _ROUNDING:
        return "the two starts have other seeds or initial weights"
    rows = sum(x.rows for x in expected)
    if not rows or rows != sum(x.rows for of_rank in found for x in of_rank):
        return "the ranks' batches are not known to add up to that of one rank"
    if any(_relative_distance(found[0][-1].gradients, x[-1].gradients) > _ROUNDING for x in found):
        return "the ranks do not average their gradients in each step"
    if gap <= _ROUNDING_IN_16_BITS and any(x.is_16_bit for x in updates):
        return "the difference may be the rounding of 16-bit numbers"
    return ""


def _relative_distance(a: Fingerprint, b: Fingerprint) -> float:
    if not (a.sketch and b.sketch):
        return math.inf
    gap = math.dist(a.sketch, b.sketch)
    return gap / (a.norm or gap) if gap else 0.0
