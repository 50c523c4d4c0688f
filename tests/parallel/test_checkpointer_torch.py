"""A training that ends at any step goes on as if it had not, over every communicator."""

import pytest
import torch
import torch.distributed as dist
from same_training import assert_same_training, runs_repeat
from torch_training import batch, loss_of, model

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.checkpoint.format.tensors import TensorFile

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(1, 3, suite="slow"),
    pytest.mark.ranks(2, comm="horovod", suite="slow"),
    pytest.mark.ranks(1, 3, comm="horovod", suite="slow"),
    pytest.mark.ranks(2, device="sim", suite="system"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

STEPS = 9


class Training:
    """A network with something of everything that a checkpoint must bring back."""

    def __init__(self, compression: str, device):
        hvd.init()
        torch.manual_seed(hvd.rank())  # each rank drops other values
        self.net = torch.nn.Sequential(model(torch.float32, width=160), torch.nn.Dropout(0.1))
        self.net.to(device)
        self.device = device
        plain = torch.optim.SGD(self.net.parameters(), 0.05, momentum=0.9)
        self.optimizer = hvd.DistributedOptimizer(
            plain, self.net.named_parameters(), compression=compression
        )
        hvd.broadcast_parameters(self.net.state_dict(), root_rank=0)
        self.schedule = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, STEPS)

    def run(self, folder, until: int, **options) -> int:
        """Train to a step from the newest checkpoint on; return where that was."""
        with Checkpointer(folder, every_steps=2, **options) as checkpoint:
            checkpoint.track(model=self.net, optimizer=self.optimizer, schedule=self.schedule)
            start = checkpoint.restore() or 0
            for step in range(start, until):
                self.optimizer.zero_grad()
                x, y = batch(step, 4 * hvd.size(), torch.float32, self.device)
                mine = slice(hvd.rank(), None, hvd.size())
                loss_of(self.net, x[mine], y[mine]).backward()
                self.optimizer.step()
                self.schedule.step()
                checkpoint.step(step + 1)
        return start

    def weights(self):
        return [p.detach().cpu().numpy() for p in self.net.parameters()]


@pytest.fixture
def folder(tmp_path):
    """A folder that all ranks share."""
    hvd.init()
    return hvd.broadcast_object(tmp_path)


@pytest.mark.parametrize("async_save", [True, False])
def test_goes_on_as_if_it_had_not_ended(folder, async_save, device):
    # Where a last bit depends on time, compression would make more of it.
    compression = "topk:ratio=0.05" if runs_repeat() else "none"
    straight = Training(compression, device)
    assert straight.run(folder / "straight", STEPS, async_save=async_save) == 0
    assert Training(compression, device).run(folder / "ended", 5, async_save=async_save) == 0
    resumed = Training(compression, device)
    assert resumed.run(folder / "ended", STEPS, async_save=async_save) == 5
    assert_same_training(resumed.weights(), straight.weights())


def make_sharded(how: str):
    """Return a network, divided by ``fully_shard`` or by rows and columns, and its optimizer."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor.parallel import (
        ColwiseParallel,
        RowwiseParallel,
        parallelize_module,
    )

    torch.manual_seed(len(how))
    net = torch.nn.Sequential(torch.nn.Linear(7, 12), torch.nn.Tanh(), torch.nn.Linear(12, 1))
    if how != "none":
        mesh = init_device_mesh("cpu", (hvd.size(),))
        if how == "fsdp":
            fully_shard(net, mesh=mesh)
        else:
            parallelize_module(net, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    return net, torch.optim.AdamW(net.parameters(), 0.1)


def whole_state(net, optimizer):
    """Return all weights and the state of the optimizer, each tensor whole."""
    tensors = [*net.parameters()]
    tensors += [value for p in net.parameters() for value in optimizer.state[p].values()]
    return [(x.full_tensor() if hasattr(x, "full_tensor") else x).detach() for x in tensors]


@pytest.mark.parametrize("large", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.needs("torch>=2.7")  # Before, fully_shard does not run on CPUs.
def test_sharded_models_and_plain_ones_read_each_others_checkpoints(folder, monkeypatch, large):
    def only_prefetched(file, name, first, array, read=TensorFile.read_elements):
        assert array.dtype == "uint8", f"{name} was not prefetched"
        read(file, name, first, array)

    if large and hvd.size() > 1:
        monkeypatch.setattr("hpc_dl.checkpoint.restoring.restore.FEW_RANKS", 1)
        monkeypatch.setattr(TensorFile, "read_elements", only_prefetched)
    store = dist.FileStore(str(folder / "store"), hvd.size())
    dist.init_process_group("gloo", store=store, rank=hvd.rank(), world_size=hvd.size())
    expected = None
    for step, how in enumerate(["none", "fsdp", "columns", "none"]):
        net, optimizer = make_sharded(how)
        with Checkpointer(folder / "run").track(model=net, optimizer=optimizer) as checkpoint:
            assert (checkpoint.restore() or 0) == step
            if expected is not None:
                for found, x in zip(whole_state(net, optimizer), expected, strict=True):
                    torch.testing.assert_close(found, x, rtol=0, atol=0)
            net(torch.arange(14.0).reshape(2, 7) / 14).square().sum().backward()
            optimizer.step()
            expected = whole_state(net, optimizer)
            checkpoint.save(step + 1)
    dist.destroy_process_group()


@pytest.fixture
def gloo(folder):
    store = dist.FileStore(str(folder / "store"), hvd.size())
    dist.init_process_group("gloo", store=store, rank=hvd.rank(), world_size=hvd.size())
    yield
    dist.barrier()  # torch 2.6 can deadlock if the group ends while Gloo frees a tensor.
    dist.destroy_process_group()


@pytest.mark.usefixtures("gloo")
@pytest.mark.parametrize("how", ["fsdp", "columns"])
def test_nan_in_one_shard_takes_all_ranks_back(folder, how):
    net, _ = make_sharded(how)
    with Checkpointer(folder / "run", keep=1, every_steps=1, on_divergence="warn") as checkpoint:
        checkpoint.track(model=net)
        for step in range(1, 5):
            if step == 3 and hvd.rank() == hvd.size() - 1:
                net[0].weight.detach().to_local()[0, 0] = torch.nan
            checkpoint.step(step)
        assert checkpoint.divergence == (3, 3, "model/0.weight")
        assert checkpoint.restore() == 2
    assert net[0].weight.full_tensor().isfinite().all()


@pytest.mark.usefixtures("gloo")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # torch's own use of TorchScript
def test_torchs_zero_optimizer_and_a_plain_one_read_each_others_checkpoints(folder):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    def make(zero):
        net = make_net()
        groups = [{"params": [*net[:3].parameters()]}, {"params": [net[3][0].bias], "lr": 0.3}]
        if zero:
            optimizer = ZeroRedundancyOptimizer(groups, torch.optim.Adam, lr=0.1)
        else:
            optimizer = torch.optim.Adam(groups, lr=0.1)
        return net, optimizer

    def learn(net, optimizer):
        optimizer.zero_grad()
        difference(net(torch.eye(6)), torch.eye(6)).backward()
        optimizer.step()
        for group in optimizer.param_groups:
            group["lr"] *= 0.5

    expected = make(zero=False)
    for step, zero in enumerate([True, True, False, True, True]):
        net, optimizer = make(zero)
        with Checkpointer(folder / "run").track(model=net, optimizer=optimizer) as checkpoint:
            assert (checkpoint.restore() or 0) == step
            learn(net, optimizer)
            checkpoint.save(step + 1)
        learn(*expected)
        torch.testing.assert_close(net.state_dict(), expected[0].state_dict(), rtol=0, atol=0)


def make_net():
    torch.manual_seed(1)
    layers = [torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.LayerNorm(6)) for _ in range(4)]
    return torch.nn.Sequential(*layers)


def difference(y, x):
    return (y - 2 * x).square().mean()


def test_any_division_of_a_training_goes_on_with_any_other(folder):
    """Whole, in stages, with a sharded optimizer: the end is that of one process."""
    size = hvd.size()
    batches = torch.randn(4, 2 * size, 6, generator=torch.Generator().manual_seed(0))
    expected = make_net()
    adam = torch.optim.AdamW(expected.parameters(), 0.01)
    for x in batches:
        adam.zero_grad()
        difference(expected(x), x).backward()
        adam.step()
    divisions = [("whole", None), ("stages", None), ("whole", "optimizer"), ("stages", None)]
    for step, (how, shard) in enumerate(divisions):
        model, x = make_net(), batches[step]
        mesh = hvd.mesh(pipeline=size if how == "stages" else 1)
        if how == "stages":
            model = hvd.pipeline(model, microbatches=size, example_inputs=x, mesh=mesh)
        adam = torch.optim.AdamW(model.parameters(), 0.01)
        options = {"shard": shard} if shard else {}
        optimizer = hvd.DistributedOptimizer(
            adam, model.named_parameters(), process_set=mesh.data, **options
        )
        with Checkpointer(folder).track(model=model, optimizer=optimizer) as checkpoint:
            assert (checkpoint.restore() or 0) == step
            optimizer.zero_grad()
            if how == "stages":
                model.step(x, x, difference)
            else:
                x = x.chunk(size)[hvd.rank()]
                difference(model(x), x).backward()
            optimizer.step()
            checkpoint.save(step + 1)
    for name, p in model.named_parameters():
        torch.testing.assert_close(p, expected.get_parameter(name), rtol=1e-4, atol=1e-5)
    if dist.is_initialized():  # by the pipelines; other tests make groups of their own
        dist.destroy_process_group()
