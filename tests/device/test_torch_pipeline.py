"""Pipeline parallelism on an accelerator."""

import pytest
import torch
from torch import nn

import hpc_dl.torch as hvd
from hpc_dl.errors import OptionError

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]


@pytest.fixture(autouse=True, scope="module")
def _world():
    hvd.init()
    yield
    if torch.distributed.is_initialized():  # Other tests make groups of their own.
        torch.distributed.destroy_process_group()


def layers():
    return nn.Sequential(*(nn.Linear(4, 4) for _ in range(2 * hvd.size())))


@pytest.mark.parametrize(("schedule", "per_rank"), [("1f1b", 1), ("interleaved", 2)])
def test_steps_and_evaluation_never_wait_for_the_device(schedule, per_rank, device, counted):
    x, loss = torch.ones(2 * hvd.size(), 4, device=device), nn.functional.mse_loss
    labels = (torch.arange(len(x)) % 2 * -100).to(device)
    stage = hvd.pipeline(layers, per_rank * hvd.size(), len(x), schedule, example_inputs=x)
    optimizer = torch.optim.SGD(stage.parameters(), lr=0.1)
    optimizer = hvd.DistributedOptimizer(optimizer, process_set=stage.mesh.data, guard=False)
    for _ in range(2):
        with counted() as c:
            stage.step(x, labels, nn.functional.cross_entropy)
            optimizer.synchronize()
            stage.clip_grad_norm_(1.0)
            with optimizer.skip_synchronize():
                optimizer.step()
            optimizer.zero_grad()
            stage.evaluate(x, x, loss)
    assert (c.syncs, c.to_host, c.to_device) == (0, 0, 0), c


@pytest.mark.slow  # imports Transformers
def test_a_tied_language_model_waits_for_the_device_at_no_length(device, counted):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2, "vocab_size": 16}
    config = transformers.LlamaConfig(
        num_hidden_layers=hvd.size(), tie_word_embeddings=True, **sizes
    )
    ids = [torch.ones(hvd.size(), length, dtype=torch.int64, device=device) for length in (4, 5, 6)]
    batches = [{"input_ids": x, "labels": x} for x in ids]
    model = transformers.LlamaForCausalLM(config).to(device)
    stage = hvd.pipeline(model, microbatches=hvd.size(), example_inputs=batches[0])
    stage.step(batches[0])
    with counted() as c:
        for x in batches[1:]:
            stage.step(x)
            stage.clip_grad_norm_(1.0)
            stage.evaluate(x)
    assert (c.syncs, c.to_host, c.to_device) == (0, 0, 0), c


def test_inputs_on_another_device_than_the_model_are_refused(device):
    with pytest.raises(OptionError, match="example_inputs are on cpu; put them on the same"):
        hvd.pipeline(lambda: layers().to(device), example_inputs=torch.ones(2, 4))
