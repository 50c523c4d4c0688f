"""All-gather plain data over a process group. ``all_gather_object`` would unpickle it unsigned."""

import json
from typing import Any

import torch

from hpc_dl.comm.torch.store import dist


def allgather_json(value: Any, group: Any = None) -> list[Any]:
    """Return every rank's value, in rank order. Collective: every rank of ``group`` must call it.

    Args:
        value: Anything that JSON can encode.
        group: A process group; by default that of all ranks.
    """
    kinds = [pair.partition(":")[0] for pair in dist.get_backend_config(group).split(",")]
    device = "cpu" if "cpu" in kinds else kinds[0]

    def allgather(own: torch.Tensor) -> torch.Tensor:
        rows = own.new_empty((dist.get_world_size(group), len(own)), device=device)
        dist.all_gather(list(rows), own.to(device), group=group)
        return rows.cpu()

    text = json.dumps(value).encode()
    longest = int(allgather(torch.tensor([len(text)], device="cpu")).max())
    padded = torch.frombuffer(bytearray(text.ljust(longest)), dtype=torch.uint8)
    return [json.loads(row.tobytes()) for row in allgather(padded).numpy()]
