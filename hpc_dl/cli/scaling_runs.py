"""The runs of ``hpc-dl scaling``: where they are, and how each is started."""

import io
import itertools
import json
import math
from collections.abc import Mapping, Sequence
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple

import click

from hpc_dl.cli.submit import JobRequest, submit_job
from hpc_dl.core.launcher_env import RUN_DIR
from hpc_dl.errors import DataError, OptionError
from hpc_dl.launch.hostfile import assign_ranks, read_host_list
from hpc_dl.launch.request import Request, launch
from hpc_dl.launch.slurm.record import write_private
from hpc_dl.launch.slurm.settings import Settings
from hpc_dl.launch.slurm.submission import label
from hpc_dl.observe import make_run_folder
from hpc_dl.sync.auto.step_recorder import VARIABLE

#: What is compared, in the run directory; and how a run ended that was launched here.
KEY, END = "scaling.json", "end.json"
LOG = "job.log"


class Batch(NamedTuple):
    """The samples of a step."""

    whole: int | None
    """Over all ranks; None: each has those of the script."""
    option: str
    """Of the script, for the samples of a rank."""

    def arguments(self, ranks: int) -> tuple[str, ...]:
        """Return the arguments of the script for so many ranks.

        Raises:
            OptionError: they cannot have equally many samples.
        """
        if self.whole is None:
            return ()
        if self.whole % ranks:
            raise OptionError(
                f"--global-batch {self.whole} does not divide among {ranks} ranks; give a multiple "
                "of each number of ranks"
            )
        return (f"--{self.option.lstrip('-')}={self.whole // ranks}",)


def run_folder(given: Path | None, key: Mapping[str, Any], create: bool = True) -> Path:
    """Return the directory of all runs: that of the same command before, or a new one.

    Args:
        given: by the user.
        key: what is compared.
        create: make it, if it is new.

    Raises:
        OptionError: the given one holds other runs.
    """
    if given is None:
        known = sorted(Path("runs").glob(f"*/{KEY}"), key=lambda path: path.stat().st_mtime)
        before = next((path.parent for path in reversed(known) if _read(path) == key), None)
        if before is not None:
            return before
    if not create:
        return given or Path("runs", f"{label(key['command'])}-scaling")
    folder = make_run_folder(given, f"{label(key['command'])}-scaling", goes_on=True)
    path = folder / KEY
    if path.exists() and _read(path) != key:
        raise OptionError(f"{folder} holds the runs of another command; give another --run-dir")
    write_private(path, json.dumps(key, indent=2) + "\n")
    return folder


def _read(path: Path) -> Any:
    try:
        return json.loads(path.read_text())
    except (OSError, ValueError) as error:
        raise DataError(f"{path} cannot be read: {error}") from error


def launch_size(
    words: Sequence[str], ranks: int, hosts: str | None, minutes: float, place: Path
) -> None:
    """Run the script on so many ranks of this machine, or of the first hosts, and wait.

    Args:
        words: the script, or ``-m`` and a module, and its arguments.
        place: the directory of this run.
    """
    module = words[0] == "-m"
    script, *arguments = words[module:]
    _make_anew(place)
    request = Request(
        script=script,
        arguments=arguments,
        module=module,
        ranks=ranks,
        hosts=first_hosts(hosts, ranks),
        timeout=60 * minutes,
        environment={RUN_DIR: str(place.absolute()), VARIABLE: "1"},
    )
    log = place / LOG
    click.echo(f"{ranks} rank(s), for up to {minutes:g} min; output in {log}", err=True)
    with log.open("wb") as output:
        result = launch(request, output, output)
    if result.interrupted and result.code >= 128:  # The user ends the other sizes, too.
        raise SystemExit(result.code)
    end = {"code": result.code, "message": result.message.partition("\n")[0]}
    (place / END).write_text(json.dumps(end) + "\n")


def first_hosts(hosts: str | None, ranks: int) -> list[str]:
    """Fill the hosts in order with ``ranks`` ranks, and return those that are used.

    Raises:
        OptionError: The hosts have too few slots.

    >>> first_hosts("a:2,b:4", 3)
    ['a:2', 'b:1']
    """
    return assign_ranks(read_host_list(hosts), ranks) if hosts else []


def submit_size(job: JobRequest, requested: Mapping[str, Any], minutes: float, place: Path) -> None:
    """Submit a job that runs once, for so many minutes, in the directory ``place``."""
    job = job._replace(run_dir=place, wait=False)  # The others are to be in the queue, too.
    warned = int(requested.get("warn_seconds", Settings.warn_seconds))
    seconds = math.ceil(60 * minutes) + warned
    time = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}"
    environment = {**requested.get("environment", {}), VARIABLE: "1"}
    settings = {**requested, "time": time, "restarts": 0, "environment": environment}
    if job.dry_run:
        submit_job(job, settings, "train")
        return
    _make_anew(place)
    said = io.StringIO()
    try:
        with redirect_stdout(said), redirect_stderr(said):  # standard output is for the results
            submit_job(job, settings, "train")
    finally:  # This command has no --time.
        click.echo(said.getvalue().replace("more --time", "more --minutes"), nl=False, err=True)


def _make_anew(place: Path) -> None:
    """Make the directory of a run, and keep that of one that has failed under another name."""
    if place.exists():
        names = (place.with_name(f"{place.name}-failed-{n}") for n in itertools.count(1))
        place.rename(next(name for name in names if not name.exists()))
    place.mkdir()
