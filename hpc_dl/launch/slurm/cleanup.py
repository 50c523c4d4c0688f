"""Jobs that remove staged copies which their job could not remove itself.

A job cannot when it is killed, and not on nodes that it does not get again after a requeue. So such
a job is queued before anything is copied, waits for the end of the other, and is cancelled if that
has removed its copies.
"""

import json
import os
import shlex
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from hpc_dl.core.files import replace_file
from hpc_dl.errors import HpcDlError
from hpc_dl.launch.slurm import jobs, record
from hpc_dl.launch.slurm.programs import call
from hpc_dl.launch.slurm.submission import sbatch

_SCRIPT = """\
#!/bin/bash
# Removes what job {job} has staged on these nodes; queued by that job.
#SBATCH --job-name=hpc-dl-cleanup
#SBATCH --time=10
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=1
#SBATCH --chdir=/
#SBATCH --output=/dev/null
#SBATCH --no-kill
srun --mpi=none --no-kill --kill-on-bad-exit=0 --wait=0 sh -c 'for folder; do
    [ -O "$folder" ] && [ ! -L "$folder" ] || continue  # in /tmp anybody may have made it
    rm -rf -- "$folder" || {{ chmod -R u+rwX -- "$folder"; rm -rf -- "$folder"; }}
done' sh {folders}
"""
_INHERITED = ("partition", "account", "qos", "reservation")


class CleanupJobs:
    """Keeps a job queued for each node that may hold copies, over all starts of a job.

    Args:
        folder: for their script, and the list of them.
        run: the run directory.
        options: more options of sbatch.
        say: writes a line into the job's log.
    """

    def __init__(
        self, folder: Path, run: Path, options: Sequence[str], say: Callable[[str], object]
    ) -> None:
        self._folder, self._run, self._options, self._say = folder, run, options, say
        self._job = os.environ["SLURM_JOB_ID"]
        self._path = folder / f"cleanup-{self._job}.json"
        #: By job: the folder on each of its nodes.
        self._queued: dict[str, dict[str, str]] = {}
        with suppress(OSError, ValueError):
            self._queued = json.loads(self._path.read_text())

    def cover(self, folders: Mapping[str, str]) -> None:
        """Make sure that the folders of these nodes will be removed."""
        known = {node: path for nodes in self._queued.values() for node, path in nodes.items()}
        new = {node: path for node, path in folders.items() if known.get(node) != path}
        self._queue(new)
        self.release(())

    def release(self, clean: Collection[str]) -> None:
        """Spare the nodes that are clean; give each lost one a job, which waits for its return."""
        lost = set(record.excluded_nodes(self._run))
        for job, folders in list(self._queued.items()):
            left = {node: path for node, path in folders.items() if node not in clean}
            if left == folders and (len(left) == 1 or not lost & left.keys()):
                continue
            groups = [{node: left.pop(node)} for node in sorted(lost & left.keys())]
            queued = [self._queue(group) for group in (*groups, left)]
            if all(queued):
                with suppress(HpcDlError):  # it would find nothing to remove
                    jobs.cancel([job])
                del self._queued[job]
        with suppress(OSError):  # a later start would only queue them again
            if self._queued:
                replace_file(self._path, [json.dumps(self._queued).encode()])
            else:
                self._path.unlink()

    def _queue(self, folders: Mapping[str, str]) -> bool:
        if not folders:
            return True
        environ, script = os.environ, self._folder / "cleanup.sbatch"
        own = self._job
        if environ.get("SLURM_ARRAY_JOB_ID"):  # one task has the id of the whole array
            own = f"{environ['SLURM_ARRAY_JOB_ID']}_{environ['SLURM_ARRAY_TASK_ID']}"
        inherited = {name: environ.get(f"SLURM_JOB_{name.upper()}") for name in _INHERITED}
        options = [f"--{name}={value}" for name, value in inherited.items() if value]
        options += [f"--nodes={len(folders)}", f"--nodelist={','.join(folders)}", *self._options]
        paths = shlex.join(sorted(set(folders.values())))
        try:
            record.write_private(script, _SCRIPT.format(job=self._job, folders=paths))
            job = sbatch(script, f"--dependency=afterany:{own}", *options)
        except (HpcDlError, OSError) as error:
            self._say(
                "staging: if this job is killed, its copies stay until your next staging on these "
                f"nodes, as no job that removes them can be queued: {' '.join(str(error).split())}"
            )
            return False
        self._queued[job] = dict(folders)
        return True


def ended_jobs(candidates: Collection[str]) -> set[str]:
    """Return those of this user's jobs that are neither queued nor running; none if in doubt."""
    if not candidates:
        return set()
    try:
        listed = call("squeue", "--noheader", "--all", f"--user={os.getuid()}", "--format=%A")
    except HpcDlError:
        return set()
    known = set(listed.split())
    # Variables of squeue may hide jobs.
    return set(candidates) - known if os.environ["SLURM_JOB_ID"] in known else set()
