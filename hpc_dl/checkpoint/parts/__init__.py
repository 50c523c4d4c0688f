"""Adapters that save and load the state of models, optimizers and RNGs, bit for bit.

| object | common state | state of each rank |
|---|---|---|
| torch module | parameters, persistent buffers | states of its torchmetrics |
| torch optimizer | its state and options | residuals of compression |
| torch LR scheduler | its values, but not its functions | |
| Accelerate's prepared loader | its epoch and batch | the random numbers of its order |
| Keras model | variables, also of its optimizers; vocabularies | seeds of layers such as Dropout |
| Keras optimizer | slots, steps, learning rate | residuals of compression |
| TensorFlow variable, module or other trackable | its variables and tables | iterators, RNGs |
| ``DistributedGradientTape`` | | residuals of compression |
| ``random.Random``, generators of NumPy, torch, TensorFlow, Keras | | their state |
| object with ``state_dict`` and ``load_state_dict`` | what these return and take | |
| dict, list, deque or set of plain values; tensor | its contents | |
| dict, list or tuple of such objects | that of each | that of each |
"""

import sys
from collections.abc import Mapping
from typing import Any

from hpc_dl.checkpoint.parts.base import NamedParts, Part, PerRank, StateDictPart
from hpc_dl.checkpoint.parts.generators import GeneratorPart, ProcessGenerators, savable_generator
from hpc_dl.checkpoint.parts.values import (
    ContainerEntry,
    MixedDict,
    Values,
    is_mutable,
    is_plain,
    link_parts,
)
from hpc_dl.errors import CheckpointError

__all__ = ["Part", "PerRank", "generators", "part_of"]


def part_of(name: str, thing: object) -> Part:
    """Return the part that saves and loads an object.

    Pass objects that belong together as one dict: a Keras optimizer then finds its model's
    variables, and the objects are loaded in dependency order.

    Args:
        name: The object's name in error messages.
        thing: A ``Part``, or one of the objects in the table above.

    Raises:
        CheckpointError: The object is of an unsupported type.

    >>> import random
    >>> dice = random.Random(1)
    >>> part = part_of("dice", dice)
    >>> saved, first = part.rank_state(), dice.random()
    >>> part.load_rank_states([saved], rank=0, size=1)
    >>> dice.random() == first
    True
    """
    if isinstance(thing, Part):
        return thing
    if name and is_mutable(thing) and is_plain(thing):
        return Values(name, thing)
    if isinstance(thing, Mapping | list | tuple):
        return _combined(name, thing)
    if is_plain(thing):
        raise CheckpointError(
            f"{name}={thing!r} of type {type(thing).__name__} cannot be restored, because "
            "restore() cannot assign to your variable. Keep it in a dict, which restore() updates "
            f"in place: progress = {{{name.rpartition('/')[2]!r}: {thing!r}}}, and then "
            "track(progress=progress)"
        )
    found: Part | None = None
    if "keras" in sys.modules:  # Keras comes first, because its layers may also be torch modules.
        from hpc_dl.checkpoint.parts import on_keras

        found = on_keras.part_of(name, thing)
    if found is None and "torchmetrics" in sys.modules:
        from hpc_dl.checkpoint.parts import on_torchmetrics

        found = on_torchmetrics.part_of(name, thing)
    if found is None and "torch" in sys.modules:
        from hpc_dl.checkpoint.parts import on_torch

        found = on_torch.part_of(name, thing)
    if found is None and "accelerate.data_loader" in sys.modules:
        from hpc_dl.checkpoint.parts import on_accelerate

        found = on_accelerate.part_of(name, thing)
    if found is not None:
        return found
    generator = savable_generator(thing)
    if generator is not None:
        return GeneratorPart(generator)
    if hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict"):
        return StateDictPart(name, thing)
    if "tensorflow" in sys.modules:
        from hpc_dl.checkpoint.parts import on_tensorflow

        if (found := on_tensorflow.part_of(name, thing)) is not None:
            return found
    raise CheckpointError(
        f"{name}={thing!r} of type {type(thing).__name__} cannot be saved; pass a torch module, "
        "optimizer or LR scheduler, a Keras model or optimizer, anything that tf.train.Checkpoint "
        "takes, a DistributedGradientTape, a random number generator, an object with state_dict() "
        "and load_state_dict(), or a dict or list of these or of plain values"
    )


def _combined(name: str, things: Any) -> Part:
    prefix = f"{name}/" if name else ""
    can_assign = bool(name) and isinstance(things, dict | list)
    parts: dict[str, Part] = {
        str(key): ContainerEntry(f"{prefix}{key}", things, key)
        if can_assign and is_plain(thing)
        else part_of(f"{prefix}{key}", thing)
        for key, thing in (things.items() if isinstance(things, Mapping) else enumerate(things))
    }
    if "keras" in sys.modules:
        from hpc_dl.checkpoint.parts import on_keras

        on_keras.link_parts(list(parts.values()))
    if "torch" in sys.modules:
        from hpc_dl.checkpoint.parts import on_torch

        on_torch.link_parts(parts.values())
    is_dict = can_assign and isinstance(things, dict)
    combined = MixedDict(name, parts, things) if is_dict else NamedParts(name, parts)
    if not name:
        link_parts(combined)
    # It is loaded only if some object has needed it.
    if (on_tensorflow := sys.modules.get(f"{__name__}.on_tensorflow")) is not None:
        on_tensorflow.link_parts(combined)
    return combined


def generators() -> Part:
    """Return the part for the global RNGs of Python, NumPy, the frameworks and the accelerators.

    Each rank resumes its own. For another world size, see `generators.state_for_rank`.
    """
    return ProcessGenerators()
