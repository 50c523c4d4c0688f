"""Hold back some nodes of a job as spares, and put them in the place of nodes that fail.

The supervisor imports this module under Python 3.6. `spare_command` prepares the user's command.
"""

import os
import re
from pathlib import Path
from typing import Collection, Dict, List, Mapping, Sequence

from hpc_dl.launch.slurm.scontrol import expand_nodes, find_lost_nodes, try_call

#: The file in a run directory from which srun reads the working nodes.
NODE_FILE = os.path.join("slurm", "working-nodes")
#: Slurm's variables with the job's nodes, with a total over them, and with a number for each.
_LISTS = ("SLURM_JOB_NODELIST", "SLURM_NODELIST")
_TOTALS = ("SLURM_JOB_NUM_NODES", "SLURM_NNODES", "SLURM_NTASKS", "SLURM_NPROCS", "SLURM_GPUS")
_PER_NODE = ("SLURM_TASKS_PER_NODE", "SLURM_JOB_CPUS_PER_NODE")


def narrow_variables(
    environ: Mapping[str, str], allocated: Sequence[str], working: Sequence[str]
) -> Dict[str, str]:
    """Return the values that Slurm's variables would have in a job of only the working nodes.

    srun takes its defaults from them, and frameworks their world size and rendezvous address.
    """
    found = dict.fromkeys(_LISTS, _compress(working))
    for name in _TOTALS:
        kind, colon, total = environ.get(name, "").rpartition(":")  # GPUs may have a type.
        if total.isdecimal():
            found[name] = f"{kind}{colon}{int(total) * len(working) // len(allocated)}"
    for name in _PER_NODE:
        runs = re.findall(r"(\d+)(?:\(x(\d+)\))?", environ.get(name, ""))
        counts = [count for count, times in runs for _ in range(int(times or 1))]
        if len(counts) == len(allocated):
            of_node = dict(zip(allocated, counts))
            kept = [of_node[node] for node in working]
            is_even = len(kept) > 1 and len(set(kept)) == 1
            found[name] = f"{kept[0]}(x{len(kept)})" if is_even else ",".join(kept)
    return {name: value for name, value in found.items() if name in environ}


def _compress(nodes: Sequence[str]) -> str:
    listed = ",".join(nodes)
    return (try_call("scontrol", "show", "hostlist", listed) or listed).strip()


class Spares:
    """Divides an allocation into working nodes and spares.

    The first node always works. The batch script has probably made it the rendezvous address, and
    does not run again before the next requeue.

    Args:
        job: The job's ID.
        count: The number of spares.
        avoided: The nodes that have failed in earlier allocations, which are used last.
        run: The run directory.
        environ: The variables of the whole allocation.
    """

    def __init__(
        self, job: str, count: int, avoided: Collection[str], run: str, environ: Mapping[str, str]
    ) -> None:
        self._job = job
        self._environ = dict(environ)
        self._file = Path(run, NODE_FILE)
        self._allocated = expand_nodes(environ["SLURM_JOB_NODELIST"])
        first, *others = self._allocated
        others.sort(key=lambda node: node in avoided)
        self.idle = others[-count:]
        self.working: List[str] = []
        self._use([first, *others[:-count]])

    def _use(self, nodes: Collection[str]) -> None:
        chosen = set(nodes)
        working = [node for node in self._allocated if node in chosen]
        self._file.write_text("".join(f"{node}\n" for node in working))
        self.working = working

    def variables(self) -> Dict[str, str]:
        """Return the variables that confine the job script to the working nodes."""
        # The step on a dead node keeps its resources until Slurm has marked that node down.
        overlap = {"SLURM_OVERLAP": "1"}
        return {**narrow_variables(self._environ, self._allocated, self.working), **overlap}

    def describe(self) -> str:
        """Return a line for the log, such as ``training on n[1-2]; spare nodes: n3``."""
        spares = _compress(self.idle) if self.idle else "none"
        return f"training on {_compress(self.working)}; spare nodes: {spares}"

    def find_lost(self) -> List[str]:
        """Return the working nodes that have died, without a probe if Slurm already knows."""
        return self._removed(self.working) or find_lost_nodes(_compress(self.working))

    def replace(self, failed: Collection[str]) -> bool:
        """Put spares in the place of failed nodes, and return whether the job can go on."""
        kept = [node for node in self.working if node not in failed]
        missing = len(self.working) - len(kept)
        removed = self._removed(self.idle)
        idle = [node for node in self.idle if node not in removed]
        if self.working[0] in failed or not 0 < missing <= len(idle):
            return False
        try:
            self._use(kept + idle[:missing])
        except OSError:  # A full disk must not prevent a requeue.
            return False
        self.idle = idle[missing:]
        return True

    def end_step_on_removed_nodes(self) -> None:
        """End the srun of the working nodes if Slurm has removed one of them from the job.

        The controller does so for its own steps, but tells no step manager of a failed node.
        """
        if self._removed(self.working):
            file = re.sub(r"[][\\.^$*+?(){}|]", r"\\\g<0>", str(self._file))
            try_call("pkill", "-TERM", "--session=0", "-f", f"^[^ ]*srun --nodelist={file} ")

    def _removed(self, nodes: Sequence[str]) -> List[str]:
        """Return those of some nodes that Slurm has marked down, and removed from the job."""
        listed = try_call("squeue", "--noheader", f"--jobs={self._job}", "--states=R", "-o", "%N")
        remaining = set(expand_nodes(listed.strip())) if listed and listed.strip() else None
        return [node for node in nodes if remaining and node not in remaining]
