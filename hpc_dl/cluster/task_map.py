"""Find the nodes of a job's ranks where the launcher's variables do not list them.

Flux, PALS and Slurm's PMIx plugin know the node of every rank.
PBS and LSF list only the hosts of the allocation.
"""

import fcntl
import functools
import os
import re
import struct
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from hpc_dl.core.programs import program_output

#: The start of the header of PALS's apinfo file: its version and size, and then the item size,
#: offset and length of the lists of network profiles, commands, ranks and nodes.
_APINFO_HEADER = struct.Struct("iN" + 4 * "NNi")
#: A rank's local rank, command and node.
_APINFO_RANK = struct.Struct("iii")
#: A node's number and name.
_APINFO_NODE = struct.Struct("i64s")


class TaskMap(NamedTuple):
    """The names of a job's nodes, and for each rank the index of its node."""

    names: list[str]
    nodes: list[int]


def is_flux_task(environ: Mapping[str, str]) -> bool:
    """Return whether Flux started this process, and not an mpirun that runs in a Flux job."""
    # The worker sets Open MPI's other variables under every launcher, for JAX.
    inner = ("MPI_LOCALNRANKS", "OMPI_COMM_WORLD_LOCAL_SIZE")
    return "FLUX_TASK_RANK" in environ and not any(name in environ for name in inner)


def find_task_map(launcher: str, environ: Mapping[str, str]) -> TaskMap | None:
    """Return the task map of the launcher with this name, or None if it does not provide one."""
    if launcher == "flux run" and "FLUX_JOB_ID" in environ:
        return _ask_flux(environ["FLUX_JOB_ID"], environ.get("FLUX_JOB_TMPDIR", ""))
    # Slurm and Flux write this file too, but mpiexec may have started other ranks in their task.
    if "PALS_APINFO" in environ and "MPI_LOCALNRANKS" not in environ:
        is_own = launcher in ("PALS's mpiexec", "mpiexec or srun (PMI)")
        if is_own and "SLURM_STEP_NODELIST" not in environ:
            return _read_apinfo(environ["PALS_APINFO"])
    return None


@functools.cache
def _ask_flux(job: str, folder: str) -> TaskMap | None:
    """Query Flux once per node. The node's ranks share the answer through a file in ``folder``."""
    query = ["flux", "job", "taskmap", "--to=hosts", job]
    try:
        with open(os.path.join(folder or os.devnull, "hpc-dl-taskmap"), "a+") as shared:
            fcntl.flock(shared, fcntl.LOCK_EX)
            shared.seek(0)
            if not (text := shared.read()):
                shared.write(text := program_output(query))
    except OSError:
        text = program_output(query)
    lines = re.findall(r"^(\S+): ([\d,-]+)$", text, re.MULTILINE)  # such as "node1: 0-3,8"
    nodes = {
        rank: node
        for node, (_, ranks) in enumerate(lines)
        for first, last in re.findall(r"(\d+)(?:-(\d+))?", ranks)
        for rank in range(int(first), int(last or first) + 1)
    }
    names = [name for name, _ in lines]
    if nodes:
        return TaskMap(names, [nodes[rank] for rank in sorted(nodes)])
    return None


@functools.cache
def _read_apinfo(path: str) -> TaskMap | None:
    try:
        data = Path(path).read_bytes()
        header = _APINFO_HEADER.unpack_from(data)
        ranks, nodes = (
            [item.unpack_from(data, offset + size * n) for n in range(min(count, len(data)))]
            for item, (size, offset, count) in (
                (_APINFO_RANK, header[8:11]),
                (_APINFO_NODE, header[11:14]),
            )
        )
        names = [name.partition(b"\0")[0].decode() for _, name in nodes]
    except (OSError, struct.error, ValueError, OverflowError):
        return None
    # A later version of the format would fail this check.
    used = {node for *_, node in ranks}
    is_valid = names and all(names) and used == set(range(len(names)))
    if is_valid:
        return TaskMap(names, [node for *_, node in ranks])
    return None


def pmix_node_of_rank_0(environ: Mapping[str, str]) -> int | None:
    """Return the index of rank 0's node in the step's node list, under ``srun --mpi=pmix``.

    The plugin's task map lists blocks of ranks in order, as (first node, nodes, ranks per node).
    """
    step = f"slurm.pmix.{environ.get('SLURM_JOB_ID')}.{environ.get('SLURM_STEP_ID')}"
    if environ.get("PMIX_NAMESPACE") != step:  # The map may be inherited from another step.
        return None
    found = re.match(r"\(vector,\((\d+),", environ.get("SLURM_PMIX_MAPPING_SERV", ""))
    return int(found[1]) if found else None


def allocated_slots(environ: Mapping[str, str]) -> dict[str, int]:
    """Return the slots of each host of a PBS or LSF job, in order; empty if they are unknown.

    >>> allocated_slots({"LSB_MCPU_HOSTS": "a 4 b 2 "})
    {'a': 4, 'b': 2}
    """
    slots: Counter[str] = Counter()
    try:
        if environ.get("PBS_NODEFILE"):  # PBS may write it on the first host only.
            slots.update(Path(environ["PBS_NODEFILE"]).read_text("utf-8-sig").split())
        else:
            words = environ.get("LSB_MCPU_HOSTS", "").split()
            for host, count in zip(words[::2], words[1::2], strict=True):
                slots[host] += int(count)
    except (OSError, ValueError):
        return {}
    return dict(slots)


def hydra_host(proxy: int) -> str:
    """Return the host of the MPICH mpiexec whose proxy has this PID; empty if it is unknown."""
    try:
        arguments = Path(f"/proc/{proxy}/cmdline").read_bytes().decode(errors="replace")
    except OSError:
        return ""
    found = re.search(r"\0--control-port\0([^\0]+):\d+\0", arguments)
    return found[1] if found else ""
