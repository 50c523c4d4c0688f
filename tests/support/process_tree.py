"""Find the ranks of a job that was started as a user does."""

import subprocess


def ranks_of(launcher: int) -> list[int]:
    """Return the processes that run the script of an ``hpc-dl launch``."""
    # Without -ww, ps cuts the commands at COLUMNS, which readline exports under pytest.
    listed = subprocess.run(
        ["ps", "-eww", "-o", "pid=,ppid=,args="], capture_output=True, text=True, check=True
    )
    rows = [line.split(None, 2) for line in listed.stdout.splitlines()]
    below, grown = {launcher}, True
    while grown:
        children = {int(pid) for pid, parent, _ in rows if int(parent) in below} - below
        below |= children
        grown = bool(children)
    return [int(pid) for pid, _, args in rows if int(pid) in below and "launch.worker" in args]
