"""Tell the launcher or the supervisor whether a restart would continue this job's training.

A job that has trained is restarted only if it has declared that it resumes, because any other
script would start over and overwrite what it has saved. `hpc_dl.launch.restarts.evidence` reads
these reports.
"""

import json
import os
import time
from contextlib import suppress

from hpc_dl.cluster.launcher_env import LAUNCHED, SUPERVISED_JOB
from hpc_dl.core.json_lines import append_line
from hpc_dl.runs.identity import run_directory
from hpc_dl.runs.run_files import SAVES


def report(event: str, **details: object) -> None:
    """Report one of the events of `hpc_dl.runs.run_files.SAVES`. Call it on one rank only."""
    run = run_directory(os.environ)
    if run is not None and (LAUNCHED in os.environ or SUPERVISED_JOB in os.environ):
        with suppress(OSError):  # A full disk is the script's to report.
            run.mkdir(parents=True, exist_ok=True)
            append_line(run / SAVES, json.dumps({"event": event, "time": time.time(), **details}))
