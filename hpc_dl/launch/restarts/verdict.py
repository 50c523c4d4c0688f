"""Decide how a start has ended, as a pure function of its events, its exit code and Slurm's state.

`hpc_dl.launch.restarts.policy` then chooses what follows, and ``hpc-dl status`` shows the `Ending`.
"""

import os
import signal
from typing import NamedTuple, Optional, Sequence, Tuple

from hpc_dl.launch.restarts.diagnosis import (
    FATAL_ERROR,
    Crash,
    Failure,
    explain_abort,
    explain_failed_launch,
    explain_failure,
    find_crash,
    hang_failure,
    has_failed_task,
    slurm_oom_kill,
)
from hpc_dl.launch.restarts.ending import (
    CANCEL,
    ERROR,
    FAILED,
    FINISHED,
    HANG,
    HUNG,
    NODE_FAILURE,
    OUT_OF_MEMORY,
    RAN_TO_END,
    RECOVERABLE,
    SIGNAL,
    STOPPED,
    Ending,
)
from hpc_dl.runs import start_events
from hpc_dl.runs.start_events import BEGAN, CRASHED, ENDED, RANK, Event, last_training, select

_TERMINATED = 128 + signal.SIGTERM
_FINISHED = Ending(FINISHED, 0, "finished", is_final=True)


class EndedStart(NamedTuple):
    """Everything that is known about a start whose job script has exited.

    Args:
        exit_code: The job script's exit code, or None if it was still running at the time limit.
            mpirun may return 0 even after a node failure.
        events: The events of its record and of the run's logs, in order.
        log: The end of its output, which alone tells of native deaths and of failed launches.
        request: `TIME_LIMIT`, `PREEMPTION`, `CANCEL` or `SIGNAL` if the job was asked to stop.
        is_signaled: Whether the supervisor has received a stop signal.
        is_ending: Whether Slurm is ending or preempting the job.
        has_saved: Whether a restart would get further than this start.
        lost_nodes: The nodes that do not respond.
        may_lack_worker: Whether the command may run without our code, as in a container that lacks
            it. If nothing has begun, only the exit code then tells.
    """

    exit_code: Optional[int]
    events: Sequence[Event] = ()
    log: str = ""
    request: str = ""
    is_signaled: bool = False
    is_ending: bool = False
    has_saved: bool = False
    lost_nodes: Sequence[str] = ()
    may_lack_worker: bool = False


class Verdict(NamedTuple):
    """How a start has ended.

    Args:
        ending: The state, the cause and the exit code.
        failure: The hang, device error, failed launch or out-of-memory kill, if there was one.
        may_have_lost_nodes: Whether a lost node could explain it, so that the nodes must be asked.
    """

    ending: Ending
    failure: Optional[Failure] = None
    may_have_lost_nodes: bool = False


def classify(start: EndedStart) -> Verdict:
    """Return how a start has ended."""
    code = start.exit_code
    word, reason = _last_word(start)
    if code == 0 and word == "finished":
        if not _hides_failure(start):
            return Verdict(_FINISHED, may_have_lost_nodes=_is_training(start.events))
        word = ""
    for refusal in select(start.events, start_events.REFUSED)[-1:]:
        word, reason = "end", refusal.text
        code = 1 if code in (0, os.EX_TEMPFAIL, _TERMINATED) else code
    if word == "end":
        if code == 0:
            return Verdict(_FINISHED._replace(message=reason))
        return Verdict(Ending(FAILED, code or 1, reason, ERROR, is_final=True))

    verdict = _classify_unfinished(start, word, reason)
    ending = verdict.ending
    # Ranks that have missed the signal believe that they have run to the end.
    has_missed_signal = start.is_ending and any(x.why == "unobserved" for x in start.events)
    if ran_to_end(start.events) and not has_missed_signal:
        what = ending.message if ending.state == FAILED else f"it was ended ({ending.cause})"
        code = 1 if ending.code == os.EX_TEMPFAIL else ending.code
        if ending.state != FINISHED:
            ending = ending._replace(state=FAILED, code=code, message=f"{RAN_TO_END}: {what}")
        ending = ending._replace(is_final=True)
    elif word == "finished" and ending.state == FAILED and ending.cause != NODE_FAILURE:
        # A restart would overwrite the final model, which rank 0 has saved.
        ending = ending._replace(is_final=True)
    return verdict._replace(ending=ending)


def _last_word(start: EndedStart) -> Tuple[str, str]:
    """Return the ``why`` and the text of the last end, as the other events correct it."""
    events = start.events
    runners = (start_events.WORKER, start_events.SHELL, start_events.SCRIPT)
    ends = [
        x
        for x in select(start_events.after_last(events, BEGAN, *runners), ENDED, *runners)
        if x.why
    ]
    word, reason = (ends[-1].why, ends[-1].text) if ends else ("", "")
    if word in ("", "finished", "unobserved", "stopped") and start_events.final_saves(events):
        return "saved", ""  # by a program of a shell script, which may exit with any code
    has_stopped = bool(select(last_training(events), start_events.STOPPED))
    if select(events, BEGAN, RANK):
        # The command itself may have signaled its ranks, as `timeout` and torchrun do.
        has_stopped = has_answered(events) and bool(start.request)
    if word in ("", "finished", "unobserved") and has_stopped:
        return "stopped", ""
    if word == "unobserved":
        # Slurm signals the ranks first, or in a grace time only them, and they could not tell.
        return "stopped" if start.is_ending else "finished", ""
    began = select(events, BEGAN, *runners)
    is_code_reliable = began[-1].why == "srun" if began else start.may_lack_worker
    if not word and is_code_reliable:
        return "started", ""
    return word, reason


def has_answered(events: Sequence[Event]) -> bool:
    """Return whether a script has taken the stop request, and has not finished all the same."""
    is_asked = select(start_events.after_last(events, ENDED, RANK), start_events.ASKED)
    is_stopped = select(last_training(events), start_events.STOPPED)
    return bool(is_asked or is_stopped or start_events.final_saves(events))


def has_taken_request(events: Sequence[Event]) -> bool:
    """Return whether a script has handled SIGUSR1 or saved in order to stop, and so resumes."""
    is_asked = any(event.why != "relay" for event in select(events, start_events.ASKED))
    has_saved = any(event.why == "saved" for event in select(events, ENDED))
    return is_asked or has_saved or bool(select(events, start_events.SAVED))


def ran_to_end(events: Sequence[Event]) -> bool:
    """Return whether every rank has run the script to its end."""
    is_stopped = select(last_training(events), start_events.STOPPED) or start_events.final_saves(
        events
    )
    if select(events, BEGAN, RANK) and (is_stopped or _is_training(events)):
        return False  # The workers have only run a launcher, and its ranks have not finished.
    left = select(events, start_events.LEFT)
    return bool(left) and len({event.rank for event in left}) == left[0].size


def _is_training(events: Sequence[Event]) -> bool:
    """Return whether the last rank 0 to attach itself has not reached the end of its script."""
    return bool(select(events, BEGAN, RANK)) and not select(last_training(events), ENDED, RANK)


def _hides_failure(start: EndedStart) -> bool:
    """Return whether a command that has exited with 0 has failed all the same.

    A wrapper's last command may hide the exit code of its ranks, and srun returns 0 for some steps
    that it could not launch.
    """
    events = start.events
    unfinished = len(select(events, BEGAN, RANK)) - len(select(events, ENDED, RANK))
    # In a grace time, Slurm terminates only the steps, and their wrapper goes on.
    is_cut_short = unfinished or select(events, start_events.STOPPED) or has_failed_task(start.log)
    if start.is_ending and is_cut_short and not ran_to_end(events):
        return True
    if not select(events, BEGAN, RANK):
        if ran_to_end(events):
            return False
        if any(crash.code for crash in select(start_events.after_last(events, BEGAN), CRASHED)):
            return True
        lines = [line for line in start.log.splitlines() if not line.startswith("hpc-dl: ")]
        is_last_word = bool(lines) and lines[-1].startswith("srun: error:")
        return is_last_word and bool(explain_failed_launch(start.log))
    if select(events, start_events.REFUSED) or current_hang(events):
        return True
    is_training = _is_training(events)
    crashes = select(last_training(events), CRASHED)
    # A server beside the training may fail when it is shut down, and so may a signaled script.
    excused = ("stopped",) if is_training else ("stopped", "idle")
    if any(crash.code and crash.why not in excused for crash in crashes):
        return True
    if not (is_training or crashes):
        return False
    if is_training and start.lost_nodes:
        return True
    failure = _find_failure(start, _find_crash(start))
    if is_training and unfinished == 1:
        # Without a sign of its death, the rank may have left through os._exit(0). If an earlier
        # training is unfinished too, the sign may be that of one that the wrapper has repeated.
        return failure is not None or FATAL_ERROR in start.log or has_failed_task(start.log)
    return failure is not None and failure.cause in RECOVERABLE


def current_hang(events: Sequence[Event]) -> Optional[Event]:
    """Return the hang for which the ranks were killed, unless torchrun has restarted them."""
    since = start_events.launch_time(events)
    return next((x for x in select(events, start_events.HUNG) if x.time >= since), None)


def first_crash(events: Sequence[Event]) -> Event:
    """Return the last training's first report of a failure, with the first exit code, or 0."""
    crashes = select(last_training(events), CRASHED)
    report = next((crash for crash in crashes if crash.by != start_events.SHELL), Event(CRASHED))
    return report._replace(code=next((crash.code for crash in crashes if crash.code), 0))


def _find_crash(start: EndedStart) -> Optional[Crash]:
    return find_crash(first_crash(start.events), start.log)


def _find_failure(start: EndedStart, crash: Optional[Crash]) -> Optional[Failure]:
    """Return what has ended the script, unless that is an error of its own or unknown."""
    events, log = start.events, start.log
    first = first_crash(events)
    kills = select(events, start_events.OOM_KILLED)
    oom_kill = kills[-1].text if kills else slurm_oom_kill(log)
    failure = explain_failure(first.error, log, oom_kill, first.node, first.rank)
    hang = current_hang(events)
    if hang is None and failure is None:
        # torchrun's restart after a hang often fails on what the first attempt left in its store.
        hang = next(iter(select(events, start_events.HUNG)), None)
    if hang is not None:  # The ranks' errors are consequences of the kill.
        return hang_failure(hang)
    if failure is None and not first.error:
        failure = explain_failed_launch(log)
    abort = explain_abort(crash or Crash(0), first.error, log)
    if failure is not None or abort is None or not start.has_saved:
        return failure
    if select(events, BEGAN, RANK):
        return abort if _is_training(events) else None
    return (
        None if abort.rank in [event.rank for event in select(events, start_events.LEFT)] else abort
    )


def _classify_unfinished(start: EndedStart, word: str, reason: str) -> Verdict:
    code = start.exit_code

    def stopped(message: str) -> Ending:
        return Ending(STOPPED, os.EX_TEMPFAIL, message, start.request or SIGNAL)

    if word in ("requeue", "saved"):
        return Verdict(stopped(reason or "saved"))
    # When Slurm terminates ranks, others may fail merely because their peers are gone.
    is_explained = start.is_ending or start.request == CANCEL
    is_requested = word == "stopped" and bool(start.request)
    crash = None if is_explained or is_requested else _find_crash(start)
    if code == os.EX_TEMPFAIL:
        if word != "stopped" or crash is None or crash.is_indirect:
            return Verdict(stopped("saved"))
        code = crash.code  # srun has signaled the ranks after a failure, and returns the highest.
    if is_requested:
        return Verdict(stopped("the script exited on the stop signal"))
    if code is None:
        return Verdict(stopped("reached its time limit before it had saved"))

    failure = None if is_explained else _find_failure(start, crash)
    if failure is not None and failure.cause != OUT_OF_MEMORY:
        if not start.is_signaled:
            code = HUNG if failure.cause == HANG else 1 if code in (0, _TERMINATED) else code
            where = failure.rank, failure.node
            return Verdict(Ending(FAILED, code, failure.message, failure.cause, *where), failure)
        # Close to the time limit, the job is requeued anyway, and cannot check its nodes.
        is_explained = True
        failure = crash = None

    if start.lost_nodes:
        ending = Ending(FAILED, os.EX_TEMPFAIL, "lost " + ", ".join(start.lost_nodes), NODE_FAILURE)
    elif word == "unfit":
        ending = Ending(FAILED, os.EX_TEMPFAIL, "a node failed the preflight check", NODE_FAILURE)
    elif failure is not None:
        # Slurm reports a kill only when the step ends, even one that the job survived long ago. So
        # a lost node comes first.
        killed = 128 + signal.SIGKILL
        message = f"{failure.message}; failed with exit code {killed}"
        ending = Ending(FAILED, killed, message, OUT_OF_MEMORY)
    elif crash is not None and not (start.request and crash.is_indirect):
        ending = Ending(FAILED, crash.code, crash.describe(), ERROR, crash.rank, crash.node)
    elif word == "stopped":  # Somebody has signaled the ranks, and wants them to end.
        ending = stopped("the script exited on SIGTERM")._replace(is_final=True)
    elif start.request or code == _TERMINATED:
        # Slurm may terminate a preempted job's ranks without signaling the supervisor.
        ending = stopped("stopped before it had saved")
    elif code:
        ending = Ending(FAILED, code, Crash(code).describe(), ERROR)
    elif word == "started" and FATAL_ERROR not in start.log:
        ending = _FINISHED  # It has left through os._exit or os.exec, or has no worker.
    else:
        message = "the launcher reports success, but rank 0 did not finish the script"
        ending = Ending(FAILED, 1, message, ERROR, is_final=True)
    is_terminated = crash is None and failure is None and (start.is_signaled or code == _TERMINATED)
    return Verdict(ending, failure, not (is_explained or is_terminated))
