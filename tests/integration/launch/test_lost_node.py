"""The data on a lost disk is rebuilt from the other hosts; on four hosts."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from launches import lend_hosts
from network_hosts import Hosts

from hpc_dl.launch.driver.mpirun import find_mpirun, start_environment

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun")]

SCRIPT = """
import json, socket, sys
from pathlib import Path
import numpy as np
from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer

class State:
    def __init__(self, rank):
        self.shared, self.own = np.zeros(300_000), np.full(1000, rank + 1.0)

    def state_dict(self):
        return {"shared": self.shared, "own": self.own}

    def load_state_dict(self, state):
        self.shared, self.own = state["shared"], state["own"]

root, redundancy, steps = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
world.init_framework("mpi")
state = State(world.rank())
disk = root / socket.gethostname()
options = {"node_local": disk, "redundancy": redundancy, "may_change": ["positional"]}
with Checkpointer(root / "shared", every_steps=1, **options) as saving:
    start = saving.track(state=state).restore() or 0
    for step in range(start, steps):
        state.shared += np.arange(300_000)
        state.own *= 3
        saving.step(step + 1)
found = [world.rank(), start, state.shared.sum(), state.own.sum()]
sys.stdout.write(json.dumps(found) + "\\n")
world.shutdown()
"""


@pytest.fixture(scope="module")
def four() -> Iterator[Hosts]:
    yield from lend_hosts(4, None)


def run(four: Hosts, folder: Path, redundancy: str, steps: int) -> list[list[float]]:
    """Train on all hosts up to a number of steps; return the line of each rank."""
    script = folder / "script.py"
    script.write_text(SCRIPT)
    mpirun = find_mpirun()
    command = [str(mpirun.path), "-n", "4", "--bind-to", "none", *four.mpirun_options()]
    done = subprocess.run(
        [*command, sys.executable, str(script), str(folder), redundancy, str(steps)],
        capture_output=True,
        text=True,
        timeout=240,
        env=start_environment(mpirun, os.environ),
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return sorted(json.loads(line) for line in done.stdout.splitlines() if line[:1] == "[")


@pytest.mark.parametrize(
    ("redundancy", "lost"),
    [
        pytest.param("partner", ["h2"], marks=pytest.mark.slow),
        ("xor:set=4", ["h3"]),
        pytest.param("rs:k=2", ["h1", "h4"], marks=pytest.mark.slow),
    ],
)
def test_a_lost_disk_is_rebuilt_from_the_other_hosts(
    four: Hosts, tmp_path: Path, redundancy: str, lost: list[str]
) -> None:
    run(four, tmp_path, redundancy, 2)
    for host in lost:
        shutil.rmtree(tmp_path / host)
    (newest,) = (tmp_path / "shared").glob("step-000000002.*")
    shutil.rmtree(newest)
    total = 300_000 * 299_999 / 2
    assert run(four, tmp_path, redundancy, 3) == [
        [rank, 2, 3 * total, 1000 * (rank + 1) * 3**3] for rank in range(4)
    ]
