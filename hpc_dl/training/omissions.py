"""Warnings about what a training script leaves out, such as tracking its scheduler."""

import logging

log = logging.getLogger("hpc_dl.omissions")

#: Begins each error that refuses a checkpoint for the world size; `launch` looks for it.
RESIZE_REFUSED = "this world size cannot continue the checkpoint"
#: The warnings that this process has logged, each with its kind.
reported: dict[str, str] = {}


def warn_of_omission(kind: str, message: str, rank: int) -> None:
    """Log a warning on rank 0, unless the same message has been logged before.

    Args:
        kind: One word that classifies the omission, such as ``"untracked"``. The log record has it
            in the attribute ``omission``.
        message: What is missing, what follows from that, and the line to add.
        rank: The caller's rank in the job.
    """
    if rank == 0 and message not in reported:
        reported[message] = kind
        log.warning("%s", message, extra={"omission": kind})
