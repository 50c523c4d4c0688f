"""Scripts of eight kinds start unchanged, however they are started; most of them resume.

    pytest -s tests/cluster/test_own_scripts.py

prints a table. Each cell is a training on two ranks, on two hosts if the launcher can do that.
"""

import json
import math
import re
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache
from pathlib import Path

import in_turn
import own_scripts
import pytest
from disturbances import log_of, wait_for_the_end
from own_scripts import OTHERS, PYTORCH
from slurm_cluster import ROOT, TIMEOUT, Cluster
from waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.needs("slurm")]

LAUNCHERS = ("launch", "launch --hosts", "submit, mpirun", "submit, srun")
PLAIN = ("--nodes", 2, "--set", "preflight=false", "--run-dir", "run", "--mem", "8G")

Cells = dict[tuple[str, str], str]


@pytest.fixture(scope="module")
def cells() -> Iterator[Cells]:
    """Collect the cells of the table, and print it."""
    found: Cells = {}
    yield found
    print("\n\n" + " | ".join((f"{'':14}", *LAUNCHERS)))
    for name in (*PYTORCH, *OTHERS):
        row = (f"{found.get((launcher, name), '-'):{len(launcher)}}" for launcher in LAUNCHERS)
        print(" | ".join((f"{name:14}", *row)))


@pytest.fixture(scope="module")
def said(
    _cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Callable[[str, str], str | None]:
    """Start scripts by a launcher, those that can share ranks in turn; return what one printed."""

    @cache
    def run_all(launcher: str, names: tuple[str, ...]) -> Mapping[str, str]:
        folder = tmp_path_factory.mktemp("scripts")
        scripts = own_scripts.scripts(names, folder, nodes=1 if launcher == "launch" else 2)
        if launcher == "submit, mpirun":
            plan = in_turn.write_plan(scripts)
            mpirun = ("--set", "launcher=mpirun")
            _cluster.submit(
                folder, ROOT / "tests" / "support" / "in_turn.py", *PLAIN, *mpirun, "--", plan
            )
            wait_for_the_end(folder / "run")
            return in_turn.by_script(log_of(folder / "run"))
        if launcher == "launch":
            return in_turn.run(scripts, 2, 2 * TIMEOUT)
        options = _cluster.hosts.mpirun_options()
        place = options.index("--host")  # --hosts names them
        given = [f"--mpirun-arg={word}" for word in options[:place] + options[place + 2 :]]
        return in_turn.run(scripts, 2, 2 * TIMEOUT, where=["--hosts", "h1:1,h2:1", *given])

    def output(launcher: str, name: str) -> str | None:
        return run_all(launcher, PYTORCH if name in PYTORCH else (name,)).get(name)

    return output


@pytest.mark.parametrize("name", [*PYTORCH, *OTHERS])
@pytest.mark.parametrize("launcher", LAUNCHERS[:3])
def test_it_trains(
    launcher: str, name: str, said: Callable[[str, str], str | None], cells: Cells
) -> None:
    output = said(launcher, name)
    assert output is not None, "one before it has failed"
    own_scripts.check(output)
    cells[launcher, name] = "trains"


@pytest.mark.parametrize("name", OTHERS)
def test_it_trains_under_srun(cluster: Cluster, tmp_path: Path, name: str, cells: Cells) -> None:
    cluster.submit(tmp_path, own_scripts.words(name)[0], *PLAIN)
    wait_for_the_end(tmp_path / "run")
    own_scripts.check(log_of(tmp_path / "run"))
    cells["submit, srun", name] = "trains"


def interrupt(cluster: Cluster, folder: Path, name: str) -> str:
    """Let a job's time limit come after some steps; return what it prints to its end."""
    script, *options = own_scripts.words(name, nodes=2)
    slowly = Path(__file__).with_name("slowly.py")
    limit = ("--time", 60, "--set", "warn_seconds=30")
    cluster.submit(folder, slowly, *PLAIN, *limit, "--", script, *options)
    run = folder / "run"
    assert wait_until((run / "saved").exists, 2 * TIMEOUT), log_of(run)
    (job,) = json.loads((run / "submit.json").read_text())["jobs"]
    # Only now is it known how long its start has taken. Limits are in minutes.
    minutes, seconds = cluster.slurm("squeue", "--noheader", "--format=%M", "-j", job).split(":")
    soon = int(minutes) + math.ceil((int(seconds) + 60) / 60)
    cluster.slurm("scontrol", "update", f"JobId={job}", f"TimeLimit={soon}")
    assert wait_until(lambda: "; requeued" in log_of(run), 2 * TIMEOUT), log_of(run)
    cluster.slurm("scontrol", "update", f"JobId={job}", "TimeLimit=60")
    wait_for_the_end(run)
    shown = cluster.slurm("scontrol", "show", "job", job)
    assert "Restarts=1 " in shown, shown
    return log_of(run)


@pytest.fixture(scope="module")
def interrupted(
    _cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Mapping[str, "Future[str]"]]:
    """Interrupt all scripts of PyTorch; most of the time they wait."""
    with ThreadPoolExecutor(3) as pool:
        yield {
            name: pool.submit(interrupt, _cluster, tmp_path_factory.mktemp(name), name)
            for name in PYTORCH
        }


@pytest.mark.parametrize("name", PYTORCH)
def test_it_resumes_when_its_time_is_over(
    interrupted: Mapping[str, "Future[str]"], name: str, cells: Cells
) -> None:
    """With one requeue, also where the framework would do so itself."""
    log = interrupted[name].result(8 * TIMEOUT)
    own_scripts.check(log)
    assert log.count("hpc-dl: started on") == 2, log
    _, _, second = log.split("hpc-dl: started on")
    steps = {int(count) for count in re.findall(r"ended after (\d+) steps", second)}
    assert len(steps) == 1, second
    assert 0 < min(steps) <= 200 - 20, second  # at least a save of the first start counts
    cells["submit, srun", name] = "resumes"
