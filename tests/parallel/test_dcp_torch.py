"""Checkpoints in the format of torch.distributed.checkpoint, to and from plain FSDP2 ranks."""

import pytest
import torch
import torch.distributed as dist
from click.testing import CliRunner
from safetensors.torch import load_file
from torch.distributed import checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.export.dcp import load_dcp
from hpc_dl.cli import main

pytestmark = [
    pytest.mark.needs("torch>=2.7"),  # Before, fully_shard does not run on CPUs.
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(1, 2, 3, comm="horovod", suite="slow"),
]


@pytest.fixture
def folder(tmp_path):
    """A folder that all ranks share."""
    hvd.init()
    return hvd.broadcast_object(tmp_path)


@pytest.fixture
def mesh(folder):
    store = dist.FileStore(str(folder / "store"), hvd.size())
    dist.init_process_group("gloo", store=store, rank=hvd.rank(), world_size=hvd.size())
    yield init_device_mesh("cpu", (hvd.size(),))
    dist.destroy_process_group()


def network(layout: str, mesh, seed: int):
    torch.manual_seed(seed)
    net = torch.nn.Sequential(torch.nn.Linear(7, 12), torch.nn.Tanh(), torch.nn.Linear(12, 1))
    if layout == "fsdp":
        fully_shard(net, mesh=mesh)
    elif layout == "tensor":
        parallelize_module(net, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    return net, torch.optim.AdamW(net.parameters(), 0.1 / seed)


def step(net, optimizer) -> dict[str, torch.Tensor]:
    """Take a step, and return the full weights."""
    net(torch.arange(14.0).reshape(2, 7) / 14).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    weights = net.state_dict().items()
    # On one rank, `full_tensor` returns the parameter's own memory.
    return {k: getattr(x, "full_tensor", x.detach)().clone() for k, x in weights}


def export(*words: object) -> None:
    done = None
    if hvd.rank() == 0:
        done = CliRunner().invoke(main, ["checkpoint", "export", *map(str, words)]).exit_code
    assert hvd.broadcast_object(done) == 0


def test_what_fsdp2_ranks_saved_is_loaded_under_any_layout(folder, mesh):
    net, optimizer = network("fsdp", mesh, seed=1)
    saved = step(net, optimizer)
    state = dict(zip(("model", "optim"), get_state_dict(net, optimizer), strict=True))
    dcp.save({"app": state}, checkpoint_id=folder / "dcp")
    expected = step(net, optimizer)
    for layout in ("none", "fsdp", "tensor"):
        net, optimizer = network(layout, mesh, seed=2)
        load_dcp(folder / "dcp", app={"model": net, "optim": optimizer})
        torch.testing.assert_close(step(net, optimizer), expected)
    export("--to", folder / "model.safetensors", "--part", "app/model", folder / "dcp")
    torch.testing.assert_close(load_file(folder / "model.safetensors"), saved, rtol=0, atol=0)


def test_fsdp2_ranks_resume_from_an_export(folder, mesh):
    net, optimizer = network("tensor", mesh, seed=1)
    step(net, optimizer)
    with Checkpointer(folder / "run") as checkpoint:
        checkpoint.track(model=net, optimizer=optimizer).save(1)
    expected = step(net, optimizer)
    export("--to", folder / "dcp", "--format", "dcp", folder / "run")
    net, optimizer = network("fsdp", mesh, seed=2)
    state = dict(zip(("model", "optimizer"), get_state_dict(net, optimizer), strict=True))
    dcp.load(state, checkpoint_id=folder / "dcp")
    weights, moments = state.values()
    set_state_dict(net, optimizer, model_state_dict=weights, optim_state_dict=moments)
    torch.testing.assert_close(step(net, optimizer), expected)
