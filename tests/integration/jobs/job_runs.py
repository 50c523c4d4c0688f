"""What a run of a job leaves behind, and which frameworks there are to run it in."""

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import in_turn
import pytest
from in_turn import Script

ROOT = Path(__file__).parents[3]

#: Seconds for any one run, far above what it takes.
TIMEOUT = 400

FRAMEWORKS = [
    pytest.param("torch", marks=pytest.mark.needs("torch")),
    pytest.param("keras", marks=pytest.mark.needs("tensorflow")),
]


#: Keras, too, in `make test-all` only: for what is the same code below both adapters.
TORCH_FIRST = [
    pytest.param(*each.values, marks=[*each.marks, *([pytest.mark.slow] if number else [])])
    for number, each in enumerate(FRAMEWORKS)
]


@dataclass(frozen=True)
class Finished:
    """A run that has ended."""

    code: int
    out: str
    err: str
    folder: Path

    @property
    def summary(self) -> dict[str, Any]:
        assert self.code == 0, self.out + self.err
        return json.loads((self.folder / "summary.json").read_text())  # type: ignore[no-any-return]


RunJob = Callable[..., Finished]


def run_in_turn(
    job: str, runs: Mapping[str, Sequence[object]], folder: Path
) -> Mapping[str, Finished]:
    """Run a job with several sets of options on two ranks, in one launch; return each by name."""
    script = ROOT / "jobs" / f"{job}.py"
    scripts = {
        name: Script(folder, [script, *options, "--run-dir", folder / name])
        for name, options in runs.items()
    }
    said = in_turn.run(scripts, 2, len(scripts) * TIMEOUT)
    return {
        name: Finished("FAILED" in output, output, "", folder / name)
        for name, output in said.items()
    }
