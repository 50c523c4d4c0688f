"""Data loaders for a packed dataset: framework-independent, for tf.data, and for Keras."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import numpy as np

from hpc_dl.data.batches import prefetched
from hpc_dl.data.packed.dataset import PackedDataset
from hpc_dl.data.sampling.sampler import ShardedSampler
from hpc_dl.errors import OptionError

if TYPE_CHECKING:
    import keras
    import tensorflow as tf


class PackedLoader:
    """Framework-independent loader that yields this rank's remaining batches of the epoch."""

    def __init__(self, data: PackedDataset, sampler: ShardedSampler, workers: int = 2):
        """Load batches on ``workers`` threads, or in the calling thread if it is 0.

        Raises:
            OptionError: ``workers`` is negative.
        """
        if workers < 0:
            raise OptionError(f"workers={workers}: must not be negative")
        self.data = data
        self.sampler = sampler
        self.workers = workers

    def __len__(self) -> int:
        """Return the number of batches in a full epoch."""
        return len(self.sampler.batches)

    def __iter__(self) -> Iterator[Any]:
        if not self.workers:
            return map(self.data.batch, self.sampler.batches)
        return prefetched(self.data.batch, self.sampler.batches, 2 * self.workers, self.workers)


def tf_dataset(data: PackedDataset, sampler: ShardedSampler, workers: int = 2) -> "tf.data.Dataset":
    """Return a ``tf.data.Dataset`` with the batches of a `PackedLoader`.

    Types and shapes are inferred from the first sample. Text and bytes become string tensors.

    Raises:
        OptionError: A value cannot be converted to a tensor. This may be raised during iteration.
    """
    import tensorflow as tf

    loader = PackedLoader(data, sampler, workers)

    def spec(value: Any) -> Any:
        dtype = tf.string if value.dtype == object else value.dtype
        return tf.TensorSpec([None, *value.shape[1:]], dtype)

    signature = tf.nest.map_structure(spec, _arrays(data.batch([0])))
    return tf.data.Dataset.from_generator(lambda: map(_arrays, loader), output_signature=signature)


def keras_dataset(
    data: PackedDataset, sampler: ShardedSampler, workers: int = 2
) -> "keras.utils.PyDataset":
    """Return a ``keras.utils.PyDataset`` with the batches of a `PackedLoader`.

    Pass it to ``fit`` with ``shuffle=False``. The transform of ``data`` must return ``(inputs,
    targets)``.
    """
    import keras

    loader = PackedLoader(data, sampler, workers)

    class PackedBatches(keras.utils.PyDataset):
        def __init__(self) -> None:
            super().__init__()  # Keras' own workers would repeat and delay batches
            self.on_epoch_end()

        def on_epoch_end(self) -> None:
            self._left, self._next = sampler.batches.left, 0
            self._batches: Iterator[Any] = iter(())

        def __len__(self) -> int:
            return self._left

        def __getitem__(self, index: int) -> Any:
            if index >= self._left:
                raise IndexError(f"batch {index} of {self._left}")
            if index == 0:  # also after Keras has looked at the first batches for their shapes
                self._batches = iter(loader)
            elif index != self._next:
                raise OptionError(
                    f"batch {index} was requested out of order; pass shuffle=False to fit(). The "
                    "sampler already shuffles, and a resumed run must know which batches were "
                    "consumed"
                )
            self._next = index + 1
            for batch in self._batches:
                return _arrays(batch)
            raise OptionError(
                f"the sampler has {index} batches left, but had {self._left} when this dataset "
                "was created; call keras_dataset again after restoring a checkpoint"
            )

    return PackedBatches()


def _arrays(batch: Any, name: str = "the result of transform") -> Any:
    """Convert all values of a batch to arrays."""
    if isinstance(batch, dict):
        return {key: _arrays(value, repr(key)) for key, value in batch.items()}
    if isinstance(batch, tuple):
        return tuple(_arrays(value, f"item {i} of {name}") for i, value in enumerate(batch))
    if not isinstance(batch, list):
        return batch
    if all(isinstance(value, str | bytes) for value in batch):
        return np.array(batch, object)
    kinds = dict.fromkeys(str(getattr(value, "shape", type(value).__name__)) for value in batch)
    raise OptionError(
        f"{name} cannot be stacked into one tensor: a batch has {', '.join(list(kinds)[:3])}. "
        "Pass a transform that returns arrays of equal shape, or exclude it with columns="
    )
