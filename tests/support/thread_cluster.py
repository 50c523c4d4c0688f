"""A cluster for tests: ranks are threads, and each node's disk is a folder."""

import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from hpc_dl import world
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.comm import Communicator, run_threads


class Weights:
    """An object with a state that all ranks share, and one of each rank."""

    def __init__(self, rank: int) -> None:
        self.shared = np.zeros(50_001, np.float32)
        self.own = np.full(100 * (rank + 1), float(rank))
        self.of_ranks: list[Any] = []

    def train(self) -> None:
        self.shared += np.arange(50_001, dtype=np.float32)
        self.own *= 1.5

    def state(self) -> Any:
        return {"shared": self.shared, "empty": np.empty((0, 3))}

    def load(self, state: Any) -> None:
        self.shared[:] = state["shared"]

    def rank_state(self) -> Any:
        return self.own

    def load_rank_states(self, states: list[Any], rank: int, size: int) -> None:
        self.of_ranks = states
        self.own = states[rank % len(states)].copy()


class Cluster:
    """Nodes with a folder each, and one that all see."""

    def __init__(self, root: Path, redundancy: str | None = None) -> None:
        self.root, self.shared, self.redundancy = root, root / "shared", redundancy

    def disk(self, node: int) -> Path:
        return self.root / f"node{node}"

    def lose_shared_checkpoints(self) -> None:
        """Leave only the node-local copies, as if the job had been killed while copying them."""
        for folder in self.shared.glob("step-*"):
            shutil.rmtree(folder)

    def run(self, nodes: Sequence[int], steps: int, per_node: int = 1) -> list[tuple[int, Any]]:
        """Train on nodes to a number of steps; return where each rank began, and its weights."""

        def main(comm: Communicator) -> tuple[int, Any]:
            world.init_framework(comm)
            try:
                weights = Weights(comm.rank)
                with Checkpointer(
                    self.shared,
                    every_steps=1,
                    node_local=self.disk(nodes[comm.rank // per_node]),
                    redundancy=self.redundancy,
                ).track(weights=weights) as checkpoint:
                    start = checkpoint.restore() or 0
                    for step in range(start, steps):
                        weights.train()
                        checkpoint.step(step + 1)
                return start, weights
            finally:
                world.shutdown()

        return run_threads(len(nodes) * per_node, main)


def straight(rank: int, steps: int) -> Weights:
    weights = Weights(rank)
    for _ in range(steps):
        weights.train()
    return weights


def check(found: list[tuple[int, Any]], begin: int, steps: int) -> None:
    """Compare with uninterrupted ranks."""
    for rank, (start, weights) in enumerate(found):
        expected = straight(rank, steps)
        assert start == begin
        np.testing.assert_array_equal(weights.shared, expected.shared)
        np.testing.assert_array_equal(weights.own, expected.own)
