"""Kill random ranks of real jobs at random times until they end, and compare what they learned.

    python tests/integration/faults/jobs.py [--count 50] [--framework F] [--ranks 3] [--seed 1]

Jobs of each framework and optimizer take turns; each is started again, with the same command, until
it ends. Its weights must then be those of a run that nobody disturbed, bit for bit.
"""

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

sys.path.append(str(Path(__file__).parents[2] / "support"))

from process_tree import ranks_of

KINDS = [(framework, name) for framework in ("torch", "keras") for name in ("sgd", "adam")]
#: Seconds for any one run.
TIMEOUT = 600


class Ended(NamedTuple):
    """How a job ended, and after how many seconds."""

    code: int
    seconds: float
    said: str


def run(kind: tuple[str, str], folder: Path, ranks: int, kill_after: float | None = None) -> Ended:
    """Run a job; kill one of its ranks after so many seconds."""
    command = [sys.executable, "-m", "hpc_dl.cli", "launch", "-n", str(ranks)]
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


def main() -> int:
    """Kill until there have been as many kills as asked for; return 1 if a run ended otherwise."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--count", type=int, default=50, help="kills (default: %(default)s)")
    parser.add_argument("--framework", choices=("torch", "keras"), help="(default: both in turn)")
    parser.add_argument("--ranks", type=int, default=3)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    random.seed(options.seed)
    kinds = [kind for kind in KINDS if options.framework in (None, kind[0])]
    kills, runs, wrong = 0, 0, 0
    with tempfile.TemporaryDirectory() as place:
        straight = {}
        for kind in kinds:
            folder = Path(place, "-".join(kind))
            ended = run(kind, folder, options.ranks)
            if ended.code:
                sys.exit(f"{kind} failed undisturbed:\n{ended.said}")
            straight[kind] = digest(folder), ended.seconds
        while kills < options.count:
            kind = kinds[runs % len(kinds)]
            expected, seconds = straight[kind]
            runs += 1
            folder = Path(place, f"run-{runs}")
            while not (folder / "summary.json").exists():
                more = kills < options.count
                after = random.uniform(0.2, 1.0) * seconds if more else None
                ended = run(kind, folder, options.ranks, after)
                if ended.code == 128 + signal.SIGKILL:
                    kills += 1
                elif ended.code:
                    wrong += 1
                    print(f"{kind}: exit code {ended.code}\n{ended.said}", flush=True)
                    break
            else:
                same = digest(folder) == expected
                wrong += not same
                print(
                    f"{kind}: {'the same' if same else 'OTHER'} weights; {kills} kills", flush=True
                )
    print(f"{kills} kills in {runs} runs, {wrong} did not end as undisturbed")
    return int(wrong > 0)


if __name__ == "__main__":
    sys.exit(main())
