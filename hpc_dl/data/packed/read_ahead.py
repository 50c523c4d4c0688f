"""Load the blocks of a rank's next batches in the background, each with one large read."""

import threading
from collections import deque
from collections.abc import Iterator
from queue import SimpleQueue

from hpc_dl.data.images import Indices
from hpc_dl.data.packed.reader import SplitReader

#: Batches that are looked at before a loader gets them, and reads that are under way at a time.
BATCHES, THREADS = 8, 2


def read_ahead(reader: SplitReader, block: int, batches: Iterator[Indices]) -> Iterator[Indices]:
    """Yield batches of numbers, and load the blocks that later ones are the first to use.

    This runs in the process of the sampler, which alone knows the order. The workers of a loader
    then find their samples in the page cache, so that the disk sees no small reads.
    """
    loaded = bytearray(len(reader) // block + len(reader.starts))
    waiting, due, ended = deque[Indices](), SimpleQueue[int](), threading.Event()

    def load() -> None:
        while (sample := due.get()) >= 0 and not ended.is_set():
            reader.load_block(sample, block)

    for _ in range(THREADS):  # Daemons: a job that is told to stop must not wait for a slow disk.
        threading.Thread(target=load, name="read-ahead", daemon=True).start()
    try:
        for batch in batches:
            # A block also ends where its shard does: the next shard may be another node's.
            blocks = batch // block + reader.starts.searchsorted(batch, "right")
            for block_number, sample in zip(blocks.tolist(), batch.tolist(), strict=True):
                if not loaded[block_number]:
                    loaded[block_number] = True
                    due.put(sample)
            waiting.append(batch)
            if len(waiting) > BATCHES:
                yield waiting.popleft()
        yield from waiting
    except GeneratorExit:  # Else the loader may still be working on the last batches.
        ended.set()
        raise
    finally:
        for _ in range(THREADS):
            due.put(-1)
