"""``hvd.DataLoader`` with a stream whose batches are already on the device."""

import pytest
import torch
from torch.utils import data

import hpc_dl.torch as hvd

pytestmark = pytest.mark.system


class Rows(data.IterableDataset):
    def __init__(self, table, refills):
        self.table = table
        self.refills = refills

    def __iter__(self):
        buffer = torch.empty_like(self.table[0])
        for row in self.table:
            yield buffer.copy_(row) if self.refills else row


@pytest.mark.ranks(2, device="sim")
@pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow")
@pytest.mark.parametrize("refills", [False, True])
def test_a_stream_on_the_device_adds_no_synchronization(refills, device, counted):
    hvd.init()

    def start(loader):
        table = torch.arange(12.0).view(6, 2).add(hvd.rank()).to(device)
        batches = iter(loader(Rows(table, refills), None))
        next(batches)  # Ours hashes the first batch, to compare the ranks.
        return table, batches

    def train(batches):
        return torch.stack([batch.mul_(2).sum() for batch in batches])

    expected_table, batches = start(data.DataLoader)
    expected = train(batches)
    table, batches = start(hvd.DataLoader)
    with counted() as counts:
        sums = train(batches)
    # It hashes the second and the fourth batch too, to recognize the stream after a resume.
    assert (counts.syncs, counts.to_host) == (2, 2 * table[0].nbytes), counts
    assert sums.tolist() == expected.tolist()
    assert table.tolist() == expected_table.tolist()
