"""1-bit LAMB as its authors compute it, on one process."""

import pytest
import torch

import hpc_dl.torch as hvd

pytestmark = pytest.mark.system


def factor(decay: float, steps: int) -> tuple[float, torch.Tensor]:
    """Return by how much the frozen ratio is scaled, and the step without weight decay."""
    p = torch.nn.Parameter(torch.tensor([3.0, -1.0]))
    optimizer = hvd.OneBitLamb(
        [p], lr=0, freeze_step=5, weight_decay=decay, factor_range=(0, 100), factor_change=100
    )
    for step in range(steps):
        p.grad = torch.tensor([1.0, 2.0]) * (1 if step < 5 else 0.1)
        optimizer.step()
    return optimizer.state[p]["factor"], optimizer._direction(
        optimizer.state[p], {**optimizer.param_groups[0]}
    )


def test_weight_decay_damps_the_factor_by_its_part_of_the_step() -> None:
    """As in DeepSpeed: the deviation does not depend on weight decay."""
    plain, direction = factor(0.0, 12)
    assert plain > 1.2
    decayed = direction + 0.5 * torch.tensor([3.0, -1.0])
    part = min(1.0, float(direction.norm() / decayed.norm()))
    assert part < 0.9
    assert factor(0.5, 12)[0] == pytest.approx(1 + part * (plain - 1), rel=1e-5)
