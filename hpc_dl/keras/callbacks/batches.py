"""Look at the batches of a running ``fit`` without changing what it trains on."""

import functools
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np
import xxhash

from hpc_dl.keras import backend
from hpc_dl.training.keras_api import steps_per_execution


def observe_next_batch(model: Any, observe: Callable[[Any], None]) -> None:
    """Pass the next batch to a function, or None if it cannot be seen.

    Call this from ``on_train_batch_begin``.
    """
    train = model.train_function

    def observe_and_train(*arguments: Any) -> Any:
        model.train_function = train
        batch, data = _peek(model, arguments[-1])  # On JAX, the state comes first.
        observe(batch)
        return train(*arguments[:-1], data)

    model.train_function = observe_and_train


def _peek(model: Any, data: Any) -> tuple[Any, Any]:
    """Return the next batch, and an argument for the training function that still has it."""
    if backend.NAME == "torch":
        return data[0], data
    if backend.NAME == "jax":
        # Training ends an exhausted iterator, because the ranks must agree on that.
        first = list(itertools.islice(data, 1))
        return first[0] if first else None, itertools.chain(first, data)
    import tensorflow as tf

    if not isinstance(data, tf.data.Iterator):  # That of a distribution strategy.
        return None, data
    try:
        batches = take_batches(model, data)
    except StopIteration:  # Training must find the end itself: Keras 2 counts that call as a step.
        return None, data
    variants = tf.data.experimental
    # With the original element spec, the training function is not traced again.
    datasets = [
        variants.from_variant(
            variants.to_variant(tf.data.Dataset.from_tensors(batch)), data.element_spec
        )
        for batch in batches
    ]
    return batches[0], iter(functools.reduce(tf.data.Dataset.concatenate, datasets))


def take_batches(model: Any, iterator: Iterator[Any]) -> list[Any]:
    """Read the batches of one execution; like Keras, raise ``StopIteration`` at the end."""
    if backend.NAME == "jax":  # Its iterator stacks them.
        return [next(iterator)]
    more = steps_per_execution(model) - 1
    return [next(iterator), *itertools.islice(iterator, more)]


def _leaves(values: Any) -> list[Any]:
    if backend.NAME == "tensorflow":
        import tensorflow as tf

        return list(tf.nest.flatten(values, expand_composites=True))
    # On JAX, the last batches of an epoch may come in a kind of list that counts as a leaf.
    values = list(values) if isinstance(values, list) else values
    return list(keras.tree.flatten(values))


def _is_sparse(leaf: Any) -> bool:
    """Return whether a value is a sparse array of torch, SciPy or JAX."""
    is_of_torch = getattr(leaf, "is_sparse", False) or getattr(leaf, "is_sparse_csr", False)
    return bool(is_of_torch) or hasattr(leaf, "todense")


def digest_of(values: Any) -> str:
    """Return a hash of a nested structure of tensors and plain values."""
    digest = xxhash.xxh3_64()
    for leaf in _leaves(values):
        if backend.NAME != "tensorflow" and hasattr(leaf, "is_sparse"):
            leaf = backend.dense(leaf)
        if hasattr(leaf, "toarray"):  # A PyDataset may return a sparse matrix of SciPy.
            leaf = leaf.toarray()
        array = np.asarray(backend.to_numpy(leaf) if keras.ops.is_tensor(leaf) else leaf)
        digest.update(ascii(array.tolist()).encode() if array.dtype.hasobject else array.tobytes())
    result: str = digest.hexdigest()
    return result


def digest_as_number(batch: Any) -> int:
    """Return a hash of a batch that a float64 holds exactly, or 0 if it cannot be read."""
    try:
        if batch is None or any(map(_is_sparse, _leaves(batch))):  # It may be too large if dense.
            return 0
        return int(digest_of(batch)[:12], 16)
    except Exception:  # A batch may hold any object, and looking at it must not fail the script.
        return 0
