"""Run a job with several strategies in the same processes, which import frameworks only once.

python tests/integration/jobs/every_strategy.py NUMBERS JOB [OPTIONS] --run-dir DIR

NUMBERS are indices of VARIANTS, as 0,2,5.
"""

import json
import os
import runpy
import sys
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

from hpc_dl import world
from hpc_dl.strategies import Travels, make

#: The test accuracy that each must reach.
GOAL = 0.96


class Variant(NamedTuple):
    """A strategy, and the compression of its messages."""

    strategy: str
    compression: str

    def folder(self, runs: Path) -> Path:
        """Return the folder of its runs, each of which has a folder named by its epochs."""
        return runs / f"{self.strategy}, {self.compression}"

    def tries(self) -> tuple[tuple[int, ...], float]:
        """Return the epochs of each run, and the learning rate of one rank.

        Jobs multiply the rate by the number of ranks where gradients are sent. Servers lower it
        for stale gradients, which therefore need more epochs. Their staleness depends on
        the load of the machine: the second, longer run is for a first one that learns too little.
        """
        strategy = make(self.strategy)
        stale = strategy.travels is Travels.GRADIENT and not strategy.repeatable
        lr = 0.04 if stale else 0.03 if strategy.travels is Travels.GRADIENT else 0.1
        return (9, 18) if stale else (6,) if strategy.repeatable else (6, 12), lr


def summary(folder: Path) -> dict[str, Any]:
    """Return the summary of the longest run in a folder; empty if there is none."""
    runs = sorted(folder.glob("*/summary.json"), key=lambda path: int(path.parent.name))
    return json.loads(runs[-1].read_text()) if runs else {}


VARIANTS = (
    *(
        Variant(*pair)
        for pair in product(
            (
                "allreduce",
                "local_sgd",
                "post_local:start=20",
                "diloco:momentum=0.5",
                "fedavg",
                "easgd",
                "round_robin",
                "downpour",
                "async_lock:p=0.8",
                "hogwild",
            ),
            ("none", "int8"),
        )
    ),
    Variant("sparseloco", "none"),
    Variant("diloco:fragments=2,delay=2", "none"),
    Variant("gossip:kind=dpsgd", "none"),
    Variant("gossip:kind=sgp", "int8"),
    Variant("gossip:kind=adpsgd", "topk:ratio=0.1"),
    Variant("parameter_server:mode=sync", "none"),
    Variant("parameter_server:mode=ssp,staleness=1", "int8"),
    Variant("parameter_server:mode=async", "int8"),
)


if __name__ == "__main__":
    # On torch Keras compiles no graph, which would take longer than each of these runs.
    os.environ.setdefault("KERAS_BACKEND", "torch")
    _, numbers, job, *options, runs = sys.argv
    main = runpy.run_path(job)["main"]
    for variant in (VARIANTS[int(number)] for number in numbers.split(",")):
        chosen = ["--strategy", variant.strategy, "--compression", variant.compression]
        folder, (tries, lr) = variant.folder(Path(runs)), variant.tries()
        for epochs in tries:
            length = ["--epochs", str(epochs), "--lr", str(lr)]
            main([*options, str(folder / str(epochs)), *chosen, *length], standalone_mode=False)
            if world.broadcast_object(summary(folder).get("test_accuracy"), 0) >= GOAL:
                break
