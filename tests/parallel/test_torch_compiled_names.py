"""Checkpoints and exports do not depend on what ``torch.compile`` has wrapped."""

import itertools

import pytest
import torch
from torch import nn

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.export.weights import select_part
from hpc_dl.checkpoint.format.reader import CheckpointFiles
from hpc_dl.checkpoint.parts.on_torch import loading_any_names
from hpc_dl.checkpoint.store import Store
from hpc_dl.compress import only
from hpc_dl.training import compiled_names

pytestmark = [
    pytest.mark.slow,
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
]


@pytest.fixture(autouse=True)
def _world():
    hvd.init()
    with torch.compiler.set_stance("force_eager"):  # Only the names matter.
        yield


def make(way, seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Sequential(nn.Linear(8, 8), nn.LayerNorm(8)), nn.Linear(8, 8))
    if way == "nested":
        model[0][0] = torch.compile(model[0][0], backend="eager")
        model[0] = torch.compile(model[0], backend="eager")
    return model if way == "plain" else torch.compile(model, backend="eager")


class Average:
    """An exponential moving average that keeps its copies by name, as many scripts do."""

    def __init__(self, model):
        self.shadow = {name: p.detach().clone() for name, p in model.named_parameters()}

    def update(self, model):
        for name, p in model.named_parameters():
            self.shadow[name].lerp_(p.detach(), 0.5)

    def state_dict(self):
        return {"decay": 0.5, "shadow": self.shadow}

    def load_state_dict(self, state):
        self.shadow = state["shadow"]


def train(folder, way, stop, **options):
    model = make(way)
    inner = torch.optim.Adam(model.named_parameters(), 0.1)
    optimizer = hvd.DistributedOptimizer(inner, model.named_parameters(), **options)
    average, copy = Average(model), torch.optim.swa_utils.AveragedModel(model)
    tracked = {"model": model, "optimizer": optimizer, "average": average, "copy": copy}
    with Checkpointer(folder).track(**tracked) as checkpoint:
        for step in range(checkpoint.restore() or 0, stop):
            optimizer.zero_grad()
            x = torch.randn(4, 8, generator=torch.Generator().manual_seed(step + hvd.rank()))
            model(x).square().mean().backward()
            optimizer.step()
            average.update(model)
            copy.update_parameters(model)
        checkpoint.save(stop)
    return [*model.state_dict().values(), *average.shadow.values(), *copy.parameters()]


def exported_names(folder):
    entry = Store(folder).entries()[0]
    tensors = CheckpointFiles(entry.folder, entry.manifest).tensors()
    return set(select_part({place: x for place, (_, x) in tensors.items()}, "model"))


OPTIONS = [
    {"compression": [only("*", "powersgd:rank=1,warmup=0,unchecked=true", min_bytes=0)]},
    {"shard": "optimizer"},
    {"strategy": "local_sgd:every=3"},
]
WAYS = [("nested", "plain"), ("plain", "nested"), ("whole", "nested"), ("nested", "nested")]


@pytest.mark.parametrize("options", OPTIONS, ids=["compression", "zero", "strategy"])
@pytest.mark.parametrize("is_earlier_release", [False, True])
@pytest.mark.parametrize(("saved", "resumed"), WAYS)
def test_a_run_resumes_whatever_is_compiled(
    tmp_path, monkeypatch, saved, resumed, is_earlier_release, options
):
    tmp_path = hvd.broadcast_object(tmp_path)
    with monkeypatch.context() as patch:
        if is_earlier_release:  # These kept the word in the names.
            patch.setattr(compiled_names, "_WRAPPED", "no such word")
        # PowerSGD's first factors depend on the names.
        expected = train(tmp_path / "whole", saved if is_earlier_release else "plain", 4, **options)
        train(tmp_path / "parts", saved, 2, **options)
    hvd.barrier()
    assert exported_names(tmp_path / "parts") == set(make("plain").state_dict())
    torch.testing.assert_close(train(tmp_path / "parts", resumed, 4, **options), expected)


@pytest.mark.system
@pytest.mark.parametrize(("saved", "resumed"), WAYS)
def test_a_trainer_loads_weights_under_other_names(saved, resumed):
    source, target = make(saved, 1), make(resumed)
    with loading_any_names(target):
        target.load_state_dict(source.state_dict())
    torch.testing.assert_close(list(target.parameters()), list(source.parameters()))


@pytest.mark.system
def test_only_the_wrapper_may_tell_two_models_apart():
    named = list(
        itertools.chain(make("plain").named_parameters(), make("whole").named_parameters())
    )
    hvd.DistributedOptimizer(torch.optim.SGD([p for _, p in named], 0.1), named)


@pytest.mark.system
def test_a_compression_rule_may_name_the_wrapper():
    rule = only("_orig_mod.1.*", "fp16", min_bytes=0)
    assert rule.matches("1.weight", (8, 8), "float32")
