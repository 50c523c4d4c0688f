"""Read from a Python file's syntax tree what it means, and which variables it reads."""

import ast
import warnings
import zlib
from functools import cache
from typing import NamedTuple

_LITERALS = (ast.Constant, ast.MatchSingleton)
_READS = (ast.Subscript, ast.Call, ast.Compare)


class Syntax(NamedTuple):
    """The result of `parse`."""

    checksum: int
    """The CRC-32 of the tree. It is part of the format, and must not depend on Python's version."""
    variables: frozenset[str]
    """The environment variables that the code reads by a literal name."""


@cache
def parse(source: bytes) -> Syntax | None:
    """Describe a module apart from its comments, docstrings and layout, unless it is invalid.

    >>> parse(b"x = os.getenv('A')") == parse(b'"Doc."; x = (os.getenv( "A" ))  # seed')
    True
    """
    try:
        with warnings.catch_warnings(action="ignore"):  # The import has shown them already.
            tree = ast.parse(source)
        items = _flatten(tree)
        text = " ".join(type(x).__name__ if isinstance(x, ast.AST) else ascii(x) for x in items)
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return None
    reads = (x for x in items if isinstance(x, _READS)) if b"env" in source else ()
    variables = frozenset(filter(None, map(_variable_read_by, reads)))
    return Syntax(zlib.crc32(text.encode()), variables)


def _flatten(tree: ast.AST) -> list[object]:
    """Return the nodes and values of a tree, and between them the names and lengths of fields."""
    items: list[object] = [tree]
    for node in items:  # It grows. Recursion would overflow on a long chain of operators.
        if isinstance(node, _LITERALS):
            items.append(node.value)
        elif isinstance(node, ast.AST):
            for name in node._fields:
                value = getattr(node, name)
                if not value:  # New versions of Python add fields, which old code leaves empty.
                    continue
                if not isinstance(value, list):
                    items += name, value
                elif kept := [x for x in value if not _is_docstring(x)]:
                    items += name, len(kept), *kept
            items.append(...)
    return items


def _is_docstring(node: object) -> bool:
    match node:
        case ast.Expr(value=ast.Constant(value=str())):
            return True
    return False


def _variable_read_by(node: ast.AST) -> str:
    """Return the name of the environment variable that an expression reads, or ""."""
    match node:
        case (
            ast.Subscript(value=mapping, slice=ast.Constant(value=str(name)), ctx=ast.Load())
            | ast.Call(
                func=ast.Attribute(value=mapping, attr="get" | "setdefault"),
                args=[ast.Constant(value=str(name)), *_],
            )
            | ast.Compare(
                left=ast.Constant(value=str(name)),
                ops=[ast.In() | ast.NotIn()],
                comparators=[mapping],
            )
        ) if _last_name(mapping) == "environ":
            return name
        case ast.Call(func=function, args=[ast.Constant(value=str(name)), *_]):
            return name if _last_name(function) == "getenv" else ""
    return ""


def _last_name(node: ast.AST) -> str:
    """Return ``environ`` for both ``os.environ`` and ``environ``."""
    return getattr(node, "attr", getattr(node, "id", ""))
