"""A packed data set returns what was packed, in any order, and names what is damaged."""

import errno
import io
import json
import os
import pickle
import shutil
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from failing_files import Clock, FailingFiles, Fault
from PIL import Image
from waiting import wait_until

from hpc_dl.data import PackedDataset, PackedLoader, ShardedSampler, image_folder, packed_images
from hpc_dl.data.image_decoding import decode_image_bytes, decode_image_file
from hpc_dl.data.packed import dataset, index, reader
from hpc_dl.data.packed.dataset import nodes_of_ranks
from hpc_dl.data.packed.manifest import Column
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.packed.writing import write_packed
from hpc_dl.data.sampling.blocks import CHUNK
from hpc_dl.errors import DataError, OptionError

pytestmark = pytest.mark.system


LABEL = Column("label", "class", ("cls",), label=True, classes=("cat", "dog"))
IMAGE = Column("image", "image", ("png", "jpg"))


def pixels(seed: int, *shape: int) -> Any:
    return np.random.default_rng(seed).integers(0, 256, shape or (6, 8, 3), np.uint8)


def encoded(image: Any, kind: str = "png", **options: Any) -> bytes:
    file = io.BytesIO()
    (Image.fromarray(image) if isinstance(image, np.ndarray) else image).save(file, kind, **options)
    return file.getvalue()


def npy(array: Any) -> bytes:
    file = io.BytesIO()
    np.save(file, array)
    return file.getvalue()


def numbered(folder: Path, count: int = 50, shard_samples: int = 8, broken: int = -1) -> Path:
    """Pack small images, each with a class and its own number."""
    samples = [
        Sample(
            f"s{i}",
            {
                "png": b"no picture" if i == broken else encoded(pixels(i)),
                "cls": b"%d" % (i % 2),
                "n.json": b"%d" % i,
            },
        )
        for i in range(count)
    ]
    columns = [IMAGE, LABEL, Column("n", "integer", ("n.json",))]
    write_packed(folder, columns, {"train": samples}, shard_samples)
    return folder


def sampler_of(data: PackedDataset, rank: int = 0, size: int = 1, **options: Any) -> ShardedSampler:
    return ShardedSampler(len(data), rank, size, 4, blocks=data.blocks(), **options)


def overwrite(path: Path, old: bytes, new: bytes) -> None:
    assert old in path.read_bytes()
    path.write_bytes(path.read_bytes().replace(old, new, 1))


def test_each_type_of_column_is_decoded_and_batched(tmp_path: Path) -> None:
    mask = Image.fromarray(pixels(1, 6, 8))
    mask.putpalette(pixels(2, 768).tolist())
    members: dict[Any, bytes] = {
        "image": encoded(pixels(0)),
        "mask": encoded(mask),
        "class": b"1",
        "integer": b"-7",
        "float": b"0.5",
        "text": "naïve".encode(),
        "json": b'[1, "a"]',
        "array": npy(np.eye(2, dtype=np.float32)),
        "tokens": npy(np.arange(3, dtype=np.uint16)),
        "bytes": b"\0\xff",
    }
    samples = [Sample("a/b", members), Sample("c", members), Sample("d", {"text": b""})]
    write_packed(tmp_path, [Column(k, k, (k,)) for k in members], {"train": samples}, 2)
    data = PackedDataset(tmp_path)
    expected = {
        "image": pixels(0),
        "mask": pixels(1, 6, 8),
        "class": 1,
        "integer": -7,
        "float": 0.5,
        "text": "naïve",
        "json": [1, "a"],
        "array": np.eye(2),
        "tokens": np.arange(3),
        "bytes": b"\0\xff",
    }
    np.testing.assert_equal(data[0], expected)
    assert data[-1] == {**dict.fromkeys(members), "text": ""}
    batch = data.batch([1, 0])
    np.testing.assert_equal({name: values[1] for name, values in batch.items()}, expected)
    assert (batch["image"].shape, batch["tokens"].dtype) == ((2, 6, 8, 3), np.int64)
    some = PackedDataset(tmp_path, columns=["__key__", "image", "class"], raw=["image"])
    assert some[0] == {"__key__": "a/b", "image": members["image"], "class": 1}
    assert some.batch([0, 2])["class"] == [1, None]


def test_samples_are_found_by_number_also_after_pickling_and_with_few_open_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader.resource, "getrlimit", lambda _: (8, 8))
    data, order = PackedDataset(numbered(tmp_path)), np.random.default_rng(0).permutation(50)
    for one in (data, pickle.loads(pickle.dumps(data))):
        batch = one.batch(order)
        np.testing.assert_equal(batch["n"], order)
        np.testing.assert_equal(batch["image"], [pixels(i) for i in order])
    opened = [
        link for link in Path("/proc/self/fd").iterdir() if tmp_path in link.resolve().parents
    ]
    assert len(opened) == 2  # a quarter of the limit, for all data sets together
    assert [sample["n"] for sample in iter(data)] == [*range(50)]
    with pytest.raises(IndexError, match="sample -51"):
        data[-51]


def test_samples_of_all_sizes_are_read_as_written(tmp_path: Path) -> None:
    sizes = [0, 1, 511, 512, *range(index.LARGE_SAMPLE - 2048, index.LARGE_SAMPLE + 2048, 511)]
    content = np.random.default_rng(0).bytes
    samples = [Sample(f"a/é/{n}", {"bin": content(n), "b.bin": content(n % 7)}) for n in sizes]
    columns = [Column("one", "bytes", ("bin",)), Column("other", "bytes", ("b.bin",))]
    write_packed(tmp_path, columns, {"train": samples})
    assert PackedDataset(tmp_path).reader.read(np.arange(len(sizes))) == samples


@pytest.mark.parametrize("large", [0, index.LARGE_SAMPLE])
@pytest.mark.parametrize("odd", ["none", "lacks", "more", "order", "suffix", "prefix"])
def test_a_batch_has_the_values_of_its_samples_whatever_members_they_have(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, odd: str, large: int
) -> None:
    monkeypatch.setattr(reader, "LARGE_SAMPLE", large)
    content = np.random.default_rng(0).bytes
    members = [{"a": content(n), "b.a": content(n % 7)} for n in (0, 1, 511, 512, 513, 3000)]
    members[3] = {
        "none": members[3],
        "lacks": {"a": b"1"},
        "more": {"a": b"1", "b.a": b"2", "c": b"3"},
        "order": {"b.a": b"2", "a": b"1"},
        "suffix": {"z": b"1", "b.a": b"2"},
        "prefix": {"ab": b"1", "b.a": b"2"},
    }[odd]
    suffixes = {"one": ("a", "z", "ab"), "two": ("b.a",), "three": ("c",)}
    columns = [Column(name, "bytes", own) for name, own in suffixes.items()]
    samples = [Sample(f"v1.0/{'é' * n}x", own) for n, own in enumerate(members)]
    write_packed(tmp_path, columns, {"train": samples}, 4)
    for batch in ([5, 0, 1, 2, 4, 0], [3, 5, 1], [4, 3], [3], []):
        data = PackedDataset(tmp_path)
        expected = [
            {c.name: members[i].get(c.suffix_in(members[i])) for c in columns} for i in batch
        ]
        assert data.__getitems__(batch) == expected
        if large and batch and (odd == "none" or 3 not in batch):
            assert data.reader.read_members(np.array(batch)) is not None


def test_two_columns_may_have_the_same_member(tmp_path: Path) -> None:
    content = encoded(pixels(0))
    columns = [IMAGE, Column("file", "bytes", ("png",))]
    write_packed(tmp_path, columns, {"train": [Sample("a", {"png": content})]})
    np.testing.assert_equal(PackedDataset(tmp_path)[0], {"image": pixels(0), "file": content})


def test_unknown_names_are_errors_that_list_the_known_ones(tmp_path: Path) -> None:
    with pytest.raises(OptionError, match="unknown split 'val'; valid: train"):
        PackedDataset(numbered(tmp_path, 1), "val")
    with pytest.raises(OptionError, match="'labels'; valid: __key__, image, label, n"):
        PackedDataset(tmp_path, columns="labels")


@pytest.mark.parametrize("fault", ["missing", "short", "index", "header", "name", "image", "zeros"])
@pytest.mark.parametrize("large", [0, index.LARGE_SAMPLE])
def test_a_damaged_shard_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, large: int
) -> None:
    monkeypatch.setattr(index, "LARGE_SAMPLE", large)
    monkeypatch.setattr(reader, "LARGE_SAMPLE", large)
    shard = numbered(tmp_path) / "train-000002.tar"
    {
        "missing": shard.unlink,
        "short": lambda: shard.write_bytes(shard.read_bytes()[:-2000]),
        "index": lambda: overwrite(shard.with_suffix(".idx.npy"), b"\0\0\0", b"\0\1\0"),
        "header": lambda: overwrite(shard, b"00000000001\0", b"00000002001\0"),
        "name": lambda: overwrite(shard, b".cls", b".clt"),
        "image": lambda: overwrite(shard, b"IHDR", b"XXXX"),
        "zeros": lambda: shard.write_bytes(bytes(shard.stat().st_size)),
    }[fault]()
    data = PackedDataset(tmp_path)
    assert data[0]["n"] == 0
    with pytest.raises(DataError, match=r"train-000002\."):
        list(PackedLoader(data, sampler_of(data)))
    with pytest.raises(DataError, match=r"train-000002\."):
        packed_images(tmp_path, size=4).batch(np.arange(50))


@pytest.mark.parametrize("large", [0, index.LARGE_SAMPLE])
def test_a_failing_file_system_is_no_damaged_shard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, large: int
) -> None:
    def pread(*_: int) -> bytes:
        raise OSError(errno.ESTALE, "Stale file handle")

    data = PackedDataset(numbered(tmp_path))
    monkeypatch.setattr(index, "LARGE_SAMPLE", large)
    monkeypatch.setattr(reader, "LARGE_SAMPLE", large)
    monkeypatch.setattr(index.os, "pread", pread)
    with pytest.raises(DataError, match=r"cannot be read \(Stale file handle\)"):
        data[3]


def test_one_failed_operation_costs_no_sample(tmp_path: Path) -> None:
    def read(fault: Fault | None) -> FailingFiles:
        data, files = PackedDataset(tmp_path), FailingFiles(tmp_path, Clock(), fault)
        with files.mounted():
            assert data[3]["n"] == 3
        return files

    numbered(tmp_path)
    operations = read(None).operations
    assert {"open", "fstat", "pread"} <= {operation.call for operation in operations}
    for operation in operations:
        assert read(Fault(operation, errno.EIO, 0)).has_failed


@pytest.mark.timeout(120)
@pytest.mark.parametrize("large", [0, index.LARGE_SAMPLE])
@pytest.mark.parametrize("batch", [[3], [0, 3], [2, 3, 1]], ids=str)
def test_a_shard_that_is_cut_after_it_was_opened_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, batch: list[int], large: int
) -> None:
    monkeypatch.setattr(index, "LARGE_SAMPLE", large)
    monkeypatch.setattr(reader, "LARGE_SAMPLE", large)
    shard = numbered(tmp_path, 4, 2) / "train-000001.tar"
    whole = shard.read_bytes()
    begin, end = np.load(shard.with_suffix(".idx.npy"))[1:].tolist()
    # Before each header and each content of the last sample, and within them.
    for size in (0, *range(begin, end, 512), begin + 130, begin + 520):
        shard.write_bytes(whole)
        data = PackedDataset(tmp_path, raw=["image", "label", "n"])  # no decoder notices it
        assert data.batch(batch)["n"] == [b"%d" % n for n in batch]
        os.truncate(shard, size)
        with pytest.raises(DataError, match=r"train-000001\.tar is truncated within a sample"):
            data.batch(batch)
        assert data.batch([1, 0])["n"] == [b"1", b"0"]


@pytest.mark.timeout(120)
@pytest.mark.parametrize(("timeout", "files"), [(0, 1024), (0, 8), (1, 8)])
def test_threads_get_their_own_samples_at_once_or_in_turn_and_with_few_open_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, timeout: int, files: int
) -> None:
    monkeypatch.setattr(reader, "CACHED_SECONDS", timeout)
    monkeypatch.setattr(reader.resource, "getrlimit", lambda _: (files, files))
    data = PackedDataset(numbered(tmp_path, 50, 16), raw="image")
    images, together = [encoded(pixels(i)) for i in range(50)], threading.Barrier(4, timeout=60)

    def read(seed: int) -> None:
        together.wait()
        for numbers in np.random.default_rng(seed).integers(0, 50, (10, 100)):
            batch = data.batch(numbers)
            assert batch["n"].tolist() == numbers.tolist()
            assert batch["image"] == [images[n] for n in numbers]

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(read, range(4)))
    # Else a wrong read was noticed, and hidden by reading again in the slow way.
    assert data.reader.read_members(np.arange(50)) is not None


@pytest.mark.timeout(120)
def test_opening_takes_less_than_32_bytes_a_sample(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    count = 30_000
    # Intermediate arrays have a fixed size: give them the part that they have of a million samples.
    monkeypatch.setattr("hpc_dl.data.sampling.blocks.CHUNK", CHUNK * count // 10**6)
    samples = (Sample(str(i), {"cls": b"1"}) for i in range(count))
    write_packed(tmp_path, [LABEL], {"train": samples})

    def first_batch(nodes: int, state: dict[str, Any] | None = None) -> ShardedSampler:
        data = PackedDataset(tmp_path)
        blocks = data.blocks([rank // 4 for rank in range(4 * nodes)])
        sampler = ShardedSampler(count, 0, 4 * nodes, 32, blocks=blocks)
        if state is not None:
            sampler.load_state_dict(state)
        assert len(data.batch(next(iter(sampler.batches)))["label"]) == 32
        data.batch(data.reader.starts[:-1])  # reads each index
        return sampler

    before = first_batch(2)  # and all is imported
    before.advance(before.steps // 3)

    def peak_of(case: tuple[int, Any]) -> int:
        tracemalloc.start()
        try:
            first_batch(*case)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    for case in ((1, None), (3, before.state_dict())):
        # tracemalloc sees the whole process, including other threads and the growth of the
        # interpreter's own tables. Only the cost of opening recurs.
        peak = min(peak_of(case), peak_of(case))
        assert 8 < peak / count < 32  # the index has 8


def test_verify_finds_a_changed_value_that_decodes(tmp_path: Path) -> None:
    overwrite(numbered(tmp_path) / "train-000002.tar", b"\x0017\0\0\0", b"\x0018\0\0\0")
    assert PackedDataset(tmp_path)[17]["n"] == 18
    with pytest.raises(DataError, match=r"train-000002\.tar does not match its checksum"):
        PackedDataset(tmp_path, verify=True)[17]


def test_images_are_those_of_the_folder_and_a_broken_one_is_replaced(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    packed = numbered(tmp_path / "packed", 6, 4, broken=3)
    (tmp_path / "folder/cat").mkdir(parents=True)
    for i, sample in enumerate(PackedDataset(packed, raw="image").__getitems__(range(6))):
        (tmp_path / f"folder/cat/{i}.png").write_bytes(sample["image"])
    options: dict[str, Any] = {"size": 5, "augment": True, "seed": 2}
    batch = packed_images(packed, **options).batch(np.arange(6), 1)
    assert "train-000000.tar: s3.png (sample 3) cannot be decoded" in caplog.text
    assert batch.labels.tolist() == [0, 1, 0, 0, 0, 1]
    expected = image_folder(tmp_path / "folder", **options).batch(np.arange(6), 1)
    np.testing.assert_array_equal(batch.images, expected.images)


def test_a_set_without_classes_is_no_set_of_labelled_images(tmp_path: Path) -> None:
    write_packed(tmp_path, [IMAGE], {"train": [Sample("a", {"png": b""})]})
    with pytest.raises(DataError, match=r"no label with classes; its columns are image \(image\)"):
        packed_images(tmp_path)


@pytest.mark.parametrize("mode", ["RGB", "L", "CMYK"])
def test_the_short_way_to_decode_a_jpeg_gives_the_same_pixels(mode: str) -> None:
    image, turned = Image.fromarray(pixels(0, 21, 34, 3)).convert(mode), Image.Exif()
    turned[0x0112] = 6
    for options in ({}, {"progressive": True}, {"exif": turned}, {"keep_rgb": True}):
        content = encoded(image, "jpeg", **options)
        expected = decode_image_file(io.BytesIO(content))
        np.testing.assert_array_equal(decode_image_bytes(content), expected)
        for end in (0, 3, 170, len(content) - 200):
            with pytest.raises(ValueError, match=r"\w"):
                decode_image_bytes(content[:end])


def test_a_shard_comes_from_the_copy_as_soon_as_it_is_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "LOOK_AGAIN", -1)
    original, copy = numbered(tmp_path / "the original"), tmp_path / "copy"
    shutil.copytree(original, copy, ignore=shutil.ignore_patterns("train-000001.tar"))
    (copy / "staged-from").write_text(f"{original}\n")
    (original / "train-000000.tar").unlink()
    data = PackedDataset(copy)
    data.reader.check()
    assert data.batch([0, 9])["n"].tolist() == [0, 9]
    shutil.copy(original / "train-000001.tar", copy)
    (original / "train-000001.tar").write_bytes(b"")
    assert data[10]["n"] == 10


def test_verify_checks_the_copy_of_a_shard_that_came_from_the_original(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reader, "LOOK_AGAIN", -1)
    original, copy = numbered(tmp_path / "original"), tmp_path / "copy"
    shutil.copytree(original, copy, ignore=shutil.ignore_patterns("*.tar"))
    (copy / "staged-from").write_text(f"{original}\n")
    data = PackedDataset(copy, verify=True)
    assert data[17]["n"] == 17
    overwrite(Path(shutil.copy(original / "train-000002.tar", copy)), b"\x0017\0", b"\x0018\0")
    with pytest.raises(DataError, match=r"copy/train-000002\.tar does not match"):
        data[17]


@pytest.mark.parametrize("workers", [0, 3])
def test_loaders_give_each_sample_once_across_a_change_of_ranks(
    tmp_path: Path, workers: int
) -> None:
    data = PackedDataset(
        numbered(tmp_path), transform=lambda s: (s["image"].resize((2, 2)), s["n"])
    )
    used, state = list[int](), sampler_of(data).state_dict()
    for size, steps in ((3, 2), (2, 99)):
        samplers = [sampler_of(data, rank, size) for rank in range(size)]
        for sampler in samplers:
            sampler.load_state_dict(state)
            for images, numbers in sampler.count(PackedLoader(data, sampler, workers)):
                assert images.shape == (len(numbers), 2, 2, 3)
                used += numbers.tolist()
                if sampler.step == steps:
                    break
        state = json.loads(json.dumps(samplers[0].state_dict()))
    assert sorted(used) == [*range(50)]


def test_the_shards_of_a_node_are_loaded_ahead_once_and_no_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dataset, "BLOCK_SAMPLES", 5)
    before = set(threading.enumerate())
    sent, sendfile = list[int](), reader.os.sendfile

    def counted(*arguments: Any) -> int:
        count = sendfile(*arguments)
        if threading.current_thread() not in before:
            sent.append(count)
        return count

    monkeypatch.setattr(reader.os, "sendfile", counted)
    data = PackedDataset(numbered(tmp_path, 96))
    sampler = sampler_of(data, 0, 2)
    own = sum(data.reader.shards[shard].bytes - 1024 for shard in set(sampler.rest() // 8))
    assert not sent
    batches = iter(sampler.batches)
    next(batches)
    assert wait_until(lambda: sum(sent) > own / 2, 60)
    list(batches)
    assert wait_until(lambda: set(threading.enumerate()) <= before, 60)
    assert sum(sent) == own


def test_nodes_are_found_where_they_have_different_numbers_of_ranks() -> None:
    nodes = [0, 1, 2, 1, 2, 2]
    places = [(0, 1, 0), (0, 2, 1), (0, 3, 2), (1, 2, 0), (1, 3, 1), (2, 3, 0)]
    assert nodes_of_ranks(places) == nodes
