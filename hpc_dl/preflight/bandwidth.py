"""Time and verify an all-reduce between neighboring nodes, and compare the bandwidths.

The nodes form a ring, and all ranks of two neighbors reduce together, so that every GPU and network
adapter takes part. Disjoint pairs run at once, which takes at most three rounds in a job of any
size. A node's bandwidth is that with its faster neighbor, so a slow node does not implicate others.
"""

import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import ml_dtypes
import numpy as np

from hpc_dl.comm.choice import default_backend
from hpc_dl.comm.cuda_builds import explain_unseen_gpus, node_gpus
from hpc_dl.comm.protocol import Array, Communicator, Op
from hpc_dl.comm.streams import seconds_of
from hpc_dl.core.arrays import gpu_module, gpu_type
from hpc_dl.core.averages import median
from hpc_dl.core.network import neighbour_pairs
from hpc_dl.errors import LaunchError
from hpc_dl.preflight.sums import make_pattern

#: The maximum ratio of a node's all-reduce time to the median.
MAX_SLOWDOWN = 3.0
#: Fractions of the expected bandwidth below which the preflight warns, and stops the job.
LOW_FRACTION = 0.5
MIN_FRACTION = 0.1
#: The message sizes in bytes. Those above ``_HOST_BYTES`` are only needed to saturate GPU networks.
_SIZES, _HOST_BYTES = (1 << 20, 4 << 20, 16 << 20, 64 << 20, 256 << 20), 16 << 20
_DTYPES: Mapping[str, np.dtype[Any]] = {
    "float32": np.dtype(np.float32),
    "bfloat16": np.dtype(ml_dtypes.bfloat16),
}
#: Each size is repeated, and the fastest time counts. A size that takes this long is the last one.
#: A thorough measurement goes on to larger sizes, where the latency of a busy node matters less.
_REPEATS = 5
_LONG_SECONDS = 0.05
_THOROUGH_SECONDS = 0.15
#: The number of float32 elements for which `check_links` reports times (64 MB).
COUNT = 1 << 24
#: An all-reduce runs in this many pieces in `time_links`, and is not repeated after these seconds.
PIECES = 16
ENOUGH_SECONDS = 0.5
#: Seconds between checks whether another rank has failed.
_POLL_SECONDS = 1.0


class Measurement(NamedTuple):
    """One rank's result of the all-reduce test."""

    bandwidth: float = 0.0
    """The bus bandwidth in bytes/s, as nccl-tests defines it."""
    error: str = ""
    """The error that the backend raised."""
    blocked: bool = False
    """Whether the rank is still inside the all-reduce."""
    wrong: Sequence[tuple[int, str]] = ()
    """The index of each node with which a sum was wrong, and which sum."""


class _WrongSumError(LaunchError):
    """A wrong sum. All ranks of the group raise it together, so the backend remains usable."""

    def __init__(self, message: str, bandwidth: float):
        super().__init__(message)
        self.bandwidth = bandwidth


def measure(
    world: Communicator, nodes: Array, on_device: bool, timeout: float, thorough: bool = False
) -> Measurement:
    """Time the all-reduce of this rank's node with each neighbor. Collective.

    After an error or a timeout on any rank, all ranks return, and must not use the backend again.

    Args:
        world: The communicator of all ranks.
        nodes: The index of each rank's node.
        on_device: Whether to reduce tensors on this rank's GPU.
        timeout: Seconds after which a round counts as hung.
        thorough: Whether to spend more time on each round.
    """
    count, own, best = int(nodes.max()) + 1, int(nodes[world.rank]), 0.0
    local_rank = int(np.count_nonzero(nodes[: world.rank] == own))
    device = local_rank if on_device else None
    seconds = _THOROUGH_SECONDS if thorough else _LONG_SECONDS
    wrong: list[tuple[int, str]] = []
    for pairs in list(neighbour_pairs(count)) or [[(0, 0)]]:
        group = world.split(next((n for n, pair in enumerate(pairs) if own in pair), None))
        peer = next((sum(pair) - own for pair in pairs if own in pair), own)
        result, has_failed = _run_watched(world, group, peer, device, seconds, timeout)
        if has_failed:
            return result
        best = max(best, result.bandwidth)
        wrong += result.wrong
        if group is not None:
            group.close()
    return Measurement(best, wrong=wrong)


def _run_watched(
    world: Communicator,
    group: Communicator | None,
    peer: int,
    device: int | None,
    seconds: float,
    timeout: float,
) -> tuple[Measurement, bool]:
    """Run one round, and return this rank's result and whether the round has failed anywhere.

    A rank whose peer has failed blocks in the backend. The round therefore runs in a thread, while
    the calling thread stays in touch with the other ranks on the host.
    """
    results: list[Measurement] = []

    def run() -> None:
        try:
            results.append(
                Measurement(0.0 if group is None else bus_bandwidth(group, device, seconds))
            )
        except _WrongSumError as error:
            results.append(Measurement(error.bandwidth, wrong=[(peer, str(error))]))
        except Exception as error:  # Each backend has its own exceptions.
            results.append(Measurement(error=" ".join(str(error).split())[:400] or repr(error)))

    thread = threading.Thread(target=run, name="hpc_dl.preflight", daemon=True)
    thread.start()
    end = time.monotonic() + timeout
    while True:
        thread.join(_POLL_SECONDS)
        is_running = thread.is_alive()
        fails = time.monotonic() > end if is_running else bool(results[0].error)
        running, failed = world.allreduce(np.array([is_running, fails], np.int64), Op.MAX)
        if failed:  # If all ranks have the same fault, let them all report it.
            thread.join(2 * _POLL_SECONDS)
        if failed or not running:
            return (results[0] if results else Measurement(blocked=True)), bool(failed)


def bus_bandwidth(
    group: Communicator, local_rank: int | None, seconds: float = _LONG_SECONDS
) -> float:
    """Return the bus bandwidth of an all-reduce in bytes/s, and verify every sum. Collective.

    Args:
        group: The ranks that reduce.
        local_rank: Selects the GPU; None reduces in host memory.
        seconds: The message grows until its all-reduce takes this long.

    Raises:
        LaunchError: A sum was wrong on some rank.
    """
    fill, allreduce = _host_calls(group) if local_rank is None else _device_calls(group, local_rank)
    patterns = {dtype: make_pattern(group.rank, group.size, dtype) for dtype in _DTYPES}
    wrong = []

    def reduce(size: int, dtype: str) -> float:
        # Shift the data, so that a stale buffer does not hold the right answer.
        own, total = patterns[dtype] = np.roll(patterns[dtype], 1, axis=1)
        count = size // _DTYPES[dtype].itemsize
        values, expected = fill(own, count, dtype), fill(total, count, dtype)
        group.barrier()
        took = seconds_of(lambda: allreduce(values))
        # The slowest rank's time counts, so that all ranks take the same decisions.
        took = group.allreduce(np.array([took]), Op.MAX)[0]
        if group.allreduce(np.array([not (values == expected).all()], np.int64), Op.MAX)[0]:
            wrong.append(f"{size / 2**20:g} MB of {dtype}")
        return float(took)

    reduce(1 << 18, "float32")  # This connects the ranks.
    best = 0.0
    for size in _SIZES:
        taken: list[float] = []
        # The first call of a size may compile a kernel or open connections, so a second follows.
        while len(taken) < _REPEATS and sum(taken[1:]) < ENOUGH_SECONDS:
            taken.append(reduce(size, "float32"))
        for _ in taken:
            if reduce(size, "bfloat16") > seconds or local_rank is None:
                break  # CPUs are slow in bfloat16, and MPI reduces it on them.
        best = max(best, size / min(taken))
        if min(taken) > seconds or (local_rank is None and size >= _HOST_BYTES):
            break
    best *= 2 * (group.size - 1) / group.size
    if wrong:
        message = f"the all-reduce of {wrong[0]} gave a wrong sum: the data was corrupted"
        raise _WrongSumError(message, best)
    return best


#: A function that repeats a pattern up to a length in a dtype, and one that sums the result over
#: the ranks. Both wait for the device.
_Calls = tuple[Callable[[Array, int, str], Any], Callable[[Any], object]]


def _fill_array(pattern: Array, count: int, dtype: str) -> Array:
    return np.resize(pattern.astype(_DTYPES[dtype]), count)


def _fill_tensor(pattern: Array, count: int, dtype: str, device: object = "cpu") -> Any:
    torch = sys.modules["torch"]
    period = torch.from_numpy(pattern).to(getattr(torch, dtype)).to(device)
    return period.repeat(count // len(pattern) + 1)[:count]


def _host_calls(group: Any) -> _Calls:
    if group.name != "torch":
        return _fill_array, group.allreduce
    # DDP calls Gloo's own all-reduce, which the communicator replaces with shared memory in a node.
    gloo = group._connect("preflight", "gloo")
    return _fill_tensor, lambda x: gloo.allreduce([x]).wait()


def _device_calls(group: Communicator, local_rank: int) -> _Calls:
    torch, module = sys.modules["torch"], gpu_module()
    if module is None:
        cause = "This node has none, or a variable such as CUDA_VISIBLE_DEVICES hides them"
        if gpus := node_gpus():
            cause = explain_unseen_gpus("torch", gpus[0].vendor)
        raise LaunchError(f"torch {torch.__version__} sees no GPU. {cause}")
    device = torch.device(gpu_type(), local_rank % module.device_count())
    module.set_device(device)

    def fill(pattern: Array, count: int, dtype: str) -> Any:
        values = _fill_tensor(pattern, count, dtype, device)
        module.synchronize(device)
        return values

    def allreduce(x: Any) -> None:
        group.allreduce(x)
        module.synchronize(device)

    return fill, allreduce


def describe_backend(world: Communicator, on_device: bool) -> str:
    """Return the name of the library that the all-reduce used, and the kind of memory."""
    name = {"torch": "gloo", "mpi": "MPI", "horovod": "Horovod"}.get(world.name, world.name)
    if on_device and world.name == "torch":
        name = default_backend(gpu_type() or "cuda").upper()
        name = "RCCL" if name == "NCCL" and sys.modules["torch"].version.hip else name
    return f"{name} in {'device' if on_device else 'host'} memory"


def check_links(seconds: Mapping[str, float]) -> dict[str, list[str]]:
    """Return the nodes whose link is much slower than the median.

    Args:
        seconds: Each node's time for 64 MB with the faster of its two neighbors. With only two
            nodes, it is impossible to know which is slow.
    """
    if len(seconds) < 3:
        return {}
    usual = median(seconds.values())
    return {
        node: [
            f"its all-reduce reaches {format_rate(4 * COUNT / took)}, elsewhere "
            f"{format_rate(4 * COUNT / usual)}; ask the administrators to check its network link"
        ]
        for node, took in seconds.items()
        if took > MAX_SLOWDOWN * usual
    }


def check_expected(bandwidth: float, expected: float) -> tuple[str, bool]:
    """Return a message if the nodes' median bandwidth is low, and whether it is severe."""
    if bandwidth >= LOW_FRACTION * expected:
        return "", False
    message = (
        f"the all-reduce reaches {format_rate(bandwidth)}, but the site profile expects "
        f"{format_rate(expected)}; check that the job loads the site's network plugin and that "
        "--set interface names the fast network, or correct --set allreduce_bandwidth"
    )
    return message, bandwidth < MIN_FRACTION * expected


def format_rate(bandwidth: float) -> str:
    """Format a bandwidth in bytes/s.

    >>> format_rate(122.6e9), format_rate(12.5e6)
    ('123 GB/s', '0.0125 GB/s')
    """
    return f"{bandwidth / 1e9:.3g} GB/s"


def time_links(comm: Any, count: int = COUNT) -> float:
    """Return this node's all-reduce time with the faster of its neighbors, in seconds.

    This is a released function for plain mpi4py. The preflight itself uses `measure`.

    Args:
        comm: An MPI communicator with one rank per node.
        count: The number of float32 elements to reduce.
    """
    best = float("inf")
    for pairs in neighbour_pairs(comm.size):
        mine = next((i for i, pair in enumerate(pairs) if comm.rank in pair), None)
        # A node without a neighbor in this round gets a communicator of its own.
        pair = comm.Split(len(pairs) + comm.rank if mine is None else mine)
        comm.Barrier()
        if mine is not None:
            best = min(best, _time_allreduce(pair, count))
        pair.Free()
    return best


def _time_allreduce(pair: Any, count: int) -> float:
    """Return the duration of an all-reduce. On a slow link, it is extrapolated from a part."""
    values = np.zeros(max(1, count // PIECES), np.float32)
    total = np.zeros_like(values)
    pair.Allreduce(values[:1024], total[:1024])  # Establish the connection before timing.
    taken: list[float] = []
    while len(taken) < PIECES and not total[0]:
        values[0] = sum(taken) > ENOUGH_SECONDS  # Either rank can stop both.
        start = time.perf_counter()
        pair.Allreduce(values, total)
        taken.append(time.perf_counter() - start)
    # Extrapolate from the fastest piece, so that a single stall is not multiplied.
    return sum(taken) + (PIECES - len(taken)) * min(taken)
