"""Gradients and weights are sent from their own memory, unless it could change on the way."""

from collections import Counter

import numpy as np
import pytest

from hpc_dl import world
from hpc_dl.strategies import messages
from hpc_dl.testing.strategies import LeastSquares, begin, train

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(3, comm=("mpi", "torch"), suite="slow"),
]

STEPS = 5


class RecordingModel(LeastSquares):
    """Keeps the gradients that it has returned, and its server's weights."""

    def __init__(self):
        super().__init__()
        self.arrays = []

    def gradient(self):
        self.arrays.append(("gradient", gradient := super().gradient()))
        return gradient

    def server(self, pieces, weights):
        optimizer = super().server(pieces, weights)
        optimizer.weights = lambda: optimizer._weights  # a view, as with PyTorch
        self.arrays.append(("weights", optimizer.weights()))
        return optimizer


@pytest.fixture
def comm():
    world.init_framework()
    return world.current().comm


def train_without_copies(spec, comm, monkeypatch):
    """Train as if all arrays were large. Return the weights, and count what was not copied."""
    model, uncopied, isend = RecordingModel(), [], type(comm).isend

    def counted(self, x, *address):
        uncopied.extend([name for name, array in model.arrays if np.shares_memory(x, array)])
        return isend(self, x, *address)

    monkeypatch.setattr(messages, "_MIN_UNCOPIED_BYTES", 1)
    monkeypatch.setattr(type(comm), "isend", counted)
    runner = begin(spec, comm, model, "none")
    for step in range(STEPS):
        model.compute_gradient(step, comm.rank)
        runner.step(1.0)
    runner.finish()
    return model.flat, Counter(uncopied)


@pytest.mark.parametrize("options", ["mode=sync", "mode=async,staleness=99"])
def test_only_an_asynchronous_server_copies(options, comm, monkeypatch):
    _, uncopied = train_without_copies(f"parameter_server:{options}", comm, monkeypatch)
    replies = (STEPS + 1) * comm.size if options == "mode=sync" and comm.rank == 0 else 0
    assert uncopied == Counter(gradient=STEPS, weights=replies)


@pytest.mark.parametrize("servers", [1, 2])
def test_the_weights_equal_those_with_copies(servers, comm, monkeypatch):
    spec = f"parameter_server:servers={servers}"
    expected = train(spec, comm.size, lambda rank: STEPS)[0].flat
    weights, _ = train_without_copies(spec, comm, monkeypatch)
    np.testing.assert_array_equal(weights, expected)
