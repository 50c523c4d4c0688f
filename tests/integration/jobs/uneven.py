"""Run a job as if rank 0 were three times as fast as the others; print their shares.

python tests/integration/jobs/uneven.py JOB OPTION ...
"""

import runpy
import sys
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import patch

from hpc_dl import world
from hpc_dl.data.sampling import speed
from hpc_dl.data.sampling.state import Position


def main() -> None:
    """Run the job with the arguments."""
    end_step, sizes = speed.SharesBySpeed.end_step, list[int]()

    def note_size(shares: speed.SharesBySpeed, position: Position, samples: int) -> None:
        sizes.append(samples)
        end_step(shares, position, samples)

    def median(speeds: Sequence[float]) -> tuple[float, float]:
        """The job must have timed its steps, but how long they took does not count."""
        return (3.0 if world.rank() == 0 else 1.0) * bool(speeds), 0.0

    job = Path(__file__).parents[3] / "jobs" / f"{sys.argv.pop(1)}.py"
    with (
        patch.object(speed.SharesBySpeed, "end_step", note_size),
        patch.object(speed, "_median", median),
    ):
        try:
            runpy.run_path(str(job), run_name="__main__")
        finally:  # It ends with SystemExit.
            print("samples in each step:", *sizes)


if __name__ == "__main__":
    main()
