"""Run a job of which the last rank gets a signal after a step, when all before it is saved.

python tests/integration/jobs/signalled.py STEP SIGNAL JOB [OPTIONS]
"""

import os
import runpy
import sys
from typing import Any

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer

_, _at, _number, *sys.argv = sys.argv
_step = Checkpointer.step


def step(self: Checkpointer, step: int, *more: Any, **options: Any) -> None:
    """Do what a step does, and send the signal."""
    _step(self, step, *more, **options)
    if step == int(_at):
        self.wait()
        if world.rank() == world.size() - 1:
            os.kill(os.getpid(), int(_number))


Checkpointer.step = step  # type: ignore[method-assign]
runpy.run_path(sys.argv[0], run_name="__main__")
