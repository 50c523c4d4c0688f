"""What docs/submit.md, recovery.md and checkpoints.md promise about runs, as plain data."""

from dataclasses import dataclass, field, replace
from typing import NamedTuple

from .scheduler import Job

#: The script saves at every multiple of this many steps.
EVERY = 3
#: Where the script saves: in HPC_DL_RUN_DIR, in a directory of the run that an argument names, or
#: in a directory of the project that is written in the script.
OWN, NAMED, SHARED = "own", "named", "shared"

#: One row for each step: the job, the rate, the script's version, the dataset and the world size.
Weights = list[list[int]]


@dataclass
class Saved:
    """The newest checkpoint of a directory. After a kill in mid-save, there are two candidates."""

    candidates: list[Weights] = field(default_factory=lambda: [[]])
    author: "Author | None" = None


@dataclass(eq=False)
class Run:
    """A run directory."""

    name: str
    place: str = OWN
    rates: tuple[int, ...] = ()
    """The values of ``--rate`` in its command. The last one counts."""
    size: int = 1
    version: int = 0
    dataset: int = 0
    family: "list[Run]" = field(default_factory=list, repr=False)
    """The copies that descend from one submission. They and their original share this list."""
    saved: dict[str, Saved] = field(default_factory=lambda: {OWN: Saved(), NAMED: Saved()})
    has_finished: bool = False
    job: Job | None = None
    """Its job, while that is queued or running."""
    weights: Weights | None = None
    """The weights in its ranks, once they have restored them."""
    unsaved_starts: int = 0
    events: set[str] = field(default_factory=set)
    """What has happened to it since it last restored its weights."""

    def copy(self, name: str) -> "Run":
        saved = {place: replace(one) for place, one in self.saved.items()}
        copy = replace(self, name=name, saved=saved, job=None, weights=None, events={"copy"})
        self.family.append(copy)
        return copy

    def next_row(self) -> list[int]:
        return [self.job.number, self.rates[-1], self.version, self.dataset, self.size]


class Author(NamedTuple):
    """The run that has saved a checkpoint, with the name and the command that it had then."""

    run: Run
    name: str
    rates: tuple[int, ...]


def may_continue(run: Run, author: Author | None) -> set[bool]:
    """Return the allowed answers to whether a run continues from the shared directory."""
    if author is None:
        return {True}
    if author.run.family is not run.family:
        return {author.rates == run.rates}
    if author.run.name == author.name:
        return {author.run is run}
    # Once a run has been both copied and renamed, nothing tells which directory is the original.
    return {True, False} if run.family else {True}
