"""One small training program for each library, which ``cells.py`` runs in every configuration.

A program changes what its library is for, and inherits the rest. Its ``batch`` reads samples
through the library, while the control takes them from memory.
"""

import io
from functools import partial
from pathlib import Path

import ase
import ase.db
import diffusers
import e3nn.o3
import h5py
import heavyball
import lmdb
import neuralop.models
import numpy as np
import pytorch_optimizer
import schedulefree
import timm.optim
import torch
import torch_ema
import torch_geometric
import torchmetrics
from torch import nn
from torch.nn.functional import mse_loss
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

from hpc_dl.data import ShardedSampler

SAMPLES, GLOBAL_BATCH = 48, 12

heavyball.utils.compile_mode = None  # Its kernels would take minutes to compile.


class Program:
    """Regression with a two-layer perceptron and AdamW."""

    shape = (4, 3)
    shuffle = True

    def __init__(self):
        torch.manual_seed(0)
        self.x = torch.randn(SAMPLES, *self.shape)
        self.model = self.make_model()
        self.optimizer = self.make_optimizer()
        self.state = {}
        """What a checkpoint holds besides the model and the optimizer."""

    def make_model(self):
        return nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 3))

    def make_optimizer(self):
        # With the default eps, rounding decides the steps of weights whose gradient is zero.
        return torch.optim.AdamW(self.model.parameters(), 0.01, eps=1e-3)

    def write(self, directory: Path):
        """Store the samples in this rank's own directory."""

    def batches(self, rank, size):
        """Return an endless iterator over this rank's batches, and track its position."""
        sampler = self.state["sampler"] = ShardedSampler(
            SAMPLES, rank, size, batch_size=GLOBAL_BATCH, global_batch=True
        )

        def endless():
            while True:
                yield from map(self.read, sampler.count(sampler.batches))

        return endless()

    def read(self, indices):
        return self.x[indices]

    def loss(self, model, x):
        return mse_loss(model(x), x.sin())

    def after_step(self):
        pass

    def result(self, rank, size):
        """Return the tensors that must equal those of the control."""
        return dict(self.model.named_parameters())


class Geometric(Program):
    """Graph convolutions over a batch of graphs, with a pooled output."""

    def make_model(self):
        layers = torch_geometric.nn
        return layers.Sequential(
            "x, edges, graphs",
            [
                (layers.GraphConv(3, 8), "x, edges -> x"),
                nn.Tanh(),
                (layers.GraphConv(8, 3), "x, edges -> x"),
                (layers.global_mean_pool, "x, graphs -> x"),
            ],
        )

    def loss(self, model, x):
        ring = torch.tensor([[0, 1, 2, 3], [1, 2, 3, 0]])
        graphs = [torch_geometric.data.Data(x=nodes, edge_index=ring) for nodes in x]
        batch = torch_geometric.data.Batch.from_data_list(graphs)
        return mse_loss(model(batch.x, batch.edge_index, batch.batch), x.sin().mean(1))


class Potential(nn.Module):
    def __init__(self):
        super().__init__()
        self.irreps = e3nn.o3.Irreps.spherical_harmonics(2)
        self.linear = e3nn.o3.Linear(self.irreps, "2x0e + 2x1o + 2x2e")
        self.product = e3nn.o3.FullyConnectedTensorProduct(
            self.linear.irreps_out, self.irreps, "0e"
        )

    def forward(self, positions):
        harmonics = e3nn.o3.spherical_harmonics(self.irreps, positions, normalize=True)
        return self.product(self.linear(harmonics), harmonics.roll(1, 1)).sum()


class Equivariant(Program):
    """A potential that is trained on its forces, which takes a second derivative."""

    def make_model(self):
        return Potential()

    def loss(self, model, x):
        positions = x.clone().requires_grad_()
        (gradient,) = torch.autograd.grad(model(positions), positions, create_graph=True)
        return mse_loss(-gradient, x.sin())


class Structures(Program):
    def write(self, directory):
        self.database = ase.db.connect(directory / "structures.db")
        with self.database:
            for positions in self.x:
                self.database.write(ase.Atoms("H4", positions.numpy()))

    def read(self, indices):
        return torch.tensor(np.float32([self.database.get(int(i) + 1).positions for i in indices]))


class Operator(Program):
    """A Fourier neural operator, which has complex weights and a function in its state."""

    shape = (1, 8, 8)

    def make_model(self):
        return neuralop.models.FNO((4, 4), 1, 1, hidden_channels=4, n_layers=1)


class Diffusion(Program):
    shape = (1, 4, 4)

    def make_model(self):
        return diffusers.UNet2DModel(
            in_channels=1,
            out_channels=1,
            block_out_channels=(4,),
            down_block_types=("DownBlock2D",),
            up_block_types=("UpBlock2D",),
            mid_block_type=None,
            layers_per_block=1,
            norm_num_groups=2,
        )

    def __init__(self):
        super().__init__()
        self.state["ema"] = diffusers.EMAModel(self.model.parameters(), decay=0.5)

    def loss(self, model, x):
        # A sample determines its noise and time, so that they do not depend on the rank.
        noise, times = (7 * x).sin(), (x[:, 0, 0, 0].sigmoid() * 999).long()
        noisy = diffusers.DDPMScheduler().add_noise(x, noise, times)
        return mse_loss(model(noisy, times).sample, noise)

    def after_step(self):
        self.state["ema"].step(self.model.parameters())

    def result(self, rank, size):
        return super().result(rank, size) | dict(enumerate(self.state["ema"].shadow_params))


class VisionTransformer(Program):
    shape = (3, 8, 8)

    def make_model(self):
        sizes = {"img_size": 8, "patch_size": 4, "embed_dim": 8, "depth": 1, "num_heads": 2}
        return timm.create_model("vit_tiny_patch16_224", num_classes=3, **sizes)

    def make_optimizer(self):
        return timm.optim.create_optimizer_v2(self.model, "adamw", 0.01, 0.1, eps=1e-3)

    def loss(self, model, x):
        return nn.functional.cross_entropy(model(x), x.mean((2, 3)).argmax(1))


class Metrics(Program):
    def result(self, rank, size):
        metric = torchmetrics.MeanAbsoluteError(sync_on_compute=size > 1)
        x = self.x[1:][rank::size]  # The shares are unequal.
        metric.update(self.model(x), x.sin())
        return super().result(rank, size) | {"error": metric.compute()}


class StatefulLoader(Program):
    shuffle = False

    def batches(self, rank, size):
        sampler = StatefulDistributedSampler(self.x, size, rank, shuffle=False)
        loader = StatefulDataLoader(self.x, GLOBAL_BATCH // size, sampler=sampler)
        self.state["loader"] = loader

        def endless():
            while True:
                yield from loader

        return endless()


class MovingAverage(Program):
    def __init__(self):
        super().__init__()
        self.state["ema"] = torch_ema.ExponentialMovingAverage(self.model.parameters(), 0.9)

    def after_step(self):
        self.state["ema"].update()

    def result(self, rank, size):
        return super().result(rank, size) | dict(enumerate(self.state["ema"].shadow_params))


class ScheduleFree(Program):
    def make_optimizer(self):
        optimizer = schedulefree.AdamWScheduleFree(self.model.parameters(), 0.01, eps=1e-3)
        optimizer.train()
        return optimizer

    def result(self, rank, size):
        self.optimizer.eval()
        return super().result(rank, size)


class Heavyball(Program):
    def make_optimizer(self):
        return heavyball.LaProp(self.model.parameters(), 0.01, eps=1e-3)


class Lookahead(Program):
    """An optimizer that wraps another one, and holds weights of its own."""

    def make_optimizer(self):
        inner = pytorch_optimizer.AdaBelief(self.model.parameters(), 0.01, eps=1e-6)
        return pytorch_optimizer.Lookahead(inner, k=2)


class Hdf5(Program):
    def write(self, directory):
        self.path = directory / "samples.h5"
        with h5py.File(self.path, "w") as file:
            file["x"] = self.x.numpy()

    def read(self, indices):
        with h5py.File(self.path) as file:
            return torch.tensor(np.stack([file["x"][i] for i in indices]))


class Lmdb(Program):
    def write(self, directory):
        self.open = partial(lmdb.open, str(directory))
        with self.open() as store, store.begin(write=True) as transaction:
            for index, sample in enumerate(self.x):
                np.save(data := io.BytesIO(), sample.numpy())
                transaction.put(b"%d" % index, data.getvalue())

    def read(self, indices):
        with self.open(readonly=True) as store, store.begin() as transaction:
            found = [np.load(io.BytesIO(transaction.get(b"%d" % i))) for i in indices]
        return torch.tensor(np.stack(found))


PROGRAMS = {
    "torch_geometric": Geometric,
    "e3nn": Equivariant,
    "ase": Structures,
    "neuraloperator": Operator,
    "diffusers": Diffusion,
    "timm": VisionTransformer,
    "torchmetrics": Metrics,
    "torchdata": StatefulLoader,
    "torch_ema": MovingAverage,
    "schedulefree": ScheduleFree,
    "heavyball": Heavyball,
    "pytorch_optimizer": Lookahead,
    "h5py": Hdf5,
    "lmdb": Lmdb,
}
