"""Read the run paths of a shared library, without binutils."""

import io

from hpc_dl.core.lazy import require
from hpc_dl.errors import BuildError


def run_paths(library: bytes) -> list[str]:
    """Return the directories in the RPATH and RUNPATH of a shared library, in order.

    Args:
        library: The contents of the file.

    Raises:
        BuildError: It is not an ELF file.
        MissingComponentError: pyelftools is not installed.
    """
    elffile = require("elftools.elf.elffile", "checking Horovod's libraries", "hpc_dl[horovod]")
    try:
        lists = [
            tag.rpath if tag["d_tag"] == "DT_RPATH" else tag.runpath
            for segment in elffile.ELFFile(io.BytesIO(library)).iter_segments("PT_DYNAMIC")
            for tag in segment.iter_tags()
            if tag["d_tag"] in ("DT_RPATH", "DT_RUNPATH")
        ]
    except elffile.ELFError as error:
        raise BuildError(f"a library that was built cannot be read: {error}") from error
    return [path for paths in lists for path in paths.split(":")]
