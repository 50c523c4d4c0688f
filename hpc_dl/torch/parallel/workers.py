"""Workers that are sharded groups of ranks, and that synchronize only in a strategy's rounds.

FSDP reduces gradients within a worker. The strategy runs on the local shards, between the ranks
that hold the same ones. Compression treats each shard as a tensor.

A checkpoint gives each worker its own inner optimizer state if their number is unchanged, however
they are sharded, and otherwise the state of the first worker.
"""

import weakref
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from hpc_dl.checkpoint.state.workers import WORKER, Worker
from hpc_dl.comm import Op
from hpc_dl.core.text import plural
from hpc_dl.errors import HpcDlError, OptionError
from hpc_dl.strategies import Strategy, make
from hpc_dl.strategies.allreduce import AllReduce
from hpc_dl.sync.parameters import check_parameters
from hpc_dl.torch.compression import parse_gradient_compression
from hpc_dl.torch.ddp.fsdp import describe_shards, shard_groups
from hpc_dl.torch.parameters import NamedParameters
from hpc_dl.torch.strategies import wrap_with_strategy
from hpc_dl.world import Mesh, current
from hpc_dl.world.process_sets import add_partition

#: The supported strategies. Their rounds depend only on the step count, so all shards stay in sync.
STRATEGIES = ("local_sgd", "diloco", "sparseloco")

_live: "weakref.WeakSet[Workers]" = weakref.WeakSet()


class Rounds(NamedTuple):
    """How the workers synchronize."""

    strategy: Strategy
    compression: Any
    function: str
    """The function that was given these options, for error messages."""


def parse_rounds(strategy: Any, compression: Any, function: str) -> Rounds | None:
    """Validate the options of ``function``; return None if it is to all-reduce gradients.

    Raises:
        OptionError: The strategy does not support sharded workers.
    """
    chosen = make(strategy)
    if chosen == AllReduce():
        return None
    if chosen.name not in STRATEGIES:
        raise OptionError(
            f"{function}(strategy={strategy!r}) is not supported, because each worker is a group "
            f"of ranks; use one of {', '.join(STRATEGIES)}, or remove strategy= to average the "
            "gradients in every step"
        )
    current()  # Strategies need hvd.init(), which sharding alone does not.
    return Rounds(chosen, parse_gradient_compression(compression), function)


def worker_mesh(mesh: Mesh) -> Mesh:
    """Return a mesh of only this rank's replica, within which a step communicates. Collective.

    ``data_rank`` stays that of the whole job, so that the workers draw different random numbers.
    """
    shards = np.moveaxis(mesh.ranks, 2, -1).reshape(-1, mesh.shard_size)
    own = mesh._replace(data=add_partition(shards.tolist()), data_size=mesh.shard_size)
    vars(own).update(vars(mesh), ranks=mesh.ranks[mesh.replica_rank][None])
    own._all = add_partition(mesh.ranks.reshape(mesh.replica_size, -1).tolist())
    return own


class Workers:
    """Connects the shards of a model with those of the other workers, and wraps its optimizers."""

    def __init__(self, model: torch.nn.Module, ranks: Any, rounds: Rounds):
        """Attach the strategy to a sharded model. Collective: every rank must call it.

        Args:
            ranks: The global ranks, with the workers in the first dimension.

        Raises:
            MismatchError: The workers have different models.
        """
        comm, rows = current().comm, np.asarray(ranks).reshape(len(ranks), -1)
        self.rounds = rounds
        self._model = model
        self._number, self._count = int(np.argwhere(rows == comm.rank)[0, 0]), len(rows)
        self._process_set = add_partition(rows.T.tolist())
        shards = check_parameters(self._process_set.group(), describe_shards(model))
        # A strategy's per-rank state is flat, so it fits only if every rank has the same shards as
        # when it was saved. With a digest of the whole job, all ranks come to the same conclusion.
        own = xxhash.xxh32_intdigest(f"{comm.rank} {self._number} {shards}".encode())
        digest = int(comm.allreduce(np.array([own], np.int64), Op.SUM)[0])
        self._layout = f", in workers of {plural(rows.shape[1], 'rank')} (layout {digest:x})"
        # Attributes of the parameters would not survive `to_empty`, so FSDP is asked for them.
        self._groups = shard_groups(model)
        vars(model)["_hpc_dl_workers"] = self
        _live.add(self)
        _guard_all_optimizers()

    def names(self) -> dict[int, str]:
        """Return the names of the model's sharded parameters, by their ids."""
        return {
            id(p): name
            for group in self._groups
            for name, p in zip(group.names, group.shards, strict=True)
        }

    def wrap(
        self, optimizer: torch.optim.Optimizer, named: NamedParameters, given: Sequence[str]
    ) -> Any:
        """Wrap an optimizer of the model with its strategy.

        Args:
            given: The options of ``DistributedOptimizer`` that the script has set.

        Raises:
            OptionError: An option is set, or the optimizer also trains other parameters.
        """
        strategy, compression, function = self.rounds
        if given:
            raise OptionError(
                f"DistributedOptimizer({given[0]}=...): {function}(strategy={strategy.name!r}) has "
                "already determined how this model is synchronized; remove the option"
            )
        names = self.names()
        for name, p in named:
            if p.requires_grad and id(p) not in names:
                raise OptionError(
                    f"the parameter {name!r} is not among those that {function}(strategy="
                    f"{strategy.name!r}) has sharded; give it a separate optimizer"
                )
        named = [(names.get(id(p), name), p) for name, p in named]
        wrapped = wrap_with_strategy(
            optimizer, named, strategy, compression, self._process_set, self._layout, self._model
        )
        reference = weakref.ref(wrapped)

        def weights_differ() -> bool:
            alive = reference()
            return alive is not None and not alive._strategy_session.finished

        for _, p in named if self._count > 1 else ():
            setattr(p, WORKER, Worker(self._number, self._count, weights_differ))
        return wrapped


def find_workers(parameters: Iterable[torch.Tensor]) -> Workers | None:
    """Return the workers of the first of some parameters that has a strategy, if any has."""
    owners = {key: workers for workers in _live for key in workers.names()}
    return next((owners[id(p)] for p in parameters if id(p) in owners), None)


@cache
def _guard_all_optimizers() -> RemovableHandle:
    """Check each optimizer in its steps, since it is created after the model is sharded."""
    return register_optimizer_step_pre_hook(_check_wrapped)


def _check_wrapped(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    if not _live or hasattr(optimizer, "_strategy_session"):
        return
    workers = find_workers(p for group in optimizer.param_groups for p in group["params"])
    if workers is not None:
        strategy, _, function = workers.rounds
        raise HpcDlError(
            f"after {function}(strategy={strategy.name!r}), the optimizer synchronizes the "
            f"workers, but this {type(optimizer).__name__} is not wrapped, so each would train its "
            "own model. Write optimizer = hvd.DistributedOptimizer(optimizer), and step the result"
        )
