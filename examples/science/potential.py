"""A small graph network for energies and forces, and clusters of atoms to train it on.

This file is plain PyTorch. forces.py trains the network, and predict.py uses the exported weights.
"""

import math
from typing import NamedTuple

import torch
from torch import Tensor, nn

#: Atoms interact up to this distance.
CUTOFF = 1.6


class Graphs(NamedTuple):
    """One cluster of atoms, or several as one graph without edges between them."""

    positions: Tensor  # (atoms, 3)
    edges: Tensor  # (2, edges), in both directions
    graph: Tensor  # (atoms,): the cluster of each atom
    atoms: Tensor  # (clusters,)
    energy: Tensor  # (clusters,)
    forces: Tensor  # (atoms, 3)

    def to(self, device: torch.device) -> "Graphs":
        return Graphs(*(x.to(device, non_blocking=True) for x in self))


def clusters(count: int, seed: int) -> list[Graphs]:
    """Return clusters of log-normal size (median 40 atoms, sigma 0.5) under a Morse potential."""
    generator = torch.Generator().manual_seed(seed)
    sizes = torch.empty(count).log_normal_(math.log(40), 0.5, generator=generator)
    lattice = torch.cartesian_prod(*[torch.arange(-5.0, 6.0)] * 3)
    lattice = lattice[lattice.norm(dim=1).argsort(stable=True)]
    found = []
    for size in sizes.round().clamp(2, len(lattice)).long().tolist():
        positions = lattice[:size] + 0.06 * torch.randn(size, 3, generator=generator)
        edges = (torch.cdist(positions, positions) < CUTOFF).fill_diagonal_(False).nonzero().T
        distance, envelope = distances(positions.requires_grad_(), edges)
        energy = (envelope * ((1 - torch.exp(2 * (1 - distance))) ** 2 - 1)).sum()
        (gradient,) = torch.autograd.grad(energy, positions)
        graph, atoms = torch.zeros(size, dtype=torch.long), torch.tensor([size])
        found.append(
            Graphs(positions.detach(), edges, graph, atoms, energy.detach()[None], -gradient)
        )
    return found


def collate(samples: list[Graphs]) -> Graphs:
    """Join clusters into one graph."""
    shifted, first = [], 0
    for number, sample in enumerate(samples):
        shifted.append(sample._replace(edges=sample.edges + first, graph=sample.graph + number))
        first += len(sample.positions)
    columns = zip(Graphs._fields, zip(*shifted, strict=True), strict=True)
    return Graphs(*(torch.cat(x, dim=1 if name == "edges" else 0) for name, x in columns))


def distances(positions: Tensor, edges: Tensor) -> tuple[Tensor, Tensor]:
    """Return the length of each edge, and a factor that falls smoothly to 0 at the cutoff."""
    distance = (positions[edges[0]] - positions[edges[1]]).norm(dim=1, keepdim=True)
    return distance, (1 + torch.cos(math.pi * distance / CUTOFF)) / 2


class Potential(nn.Module):
    """Message passing with filters that depend on the distance, in the manner of SchNet."""

    def __init__(self, width: int = 32, layers: int = 2):
        super().__init__()
        self.register_buffer("centers", torch.linspace(0.6, CUTOFF, 12))
        self.atom = nn.Parameter(torch.ones(width))
        self.filters = nn.ModuleList(nn.Linear(12, width) for _ in range(layers))
        self.updates = nn.ModuleList(
            nn.Sequential(nn.Linear(width, width), nn.SiLU()) for _ in range(layers)
        )
        self.readout = nn.Linear(width, 1)

    def forward(self, batch: Graphs) -> tuple[Tensor, Tensor]:
        """Return the energy of each cluster and the force on each atom."""
        with torch.enable_grad():  # Forces are a gradient, also in validation.
            positions = batch.positions.detach().requires_grad_()
            distance, envelope = distances(positions, batch.edges)
            basis = torch.exp(-50 * (distance - self.centers) ** 2)
            h = self.atom.expand(len(positions), -1)
            for filter_, update in zip(self.filters, self.updates, strict=True):
                messages = h.index_select(0, batch.edges[1]) * filter_(basis) * envelope
                h = h + update(torch.zeros_like(h).index_add(0, batch.edges[0], messages))
            energy = h.new_zeros(len(batch.atoms)).index_add(0, batch.graph, self.readout(h)[:, 0])
            # Training differentiates the forces again, with respect to the parameters.
            (gradient,) = torch.autograd.grad(energy.sum(), positions, create_graph=self.training)
        return energy, -gradient


def losses(model: Potential, batch: Graphs) -> Tensor:
    """Return the loss of each cluster: the squared errors of its energy per atom and its forces."""
    energy, forces = model(batch)
    of_atoms = (forces - batch.forces).square().mean(dim=1)
    of_forces = torch.zeros_like(energy).index_add(0, batch.graph, of_atoms) / batch.atoms
    return ((energy - batch.energy) / batch.atoms).square() + of_forces


def error_sums(model: Potential, batch: Graphs) -> Tensor:
    """Return [absolute energy errors per atom, clusters, absolute force errors, components]."""
    energy, forces = model(batch)
    errors = ((energy - batch.energy) / batch.atoms).abs(), (forces - batch.forces).abs()
    return torch.stack([x.double().sum() for e in errors for x in (e, torch.ones_like(e))])


def describe(sums: Tensor) -> str:
    """Format the mean absolute errors that follow from a total of `error_sums`."""
    energy, count, forces, components = sums.tolist()
    energy, forces = energy / count, forces / components
    return f"{count:.0f} clusters, energy MAE {energy:.5f}, force MAE {forces:.5f}"
