"""The job of benchmarks/staging.py: two epochs of a linear model, whose steps cost almost nothing.

Arguments: the packed dataset, and the number of times that the job starts.
"""

import json
import os
import sys
import time
from pathlib import Path

import numpy as np
from sklearn.linear_model import SGDClassifier

from hpc_dl import world
from hpc_dl.core.files import replace_file
from hpc_dl.data import PackedDataset, PackedLoader

#: The model sees only this many bytes of a sample, because the benchmark measures reading.
FEATURES = 256


def main(folder: str, starts: str) -> None:
    world.init_framework()
    began, start = float(os.environ["JOB_STARTED"]), int(os.environ.get("SLURM_RESTART_COUNT", 0))
    data, model, first = PackedDataset(folder), SGDClassifier(random_state=0), None
    sampler = data.sampler(128)
    for epoch in range(2 * start, 2 * start + 2):
        sampler.set_epoch(epoch)
        for batch in PackedLoader(data, sampler):
            inputs = np.array([np.frombuffer(one, np.uint8, FEATURES) for one in batch["pixels"]])
            model.partial_fit(inputs / 255, batch["label"], classes=[0, 1])
            model.coef_ = world.current().comm.allreduce(model.coef_, scale=1 / world.size())
            first = first or time.time()
    if world.rank() == 0:
        times = {"first": first - began, "end": time.time() - began}
        path = Path(os.environ["HPC_DL_RUN_DIR"], f"times-{start}.json")
        replace_file(path, [json.dumps(times).encode()])
    world.current().comm.barrier()
    if start + 1 < int(starts):
        sys.exit(os.EX_TEMPFAIL)  # the job is requeued


if __name__ == "__main__":
    main(*sys.argv[1:])
