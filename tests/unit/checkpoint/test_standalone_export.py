"""Exported weights load into a plain torch model, or the command says why they do not."""

from pathlib import Path
from typing import Any

import pytest
import torch
from click.testing import CliRunner, Result
from safetensors.torch import load_file
from torch import nn

from hpc_dl.cli import main
from unit.checkpoint.test_state_types import Holder, restore, save

pytestmark = pytest.mark.system


def export(folder: Path, *options: str) -> Result:
    target = str(folder / "x.safetensors")
    return CliRunner().invoke(main, ["checkpoint", "export", "--to", target, *options, str(folder)])


def exported(folder: Path, *options: str) -> dict[str, Any]:
    done = export(folder, *options)
    assert done.exit_code == 0, done.output
    return {name: x.clone() for name, x in load_file(folder / "x.safetensors").items()}


def network() -> nn.Module:
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3))
    model[2].weight = model[0].weight
    model(torch.randn(4, 3))
    return model


def test_complex_weights(tmp_path: Path) -> None:
    single, double = (nn.Linear(4, 3, dtype=kind) for kind in (torch.cfloat, torch.cdouble))
    save(tmp_path, model=single, double=double)
    torch.testing.assert_close(exported(tmp_path), single.state_dict(), rtol=0, atol=0)
    assert "complex128, which safetensors cannot" in export(tmp_path, "--part", "double").output
    found = exported(tmp_path, "--part", "double", "--dtype", "float32")
    assert torch.equal(found["weight"], double.weight.to(torch.cfloat))


@pytest.mark.parametrize("only_trained", [False, True])
def test_a_list_of_averages_is_exported_as_the_model(tmp_path: Path, only_trained: bool) -> None:
    model = network()
    model[0].bias.requires_grad_(False)
    chosen = [p for p in model.parameters() if p.requires_grad or not only_trained]
    shadow = [torch.randn_like(p) for p in chosen]
    ema = Holder({"decay": 0.9, "shadow": shadow, "stored": None})
    both = Holder({"shadow": shadow, "stored": [p + 1 for p in shadow]})
    save(tmp_path, model=model, ema=ema, both=both, plain=shadow)
    for p, average in zip(chosen, shadow, strict=True):
        p.data.copy_(average)
    for part in ("ema", "both/shadow", "plain"):
        torch.testing.assert_close(exported(tmp_path, "--part", part), model.state_dict())
    assert "pass --part both/shadow" in export(tmp_path, "--part", "both").output


def test_an_averaged_model_or_a_dict_of_weights(tmp_path: Path) -> None:
    average = torch.optim.swa_utils.AveragedModel(network())
    save(tmp_path, average=average, best=network().state_dict() | average.module.state_dict())
    torch.testing.assert_close(exported(tmp_path, "--part", "average"), average.state_dict())
    for part in ("average/module", "best"):
        torch.testing.assert_close(exported(tmp_path, "--part", part), average.module.state_dict())


@pytest.mark.parametrize("train_mode", [True, False])
def test_the_training_weights_of_a_schedule_free_run_are_named(tmp_path: Path, train_mode) -> None:
    model = network()
    optimizer = torch.optim.SGD([{"params": model.parameters(), "train_mode": train_mode}])
    save(tmp_path, model=model, optimizer=optimizer)
    assert ("call optimizer.eval() before" in export(tmp_path).output) == train_mode


class ScheduleFreeWrapper:
    """Is no ``Optimizer``, and leaves its mode out of ``state_dict()``."""

    def __init__(self, parameters: Any) -> None:
        base = torch.optim.SGD(parameters)
        self.param_groups = base.param_groups
        self.state_dict, self.load_state_dict = base.state_dict, base.load_state_dict


@pytest.mark.parametrize("train_mode", [True, False])
@pytest.mark.parametrize("kind", [ScheduleFreeWrapper, torch.optim.SGD])
def test_a_mode_in_an_attribute_is_saved_too(tmp_path: Path, kind, train_mode) -> None:
    model = network()
    optimizer = kind(model.parameters())
    optimizer.train_mode = train_mode
    save(tmp_path, model=model, optimizer=optimizer)
    optimizer.train_mode = not train_mode
    restore(tmp_path, model=model, optimizer=optimizer)
    assert optimizer.train_mode is train_mode
    assert ("call optimizer.eval() before" in export(tmp_path).output) == train_mode


def test_a_sparse_buffer_is_named(tmp_path: Path) -> None:
    model = network()
    model.register_buffer("graph", torch.eye(2).to_sparse())
    save(tmp_path, model=model)
    assert "components of graph" in export(tmp_path).output
    assert network().load_state_dict(exported(tmp_path), strict=False).missing_keys == []
