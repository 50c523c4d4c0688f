"""Benchmark images/s of packed datasets, image directories, WebDataset, Streaming and tf.data.

    python benchmarks/data.py

The readers use 1 and 2 workers on as many cores. The images are small or of ImageNet's size, and
are cropped from scikit-learn's photos. Without decoding, the limit is reading: from the page cache,
or for one epoch from disk. Further tables show the overhead of reading on top of decoding, and the
time and memory needed to open a million samples.

Each figure is the best of three short rounds. ``PackedLoader`` uses threads, which contend for the
GIL when nothing is decoded.
"""

import gc
import io
import os
import tempfile
import time
import tracemalloc
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import chain, repeat
from pathlib import Path

import click
import data_readers as readers
import numpy as np
import psutil
from data_readers import Case, Pictures, Reader
from PIL import Image
from printing import Results, markdown, show
from sklearn.datasets import load_sample_images

from hpc_dl.data import PackedDataset, ShardedSampler
from hpc_dl.data.packed.manifest import Column
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.packed.writing import write_packed

ALONE, RECORDS = "decoding alone", "tf.data, TFRecord"
#: Each reader with the directory of its format. TensorFlow comes last, because a process that has
#: loaded it must not fork.
READERS: dict[str, tuple[Reader, str]] = {
    "packed, DataLoader": (readers.packed_in_processes, "packed"),
    "packed, PackedLoader": (readers.packed_in_threads, "packed"),
    "folders": (readers.folders, "files"),
    "WebDataset": (readers.web_dataset, "packed"),
    "MosaicML Streaming": (readers.streaming_dataset, "mds"),
    ALONE: (readers.decoding_alone, ""),
    RECORDS: (readers.tf_records, "records"),
}
#: Whether to decode, the number of workers, and whether to read from disk.
COLUMNS = {
    "not decoded, 1": (False, 1, False),
    "not decoded, 2": (False, 2, False),
    "from disk, 2": (False, 2, True),
    "decoded, 1": (True, 1, False),
    "decoded, 2": (True, 2, False),
}
#: The number of distinct images in a dataset.
DISTINCT = 100
#: The number of batches per method, when methods alternate.
TURNS = 100
Clock = Callable[[], float]


def jpegs(count: int, size: tuple[int, int], quality: int) -> list[bytes]:
    """Return JPEG crops of photos."""
    photos, generator, files = load_sample_images().images, np.random.default_rng(0), []
    for i in range(DISTINCT):
        left, top = generator.integers(0, 140), generator.integers(0, 52)
        part = Image.fromarray(photos[i % 2][top : top + 375, left : left + 500])
        file = io.BytesIO()
        part.resize(size).save(file, "jpeg", quality=quality)
        files.append(file.getvalue())
    return [files[i % DISTINCT] for i in range(count)]


def use_cores(cores: Iterable[int]) -> None:
    """Pin all threads of this process, and its future children, to some cores."""
    for thread in psutil.Process().threads():
        with suppress(ProcessLookupError):  # The thread has exited.
            os.sched_setaffinity(thread.id, cores)


def evict(folder: Path) -> None:
    """Evict the files of a directory from the page cache."""
    os.sync()
    for path in folder.rglob("*.*"):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def processor_time() -> float:
    """Return the CPU time of this process and its workers."""
    workers = (child.cpu_times() for child in psutil.Process().children())
    return time.process_time() + sum(times.user + times.system for times in workers)


def rate(epochs: Iterable[int], workers: int, seconds: float, clock: Clock) -> float:
    """Return the images per second, excluding the workers' startup."""
    batches = chain.from_iterable(repeat(epochs))
    for _ in range(2 * workers):
        next(batches)
    began, end, count = clock(), time.monotonic() + seconds, 0
    while time.monotonic() < end:
        count += sum(next(batches) for _ in range(workers))  # their batches arrive together
    return count / (clock() - began)


def measure(name: str, pictures: Pictures, column: str, seconds: float, clock: Clock) -> float:
    """Return the images per second of a reader."""
    (reader, folder), (decode, workers, from_disk) = READERS[name], COLUMNS[column]
    cores = sorted(os.sched_getaffinity(0))
    use_cores(cores[:workers])
    epochs = reader(Case(pictures, decode, workers))
    if from_disk:
        evict(pictures.folder / folder)
        began = clock()
        found = sum(epochs) / (clock() - began)
    else:
        found = rate(epochs, workers, seconds * (2 if decode else 1), clock)
    del epochs
    gc.collect()  # This stops its workers.
    use_cores(cores)
    return found


def compare(sets: list[Pictures], rounds: int, seconds: float, clock: Clock) -> list[Results]:
    """Return a table for each dataset, with each reader's best of several alternating rounds.

    Interference can only make a round slower.
    """
    rates: dict[tuple[str, str, str], list[float]] = {}
    for names in ([name for name in READERS if name != RECORDS], [RECORDS]):
        for pictures in sets:
            (readers.write_records if RECORDS in names else readers.write_formats)(pictures)
            os.sync()
            # Otherwise each collection scans everything that the frameworks have imported.
            gc.freeze()
            for column, (decode, _, _) in COLUMNS.items():
                for name in names * rounds:
                    if decode or name != ALONE:
                        found = measure(name, pictures, column, seconds, clock)
                        rates.setdefault((pictures.name, name, column), []).append(found)
    cells = {key: f"{max(found):,.0f}" for key, found in rates.items()}
    return [
        Results(
            f"Images/s, by workers: {pictures.name}, "
            f"{np.mean([*map(len, pictures.files)]) / 1000:.0f} kB each",
            ("reader", *COLUMNS),
            [[n, *(cells.get((pictures.name, n, c), "") for c in COLUMNS)] for n in READERS],
        )
        for pictures in sets
    ]


def beside_decoding(sets: list[Pictures], clock: Clock) -> Results:
    """Return the overhead of reading on top of decoding.

    It is smaller than the drift in the machine's speed, so the methods alternate after every batch.
    """
    rows = []
    for pictures in sets:
        ways, generator = list(readers.batch_decoders(pictures)), np.random.default_rng(0)
        seconds = np.empty((TURNS, len(ways)))
        for turn in range(-1, TURNS):
            for way in generator.permutation(len(ways)):
                batch = generator.integers(0, len(pictures.files), pictures.batch_size).tolist()
                began = clock()
                ways[way](batch)
                seconds[turn, way] = clock() - began
        more = np.median(seconds[:, 1:] / seconds[:, :1], axis=0) - 1
        rows.append([pictures.name, *(f"{part:.1%}" for part in more)])
    columns = ("pictures", "a bare pread of each", "PackedDataset")
    return Results("Time beyond decoding alone", columns, rows)


def opening(folder: Path, count: int, clock: Clock) -> Results:
    """Return a rank's time and memory to open many samples, with the sampler and all indices."""
    samples = (Sample(str(i), {"cls": b"1"}) for i in range(count))
    write_packed(folder, [Column("label", "class", ("cls",))], {"train": samples})

    def first_batch(nodes: int, state: dict[str, object] | None) -> tuple[object, ShardedSampler]:
        data = PackedDataset(folder)
        blocks = data.blocks([rank // 4 for rank in range(4 * nodes)])
        sampler = ShardedSampler(len(data), 0, 4 * nodes, 32, blocks=blocks)
        if state is not None:
            sampler.load_state_dict(state)
        data.batch(next(iter(sampler.batches)))
        data.batch(data.reader.starts[:-1])
        return data, sampler

    _, before = first_batch(2, None)
    before.advance(before.steps // 3)
    cases = {
        "1 node": (1, None),
        "256 nodes": (256, None),
        "resumed on 3 nodes after 2": (3, before.state_dict()),
    }
    rows = []
    for name, case in cases.items():
        began = clock()
        first_batch(*case)
        seconds = clock() - began
        tracemalloc.start()
        kept = first_batch(*case)
        memory = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        del kept
        rows.append([name, f"{seconds:.2f}", *(f"{size / count:.1f}" for size in memory)])
    columns = ("4 ranks on each of", "seconds to the first batch", "bytes/sample", "at the peak")
    return Results(f"Opening {count:,} samples", columns, rows)


@click.command()
@click.option("--scale", default=1.0, show_default=True, help="Scales all sample counts.")
@click.option("--rounds", default=3, show_default=True, help="Rounds of each measurement.")
@click.option(
    "--seconds", default=0.4, show_default=True, help="Seconds per round; doubled with decoding."
)
@click.option(
    "--folder", type=Path, help="A directory on the disk to measure; by default a temporary one."
)
@click.option(
    "--peers",
    type=Path,
    default="build/peers",
    show_default=True,
    help="The directory in which the other libraries are installed.",
)
@click.option("--processor", is_flag=True, help="Measure CPU time, for a busy machine.")
@click.option("--markdown", "as_markdown", is_flag=True, help="Print Markdown tables.")
def main(
    scale: float,
    rounds: int,
    seconds: float,
    folder: Path | None,
    peers: Path,
    processor: bool,
    as_markdown: bool,
) -> None:
    """Print four tables. This needs 3 GB of disk space."""
    os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")
    readers.install_peers(peers.absolute())
    clock = processor_time if processor else time.perf_counter
    with tempfile.TemporaryDirectory(dir=folder) as name:
        root = Path(name)
        opened = opening(root / "many", round(1e6 * scale), clock)
        sets = [
            Pictures("100 x 100", root / "small", jpegs(round(30e3 * scale), (100, 100), 90), 256),
            Pictures("500 x 375", root / "large", jpegs(round(3e3 * scale), (500, 375), 98), 16),
        ]
        compared = compare(sets, rounds, seconds, clock)
        for table in (*compared, beside_decoding(sets, clock), opened):
            print(markdown(table)) if as_markdown else show(table)


if __name__ == "__main__":
    main()
