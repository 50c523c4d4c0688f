"""The names of the files through which the processes of a job report to each other.

A stored run keeps the supervisor of the release that submitted it, so no name may change. The
supervisor imports this module under Python 3.6.
"""

import os

#: The variable in which the supervisor counts its restarts of the job script in one allocation.
SUPERVISED_START = "HPC_DL_SUPERVISED_START"

# In the run directory:
#: How the last start has ended.
ENDING = "end.json"
#: The restarts so far.
RESTARTS = "restarts.jsonl"
#: What rank 0 reports through `hpc_dl.runs.resuming`, in the events below.
SAVES = "saves.jsonl"
#: The script has begun to train.
TRAINED = "trained"
#: It has a `Checkpointer`, or something else of ours that continues after a restart.
RESUMES = "resumes"
#: It has saved a checkpoint, or stored predictions.
SAVED = "saved"
#: Under ``supervise``, it has the ``checksums`` of the files that its checkpoints compare.
SOURCES = "sources"
#: The monitor's records of hangs, and of the last out-of-memory kill.
HANGS = "health/hangs.jsonl"
OOM_KILL = "health/out-of-memory.json"

# In its directory `slurm`:
#: The word with which the job script ends a start, such as ``end REASON``. It says ``finished``
#: once the run has.
OUTCOME = "outcome"
#: The supervisor's log, which follows the umask, and the whole text of its lines about errors.
HISTORY = "history"
PRIVATE_HISTORY = "history-errors.jsonl"
#: The nodes that have failed.
EXCLUDED = "excluded"
#: The stragglers.
SLOW = "slow"
#: The nodes of a start that the supervisor has not judged yet.
NODES = "nodes"
#: Has a line for each of the last starts in a row that have made no progress.
UNSAVED = "unsaved"
#: What the starts of a job have shown, as lines of its ID and `TRAINED`, `RESUMES`, or the size of
#: `SAVES` when a start began.
FINDINGS = "findings"
#: The record of the current start; see `hpc_dl.runs.start_record`.
RECORD = "ranks"
#: Has an entry for each start of a job that has supervised a command in the run directory.
STARTS = "starts"
#: In that entry, a second ``hpc-dl supervise`` says why it was refused.
REFUSAL = "refusal"

# The requests to the job, in `RECORD`:
#: The stop requests, which the ranks poll.
STOP = "stop"
#: In that file, this takes the place of a signal's number if the supervisor's clock has asked.
BY_CLOCK = 0
#: ``hpc-dl cancel`` writes to this file before it asks for a save. Earlier supervisors create none.
CANCEL = "cancel"


def summary_of(path: str) -> str:
    """Return the path of a private record's summary, which follows the umask.

    A summary has the format of its record, without any text that may hold a secret.

    >>> summary_of("run/end.json")
    'run/end.summary.json'
    """
    stem, suffix = os.path.splitext(path)
    return f"{stem}.summary{suffix}"


def record_or_summary(path: str) -> str:
    """Return the path of a private record, or that of its summary if this user may not read it."""
    return summary_of(path) if os.path.exists(path) and not os.access(path, os.R_OK) else path
