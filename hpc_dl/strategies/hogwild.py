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
    """Add what each rank learns to the weights that its node shares; some of it may be lost.

    Where that was measured, it was 0 to 2.3 % of the updates.

    A rank's change is divided by the number of ranks on the node. Where there are several nodes,
    the first rank of each averages its node's weights with those of one other node at a time, after
    every so many of its steps, and waits for none: see ``gossip:kind=adpsgd``.
    """

    every: int = 8

    name: ClassVar[str] = "hogwild"
    summary: ClassVar[str] = "ranks of a node write to shared weights without locks"
    travels: ClassVar[Travels] = Travels.DELTA

    def __post_init__(self) -> None:
        checks.at_least(1, every=self.every)

    @property
    def repeatable(self) -> bool:
        """Return False: the order of writes differs between runs."""
        return False

    def begin(self, setting: Setting) -> StrategyRunner:
        return _Hogwild(setting, self.every)


class _Hogwild(StrategyRunner):
    def __init__(self, setting: Setting, every: int):
        comm = setting.group.comm
        if not isinstance(comm, NodeMemory):
            raise UnsupportedError(
                f"strategy 'hogwild' needs memory that ranks share, which the communicator "
                f"{comm.name!r} does not have. Use MPI: init(comm='mpi') or HPC_DL_COMM=mpi"
            )
        self._model, self._every, self._comm = setting.model, every, comm
        self._base = setting.model.weights()
        """The shared weights after this rank's last step."""
        self._shared = comm.shared(self._base.nbytes).view(self._base.dtype)
        self._step_counts = comm.shared(8 * comm.local_size).view(np.int64)
        """Steps that each rank of the node has added."""
        self._furthest = comm.shared(8 * (1 + len(setting.model.rates()))).view(np.float64)
        """The most steps of any rank, then the rates of that rank, which hold for all."""
        is_first = comm.local_rank == 0
        if is_first:
            self._shared[:] = self._base
        internode = comm.split(0 if is_first else None, comm.rank)
        self._gossip: AdPsgd | None = None
        if internode is not None and internode.size > 1:
            self._gossip = AdPsgd(setting._replace(group=Group(internode)), exponential, seed=0)
        comm.barrier()
        self._version, self._steps = 0, 0

    def step(self, samples: float) -> StepResult:
        """Add the change of one step to the shared weights, and continue from these."""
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
        """Return the rates of the rank with the most steps; None: it is this one."""
        if self._steps < self._furthest[0]:
            return self._furthest[1:].copy()
        self._furthest[1:] = self._model.rates()
        self._furthest[0] = self._steps
        return None

    def _average_nodes(self, gossip: AdPsgd) -> None:
        """Average with another node, while the ranks of this one go on writing."""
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
        """Return steps, bytes sent between nodes and seconds waited so far."""
        internode = Traffic(0, 0, 0.0) if self._gossip is None else self._gossip.traffic()
        return internode._replace(steps=self._steps)
