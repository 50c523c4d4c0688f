"""The variables in which a sharded Keras optimizer has its state, as parts of whole ones."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import keras
import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import StoredTensor, TensorShard, read_box
from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.keras import backend
from hpc_dl.keras.zero.weights import VariableShard
from hpc_dl.world import Group
from hpc_dl.world.collectives import gather_objects


class Slot(NamedTuple):
    """A variable of an optimizer, seen as a whole; a ``SlotOfRanks`` for checkpoints."""

    variable: Any
    part: VariableShard | None
    """What it is for; None: it is for the whole optimizer, such as the number of steps."""
    copies: "tuple[Slot, ...]" = ()
    """The same variable of the optimizers that have copies of other ranks' parts."""

    @property
    def path(self) -> str:
        """The name of the variable, the same with and without sharding."""
        return str(self.variable.path)

    @property
    def dtype(self) -> Any:
        """The type of the variable."""
        return self.variable.dtype

    @property
    def shape(self) -> tuple[int, ...]:
        """Of the whole.

        Raises:
            AttributeError: it is on other ranks, and not of the shape of what it is for.
        """
        shape = tuple(map(int, self.variable.shape))
        if self.part is not None and shape == tuple(map(int, self.part.own.shape)):
            return tuple(map(int, self.part.whole.shape))
        if not self.is_here:
            raise AttributeError("only the rank that has it knows its shape")
        return shape

    @property
    def is_everywhere(self) -> bool:
        """Whether each rank has all of it."""
        return self.part is None or not self.part.rows

    @property
    def is_here(self) -> bool:
        """Whether this rank has it, or rows of it."""
        return self.part is None or self.part.is_here

    @property
    def offsets(self) -> tuple[int, ...] | None:
        """Where this rank's rows begin in the whole; None: it has all or none."""
        part = self.part
        if part is None or part.mine is None or not part.is_cut:
            return None
        if tuple(self.variable.shape) != tuple(part.own.shape):
            return None  # such as a number for each variable
        return (part.mine.first, *(0 for _ in self.shape[1:]))

    def own(self) -> Any:
        """Return what this rank has: the variable, or a ``TensorShard``; None: nothing."""
        if self.offsets is not None:
            return TensorShard(self.variable, self.offsets, self.shape)
        return self.variable if self.is_here else None

    def assign(self, value: Any) -> None:
        """Set this rank's rows from a whole value, which may be a ``StoredTensor``."""
        for copy in self.copies:
            copy.assign(value)
        if not self.is_here:
            return
        if self.offsets is not None:
            value = read_box(value, self.offsets, tuple(map(int, self.variable.shape)))
        self.variable.assign(value.read() if isinstance(value, StoredTensor) else value)


class Slots:
    """The state of one optimizer."""

    def __init__(self, optimizer: Any, group: Group, label: str):
        """Begin before the optimizer is built."""
        self._optimizer, self._group, self._label = optimizer, group, label
        self._owners: dict[int, VariableShard] = {}
        self._variables: list[Any] = []
        """Those of the optimizer, once it is built."""
        self._places: dict[int, int] = {}
        """The number of each."""
        self.copies: Sequence[Slots] = ()
        """Those of other optimizers of the same kind, which follow what is loaded."""
        self._collected: dict[int, Array] = {}
        """Whole values by variable, which ``consolidate`` has collected."""

    def assign_owners(self, parts: Sequence[VariableShard]) -> None:
        """Find out which variable each slot is for.

        Keras' optimizers keep slots in lists, in the order of the variables.

        Raises:
            UnsupportedError: a custom optimizer keeps them elsewhere.
        """
        self._owners = {
            id(slot): part
            for name, kept in vars(self._optimizer).items()
            if isinstance(kept, list | tuple) and len(kept) == len(parts)
            if name not in ("_variables", "_trainable_variables")
            for slot, part in zip(kept, parts, strict=True)
            if isinstance(slot, keras.Variable)
        }
        self._variables = list(self._optimizer.variables)
        self._places = {id(v): place for place, v in enumerate(self._variables)}
        for slot in self.all():
            if slot.part is None and len(slot.variable.shape):
                raise UnsupportedError(
                    f"{self._label}: {slot.variable.path!r} is in no list with an entry for each "
                    "variable, so the ranks do not know whose it is. Keep slots in such lists, as "
                    "add_optimizer_variables() returns them, or leave shard out"
                )

    def all(self) -> list[Slot]:
        """Return the variables of the optimizer, in its order."""
        return [self.of(variable) for variable in self._optimizer.variables]

    def of(self, variable: Any) -> Slot:
        """Return a variable of the optimizer, or of a ``LossScaleOptimizer`` around it."""
        place = self._places.get(id(variable))
        copies = () if place is None else tuple(copy.at(place) for copy in self.copies)
        return Slot(variable, self._owners.get(id(variable)), copies)

    def at(self, place: int) -> Slot:
        """Return the variable of the optimizer with this number."""
        return self.of(self._variables[place])

    def by_part(self) -> dict[int, list[Any]]:
        """Return the variables that are for each part, by its ``id``, in one order on all ranks."""
        found: dict[int, list[Any]] = {}
        for variable in self._variables:
            if id(variable) in self._owners:
                found.setdefault(id(self._owners[id(variable)]), []).append(variable)
        return found

    def forget(self) -> None:
        """Drop what ``consolidate`` has collected, which a step makes outdated."""
        self._collected = {}

    def consolidate(self, to: int) -> None:
        """Collect the whole state on one rank; all ranks call this."""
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
        """Return the whole value of a variable of the optimizer.

        Raises:
            UnsupportedError: it was not collected since the last step.
        """
        self.check_whole([variable])
        if self.of(variable).is_everywhere:
            return np.asarray(backend.to_numpy(variable))
        return self._collected[id(variable)]

    def check_whole(self, variables: Sequence[Any]) -> None:
        """Check that this rank has the whole values of variables of the optimizer.

        Raises:
            UnsupportedError: some were not collected since the last step.
        """
        here = self._collected
        if not all(self.of(v).is_everywhere or id(v) in here for v in variables):
            raise UnsupportedError(
                "each rank has a part of this optimizer's state (shard='optimizer'). Save the "
                "training by a Checkpointer, or call optimizer.consolidate_state() on all ranks "
                "before the model is saved on rank 0"
            )


def _describe(slot: Slot, rank: int) -> tuple[int, ...] | None:
    """Return the shape of the whole if this rank sends its part; None: it sends nothing."""
    if slot.is_everywhere or not slot.is_here:
        return None
    assert slot.part is not None
    is_sent = slot.offsets is not None or slot.part.rows[0].rank == rank
    return slot.shape if is_sent else None


class WholeState:
    """The methods by which Keras saves and loads an optimizer, for one that is sharded.

    Files have the state of the whole optimizer, as if it were on one rank.
    """

    def __init__(self, optimizer: Any, slots: Slots):
        """Take the optimizer that is saved, which may be a ``LossScaleOptimizer``."""
        self._optimizer, self._slots = optimizer, slots

    def save_own_variables(self, store: Any) -> None:
        """Write the state of the whole optimizer, as Keras does."""
        for number, variable in enumerate(self._optimizer.variables):
            store[str(number)] = self._slots.whole(variable)

    def check_saving(self, as_it_is: bool) -> None:
        """Check that the optimizer can be saved now.

        Args:
            as_it_is: Keras writes the variables without ``save_own_variables``.

        Raises:
            UnsupportedError: this rank has a part of the state only.
        """
        variables = self._optimizer.variables
        if as_it_is and not all(self._slots.of(v).is_everywhere for v in variables):
            raise UnsupportedError(
                "an .h5 file would get this rank's part of the optimizer's state "
                "(shard='optimizer'); give model.save() a path that ends with .keras, or "
                "include_optimizer=False"
            )
        self._slots.check_whole(variables)

    def load_own_variables(self, store: Any) -> None:
        """Read this rank's part of a state that Keras has saved."""
        if len(store.keys()) != len(self._optimizer.variables):
            # Keras skips it with a warning, as where a file has the weights of a model alone.
            type(self._optimizer).load_own_variables(self._optimizer, store)
            return
        self.set_weights([store[str(number)] for number in range(len(store.keys()))])

    def set_weights(self, weights: Sequence[Any]) -> None:
        """Set the state from that of a whole optimizer, in the order of ``variables``.

        Raises:
            OptionError: it is that of another optimizer.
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
                    f"{list(slot.shape)}; give that of an optimizer of the same variables"
                )
        self._slots.forget()
        for slot, value in zip(slots, weights, strict=True):
            slot.assign(value)

    def sharded_variables(self) -> list[Slot]:
        """Return the variables for a checkpoint, which writes what each rank has of them."""
        return [self._slots.of(variable) for variable in self._optimizer.variables]
