"""Warn a script that writes into the staged copy of its data, which is deleted with the job."""

import os
import sys
from collections.abc import Mapping

from hpc_dl.core.file_events import FileEvent
from hpc_dl.health.instrumentation import watch_files


def install(environ: Mapping[str, str]) -> None:
    """Name the first file that this rank writes into its node's copy, if the node has one."""
    copy, has_warned = environ.get("HPC_DL_DATA", ""), False

    def check(event: FileEvent) -> None:
        nonlocal has_warned
        is_write = event.action in ("write", "rename")
        if is_write and not has_warned and event.path.startswith(copy + os.sep):
            has_warned = True
            print(
                f"hpc-dl: the script writes {event.path} into the staged copy of its data, which "
                "is deleted when the job ends; write files that you need to keep elsewhere",
                file=sys.stderr,
            )

    # On a node without a copy, the variable names the original instead of a staging directory.
    if f"/hpc-dl-{os.getuid()}-" in copy:
        watch_files(check)
