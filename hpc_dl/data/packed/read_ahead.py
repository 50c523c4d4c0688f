"""Load the blocks of a rank's next batches in the background, each with one large read."""

from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from hpc_dl.data.images import Indices
from hpc_dl.data.packed.reader import SplitReader

#: Batches that are looked at before a loader gets them, and reads that are under way at a time.
BATCHES, THREADS = 8, 2


def read_ahead(reader: SplitReader, block: int, batches: Iterator[Indices]) -> Iterator[Indices]:
    """Yield batches of numbers, and load the blocks that later ones are the first to use.

    This runs in the process of the sampler, which alone knows the order. The workers of a loader
    then find their samples in the page cache, so that the disk sees no small reads.
    """
    loaded = np.zeros(-(-len(reader) // block), bool)
    waiting = deque[Indices]()
    threads = ThreadPoolExecutor(THREADS, thread_name_prefix="read-ahead")
    try:
        for batch in batches:
            blocks = batch // block
            for new in dict.fromkeys(blocks[~loaded[blocks]].tolist()):
                loaded[new] = True
                threads.submit(reader.load, new * block, (new + 1) * block)
            waiting.append(batch)
            if len(waiting) > BATCHES:
                yield waiting.popleft()
        yield from waiting
    finally:
        threads.shutdown(wait=False, cancel_futures=True)
