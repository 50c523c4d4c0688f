"""Random-k sparsification: all ranks send the same randomly chosen entries."""

from collections.abc import Generator
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from hpc_dl.compress.base import AllReduced, Floats, Reduction, Round, State, Step, Unit
from hpc_dl.compress.random import hashed, key_of
from hpc_dl.compress.topk import check_ratio, count_of

#: The longest run of consecutive entries that is drawn as one: four cache lines.
MAX_RUN = 64
#: The minimum number of runs to draw, if there are enough entries.
MIN_RUNS = 16


@dataclass(frozen=True)
class RandomK(AllReduced):
    """Send the same random entries on all ranks, so they can be all-reduced without indices.

    Runs of up to 64 entries are drawn, so that memory is read in cache lines. One run is drawn from
    each of several equal strata of the gradient, so a hash yields them sorted and without
    repetition. Every entry has the same probability. Konecny et al., "Federated learning:
    strategies for improving communication efficiency", 2016; with error feedback: Stich et al.,
    "Sparsified SGD with memory", NeurIPS 2018.

    Args:
        ratio: The fraction of the entries to send.
        scale: Whether to divide by ``ratio``, which makes the average unbiased. It is ignored with
            error feedback, which sends the other entries later.
    """

    ratio: float = 0.01
    scale: bool = False

    name: ClassVar[str] = "randomk"
    summary: ClassVar[str] = "the same random entries of all ranks, without indices"
    reduction: ClassVar[Reduction] = Reduction.LINEAR

    def __post_init__(self) -> None:
        check_ratio(self.ratio)

    @property
    def needs_feedback(self) -> bool:  # type: ignore[override]
        """Whether the average is biased."""
        return not self.scale

    def payload_bytes(self, unit: Unit, size: int) -> float:
        """Return the payload size: four bytes per entry, with the last run padded."""
        run, count, _ = self._runs(unit.size)
        return 4 * run * count

    def rounds(
        self, x: Floats, out: Floats, residual: Floats | None, state: State, unit: Unit, step: Step
    ) -> Generator[Round]:
        """Average the drawn entries."""
        run, count, total = self._runs(len(x))
        drawn = draw(key_of("randomk", step.seed, unit.label, step.number), count, total)
        # They are sorted: the gradient's last run, which may be short, can only be drawn last.
        whole = len(x) // run
        full = drawn[drawn < whole]
        short = slice(whole * run, len(x) if len(full) < count else whole * run)

        buffer = np.zeros((count, run), np.float32)
        tail = buffer[-1, : short.stop - short.start]
        np.take(_runs_of(x, run), full, axis=0, out=buffer[: len(full)])
        tail[:] = x[short]
        yield Round(buffer.reshape(-1), "average")
        if self.scale and residual is None:
            buffer *= np.float32(total / count)
        out.fill(0)
        _runs_of(out, run)[full] = buffer[: len(full)]
        out[short] = tail
        if residual is not None:
            if residual is not x:
                np.copyto(residual, x)
            _runs_of(residual, run)[full] = 0
            residual[short] = 0

    def _runs(self, size: int) -> tuple[int, int, int]:
        """Return the length of a run, the number of runs drawn, and the number of all runs."""
        wanted = count_of(size, self.ratio)
        run = min(MAX_RUN, max(1, wanted // MIN_RUNS))
        total = -(-size // run)
        return run, min(total, -(-wanted // run)), total


def _runs_of(flat: Floats, run: int) -> Floats:
    whole = len(flat) // run
    return flat[: whole * run].reshape(whole, run)


def draw(key: int, count: int, total: int) -> NDArray[np.int64]:
    """Draw ``count`` of ``total`` numbers, sorted, each with the same probability.

    The numbers form a ring with a random start, which is cut into ``count`` strata as equal as
    possible; one number is drawn from each.
    """
    bounds = np.arange(count + 1, dtype=np.int64) * total // count
    random = hashed(key, np.arange(count + 1, dtype=np.uint32)).astype(np.uint64)
    widths = np.append(np.diff(bounds), total).astype(np.uint64)
    offsets = (random * widths >> np.uint64(32)).astype(np.int64)
    return np.asarray(np.sort((bounds[:-1] + offsets[:-1] + offsets[-1]) % total))
