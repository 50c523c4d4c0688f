"""Save, load and consolidate the slot variables of a sharded Keras optimizer."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import StoredTensor, TensorShard, read_box
from hpc_dl.core.arrays.convert import is_keras_variable
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.keras import backend
from hpc_dl.keras.zero.weights import VariableShard
from hpc_dl.world import Group
from hpc_dl.world.collectives import gather_objects


class Slot(NamedTuple):
    """An optimizer variable, described as if it were unsharded. Implements ``SlotOfRanks``."""

    variable: Any
    part: VariableShard | None
    """The shard that it belongs to; None for optimizer-wide state, such as the step count."""
    copies: "tuple[Slot, ...]" = ()
    """The corresponding variable of each optimizer that updates a replica."""

    @property
    def path(self) -> str:
        """The name of the variable, the same with and without sharding."""
        return str(self.variable.path)

    @property
    def dtype(self) -> Any:
        """The data type of the variable."""
        return self.variable.dtype

    @property
    def shape(self) -> tuple[int, ...]:
        """The unsharded shape.

        Raises:
            AttributeError: The slot is on another rank, and its shape differs from its variable's.
        """
        shape = tuple(map(int, self.variable.shape))
        if self.part is not None and shape == tuple(map(int, self.part.own.shape)):
            return tuple(map(int, self.part.whole.shape))
        if not self.is_here:
            raise AttributeError("only the rank that has it knows its shape")
        return shape

    @property
    def is_everywhere(self) -> bool:
        """Whether every rank has the full slot."""
        return self.part is None or not self.part.rows

    @property
    def is_here(self) -> bool:
        """Whether this rank has the slot, or a shard of it."""
        return self.part is None or self.part.is_here

    @property
    def offsets(self) -> tuple[int, ...] | None:
        """The offsets of this rank's shard; None if it has the full slot, or nothing of it."""
        part = self.part
        if part is None or part.mine is None or not part.is_cut:
            return None
        if tuple(self.variable.shape) != tuple(part.own.shape):
            return None  # such as one scalar per variable
        return (part.mine.first, *(0 for _ in self.shape[1:]))

    def own(self) -> Any:
        """Return this rank's data: the variable, a ``TensorShard``, or None if it has none."""
        if self.offsets is not None:
            return TensorShard(self.variable, self.offsets, self.shape)
        return self.variable if self.is_here else None

    def assign(self, value: Any) -> None:
        """Assign this rank's rows from a full value, which may be a ``StoredTensor``."""
        for copy in self.copies:
            copy.assign(value)
        if not self.is_here:
            return
        if self.offsets is not None:
            value = read_box(value, self.offsets, tuple(map(int, self.variable.shape)))
        self.variable.assign(value.read() if isinstance(value, StoredTensor) else value)


class Slots:
    """The slots of one sharded optimizer, and the shards that they belong to."""

    def __init__(self, optimizer: Any, group: Group, label: str):
        self._optimizer = optimizer
        self._group = group
        self._label = label
        self._owners: dict[int, VariableShard] = {}
        self._variables: list[Any] = []
        """The variables of the optimizer, once it is built."""
        self._places: dict[int, int] = {}
        """The index of each variable, by its ``id``."""
        self.copies: Sequence[Slots] = ()
        """The slots of the optimizers that update replicas. Loading assigns these, too."""
        self._collected: dict[int, Array] = {}
        """The full values that ``consolidate`` has gathered, by the ``id`` of their variable."""

    def assign_owners(self, parts: Sequence[VariableShard]) -> None:
        """Match each slot with the shard that it belongs to.

        Keras optimizers keep their slots in lists, in the order of the variables.

        Raises:
            UnsupportedError: A custom optimizer keeps its slots elsewhere.
        """
        self._owners = {
            id(slot): part
            for name, kept in vars(self._optimizer).items()
            if isinstance(kept, list | tuple) and len(kept) == len(parts)
            if name not in ("_variables", "_trainable_variables")
            for slot, part in zip(kept, parts, strict=True)
            if is_keras_variable(slot)
        }
        self._variables = list(self._optimizer.variables)
        self._places = {id(v): place for place, v in enumerate(self._variables)}
        for slot in self.all():
            if slot.part is None and len(slot.variable.shape):
                raise UnsupportedError(
                    f"{self._label}: {slot.variable.path!r} is in no list with an entry for each "
                    "variable, so it cannot be matched with a shard. Keep slots in such lists, "
                    "as add_optimizer_variables() returns them, or remove shard="
                )

    def all(self) -> list[Slot]:
        """Return the slots in the order of ``optimizer.variables``."""
        return [self.of(variable) for variable in self._optimizer.variables]

    def of(self, variable: Any) -> Slot:
        """Return the slot for a variable of the optimizer or of its ``LossScaleOptimizer``."""
        place = self._places.get(id(variable))
        copies = () if place is None else tuple(copy.at(place) for copy in self.copies)
        return Slot(variable, self._owners.get(id(variable)), copies)

    def at(self, place: int) -> Slot:
        """Return the slot with this index."""
        return self.of(self._variables[place])

    def by_part(self) -> dict[int, list[Any]]:
        """Return each shard's slots, keyed by its ``id``, in the same order on all ranks."""
        found: dict[int, list[Any]] = {}
        for variable in self._variables:
            if id(variable) in self._owners:
                found.setdefault(id(self._owners[id(variable)]), []).append(variable)
        return found

    def forget(self) -> None:
        """Discard the consolidated state, which a step invalidates."""
        self._collected = {}

    def consolidate(self, to: int) -> None:
        """Gather the full state on one rank. Collective: every rank must call it."""
        group, slots = self._group, self.all()
        own = [_describe(slot, group.comm.rank) for slot in slots]
        everyone = gather_objects(group, own)
        self.forget()
        for number, slot in enumerate(slots):
            shape = next((each[number] for each in everyone if each[number] is not None), None)
            if shape is None:
                continue  # Each rank has it.
            value = np.ascontiguousarray(backend.to_numpy(slot.variable))
            rows = value.reshape(-1).view(np.uint8)
            received = group.comm.allgather(rows if own[number] is not None else rows[:0])
            if group.comm.rank == to:
                whole = np.concatenate(received).view(value.dtype).reshape(shape)
                self._collected[id(slot.variable)] = whole

    def whole(self, variable: Any) -> Array:
        """Return the full value of an optimizer variable.

        Raises:
            UnsupportedError: The state has not been consolidated since the last step.
        """
        self.check_whole([variable])
        if self.of(variable).is_everywhere:
            return np.asarray(backend.to_numpy(variable))
        return self._collected[id(variable)]

    def check_whole(self, variables: Sequence[Any]) -> None:
        """Check that this rank has the full values of some optimizer variables.

        Raises:
            UnsupportedError: The state has not been consolidated since the last step.
        """
        here = self._collected
        if not all(self.of(v).is_everywhere or id(v) in here for v in variables):
            raise UnsupportedError(
                "each rank has only a shard of this optimizer's state (shard='optimizer'). Save "
                "the training run with a Checkpointer, or call optimizer.consolidate_state() on "
                "all ranks before saving the model on rank 0"
            )


def _describe(slot: Slot, rank: int) -> tuple[int, ...] | None:
    """Return a slot's full shape if this rank sends a shard of it, and otherwise None."""
    if slot.is_everywhere or not slot.is_here:
        return None
    assert slot.part is not None
    is_sent = slot.offsets is not None or slot.part.rows[0].rank == rank
    return slot.shape if is_sent else None


class WholeState:
    """Keras's saving and loading methods for a sharded optimizer.

    Files contain the full state, in the format of an unsharded optimizer.
    """

    def __init__(self, optimizer: Any, slots: Slots):
        """Wrap the optimizer that Keras saves, which may be a ``LossScaleOptimizer``."""
        self._optimizer = optimizer
        self._slots = slots

    def save_own_variables(self, store: Any) -> None:
        """Write the full state in Keras's format."""
        for number, variable in enumerate(self._optimizer.variables):
            store[str(number)] = self._slots.whole(variable)

    def check_saving(self, as_it_is: bool) -> None:
        """Check that the optimizer can be saved now.

        Args:
            as_it_is: Whether Keras writes the variables directly, without ``save_own_variables``.

        Raises:
            UnsupportedError: This rank has only a shard of the state.
        """
        variables = self._optimizer.variables
        if as_it_is and not all(self._slots.of(v).is_everywhere for v in variables):
            raise UnsupportedError(
                "an .h5 file would contain only this rank's shard of the optimizer state "
                "(shard='optimizer'); pass model.save() a path that ends with .keras, or "
                "include_optimizer=False"
            )
        self._slots.check_whole(variables)

    def load_own_variables(self, store: Any) -> None:
        """Load this rank's shard of a state that Keras has saved."""
        if len(store.keys()) != len(self._optimizer.variables):
            # Keras skips it with a warning, for example if the file has only the model's weights.
            type(self._optimizer).load_own_variables(self._optimizer, store)
            return
        self.set_weights([store[str(number)] for number in range(len(store.keys()))])

    def set_weights(self, weights: Sequence[Any]) -> None:
        """Load this rank's shard of a full state, given in the order of ``variables``.

        Raises:
            OptionError: The state belongs to a different optimizer.
        """
        slots = self.sharded_variables()
        if len(weights) != len(slots):
            raise OptionError(
                f"the state has {len(weights)} variables, and this optimizer {len(slots)}; build "
                "it for the same variables first: optimizer.build(model.trainable_variables)"
            )
        for slot, value in zip(slots, weights, strict=True):
            if hasattr(slot, "shape") and tuple(value.shape) != slot.shape:
                raise OptionError(
                    f"the state has {list(value.shape)} for {slot.path!r}, which is of shape "
                    f"{list(slot.shape)}; pass the state of an optimizer with the same variables"
                )
        self._slots.forget()
        for slot, value in zip(slots, weights, strict=True):
            slot.assign(value)

    def sharded_variables(self) -> list[Slot]:
        """Return the slots for a checkpoint, to which each rank writes its own shards."""
        return [self._slots.of(variable) for variable in self._optimizer.variables]
