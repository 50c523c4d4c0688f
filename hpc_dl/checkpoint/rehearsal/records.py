"""The files that `hpc-dl rehearse` and the ranks exchange, in one directory for each start."""

import json
import os
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum, auto
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

PLAN = "plan.json"
#: The run directory, beside those of the starts. It holds all checkpoints.
RUN = "run"
#: Larger files are a checkpoint's tensors, which never change, so copies can be hard links.
_LARGEST_COPY = 1 << 20
#: This many stages are tested separately. A script may call ``fit`` for each epoch.
RESUMED_STAGES = 3
#: The hash of data that cannot be compared between ranks.
UNKNOWN = "unknown"
#: The beginning of the text of a variable that holds a copy of a model's weights.
WEIGHTS = "weights #"


class Loop(StrEnum):
    """The kind of a training loop: a script's own, or that of a trainer."""

    TORCH = auto()
    TENSORFLOW = auto()
    KERAS = auto()
    LIGHTNING = auto()
    TRANSFORMERS = auto()


class Plan(NamedTuple):
    """The instructions for one start. Steps are counted from that start, not by the script."""

    steps: int
    """Stop after this many steps."""
    saves: list[int]
    """Save after each of these steps of a stage, and keep a copy of the run directory."""
    seconds: float | None = None
    """Stop at the next save once training has taken this long."""
    updates: int = 0
    """If positive, train without dropout, record this many updates, and stop."""


class Fingerprint(NamedTuple):
    """A summary of one value in a state."""

    text: str
    """The value itself if it is short, or else its hash."""
    is_tensor: bool = False
    sketch: list[float] | None = None
    """Random projections of its floating-point numbers, if any, to measure a difference."""
    norm: float = 0.0


class Update(NamedTuple):
    """One call of a torch optimizer's ``step`` on one rank."""

    gradients: Fingerprint
    weights: Fingerprint
    """The parameters before the update."""
    seed: int
    rows: int
    """The number of samples that the rank has read since the previous update, or 0 if unknown."""
    line: str
    obstacle: str
    """A reason why a correct script may have other gradients on another world size, if any."""
    is_16_bit: bool


class Data(NamedTuple):
    """The batches of a step, and what is known of their loaders."""

    batches: Sequence[str] = ()
    """Their hashes. It is empty if they were not seen, or could not be read."""
    has_workers: bool = False
    generators: Sequence[str] = ()
    """The names of the generators in the datasets that no checkpoint restores."""
    is_seeded: bool = False
    """Whether the script tracks an ``hvd.DataLoader``, which seeds each batch."""
    replays_all: bool = False
    """Whether a resume here reads all earlier batches again, unlike one in a later epoch."""
    is_divided: bool = False
    """Whether ``hvd.fit`` divides the data, which it has then compared between the ranks."""


class Variable(NamedTuple):
    """A variable of the script after a step."""

    name: str
    text: str
    """A number or None, the length of a list, a hash of weights, or else a constant."""
    line: str
    """The place of its first assignment."""


class Dataset(NamedTuple):
    """The dataset of a sharded loader."""

    line: str
    number: int
    """Counts the datasets of the loop in that line."""
    digest: str
    """The hash of some samples, or an empty string until it is known."""


class Evaluation(NamedTuple):
    """A loop over a sharded loader that has not trained, or a call of Keras' ``evaluate``."""

    line: str
    is_combined: bool
    unseen: str
    """A library through which the script may have combined the results unobserved."""
    files: Sequence[str]
    """The files that this rank has written during the loop, or before the next step."""
    digest: str
    """For Keras, the hash of the arrays, or `UNKNOWN`."""


class WrittenFile(NamedTuple):
    """A file that the script or one of its libraries has written."""

    path: str
    line: str


class Untracked(NamedTuple):
    """A module, optimizer or scheduler whose state was not found in the tracked state."""

    identity: int
    variable: str
    kind: str
    digest: str
    is_scheduler: bool
    """Whether it is a scheduler that no earlier stage has tracked."""


class Step(NamedTuple):
    """One rank's state after a step."""

    number: int
    """The script's own number for the step."""
    state: dict[str, Fingerprint]
    untracked: list[Untracked] | None
    """None if the heap was not searched after this step."""
    weights: dict[str, bool]
    """The paths of the trainable parameters, and whether each should be equal on all ranks."""
    data: Data = Data()
    loop: Loop = Loop.TORCH
    stage: int = 0
    """The number of checkpointers or fits that have reported steps; 0 if the script only saves."""
    line: str = ""
    """The script's line that has reported the step."""
    variables: Mapping[str, Variable] = MappingProxyType({})
    """The script's variables on rank 0, by their function and name."""


@dataclass
class Record:
    """Everything that one rank has recorded in one start."""

    steps: list[Step] = field(default_factory=list)
    directories: list[str] = field(default_factory=list)
    warnings: list[tuple[str, str]] = field(default_factory=list)
    """The kind and the message of each omission that the run has named."""
    was_stopped: bool = False
    """Whether the rehearsal has ended the script."""
    is_unclosed: bool = False
    """Whether the last steps are in no checkpoint, because the script has not closed its own."""
    is_divided: bool = False
    """Whether a loader has divided the batches of one process, with gradients enabled."""
    updates: list[Update] = field(default_factory=list)
    results: dict[str, dict[str, str]] = field(default_factory=dict)
    """For a checkpoint directory, the hashes of its models' parameters when the script ended."""
    datasets: list[Dataset] = field(default_factory=list)
    evaluations: list[Evaluation] = field(default_factory=list)
    files: list[WrittenFile] = field(default_factory=list)


def write_event(folder: Path, rank: int, kind: str, value: object) -> None:
    """Append an event to a rank's record."""
    with (folder / f"{rank}.jsonl").open("a") as file:
        print(json.dumps([kind, value]), file=file)


def read_record(folder: Path, rank: int) -> Record:
    """Read a rank's events. The record is empty if it has written none."""
    record = Record()
    with suppress(FileNotFoundError), (folder / f"{rank}.jsonl").open() as file:
        # A rank that was killed may have left half a line.
        for kind, value in (json.loads(line) for line in file if line.endswith("\n")):
            if kind == "step":
                number, state, found, weights, data, loop, stage, place, variables = value
                state = {path: Fingerprint(*x) for path, x in state.items()}
                untracked = found and [Untracked(*x) for x in found]
                step = Step(number, state, untracked, weights, Data(*data), Loop(loop), stage)
                variables = {key: Variable(*x) for key, x in variables.items()}
                record.steps.append(step._replace(line=place, variables=variables))
            elif kind == "dataset":
                record.datasets.append(Dataset(*value))
            elif kind == "evaluation":
                record.evaluations.append(Evaluation(*value))
            elif kind == "file":
                record.files.append(WrittenFile(*value))
            elif kind == "directory":
                record.directories.append(value)
            elif kind == "result":
                record.results.update(value)
            elif kind == "update":
                gradients, weights, *rest = value
                record.updates.append(Update(Fingerprint(*gradients), Fingerprint(*weights), *rest))
            elif kind == "unclosed":
                record.is_unclosed = True
            elif kind == "divided":
                record.is_divided = True
            elif kind == "warning":
                record.warnings.append(tuple(value))
            else:
                record.was_stopped = True
    return record


def saved_runs(folder: Path) -> dict[int, Path]:
    """Return a start's copies of the run directory, by the number of steps before each."""
    return {int(path.name): path for path in folder.iterdir() if path.name.isdecimal()}


def copy_run(source: Path, target: Path) -> None:
    """Copy a run directory without its locks."""

    def copy(old: str, new: str) -> None:
        with suppress(FileNotFoundError):  # The monitor replaces its files at any time.
            if os.path.getsize(old) > _LARGEST_COPY:
                os.link(old, new)
            elif os.path.isfile(old):
                shutil.copy2(old, new)

    locks = shutil.ignore_patterns("lock.[0-9]*")
    shutil.copytree(source, target, symlinks=True, ignore=locks, copy_function=copy)
