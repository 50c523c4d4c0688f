"""How long a job that adds a node to an elastic one stays, beside a Slurm that is played."""

from pathlib import Path

import pytest
from fake_slurm import Job

from hpc_dl.launch.slurm.render import home

pytestmark = pytest.mark.system

#: Each pause of the script is a line of `events`: who owns the run directory then, and who runs.
SLEEP = """
echo >>"$BIN/pauses"
set -- $(sed -n "$(wc -l <"$BIN/pauses")p" "$BIN/events")
rm -f run/slurm/owner
[ "${1:--}" = - ] || ln -s "$1" run/slurm/owner
echo "$2" >"$BIN/queue"
"""
SQUEUE = """
for word; do case $word in --jobs=*) job=${word#*=} ;; esac; done
grep -x "$job" "$BIN/queue" || true
"""


@pytest.mark.parametrize(
    ("events", "pauses"),
    [
        (["5 5", "5 5", "-"], 3),
        (["-", "-", "5 5", "5 5", "5"], 5),  # the elastic job has not claimed its directory yet
        (["4 5", "4 5", "5 5", "-"], 4),  # nor taken it over from a job that was killed
        (["5", "5 5", "5"], 3),
        ([], 31),  # it never comes
    ],
)
def test_the_node_stays_until_the_elastic_job_has_run_and_ended(
    tmp_path: Path, events: list[str], pauses: int
) -> None:
    job = Job(tmp_path)
    job.add_program("sleep", SLEEP)
    job.add_program("squeue", SQUEUE)
    job.answer("events", "\n".join(events))
    outcome = job.start_script(job.render(str(home() / "_grow.j2"), grow_nodes=1), "")
    assert outcome.code == 0, outcome.reason
    assert (job.bin / "pauses").read_text().count("\n") == pauses
    assert not list((job.run / "slurm" / "added").iterdir())
