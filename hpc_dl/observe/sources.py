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
from hpc_dl.health.instrumentation import CONFIGURATION, observed, unwatched_files

#: The most modules, and the most configuration files. Every manifest lists them.
_MAX_FILES = 250
#: The most entries to look at in one place, since a dataset may lie beside the script.
_MAX_ENTRIES = 2000
#: A larger file is data.
_MAX_BYTES = 1 << 20

#: The resolved path of each file in `source_checksums`.
_targets: dict[str, str] = {}


@cache
@unwatched_files()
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
                _targets[name] = real_path(path)
    return checksums


def may_have_read(name: str) -> bool:
    """Return False for a file of `source_checksums` that the script is known not to have read."""
    if name.endswith(".py") or observed.configurations is None:
        return True
    target = _targets[name]
    # Comparing names first avoids resolving every file of a dataset.
    names = (os.path.basename(name), os.path.basename(target))
    paths = [path for path in observed.configurations.copy() if os.path.basename(path) in names]
    return any(real_path(path) == target for path in paths)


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
        if path.endswith((*CONFIGURATION, ".json", ".py")):
            yield Path(path)
    with suppress(OSError):
        for folder in dict.fromkeys((home, Path.cwd())):
            with os.scandir(folder) as entries:
                names = sorted(entry.name for entry in islice(entries, _MAX_ENTRIES))
            for name in names:
                if name.endswith(CONFIGURATION) or ("config" in name and name.endswith(".json")):
                    yield folder / name
                elif name in ("conf", "config", "configs"):
                    below = sorted(islice((folder / name).rglob("*"), _MAX_ENTRIES))
                    yield from (x for x in below if x.suffix in (*CONFIGURATION, ".json"))
    with suppress(KeyError, OSError):
        copied = os.fsdecode(Path(os.environ[SNAPSHOT], "index").read_bytes()).split("\0")
        yield from (Path(path) for path in copied if path.endswith((*CONFIGURATION, ".json")))
