"""Check a built wheel: it holds all frameworks, and its run paths lead to no foreign folder."""

import os
import re
import struct
import sys
import zipfile
from collections.abc import Mapping
from pathlib import Path

from hpc_dl.cli.horovod_build.plan import BuildPlan
from hpc_dl.errors import BuildError

_RPATH_OPTION = re.compile(r"-Wl,-rpath[=,]([^\s,]+)")
_LIBRARIES = {"torch": "horovod/torch/mpi_lib_v2", "tensorflow": "horovod/tensorflow/mpi_lib"}
_LOAD_SEGMENT, _DYNAMIC_SEGMENT = 1, 2
_STRINGS_TAG, _RPATH_TAG, _RUNPATH_TAG = 5, 15, 29


def site_paths(plan: BuildPlan) -> list[str]:
    """Return the folders of the site's libraries, outside this environment and the system's.

    They are part of the wheel's key. All other libraries are found relative to the installed wheel,
    or by the loader.
    """
    own = Path(sys.prefix).resolve()
    searched = [] if plan.mpi.place == "environment" else [(Path(plan.mpi.place), "libmpi")]
    if plan.tools.nccl is not None and not plan.tools.nccl.resolve().is_relative_to(own):
        searched.append((plan.tools.nccl, "libnccl"))
    return [
        os.fspath(home / name)
        for home, library in searched
        if home != Path("/usr")
        for name in ("lib", "lib64")
        if any((home / name).glob(f"{library}*.so*"))
    ]


def check_contents(wheel: Path, plan: BuildPlan, environ: Mapping[str, str], log: Path) -> None:
    """Refuse a wheel that lacks a framework, or whose libraries have foreign run paths.

    Args:
        wheel: the file.
        plan: what was built.
        environ: the environment of the build.
        log: the log of the build, for messages.

    Raises:
        BuildError: the wheel is refused.
    """
    with zipfile.ZipFile(wheel) as content:
        libraries = {n: content.read(n) for n in content.namelist() if n.endswith(".so")}
    for framework in plan.frameworks:
        if not any(name.startswith(_LIBRARIES[framework.name]) for name in libraries):
            raise BuildError(f"the build left out {framework.name}; see its log: {log}")
    # Run paths that the user passes to the linker are allowed, and part of the key.
    allowed = {*site_paths(plan), *_RPATH_OPTION.findall(environ.get("LDFLAGS", ""))}
    for name, library in libraries.items():
        for path in run_paths(library):
            if path not in allowed and path != "$ORIGIN" and not path.startswith("$ORIGIN/"):
                raise BuildError(
                    f"{name} has a run path of the machine that built it, {path!r}, where others "
                    f"may put libraries; see the build's log: {log}"
                )


def run_paths(library: bytes) -> list[str]:
    """Return the folders in the RPATH and RUNPATH of a shared library, in their order.

    Args:
        library: the content of the file.

    Raises:
        BuildError: it is no 64-bit ELF file.
    """
    try:
        return _run_paths(library)
    except (struct.error, ValueError, StopIteration) as error:
        raise BuildError(f"a library that was built cannot be read: {error}") from error


def _run_paths(library: bytes) -> list[str]:
    if library[:5] != b"\x7fELF\x02":
        raise ValueError("not a 64-bit ELF file")
    order = "<" if library[5] == 1 else ">"
    (table,) = struct.unpack_from(f"{order}Q", library, 32)
    size, count = struct.unpack_from(f"{order}HH", library, 54)
    # Each segment: type, flags, offset in the file, address, physical address, size in the file.
    segments = [
        struct.unpack_from(f"{order}IIQQQQ", library, table + number * size)
        for number in range(count)
    ]
    entries = [
        entry
        for kind, _, offset, _, _, length in segments
        if kind == _DYNAMIC_SEGMENT
        for entry in struct.iter_unpack(f"{order}qQ", library[offset : offset + length])
    ]
    addresses = [value for tag, value in entries if tag == _STRINGS_TAG]
    if not addresses:
        return []
    strings = next(
        offset + addresses[0] - address
        for kind, _, offset, address, _, length in segments
        if kind == _LOAD_SEGMENT and address <= addresses[0] < address + length
    )
    return [
        path
        for tag, value in entries
        if tag in (_RPATH_TAG, _RUNPATH_TAG)
        for path in _string(library, strings + value).split(":")
    ]


def _string(library: bytes, start: int) -> str:
    return library[start : library.index(b"\0", start)].decode(errors="surrogateescape")
