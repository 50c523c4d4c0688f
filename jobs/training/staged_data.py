"""The name of staged data that stays the same in all jobs of a run."""

import os
from pathlib import Path

from hpc_dl.core.launcher_env import RUN_DIR


def as_submitted(path: str) -> str:
    """Return the ``PATH`` of ``--stage-data`` for a node's copy of it, and other paths as they are.

    The copy has another path in each job, and the options of a run must not change when it resumes.
    """
    staged, run = os.environ.get("HPC_DL_DATA"), os.environ.get(RUN_DIR)
    if not staged or not run or os.path.realpath(path) != os.path.realpath(staged):
        return path
    from hpc_dl.launch.slurm import record

    for folder in (Path(run), Path(run).parent):  # The tasks of a sweep have folders in it.
        if (folder / record.SUBMIT).exists():
            given = record.read(folder).settings.get("stage_data")
            return os.path.normpath(given) if given else path
    return path
