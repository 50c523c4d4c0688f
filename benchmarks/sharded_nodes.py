"""Measure the traffic between nodes per step, for FSDP2 over all ranks and for HSDP.

    python benchmarks/sharded_nodes.py [--hosts 2] [--ranks 2] [--side 512] [--markdown FILE]

Hosts are network namespaces of this machine (as root; network_hosts.py). The model is a
stack of six square layers, each of which is all-gathered separately.
"""

import argparse
import sys
from pathlib import Path

import printing

from hpc_dl.launch.driver.request import Request, launch

sys.path.append(str(Path(__file__).parents[1] / "tests" / "support"))
from network_hosts import Hosts

STEPS = 3
EVERYWHERE = "fully_shard over all ranks"
WAYS = (EVERYWHERE, "none", "bf16", "topk:ratio=0.01")


def sent() -> int:
    """Return the bytes that this host has sent."""
    lines = Path("/proc/net/dev").read_text().splitlines()
    return int(next(line for line in lines if "eth0" in line).split(":")[1].split()[8])


def measure(side: int, markdown: Path | None) -> None:
    """Train on this rank; rank 0 shows the results."""
    import torch
    from torch.distributed.fsdp import fully_shard

    import hpc_dl.torch as hvd

    torch.set_num_threads(1)
    hvd.init("mpi")
    mesh, rows = hvd.node_mesh(device_type="cpu"), []
    for way in WAYS:
        model = torch.nn.Sequential(*(torch.nn.Linear(side, side) for _ in range(6)))
        size = 4 * sum(p.numel() for p in model.parameters())
        if way == EVERYWHERE:
            for module in (*model, model):
                fully_shard(module)
        else:
            hvd.shard_in_node(model, way, mesh=mesh)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        before = 0
        for step in range(2 + STEPS):
            if step == 2:  # Both have planned their buckets.
                hvd.barrier()
                before = sent()
            optimizer.zero_grad()
            model(torch.randn(4, side)).square().mean().backward()
            optimizer.step()
        hvd.barrier()
        part = (sent() - before) / STEPS / size
        most = hvd.allgather(torch.tensor([part])).max().item()
        name = way if way == EVERYWHERE else f'shard_in_node(model, "{way}")'
        rows.append([name, f"{most:.2f}"])
    if hvd.rank() == 0:
        title = f"{mesh.shape[0]} nodes of {mesh.shape[1]} ranks, {size / 1e6:.1f} MB of parameters"
        results = printing.Results(title, ("", "sent per node, in model sizes"), rows)
        printing.show(results)
        if markdown is not None:
            markdown.write_text(printing.markdown(results))


def main() -> None:
    """Parse the options, and start this program on the hosts."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--hosts", type=int, default=2)
    parser.add_argument("--ranks", type=int, default=2, help="ranks per host (default: 2)")
    parser.add_argument("--side", type=int, default=512, help="layer width (default: 512)")
    parser.add_argument("--markdown", type=Path)
    parser.add_argument("--on-host", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.on_host:
        measure(options.side, options.markdown)
        return
    arguments = ["--on-host", "--side", str(options.side)]
    if options.markdown is not None:
        arguments += ["--markdown", str(options.markdown.absolute())]
    with Hosts(options.hosts, None) as hosts:
        request = Request(
            script=__file__,
            arguments=arguments,
            ranks=options.hosts * options.ranks,
            mpirun_options=hosts.mpirun_options(options.ranks),
            timeout=600,
            environment={
                "MASTER_ADDR": hosts.address(0),
                "MASTER_PORT": "29531",
                "GLOO_SOCKET_IFNAME": "eth0",
                "OMP_NUM_THREADS": "1",
                "OMPI_MCA_mpi_yield_when_idle": "1",
            },
        )
        code = launch(request, sys.stdout.buffer, sys.stderr.buffer).code
    sys.exit(code)


if __name__ == "__main__":
    main()
