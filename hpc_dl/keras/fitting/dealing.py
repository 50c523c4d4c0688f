"""Data that rank 0 reads, and deals out to the ranks as rows or as whole batches.

One process reads the data, exactly as under ``model.fit``. So it does not matter how the data is
shuffled, split or cached, nor whether its length is known.
"""

import itertools
import logging
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import keras
import numpy as np
from keras.src.trainers.data_adapters import data_adapter_utils
from keras.src.trainers.data_adapters.data_adapter import DataAdapter

from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.errors import HpcDlError, OptionError
from hpc_dl.keras.backend import NAME
from hpc_dl.keras.fitting.arrays import Nested, is_sparse_tensor, with_class_weights
from hpc_dl.keras.fitting.channel import Channel, Parcel, Stream
from hpc_dl.keras.fitting.marks import mark_batch, mark_rows, rows_of_rank
from hpc_dl.keras.fitting.readers import Reader
from hpc_dl.keras.fitting.shares import Share, filled
from hpc_dl.training.keras_api import steps_per_execution
from hpc_dl.world import broadcast_object, current

log = logging.getLogger("hpc_dl")

FUNCTION = "a function that returns each rank's share: hvd.fit(model, lambda rank, size: ...)"
#: The seconds of training after which rank 0 judges whether its reading limits the steps.
_JUDGED_SECONDS = 20.0
#: The fraction of the time from which it does. On TensorFlow, reading overlaps with the step.
_LIMITING = 0.9 if NAME == "tensorflow" else 0.5


class Rows(NamedTuple):
    """Consecutive rows of a batch, for a range of ranks."""

    batch: Nested
    start: int
    """The position of the first of them in the whole batch."""
    total: int
    """The rows of the whole batch."""
    size: int
    """The number of ranks in the job."""

    def for_ranks(self, ranks: range) -> "Rows":
        """Return the rows of some ranks, or one row as filler if they have none."""
        start = min(self._first_row(ranks.start), self.total - 1)
        stop = max(self._first_row(ranks.stop), start + 1)
        batch = _sliced(self.batch, start - self.start, stop - self.start)
        return self._replace(batch=batch, start=start)

    def _first_row(self, rank: int) -> int:
        """Return where the real rows of `rows_of_rank` begin."""
        if NAME == "jax":
            return min(rank * -(-self.total // self.size), self.total)
        return rank * (self.total // self.size) + min(rank, self.total % self.size)


class Batches(NamedTuple):
    """A whole batch for each of a range of ranks."""

    batches: list[Nested]
    start: int
    """The rank of the first of them."""
    total: int
    """The number of ranks that have a batch in this step."""
    rows: int = 0
    """On JAX, the rows of the longest batch so far."""

    def for_ranks(self, ranks: range) -> "Batches":
        """Return the batches of some ranks, or one batch as filler if they have none."""
        start = min(ranks.start, self.total - 1)
        batches = self.batches[start - self.start : ranks.stop - self.start]
        return self._replace(batches=batches, start=start)


class Dealt(Share):
    """Base class of this rank's part of a reader's batches. Creating it is collective.

    Args:
        model: The model that will get the batches.
        package: ``keras`` or ``tf_keras``.

    Raises:
        OptionError: The data is empty.
    """

    def __init__(
        self,
        reader: Reader,
        model: Any,
        package: Any,
        class_weight: Mapping[int, float] | None = None,
    ):
        comm = current().comm
        self._reader = reader
        self._rank = comm.rank
        self._size = comm.size
        self._is_keras2 = package is not keras
        self._class_weight = class_weight
        with current().group.operation("fit", "channel"):
            self._channel = Channel(comm)
        self._stream: Stream | None = None
        self._inspected = 2 * steps_per_execution(model)
        """Keras builds the model from one execution's batches. On GPUs, JAX prefetches another."""
        self._epoch = -1
        self._has_begun = False
        """Whether an epoch has begun."""
        self._dataset: Any = None
        if NAME == "tensorflow":
            from hpc_dl.keras.fitting import pipelines

            spec = self._spec_of_share(self._spec_of_batch(model))
            self._dataset = pipelines.DealtDataset(
                self, spec, self._begin_on_tensorflow, self.count
            )

    # --- for subclasses ---------------------------------------------------------------

    def count(self) -> int | None:
        """Return the number of this rank's batches in a pass, or None if it is unknown."""
        raise NotImplementedError

    def _parcels(self, batches: Iterator[Nested]) -> Iterator[Parcel]:
        """Group the reader's batches into steps, on rank 0."""
        raise NotImplementedError

    def _shares(self, parcels: Iterator[Any]) -> Iterator[Nested]:
        """Turn this rank's parcels into the arguments of its steps."""
        raise NotImplementedError

    def _spec_of_share(self, spec: Nested) -> Nested:
        """Return the signature of those arguments, given that of the reader's batches."""
        return spec

    # --- the passes -------------------------------------------------------------------

    @property
    def epoch(self) -> int:
        """The current epoch."""
        return self._epoch

    @epoch.setter
    def epoch(self, epoch: int) -> None:
        self._epoch = epoch
        self._has_begun = True
        if self._reader.share is not None:
            self._reader.share.epoch = epoch

    def start_before(self, epoch: int) -> None:
        super().start_before(epoch)
        self._has_begun = False

    def for_keras(self) -> Any:
        """Return the argument for ``model.fit``."""
        return self._dataset if self._is_keras2 else _Adapter(self, self._dataset)

    def begin_pass(self) -> Iterator[Nested]:
        """End the previous pass, and return this rank's batches of the next. Collective."""
        self.end_pass()
        parcels: Iterator[Parcel] = iter(())
        if self._rank == 0:
            parcels = self._parcels(self._read())
        self._stream = Stream(self._channel, parcels, self._inspected)
        self._inspected = 1
        return self._to_the_end(self._shares(self._stream))

    def _read(self) -> Iterator[Nested]:
        if self._reader.spec is not None:  # Keras' next iterator has the next order, read or not.
            return self._reader.read(self._epoch)
        # Keras 2 creates the iterator before the callbacks announce its epoch.
        return itertools.chain.from_iterable(self._reader.read(self._epoch) for _ in range(1))

    def _begin_on_tensorflow(self) -> Iterator[Nested]:
        if self._is_keras2 and self._has_begun:  # It calls no hooks of a tf.data.Dataset.
            self.on_epoch_end()
        return self.begin_pass()

    def _to_the_end(self, shares: Iterator[Nested]) -> Iterator[Nested]:
        """Complete the pass before its last batch, after which Keras asks for nothing more.

        Other ranks may need one more step from this one, and only its end completes a cache.
        """
        count = self.count()
        for number, share in enumerate(shares, 1):
            if number == count:
                for _ in shares:
                    pass
            yield share

    def end_pass(self, has_failed: bool = False) -> None:
        """Discard the rest of the current pass. Collective."""
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close(has_failed)

    def serve_others(self, steps: int | None) -> None:
        """Pass on the rest of an epoch of ``steps``, which only this rank may have left early."""
        if self._stream is not None:
            self._stream.skip_to_multiple(steps)

    def on_epoch_begin(self) -> None:
        if self._reader.share is not None:
            self._reader.share.on_epoch_begin()

    def on_epoch_end(self) -> None:
        if self._reader.share is not None:
            self.end_pass()
            self._reader.share.on_epoch_end()

    def skip_pass(self) -> None:
        if self._rank == 0:
            self._reader.skip(self._epoch, None)

    def close(self, error: BaseException | None = None) -> None:
        """End the last pass. Collective.

        Raises:
            Exception: The error of the data, if TensorFlow has wrapped it in ``error``.
        """
        cause = None if self._stream is None else self._stream.error
        self.end_pass(has_failed=error is not None)
        if self._dataset is not None:
            self._dataset.release()
            if isinstance(cause, HpcDlError) and isinstance(
                error, sys.modules["tensorflow"].errors.OpError
            ):
                raise cause from None
        if error is None and self._is_keras2 and self._has_begun:
            self.on_epoch_end()

    # --- the signature for TensorFlow ---------------------------------------------------

    def _spec_of_batch(self, model: Any) -> Nested:
        from hpc_dl.keras.fitting import pipelines

        if self._reader.spec is not None:
            return self._reader.spec
        examples = self._first_rows()
        if self._is_keras2 and not model.built:  # As for a generator, whose shapes it forgets.
            x, _, _ = keras.utils.unpack_x_y_sample_weight(examples[0])
            with suppress(NotImplementedError):  # A model with its own step may have no `call`.
                model(x, training=False)
        return pipelines.common_spec(examples, has_fixed_shapes=not self._is_keras2)

    def _first_rows(self) -> list[Nested]:
        """Return the first row of the first batches on all ranks. Collective."""
        try:
            examples = [_sliced(x, 0, 1) for x in self._reader.peek()] if self._rank == 0 else []
        except Exception as error:
            broadcast_object(repr(error))
            raise
        found: list[Nested] | str = broadcast_object(examples)
        if isinstance(found, str):
            raise PeerFailedError(f"rank 0 could not read the data: {found}")
        if not found:
            raise OptionError("the data is empty; pass at least one batch")
        return found


class _ForTraining(Dealt):
    """Base class of dealt training data, which notices if reading limits the steps."""

    _has_warned = False
    _reading = 0.0
    _elapsed = 0.0

    def _weighted(self, batch: Nested) -> Nested:
        return with_class_weights(batch, self._class_weight)

    def _spec_of_weighted(self, spec: Nested) -> Nested:
        if not self._class_weight:
            return spec
        tf = sys.modules["tensorflow"]
        x, y, weights = keras.utils.unpack_x_y_sample_weight(spec)
        if not isinstance(y, tf.TensorSpec):
            raise OptionError("class_weight needs a single output; use sample_weight for several")
        axes = max(1, y.shape.rank - 1, 0 if weights is None else weights.shape.rank)
        return x, y, tf.TensorSpec([None] * axes, keras.config.floatx())

    def _marked_spec(self, marked: Nested) -> Nested:
        """Replace the mark beside a signature by its own signature."""
        mark = sys.modules["tensorflow"].TensorSpec((None, 0), "float32")
        return keras.tree.map_structure(lambda x: mark if isinstance(x, np.ndarray) else x, marked)

    def _read(self) -> Iterator[Nested]:
        return self._timed(super()._read())

    def _timed(self, batches: Iterator[Nested]) -> Iterator[Nested]:
        # The first steps fill buffers and trace graphs.
        yield from itertools.islice(batches, 3)
        resumed = time.monotonic()
        for batch in batches:
            read = time.monotonic()
            self._reading += read - resumed
            yield batch
            self._elapsed += time.monotonic() - resumed
            resumed = time.monotonic()
            if self._elapsed > _JUDGED_SECONDS:
                self._judge()

    def _judge(self) -> None:
        fraction = self._reading / self._elapsed
        self._reading = self._elapsed = 0.0
        if fraction > _LIMITING and self._size > 1 and not _ForTraining._has_warned:
            _ForTraining._has_warned = True
            log.warning(
                "reading the data on rank 0 takes %.0f%% of the time, so it limits the steps of "
                "all %d ranks. To read on every rank, pass %s",
                100 * fraction,
                self._size,
                FUNCTION,
            )


class DealtRows(_ForTraining):
    """This rank's rows of each batch."""

    is_divided = True
    _is_checked = False

    def count(self) -> int | None:
        return self._reader.count()

    def _parcels(self, batches: Iterator[Nested]) -> Iterator[Parcel]:
        if self._size == 1:
            yield from (Batches([batch], 0, 1) for batch in batches)
            return
        parcels = (Rows(x, 0, _count_rows(x), self._size) for x in _at_most(batches, self.count()))
        if not self._is_checked:
            self._is_checked = True
            first = list(itertools.islice(parcels, 1))
            if first and first[0].total < self._size:  # It may be a short last batch.
                first += itertools.islice(parcels, 1)
                if len(first) > 1 and first[1].total < self._size:
                    raise too_small(first[0].total, self._size)
            yield from first
        yield from parcels

    def _shares(self, parcels: Iterator[Any]) -> Iterator[Nested]:
        for parcel in parcels:
            if self._size == 1:
                yield self._weighted(parcel.batches[0])
            else:
                own = parcel.batch
                if NAME == "jax":
                    own = filled(own, len(rows_of_rank(parcel.total, self._rank, self._size)))
                yield mark_rows(self._weighted(own), parcel.total)

    def _spec_of_share(self, spec: Nested) -> Nested:
        from hpc_dl.keras.fitting import pipelines

        if self._size == 1:
            return self._spec_of_weighted(spec)

        def of_share(leaf: Any) -> Any:
            shape = getattr(leaf, "shape", None)
            rows = shape[0] if shape is not None and shape.rank else None
            return pipelines.with_rows(
                leaf, rows and len(rows_of_rank(rows, self._rank, self._size))
            )

        own = self._spec_of_weighted(keras.tree.map_structure(of_share, spec))
        return self._marked_spec(mark_rows(own, 1))


class DealtBatches(_ForTraining):
    """One whole batch of each step. In the last step, some ranks may have only filler."""

    _longest = 0

    def count(self) -> int | None:
        count = self._reader.count()
        return count and -(-count // self._size)

    def _parcels(self, batches: Iterator[Nested]) -> Iterator[Parcel]:
        for parcel in _rounds(_at_most(batches, self._reader.count()), self._size):
            if NAME == "jax":
                self._longest = max(self._longest, *map(_count_rows, parcel.batches))
            yield parcel._replace(rows=self._longest)

    def _shares(self, parcels: Iterator[Any]) -> Iterator[Nested]:
        for parcel in parcels:
            (own,) = parcel.batches
            own = filled(own, parcel.rows) if parcel.rows else own
            yield mark_batch(self._weighted(own), parcel.total)

    def _spec_of_share(self, spec: Nested) -> Nested:
        return self._marked_spec(mark_batch(self._spec_of_weighted(spec), 1))


class DealtValidation(Dealt):
    """Every nth whole batch. A rank that would have none evaluates one, which must not count.

    Args:
        limit: The most batches of all ranks in a pass.
    """

    def __init__(self, reader: Reader, model: Any, package: Any, limit: int | None):
        self._limit = limit
        self.total = 0
        """The batches of all ranks in the last pass."""
        super().__init__(reader, model, package)

    def count(self) -> int | None:
        count = self._reader.count()
        if self._limit is not None and (count is None or self._limit < count):
            # Without a length, Keras 3 creates as many iterators as for `validation_steps`.
            count = self._limit if self._is_keras2 else None
        return count and max(1, len(range(self._rank, count, self._size)))

    def _parcels(self, batches: Iterator[Nested]) -> Iterator[Parcel]:
        return _rounds(self._limited(batches), self._size)

    def _limited(self, batches: Iterator[Nested]) -> Iterator[Nested]:
        return itertools.islice(_at_most(batches, self._reader.count()), self._limit)

    def read_alone(self) -> Iterator[Nested]:
        """Return the batches of a pass on rank 0, without dealing them out, and none elsewhere."""
        return self._limited(self._reader.read(self._epoch)) if self._rank == 0 else iter(())

    def _shares(self, parcels: Iterator[Any]) -> Iterator[Nested]:
        self.total = 0
        for parcel in parcels:
            is_first = self.total == 0
            self.total += parcel.total
            if is_first or self._rank < parcel.total:
                yield parcel.batches[0]

    def skip_pass(self) -> None:
        if self._rank == 0:
            self._reader.skip(self._epoch, self._limit)


class _Adapter(DataAdapter):
    """The interface through which Keras 3 reads dealt data."""

    def __init__(self, share: Dealt, dataset: Any):
        self.share = share
        self._dataset = dataset

    def _batches(self) -> Iterator[Nested]:
        yield from self.share.begin_pass()  # Keras creates iterators that it never reads.

    def get_numpy_iterator(self) -> Iterator[Nested]:
        return self._batches()

    def get_jax_iterator(self, super_batch: int | None = None) -> Any:
        if super_batch:
            return data_adapter_utils.super_batch_iterator(self._batches(), super_batch)
        return self._batches()

    def get_torch_dataloader(self) -> Any:
        return data_adapter_utils.get_torch_dataloader(self._batches())

    def get_tf_dataset(self) -> Any:
        return self._dataset

    @property
    def num_batches(self) -> int | None:
        return self.share.count()

    @property
    def batch_size(self) -> None:
        return None

    def on_epoch_begin(self) -> None:
        self.share.on_epoch_begin()

    def on_epoch_end(self) -> None:
        self.share.on_epoch_end()


def too_small(rows: int, size: int) -> OptionError:
    """Return the error for a batch size below the number of ranks."""
    return OptionError(
        f"hvd.fit divides each batch among the {size} ranks, but a batch has only {rows} samples. "
        f"Use a batch size of at least {size}, or fewer ranks, or pass global_batch=False to give "
        "each rank a whole batch"
    )


def _at_most(batches: Iterator[Nested], count: int | None) -> Iterator[Nested]:
    """Yield no more batches than the data has announced, and then let it find its end."""
    yield from itertools.islice(batches, count)
    next(batches, None)


def _rounds(batches: Iterator[Nested], size: int) -> Iterator[Batches]:
    while found := list(itertools.islice(batches, size)):
        yield Batches(found, 0, len(found))


def _count_rows(batch: Nested) -> int:
    """Return the length that all parts of a batch have.

    Raises:
        OptionError: They have none in common.
    """
    leaves = [x for x in keras.tree.flatten(batch) if x is not None]
    shapes = [tuple(getattr(x, "shape", ())) for x in leaves]
    lengths = {shape[0] if shape else None for shape in shapes}
    if len(lengths) != 1 or not all(lengths):
        raise OptionError(
            "hvd.fit divides the rows of each batch among the ranks, so all parts of a batch need "
            f"one row for each sample, but their shapes are {', '.join(map(str, shapes))}. Pass "
            "global_batch=False to give each rank a whole batch"
        )
    return int(lengths.pop() or 0)


def _sliced(batch: Nested, start: int, stop: int) -> Nested:
    def of_leaf(leaf: Any) -> Any:
        if not len(getattr(leaf, "shape", ())):
            return leaf
        if isinstance(leaf, np.ndarray):
            return leaf[start:stop]
        tf = sys.modules["tensorflow"]
        with tf.device("CPU"):
            if not is_sparse_tensor(leaf):
                return leaf[start:stop]
            others = leaf.shape[1:]
            return tf.sparse.slice(leaf, [start, *[0] * len(others)], [stop - start, *others])

    return keras.tree.map_structure(of_leaf, batch)
