"""Horovod's elastic API for PyTorch, available as ``hvd.elastic``."""

import copy
import itertools
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Sized
from typing import Any, SupportsInt

import torch

from hpc_dl.checkpoint.parts.base import load_train_mode, with_train_mode
from hpc_dl.torch.functions import broadcast_parameters, broadcast_state_dict, is_sharded
from hpc_dl.torch.parameters import keeping_state_dtypes
from hpc_dl.world import allgather_object, broadcast_object, global_process_set, rank, size
from hpc_dl.world.elastic import HostsUpdatedInterrupt, ObjectState, State, run

__all__ = ["ElasticSampler", "HostsUpdatedInterrupt", "ObjectState", "State", "TorchState", "run"]


class TorchState(ObjectState):
    """PyTorch training state that ``hvd.elastic.run`` restores and synchronizes across ranks.

    Every argument becomes an attribute. Objects with ``state_dict`` and ``load_state_dict``, such
    as modules, optimizers, schedulers and an ``ElasticSampler``, are saved and loaded through these
    methods. ``commit()`` keeps its copy of each tensor on that tensor's device.

    Args:
        model: A module, or None.
        optimizer: An optimizer, or None.
        **kwargs: Further stateful objects, and picklable values such as the epoch number.
    """

    def __init__(
        self,
        model: torch.nn.Module | None = None,
        optimizer: torch.optim.Optimizer | None = None,
        **kwargs: Any,
    ):
        given = {"model": model, "optimizer": optimizer, **kwargs}
        stateful = {name: value for name, value in given.items() if _has_state(value)}
        self._saved_parts: dict[str, Any] = dict.fromkeys(stateful)
        self._saved_rank_states: dict[str, Callable[[], Any]] = {}
        self._commits = -1
        """The number of saves since the first ``sync``, or -1 before it. It identifies the ranks
        with the newest state.
        """
        super().__init__(**{k: value for k, value in given.items() if k not in stateful})
        for name, value in stateful.items():
            setattr(self, name, value)

    def __setattr__(self, name: str, value: object) -> None:
        super().__setattr__(name, value)
        if name in vars(self).get("_saved_parts", ()):
            self._save_part(name)

    @property
    def is_divided(self) -> bool:
        return any(_is_divided(getattr(self, name)) for name in self._saved_parts)

    def hand_over(self, leaving: Collection[int]) -> None:
        for name in self._saved_parts:
            if _is_divided(part := getattr(self, name)):
                part.follow_ranks(leaving)

    def _save_part(self, name: str) -> None:
        part = getattr(self, name)
        state = part.state_here() if _is_divided(part) else part.state_dict()
        self._saved_rank_states[name] = _rank_snapshot(part)
        self._saved_parts[name] = _copied(with_train_mode(part, state), self._saved_parts[name])

    def save(self) -> None:
        """Copy the state in memory."""
        if self._commits >= 0:
            self._commits += 1
        for name in self._saved_parts:
            self._save_part(name)
        super().save()

    def restore(self) -> None:
        """Roll back to the last saved state."""
        for name, saved in self._saved_parts.items():
            state, of_rank = _copied((saved, self._saved_rank_states[name]()))
            _load(getattr(self, name), state, [of_rank], 0, 1)
        super().restore()

    def sync(self) -> None:
        """Broadcast the state from rank 0 and save it. Collective: every rank must call it."""
        commits = allgather_object(self._commits)
        for name in self._saved_parts:
            self._sync_part(getattr(self, name), commits)
        super().sync()
        self._commits = max(commits[0], 0)
        self.save()

    def _sync_part(self, part: Any, commits: Sequence[int]) -> None:
        if isinstance(part, torch.nn.Module):
            broadcast_parameters(part.state_dict(), root_rank=0)
            return
        if _is_divided(part):
            part.follow_ranks()
            part.load_group_options(broadcast_object(part.group_options()))
            state = part.state_here()
        elif isinstance(part, torch.optim.Optimizer):
            state = broadcast_state_dict(part, 0, global_process_set)
        else:
            state = broadcast_object(with_train_mode(part, part.state_dict()))
        # New ranks, and ranks that have rolled back further, have no per-rank state for this
        # commit.
        states = allgather_object(_rank_state(part))
        of_ranks = [s for s, n in zip(states, commits, strict=True) if n == commits[0]]
        _load(part, state, of_ranks, rank(), size())

    def reset(self) -> None:
        """Repartition every ``ElasticSampler`` after the world size has changed."""
        for name in self._saved_parts:
            if isinstance(sampler := getattr(self, name), ElasticSampler):
                sampler.reset()


def _has_state(value: object) -> bool:
    return hasattr(value, "state_dict") and hasattr(value, "load_state_dict")


def _is_divided(part: object) -> bool:
    """Return whether an object is a sharded optimizer whose shards are replicated."""
    return is_sharded(part) and part.is_replicated


def _rank_state(part: Any) -> Any:
    """Return an object's per-rank state, such as its compression residuals."""
    return part.rank_state() if hasattr(part, "rank_state") else None


def _rank_snapshot(part: Any) -> Callable[[], Any]:
    """Capture ``_rank_state``, if possible on the device: only a restore needs it on the host."""
    if hasattr(part, "rank_snapshot"):
        snapshot: Callable[[], Any] = part.rank_snapshot()
        return snapshot
    state = _copied(_rank_state(part))
    return lambda: state


def _load(part: Any, state: Any, of_ranks: Sequence[Any], own: int, ranks: int) -> None:
    """Load a shared state and the per-rank states into this rank's object."""
    if hasattr(part, "load_rank_states"):
        part.load_rank_states(of_ranks, own, ranks)  # before the state, which would drop residuals
    if _is_divided(part):
        part.load_state_here(state)
    else:
        with keeping_state_dtypes():
            part.load_state_dict(state)
    load_train_mode(part, state)


@torch.no_grad()
def _copied(value: Any, before: Any = None) -> Any:
    """Deep-copy a nested state, reusing the tensors of the previous copy where they fit."""
    if isinstance(value, torch.Tensor):
        if (
            isinstance(before, torch.Tensor)
            and before.shape == value.shape
            and before.dtype == value.dtype
            and before.device == value.device
        ):
            return before.copy_(value)
        return value.detach().clone()
    if isinstance(value, dict):
        copied = copy.copy(value)  # Modules keep the version of their state as an attribute.
        old = before if isinstance(before, dict) else {}
        copied.update({key: _copied(entry, old.get(key)) for key, entry in value.items()})
        return copied
    if type(value) in (list, tuple):
        matches = type(before) is type(value) and len(before) == len(value)
        rest = before if matches else [None] * len(value)
        return type(value)(_copied(*pair) for pair in zip(value, rest, strict=True))
    return copy.deepcopy(value)


class ElasticSampler(torch.utils.data.Sampler[int]):
    """Distributed sampler that repartitions the unprocessed samples when the ranks change.

    Pass it to the ``DataLoader`` and to ``TorchState``, call ``record_batch`` after each step, and
    call ``set_epoch`` at the end of each epoch. Every rank gets the same number of samples, so a
    few may be repeated at the end of an epoch.

    Args:
        dataset: A dataset of constant length.
        shuffle: Whether to shuffle the samples in each epoch.
        seed: The seed for shuffling. It must be the same on all ranks.
    """

    def __init__(self, dataset: Sized, shuffle: bool = True, seed: int = 0):
        self.dataset = dataset
        self.shuffle = shuffle
        self.seed = seed
        self.epoch = 0
        self.processed_num = 0
        self.processed_indices: set[int] = set()
        """The samples that this rank has passed to ``record_indices``."""
        self.reset()

    def set_epoch(self, epoch: int) -> None:
        """Start an epoch, and forget the samples recorded so far."""
        self.epoch, self.processed_num = epoch, 0
        self.processed_indices = set()
        self.reset()

    def record_batch(self, batch_idx: int, batch_size: int) -> None:
        """Record that every rank has processed its next batch.

        Args:
            batch_idx: Ignored; accepted for compatibility with Horovod.
            batch_size: The number of samples per rank.
        """
        self.processed_num += batch_size * self.num_replicas

    def record_indices(self, indices: Iterable[SupportsInt]) -> None:
        """Record the indices of samples that this rank has processed."""
        self.processed_indices.update(map(int, indices))

    def state_dict(self) -> dict[str, int]:
        """Return the epoch, and how many of its samples were recorded by ``record_batch``."""
        return {"epoch": self.epoch, "processed_num": self.processed_num}

    def load_state_dict(self, state_dict: Mapping[str, int]) -> None:
        """Load the sampler's state, and repartition the remaining samples."""
        self.epoch, self.processed_num = state_dict["epoch"], state_dict["processed_num"]
        self.reset()

    def rank_state(self) -> list[int]:
        """Return the indices that this rank has passed to ``record_indices``."""
        return sorted(self.processed_indices)

    def load_rank_states(self, states: Sequence[Sequence[int]], rank: int, size: int) -> None:
        """Exclude the indices that any rank has recorded."""
        self.processed_indices = set().union(*states)

    def reset(self) -> None:
        """Partition the remaining samples among the current ranks."""
        self.num_replicas, self.rank = size(), rank()
        order = list(range(len(self.dataset)))
        if self.shuffle:
            generator = torch.Generator().manual_seed(self.seed + self.epoch)
            order = torch.randperm(len(order), generator=generator).tolist()
        rest = order[self.processed_num :]
        self.remaining_indices = [i for i in rest if i not in self.processed_indices]
        self.num_samples = math.ceil(len(self.remaining_indices) / self.num_replicas)
        self.total_size = self.num_samples * self.num_replicas

    def __iter__(self) -> Iterator[int]:
        """Yield the indices of this rank's samples."""
        whole = itertools.islice(itertools.cycle(self.remaining_indices), self.total_size)
        return itertools.islice(whole, self.rank, None, self.num_replicas)

    def __len__(self) -> int:
        """Return the number of samples that this rank gets."""
        return self.num_samples
