"""Describe what each rank of a node is doing, and group their stacks."""

import os
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, NamedTuple

from hpc_dl.core import processes
from hpc_dl.health import frames, stacks
from hpc_dl.health.diagnosis import Activity, RankActivity, Role, StackGroup
from hpc_dl.health.frames import Frame
from hpc_dl.health.stacks import NoStacksError, Threads

#: The number of concurrent py-spy processes, and the most children of a rank that are read.
_SPIES = 8
_MAX_CHILDREN = 32


class Subject(NamedTuple):
    """A rank to describe."""

    rank: int
    member: int
    pid: int
    thread: int
    """The probe's thread."""
    dump: int
    """The file to which the rank and its forked children write their stacks on request."""
    finished: bool
    details: dict[str, Any] | None
    """The probe's answer, or None if it has given none."""


def survey(subjects: Sequence[Subject]) -> tuple[list[RankActivity], list[StackGroup], str]:
    """Return a report on each rank, the distinct stacks, and why py-spy was not used, if so."""
    with ThreadPoolExecutor(_SPIES) as pool:
        found = list(pool.map(_examine, subjects))
    groups: dict[tuple[str, Role], list[int]] = {}
    for report, own, children, _ in found:
        threads: list[tuple[list[Frame], Role]] = [(own[0] if own else [], "main thread")]
        threads += [(child[0], "child process") for child in children]
        threads += [(stack, "other thread") for one in (own, *children) for stack in one[1:]]
        for stack, role in threads:
            groups.setdefault((stacks.format_stack(stack), role), []).append(report.rank)
    return (
        [report for report, *_ in found],
        [StackGroup(text, role, sorted(set(ranks))) for (text, role), ranks in groups.items()],
        next((reason for *_, reason in found if reason), ""),
    )


def _examine(subject: Subject) -> tuple[RankActivity, Threads, list[Threads], str]:
    reason = ""
    details = subject.details
    try:
        own = stacks.spy_on(subject.pid)
    except NoStacksError as error:
        reason = "" if subject.finished else str(error)
        if details is not None:
            own = [[Frame(*frame) for frame in stack] for stack in details["stacks"]]
        else:
            own = stacks.signal_for_stacks(subject.pid, subject.thread, subject.dump)
    main = own[0] if own else []
    children: list[Threads] = []
    stopped_child = False
    for child in _python_children(subject.pid):
        stopped_child |= processes.state(child) in "Tt"
        threads: Threads = []
        if not reason:
            with suppress(NoStacksError):
                threads = stacks.spy_on(child)
        # A signal disturbs a process, so it is only sent to the suspects.
        if not threads and frames.waits_for_loader(main):
            threads = stacks.signal_for_stacks(child, child, subject.dump)
        if threads:
            children.append([frames.without_parent(stack) for stack in threads])
    return _report(subject, own, children, stopped_child), own, children, reason


def _python_children(pid: int) -> list[int]:
    found = []
    for child in processes.descendants(pid):
        program = processes.read_proc(f"{child}/cmdline").partition("\0")[0]
        with suppress(OSError):  # This is hidden for some processes, but survives a new title.
            program = os.readlink(f"/proc/{child}/exe")
        if os.path.basename(program).startswith("python"):
            found.append(child)
    return found[:_MAX_CHILDREN]


def _report(
    subject: Subject, own: Threads, children: list[Threads], stopped_child: bool
) -> RankActivity:
    main, state = own[0] if own else [], processes.state(subject.pid)
    pending = (subject.details or {}).get("call") or (frames.communication_call(main), "", "")
    call, arguments, gpu_state = pending
    if not call and frames.has_backend_call(frame.file for stack in own for frame in stack):
        call = "a collective"
    activity: Activity = "running"
    if state in "Tt":
        activity = "stopped"
    elif subject.finished:
        activity = "finished"
    elif frames.waits_for_loader(main):
        activity = "stopped loader" if stopped_child else "loader"
        if stuck := [child[0] for child in children if frames.is_fetching(child[0])]:
            main = stuck[0] if not all(frames.is_library(f.file) for f in stuck[0]) else main
    elif call:
        activity = "waiting"
    elif state == "D":
        activity = "io"
    elif subject.details is None:
        activity = "gil"
    frame = None if subject.finished else frames.user_frame(main)
    place = frame.place if frame else ""
    report = RankActivity(subject.rank, subject.member, activity, place, call, arguments)
    return report._replace(gpu_state=gpu_state)
