"""Kill random ranks of real jobs at random times until they end, and compare what they learned.

Each job is started again with the same command until it ends. Its weights must then be those of an
undisturbed run, bit for bit.
"""

import json
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import pytest
from process_tree import ranks_of

pytestmark = [pytest.mark.slow, pytest.mark.needs("mpirun"), pytest.mark.timeout(3600)]

RANKS, KILLS = 3, 13
KINDS = [(framework, name) for framework in ("torch", "keras") for name in ("sgd", "adam")]
#: Seconds for any one run.
TIMEOUT = 600


class Ended(NamedTuple):
    """How a job ended, and after how many seconds."""

    code: int
    seconds: float
    said: str


def run(kind: tuple[str, str], folder: Path, kill_after: float | None = None) -> Ended:
    """Run a job; kill one of its ranks after so many seconds."""
    command = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", str(RANKS)]
    command += [str(Path(__file__).with_name("digits.py")), *kind, str(folder)]
    start = time.monotonic()
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as job:
        try:
            said, _ = job.communicate(timeout=TIMEOUT if kill_after is None else kill_after)
        except subprocess.TimeoutExpired:
            victims = ranks_of(job.pid)
            if victims:  # else it ends just now
                os.kill(random.choice(victims), signal.SIGKILL)
            said, _ = job.communicate(timeout=TIMEOUT)
    return Ended(job.returncode, time.monotonic() - start, said)


def digest(folder: Path) -> str:
    """Return the hash of the weights that a run has ended with."""
    return str(json.loads((folder / "summary.json").read_text())["weights_digest"])


@pytest.mark.parametrize("kind", KINDS, ids="-".join)
def test_random_kills_do_not_change_the_weights(kind: tuple[str, str], tmp_path: Path) -> None:
    random.seed("-".join(kind))
    straight = run(kind, tmp_path / "straight")
    assert straight.code == 0, straight.said
    seconds = straight.seconds
    kills = runs = 0
    while kills < KILLS:
        runs += 1
        assert runs <= kills + KILLS, "the kills do not reach the ranks"
        folder = tmp_path / f"run-{runs}"
        earlier_kills = kills
        while not (folder / "summary.json").exists():
            after = random.uniform(0.2, 1.0) * seconds if kills < KILLS else None
            ended = run(kind, folder, after)
            assert ended.code in (0, 128 + signal.SIGKILL), ended.said
            kills += ended.code != 0
        if kills == earlier_kills:  # The machine may have become less busy since the first run.
            seconds = ended.seconds
        assert digest(folder) == digest(tmp_path / "straight")
