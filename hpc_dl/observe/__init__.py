"""Record and display the metrics, progress and summary of a training run."""

from hpc_dl.observe.heartbeat import HeartbeatWriter
from hpc_dl.observe.metrics import MetricsWriter, read_metrics, write_summary
from hpc_dl.observe.plots import curve
from hpc_dl.observe.progress import Progress
from hpc_dl.observe.provenance import git_commit, versions, weights_digest
from hpc_dl.observe.run import Run
from hpc_dl.observe.run_directory import make_run_folder

__all__ = [
    "HeartbeatWriter",
    "MetricsWriter",
    "Progress",
    "Pulse",
    "Run",
    "curve",
    "git_commit",
    "make_run_folder",
    "read_metrics",
    "versions",
    "weights_digest",
    "write_summary",
]

#: The former name of `HeartbeatWriter`.
Pulse = HeartbeatWriter
