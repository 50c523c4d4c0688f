"""Record the states that a release stores in mid-epoch, with the samples that it has trained on.

To record ``tests/unit/data/states_of_0_6_0.json`` again, run this file with that release first on
``PYTHONPATH``, and redirect its output.
"""

import json
from typing import Any

import numpy as np
from torch.utils import data

import hpc_dl.torch as hvd
from hpc_dl.data import Blocks, ShardedSampler

SAMPLES = 47
CASES = ("sampler", "loader", "sequential", "custom", "global batch", "blocks", "costs", "budget")


def create(case: str, rank: int, size: int) -> Any:
    """Return a rank's loader or sampler, with the default seed and remainder."""
    if case == "sampler":
        return ShardedSampler(SAMPLES, rank, size, 4)
    costs = 1 + np.arange(SAMPLES) % 5
    options: dict[str, dict[str, Any]] = {
        "sequential": {"shuffle": False},
        "custom": {"shuffle": False, "sampler": data.SubsetRandomSampler(range(SAMPLES))},
        "global batch": {"batch_size": 13, "global_batch": True},
        "blocks": {"blocks": Blocks([20, 12, 15], 3, 2, [r // 2 for r in range(size)])},
        "costs": {"costs": costs},
        "budget": {"batch_size": 1, "costs": costs, "budget": 12},
    }
    chosen = {"batch_size": 4, "shuffle": True, **options.get(case, {})}
    return hvd.DataLoader(range(SAMPLES), rank=rank, size=size, **chosen)


def batches_of(source: Any) -> Any:
    """Return an iterator that counts the remaining batches of the epoch, and yields lists."""
    if isinstance(source, ShardedSampler):
        return source.count(source.batches)
    return (batch.tolist() for batch in source)


def record(case: str, size: int) -> list[dict[str, Any]]:
    """Return the state after each step but the last, with the samples so far."""
    sources = [create(case, rank, size) for rank in range(size)]
    trained: list[int] = []
    steps = []
    for step in zip(*map(batches_of, sources), strict=True):
        trained = trained + [sample for batch in step for sample in batch]
        steps.append({"case": case, "trained": trained, "state": sources[0].state_dict()})
    return steps[:-1]


if __name__ == "__main__":
    records = [json.dumps(step) for case in CASES for step in record(case, 3)]
    print("[\n" + ",\n".join(records) + "\n]")
