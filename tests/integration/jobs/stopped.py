"""Run the digits job, and tell it to stop after some steps, as a batch system would.

python tests/integration/jobs/stopped.py STEPS OPTION ...
"""

import os
import runpy
import signal
import sys
from itertools import count
from pathlib import Path
from typing import Any

from hpc_dl.observe import Run


def main(last: int) -> None:
    """Run the job with the other arguments."""
    made, counted = count(1), Run.step

    def step(run: Run, *of_the_step: Any) -> None:
        counted(run, *of_the_step)
        if next(made) == last:
            os.kill(os.getpid(), signal.SIGTERM)

    Run.step = step  # type: ignore[method-assign]
    runpy.run_path(str(Path(__file__).parents[3] / "jobs" / "digits.py"), run_name="__main__")


if __name__ == "__main__":
    main(int(sys.argv.pop(1)))
