"""Checksums of a script's code and configuration files, which its checkpoints record."""

import os
import sys
import zlib
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import islice
from pathlib import Path

from hpc_dl.core.launcher_env import SNAPSHOT, real_path
from hpc_dl.core.run_identity import named_path

#: The most modules, and the most configuration files. Every manifest lists them.
_MAX_FILES = 250
#: The most entries to look at in one place, since a dataset may lie beside the script.
_MAX_ENTRIES = 2000
#: A larger file is data.
_MAX_BYTES = 1 << 20
_CONFIGURATION = (".yaml", ".yml", ".toml", ".gin", ".ini", ".cfg")


@cache
def source_checksums() -> dict[str, int]:
    """Return the CRC-32 of each file, by its path from the script's directory. Call it on one rank.

    The first result is kept, because later edits do not reach the running script. In a job with a
    code snapshot, ``open`` gives the submitted contents.
    """
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    checksums: dict[str, int] = {}
    if script is None:  # An interactive session has no project.
        return checksums
    home = Path(real_path(script)).parent
    configuration = dict.fromkeys(_configuration_files(Path(script).parent))
    for path in (*islice(_own_modules(), _MAX_FILES), *islice(configuration, _MAX_FILES)):
        with suppress(OSError):
            if path.is_file() and path.stat().st_size <= _MAX_BYTES:
                # A link keeps its name, so that giving it another target counts as an edit.
                name = os.path.relpath(Path(real_path(path.parent), path.name), home)
                checksums[name] = zlib.crc32(path.read_bytes())
    return checksums


def _own_modules() -> Iterator[Path]:
    """Yield the files of the script and of the imported modules that are not installed."""
    libraries = [os.path.dirname(os.__file__), Path(__file__).parents[1], os.environ.get(SNAPSHOT)]
    prefixes = tuple(f"{folder}/" for folder in libraries if folder)
    for module in list(sys.modules.values()):
        with suppress(AttributeError):
            # getattr() would make a lazy module import itself.
            file = str(object.__getattribute__(module, "__dict__").get("__file__"))
            is_installed = "/site-packages/" in file or "/dist-packages/" in file
            if file.endswith(".py") and not is_installed and not file.startswith(prefixes):
                yield Path(file)


def _configuration_files(home: Path) -> Iterator[Path]:
    """Yield the files that may configure the script in ``home``, the most likely ones first."""
    for path in map(named_path, sys.argv[1:]):
        if path.endswith((*_CONFIGURATION, ".json", ".py")):
            yield Path(path)
    with suppress(OSError):
        for folder in dict.fromkeys((home, Path.cwd())):
            with os.scandir(folder) as entries:
                names = sorted(entry.name for entry in islice(entries, _MAX_ENTRIES))
            for name in names:
                if name.endswith(_CONFIGURATION) or ("config" in name and name.endswith(".json")):
                    yield folder / name
                elif name in ("conf", "config", "configs"):
                    below = sorted(islice((folder / name).rglob("*"), _MAX_ENTRIES))
                    yield from (x for x in below if x.suffix in (*_CONFIGURATION, ".json"))
    with suppress(KeyError, OSError):
        copied = os.fsdecode(Path(os.environ[SNAPSHOT], "index").read_bytes()).split("\0")
        yield from (Path(path) for path in copied if path.endswith((*_CONFIGURATION, ".json")))
