"""Run other programs and read what they print."""

import os
import subprocess
from collections.abc import Mapping, Sequence


def run_program(
    command: Sequence[str], timeout: float, environ: Mapping[str, str] | None = None
) -> "subprocess.CompletedProcess[str]":
    """Run a program without input; return its exit code and output.

    Args:
        command: the program and its arguments.
        timeout: in seconds.
        environ: its environment; None: this one.

    Raises:
        OSError: it cannot be started.
        subprocess.TimeoutExpired: the timeout is over.
    """
    return subprocess.run(
        command,
        env=environ,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        timeout=timeout,
        check=False,
    )


def program_output(command: Sequence[str], timeout: float = 60.0) -> str:
    """Return what a program prints; nothing if it fails or the timeout is over."""
    try:
        done = run_program(command, timeout)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return "" if done.returncode else done.stdout


def git(folder: str | os.PathLike[str], *arguments: str, timeout: float = 30.0) -> str:
    """Return the output of a git command in a folder; nothing if git does not track it."""
    return program_output(["git", "-C", os.fspath(folder), *arguments], timeout).rstrip("\n")
