"""Replicated optimizer shards for elastic Keras jobs; see ``hpc_dl.sync.zero.replicas``."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import keras
import numpy as np

from hpc_dl.keras import backend
from hpc_dl.keras.server_optimizer import apply_arrays
from hpc_dl.keras.zero.updates import ShardedUpdates
from hpc_dl.keras.zero.weights import VariableShard
from hpc_dl.sync.options import GradientOptions
from hpc_dl.sync.zero.replicas import Division, Placement, Replicas, RowRange
from hpc_dl.training.keras_api import step_counter


class ElasticUpdates(ShardedUpdates):
    """Sharded updates of an elastic job: each rank updates its shards and its replicas.

    The update runs in Python, because a TensorFlow graph would keep the old slots after resharding.
    """

    def __init__(
        self,
        optimizer: Any,
        options: GradientOptions,
        elementwise: bool,
        is_local: Callable[[Any], bool],
        label: str,
    ):
        """Shard the optimizer; see ``ShardedUpdates``."""
        self.options, self._copies = options, list[_Copy]()
        self._replicas = Replicas(options.process_set.group(), label, self)
        super().__init__(optimizer, options, elementwise, is_local, label)
        self._weights.follow(self._replicas)

    @property
    def _ranks(self) -> int:
        return self._replicas.ranks

    @property
    def _place(self) -> int:
        return next(iter(self._replicas.parts), -1)

    def build(self, variables: Sequence[Any]) -> None:
        """Shard the variables, and create the slots of this rank's shards and replicas."""
        if self._optimizer.built:
            return
        super().build(variables)
        with backend.outside_graph():
            self._copies = [_Copy(self, part, variables) for part in self._replicas.parts[1:]]
        self.slots.copies = [copy.slots for copy in self._copies]

    def apply(self, grads: Sequence[Any], trainable_variables: Iterable[Any] | None = None) -> None:
        """Update this rank's shards and replicas, and all-gather; see ``ShardedUpdates``."""
        optimizer, grads = self._optimizer, list(grads)
        variables = list(
            optimizer._trainable_variables if trainable_variables is None else trainable_variables
        )
        if backend.is_traced():
            from hpc_dl.keras.in_graph import step_on_host

            step = partial(apply_arrays, self.apply, variables=variables)
            backend.without_autograph(step_on_host)(step, grads, variables)
            return
        self.follow_ranks()
        self._compare_once()
        self._weights.prepare(self._updated_parts())
        self._replicas.count_update()
        for copy in self._copies:
            copy.follow_options()
            copy.apply(grads, variables)
        super().apply(grads, variables)

    def _updated_parts(self) -> list[VariableShard]:
        copied = [part for copy in self._copies for part in copy._all_parts() if part.rows]
        return [*self._all_parts(), *copied]

    def gather_during_forward(self, model: Any) -> None:
        """Do nothing: a step's all-gather must complete before the membership can change."""

    def _compare_once(self) -> None:
        if self._replicas.updates == 0:  # Ranks that are admitted later receive the weights.
            super()._compare_once()

    def finalize_variable_values(self, var_list: Sequence[Any]) -> None:
        """Set the variables to their moving averages; see ``ShardedUpdates``."""
        self.follow_ranks()
        if self._optimizer.use_ema and self._optimizer.built:
            self._weights.prepare(self._updated_parts())
            for copy in self._copies:
                copy.finalize_variable_values(var_list)
        super().finalize_variable_values(var_list)

    # --- membership changes ---------------------------------------------------------

    def follow_ranks(self, leaving: Collection[int] = ()) -> None:
        """Reshard the state if the membership has changed; see ``Replicas``."""
        if self._optimizer.built:
            self._replicas.follow_ranks(leaving)

    def divide(self, ranks: int) -> Division:
        """Return the shards of all variables for a world size."""
        return self._divide(ranks)

    def read(self, segment: RowRange) -> Any:
        """Return the slot values of rows within one of this rank's shards."""
        for updates in (self, *self._copies):
            part = updates._all_parts()[segment.number]
            if part.mine is not None and part.mine.first <= segment.first < part.mine.stop:
                first, stop = (x - part.mine.first for x in (segment.first, segment.stop))
                slots = updates.slots.by_part().get(id(part), [])
                arrays = [np.array(backend.to_numpy(slot)) for slot in slots]
                return [x[first:stop] if _has_rows(x, part) else x for x in arrays]
        raise AssertionError(segment)

    def adopt(self, states: Mapping[RowRange, Sequence[Any]]) -> None:
        """Switch to the new shards, with the slot values that were received for them."""
        self._build_again()
        for updates in (self, *self._copies):
            slots = updates.slots.by_part()
            for number, part in enumerate(updates._all_parts()):
                if part.mine is None:
                    continue
                found = states[RowRange(number, part.mine.first, part.mine.stop)]
                for place, slot in enumerate(slots.get(id(part), [])):
                    arrays = [arrays[place] for arrays in found]
                    slot.assign(np.concatenate(arrays) if _has_rows(slot, part) else arrays[0])

    # --- in-memory snapshots --------------------------------------------------------

    def state_methods(self, optimizer: Any) -> dict[str, Any]:
        """Return the methods to add to the optimizer, for saving and for resharding."""
        return {
            **super().state_methods(optimizer),
            "is_replicated": True,
            "follow_ranks": self.follow_ranks,
            "state_here": self.state_here,
            "load_state_here": self.load_state_here,
        }

    def state_here(self) -> dict[str, Any]:
        """Return the state of this rank's shards and replicas, without copying its variables."""
        members, replicas = self._replicas.placement
        return {
            "placement": [list(members), list(replicas)],
            "updates": self._replicas.updates,
            "slots": [
                [slot.variable for slot in updates.slots.all()]
                for updates in (self, *self._copies)
                if self._optimizer.built
            ],
        }

    def load_state_here(self, saved: Mapping[str, Any]) -> None:
        """Roll back to a state that ``state_here`` returned on this rank."""
        members, replicas = saved["placement"]
        self._replicas.placement = Placement(tuple(members), tuple(replicas))
        self._replicas.updates = saved["updates"]
        if not self._optimizer.built:
            return
        self._build_again()
        for updates, values in zip((self, *self._copies), saved["slots"], strict=False):
            for slot, value in zip(updates.slots.all(), values, strict=True):
                slot.variable.assign(value)


class _Copy(ShardedUpdates):
    """Updates the replica of another rank's partition, with a separate copy of the optimizer."""

    def __init__(self, owner: ElasticUpdates, part: int, variables: Sequence[Any]):
        """Copy the optimizer, without its state.

        Args:
            owner: Updates this rank's own partition.
            part: The index of the replicated partition.
            variables: All trainable variables.
        """
        self._owner = owner
        self._part = part
        original = owner._optimizer
        optimizer = type(original).from_config(original.get_config())
        excluded = {k: v for k, v in vars(original).items() if k.startswith("_exclude_from")}
        vars(optimizer).update(excluded)
        super().__init__(
            optimizer, owner.options, owner._elementwise, owner._is_local, owner._label
        )
        self._weights, self._compares = _OnlyCut(owner._weights), False
        with keras.name_scope(optimizer.name):
            self.build(variables)
        step_counter(optimizer).assign(step_counter(original))

    @property
    def _ranks(self) -> int:
        return self._owner._ranks

    @property
    def _place(self) -> int:
        return self._part

    def follow_options(self) -> None:
        """Copy the learning rate, and any other options that the script may have changed."""
        own, theirs = vars(self._optimizer), vars(self._owner._optimizer)
        own["_learning_rate"] = theirs["_learning_rate"]
        plain = (bool, int, float, type(None))
        own.update({k: v for k, v in theirs.items() if k in own and type(v) in plain})


class _OnlyCut:
    """``ShardedWeights`` for a replica: creates shards, and leaves the all-gather to the owner."""

    def __init__(self, weights: Any):
        self.cut = weights.cut
        self.in_background = False

    def _do_nothing(self, *arguments: Any, **options: Any) -> None:
        pass

    follow = divide = prepare = gather = check_received = wait = _do_nothing


def _has_rows(slot: Any, part: VariableShard) -> bool:
    """Return whether a slot is sharded by rows, like its variable."""
    shape = tuple(slot.shape)
    return len(shape) > 0 and shape == tuple(part.own.shape)
