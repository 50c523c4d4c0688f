"""Record and detect diverged runs, whose parameters or loss have become NaN or infinite.

Non-finite parameters are marked by a file in the run directory, and non-finite metrics by a key in
their record. Rollbacks have a log of their own.
"""

import json
import logging
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl.core.json_lines import parse_fields, parse_lines, parse_object, read_tails
from hpc_dl.core.retries import retry, without_waiting
from hpc_dl.observe.metrics import to_json
from hpc_dl.runs.directory import METRICS

log = logging.getLogger("hpc_dl")

DIVERGED = "diverged.json"
ROLLBACKS = "rollbacks.jsonl"

#: JSON has no NaN, so such a metric is stored as null. This key lists the non-finite metrics.
NON_FINITE = "non_finite"
_NON_FINITE_WORDS = (NON_FINITE.encode(), b"NaN", b"Infinity")
_TRAINING = {"loss", "train", "training", "total", "step", "batch", "epoch"}
_EVALUATION = {"val", "valid", "validation", "eval", "test", "dev"}
#: Words of metrics that are not a loss, or that start at infinity.
_OTHER = {"scale", "weight", "best", "min", "lowest"}
Record = Mapping[str, Any]


class _DivergenceFields(NamedTuple):
    step: int
    """The first step after which a check found NaN or infinity."""
    earliest: int
    """The first step that may have caused it; less than ``step`` if steps went unchecked."""
    parameter: str
    """The name of one affected parameter; empty if the parameters are still finite."""


class Divergence(_DivergenceFields):
    """The step at which a run's parameters or loss became non-finite, or spiked.

    >>> print(Divergence(25, 25, "model/weight"))
    the parameters stopped being finite at step 25 (NaN or infinity in model/weight)
    """

    symptom = ""
    """What happened to the loss or the gradients, if ``parameter`` is empty."""
    rank: int | None = None
    """The lowest rank on which it appeared first, if that is known."""
    origin = ""
    """A clause that names this rank and its host."""

    def __str__(self) -> str:
        when = f"at step {self.step}"
        if self.earliest < self.step:
            when = f"between steps {self.earliest} and {self.step}"
        what = f"the parameters stopped being finite {when} (NaN or infinity in {self.parameter})"
        what = f"{self.symptom} {when}" if self.symptom else what
        return f"{what}; {self.origin}" if self.origin else what


class Rollback(NamedTuple):
    """A return to an earlier checkpoint, and the batches that the run skips from then on."""

    time: float
    """The Unix time of the detection."""
    step: int
    """The offending step."""
    detected_step: int
    """The last step that was trained before the rollback."""
    to_step: int
    """The step of the checkpoint."""
    reason: str
    rank: int | None = None
    """The lowest rank on which the divergence appeared first, if that is known."""
    epoch: int | None = None
    """The epoch of the offending batch, counted from 0, if that is known."""
    steps: Sequence[int] = ()
    """The offending steps: several if the loop reports only some of its steps."""
    spans: Sequence[Sequence[Any]] = ()
    """The `Span` of each skipped batch. If there are none, ``steps`` are skipped by number."""
    samples: Sequence[int] = ()
    """The sample indices of these batches on all ranks, if they are known."""
    rank_samples: Sequence[int] = ()
    """The sample indices on ``rank``."""

    @classmethod
    def parse(cls, line: str) -> "Rollback":
        """Parse a line of the log, ignoring fields of later versions."""
        record = parse_fields(cls, line)
        return record._replace(
            time=float(record.time),
            step=int(record.step),
            detected_step=int(record.detected_step),
            to_step=int(record.to_step),
        )

    def __str__(self) -> str:
        return (
            f"rolling back from step {self.detected_step} to step {self.to_step} and skipping the "
            f"data of step {self.step}: {self.reason}"
        )


def read_rollbacks(run: Path) -> list[Rollback]:
    """Return the rollbacks that a run or checkpoint directory records, oldest first."""
    for folder in (run / "checkpoints", run):
        with suppress(OSError, ValueError, TypeError, KeyError, RecursionError):
            return list(map(Rollback.parse, (folder / ROLLBACKS).read_text().splitlines()))
    return []


def record_divergence(folder: Path, divergence: Divergence | None) -> None:
    """Mark a directory as diverged, or remove the mark. Disk errors are only logged."""
    path = folder / DIVERGED

    def update() -> None:
        if divergence is not None:
            path.write_text(json.dumps(divergence._asdict() | vars(divergence)) + "\n")
        elif path.exists():
            path.unlink(missing_ok=True)

    try:
        with without_waiting():
            retry(update, path)
    except OSError as error:
        log.warning("cannot update %s: %s", path, error.strerror)


def read_divergence(run: Path) -> Divergence | None:
    """Return how the latest start of a run diverged, or None if it did not."""
    for folder in (run, run / "checkpoints"):
        with suppress(OSError, ValueError, TypeError, KeyError, RecursionError):
            read = json.loads((folder / DIVERGED).read_text())
            found = Divergence(int(read["step"]), int(read["earliest"]), str(read["parameter"]))
            found.symptom, found.origin = str(read.get("symptom", "")), str(read.get("origin", ""))
            found.rank = read.get("rank")
            return found
    return None


def non_finite(record: Record) -> dict[str, str]:
    """Return the metrics of a record that are not finite, as ``nan``, ``inf`` or ``-inf``.

    >>> non_finite({"loss": float("nan"), "lr": 0.1, "accuracy": None})
    {'loss': 'nan'}
    """
    marked = record.get(NON_FINITE)
    found = {name: str(text) for name, text in marked.items()} if isinstance(marked, dict) else {}
    for name, value in record.items():
        # NumPy scalars and tensors are not floats.
        if isinstance(value, float) or (hasattr(value, "item") and to_json(value, name) is None):
            number = value if isinstance(value, float) else value.item()
            if not math.isfinite(number):
                found[name] = str(float(number))
    return found


def mark_non_finite(record: Record) -> dict[str, Any]:
    """Return a record that names its non-finite metrics, if it has any, under `NON_FINITE`."""
    found = non_finite(record)
    return {**record, NON_FINITE: found} if found else dict(record)


def main_losses(names: Iterable[str], evaluation: bool = True) -> list[str]:
    """Return the metrics that show whether training has diverged.

    These are the training loss; without one, its terms; without those, the evaluation losses. A
    single term or an evaluation can be NaN in a healthy run, for example on an empty batch.

    Args:
        names: The names of all metrics.
        evaluation: Whether to fall back to the evaluation losses.

    >>> main_losses(["train/loss", "box_loss", "val_loss", "loss_scale"])
    ['train/loss']
    """
    levels: tuple[list[str], ...] = ([], [], [])
    for name in names:
        words = set(re.findall(r"[a-z]+", name.lower()))
        if "loss" in words and not words & _OTHER:
            if words <= _TRAINING:
                levels[0].append(name)
            elif words & _EVALUATION:
                levels[2].append(name)
            else:
                levels[1].append(name)
    return next(filter(None, levels if evaluation else levels[:2]), [])


def describe_divergence(run: Path) -> str:
    """Return why the run in a directory has diverged, or an empty string if it has not.

    A run has diverged if its parameters, or the last value of its loss, are not finite. Usually
    only the end of the metrics file is read.
    """
    if (divergence := read_divergence(run)) is not None:
        return str(divergence)
    reason = ""
    for lines, is_whole in read_tails(run / METRICS, bytes):
        text = b"".join(lines)
        if not any(word in text for word in _NON_FINITE_WORDS):  # Parsing takes far longer.
            break
        found = _first_of_last_non_finite(parse_lines(lines, parse_object))
        if found is None:
            break
        name, record, follows_finite = found
        where = ", ".join(f"{key} {record[key]}" for key in ("epoch", "step") if key in record)
        became = f"{name} became {non_finite(record)[name]}"
        if follows_finite or is_whole:
            return f"{became} at {where}" if where else became
        reason = f"{became} by {where}" if where else became
    return reason


def _first_of_last_non_finite(records: Sequence[Record]) -> tuple[str, Record, bool] | None:
    """Find a loss whose last value is not finite.

    Returns:
        Its name, the first record of its final non-finite stretch, and whether a finite value
        precedes that record.
    """
    for name in main_losses(dict.fromkeys(name for record in records for name in record)):
        first = None
        follows_finite = False
        for record in reversed(records):
            if name in non_finite(record):
                first = record
            elif record.get(name) is not None:
                follows_finite = True
                break
        if first is not None:
            return name, first, follows_finite
    return None
