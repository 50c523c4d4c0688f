"""Batching and prefetching of a rank's samples, and helpers that keep data loaders reproducible.

A loader may yield batches out of order, or draw a random number when iteration starts. `keep_order`
and `generator_reset` keep either from changing a resumed run.
"""

import logging
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, cast

import numpy as np

from hpc_dl.data.images import Batch, Images, Indices
from hpc_dl.errors import OptionError

log = logging.getLogger("hpc_dl")


def batches(
    source: Images, indices: Indices, batch_size: int, epoch: int = 0, ahead: int = 0
) -> Iterator[Batch]:
    """Yield batches of the given samples, in order; the last batch may be smaller.

    Args:
        source: The dataset.
        indices: The sample indices, for example from `shard_indices`.
        batch_size: The number of images in a batch.
        epoch: Seeds the random augmentation, if the dataset has any.
        ahead: The number of batches to prefetch in a background thread. 0 disables prefetching,
            which is fastest for images in memory.

    Raises:
        OptionError: ``batch_size`` is less than 1, or ``ahead`` is negative.
    """
    if batch_size < 1 or ahead < 0:
        raise OptionError(
            f"batches(batch_size={batch_size}, ahead={ahead}): batch_size must be at least 1, and "
            "ahead must not be negative"
        )
    return read_batches(source, split_indices(indices, batch_size), epoch, ahead)


def split_indices(indices: Indices, batch_size: int) -> list[Indices]:
    """Split sample indices into batches, of which the last may be smaller."""
    return np.split(indices, range(batch_size, len(indices), batch_size)) if len(indices) else []


def read_batches(
    source: Images, parts: Iterable[Indices], epoch: int = 0, ahead: int = 0
) -> Iterator[Batch]:
    """Yield a batch for each array of samples; see `batches`."""
    if not ahead:
        return (source.batch(part, epoch) for part in parts)
    return prefetched(lambda part: source.batch(part, epoch), parts, ahead)


def prefetched[T](
    read: Callable[[Any], T], parts: Iterable[Any], ahead: int, threads: int = 1
) -> Iterator[T]:
    """Yield what ``read`` returns for each part, in order, while threads read ``ahead`` more."""
    pending: deque[Future[T]] = deque()
    with ThreadPoolExecutor(threads, thread_name_prefix="batches") as pool:
        try:
            for part in parts:
                pending.append(pool.submit(read, part))
                if len(pending) > ahead:
                    yield pending.popleft().result()
            while pending:
                yield pending.popleft().result()
        finally:
            for future in pending:
                future.cancel()


def find_loader(wrapper: object, is_own: Callable[[object], bool]) -> Any:
    """Return the torch loader that a wrapper such as ``tqdm`` holds, or else the wrapper itself.

    Args:
        wrapper: Any iterable.
        is_own: Recognizes the ``sampler`` or ``batch_sampler`` of the loader.
    """
    kind = getattr(sys.modules.get("torch.utils.data"), "DataLoader", ())
    for inner in getattr(wrapper, "__dict__", {}).values():
        if isinstance(inner, kind) and (is_own(inner.sampler) or is_own(inner.batch_sampler)):
            return inner
    return wrapper


def keep_order[T](loader: Iterable[T], warn: bool) -> Iterable[T]:
    """Disable out-of-order loading in a ``DataLoader`` or ``tf.data.Dataset``.

    A resumed run knows only how many batches were consumed, so it would repeat some and skip
    others.

    Args:
        loader: Any iterable. A loader that is wrapped in another object is not detected.
        warn: Log a warning if the option was set.
    """
    given: Any = loader
    tf = sys.modules.get("tensorflow")
    if getattr(given, "in_order", True) is False:
        option = "in_order=False"
        given.in_order = True
    elif (
        tf is not None
        and isinstance(given, tf.data.Dataset)
        and given.options().deterministic is False
    ):
        option, options = "deterministic=False", tf.data.Options()
        options.deterministic = True
        given = given.with_options(options)
    else:
        return loader
    if warn:
        log.warning(
            "the loader's %s is ignored, because a resumed run could not know which batches were "
            "consumed",
            option,
        )
    return cast(Iterable[T], given)


def generator_reset(loader: object) -> Callable[[], object]:
    """Return a function that resets a loader's RNG to its current state.

    Starting a loader mid-epoch draws a random number that an uninterrupted run does not, which
    would change later draws such as dropout masks.
    """
    torch = sys.modules.get("torch")
    if torch is None:
        return lambda: None
    own = getattr(loader, "generator", None)
    generator = own if isinstance(own, torch.Generator) else torch.default_generator
    return partial(generator.set_state, generator.get_state())
