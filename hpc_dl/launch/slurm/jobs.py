"""Query and cancel Slurm jobs, and parse their states, reason codes and times."""

import contextlib
import re
from collections.abc import Iterable
from dataclasses import dataclass

from hpc_dl.cluster.slurm_durations import parse_duration
from hpc_dl.errors import LaunchError, MissingComponentError, OptionError
from hpc_dl.launch.slurm.programs import call

#: Terminal job states.
ENDED = (
    *("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL", "OUT_OF_MEMORY"),
    *("BOOT_FAIL", "DEADLINE", "PREEMPTED", "REVOKED"),
)
_FIELDS = re.compile(r"(?:^| )([A-Za-z/:]+)=")

_HELD_AT_LIMIT = (
    "held at the site's requeue limit, which only an administrator can release; run "
    "`hpc-dl cancel`, then `hpc-dl resume`"
)
#: Explanations of Slurm's job reason codes.
_REASONS = {
    "Resources": "waiting for free nodes",
    "Priority": "jobs with a higher priority are ahead in the queue",
    "BeginTime": "its start time has not come; Slurm holds a requeued job for a few minutes",
    "Dependency": "waiting for another job",
    "DependencyNeverSatisfied": "it depends on a job that failed and will never start; cancel it",
    "JobHeldUser": "held by you; run `scontrol release JOBID`",
    "JobHeldAdmin": "held by an administrator; contact them",
    "launch failed requeued held": "a node could not start it; run `scontrol release JOBID`",
    "JobLaunchFailure": (
        "a node could not start it, for example because its directory is missing there; run "
        "`hpc-dl resume` to retry"
    ),
    "JobHoldMaxRequeue": _HELD_AT_LIMIT,
    "launch failure limit exceeded requeued held": _HELD_AT_LIMIT,
    "JobArrayTaskLimit": "its array has reached its limit of running tasks (%N, or --max-parallel)",
    "Licenses": "waiting for a license",
    "Reservation": "waiting for its reservation to begin",
    "ReservationDeleted": "its reservation was deleted; cancel it and resubmit it without one",
    "ReqNodeNotAvail": "a requested node is down, drained or reserved",
    "PartitionDown": "its partition is closed",
    "PartitionInactive": "its partition is closed",
    "PartitionNodeLimit": "it requests more nodes than its partition allows; use fewer --nodes",
    "PartitionTimeLimit": "it requests more time than its partition allows; use a shorter --time",
    "PartitionConfig": "it requests more nodes than its partition has; use fewer --nodes",
    "Constraints": "no node with the requested features is free",
    "DeadLine": "it cannot finish before its deadline; cancel it and set a later one",
    "BadConstraints": "no node can satisfy its constraints; cancel it and request less",
    "InvalidAccount": "its account is invalid; cancel it and pass a different --account",
    "AccountNotAllowed": (
        "its account may not use its partition; cancel it and pass a different --account or "
        "--partition"
    ),
    "InvalidQOS": "its QOS is invalid; cancel it and pass --set qos=NAME",
    "QOSNotAllowed": "its account or partition does not allow its QOS; cancel it and pass "
    "--set qos=NAME",
    "NodeDown": "a node that it needs is down",
    "NonZeroExitCode": "its script failed; see `hpc-dl logs`",
    "TimeLimit": "it reached its time limit",
    "OutOfMemory": "it ran out of memory; use a smaller batch or more --mem",
    "SystemFailure": "Slurm, a file system or the network failed; run `hpc-dl resume`",
    "Prolog": "the site's prolog is running",
    "Cleaning": "Slurm is cleaning up after its previous start",
}
#: Prefixes of the reason codes for account and QOS limits.
_LIMITS = (
    *("AssocGrp", "AssocMax", "Association", "AccountingPolicy", "Max"),
    *("QOSGrp", "QOSMax", "QOSJobLimit", "QOSResourceLimit", "QOSTimeLimit", "QOSUsage"),
)
#: Explanations of the states of jobs that Slurm killed before they could requeue themselves.
KILLED_STATES = {
    "BOOT_FAIL": "a node failed to boot",
    "NODE_FAIL": "a node failed, and Slurm did not requeue it",
    "PREEMPTED": "it was preempted, and Slurm did not requeue it",
}


@dataclass(frozen=True)
class SlurmJob:
    """A job or array task, as Slurm reports it.

    Args:
        number: The job ID, such as ``12`` or ``12_3``.
        state: Slurm's state, such as ``RUNNING``.
        reason: Slurm's reason code for a pending or failed job.
        restarts: The number of times that it was requeued.
        nodes: Its node list.
        ran: Seconds since its last start.
        limit: The time limit of each start, in seconds.
        code: The exit code of its script, or 128 + signal.
    """

    number: str
    state: str
    reason: str = ""
    restarts: int = 0
    nodes: str = ""
    ran: float = 0.0
    limit: float = float("inf")
    code: int = 0

    @property
    def ended(self) -> bool:
        """Whether the job is in a terminal state."""
        return self.state in ENDED


def split_cluster(job: str) -> tuple[str, tuple[str, ...]]:
    """Split sbatch's ``ID;CLUSTER`` into the job ID and the option that selects the cluster.

    >>> split_cluster("12;alpha")
    ('12', ('--clusters=alpha',))
    """
    number, _, cluster = job.partition(";")
    return number, ((f"--clusters={cluster}",) if cluster else ())


def ids(several: Iterable[str]) -> str:
    """Format job IDs as a comma-separated list, without their clusters."""
    return ", ".join(split_cluster(job)[0] for job in several)


def cancel(several: Iterable[str], *options: str) -> None:
    """Call scancel for jobs, each on its own cluster, because IDs are unique only there."""
    clusters: dict[tuple[str, ...], list[str]] = {}
    for job in several:
        number, where = split_cluster(job)
        clusters.setdefault(where, []).append(number)
    for where, numbers in clusters.items():
        call("scancel", *where, *options, *numbers)


def find(job: str) -> list[SlurmJob]:
    """Return a job or the tasks of an array, or an empty list if Slurm has purged it.

    Args:
        job: The job, as sbatch printed it.

    Raises:
        LaunchError: Slurm does not respond.
    """
    number, where = split_cluster(job)
    try:
        shown = call("scontrol", *where, "--oneliner", "show", "job", number)
    except LaunchError as error:
        if "Invalid job id" not in str(error):
            raise
        return _from_accounts(number, where)
    return [parse(line) for line in shown.splitlines() if line.startswith("JobId=")]


def parse_fields(line: str) -> dict[str, str]:
    """Split a line of ``scontrol --oneliner show job`` into its keys and values."""
    keys = list(_FIELDS.finditer(line))
    if not keys:
        return {}
    ends = [key.start() for key in keys[1:]] + [len(line)]
    fields: dict[str, str] = {}
    for key, end in zip(keys, ends, strict=True):
        # The first occurrence of a key wins, because the command at the end can contain anything.
        fields.setdefault(key[1], line[key.end() : end].strip())
    return fields


def parse(line: str) -> SlurmJob:
    """Read a line of ``scontrol --oneliner show job``."""
    fields = parse_fields(line)
    code, _, number = fields.get("ExitCode", "0:0").partition(":")
    name = fields["JobId"]
    if "ArrayTaskId" in fields:
        name = f"{fields['ArrayJobId']}_{fields['ArrayTaskId']}"
    nodes = fields.get("NodeList", "")
    total = int(code)
    if not total and number not in ("", "0"):
        total = 128 + int(number)
    return SlurmJob(
        name,
        fields["JobState"].split(",")[0],
        fields.get("Reason", ""),
        int(fields.get("Restarts", "0")),
        "" if nodes == "(null)" else nodes,
        _seconds(fields.get("RunTime", "")),
        _seconds(fields.get("TimeLimit", "")) or float("inf"),
        total,
    )


def _seconds(text: str) -> float:
    with contextlib.suppress(OptionError):  # 00:00:00 before the start, Partition_Limit
        return seconds(text)
    return 0.0


def _from_accounts(number: str, where: tuple[str, ...]) -> list[SlurmJob]:
    """Look up a job in the accounting database after the controller has purged it."""
    wanted = "--format=JobID,State,ExitCode,ElapsedRaw,NodeList"
    try:
        shown = call("sacct", *where, "-X", "--noheader", "--parsable2", f"--jobs={number}", wanted)
    except (LaunchError, MissingComponentError):  # a cluster may have no accounting
        return []
    found = []
    for line in shown.splitlines():
        name, state, code, ran, nodes = line.split("|")
        status, _, number = code.partition(":")
        total = int(status)
        if not total and int(number or 0):
            total = 128 + int(number)
        found.append(SlurmJob(name, state.split()[0], nodes=nodes, ran=float(ran), code=total))
    return found


def seconds(text: str) -> float:
    """Read a time limit: ``30`` (minutes), ``MM:SS``, ``HH:MM:SS``, ``D-HH``, ``D-HH:MM[:SS]``.

    Returns:
        The limit in seconds, which is infinite for ``UNLIMITED`` and ``INFINITE``.

    Raises:
        OptionError: The text has none of these formats, or is zero.

    >>> seconds("1-02:00")
    93600.0
    """
    if limit := parse_duration(text):
        return limit
    raise OptionError(f"time {text!r}: expected HH:MM:SS or D-HH:MM:SS")


def duration(total: float) -> str:
    """Format a duration in seconds as, for example, ``2 d 3 h``, ``4 min`` or ``12 s``.

    >>> duration(3720)
    '1 h 2 min'
    """
    rest, parts = max(0, round(total)), []
    for unit, length in (("d", 86400), ("h", 3600), ("min", 60), ("s", 1)):
        if rest >= length:
            parts.append(f"{rest // length} {unit}")
            rest %= length
        if len(parts) == 2 or (parts and unit == "min"):
            break
    return " ".join(parts) or "0 s"


def explain_reason(reason: str) -> str:
    """Explain a Slurm reason code. An unknown code is returned unchanged.

    >>> explain_reason("Resources")
    'waiting for free nodes'
    """
    reason = reason.strip("()")
    if reason in ("", "None"):
        return ""
    # Details may follow, as in "ReqNodeNotAvail,_UnavailableNodes:n7".
    code, comma, details = reason.replace("_", " ").partition(",")
    if code.startswith(_LIMITS):
        return f"a limit of your account or QOS has been reached ({code})"
    if code.startswith("QOSMin"):
        return f"it requests less than the minimum of its QOS ({code})"
    words = _REASONS.get(code, code)
    return words + (f" ({details.strip()})" if comma else "")
