"""Compare the reports of all nodes, and name the odd rank, node or link."""

import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Literal, NamedTuple, get_args

from hpc_dl.core.text import ranges, shortened
from hpc_dl.health.records import Hang, Kind

Activity = Literal[
    "waiting",
    "running",
    "busy",
    "gil",
    "stopped",
    "io",
    "loader",
    "stopped loader",
    "gpu",
    "finished",
    "exited",
]
Role = Literal["main thread", "child process", "other thread"]

#: The most ranks, hosts or groups that a diagnosis lists.
_MAX_LISTED = 4
_REMARKS = {
    "gil": ", holding the GIL",
    "stopped": ", stopped by a signal or a debugger",
    "io": ", blocked in uninterruptible I/O",
    "loader": ", waiting for a data loader worker",
    "stopped loader": ", waiting for a data loader worker that is stopped",
    "gpu": ", waiting for a GPU that has not reached the collective",
}


class RankActivity(NamedTuple):
    """What a rank is doing."""

    rank: int
    member: int
    activity: Activity
    place: str = ""
    """The user's line, such as ``train.py:41``; that of the stuck worker for a loader."""
    call: str = ""
    """The collective that it is waiting in, such as ``all_reduce #812``."""
    arguments: str = ""
    host: str = ""
    gpu_state: str = ""
    """Whether that collective is ``scheduled`` or ``started``, if it runs on NCCL."""


class StackGroup(NamedTuple):
    """A stack, and the ranks that have it or whose child processes do."""

    text: str
    role: Role
    ranks: list[int]


class NodeReport(NamedTuple):
    """The answer of a node to a survey. Of a silent node, only the ranks' numbers are known."""

    host: str
    ranks: Sequence[RankActivity]
    stacks: Sequence[StackGroup] = ()
    fallback: str = ""
    """Why the stacks were taken in-process, if they were."""
    unreachable: Sequence[str] = ()
    """The job's hosts that no longer acknowledge this node's packets."""
    ports_down: Sequence[str] = ()
    is_silent: bool = False


def diagnose(nodes: Sequence[NodeReport], seconds: float) -> Hang:
    """Explain why a job has made no progress for ``seconds``.

    >>> ranks = [RankActivity(n, n, "waiting", "train.py:44", "all_reduce #812") for n in (0, 2)]
    >>> odd = RankActivity(1, 1, "running", "train.py:41")
    >>> diagnose([NodeReport("node06", ranks), NodeReport("node07", [odd])], 20).message
    'rank 1 on node07 has been at train.py:41 for 20 s; 2 ranks wait in all_reduce #812'
    """
    ranks = sorted(r._replace(host=n.host) for n in nodes if not n.is_silent for r in n.ranks)
    duration = f"for {seconds:.0f} s"
    hang = _blame_network(nodes, ranks, duration) or _blame_ranks(ranks, duration)
    reason = next((node.fallback for node in nodes if node.fallback), "")
    note = f" (in-process stacks, because {reason})" if reason else ""
    return hang._replace(message=hang.message + note)


def _blame_network(
    nodes: Sequence[NodeReport], ranks: Sequence[RankActivity], duration: str
) -> Hang | None:
    silent = [node.host for node in nodes if node.is_silent]
    down = [node for node in nodes if node.ports_down]
    links = sorted({tuple(sorted((n.host, peer))) for n in nodes for peer in n.unreachable})
    # An unrelated port may go down while a rank hangs in its own code.
    all_wait = all(rank.activity == "waiting" for rank in ranks)
    kind: Kind = "link"
    if silent:
        answering = [node.host for node in nodes if not node.is_silent]
        # The coordinator is on one side of the cut, and the smaller side is at fault.
        faulty = hosts = answering if 0 < len(answering) < len(silent) else silent
        if links:
            others = silent if faulty is answering else answering
            peers = sorted({host for link in links for host in link} - set(faulty)) or others
            text = f"the link between {_listed(faulty)} and {_listed(peers)} has been down"
        else:
            kind = "node"
            faulty = silent
            hosts = silent
            text = f"{_listed(silent)} {_verb(silent, 'has', 'have')} been unreachable or frozen"
    elif down and (all_wait or links):
        faulty = hosts = [node.host for node in down]
        ports = _listed([f"{_listed(node.ports_down)} of {node.host}" for node in down])
        text = f"the link at port {ports} is down, and no rank has made progress"
    elif links:
        ends = Counter(host for link in links for host in link)
        faulty = [host for host, count in ends.items() if count == len(links) > 1]
        hosts = sorted(ends)
        pairs = _listed([" and ".join(link) for link in links])
        text = f"the {_verb(links, 'link', 'links')} between {pairs} "
        text += f"{_verb(links, 'has', 'have')} been down"
    else:
        return None
    blamed = set(faulty)
    lost = sorted(rank for node in nodes if node.host in blamed for rank in node.ranks)
    cut_off = f", which cuts off {_named(lost)}" if lost else ""
    return Hang(
        f"{text} {duration}{cut_off}{_others(r for r in ranks if r.host not in blamed)}",
        kind,
        tuple(rank.rank for rank in lost),
        tuple(rank.member for rank in lost),
        tuple(hosts),
        tuple(faulty),
    )


def _blame_ranks(ranks: Sequence[RankActivity], duration: str) -> Hang:
    if not ranks:
        return Hang(f"no rank has made progress {duration}")
    suspects = [rank for rank in ranks if rank.activity not in ("waiting", "finished", "exited")]
    if not suspects and any(rank.gpu_state == "started" for rank in ranks):
        # The host runs ahead of a hung kernel, so that rank has made the same call as the others.
        suspects = [r._replace(activity="gpu") for r in ranks if r.gpu_state == "scheduled"]
    if not suspects:
        waiting = [rank for rank in ranks if rank.activity == "waiting"]
        if len(waiting) == len(ranks):
            return _compare_collectives(ranks, duration)
        suspects = [rank for rank in ranks if rank.activity != "waiting"]
    # Ranks that wait for their GPU are in no collective either, so the rarest stack is the odd one.
    groups = _grouped(suspects, lambda rank: (rank.activity, rank.place))
    best = min(map(_suspicion, groups))
    groups = [group for group in groups if _suspicion(group) == best]
    odd = sorted(rank for group in groups for rank in group)
    text = "; ".join(_describe(group, duration) for group in groups[:_MAX_LISTED])
    if len(odd) == len(ranks) > 1:
        return Hang(text)
    numbers = {rank.rank for rank in odd}
    hang = _blame(text + _others(rank for rank in ranks if rank.rank not in numbers), "rank", odd)
    # If several nodes are blocked, the file server is the likelier cause.
    is_local = len({rank.host for rank in ranks if rank.activity == "io"}) == 1
    if is_local and odd[0].activity == "io" and len({rank.host for rank in ranks}) > 1:
        return hang._replace(faulty_hosts=(odd[0].host,))
    return hang


def _suspicion(group: Sequence[RankActivity]) -> tuple[bool, int, bool]:
    """Return a sort key by which the likeliest cause of a hang comes first."""
    activity = group[0].activity
    is_plain = activity in ("running", "busy")
    return is_plain or activity == "gil", len(group), is_plain


def _messages_match(ranks: Sequence[RankActivity]) -> bool:
    """Return whether all ranks wait for messages, and each send has its receive."""
    if not all(rank.call.startswith(("send ", "recv ")) for rank in ranks):
        return False
    calls = " ".join(rank.call for rank in ranks)
    sent = Counter(re.findall(r"send (\d+)->(\d+)", calls))
    received = Counter((source, to) for to, source in re.findall(r"recv (\d+)<-(\d+)", calls))
    return bool(sent) and sent == received


def _compare_collectives(ranks: Sequence[RankActivity], duration: str) -> Hang:
    if _messages_match(ranks):
        return Hang(
            f"{_named(ranks, hosts=True)} have been in point-to-point calls {duration}, rank "
            f"{ranks[0].rank} in {ranks[0].call}{_at(ranks[0])}; every send has its receive, so "
            "suspect the network, a device, or messages of different sizes"
        )
    # Sequence numbers are left out, because they differ between process groups and new ranks.
    groups = _grouped(ranks, lambda r: (r.call.partition(" #")[0], r.arguments, r.place))
    if len(groups) == 1:
        advice = ""
        if len(ranks) > 1 and all(rank.gpu_state == "scheduled" for rank in ranks):
            advice = " (with TORCH_NCCL_ENABLE_TIMING=1, the rank of a hung kernel is named)"
        return Hang(
            f"{_named(ranks, hosts=True)} {_verb(ranks, 'has', 'have')} been in {ranks[0].call}"
            f"{_at(ranks[0])} {duration}; no rank differs, so suspect the network or a device"
            f"{advice}"
        )
    shows_arguments = len({(rank.call, rank.place) for rank in ranks}) < len(groups)
    parts: list[str] = []
    for group in groups[:_MAX_LISTED]:
        first = group[0]
        arguments = f" ({first.arguments})" if shows_arguments and first.arguments else ""
        call = f"{first.call}{arguments}{_at(first)}"
        who = _named(group, hosts=not parts or len(group) == 1)
        if parts:
            parts.append(f"{who} {_verb(group, 'waits', 'wait')} in {call}")
        else:
            parts.append(f"{who} {_verb(group, 'has', 'have')} been in {call} {duration}")
    text = "; ".join(parts) + ": a collective was skipped or does not match"
    if len(groups[0]) == len(groups[1]):
        return Hang(text, "mismatch")
    return _blame(text, "mismatch", groups[0])


def _blame(message: str, kind: Kind, odd: Sequence[RankActivity]) -> Hang:
    hosts = tuple(dict.fromkeys(rank.host for rank in odd))
    return Hang(message, kind, tuple(r.rank for r in odd), tuple(r.member for r in odd), hosts)


def _grouped(
    ranks: Iterable[RankActivity], key: Callable[[RankActivity], Hashable]
) -> list[list[RankActivity]]:
    """Group ranks by a key, with the smallest group first."""
    groups: dict[Hashable, list[RankActivity]] = {}
    for rank in ranks:
        groups.setdefault(key(rank), []).append(rank)
    return sorted(groups.values(), key=len)


def _describe(group: Sequence[RankActivity], duration: str) -> str:
    first, who = group[0], f"{_named(group, hosts=True)} {_verb(group, 'has', 'have')}"
    if first.activity == "finished":
        return f"{who} finished the script, and the job has made no progress {duration}"
    if first.activity == "exited":
        return f"{who} exited, and the job has made no progress {duration}"
    if first.activity == "busy":
        return f"{who} been busy {duration}" + (f", now at {first.place}" if first.place else "")
    where = f"been at {first.place}" if first.place else "made no progress"
    return f"{who} {where} {duration}{_REMARKS.get(first.activity, '')}"


def _others(ranks: Iterable[RankActivity]) -> str:
    """Summarize the ranks that are not at fault."""
    kinds = Counter(
        (f"in {r.call}", True) if r.activity == "waiting" else (f"at {r.place or 'exit'}", False)
        for r in ranks
    )
    text = ""
    for (where, waits), count in kinds.most_common(2):
        if count == 1:
            text += f"; 1 rank {'waits' if waits else 'is'} {where}"
        else:
            text += f"; {count:,} ranks {'wait' if waits else 'are'} {where}"
    return text


def _at(rank: RankActivity) -> str:
    return f" at {rank.place}" if rank.place else ""


def _verb(subjects: Sequence[object], singular: str, plural: str) -> str:
    return singular if len(subjects) == 1 else plural


def _named(ranks: Sequence[RankActivity], hosts: bool = False) -> str:
    text = f"{_verb(ranks, 'rank', 'ranks')} {_listed(ranges(rank.rank for rank in ranks))}"
    return f"{text} on {_listed(list(dict.fromkeys(r.host for r in ranks)))}" if hosts else text


def _listed(names: Sequence[str]) -> str:
    return shortened(names, _MAX_LISTED)


def format_stacks(headline: str, nodes: Sequence[NodeReport]) -> str:
    """Return the ranks' collectives and their merged stacks, with the rarest first."""
    ranks = sorted(r._replace(host=n.host) for n in nodes if not n.is_silent for r in n.ranks)
    lines = [headline, ""]
    lines += [f"{node.host} does not answer" for node in nodes if node.is_silent]
    if reason := next((node.fallback for node in nodes if node.fallback), ""):
        lines.append(f"These are in-process stacks, because {reason}.")
    for group in _grouped(ranks, lambda rank: rank[2:6]):
        first = group[0]
        # A "running" rank may just as well sleep or wait for a lock.
        plain = "outside collectives" if first.activity == "running" else first.activity
        state = _REMARKS.get(first.activity, plain).removeprefix(", ")
        call = f" in {first.call} {first.arguments}".rstrip() if first.call else ""
        lines.append(f"{_named(group, hosts=True)}: {state}{call}{_at(first)}")
    merged: dict[tuple[str, Role], list[int]] = {}
    for node in nodes:
        for text, role, numbers in node.stacks:
            merged.setdefault((text, role), []).extend(numbers)
    roles = get_args(Role)
    for text, role in sorted(merged, key=lambda key: (roles.index(key[1]), len(merged[key]))):
        numbers = merged[text, role]
        who = f"{_verb(numbers, 'rank', 'ranks')} {','.join(ranges(numbers))}"
        lines += ["", f"{who}, {role}:", text]
    return "\n".join(lines) + "\n"
