"""The kinds of files that are one value each: images, audio, video, arrays and documents."""

import os
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from hpc_dl.data.listing import ENDINGS
from hpc_dl.data.packed.manifest import ColumnType


class Medium(NamedTuple):
    """A kind of file, and the column in which it is stored."""

    name: str
    type: ColumnType
    endings: tuple[str, ...]


IMAGE = Medium("image", "image", ENDINGS)
AUDIO = Medium(
    "audio", "bytes", (".wav", ".flac", ".mp3", ".ogg", ".opus", ".m4a", ".aac", ".aif", ".aiff")
)
VIDEO = Medium("video", "bytes", (".mp4", ".avi", ".mkv", ".mov", ".webm", ".mpg", ".mpeg"))
ARRAY = Medium("array", "array", (".npy",))
DOCUMENT = Medium("text", "text", (".txt",))
OTHER = Medium("file", "bytes", ())
_MEDIA = (IMAGE, AUDIO, VIDEO, ARRAY)
_ENDINGS = tuple(ending for medium in _MEDIA for ending in medium.endings)


def is_media(path: str) -> bool:
    """Return whether a file is named like an image, audio, video or array file."""
    return path.lower().endswith(_ENDINGS)


def ending_of(path: str) -> str:
    """Return the extension of a file in lower case, without the dot."""
    return os.path.splitext(path.strip())[1][1:].lower()


def medium_of(files: Iterable[str], among: Iterable[Medium] = _MEDIA) -> Medium:
    """Return the most common kind among some files, or `OTHER` if none is of a known kind."""
    kinds = {ending[1:]: medium for medium in among for ending in medium.endings}
    counts = Counter(kinds[ending] for ending in map(ending_of, files) if ending in kinds)
    return counts.most_common(1)[0][0] if counts else OTHER
