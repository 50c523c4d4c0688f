"""``hvd.predict`` gives every rank the outputs of a plain loop in one process."""

import copy
import random

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils import data

import hpc_dl.torch as hvd
from hpc_dl import world
from hpc_dl.errors import DataError, MismatchError, OptionError

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(2, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device=("sim", "mock", "gpu"), suite="slow"),
]


@pytest.fixture(autouse=True)
def _world(monkeypatch):
    hvd.init()
    monkeypatch.setattr(world.current(), "meshes", [])  # Other tests have created theirs.


@pytest.fixture(autouse=True, scope="module")
def _process_group():
    yield
    if dist.is_initialized():  # Other tests make groups of their own.
        dist.destroy_process_group()


def samples(count):
    generator = torch.Generator().manual_seed(0)
    return data.TensorDataset(torch.randn(count, 4, generator=generator), torch.arange(count))


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Linear(8, 2)).eval()


@pytest.mark.parametrize("count", [1, 16, 37])
@pytest.mark.promise("Predictions of one process.")
def test_the_outputs_are_those_of_one_process(device, count):
    model = network().to(device)
    dataset = samples(count)
    scores, labels = hvd.predict(lambda b: (model(b[0].to(device)), b[1]), dataset, batch_size=4)
    with torch.no_grad():
        expected = torch.cat([model(x.to(device)) for x, _ in data.DataLoader(dataset, 4)])
    assert (type(scores), scores.is_cpu, scores.requires_grad) == (torch.Tensor, True, False)
    assert torch.equal(scores, expected.cpu())
    assert labels.tolist() == list(range(count))
    assert torch.is_grad_enabled()


def test_text_ragged_outputs_and_gradients(device):
    def explain(batch):
        x, names = batch
        with torch.enable_grad():
            x = x.to(device).requires_grad_()
            (slope,) = torch.autograd.grad(x.square().sum(), x)
        return {
            "slope": slope.bfloat16(),
            "names": names,
            "padded": x[:, None].expand(-1, len(names[0])),
            "found": [{"at": row.repeat(n)} for n, row in enumerate(x)],
            "array": np.ones(len(x), np.int8),
        }

    dataset = [(torch.tensor(float(i)), "x" * (1 + i)) for i in range(7)]
    result = hvd.predict(explain, dataset, 3)
    torch.testing.assert_close(result["slope"], 2 * torch.arange(7).bfloat16())
    assert result["names"] == [name for _, name in dataset]
    expected = [torch.full((1 + i // 3 * 3,), float(i)) for i in range(7)]
    torch.testing.assert_close(result["padded"], expected)
    expected = [{"at": torch.full((i % 3,), float(i))} for i in range(7)]
    torch.testing.assert_close(result["found"], expected)
    np.testing.assert_array_equal(result["array"], np.ones(7, np.int8), strict=True)


class Noisy(data.Dataset):
    def __len__(self):
        return 10

    def __getitem__(self, index):
        return torch.tensor([torch.rand(()), np.random.rand(), random.random()])


class NoisyStream(data.IterableDataset):
    def __iter__(self):
        return (Noisy()[i] for i in range(10))


ALONE = {"rank": 0, "size": 1}


@pytest.mark.parametrize("dataset", [Noisy(), NoisyStream()])
def test_random_numbers_depend_only_on_the_seed_and_the_batch(device, dataset):
    def sample(x):
        noise = torch.rand(len(x), 1, device=device).cpu()
        return torch.cat([x, noise, torch.tensor(np.random.rand(len(x), 1))], 1)

    torch.manual_seed(hvd.rank())
    states = torch.get_rng_state().tolist(), np.random.get_state()[1].tolist(), random.getstate()
    divided = hvd.predict(sample, dataset, 3, seed=5)
    assert divided.unique().numel() == divided.numel()
    assert torch.equal(divided, hvd.predict(sample, dataset, 3, seed=5, **ALONE))
    first, second = (hvd.predict(sample, dataset, 3) for _ in range(2))
    assert not torch.isin(first, torch.cat([second, divided])).any()
    assert states[0] == torch.get_rng_state().tolist()
    assert states[1:] == (np.random.get_state()[1].tolist(), random.getstate())


@pytest.mark.filterwarnings("ignore:This (DataLoader will create|process .* is multi-threaded)")
@pytest.mark.parametrize("dataset", [Noisy(), NoisyStream()])
def test_workers_read_the_same_batches(dataset):
    options = {"batch_size": 3, "seed": 1, "collate_fn": torch.stack}
    with_workers = hvd.predict(lambda x: x, dataset, num_workers=1, **options)
    assert torch.equal(with_workers, hvd.predict(lambda x: x, dataset, **options))


def test_items_may_be_batches():
    batches = [torch.arange(3), torch.arange(3, 4), torch.arange(4, 9)]
    assert hvd.predict(lambda x: x, batches, None).tolist() == list(range(9))


def test_a_stream_that_shards_itself_is_refused():
    class Sharded(data.IterableDataset):
        def __iter__(self):
            return iter(range(hvd.rank(), 20, hvd.size()))

    if hvd.size() == 1:
        pytest.skip("needs several ranks")
    with pytest.raises(DataError, match="whole stream"):
        hvd.predict(lambda x: x, Sharded(), 2)


def test_ranks_with_other_samples_or_weights_are_refused(device):
    if hvd.size() == 1:
        pytest.skip("needs several ranks")
    model = network().to(device)
    dataset = samples(12)
    own = range(hvd.rank(), 12, hvd.size())

    def score(batch):
        return model(batch[0].to(device)).bfloat16()

    with pytest.raises(MismatchError, match="Subset's indices differ"):
        hvd.predict(lambda batch: batch[1], data.Subset(dataset, own), 4)
    with pytest.raises(MismatchError, match="different data or weights"):
        hvd.predict(score, [dataset[i] for i in own], 4)
    if hvd.rank() == 0:  # As if it alone had loaded the best model.
        model[-1].reset_parameters()
    with pytest.raises(MismatchError, match="different data or weights"):
        hvd.predict(score, dataset, 4)
    assert len(hvd.predict(score, data.Subset(dataset, range(9)), 4, verify=False)) == 9


def test_arguments_that_reorder_or_drop_are_refused():
    for name in ("shuffle", "drop_last", "sampler", "batch_sampler"):
        with pytest.raises(OptionError, match=f"{name}="):
            hvd.predict(lambda x: x, range(4), **{name: [] if "sampler" in name else True})
    for dataset, remedy in ((data.DataLoader(range(4)), "loader.dataset"), (iter([]), "__len__")):
        with pytest.raises(OptionError, match=remedy):
            hvd.predict(lambda x: x, dataset)
    assert hvd.predict(lambda x: x, range(3), shuffle=False, sampler=None).tolist() == [0, 1, 2]


@pytest.mark.slow
def test_the_host_waits_for_one_event_per_batch(device, counted):
    if device.type == "cpu":
        pytest.skip("needs an accelerator")
    x = torch.ones(4, 2, device=device)
    with counted() as counts:
        hvd.predict(lambda _: (x * 2, x * 3, list(x)), range(40 * hvd.size()), 4)
    assert counts.syncs == 10 + (hvd.size() > 1), counts


class Wrapped(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = network()

    def forward(self, x):
        return self.layers(x)


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 13])
@pytest.mark.parametrize("kind", ["fsdp", "tensor", "pipeline"])
def test_models_that_communicate(device, kind, count):
    if hvd.size() % 2:
        pytest.skip("needs an even number of ranks")
    alone = Wrapped().eval()
    model = copy.deepcopy(alone)
    if kind == "pipeline":
        mesh = hvd.mesh(pipeline=2)
        model.to(device)
        example = torch.ones(4, 4, device=device)
        model = hvd.pipeline(model.layers, microbatches=2, example_inputs=example, mesh=mesh)
    elif kind == "tensor":
        plan = {"layers.0": "colwise", "layers.2": "rowwise"}
        model = hvd.parallelize(model, hvd.mesh(tensor=2), tp_plan=plan, device=device)
    else:
        model = hvd.parallelize(model, device=device)
    model.eval()
    dataset = samples(count)
    scores, labels = hvd.predict(lambda b: (model(b[0].to(device)), b[1]), dataset, 4)
    torch.testing.assert_close(scores, alone(dataset.tensors[0]))
    assert labels.tolist() == list(range(count))


@pytest.mark.system
def test_tensors_are_stored_as_parquet(device, tmp_path):
    import pyarrow.parquet as pq

    out = hvd.broadcast_object(tmp_path) / "scores"
    model = network().to(device)

    def score(batch):
        return {"score": model(batch[0].to(device)), "label": batch[1]}

    for _ in range(2):  # The second call only verifies the result.
        assert hvd.predict(score, samples(37), 4, to=out) is None
    table = pq.read_table(out)
    assert table["index"].to_pylist() == table["label"].to_pylist() == list(range(37))
    assert table["score"].to_pylist() == hvd.predict(score, samples(37), 4)["score"].tolist()
