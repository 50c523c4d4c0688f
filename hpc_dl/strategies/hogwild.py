"""Hogwild: the ranks of a node write to one model in shared memory, without locks.

Niu, Recht, Re, Wright, "Hogwild!: a lock-free approach to parallelizing stochastic gradient
descent", NeurIPS 2011.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from hpc_dl.comm import NodeMemory
from hpc_dl.comm.protocol import Array
from hpc_dl.errors import UnsupportedError
from hpc_dl.strategies import checks
from hpc_dl.strategies.base import Setting, StepResult, Strategy, StrategyRunner, Travels
from hpc_dl.strategies.gossip import AdPsgd
from hpc_dl.strategies.topology import exponential
from hpc_dl.sync import Traffic
from hpc_dl.world import Group


@dataclass(frozen=True)
class Hogwild(Strategy):
    """Add each rank's update to weights that its node shares, without locks.

    Concurrent writes can lose updates; 0 to 2.3% were lost in measurements. Each update is divided
    by the number of ranks on the node. With several nodes, the first rank of each node averages the
    shared weights with one other node every ``every`` steps, asynchronously, as in
    ``gossip:kind=adpsgd``.
    """

    every: int = 8

    name: ClassVar[str] = "hogwild"
    summary: ClassVar[str] = "ranks of a node write to shared weights without locks"
    travels: ClassVar[Travels] = Travels.DELTA

    def __post_init__(self) -> None:
        checks.at_least(1, every=self.every)

    @property
    def repeatable(self) -> bool:
        """Whether the strategy is deterministic: never, because the order of writes varies."""
        return False

    def begin(self, setting: Setting) -> StrategyRunner:
        return _Hogwild(setting, self.every)


class _Hogwild(StrategyRunner):
    def __init__(self, setting: Setting, every: int):
        comm = setting.group.comm
        if not isinstance(comm, NodeMemory):
            raise UnsupportedError(
                f"strategy 'hogwild' needs shared memory, which the communicator {comm.name!r} "
                "does not provide. Use MPI: init(comm='mpi') or HPC_DL_COMM=mpi"
            )
        self._model = setting.model
        self._every = every
        self._comm = comm
        self._base = setting.model.weights()
        """The shared weights after this rank's last step."""
        self._shared = comm.shared(self._base.nbytes).view(self._base.dtype)
        self._step_counts = comm.shared(8 * comm.local_size).view(np.int64)
        """The number of updates that each rank of the node has added."""
        self._furthest = comm.shared(8 * (1 + len(setting.model.rates()))).view(np.float64)
        """The node's highest step count, followed by that rank's learning rates, which all use."""
        is_first = comm.local_rank == 0
        if is_first:
            self._shared[:] = self._base
        internode = comm.split(0 if is_first else None, comm.rank)
        self._gossip: AdPsgd | None = None
        if internode is not None and internode.size > 1:
            self._gossip = AdPsgd(setting._replace(group=Group(internode)), exponential, seed=0)
        comm.barrier()
        self._version = 0
        self._steps = 0

    def step(self, samples: float) -> StepResult:
        """Add one step's update to the shared weights, and continue from them."""
        self._model.apply(rates=self._rates())
        learned = self._model.weights() - self._base
        self._shared += learned / learned.dtype.type(self._comm.local_size)
        self._step_counts[self._comm.local_rank] += 1
        self._steps += 1
        before = self.traffic()
        if self._gossip is not None and self._steps % self._every == 0:
            self._average_nodes(self._gossip)
        self._base = self._shared.copy()
        self._model.assign(self._base)
        version = int(self._step_counts.sum())
        staleness, self._version = version - self._version - 1, version
        return self.receipt(before, version, staleness)

    def _rates(self) -> Array | None:
        """Return the learning rates of the furthest rank, or None if that is this rank."""
        if self._steps < self._furthest[0]:
            return self._furthest[1:].copy()
        self._furthest[1:] = self._model.rates()
        self._furthest[0] = self._steps
        return None

    def _average_nodes(self, gossip: AdPsgd) -> None:
        """Average with another node, while this node's ranks keep writing."""
        weights = self._shared.copy()
        self._shared += gossip.average(weights.copy()) - weights

    def finish(self) -> None:
        """Wait for all ranks, and take the average of all nodes."""
        self._comm.barrier()
        if self._gossip is not None:
            self._average_nodes(self._gossip)
            self._gossip.finish()
            self._shared[:] = self._model.weights()
        self._comm.barrier()
        self._base = self._shared.copy()
        self._model.assign(self._base)
        self._comm.barrier()  # Now the next period may write.

    def traffic(self) -> Traffic:
        """Return the steps, the bytes sent between nodes and the seconds spent waiting so far."""
        internode = Traffic(0, 0, 0.0) if self._gossip is None else self._gossip.traffic()
        return internode._replace(steps=self._steps)
