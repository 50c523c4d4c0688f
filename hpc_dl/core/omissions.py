"""Warnings about what a training script leaves out, such as tracking its scheduler."""

import logging

log = logging.getLogger("hpc_dl.omissions")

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
