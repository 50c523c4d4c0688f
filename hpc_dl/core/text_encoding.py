"""The encoding of users' text files, which is never guessed from their content.

A file is UTF-8, unless its byte order mark or, failing that, an option says otherwise.
"""

import codecs

#: UTF-32 comes first, because its little-endian mark starts with that of UTF-16.
_MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
#: The remedy in the error for a file that cannot be decoded.
PASS_ENCODING = (
    "pass its encoding, such as --encoding cp1252 for a Western European file from Excel. "
    "That applies to all files, so convert this one to UTF-8 instead if others are UTF-8"
)


def encoding_after_mark(head: bytes, given: str = "utf-8") -> tuple[str, int]:
    r"""Return a codec that can start anywhere in a file, and the length of the byte order mark.

    >>> encoding_after_mark(b"\xfe\xff\x00a"), encoding_after_mark(b"a", "windows-1252")
    (('utf-16-be', 2), ('cp1252', 0))
    """
    for mark, name in _MARKS.items():
        if head.startswith(mark):
            return name, len(mark)
    name = codecs.lookup(given).name.removesuffix("-sig")
    return (f"{name}-le" if name in ("utf-16", "utf-32") else name), 0


def encoding_of(head: bytes, given: str = "utf-8") -> str:
    r"""Return the codec that reads a file from its start, and drops the byte order mark.

    >>> encoding_of(b"\xfe\xff\x00a"), encoding_of(b"a")
    ('utf-16', 'utf-8')
    """
    name, mark = encoding_after_mark(head, given)
    if not mark:
        return given
    return "utf-8-sig" if name == "utf-8" else name.rpartition("-")[0]
