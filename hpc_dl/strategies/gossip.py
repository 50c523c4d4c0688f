"""Gossip: each rank averages its weights with those of a few others; there is no central model."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.strategies import checks
from hpc_dl.strategies.base import Setting, Strategy, StrategyRunner, Travels
from hpc_dl.strategies.gossip_elastic import ElasticAdPsgd, ElasticDPsgd, ElasticSgp
from hpc_dl.strategies.gossip_runners import AdPsgd, DPsgd, Sgp
from hpc_dl.strategies.topology import Topology, topology

Begin = Callable[[Setting, Topology, int], StrategyRunner]
#: Kind -> the runner, and that in an elastic job.
KINDS: dict[str, tuple[Begin, Begin]] = {
    "dpsgd": (DPsgd, ElasticDPsgd),
    "sgp": (Sgp, ElasticSgp),
    "adpsgd": (AdPsgd, ElasticAdPsgd),
}


@dataclass(frozen=True)
class Gossip(Strategy):
    """Average with a few other ranks after each step.

    ``dpsgd`` waits for its neighbours in each step; ``sgp`` sends along directed edges;
    ``adpsgd`` averages with one rank at a time and waits for none. All of them keep the mean of
    the ranks' weights. On the complete graph ``dpsgd`` with SGD is an all-reduce.
    """

    kind: str = "dpsgd"
    topology: str = "exponential"
    seed: int = 0

    name: ClassVar[str] = "gossip"
    summary: ClassVar[str] = "average with neighbours: kind=dpsgd, sgp or adpsgd, on a topology"
    travels: ClassVar[Travels] = Travels.WEIGHTS
    messages: ClassVar[bool] = True

    def __post_init__(self) -> None:
        checks.one_of(tuple(KINDS), kind=self.kind)
        checks.at_least(0, seed=self.seed)
        topology(self.topology)

    @property
    def repeatable(self) -> bool:
        """Whether two runs end alike: only where ranks wait for each other."""
        return self.kind != "adpsgd"

    @property
    def elastic(self) -> bool:
        """Return True: ranks go on with the neighbours that are left."""
        return True

    def begin(self, setting: Setting) -> StrategyRunner:
        runner = KINDS[self.kind][isinstance(setting.group.comm, ElasticCommunicator)]
        return runner(setting, topology(self.topology), self.seed)
