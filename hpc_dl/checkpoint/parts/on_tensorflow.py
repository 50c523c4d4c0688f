"""Checkpointing of the objects that ``tf.train.Checkpoint`` takes, and of gradient tapes.

TensorFlow itself lists an object's tensors and matches them on restore. So, as with its own
checkpoints, a variable that is created after the restore still gets its saved value.
"""

import logging
import re
import uuid
import weakref
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import tensorflow as tf
from tensorflow.python.checkpoint import checkpoint, graph_view, save_util
from tensorflow.python.training.saving.saveable_object import SaveSpec

from hpc_dl.checkpoint.parts.base import (
    LOAD_FIRST,
    LibraryPart,
    NamedParts,
    Part,
    PerRank,
    entries_of_all,
    leaves_of,
    named_parameters_of,
)
from hpc_dl.checkpoint.parts.generators import GeneratorPart, KerasSeedGenerator, savable_generator
from hpc_dl.errors import CheckpointError

log = logging.getLogger("hpc_dl.checkpoint")
Trackable = tf.__internal__.tracking.Trackable
_GRAPH_KEY = "_CHECKPOINTABLE_OBJECT_GRAPH"
_ITERATORS = (tf.data.Iterator, tf.data.NumpyIterator)
_REMEDY = "create the same objects as in the run that saved it, or start a new run elsewhere"


def part_of(name: str, thing: object) -> Part | None:
    """Return the part for a TensorFlow object, or None for any other object.

    Raises:
        CheckpointError: The object belongs to a TensorFlow 1 graph.
    """
    if isinstance(thing, tf.GradientTape) and hasattr(thing, "compression_state"):
        return TapePart(name, thing)
    if not isinstance(thing, Trackable):
        return None
    if not tf.compat.v1.executing_eagerly_outside_functions():
        raise CheckpointError(
            f"{name} belongs to a TensorFlow 1 graph, whose values only a session can read; save "
            "it with tf.compat.v1.train.Saver"
        )
    return (
        IteratorPart(name, thing) if isinstance(thing, _ITERATORS) else TrackablePart(name, thing)
    )


def link_parts(parts: NamedParts) -> None:
    """Tell each tape the objects that are saved with it, which identify its variables."""
    leaves = dict(leaves_of(parts))
    for part in leaves.values():
        if isinstance(part, TapePart):
            part.others = leaves


class TapePart(LibraryPart):
    """The part for the compression state of a ``DistributedGradientTape``."""

    others: Mapping[str, Part] = {}

    def _variables(self) -> dict[str, Any]:
        return {
            f"{path}/{number}": variable
            for path, part in self.others.items()
            for number, (_, variable) in enumerate(named_parameters_of(part))
        }

    def state(self) -> dict[str, Any]:
        """Return the names under which the residuals of tracked variables are saved."""
        return {"names": self.thing.state_names(self._variables())}

    def load(self, state: Mapping[str, Any]) -> None:
        """Assign the saved names, so that each variable receives its own residual."""
        self.thing.adopt_state_names(self._variables(), state["names"])


class IteratorPart(LibraryPart):
    """The part for a ``tf.data`` iterator, whose position is per-rank state."""

    #: A rehearsal skips the state, which depends on how far the iterator has read ahead.
    _not_compared = ".*"
    is_data_position = True

    def state(self) -> None:
        """Return None: an iterator has no replicated state."""

    def load(self, state: Any) -> None:
        """Do nothing."""

    def _iterator(self) -> Any:
        return getattr(self.thing, "_iterator", self.thing)  # That of a NumpyIterator.

    def rank_state(self) -> Any:
        try:
            return _encode(self._iterator()._serialize_to_tensors()["_STATE"])
        except tf.errors.OpError as error:
            raise CheckpointError(
                f"{self.name}: TensorFlow cannot save this iterator ({error.message}). Do not "
                "track it, and skip the batches that were done with dataset.skip()"
            ) from error

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        if len(entries_of_all(states)) == size:
            self._iterator()._restore_from_tensors({"_STATE": _decode(states[rank])})
        elif states and rank == 0:
            log.warning(
                "%s restarts from its beginning, because a tf.data iterator resumes only on the "
                "%d ranks that saved it",
                self.name,
                len(states),
            )


class _ReplicatedView(graph_view.ObjectGraphView):
    """An object graph without iterators, and without the counter of ``Checkpoint.save``."""

    def list_children(self, obj: Any, *args: Any, **kwargs: Any) -> list[Any]:
        return [
            child
            for child in super().list_children(obj, *args, **kwargs)
            if not isinstance(child.ref, _ITERATORS) and child.name != "save_counter"
        ]


class TrackablePart(LibraryPart):
    """The part for a variable, a ``tf.Module``, a ``tf.train.Checkpoint`` or another trackable."""

    load_order = LOAD_FIRST

    def __init__(self, name: str, thing: Any):
        """Wrap ``thing``; errors call it ``name``."""
        super().__init__(name, thing)
        self._calls = 0
        self._parameters: list[tuple[str, Any]] = []

    def _descendants(self) -> Iterator[tuple[str, Any]]:
        objects, paths = graph_view.ObjectGraphView(self.thing).breadth_first_traversal()
        return (("/".join(step.name for step in paths[x]), x) for x in objects)

    @property
    def _not_compared(self) -> str | None:
        """The paths of the iterators inside the object; see `IteratorPart`."""
        paths = [path for path, x in self._descendants() if isinstance(x, _ITERATORS)]
        return "|".join(map(re.escape, paths)) if paths else None

    @property
    def is_data_position(self) -> bool:
        """Whether the object holds an iterator, which only the same world size can continue."""
        return any(isinstance(x, _ITERATORS) for _, x in self._descendants())

    def named_parameters(self) -> Sequence[tuple[str, Any]]:
        """Return the trainable variables by path."""
        # This is called in every step, and a walk takes milliseconds. Variables appear early on.
        self._calls += 1
        if self._calls.bit_count() == 1:
            self._parameters = [
                (path, x)
                for path, x in self._descendants()
                if hasattr(x, "assign") and getattr(x, "trainable", False)
                if tf.as_dtype(x.dtype).is_floating
            ]
        return self._parameters

    def state(self) -> dict[str, Any]:
        """Return the object graph, and the tensors by TensorFlow's keys.

        Raises:
            CheckpointError: An object is sharded, or has its own file format.
        """
        if (restore := _restores.pop(id(self.thing), None)) is not None:
            restore.warn_of_unclaimed(self.name)
        sharded = [path for path, x in self._descendants() if hasattr(x, "sharded_variables")]
        by_object, _, savers, graph = save_util.serialize_graph_view(_ReplicatedView(self.thing))
        tensors = {}
        for key, value in (item for own in by_object.values() for item in own.items()):
            slices = value if isinstance(value, dict) else {"": value}
            if set(slices) != {""}:
                sharded.append(key)
            elif (tensor := _read(slices[""])) is not None:
                tensors[key] = _encode(tensor)
        if sharded or savers:
            raise CheckpointError(
                f"{self.name}: {[*sharded, *savers][0]!r} is sharded or has its own file format, "
                "and cannot be saved inside another object. Pass a sharded optimizer to track() "
                "by itself, beside its Keras model"
            )
        return {"graph": graph.SerializeToString(), "tensors": tensors}

    def load(self, state: Mapping[str, Any]) -> None:
        """Assign the saved values, now or when their variables are created.

        Raises:
            CheckpointError: The state belongs to a different object.
        """
        if not isinstance(state, Mapping) or set(state) != {"graph", "tensors"}:
            raise CheckpointError(f"{self.name} was not saved from a TensorFlow object; {_REMEDY}")
        tensors = {key: _decode(value) for key, value in state["tensors"].items()}
        try:
            restore = _Restore(self.thing, {**tensors, _GRAPH_KEY: tf.constant(state["graph"])})
        except (AssertionError, ValueError, tf.errors.OpError) as error:
            raise CheckpointError(
                f"{self.name} does not match the checkpoint ({str(error)[:500]}); {_REMEDY}"
            ) from error
        _restores.pop(id(self.thing), None)
        if restore.unclaimed():
            _restores[id(self.thing)] = restore

    def _per_rank(self) -> dict[str, PerRank]:
        """Return the iterators, RNGs and distributed optimizers inside the object, by path."""
        found: dict[str, PerRank] = {}
        for path, x in self._descendants():
            if isinstance(x, _ITERATORS):
                found[path] = IteratorPart(f"{self.name}/{path}", x)
            elif isinstance(x, tf.random.Generator) and (generator := savable_generator(x)):
                found[path] = GeneratorPart(generator)
            elif hasattr(x, "load_rank_states"):
                found[path] = x
            # TensorFlow does not see the seeds of Keras 3 layers such as Dropout.
            for number, seeds in enumerate(getattr(x, "_seed_generators", ())):
                found[f"{path}/seeds{number}"] = GeneratorPart(KerasSeedGenerator(seeds.state))
        return found

    def rank_state(self) -> dict[str, Any] | None:
        return {path: part.rank_state() for path, part in self._per_rank().items()} or None

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        for path, part in self._per_rank().items():
            part.load_rank_states(entries_of_all(states, path), rank, size)


class _Restore:
    """A restore by TensorFlow, from a copy in memory that lasts while values are unclaimed."""

    def __init__(self, thing: Any, tensors: Mapping[str, Any]):
        folder = f"ram://hpc_dl-{uuid.uuid4().hex}"
        with tf.device("CPU:0"):
            tf.raw_ops.SaveV2(
                prefix=f"{folder}/state",
                tensor_names=list(tensors),
                shape_and_slices=[""] * len(tensors),
                tensors=list(tensors.values()),
            )
        self._free = weakref.finalize(self, _remove, folder)
        self._thing = thing
        saver = checkpoint.TrackableSaver(_ReplicatedView(thing))
        self._status = saver.restore(f"{folder}/state").expect_partial()
        self._status.assert_existing_objects_matched()

    def unclaimed(self) -> list[str]:
        """Return the keys of the values whose variables have not been created."""
        restore = self._status._checkpoint
        return [
            attribute.checkpoint_key
            for number, node in enumerate(restore.object_graph_proto.nodes)
            if number not in restore.matched_proto_ids
            for attribute in node.attributes
        ]

    def warn_of_unclaimed(self, name: str) -> None:
        """Warn that a new checkpoint lacks values that the restored one had."""
        if keys := self.unclaimed():
            log.warning(
                "%s: %d restored values, such as %r, belong to variables that this run has not "
                "created, and are missing from its checkpoints until it does",
                name,
                len(keys),
                keys[0].partition("/.ATTRIBUTES")[0],
            )
            self._free.detach()  # They may still be created.


#: Restores with unclaimed values, by the ID of their object, until its next save.
_restores: dict[int, _Restore] = {}


def _remove(folder: str) -> None:
    for path in tf.io.gfile.glob(f"{folder}/state*"):
        tf.io.gfile.remove(path)


def _read(value: Any) -> Any:
    return value.tensor if isinstance(value, SaveSpec) else value


def _encode(tensor: Any) -> Any:
    """Return a numeric tensor as it is, and serialize the strings and variants that NumPy lacks."""
    tensor = tf.convert_to_tensor(tensor)
    if tensor.dtype not in (tf.string, tf.variant):
        return tensor
    data = np.frombuffer(tf.io.serialize_tensor(tensor).numpy(), np.uint8)
    return {"dtype": tensor.dtype.name, "serialized": data}


def _decode(saved: Any) -> Any:
    with tf.device("CPU:0"):
        if not isinstance(saved, Mapping):
            return tf.convert_to_tensor(saved)
        return tf.io.parse_tensor(saved["serialized"].tobytes(), tf.as_dtype(saved["dtype"]))
