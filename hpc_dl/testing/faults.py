"""Fault injection: make a rank of a training run fail or slow down at a given step.

    hpc-dl launch -n 4 --elastic 2:4 -m hpc_dl.testing.faults kill@1:20,slow=4@2:0 train.py

kills rank 1 just before it reduces the gradients of step 20, and makes each step of rank 2 take
four times as long. In an elastic job, faults refer to the ranks' initial numbers, and new ranks get
the next numbers. Parameter servers are numbered after the workers, and their faults follow rank 0's
step count. Scripts without a distributed optimizer must call ``Injector.reach`` themselves.

========== ==================================================================================
kill       SIGKILL: the process ends at once
stop       SIGSTOP: the process hangs
raise      an error in the user's script
full=S     for S seconds its checkpoints cannot be written, as on a full disk
slow=K     each step from then on takes K times as long
delay=S    the next message of a strategy is sent S seconds late
drop       the next message of a strategy is not sent
========== ==================================================================================

``kill@1:20:POINT`` injects the fault the next time the rank reaches POINT, from that step on:

========== ==================================================================================
confirm    the rank has the result of a step, and others may not have it
save       the rank is writing its shard of a checkpoint
regroup    the rank is connecting to the survivors of a failure, or to new ranks
join       the rank is new, and is about to request admission (STEP is 0)
========== ==================================================================================
"""

import errno
import functools
import os
import runpy
import signal
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from hpc_dl.checkpoint.format import files as checkpoint_files
from hpc_dl.checkpoint.saving.save import RankShare
from hpc_dl.cluster.launcher_env import ELASTIC, EXPECTED_SIZE, RANK, ROSTER
from hpc_dl.comm.tcp.member import Member
from hpc_dl.core import files
from hpc_dl.errors import HpcDlError, OptionError
from hpc_dl.launch.processes import process_environments
from hpc_dl.strategies.messages import MessageChannel
from hpc_dl.strategies.session import StrategySession
from hpc_dl.sync import Reducer
from hpc_dl.world import Group

#: Whether each kind of fault takes an amount.
KINDS = {
    "kill": False,
    "stop": False,
    "raise": False,
    "full": True,
    "slow": True,
    "delay": True,
    "drop": False,
}
#: The injection points, and the method that marks each one.
POINTS: dict[str, tuple[type, str]] = {
    "confirm": (Group, "confirm"),
    "save": (RankShare, "write"),
    "regroup": (Member, "meet"),
    "join": (Member, "request_admission"),
}


class InjectedError(HpcDlError):
    """The exception that the fault ``raise`` injects."""


class Fault(NamedTuple):
    """A fault, with the rank and the step at which it is injected."""

    kind: str
    rank: int
    """The target rank. Parameter server processes are numbered after the workers."""
    step: int
    """The number of steps that the rank has completed, or that rank 0 has for a server."""
    amount: float = 0.0
    point: str = ""
    """One of ``POINTS``, or empty for just before the gradients are reduced."""


def parse(text: str) -> list[Fault]:
    """Parse ``kind@rank:step``, ``kind=amount@rank:step`` or ``kind@rank:step:point``.

    Several faults are separated by commas.

    >>> parse("slow=4@1:0")
    [Fault(kind='slow', rank=1, step=0, amount=4.0, point='')]
    """
    return [_fault(part) for part in text.split(",")]


def _fault(text: str) -> Fault:
    what, _, place = text.partition("@")
    kind, equals, amount = what.partition("=")
    rank, step, point = [*place.split(":", 2), "", ""][:3]
    if kind not in KINDS:
        raise OptionError.unknown("fault", kind, KINDS)
    if point and point not in POINTS:
        raise OptionError.unknown("point of a step", point, POINTS)
    try:
        if bool(equals) is KINDS[kind]:
            return Fault(kind, int(rank), int(step), float(amount or 0), point)
    except ValueError:
        pass
    form = f"{kind}=AMOUNT" if KINDS[kind] else kind
    raise OptionError(f"fault {text!r}: write it as {form}@RANK:STEP or {form}@RANK:STEP:POINT")


class Injector:
    """Injects the faults of one rank."""

    def __init__(self, faults: Sequence[Fault], rank: int, workers: int):
        """Select the faults that this rank injects: its own, and on rank 0 those of the servers."""
        self._rank = rank
        self._steps = 0
        self._faults: list[Fault] = []
        for fault in faults:
            injector = fault.rank if fault.rank < workers else 0
            if injector == rank:
                self._faults.append(fault)
        self._slowdown, self._last_step = 1.0, time.monotonic()

    def reach(self) -> None:
        """Count a step that is about to be taken, and inject the faults of this step."""
        if self._slowdown > 1:
            time.sleep((time.monotonic() - self._last_step) * (self._slowdown - 1))
        self._last_step = time.monotonic()
        for fault in self._faults:
            if fault.step == self._steps and not fault.point:
                self._inject(fault)
        self._steps += 1

    def reach_point(self, point: str) -> None:
        """Inject the faults that are due at this point, each only once."""
        for fault in list(self._faults):
            if fault.point == point and fault.step <= max(0, self._steps - 1):
                self._faults.remove(fault)
                self._inject(fault)

    def _inject(self, fault: Fault) -> None:
        if fault.kind in ("kill", "stop"):
            number = signal.SIGKILL if fault.kind == "kill" else signal.SIGSTOP
            own = fault.rank == self._rank
            print(f"fault: {fault.kind} rank {fault.rank} at {time.time():.3f}", flush=True)
            os.kill(os.getpid() if own else process_of(fault.rank), number)
        elif fault.kind == "raise":
            raise InjectedError(f"injected on rank {fault.rank} at step {fault.step}")
        elif fault.kind == "full":
            _fill_disk(fault.amount)
        elif fault.kind == "slow":
            self._slowdown = fault.amount
        else:
            _disturb_next_message(fault)


def _disturb_next_message(fault: Fault) -> None:
    send = MessageChannel.send

    def disturbed(self: MessageChannel, *arguments: Any, **options: Any) -> None:
        MessageChannel.send = send  # type: ignore[method-assign]
        if fault.kind == "delay":
            time.sleep(fault.amount)
            send(self, *arguments, **options)

    MessageChannel.send = disturbed  # type: ignore[method-assign]


class _FullDisk:
    """Stand-in for the ``os`` module that fails writes with ENOSPC for some seconds."""

    def __init__(self, seconds: float):
        self._end = time.monotonic() + seconds

    def __getattr__(self, name: str) -> Any:
        if name in ("write", "mkdir") and time.monotonic() < self._end:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return getattr(os, name)


def _fill_disk(seconds: float) -> None:
    for module in (files, checkpoint_files):
        module.os = _FullDisk(seconds)  # type: ignore[attr-defined]


def process_of(rank: int) -> int:
    """Return the process id of another rank of this job, on this machine.

    Raises:
        OptionError: there is none.
    """
    wanted = os.environ.get(ROSTER), str(rank)
    found = [
        n for n, known in process_environments() if (known.get(ROSTER), known.get(RANK)) == wanted
    ]
    if found:
        return min(found)  # the others are its children
    raise OptionError(f"there is no rank {rank} of this job on this machine")


def install(faults: Sequence[Fault], rank: int, workers: int) -> None:
    """Inject faults into the steps of all distributed optimizers."""
    injector = Injector(faults, rank, workers)
    _count_steps(injector)
    for point, (owner, method) in POINTS.items():
        _call_before(owner, method, functools.partial(injector.reach_point, point))


def _count_steps(injector: Injector) -> None:
    """Report each step of a strategy, and each reduction that is not one of its rounds."""
    running: set[StrategySession] = set()
    step = StrategySession.step
    finish = StrategySession.finish

    def counted_step(session: StrategySession, *arguments: Any, **options: Any) -> Any:
        running.add(session)
        injector.reach()
        return step(session, *arguments, **options)

    def uncounted_finish(session: StrategySession, *arguments: Any, **options: Any) -> Any:
        running.add(session)  # A rank without batches takes part in the rounds, too.
        try:
            return finish(session, *arguments, **options)
        finally:
            running.discard(session)

    def count_reduction() -> None:
        # A round may end on another thread, between two steps.
        if not running:
            injector.reach()

    StrategySession.step = counted_step  # type: ignore[method-assign,assignment]
    StrategySession.finish = uncounted_finish  # type: ignore[method-assign,assignment]
    _call_before(Reducer, "finish", count_reduction)


def _call_before(owner: type, method: str, call: Callable[[], object]) -> None:
    original: Callable[..., Any] = getattr(owner, method)

    @functools.wraps(original)
    def called(*arguments: Any, **options: Any) -> Any:
        call()
        return original(*arguments, **options)

    setattr(owner, method, called)


def main() -> None:
    """Run a script with faults."""
    _, faults, *sys.argv = sys.argv
    rank, workers = (int(os.environ.get(name, 0)) for name in (RANK, EXPECTED_SIZE))
    if ELASTIC in os.environ:  # New ranks have higher numbers than all earlier ones.
        workers = sys.maxsize
    install(parse(faults), rank, workers)
    sys.path[0] = os.path.dirname(os.path.abspath(sys.argv[0]))
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
