"""Parameter server strategies: synchronous, stale-synchronous, asynchronous and Downpour.

Li et al., "Scaling distributed machine learning with the parameter server", OSDI 2014.
"""

from abc import abstractmethod
from dataclasses import dataclass, field
from typing import ClassVar

from hpc_dl.core.text import plural
from hpc_dl.errors import OptionError
from hpc_dl.strategies import checks
from hpc_dl.strategies.base import Place, Setting, Strategy, StrategyRunner, Travels
from hpc_dl.strategies.server.protocol import Rules
from hpc_dl.strategies.server.worker import Worker


@dataclass(frozen=True)
class _ServerStrategy(Strategy):
    """The options that all parameter server strategies share.

    Servers are threads on the first ``servers`` ranks, or on all ranks of an elastic job. A job
    that was started with dedicated servers (``hpc-dl launch --servers 2``) uses those instead, and
    survives their failure if ``replicas`` other servers have a copy of each shard.
    """

    servers: int = 1
    replicas: int = 0

    travels: ClassVar[Travels] = Travels.GRADIENT
    optimizer: ClassVar[Place] = Place.SERVER
    messages: ClassVar[bool] = True

    def __post_init__(self) -> None:
        checks.at_least(1, servers=self.servers)
        checks.at_least(0, replicas=self.replicas)

    def check(self, size: int) -> None:
        """Reject more servers than ranks."""
        if self.servers > size:
            raise OptionError(
                f"strategy {self.name!r} with servers={self.servers} on {plural(size, 'rank')}: "
                f"servers are threads on the first ranks; valid: 1..{size}"
            )

    @property
    def elastic(self) -> bool:
        """Whether elastic jobs are supported: always, with a replicated server on every rank."""
        return True

    @abstractmethod
    def rules(self) -> Rules:
        """Return the rules for staleness, and for when workers push and pull."""

    @property
    def repeatable(self) -> bool:
        """Whether the strategy is deterministic, which it is only if all workers stay in step."""
        return self.rules().max_lead == 0

    def begin(self, setting: Setting) -> StrategyRunner:
        return Worker(setting, self.name, self.rules())


@dataclass(frozen=True)
class ParameterServer(_ServerStrategy):
    """Servers take the optimizer steps, and workers compute gradients with the servers' weights.

    With ``mode=sync``, each step waits for one gradient from every worker, like all-reduce. ``ssp``
    (stale synchronous parallel; Ho et al., NeurIPS 2013) lets workers continue with weights that
    are up to ``staleness`` steps old. With ``async``, every gradient is a step and no worker waits;
    a gradient that is more than ``staleness`` rounds of all workers old is dropped before it is
    sent.

    The learning rate is divided by four times the number of updates that a gradient has missed, and
    under ``async`` by at least the number of workers.
    """

    mode: str = "sync"
    staleness: int = 4

    name: ClassVar[str] = "parameter_server"
    summary: ClassVar[str] = "servers take the steps: mode=sync, ssp or async"

    def __post_init__(self) -> None:
        super().__post_init__()
        checks.one_of(("sync", "async", "ssp"), mode=self.mode)
        checks.at_least(0, staleness=self.staleness)

    def rules(self) -> Rules:
        if self.mode == "async":
            return Rules(self.servers, self.replicas, max_staleness=self.staleness)
        max_lead = self.staleness if self.mode == "ssp" else 0
        return Rules(self.servers, self.replicas, max_lead=max_lead)


@dataclass(frozen=True)
class Downpour(_ServerStrategy):
    """Push every ``push`` steps and pull every ``pull`` steps, with local updates in between.

    Dean et al., "Large scale distributed deep networks", NeurIPS 2012.
    """

    push: int = 1
    pull: int = 5

    name: ClassVar[str] = "downpour"
    summary: ClassVar[str] = "asynchronous servers, with separate push and pull intervals"
    optimizer: ClassVar[Place] = Place.BOTH

    def __post_init__(self) -> None:
        super().__post_init__()
        checks.at_least(1, push=self.push, pull=self.pull)

    def rules(self) -> Rules:
        return Rules(self.servers, self.replicas, push_every=self.push, pull_every=self.pull)


@dataclass(frozen=True)
class AsyncLock(_ServerStrategy):
    """Asynchronous servers, to which a worker pushes with probability ``p`` in each step.

    Otherwise the worker drops its gradient and pulls the servers' weights, so it never waits for a
    lock. A ``p`` of 0.5 or less is refused, unless ``unchecked`` is set.
    """

    p: float = 0.5
    seed: int = 0
    # Checkpoints store the repr, and adding this option must not restart the strategy.
    unchecked: bool = field(default=False, repr=False, compare=False)

    name: ClassVar[str] = "async_lock"
    summary: ClassVar[str] = "asynchronous servers that take a gradient with probability p"

    def __post_init__(self) -> None:
        super().__post_init__()
        checks.fraction(p=self.p)
        checks.at_least(0, seed=self.seed)

    def rules(self) -> Rules:
        return Rules(self.servers, self.replicas, push_probability=self.p, seed=self.seed)
