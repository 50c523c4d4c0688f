"""Benchmark collectives between hosts on rate-limited links: hpc_dl and Open MPI against wire time.

    python benchmarks/between_nodes.py [--hosts 2,4] [--ranks-per-host 1,2] [--rate 1gbit]
                                       [--sizes 4MB,32MB] [--exchanges float32,float16]
                                       [--repeats 9] [--markdown FILE] [--json FILE]

Hosts are network namespaces of this machine (as root; network_hosts.py). Exchanges are the
all-reduce of float32 and float16, and the two by which a compressed bucket is reduced: the
all-to-all of its shards and the all-gather of their sums. The wire time is the lower bound: the
bytes that each host must send, divided by the bandwidth. With n hosts an all-reduce sends
2 (n - 1) / n of the buffer for any number of ranks per host; the others send (n - 1) / n per rank.
It is given for the rate of the link, and for the bandwidth that one message of the same bytes
between two hosts reaches, headers of TCP included. Figures are medians with their quartiles, of
the slowest rank. They time the communicators alone, without the agreement and the wrappers that a
call such as ``hvd.allreduce_`` adds.
"""

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import printing
from allreduce import connect_members

from hpc_dl.launch.driver.request import Request, launch

sys.path.append(str(Path(__file__).parents[1] / "tests" / "support"))
from network_hosts import Hosts

UNITS = {"KB": 1 << 10, "MB": 1 << 20}
OURS, TCP, MPI4PY, MESSAGE = "hpc_dl mpi", "hpc_dl tcp", "mpi4py", "one message"
EXCHANGES = ("float32", "float16", "all-to-all", "all-gather")
#: Seconds by size, exchange and peer; the message has no exchange.
Results = dict[str, dict[str, dict[str, list[float]]]]


def bytes_of(size: str) -> int:
    """Return the bytes of a size such as 4MB."""
    return int(size[:-2]) * UNITS[size[-2:]]


def calls_of(
    ours: Any, tcp: Any, world: Any, nbytes: int
) -> dict[str, dict[str, Callable[[], object]]]:
    """Return the functions to time for one buffer size, by exchange and peer."""
    from mpi4py import MPI

    window = ours.allocate(nbytes)
    floats, halves = window.view(np.float32), window.view(np.float16)
    shared = tcp.allocate(nbytes)
    array = np.zeros(nbytes // 4, np.float32)
    payload = np.ones(nbytes // world.size * world.size, np.uint8)
    landing, shards = np.empty_like(payload), np.split(payload, world.size)
    shard = shards[world.rank]

    def message() -> None:
        """Send the buffer from the first rank to the last, which is on another host."""
        if world.rank == 0:
            world.Send(array, world.size - 1)
        elif world.rank == world.size - 1:
            world.Recv(array, 0)

    return {
        "float32": {
            OURS: lambda: ours.allreduce(floats),
            TCP: lambda: tcp.allreduce(shared.view(np.float32)),
            MPI4PY: lambda: world.Allreduce(MPI.IN_PLACE, array),
        },
        "float16": {  # MPI has no float16.
            OURS: lambda: ours.allreduce(halves),
            TCP: lambda: tcp.allreduce(shared.view(np.float16)),
        },
        "all-to-all": {
            OURS: lambda: ours.alltoall(shards),
            TCP: lambda: tcp.alltoall(shards),
            MPI4PY: lambda: world.Alltoall(payload, landing),
        },
        "all-gather": {
            OURS: lambda: ours.allgather(shard),
            TCP: lambda: tcp.allgather(shard),
            MPI4PY: lambda: world.Allgather(shard, landing),
        },
        MESSAGE: {MESSAGE: message},
    }


def rank_main(sizes: list[str], exchanges: list[str], repeats: int, result: Path) -> None:
    """Measure on this rank; rank 0 writes the results."""
    import torch  # noqa: F401  (sums of 16-bit floats go through it where it is loaded)

    from hpc_dl.comm import make

    ours, _ = make("mpi")
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    tcp, _ = connect_members(world)
    results: Results = {}
    for size in sizes:
        calls = calls_of(ours, tcp, world, bytes_of(size))
        chosen = {name: calls[name] for name in (*exchanges, MESSAGE)}
        results[size] = {name: {peer: [] for peer in peers} for name, peers in chosen.items()}
        for repeat in range(-1, repeats):
            for name, peers in chosen.items():
                for peer, call in peers.items():
                    world.Barrier()
                    start = time.perf_counter()
                    call()
                    slowest = world.allreduce(time.perf_counter() - start, MPI.MAX)
                    if repeat >= 0:
                        results[size][name][peer].append(slowest)
    if world.rank == 0:
        result.write_text(json.dumps(results))


def measure(hosts: Hosts, ranks_per_host: int, sizes: str, exchanges: str, repeats: int) -> Results:
    """Run this program on the hosts and return what they measured."""
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder, "results.json")
        arguments = ["--sizes", sizes, "--exchanges", exchanges]
        arguments += ["--repeats", str(repeats), "--result", str(result)]
        request = Request(
            script=__file__,
            arguments=arguments,
            ranks=len(hosts.names) * ranks_per_host,
            mpirun_options=hosts.mpirun_options(ranks_per_host),
            environment={"OMP_NUM_THREADS": "1"},
        )
        code = launch(request, sys.stdout.buffer, sys.stderr.buffer).code
        if code:
            sys.exit(code)
        found: Results = json.loads(result.read_text())
        return found


def bits_per_second(rate: str) -> float:
    """Parse a rate in the syntax of ``tc``."""
    for unit, factor in (("gbit", 1e9), ("mbit", 1e6), ("kbit", 1e3)):
        if rate.endswith(unit):
            return float(rate.removesuffix(unit)) * factor
    raise SystemExit(f"--rate {rate}: give a number of gbit, mbit or kbit")


def main() -> None:
    """Measure and print one table for each number of hosts and ranks."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--hosts", default="2,4")
    parser.add_argument("--ranks-per-host", default="1,2")
    parser.add_argument("--rate", default="1gbit")
    parser.add_argument("--sizes", default="4MB,32MB")
    parser.add_argument("--exchanges", default=",".join(EXCHANGES))
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--markdown", type=Path)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--result", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    exchanges = options.exchanges.split(",")
    if unknown := set(exchanges) - set(EXCHANGES):
        raise SystemExit(f"--exchanges {', '.join(unknown)}; valid: {', '.join(EXCHANGES)}")
    if options.result:
        rank_main(options.sizes.split(","), exchanges, options.repeats, options.result)
        return
    everything, tables = {}, []
    for count in map(int, options.hosts.split(",")):
        with Hosts(count, options.rate) as hosts:
            for ranks in map(int, options.ranks_per_host.split(",")):
                found = measure(hosts, ranks, options.sizes, options.exchanges, options.repeats)
                everything[f"{count} hosts, {ranks} ranks on each"] = found
                tables.append(table(count, ranks, options.rate, found))
                printing.show(tables[-1], width=150)
    if options.markdown:
        options.markdown.write_text("\n".join(map(printing.markdown, tables)))
    if options.json:
        options.json.write_text(json.dumps(everything))


def table(hosts: int, ranks: int, rate: str, results: Results) -> printing.Results:
    """Return the table for one number of hosts and ranks."""
    title = f"{hosts} hosts of {ranks} rank{'s' * (ranks > 1)}, {rate}: communicators alone"
    columns = ("exchange", f"{OURS}, ms", f"{TCP}, ms", f"{MPI4PY}, ms", "wire at the rate, ms")
    columns += ("as one message, ms", "mpi / rate", "mpi / message", "tcp / rate", "tcp / message")
    rows = []
    for size, exchanges in results.items():
        message = float(np.median(exchanges[MESSAGE][MESSAGE]))
        for name in filter(exchanges.__contains__, EXCHANGES):
            share = (2 if name.startswith("float") else ranks) * (hosts - 1) / hosts
            wire = share * bytes_of(size) * 8 / bits_per_second(rate)
            taken = [exchanges[name].get(peer) for peer in (OURS, TCP, MPI4PY)]
            limits = wire, share * message
            rows.append(
                [
                    f"{name}, {size}",
                    *(spread(seconds) if seconds else "" for seconds in taken),
                    *(f"{limit * 1e3:.1f}" for limit in limits),
                    *(
                        f"{np.median(seconds) / limit:.2f}" if seconds else ""
                        for seconds in taken[:2]
                        for limit in limits
                    ),
                ]
            )
    return printing.Results(title, columns, rows)


def spread(seconds: list[float]) -> str:
    """Format the median and the quartiles in milliseconds."""
    low, middle, high = np.percentile(np.array(seconds) * 1e3, (25, 50, 75))
    return f"{middle:.1f} ({low:.1f}-{high:.1f})"


if __name__ == "__main__":
    main()
