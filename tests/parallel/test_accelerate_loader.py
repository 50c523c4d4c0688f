"""Accelerate's prepared loader and scheduler resume from any step."""

from contextlib import suppress

import pytest
import torch
from torch.utils import data

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.errors import CheckpointError, OptionError

pytestmark = [pytest.mark.system, pytest.mark.needs("accelerate"), pytest.mark.ranks(1)]


class KilledError(Exception):
    pass


@pytest.fixture
def accelerator(request):
    from accelerate import Accelerator, DataLoaderConfiguration
    from accelerate.state import AcceleratorState, GradientState

    hvd.init()
    configuration = DataLoaderConfiguration(**getattr(request, "param", {}))
    yield Accelerator(cpu=True, dataloader_config=configuration)
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


def train(accelerator, folder, kill=None, batch_size=2, counts_from_zero=False):
    optimizer = torch.optim.SGD([torch.zeros(1)], 0.1)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, total_iters=8)
    loader = data.DataLoader(range(7), batch_size, shuffle=True)
    optimizer, scheduler, loader = accelerator.prepare(optimizer, scheduler, loader)
    log = []
    with suppress(KilledError), Checkpointer(folder, every_steps=1, async_save=False) as checkpoint:
        checkpoint.track(optimizer=optimizer, scheduler=scheduler, loader=loader, log=log).restore()
        for epoch in range(0 if counts_from_zero else loader.iteration, 2):
            loader.set_epoch(epoch)
            for batch in loader:
                if len(log) == kill:
                    raise KilledError
                log.append([batch.tolist(), torch.rand(()).item(), scheduler.get_last_lr()])
                optimizer.step()
                scheduler.step()
                checkpoint.step()
            log[-1].append(epoch)
    return log


@pytest.mark.parametrize(
    "accelerator", [{}, {"use_seedable_sampler": True}, {"dispatch_batches": True}], indirect=True
)
def test_a_resume_has_the_same_batches_random_numbers_and_rates(accelerator, tmp_path):
    torch.manual_seed(0)
    whole = train(accelerator, tmp_path / "whole")
    torch.manual_seed(0)
    for kill in (1, 2, 4, 5, None):
        found = train(accelerator, tmp_path / "resumed", kill)
        torch.seed()  # A restart need not have the same seed.
    assert found == whole


def test_a_resume_that_would_train_on_other_samples_is_refused(accelerator, tmp_path):
    train(accelerator, tmp_path, kill=5)
    with pytest.raises(CheckpointError, match="former values"):
        train(accelerator, tmp_path, batch_size=3)
    with pytest.raises(OptionError, match=r"range\(loader.iteration"):
        train(accelerator, tmp_path, counts_from_zero=True)
