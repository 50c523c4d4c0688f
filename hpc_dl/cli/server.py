"""``hpc-dl server``: add parameter servers to a running job, and remove them."""

import os
import sys

import click

from hpc_dl.cluster.launcher_env import RANK, ROSTER, ROSTER_SECRET
from hpc_dl.comm.tcp.member import Member
from hpc_dl.errors import OptionError
from hpc_dl.launch.elastic.starters import SERVER_MODULE
from hpc_dl.launch.processes import process_environments

#: Seconds for a server to hand over its shards.
HANDOVER_TIMEOUT = 600.0


def _jobs() -> dict[str, str]:
    """Return the secret by roster address for this user's jobs with a process on this machine."""
    return {
        variables[ROSTER]: variables[ROSTER_SECRET]
        for _, variables in process_environments()
        if {ROSTER, ROSTER_SECRET} <= variables.keys()
    }


def _choose(job: str | None) -> tuple[str, str]:
    """Return the address of a job and its secret.

    Raises:
        OptionError: There is no job, or there are several and none was named.
    """
    jobs = _jobs()
    if not jobs:
        raise OptionError(
            "no job with servers runs here for this user; start one with `hpc-dl launch "
            "--servers 1 ...`, and run this command on a machine with one of its ranks"
        )
    if job is None and len(jobs) > 1:
        raise OptionError(f"there are {len(jobs)} jobs: name one with --job {' | '.join(jobs)}")
    address = next(iter(jobs)) if job is None else job
    if address not in jobs:
        raise OptionError.unknown("job", address, jobs)
    return address, jobs[address]


_job = click.option("--job", metavar="ADDRESS", help="Address of the job, if several are running.")


@click.group("server")
def command() -> None:
    """Add or remove parameter servers in a running job.

    The job must have been started with `hpc-dl launch --servers`. Each change moves one server's
    share of the model while training continues.

    \b
    Examples:
      hpc-dl server list
      hpc-dl server add          runs until the job ends or the server is removed
      hpc-dl server remove 4
    """


@command.command("add")
@_job
def add(job: str | None) -> None:
    """Start an additional parameter server for a job."""
    address, secret = _choose(job)
    environment = {name: value for name, value in os.environ.items() if name != RANK}
    environment.update({ROSTER: address, ROSTER_SECRET: secret})
    os.execve(sys.executable, [sys.executable, *SERVER_MODULE], environment)


@command.command("remove")
@click.argument("number", type=int)
@_job
def remove(number: int, job: str | None) -> None:
    """Move the shards of server NUMBER to the other servers and stop it."""
    member = Member(*_choose(job), None)
    servers = member.view.servers
    if number not in servers:
        raise OptionError.unknown("server", number, servers)
    if len(servers) == 1:
        raise OptionError(f"server {number} is the only one left; add another one first")
    member.drain(number)
    has_left = member.wait(
        lambda: number not in (*member.view.servers, *member.view.leaving), HANDOVER_TIMEOUT
    )
    member.leave()
    if not has_left:
        raise OptionError(
            f"server {number} is still handing over its shards after {HANDOVER_TIMEOUT:g} s"
        )
    click.echo(f"server {number} has left")


@command.command("list")
@_job
def show(job: str | None) -> None:
    """List the workers and servers of a job."""
    member = Member(*_choose(job), None)
    view = member.view
    for kind in ("workers", "servers", "leaving", "lost"):
        for number in getattr(view, kind):
            where = "" if kind == "lost" else f"  on {member.node(number)}"
            click.echo(f"{number:4}  {kind.removesuffix('s')}{where}")
    member.leave()
