"""Replicated optimizer shards for elastic PyTorch jobs; see ``hpc_dl.sync.zero.replicas``."""

from collections.abc import Collection, Mapping, MutableMapping, Sequence
from typing import Any, NamedTuple

import torch

from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import host_view, is_host_device, torch_view
from hpc_dl.errors import UnsupportedError
from hpc_dl.sync.zero.partition import RowShard
from hpc_dl.sync.zero.replicas import Division, Replicas, RowRange
from hpc_dl.sync.zero.scope import Scope
from hpc_dl.torch.zero.parameters import (
    ParameterShard,
    ShardedParameters,
    cut,
    loaded,
    moved_to,
    shared_entries,
)
from hpc_dl.world import Group

State = dict[str, Any]
#: The key under which state entries that belong to no parameter are sent with each shard.
_SHARED = "hpc_dl.shared"


class ElasticParameters(ShardedParameters):
    """Sharded parameters of an elastic job: each rank updates its shards and its replicas."""

    is_replicated = True

    def __init__(
        self,
        group: Group,
        scope: Scope,
        names: Mapping[torch.Tensor, str],
        state: MutableMapping[torch.Tensor, State],
    ):
        """Create an empty collection; see ``ShardedParameters``.

        Args:
            state: The optimizer's ``state``.
        """
        super().__init__(group, scope, names)
        self._state = state
        self._batches: list[list[torch.Tensor]] = []
        """The parameters of each call of ``take``, which are sharded together."""
        self._parameters: list[torch.Tensor] = []
        self._held: dict[torch.Tensor, dict[int, ParameterShard]] = {}
        """All shards that this rank updates, by parameter and partition."""
        self._replicas = Replicas(group, self._label, self)
        self.weights.senders = self._replicas.senders

    def take(self, groups: Sequence[State], state: dict[torch.Tensor, Any]) -> None:
        """Shard additional parameter groups; see ``ShardedParameters``."""
        self._batches.append([p for group in groups for p in group["params"]])
        self._parameters += self._batches[-1]
        super().take(groups, state)

    def _divide_all(self, ranks: int) -> dict[torch.Tensor, tuple[RowShard, ...]]:
        divided = [self._divide(batch, ranks) for batch in self._batches]
        return {p: rows for batch in divided for p, rows in batch.items()}

    @property
    def _ranks(self) -> int:
        return self._replicas.ranks

    def _cut(self, rows: Mapping[torch.Tensor, Sequence[RowShard]]) -> None:
        parts = self._replicas.parts
        self._shards = None
        for p, everyone in rows.items():
            self._held[p] = {part.rank: cut(p, part) for part in everyone if part.rank in parts}
            if parts and parts[0] in self._held[p]:
                self.pieces[p] = self._held[p][parts[0]]

    def held(self, p: torch.Tensor) -> Sequence[ParameterShard]:
        """Return this rank's shards of a parameter, including replicas."""
        return list(self._held[p].values())

    def count_update(self) -> None:
        """Count an optimizer step."""
        self._replicas.count_update()

    # --- membership changes ---------------------------------------------------------

    def follow_ranks(self, leaving: Collection[int] = ()) -> None:
        """Reshard the state if the membership has changed; see ``Replicas``."""
        self._replicas.follow_ranks(leaving)

    def forget_state(self) -> None:
        """Discard the state before another is loaded. Collective: every rank must call it."""
        self._replicas.restart()
        self._take_parts()

    def _take_parts(self) -> None:
        """Create the shards of this rank's partitions, without any state."""
        self.weights.wait()
        self.rows = self._divide_all(self._ranks)
        self.pieces.clear()
        self._held.clear()
        self._state.clear()
        self._cut(self.rows)
        self.weights.divide(self.rows, self._ranks)

    def divide(self, ranks: int) -> Division:
        """Return the shards of all parameters for a world size."""
        return [*self._divide_all(ranks).values()]

    def read(self, segment: RowRange) -> Any:
        """Return the picklable state of rows within one of this rank's shards."""
        for piece in self.held(self._parameters[segment.number]):
            if piece.rows.start <= segment.first < piece.rows.stop:
                inside = slice(segment.first - piece.rows.start, segment.stop - piece.rows.start)
                state = self._state.get(piece.values, {})
                packed = {key: _packed(value, piece, inside) for key, value in state.items()}
                shared = shared_entries(self._state)
                return {**packed, _SHARED: shared} if shared else packed
        raise AssertionError(segment)

    def adopt(self, states: Mapping[RowRange, Sequence[Any]]) -> None:
        """Switch to the new shards, with the state that was received for them."""
        self._take_parts()
        for number, p in self.numbered():
            for piece in self.held(p):
                found = states[RowRange(number, piece.rows.start, piece.rows.stop)]
                if found and found[0]:
                    state = self._state[piece.values] = _assembled(found, piece.values)
                    self._state.update(loaded(state.pop(_SHARED, {})))

    # --- in-memory snapshots --------------------------------------------------------

    def state_here(self) -> State:
        """Return the state of this rank's shards and replicas, without copying its tensors."""
        states = {
            (number, part): self._state[piece.values]
            for number, p in self.numbered()
            for part, piece in self._held[p].items()
            if piece.values in self._state
        }
        replicas = self._replicas
        return {
            "placement": replicas.placement,
            "updates": replicas.updates,
            "states": states,
            "shared": shared_entries(self._state),
        }

    def load_state_here(self, saved: State) -> None:
        """Roll back to a state that ``state_here`` returned on this rank."""
        self._replicas.placement, self._replicas.updates = saved["placement"], saved["updates"]
        self._take_parts()
        self._state.update(saved["shared"])
        for number, p in self.numbered():
            for part, piece in self._held[p].items():
                if (number, part) in saved["states"]:
                    self._state[piece.values] = saved["states"][number, part]

    # --- gradients ------------------------------------------------------------------

    def set_gradients(self, gradients: Mapping[torch.Tensor, torch.Tensor | None]) -> None:
        """Attach views of full gradients to this rank's shards.

        Raises:
            UnsupportedError: A gradient is sparse.
        """
        for p, gradient in gradients.items():
            if gradient is not None and gradient.is_sparse:
                raise UnsupportedError(
                    f"the gradient of {self.names[p]!r} is sparse, which shard=... does not "
                    "support; pass sparse_as_dense=True to DistributedOptimizer, or sparse=False "
                    "to the layer"
                )
        super().set_gradients(gradients)


class _Packed(NamedTuple):
    """A state tensor, serialized for another rank."""

    data: Array
    dtype: torch.dtype
    shape: tuple[int, ...]
    is_cut: bool
    """Whether it is sharded by rows, like the parameter."""
    on_host: bool


def _packed(value: Any, piece: ParameterShard, rows: slice) -> Any:
    """Serialize a value in a shard's state. A tensor of the shard's shape is sliced to ``rows``."""
    if type(value) is not torch.Tensor:  # Only unsplit parameters have containers and subclasses.
        return moved_to(value, "cpu")
    is_cut = value.ndim > 0 and value.shape == piece.values.shape
    part = (value[rows] if is_cut else value).detach().cpu().contiguous()
    data = host_view(part.view(-1).view(torch.uint8))
    return _Packed(data, part.dtype, tuple(part.shape), is_cut, is_host_device(value.device))


def _assembled(states: Sequence[State], values: torch.Tensor) -> State:
    """Assemble the state of the shard ``values`` from the states of its consecutive row ranges."""
    joined = dict(states[0])
    for key, value in states[0].items():
        if isinstance(value, _Packed):
            device = torch.device("cpu") if value.on_host else values.device
            joined[key] = _tensor(value).to(device, copy=True)
            if value.is_cut:  # Fused optimizers need the strides of the parameter.
                whole = torch.empty_like(values, dtype=value.dtype, device=device)
                rows = [_tensor(state[key]) for state in states]
                joined[key] = whole.detach().copy_(torch.cat(rows))
        elif key != _SHARED:
            joined[key] = moved_to(loaded(value), values.device)
    return joined


def _tensor(packed: _Packed) -> torch.Tensor:
    flat: torch.Tensor = torch_view(packed.data)
    return flat.view(packed.dtype).view(packed.shape)
