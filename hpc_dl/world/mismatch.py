"""Explain why the ranks of a group cannot agree on a call."""

import json
from collections import Counter

from hpc_dl.comm import Communicator
from hpc_dl.comm.stall import REMEDY
from hpc_dl.core.text import list_ranks
from hpc_dl.errors import HpcDlError, MismatchError, UnsupportedError
from hpc_dl.health.probe import user_line
from hpc_dl.world.calls import METRIC, CallSignature, allgather_text, parse_call

_MAX_LISTED_RANKS = 8
#: The kinds of the calls that reduce the gradients of a step.
_STEP = ("plan", "reduce")
_SKIP_TOGETHER = (
    "To skip a batch, make the same decision on all ranks, as in "
    "`if not hvd.allreduce(loss.detach()).isfinite(): continue`"
)


def explain(
    comm: Communicator, call: CallSignature | None, waiting_rank: int | None = None
) -> HpcDlError:
    """Return the error for ranks that are blocked in different calls. Collective.

    Args:
        call: This rank's call, or None if it has joined.
        waiting_rank: A rank that waits for a call that is matched by name, if there is one.
    """
    own_text = "" if call is None else json.dumps(call)
    texts = allgather_text(comm, own_text)
    calls = {rank: parse_call(text) for rank, text in enumerate(texts) if text}
    if len(set(calls.values())) == 1:
        return MismatchError(
            f"the ranks have reached {calls[min(calls)].describe()} at different places in a "
            "step. Wait for it before backward() or after step() on all ranks"
        )
    first = min(calls)
    other = next(rank for rank in calls if calls[rank] != calls[first])
    one = calls[first]
    two = calls[other]
    both = f"rank {first}: {one.describe()}; rank {other}: {two.describe()}"
    if one.has_name_of(two) and one.batch != two.batch:
        return MismatchError(
            f"a rank has skipped a batch that another has trained on: rank {first} took its last "
            f"step at {one.batch or 'another batch'}, and rank {other} at "
            f"{two.batch or 'another batch'}. {_SKIP_TOGETHER}"
        )
    if one.repeated != two.repeated:
        if one.repeated:
            again = first
            not_again = other
        else:
            again = other
            not_again = first
        return MismatchError(
            f"rank {again} has called backward() again before step(), and rank {not_again} has "
            f"not: {both}. Call it equally often on all ranks, or set backward_passes_per_step "
            "to the largest number of passes"
        )
    if one._replace(state="") == two._replace(state=""):
        return MismatchError(
            f"ranks have different states of compression: {both}. Load those of the same "
            "checkpoint on all ranks, or on none"
        )
    if one._replace(rates="") == two._replace(rates=""):
        return MismatchError(
            f"ranks have different learning rates: {one.rates} on rank {first}, {two.rates} "
            f"on rank {other}. Either they are in different iterations, because one has left "
            "a loop early (as at PPO's KL limit), or their schedules have seen different "
            "metrics. Base such decisions on the average, allreduce(value). If the rates are "
            "meant to differ, pass guard=False"
        )
    if one.dtype == f"torch.{two.dtype}" or two.dtype == f"torch.{one.dtype}":
        if one.dtype.startswith("torch."):
            on_gpu = first
            on_cpu = other
        else:
            on_gpu = other
            on_cpu = first
        return MismatchError(
            f"{one.what} {one.name!r} got a tensor on the GPU on rank {on_gpu}, and one on the "
            f"CPU on rank {on_cpu}. Move it with .to(hvd.device()) on all ranks, or on none"
        )
    if {one.what, two.what} == {"average", "checkpoint"}:
        if one.what == "average":
            averages = first
            reports = other
        else:
            averages = other
            reports = first
        return UnsupportedError(
            f"rank {reports} is in a call of the Checkpointer, while rank {averages} averages "
            "the weights for its strategy, as in optimizer.finish(). Checkpointer.step() after "
            "each step needs the same number of steps on all ranks. If they differ, call "
            "checkpoint.step(step, synchronised=True) only after finish(), with the same step "
            "on all ranks"
        )

    lines = allgather_text(comm, user_line())
    counts = Counter(calls.values())
    odd = min(first, other, key=lambda rank: counts[calls[rank]])
    where = f"Rank {odd} is the odd one, at {lines[odd]}"
    if counts[one] == counts[two]:
        where = f"Rank {first} is at {lines[first]}, and rank {other} at {lines[other]}"
    if waiting_rank is None:
        awaited = calls[odd]
    else:
        awaited = calls[waiting_rank]
    missing = [rank for rank, made in calls.items() if not made.has_name_of(awaited)]
    remedy = ""
    if missing:
        ranks = list_ranks(missing, _MAX_LISTED_RANKS)
        where += f". The call {awaited.what} {awaited.name!r} is missing on {ranks}"
    if METRIC in (one.what, two.what):
        remedy = ". A metric covers the samples of all ranks, so its compute() is a collective"
    elif "fit" in (one.what, two.what):  # fit() has ended on only some ranks
        remedy = f". {REMEDY}"
    elif one.what == two.what == "average":
        remedy = (
            ". If several optimizers have a strategy, all ranks must take the same number of "
            "steps, because finish() of one optimizer cannot serve the rounds of another"
        )
    elif "checkpoint" in (one.what, two.what) or (one.what in _STEP) != (two.what in _STEP):
        remedy = (
            ". Usually a rank has left a loop early, as when it stops on its own validation loss. "
            f"Base such decisions on the average, allreduce(value). {_SKIP_TOGETHER}"
        )
    elif missing:
        remedy = (
            ". Only named asynchronous calls may differ in order, and not in an elastic job. Use "
            "these instead of calls from a second thread, and sort a set before looping over it"
        )
    return MismatchError(
        f"ranks called different things: {both}. {where}. All ranks must make the same calls, "
        f"with the same names, shapes and types, in the same order{remedy}"
    )
