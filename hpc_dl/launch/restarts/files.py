"""Read the files of a run, any of which may be missing or damaged after a failure."""

import os
from contextlib import suppress
from typing import Any, Dict, List

from hpc_dl.core.json_lines import parse_lines, parse_object


def read_text(path: str, offset: int = 0) -> str:
    """Return the text of a regular file from an offset on, or an empty string."""
    if os.path.isfile(path):  # The log may be a pipe.
        with suppress(OSError), open(path, "rb") as file:
            file.seek(offset)
            return file.read().decode("utf-8", "replace")
    return ""


def read_lines(path: str, offset: int = 0) -> List[Dict[str, Any]]:
    """Return the JSON objects in the lines of a file, without the damaged ones."""
    return parse_lines(read_text(path, offset).split("\n"), parse_object)


def file_size(path: str) -> int:
    """Return a file's size, or 0 if it does not exist."""
    try:
        return os.stat(path).st_size
    except OSError:
        return 0


def modified(path: str) -> int:
    """Return a file's modification time in nanoseconds, or 0 if it does not exist."""
    try:
        return os.lstat(path).st_mtime_ns
    except OSError:
        return 0
