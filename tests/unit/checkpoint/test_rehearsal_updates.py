"""The rehearsal's comparison of world sizes, and its advice for a script that does not close."""

import pytest
from local_rehearsal import prepare, rehearse_here

from hpc_dl.checkpoint.rehearsal.checks import check_updates
from hpc_dl.checkpoint.rehearsal.records import Fingerprint, Record, Update

UNCLOSED = """
import torch
import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer

hvd.init()
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
checkpoint = Checkpointer("checkpoints").track(model=model, optimizer=optimizer)
for step in range(checkpoint.restore() or 0, 10):
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    checkpoint.step()
hvd.shutdown()
"""


def test_an_unclosed_loop_is_told_to_close(tmp_path, monkeypatch):
    pytest.importorskip("torch")
    prepare(tmp_path, monkeypatch)
    _, output = rehearse_here(UNCLOSED)
    assert "trains on" in output
    assert "with Checkpointer(" in output
    assert "stops early" not in output


def vector(*values):
    return Fingerprint("", True, list(values), sum(x * x for x in values) ** 0.5)


def record(*gradients, rows=4, **fields):
    update = Update(vector(*gradients), vector(1.0), 0, rows, "train.py:7", "", False)
    return Record(updates=[update._replace(**fields)])


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        (record(3.0, 0.001), "passed"),
        (record(3.0, 0.0, obstacle="it draws"), "passed"),
        (record(1.0, 0.0), "hvd.batch_sum(loss)"),
        (record(9.0, 0.0), "hvd.batch_mean(loss)"),
        (record(3.0, 0.1), "count="),
        (record(1.0, 0.0, is_16_bit=True), "hvd.batch_sum(loss)"),
        (record(3.0, 0.1, is_16_bit=True), "not tested"),
        (record(3.0, 1.0, obstacle="it draws"), "not tested"),
        (record(3.0, 1.0, rows=12), "not tested"),
        (record(3.0, 1.0, seed=1), "not tested"),
        (record(3.0, 1.0, weights=vector(2.0)), "not tested"),
        (Record(), "not tested"),
    ],
)
def test_only_a_difference_without_another_explanation_fails(found, expected):
    check = check_updates(record(3.0, 0.0, rows=12), [found] * 3, "")
    assert expected in (check.findings[0] if check.findings else check.describe())
