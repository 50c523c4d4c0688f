"""The typed events of one start of a job, which `hpc_dl.runs.start_record` stores.

The supervisor imports this module under Python 3.6.
"""

from typing import List, NamedTuple, Optional, Sequence

#: Who reports an event. A `RANK` has attached itself, and `SCRIPT` is the job script.
SUPERVISOR = "supervisor"
WORKER = "worker"
SHELL = "shell"
RANK = "rank"
SCRIPT = "script"
MONITOR = "monitor"

#: The reporter has begun. A `RANK` thereby begins a training.
BEGAN = "began"
#: A handler of the script has been given the stop request. It may leave without another event.
ASKED = "asked"
#: Rank 0 has no handler for the stop request.
UNHANDLED = "unhandled"
#: A program has saved in order to stop. This stands in for exit code 75, which a wrapper may hide.
SAVED = "saved"
#: Training goes on after that, as when a shell script starts a stopped program again.
CONTINUED = "continued"
#: A script has exited on the stop request.
STOPPED = "stopped"
#: The first rank to fail has done so.
CRASHED = "crashed"
#: The reporter has ended without an error of its own.
ENDED = "ended"
#: One rank has run the script to its end.
LEFT = "left"
#: The following kinds come from the logs of the run, which ``hpc-dl launch`` has too. The monitor
#: has killed a hung job, or seen the kernel kill a process for lack of memory.
HUNG = "hung"
OOM_KILLED = "oom-killed"
#: The job must not start again, as after a divergence.
REFUSED = "refused"


class Event(NamedTuple):
    """Something that has happened in a start.

    Args:
        kind: What has happened, such as `BEGAN`.
        by: The reporter, such as `WORKER`.
        why: For `BEGAN`, ``srun`` if srun vouches for the exit code, or ``relaunched`` after a
            restart by torchrun. For `ASKED`, ``relay`` if the handler only passes the request on.
            For `SAVED`, ``time`` if the time limit was near. For `CRASHED`,
            ``stopped`` if the script had received a stop signal, or ``idle`` if the process may be
            a server beside the training. For `ENDED`, one of ``finished``, ``saved``, ``stopped``,
            ``unobserved`` (finished, unless it has missed a signal), and the job script's
            ``unfit``, ``requeue`` and ``end``.
        text: One line for the user.
        rank: The rank that it concerns.
        size: For `LEFT`, the world size.
        node: The node of that rank.
        code: For `CRASHED`, the exit code, or 0 if the job can survive the rank.
        error: For `CRASHED`, the traceback.
        shutdown: For `CRASHED`, the seconds that the rank may take to exit.
        since: For `HUNG`, the Unix time of the last progress.
        faulty: For `HUNG`, the nodes that are unreachable or blocked in I/O.
        time: The Unix time.
    """

    kind: str
    by: str = ""
    why: str = ""
    text: str = ""
    rank: Optional[int] = None
    size: int = 0
    node: str = ""
    code: int = 0
    error: str = ""
    shutdown: int = 0
    since: Optional[float] = None
    faulty: Sequence[str] = ()
    time: float = 0.0


def select(events: Sequence[Event], kind: str, *by: str) -> List[Event]:
    """Return the events of a kind, from some reporters or from any."""
    return [event for event in events if event.kind == kind and (event.by in by or not by)]


def after_last(events: Sequence[Event], kind: str, *by: str) -> Sequence[Event]:
    """Return the events that follow the last one of a kind, or all if there is none."""
    places = [place for place, event in enumerate(events) if select([event], kind, *by)]
    return events[places[-1] + 1 :] if places else events


def last_training(events: Sequence[Event]) -> Sequence[Event]:
    """Return the events since the last training has begun, or all if no rank has attached."""
    return after_last(events, BEGAN, RANK)


def final_saves(events: Sequence[Event]) -> List[Event]:
    """Return the saves in order to stop that no later training has continued."""
    return select(after_last(events, CONTINUED), SAVED)


def launch_time(events: Sequence[Event]) -> float:
    """Return the Unix time since which a hang counts, which torchrun's restarts move on."""
    trainings = select(events, BEGAN, RANK)
    launches = trainings[:1] + [event for event in trainings if event.why == "relaunched"]
    return launches[-1].time if launches else 0.0
