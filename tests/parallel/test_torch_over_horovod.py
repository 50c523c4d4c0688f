"""Each feature trains over Horovod as over the default communicator, on CPUs and with NCCL."""

from dataclasses import dataclass
from typing import ClassVar

import pytest
import torch
from same_training import gradient

import hpc_dl.torch as hvd
from hpc_dl.compress import TensorCodec, unchecked
from hpc_dl.errors import MismatchError
from hpc_dl.world import current

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, comm="horovod"),
    pytest.mark.ranks(3, 8, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, comm="horovod", device=("mock", "gpu"), suite="slow"),
]

#: Large enough for Horovod to carry the buckets, and for them to overlap with backward.
SHAPES = ((400, 300), (400,), (300, 320), (270, 270))
#: The replica guard reads the weights after steps 1 and 2.
WARMUP, STEPS = 3, 5


@dataclass(frozen=True)
class Halves(TensorCodec):
    """A user's plugin."""

    name: ClassVar[str] = "halves"

    def payload_size(self, shape):
        return 2 * torch.Size(shape).numel()

    def encode(self, x):
        return x.half().view(-1).view(torch.uint8)

    def decode(self, payload, shape):
        return payload.clone().view(torch.half).float().view(shape)


FEATURES = {
    "plain": {},
    "fp16": {"compression": "fp16"},
    "bf16": {"compression": "bf16"},
    "eden": {"compression": "eden:warmup=0"},
    "int8": {"compression": unchecked("int8")},
    "powersgd": {"compression": unchecked("powersgd:rank=2")},
    "topk": {"compression": unchecked("topk:ratio=0.05")},
    "plugin": {"compression": unchecked(Halves())},
    "zero1": {"shard": "optimizer"},
    "zero2": {"shard": "gradients"},
    "adasum": {"op": hvd.Adasum},
    "local_sgd": {"strategy": "local_sgd:every=2"},
    "diloco": {"strategy": "diloco:every=2"},
    "gossip": {"strategy": "gossip"},
}


@pytest.fixture(autouse=True)
def _world(device, monkeypatch):
    for name in ("BUCKET_BYTES", "DEVICE_BUCKET_BYTES"):
        monkeypatch.setattr(f"hpc_dl.torch.sync.buckets.{name}", 300_000)
    hvd.init()


class Training:
    """SGD on given gradients, whose sums do not depend on the order."""

    def __init__(self, device, **options):
        self.net = torch.nn.ParameterList(torch.ones(shape) for shape in SHAPES).to(device)
        optimizer = torch.optim.SGD(self.net.parameters(), 0.1, momentum=0.5)
        self.optimizer = hvd.DistributedOptimizer(optimizer, self.net.named_parameters(), **options)
        self.gradients = [
            torch.from_numpy(gradient(shape, hvd.rank(), *shape)).to(device) for shape in SHAPES
        ]

    def take(self, steps):
        for step in range(steps):
            self.optimizer.zero_grad()
            pairs = zip(self.net, self.gradients, strict=True)
            sum((p * g).sum() * 0.5**step for p, g in pairs).backward()
            self.optimizer.step()
        return self

    def weights(self):
        self.optimizer.finish()
        return [p.detach().cpu() for p in self.net]


def assert_as_over_the_default(train, device):
    assert current().comm.name == "horovod"
    found = train()
    hvd.shutdown()
    hvd.init("mpi" if device.type == "cpu" else "torch")
    control = train()
    hvd.shutdown()
    torch.testing.assert_close(found, control)


@pytest.mark.slow
@pytest.mark.parametrize("name", FEATURES)
def test_a_feature_gives_the_same_weights(name, device):
    if name == "adasum" and hvd.size().bit_count() > 1:
        pytest.skip("Adasum needs a power of two")
    assert_as_over_the_default(
        lambda: Training(device, **FEATURES[name]).take(STEPS).weights(), device
    )


@pytest.mark.parametrize("name", ["plain", "int8", "zero2"])
def test_uneven_batches_give_the_same_weights(name, device):
    def train():
        training = Training(device, **FEATURES[name])
        for _ in range(STEPS if hvd.rank() == hvd.size() - 1 else 2):
            training.take(1)
            total = hvd.allreduce(torch.ones(1, device=device), op=hvd.Sum)
        return hvd.join(), total.item(), training.weights()

    assert_as_over_the_default(train, device)


def test_process_sets_give_the_same_weights(device):
    def train():
        sets = [hvd.add_process_set(list(range(first, hvd.size(), 2))) for first in (0, 1)]
        return Training(device, process_set=sets[hvd.rank() % 2]).take(STEPS).weights()

    assert_as_over_the_default(train, device)


def test_an_extra_batch_is_a_mismatch(device):
    training = Training(device).take(WARMUP)
    with pytest.raises(MismatchError, match="allreduce 'loss'"):
        training.take(1) if hvd.rank() else hvd.allreduce(torch.ones(1, device=device), name="loss")
    hvd.shutdown()


def test_horovod_carries_the_gradients(device, monkeypatch):
    training, horovod = Training(device).take(WARMUP), current().comm.hvd
    sent, start = [], horovod.allreduce_async_
    monkeypatch.setattr(
        horovod, "allreduce_async_", lambda x, **how: sent.append(x.numel()) or start(x, **how)
    )
    if device.type != "cpu" and current().comm.is_stream_ordered:  # It bypasses the Python API.
        devices = current().comm._devices
        in_stream = devices._start_allreduce
        monkeypatch.setattr(
            devices,
            "_start_allreduce",
            lambda name, x, *how: sent.append(x.numel()) or in_stream(name, x, *how),
        )
    training.take(1)
    assert sum(sent) == pytest.approx(sum(p.numel() for p in training.net), rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["plain", "bf16", "int8", "eden", "powersgd", "topk", "plugin", "zero1", "zero2", "adasum"],
)
def test_no_gradient_byte_goes_through_the_host(name, device, counted):
    if device.type == "cpu":
        pytest.skip("this is for GPUs")
    training = Training(device, **FEATURES[name]).take(WARMUP)
    with counted() as counts:
        training.take(2)
    assert counts.collectives
    assert (counts.to_host, counts.to_device) == (0, 0), counts
