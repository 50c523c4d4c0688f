"""Relocate a copied Python environment by rewriting its links and scripts.

Anything that is not rewritten, such as a path compiled into a library, still refers to the
original. So do editable installs of sources outside the environment.
"""

import os
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

#: Text files that contain the environment's path: scripts, activation files and editable installs.
_TEXTS = (
    *("bin/*", "pyvenv.cfg", "etc/conda/*activate.d/*"),
    *(f"lib/python*/site-packages/{name}" for name in ("*.pth", "*.egg-link", "__editable__*.py")),
)
_MAX_TEXT_BYTES = 1 << 20
#: Linux before 5.1 cuts off a longer first line.
_MAX_SHEBANG_BYTES = 127
#: Matches the end of a path component, so that /a/env does not match /a/env2.
_END = rb"(?=[/\s'\":;]|$)"


def relocate(folder: Path, prefixes: Sequence[str], target: Path) -> None:
    """Rewrite the links and scripts of a copied environment.

    Args:
        folder: The current location of the copy.
        prefixes: All spellings of the original's path, starting with its real path.
        target: The location from which the copy will be used.
    """
    for above, folders, files in os.walk(folder):
        for name in (*folders, *files):
            if os.path.islink(path := os.path.join(above, name)):
                _relink(Path(path), folder, prefixes, target)
    spellings = b"|".join(re.escape(os.fsencode(prefix)) for prefix in prefixes)
    old = re.compile(rb"(?<![\w./-])(?:" + spellings + b")" + _END)
    for file in {file for pattern in _TEXTS for file in folder.glob(pattern)}:
        if file.is_symlink() or not file.is_file() or file.stat().st_size > _MAX_TEXT_BYTES:
            continue
        if not file.resolve().is_relative_to(folder.resolve()):  # below a link to the outside
            continue
        before = text = file.read_bytes()
        if b"\0" in text:
            continue
        if file.suffix == ".pth":
            text = _anchor(text, file.parent.relative_to(folder), prefixes[0])
        text = _repair_shebang(old.sub(lambda _: os.fsencode(target), text), target)
        if text != before:
            mode = file.stat().st_mode
            file.unlink()  # It may be hard-linked.
            file.write_bytes(text)
            file.chmod(mode)


def _relink(link: Path, folder: Path, prefixes: Sequence[str], target: Path) -> None:
    before = os.readlink(link)
    leads_to = Path(os.path.normpath(Path(prefixes[0], link.parent.relative_to(folder), before)))
    inside = next((prefix for prefix in prefixes if leads_to.is_relative_to(prefix)), None)
    after = target / leads_to.relative_to(inside) if inside else leads_to
    if inside or not os.path.isabs(before):
        # Internal links are relative, so that they work before the copy is moved to its target.
        here = target / link.parent.relative_to(folder)
        link.unlink()
        link.symlink_to(os.path.relpath(after, here) if inside else after)


def _anchor(text: bytes, folder: Path, prefix: str) -> bytes:
    """Make absolute the entries of a ``.pth`` file that point outside its directory."""
    base = os.fsencode(Path(prefix, folder))
    lines = text.split(b"\n")
    return b"\n".join(
        os.path.normpath(os.path.join(base, line)) if line.startswith(b"..") else line
        for line in lines
    )


def _repair_shebang(text: bytes, target: Path) -> bytes:
    """Start a Python script through a shell if its shebang is too long or has spaces."""
    first, _, rest = text.partition(b"\n")
    start = b"#!" + os.fsencode(target)
    if not first.startswith(start + b"/bin/python"):
        return text
    if len(first) <= _MAX_SHEBANG_BYTES and not re.search(rb"\s", start):
        return text
    name, *options = os.fsdecode(first.removeprefix(start)).split()
    command = os.fsencode(shlex.join([f"{target}{name}", *options]))
    return b"#!/bin/sh\n'''exec' " + command + b' "$0" "$@"\n' + b"' '''\n" + rest
