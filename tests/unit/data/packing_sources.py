"""Small data sets in each format that can be packed, and a plain way to read the result."""

import io
import json
import tarfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from hpc_dl.data.packed.index import ShardFile
from hpc_dl.data.packed.manifest import DatasetManifest, read_manifest
from hpc_dl.data.packing.options import PackOptions
from hpc_dl.data.packing.pack import pack


def write(path: Path, content: bytes | str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


def encoded(pixels: np.ndarray, format: str = "PNG", **options: Any) -> bytes:
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, format, **options)
    return file.getvalue()


def picture(seed: int, format: str = "PNG", shape: tuple[int, int] = (8, 12), **options) -> bytes:
    pixels = np.random.default_rng(seed).integers(0, 256, (*shape, 3), np.uint8)
    return encoded(pixels, format, **options)


def opened(content: bytes) -> Image.Image:
    return Image.open(io.BytesIO(content))


def class_folders(root: Path, each: int, classes: Iterable[str] = ("cat", "dog")) -> Path:
    for label, name in enumerate(classes):
        for number in range(each):
            write(root / name / f"{number}.png", picture(1000 * label + number))
    return root


def tar(path: Path, members: Iterable[tuple[str, bytes]], mode: str = "w") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(path, mode) as archive:
        for name, content in members:
            header = tarfile.TarInfo(name)
            header.size = len(content)
            archive.addfile(header, io.BytesIO(content))
    return path


def json_lines(path: Path, rows: Iterable[Mapping[str, Any]]) -> Path:
    return write(path, "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows))


def packed(source: Path, out: Path, **options: Any) -> DatasetManifest:
    manifest = pack(source, out, PackOptions(**options))
    assert manifest == read_manifest(out)
    return manifest


def samples(out: Path, split: str = "train") -> list[dict[str, Any]]:
    """Return the key of each sample, and its members by column."""
    manifest, found = read_manifest(out), []
    for shard in manifest.shards(split):
        with ShardFile(out, shard) as file:
            for key, members in map(file.read, range(len(file))):
                names = {column.suffix_in(members): column.name for column in manifest.columns}
                found.append({"key": key, **{names[s]: members[s] for s in members}})
    return found


def array(content: bytes) -> np.ndarray:
    return np.load(io.BytesIO(content))


def files(folder: Path) -> dict[str, bytes | None]:
    """Return all that a folder holds, hidden or not."""
    return {
        str(path.relative_to(folder)): path.read_bytes() if path.is_file() else None
        for path in folder.rglob("*")
    }
