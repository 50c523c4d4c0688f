"""Tell the size of a pack and its time before it begins, from a trial on a few of its parts."""

import time
from collections.abc import Sequence
from contextlib import closing
from typing import NamedTuple

from hpc_dl.data.packed.tar import Sample, encode_sample, valid_key
from hpc_dl.data.packing.source import Part, Source

#: So many parts are tried, for so many seconds each, and for one part in this many of their bytes.
_TRIED, _SECONDS, _SHARE = 3, 0.3, 10
#: Samples that are tried of a part, however slow they are.
_FEWEST = 8
#: What is assumed of the disk, in bytes a second, and of mixing, in seconds a sample.
_DISK, _MIXING = 500e6, 15e-6


class Estimate(NamedTuple):
    """What a pack will write, and what is left to do."""

    samples: int
    bytes: int
    space: int
    """Bytes that must be free."""
    processor_seconds: float
    disk_seconds: float
    tasks: int

    def seconds(self, workers: int) -> float:
        """Return the time that so many workers need."""
        return self.processor_seconds / max(1, min(workers, self.tasks)) + self.disk_seconds


def estimate(source: Source, left: Sequence[Part]) -> Estimate:
    """Convert the first samples of some parts, write nothing, and extrapolate.

    Args:
        source: all that is packed.
        left: its parts that no earlier try has written.

    Raises:
        DataError: these samples cannot be packed.
    """
    parts = source.parts
    samples = size = read = 0
    next(parts[0].read(), None)  # the time of imports must not be multiplied
    began = time.perf_counter()
    for part in parts[:: -(-len(parts) // _TRIED)]:
        end, done = time.perf_counter() + _SECONDS, 0
        with closing(part.read()) as items:  # type: ignore[type-var]
            for count, (sample, done) in enumerate(items):
                if isinstance(sample, Sample):
                    samples += 1
                    size += len(encode_sample(Sample(valid_key(sample.key), sample.members)))
                enough = count > 200 and done > max(1e6, part.bytes / _SHARE)
                if enough or (count >= _FEWEST and time.perf_counter() > end):
                    break
            else:
                done = part.bytes
        read += done
    total = sum(part.bytes for part in parts)
    scale, rest = total / max(1, read), sum(part.bytes for part in left) / max(1, total)
    mixed = not source.parts_are_shards
    written = size * scale * (rest + mixed)
    seconds = (time.perf_counter() - began) * scale * rest + mixed * samples * scale * _MIXING
    return Estimate(
        round(samples * scale), round(size * scale), round(written), seconds, written / _DISK,
        max(1, len(left)),
    )  # fmt: skip
