"""A steady-state training step on the simulated accelerator; see ``simulated_step``."""

import functools
import json
import os
import subprocess
import sys

MODES = ("plain", "sharded", "compressed", "stochastic")


@functools.cache
def _all_figures():
    result = subprocess.run(
        [sys.executable, "-m", "scale.simulated_step"],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        stdout=subprocess.PIPE,
        check=True,
        timeout=900,  # The first use compiles the simulator.
    )
    return json.loads(result.stdout.splitlines()[-1])


def step(mode, size):
    """Return the figures of one step; ``messages`` and ``bytes`` are those beyond the gradients."""
    return _all_figures()[mode][str(size)]


PHASES = {f"step, {mode}": functools.partial(step, mode) for mode in MODES}
