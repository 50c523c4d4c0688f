"""The readers that ``data.py`` compares, each with the same images in its own format.

Each one shuffles, and builds batches of (image, label) in its workers. A worker returns only the
length of a batch, since passing pixels between processes costs the same for all readers.
"""

import importlib.machinery
import importlib.util
import io
import os
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from PIL import Image
from torch.utils.data import DataLoader

from hpc_dl.data import PackedDataset, PackedLoader, ShardedSampler
from hpc_dl.data.image_decoding import decode_image_bytes
from hpc_dl.data.packed.manifest import Column
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.packed.writing import write_packed

#: The libraries, and the dependencies that their readers import. Streaming's other requirements are
#: cloud clients, and torchvision, which would install another torch.
PEERS = (
    "webdataset==1.0.2", "braceexpand", "mosaicml-streaming==0.13.0", "Brotli", "catalogue",
    "cramjam", "python-snappy", "zstd",
)  # fmt: skip
CLASSES, SHARDS = 10, 8
#: The size of the streaming readers' shuffle buffers.
BUFFER = 1000


class Pictures(NamedTuple):
    """A dataset whose formats are stored in sibling directories."""

    name: str
    folder: Path
    files: Sequence[bytes]
    """The JPEG files; the label of file i is i % CLASSES."""
    batch_size: int


class Case(NamedTuple):
    """The settings of a reader."""

    pictures: Pictures
    decode: bool
    workers: int


#: Returns an iterable that yields the length of each batch, for one epoch per iteration.
Reader = Callable[[Case], Iterable[int]]


def install_peers(folder: Path) -> None:
    """Install the other libraries into their own directory, once, and make them importable."""
    stamp = folder / "installed"
    if not stamp.exists() or stamp.read_text() != " ".join(PEERS):
        pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install", "-q"]
        subprocess.run([*pip, "--no-deps", "--upgrade", "--target", folder, *PEERS], check=True)
        stamp.write_text(" ".join(PEERS))
    sys.path.append(str(folder))
    # Streaming's top-level package imports its example datasets, and with them torchvision.
    spec = importlib.machinery.ModuleSpec("streaming", None, is_package=True)
    spec.submodule_search_locations = [str(folder / "streaming")]
    sys.modules["streaming"] = importlib.util.module_from_spec(spec)


def write_formats(pictures: Pictures) -> None:
    """Write the images as files, as a packed dataset, and as MDS."""
    from streaming.base import MDSWriter

    root, files = pictures.folder, pictures.files
    for label in range(CLASSES):
        (root / "files" / str(label)).mkdir(parents=True)
    for i, content in enumerate(files):
        (root / f"files/{i % CLASSES}/{i}.jpg").write_bytes(content)
    columns = Column("image", "image", ("jpg",)), Column("label", "class", ("cls",), label=True)
    samples = (
        Sample(str(i), {"jpg": content, "cls": b"%d" % (i % CLASSES)})
        for i, content in enumerate(files)
    )
    write_packed(root / "packed", columns, {"train": samples}, -(-len(files) // SHARDS))
    limit = sum(map(len, files)) // SHARDS + (1 << 18)
    kinds = {"image": "bytes", "label": "int"}
    with MDSWriter(out=str(root / "mds"), columns=kinds, size_limit=limit) as writer:
        for i, content in enumerate(files):
            writer.write({"image": content, "label": i % CLASSES})


def write_records(pictures: Pictures) -> None:
    """Write the images as TFRecord files."""
    import tensorflow as tf

    (pictures.folder / "records").mkdir()
    for shard in range(SHARDS):
        with tf.io.TFRecordWriter(str(pictures.folder / f"records/{shard}.tfrecord")) as writer:
            for i in range(shard, len(pictures.files), SHARDS):
                example = tf.train.Example()
                example.features.feature["image"].bytes_list.value.append(pictures.files[i])
                example.features.feature["label"].int64_list.value.append(i % CLASSES)
                writer.write(example.SerializeToString())


def _pixels(content: bytes) -> Any:
    """Decode as the examples of the other libraries do."""
    return np.array(Image.open(io.BytesIO(content)).convert("RGB"))


def _loader(data: Any, case: Case, **options: Any) -> Iterable[int]:
    if "batch_sampler" not in options:
        options["batch_size"] = case.pictures.batch_size
    options["multiprocessing_context"] = "fork"  # Some of these datasets cannot be pickled.
    return DataLoader(
        data, num_workers=case.workers, collate_fn=len, persistent_workers=True, **options
    )


class _Epochs:
    """An iterable that calls a function for each new iterator."""

    def __init__(self, epoch: Callable[[], Iterable[int]]):
        self._epoch = epoch

    def __iter__(self) -> Any:
        return iter(self._epoch())


def _packed(case: Case) -> tuple[PackedDataset, ShardedSampler]:
    data = PackedDataset(case.pictures.folder / "packed", raw=() if case.decode else ["image"])
    return data, ShardedSampler(len(data), 0, 1, case.pictures.batch_size, blocks=data.blocks())


def packed_in_processes(case: Case) -> Iterable[int]:
    """Read with ``PackedDataset`` in a ``DataLoader``."""
    data, sampler = _packed(case)
    loader = _loader(data, case, batch_sampler=sampler.batches)
    return _Epochs(lambda: sampler.count(loader))


def packed_in_threads(case: Case) -> Iterable[int]:
    """Read with ``PackedLoader``, as ``tf_dataset`` and ``keras_dataset`` do."""
    data, sampler = _packed(case)
    loader = PackedLoader(data, sampler, case.workers)
    return _Epochs(lambda: (len(batch["label"]) for batch in sampler.count(loader)))


class _ByNumber:
    def __init__(self, count: int, sample: Callable[[int], Any]):
        self._count, self._sample = count, sample

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> Any:
        return self._sample(index)


def decoding_alone(case: Case) -> Iterable[int]:
    """Decode in-memory images with the decoder of ``PackedDataset``."""
    files = case.pictures.files
    return _loader(_ByNumber(len(files), lambda i: np.array(decode_image_bytes(files[i]))), case)


def batch_decoders(pictures: Pictures) -> Iterator[Callable[[list[int]], object]]:
    """Yield image decoders that read from memory, with a bare read, and from a packed dataset."""
    files, path = pictures.files, pictures.folder / "joined"
    path.write_bytes(b"".join(files))
    starts, data = [0, *accumulate(map(len, files))], PackedDataset(pictures.folder / "packed")
    data.reader.read(np.arange(len(data)))  # into the page cache

    def decode(contents: Iterable[bytes]) -> list[Any]:
        return [np.array(decode_image_bytes(content)) for content in contents]

    def read(batch: list[int]) -> list[bytes]:
        with path.open("rb", buffering=0) as file:
            descriptor = file.fileno()
            return [os.pread(descriptor, len(files[i]), starts[i]) for i in batch]

    yield lambda batch: decode(files[i] for i in batch)
    yield lambda batch: decode(read(batch))
    yield data.__getitems__


def folders(case: Case) -> Iterable[int]:
    """Read one file per image, as torchvision's ``ImageFolder`` does."""
    root = str(case.pictures.folder / "files")

    def sample(i: int) -> Any:
        with open(os.path.join(root, f"{i % CLASSES}/{i}.jpg"), "rb") as file:
            content = file.read()
        return _pixels(content) if case.decode else content, i % CLASSES

    return _loader(_ByNumber(len(case.pictures.files), sample), case, shuffle=True)


def web_dataset(case: Case) -> Iterable[int]:
    """Read the shards of the packed dataset with WebDataset."""
    import webdataset

    shards = sorted(map(str, (case.pictures.folder / "packed").glob("*.tar")))
    data = webdataset.WebDataset(shards, shardshuffle=SHARDS).shuffle(BUFFER).to_tuple("jpg", "cls")
    return _loader(data.map_tuple(_pixels if case.decode else bytes, int), case)


def streaming_dataset(case: Case) -> Iterable[int]:
    """Read MDS with MosaicML Streaming."""
    from streaming.base import StreamingDataset

    class Decoded(StreamingDataset):
        def get_item(self, *args: Any) -> Any:
            sample = super().get_item(*args)
            return _pixels(sample["image"]), sample["label"]

    # Streaming refuses a path that another dataset in this process has used.
    local = case.pictures.folder / uuid.uuid4().hex
    local.symlink_to("mds")
    data = (Decoded if case.decode else StreamingDataset)(
        local=str(local), shuffle=True, batch_size=case.pictures.batch_size
    )
    return _loader(data, case)


def tf_records(case: Case) -> Iterable[int]:
    """Read TFRecord files with tf.data, which parses a batch at a time."""
    import tensorflow as tf

    features = {
        "image": tf.io.FixedLenFeature([], tf.string),
        "label": tf.io.FixedLenFeature([], tf.int64),
    }

    def parse(records: Any) -> Any:
        return tf.io.parse_example(records, features)

    def decode(sample: Any) -> Any:
        # The method that Pillow uses; TensorFlow's default is less exact.
        pixels = tf.io.decode_jpeg(sample["image"], 3, dct_method="INTEGER_ACCURATE")
        return {**sample, "image": pixels}

    size, workers = case.pictures.batch_size, case.workers
    files = tf.data.Dataset.list_files(str(case.pictures.folder / "records/*.tfrecord"))
    data = files.interleave(tf.data.TFRecordDataset, workers, 16, num_parallel_calls=workers)
    data = data.shuffle(BUFFER).batch(size).map(parse, workers)
    if case.decode:
        data = data.unbatch().map(decode, workers).batch(size)
    options = tf.data.Options()
    options.threading.private_threadpool_size = workers
    data = data.prefetch(2).with_options(options)
    return _Epochs(lambda: (len(batch["label"]) for batch in data))
