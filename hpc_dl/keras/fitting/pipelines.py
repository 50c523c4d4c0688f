"""Divide a ``tf.data.Dataset`` by batch. Every rank runs the whole pipeline."""

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from hpc_dl.keras.backend import NAME
from hpc_dl.keras.fitting.arrays import Nested

Dataset = Any


def observe_first_batch(data: Dataset, observe: Callable[[list[Any]], None]) -> Dataset:
    """Pass the arrays of the first batch to a function, whenever training reads it.

    Reading that batch beforehand would change the order of a shuffled dataset.
    """

    def call(*arrays: Any) -> bool:
        observe(list(arrays))
        return True

    def forward(number: Any, batch: Nested) -> Nested:
        arrays = tf.nest.flatten(batch, expand_composites=True)
        arrays = [x for x in arrays if x is not None]
        tf.cond(
            number == 0,
            lambda: tf.reshape(tf.numpy_function(call, arrays, tf.bool), []),
            lambda: tf.constant(True),
        )
        return batch

    return data.enumerate().map(forward)


def fill_short_batches(data: Dataset) -> Dataset:
    """On JAX, which needs one shape on all ranks, repeat the rows of a short batch."""
    if NAME != "jax":
        return data

    def fill(longest: Any, batch: Nested) -> tuple[Any, Nested]:
        length = tf.shape(tf.nest.flatten(batch)[0])[0]
        longest = tf.maximum(longest, length)
        rows = tf.range(longest) % length
        return longest, tf.cond(
            length < longest,
            lambda: tf.nest.map_structure(lambda x: tf.gather(x, rows), batch),
            lambda: batch,
        )

    return data.scan(0, fill)


def share_of_epoch(data: Dataset, count: int, rank: int, size: int) -> Dataset:
    """Return one batch of each step. A rank that has none in the last step repeats its last one.

    Starting over instead would reshuffle on some ranks only, and so separate their orders.
    """
    own = data.shard(size, rank % count)
    steps = -(-count // size)
    if count > size and len(range(rank, count, size)) < steps:

        def repeat_last(number: Any, batch: Nested) -> Dataset:
            times = 1 + tf.cast(number == steps - 2, tf.int64)
            return tf.data.Dataset.from_tensors(batch).repeat(times)

        own = own.enumerate().flat_map(repeat_last)
        own = own.apply(tf.data.experimental.assert_cardinality(steps))
    return prefetched(own)


def prefetched(data: Dataset) -> Dataset:
    """Skip the other ranks' batches during the step, and reach the end, which completes a cache."""
    return data.prefetch(tf.data.AUTOTUNE)
