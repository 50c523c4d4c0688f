"""Compare how much data moves when servers change: consistent hashing against modulo hashing.

    python benchmarks/placement.py

For each number of servers, the table shows the fraction of a model with 25 million parameters that
changes its owner when a server is added or removed. The minimum is that server's own share. The
model is split as in ``hpc_dl.strategies.server``, and servers move one shard at a time.
"""

import click
import numpy as np
import xxhash
from printing import Results, show

from hpc_dl.strategies.server.placement import SHARDS, shard_owners

#: The numbers of servers before one is added or removed.
NUMBERS = (2, 4, 8, 16)


def by_ring(servers: range) -> list[int]:
    """Return the owner of each shard."""
    return [owners[0] for owners in shard_owners(tuple(servers))]


def by_modulo(servers: range) -> list[int]:
    """Return each shard's owner under modulo hashing, with a hash that varies by first server."""
    return [
        servers[xxhash.xxh3_64_intdigest(f"{servers[0]} {shard}".encode()) % len(servers)]
        for shard in range(SHARDS)
    ]


@click.command()
@click.option(
    "--megabytes", default=100, show_default=True, help="The size of the float32 parameters."
)
def main(megabytes: int) -> None:
    """Print a table."""
    rows = []
    for number in NUMBERS:
        row = [str(number)]
        for other in (number + 1, number - 1):
            for place in (by_ring, by_modulo):
                # Average over many sets of servers, since a single one depends on luck.
                moved = [
                    np.mean(
                        [
                            a != b
                            for a, b in zip(
                                place(range(first, first + number)),
                                place(range(first, first + other)),
                                strict=True,
                            )
                        ]
                    )
                    for first in range(200)
                ]
                row.append(f"{megabytes * np.mean(moved):.0f} MB ({np.mean(moved):.0%})")
            row.append(f"{1 / max(number, other):.0%}")
        rows.append(row)
    columns = (
        "servers",
        "one added: ring",
        "modulo",
        "least",
        "one removed: ring",
        "modulo",
        "least",
    )
    show(Results(f"Data moved, of {megabytes} MB", columns, rows))


if __name__ == "__main__":
    main()
