"""Data and environments for the tests of staging."""

import hashlib
import random
import site
import sys
import venv
from pathlib import Path

from hpc_dl.data.packed.manifest import Column, DatasetManifest, write_manifest
from hpc_dl.data.packed.tar import Sample
from hpc_dl.data.packed.writing import write_shard

SITE_PACKAGES = Path("lib", "python{}.{}".format(*sys.version_info), "site-packages")


def make_data(folder: Path, sizes: list[int], seed: int = 0) -> Path:
    """Write files of random bytes into some folders."""
    numbers = random.Random(seed)
    for number, size in enumerate(sizes):
        path = folder / f"class {number % 3}" / f"{number}.bin"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(numbers.randbytes(size))
    return folder


def make_packed(folder: Path, shards: int, sample_bytes: int) -> Path:
    """Write a packed data set whose shards have four samples each."""
    folder.mkdir()
    numbers = random.Random(0)
    written = tuple(
        write_shard(
            folder,
            f"train-{shard:06d}",
            [Sample(f"{shard}-{n}", {"bin": numbers.randbytes(sample_bytes)}) for n in range(4)],
        )
        for shard in range(shards)
    )
    write_manifest(folder, DatasetManifest((Column("bin", "bytes", ("bin",)),), {"train": written}))
    return folder


def make_environment(folder: Path) -> Path:
    """Make a venv with a module `inside`, a script `where`, and the packages of the tests."""
    venv.create(folder, symlinks=True)
    added = f"import site; site.addsitedir({site.getsitepackages()[0]!r})\n"
    (folder / SITE_PACKAGES / "tests.pth").write_text(added)
    (folder / SITE_PACKAGES / "inside.py").touch()
    for library in Path(sys.prefix, "lib").iterdir():  # mpi4py looks for MPI here
        if not library.name.startswith("python"):
            (folder / "lib" / library.name).symlink_to(library)
    script = folder / "bin" / "where"
    script.write_text(f"#!{folder}/bin/python3\nimport inside\nprint(inside.__file__)\n")
    script.chmod(0o755)
    return folder


def contents(folder: Path) -> dict[str, str]:
    """Return a digest of each file below a folder, by its relative path."""
    files = (path for path in sorted(folder.rglob("*")) if path.is_file())
    return {
        str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).hexdigest()
        for path in files
    }
