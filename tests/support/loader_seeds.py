"""For tests that imitate several starts of a script in one process."""

import torch

from hpc_dl.training import samplers


def start_anew(seed: int = 0) -> None:
    """Seed torch, and give the next loaders the default seeds that they have in a new process."""
    torch.manual_seed(seed)
    samplers.note_step(0)
    samplers._created.clear()
