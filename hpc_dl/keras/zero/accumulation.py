"""Gradient accumulation for Keras with ``shard="gradients"``: each rank keeps only its shards."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from hpc_dl.comm import Op
from hpc_dl.comm.protocol import Array
from hpc_dl.keras.accumulation import Accumulation, AccumulationState, Accumulator, BackwardPasses
from hpc_dl.keras.zero.updates import ShardedUpdates
from hpc_dl.keras.zero.weights import VariableShard


class RowAccumulation(Accumulation):
    """Accumulates the shards of gradients that have already been reduced.

    Its saved state has the format of full, unreduced gradients, as in all other checkpoints.
    """

    def __init__(self, passes: BackwardPasses, op: Op, sharded: ShardedUpdates, ranks: int):
        super().__init__(passes, op)
        self._sharded, self._parts = sharded, list[VariableShard]()
        self._share = ranks if op is Op.AVERAGE else 1
        """Saved rows are multiplied by this, so that averaging the ranks' states restores them."""
        self._totals: Sequence[Array] = ()
        """The loaded states, reduced over the ranks."""

    def _make(self, variables: Sequence[Any]) -> Accumulator:
        self._parts = [self._sharded.part_of(variable) for variable in variables]
        return Accumulator(variables, *self.passes, like=[part.own for part in self._parts])

    def load(self, states: Sequence[AccumulationState], rank: int, size: int) -> None:
        """Load the saved states of all ranks; see ``Accumulation``."""
        combine = np.mean if self._op is Op.AVERAGE else np.sum
        by_variable = zip(*(state.sums for state in states), strict=True)
        share = self._share if size == 1 else 1  # A single state is this rank's own snapshot.
        self._totals = [(combine(x, axis=0) / share).astype(x[0].dtype) for x in by_variable]
        super().load(states, rank, size)

    def _to_accumulator(self, state: AccumulationState) -> AccumulationState:
        found = zip(self._parts, self._totals, state.sums, strict=False)  # none between steps
        self._totals = ()
        return state._replace(sums=tuple(p.of(all_) if p.rows else own for p, all_, own in found))

    def _from_accumulator(self, state: AccumulationState) -> AccumulationState:
        pairs = zip(self._parts, state.sums, strict=False)
        return state._replace(sums=tuple(self._whole(part, rows) for part, rows in pairs))

    def _whole(self, part: VariableShard, rows: Array) -> Array:
        """Pad a shard to the variable's full shape, with zeros for the rows of other ranks."""
        if not part.rows:
            return rows
        whole = np.zeros(tuple(part.whole.shape), rows.dtype)
        if part.mine is not None:
            np.atleast_1d(whole)[part.mine.first : part.mine.stop] = rows * self._share
        return whole
