"""Compute the rendezvous variables of torch.distributed, TensorFlow and JAX for a rank.

These frameworks, and Accelerate, Transformers and Lightning on top of torch, read the variables
that their own launchers would set.

The order of a Slurm step's node list says nothing about its ranks: Slurm 26.05 numbers the tasks in
the order of its topology, but lists the nodes by name. Rank 0's node is therefore taken from the
launcher's task map, or else from rank 0 itself, through `hpc_dl.cluster.step_meeting`.
"""

import binascii
import itertools
import json
import re
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from hpc_dl.cluster.launcher_env import AS_HOROVOD, EXPECTED_SIZE, FLUX, RankPlacement
from hpc_dl.cluster.task_map import TaskMap, allocated_slots, find_task_map, pmix_node_of_rank_0
from hpc_dl.errors import OptionError

#: A list that expands to more hosts than this is a typo, and could exhaust the memory.
MAX_HOSTS = 1_000_000
#: The limit of DNS.
_LONGEST_HOST_NAME = 255
#: Set by launchers: the hosts, as ``host:ranks,host:ranks``, and a free port on the first one.
LAUNCH_HOSTS = "HPC_DL_LAUNCH_HOSTS"
LAUNCH_PORT = "HPC_DL_LAUNCH_PORT"
#: Set by job scripts: the batch node's address on the network that the site profile names.
LAUNCH_ADDRESS = "HPC_DL_LAUNCH_ADDRESS"
#: Set by job scripts: the addresses of all nodes on that network, as ``node=address`` words.
NODE_ADDRESSES = "HPC_DL_NODE_ADDRESSES"
#: Lists the variables that were set for this rank, so that a nested job can replace them.
LAUNCH_VARIABLES = "HPC_DL_LAUNCH_VARIABLES"
#: Per-rank variables. Values left over in a shell are wrong for the ranks that it launches.
RANK_VARIABLES = frozenset(
    {"RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "NODE_RANK"}
)
#: Network settings. Values that the user has set are kept.
NETWORK_VARIABLES = (
    *("MASTER_ADDR", "MASTER_PORT", "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"),
    *("JAX_COORDINATOR_ADDRESS", "JAX_COORDINATOR_BIND_ADDRESS"),
)

#: The range of job ports, which is below the ephemeral ports.
PORTS = range(20_000, 29_000)
_LOOPBACK = "127.0.0.1"
#: Half of Linux's limit on the length of one environment variable.
_LONGEST = 1 << 16
#: Marks a compressed value of `LAUNCH_HOSTS`. No host name starts with it.
_COMPRESSED = "%"
#: Together, these are equal on all ranks of a job and change when it restarts.
_JOB_VARIABLES = (
    *("PMIX_NAMESPACE", "SLURM_JOB_ID", "SLURM_RESTART_COUNT"),
    *("PBS_JOBID", "LSB_JOBID", "OAR_JOB_ID", "PALS_APID", "FLUX_JOB_ID"),
    "HOROVOD_GLOO_RENDEZVOUS_PORT",
)
#: If this is set, JAX reads the rank and the size from Open MPI's variables.
_JAX_MARK = "OMPI_MCA_orte_hnp_uri"
#: With a common seed, all ranks iterate over a set of strings in one order, and so make the
#: collectives of such a loop in one order. Python reads it when it starts, so launchers set it.
HASH_SEED = "PYTHONHASHSEED"
VISIBLE_DEVICES = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")


class Node(NamedTuple):
    """A node and the number of its ranks."""

    name: str
    ranks: int


class RankPosition(NamedTuple):
    """A rank's node index, its local rank, and the number of ranks on its node."""

    node: int
    local_rank: int
    local_size: int


class StepMeeting(NamedTuple):
    """A rank's part in the meeting at which a Slurm step learns the node of rank 0."""

    nodes: tuple[str, ...]
    """The step's nodes. The ranks meet on the first."""
    address: str
    port: int
    start: str
    """Tells this step from all others."""
    size: int
    rank: int
    local_rank: int
    own_node: str


def framework_variables(
    place: RankPlacement, environ: Mapping[str, str], rank_0_node: str = ""
) -> dict[str, str]:
    """Return the environment variables that frameworks need in one rank.

    Args:
        place: The rank's placement, according to its launcher.
        environ: The rank's environment. Any `NETWORK_VARIABLES` in it are kept.
        rank_0_node: The outcome of the meeting, if `find_meeting` calls for one. Without it, the
            variables then lack rank 0's address.
    """
    by_hand = not place.launcher and EXPECTED_SIZE not in environ
    # Parameter servers are not ranks.
    if by_hand or place.size is None or place.rank >= place.size:
        return {}
    nodes = find_nodes(place, environ)
    rank_0_node = rank_0_node or _reported_node_of_rank_0(place, nodes, environ)
    # Frameworks expect rank 0 on node 0, and TensorFlow's chief is its first worker.
    nodes.sort(key=lambda node: node.name != rank_0_node)
    position = find_position(place, nodes, environ)
    port = _first_port(environ)
    addresses = _node_addresses(environ)
    address = addresses.get(rank_0_node, rank_0_node)
    is_step = _is_multinode_step(place, nodes, environ)
    if not is_step:  # srun may start rank 0 on any node, and not only on the batch node.
        address = environ.get(LAUNCH_ADDRESS) or address
    found = {
        "RANK": str(place.rank),
        "WORLD_SIZE": str(place.size),
        "LOCAL_RANK": str(position.local_rank),
        "LOCAL_WORLD_SIZE": str(position.local_size),
        "GROUP_RANK": str(position.node),
        "NODE_RANK": str(position.node),
        # Lightning then reads these variables, and not those of Slurm or MPI.
        "TORCHELASTIC_RUN_ID": environ.get("TORCHELASTIC_RUN_ID") or "hpc_dl",
        **_network_variables(address, port, environ),
        **_jax_variables(place, position, environ),
    }
    if environ.get(AS_HOROVOD) == "1" and "OMPI_COMM_WORLD_SIZE" not in environ:
        found["OMPI_COMM_WORLD_SIZE"] = str(place.size)  # DeepXDE uses Horovod only if it is set.
    # torch and JAX use the first two ports.
    order = _order_ranks(place, nodes, environ)
    workers = [f"{addresses.get(name, name)}:{port + 2 + i}" for name, i in order]
    # The rank's own index is not counted, so that either all ranks get the variable or none.
    if place.size > 1 and workers and len(json.dumps(workers)) < _LONGEST:
        # The ranks need not follow the list. A worker's address must still be its own.
        own = nodes[position.node].name, position.local_rank
        if (is_step or _is_by_mpirun(environ)) and order.count(own) == 1:
            index = order.index(own)
        else:
            index = place.rank
        task = {"type": "worker", "index": index}
        found["TF_CONFIG"] = json.dumps({"cluster": {"worker": workers}, "task": task})
    return found


def is_too_large_for_tf_config(place: RankPlacement, environ: Mapping[str, str]) -> bool:
    """Return whether ``TF_CONFIG`` is omitted only because the list of workers is too long."""
    found = framework_variables(place, environ)
    if not found or "TF_CONFIG" in found:
        return False
    return len(_order_ranks(place, find_nodes(place, environ), environ)) > 1


def find_meeting(place: RankPlacement, environ: Mapping[str, str]) -> StepMeeting | None:
    """Return this rank's part in a meeting, or None on all ranks if the job needs no meeting."""
    nodes = find_nodes(place, environ)
    if not _is_multinode_step(place, nodes, environ):
        return None
    if place.size is None or place.rank >= place.size:
        return None
    if _reported_node_of_rank_0(place, nodes, environ):
        return None
    names = tuple(node.name for node in nodes)
    return StepMeeting(
        nodes=names,
        address=_node_addresses(environ).get(names[0], names[0]),
        port=_first_port(environ) + 1,  # JAX listens there only after the meeting.
        start=_describe_start(environ),
        size=place.size,
        rank=place.rank,
        local_rank=int(environ.get("SLURM_LOCALID", 0)),
        own_node=environ.get("SLURMD_NODENAME", place.node),
    )


def _first_port(environ: Mapping[str, str]) -> int:
    return int(environ.get(LAUNCH_PORT) or derive_port(_describe_start(environ)))


def _node_addresses(environ: Mapping[str, str]) -> dict[str, str]:
    return dict(re.findall(r"(\S+)=(\S+)", environ.get(NODE_ADDRESSES, "")))


def _network_variables(address: str, port: int, environ: Mapping[str, str]) -> dict[str, str]:
    """Return rank 0's address, two ports and the network interface, unless they are already set."""
    address = environ.get("MASTER_ADDR") or address
    found = {"MASTER_PORT": str(port)}
    if address:
        found |= {"MASTER_ADDR": address, "JAX_COORDINATOR_ADDRESS": f"{address}:{port + 1}"}
    if address == _LOOPBACK:
        found |= {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}
        found["JAX_COORDINATOR_BIND_ADDRESS"] = f"{address}:{port + 1}"
    return {name: value for name, value in found.items() if not environ.get(name)}


def _jax_variables(
    place: RankPlacement, position: RankPosition, environ: Mapping[str, str]
) -> dict[str, str]:
    """Return the variables that ``jax.distributed.initialize()`` needs for its rank and devices.

    JAX has its own variables only for the address, and reads the rest from Slurm or Open MPI 4.
    """
    found = {}
    numbers = (str(place.rank), str(place.size), str(position.local_rank))
    slurm = dict(zip(("SLURM_PROCID", "SLURM_NTASKS", "SLURM_LOCALID"), numbers, strict=True))
    in_step = "SLURM_STEP_NODELIST" in environ
    by_slurm = in_step and slurm.items() <= environ.items()
    by_mpi = _is_by_mpirun(environ) or (place.mpi_size > 0 and not in_step)
    if (EXPECTED_SIZE in environ or by_mpi) and not by_slurm and _JAX_MARK not in environ:
        names = ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_RANK")
        found = {_JAX_MARK: "hpc_dl", **dict(zip(names, numbers, strict=True))}
    visible = next((environ[name].split(",") for name in VISIBLE_DEVICES if name in environ), [])
    if 0 < len(visible) <= position.local_rank and "JAX_LOCAL_DEVICE_IDS" not in environ:
        # JAX selects the device by local rank, even if the rank sees only its own device.
        found["JAX_LOCAL_DEVICE_IDS"] = str(position.local_rank % len(visible))
    return found


# --- where the ranks are --------------------------------------------------------------


def find_nodes(place: RankPlacement, environ: Mapping[str, str]) -> list[Node]:
    """Return the nodes as the launcher lists them, or an empty list if they are unknown.

    A single-node job uses the loopback address.
    """
    size = place.size or 1
    if place.local_size == size:
        return [Node(_LOOPBACK, size)]
    if LAUNCH_HOSTS in environ:
        names, ranks = split_hosts(_unpack_hosts(environ[LAUNCH_HOSTS]).split(","))
    elif tasks := find_task_map(place.launcher, environ):
        counts = Counter(tasks.nodes)
        names = tasks.names
        ranks = [counts[node] for node in range(len(tasks.names))]
    elif "SLURM_STEP_NODELIST" in environ and not _is_by_mpirun(environ):
        names = expand_hosts(environ["SLURM_STEP_NODELIST"])
        ranks = expand_counts(environ.get("SLURM_STEP_TASKS_PER_NODE", ""))
    else:
        # mpiexec starts one rank per slot, unless it is given a number for all nodes.
        slots = _allocated_hosts(place, environ)
        names = list(slots)
        ranks = list(slots.values())
        own = _index_of(place.node, names)
        if sum(ranks) != size or (own is not None and ranks[own] != place.local_size):
            ranks = [place.local_size or 0] * (size // (place.local_size or size))
    if sum(ranks) != size or len(ranks) > len(names):
        return []
    nodes = [Node(*pair) for pair in zip(names, ranks, strict=False)]
    return nodes if len(nodes) > 1 else [Node(_LOOPBACK, size)]


def _allocated_hosts(place: RankPlacement, environ: Mapping[str, str]) -> dict[str, int]:
    """Return the hosts on which mpiexec starts ranks by default, with their slots if known."""
    by_srun = "SLURM_STEP_NODELIST" in environ and not _is_by_mpirun(environ)
    if by_srun or not place.mpi_size or place.launcher == FLUX:  # These choose their own nodes.
        return {}
    if "SLURM_JOB_NODELIST" in environ:
        return dict.fromkeys(expand_hosts(environ["SLURM_JOB_NODELIST"]), 0)
    slots = allocated_slots(environ)
    if "JSM_NAMESPACE_RANK" in environ:  # jsrun runs on a launch node, which is listed first.
        return dict(list(slots.items())[1:])
    return slots


def _is_multinode_step(
    place: RankPlacement, nodes: Sequence[Node], environ: Mapping[str, str]
) -> bool:
    """Return whether srun has placed the ranks on several nodes, in an order of its own."""
    if len(nodes) < 2 or "SLURM_STEP_NODELIST" not in environ or _is_by_mpirun(environ):
        return False
    return LAUNCH_HOSTS not in environ and not _task_map(place, environ)


def _reported_node_of_rank_0(
    place: RankPlacement, nodes: Sequence[Node], environ: Mapping[str, str]
) -> str:
    """Return rank 0's node according to the environment, or an empty string if it does not say."""
    if not nodes:
        return _mpirun_host(environ) or next(iter(_allocated_hosts(place, environ)), "")
    if len(nodes) > 1 and (tasks := _task_map(place, environ)):
        return tasks.names[tasks.nodes[0]]
    names = [node.name for node in nodes]
    if _is_multinode_step(place, nodes, environ):
        number = pmix_node_of_rank_0(environ)
        if number is not None and number < len(nodes):
            return names[number]
        return environ.get("MASTER_ADDR", "")
    # Here the list is the launcher's input, and it fills these hosts in order. In an allocation,
    # Open MPI begins with its own host.
    own = None if LAUNCH_HOSTS in environ else _index_of(_mpirun_host(environ), names)
    return names[own or 0]


def _index_of(host: str, names: Sequence[str]) -> int | None:
    """Return the index of a host among names that may have a domain, if it is there once."""
    found = [n for n, name in enumerate(names) if host in (name, name.partition(".")[0])]
    return found[0] if len(found) == 1 else None


def _order_ranks(
    place: RankPlacement, nodes: Sequence[Node], environ: Mapping[str, str]
) -> list[tuple[str, int]]:
    """Return each rank's node and local rank: in rank order given a task map, else by node."""
    if len(nodes) > 1 and (tasks := _task_map(place, environ)):
        seen: Counter[str] = Counter()
        order = []
        for name in (tasks.names[node] for node in tasks.nodes):
            order.append((name, seen[name]))
            seen[name] += 1
        return order
    return [(name, i) for name, ranks in nodes for i in range(ranks)]


def _task_map(place: RankPlacement, environ: Mapping[str, str]) -> TaskMap | None:
    """Return the launcher's task map, unless ``hpc-dl launch`` has already listed the hosts."""
    return None if LAUNCH_HOSTS in environ else find_task_map(place.launcher, environ)


def find_position(
    place: RankPlacement, nodes: Sequence[Node], environ: Mapping[str, str]
) -> RankPosition:
    """Return a rank's position. Without ``nodes``, all nodes are assumed to be equally large."""
    if not nodes:
        local_size = place.local_size or 1
        own = _index_of(place.node, list(_allocated_hosts(place, environ)))
        number = place.rank // local_size if own is None else own
        return RankPosition(number, place.local_rank or 0, local_size)
    number = 0
    first = 0
    while first + nodes[number].ranks <= place.rank:
        first += nodes[number].ranks
        number += 1
    # The ranks need not be in blocks.
    name = place.node
    if len(nodes) > 1 and (tasks := _task_map(place, environ)):
        name = tasks.names[tasks.nodes[place.rank]]
    elif _is_multinode_step(place, nodes, environ):
        name = environ.get("SLURMD_NODENAME", name)
    if (own := _index_of(name, [node.name for node in nodes])) is not None:
        number = own
    local_rank = place.rank - first if place.local_rank is None else place.local_rank
    return RankPosition(number, local_rank, nodes[number].ranks)


def find_other_node(place: RankPlacement, environ: Mapping[str, str]) -> str:
    """Return the name of another node of the job, or an empty string if none is known."""
    nodes = find_nodes(place, environ)
    if len(nodes) < 2:
        return ""
    if find_position(place, nodes, environ).node:
        return nodes[0].name
    return nodes[1].name


def host_patterns(text: str) -> list[str]:
    """Split a Slurm host list at the commas outside brackets."""
    return re.findall(r"(?:[^,\[]+|\[[^\[\]]*\]|\[)+", text)


def expand_hosts(text: str) -> list[str]:
    """Expand a Slurm host list.

    Raises:
        OptionError: A range is malformed, or there are more than `MAX_HOSTS` hosts.

    >>> expand_hosts("login,n[09-11,20]")
    ['login', 'n09', 'n10', 'n11', 'n20']
    """
    found: list[str] = []
    try:
        for pattern in host_patterns(text):
            if "[" in pattern:
                found += _expand(pattern, MAX_HOSTS - len(found))
            else:
                found.append(pattern)
    except ValueError as error:
        raise OptionError(f"the host list {text[:100]!r} is invalid: {error}") from None
    return found


def _expand(pattern: str, limit: int) -> list[str]:
    """Return the hosts of a name with ranges; raises ``ValueError`` for more than ``limit``."""
    prefix, *groups = pattern.split("[")
    choices = [[prefix]]
    count = 1
    length = len(prefix)
    for group in groups:
        ranges, bracket, suffix = group.partition("]")
        if not bracket:
            raise ValueError("a bracket is not closed")
        bounds = [_parse_range(part) for part in ranges.split(",")]
        count *= sum(last - first + 1 for first, last, _ in bounds)
        length += max(max(width, len(str(last))) for _, last, width in bounds) + len(suffix)
        if count > limit:
            raise ValueError(f"it expands to more than {MAX_HOSTS:,} hosts")
        if length > _LONGEST_HOST_NAME:
            raise ValueError(f"a name has more than {_LONGEST_HOST_NAME} characters")
        numbers = [f"{n:0{width}}" for first, last, width in bounds for n in range(first, last + 1)]
        choices += [numbers, [suffix]]
    return list(map("".join, itertools.product(*choices)))


def _parse_range(text: str) -> tuple[int, int, int]:
    """Return the first and last number of a range, and the width to which they are padded."""
    first, _, last = text.partition("-")
    last = last or first
    if not (first.isdecimal() and last.isdecimal() and int(first) <= int(last)):
        raise ValueError(f"{text[:20]!r} is not a number or an ascending range such as 01-04")
    return int(first), int(last), len(first)


def expand_counts(text: str) -> list[int]:
    """Expand a Slurm task count such as ``2(x3),1``.

    Raises:
        OptionError: A count or the number of nodes is impossibly large.
    """
    pairs = re.findall(r"(\d+)(?:\(x(\d+)\))?", text)
    if re.search(r"\d{19}", text) or sum(int(times or 1) for _, times in pairs) > MAX_HOSTS:
        raise OptionError(
            f"Slurm's counts per node, {text[:100]!r}, are too large; expected a list such as "
            f"2(x3),1 for at most {MAX_HOSTS:,} nodes"
        )
    return [int(count) for count, times in pairs for _ in range(int(times or 1))]


def split_hosts(hosts: Sequence[str]) -> tuple[list[str], list[int]]:
    """Split entries such as ``a:2`` and ``b`` into names and numbers of ranks."""
    pairs = [host.partition(":") for host in hosts if host]
    return [name for name, *_ in pairs], [int(ranks or 1) for *_, ranks in pairs]


def pack_hosts(hosts: str) -> str:
    """Return a host list as the value of `LAUNCH_HOSTS`, compressed if Linux could refuse it."""
    if len(hosts) < _LONGEST:
        return hosts
    return _COMPRESSED + binascii.b2a_base64(zlib.compress(hosts.encode()), newline=False).decode()


def _unpack_hosts(value: str) -> str:
    if not value.startswith(_COMPRESSED):
        return value
    return zlib.decompress(binascii.a2b_base64(value.removeprefix(_COMPRESSED))).decode()


def _is_by_mpirun(environ: Mapping[str, str]) -> bool:
    """Return whether mpirun started this rank; a Slurm step then describes only its daemons."""
    return "OMPI_COMM_WORLD_RANK" in environ or "MPI_LOCALNRANKS" in environ


def _mpirun_host(environ: Mapping[str, str]) -> str:
    """Return the host of Open MPI's mpirun, which is rank 0's in a batch job; empty if unknown."""
    version_5 = re.fullmatch(r"prterun-(.+)-\d+@\d+", environ.get("PMIX_NAMESPACE", ""))
    version_4 = re.search(r"tcp://([\d.]+)", environ.get(_JAX_MARK, ""))
    found = version_5 or version_4
    return found[1] if found else ""


def _describe_start(environ: Mapping[str, str]) -> str:
    """Return a string that is equal on all ranks of this launch, and unique to it."""
    start = [environ.get(name, "") for name in _JOB_VARIABLES]
    if not _is_by_mpirun(environ):
        start.append(environ.get("SLURM_STEP_ID", ""))
    return "\n".join(start)


def derive_port(start: str) -> int:
    """Hash a launch identifier to a port, which is unlikely to collide with another job's."""
    return PORTS[zlib.crc32(start.encode()) % len(PORTS)]
