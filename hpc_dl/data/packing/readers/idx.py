"""Reader for MNIST's IDX format. Each image becomes a grayscale PNG."""

import io
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from hpc_dl.data.image_decoding import require_pillow
from hpc_dl.data.mnist import find_pair, read_pair
from hpc_dl.data.packed.manifest import Column
from hpc_dl.data.packed.tar import BLOCK, Sample
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.source import Item, Source, deal, make_part
from hpc_dl.data.packing.values import prepare_image


@dataclass(frozen=True)
class IdxReader:
    """Reads the samples of one shard."""

    numbers: list[int]
    pixels: NDArray[Any] = field(repr=False)
    labels: list[int]
    options: PackOptions

    def __call__(self) -> Iterator[Item]:
        """Yield the samples."""
        from PIL import Image

        samples = zip(self.numbers, self.pixels, self.labels, strict=True)
        for count, (number, pixels, label) in enumerate(samples, 1):
            file = io.BytesIO()
            Image.fromarray(pixels).save(file, "PNG")
            content, key = file.getvalue(), f"{number:05d}"
            if self.options.resize is not None:
                content = prepare_image(content, key, self.options)[1]
            yield Sample(key, {"png": content, "cls": b"%d" % label}), count * pixels.size


def open_idx(source: Path, options: PackOptions) -> Source:
    """Read the four files, and deal their images to shards.

    Raises:
        DataError: A file is missing, damaged or does not fit the others.
    """
    require_pillow()
    parts = []
    for split, name in (("train", "train"), ("test", "t10k")):
        files = find_pair(source, name)
        pixels, labels = read_pair(*files)
        for numbers in deal(len(labels), pixels.size / 2 + 3.5 * BLOCK * len(labels), options):
            read = IdxReader(numbers.tolist(), pixels[numbers], labels[numbers].tolist(), options)
            parts.append(make_part(split, read, read.pixels.size, map(str, files)))
    label = Column("label", "class", ("cls",), True, options.class_names)
    return Source([Column("image", "image", ("png",)), label], parts, parts_are_shards=True)
