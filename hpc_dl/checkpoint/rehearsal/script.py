"""Read the line that the script is at, and the plain values in its variables."""

import argparse
import dis
import functools
import os
import sys
import traceback
from collections import OrderedDict
from collections.abc import Iterator
from types import CodeType, FrameType, SimpleNamespace
from typing import Any

import numpy as np

from hpc_dl.checkpoint.rehearsal.batches import digest_of
from hpc_dl.checkpoint.rehearsal.records import WEIGHTS, Variable
from hpc_dl.health.frames import is_library

#: A larger dict or object holds data, not the state of the loop.
_MOST_ENTRIES = 100
#: The value of a variable that holds anything else.
_OTHER = "set"


def _script_frames() -> Iterator[FrameType]:
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if not is_library(frame.f_code.co_filename):
            yield frame


def current_line() -> str:
    """Return the innermost line of the script, such as ``train.py:41``, or an empty string."""
    frame = next(_script_frames(), None)
    return "" if frame is None else _place(frame.f_code, frame.f_lineno)


def calling_files() -> Iterator[str]:
    """Yield the files of this thread's frames, innermost first."""
    return (frame.f_code.co_filename for frame, _ in traceback.walk_stack(sys._getframe()))


def read_variables() -> dict[str, Variable]:
    """Return the variables of the running functions, and the entries of their dicts and objects."""
    found = {}
    for frame in _script_frames():
        code = frame.f_code
        for name, value in list(frame.f_locals.items()):
            if name.startswith("__"):
                continue
            line = _assignments(code).get(name) or _place(code, code.co_firstlineno)
            for label, text in _describe(name, value):
                found[f"{code.co_qualname} {label}"] = Variable(label, text, line)
    return found


def _place(code: CodeType, line: int | None) -> str:
    return f"{os.path.basename(code.co_filename)}:{line}"


@functools.cache
def _assignments(code: CodeType) -> dict[str, str]:
    """Return the line in which a function or module first assigns each of its variables."""
    lines: dict[str, str] = {}
    for instruction in dis.get_instructions(code):
        if instruction.opname.startswith("STORE_") and instruction.opname != "STORE_ATTR":
            # Since Python 3.13, one instruction may store two variables.
            names = instruction.argval
            line = instruction.positions and instruction.positions.lineno
            for name in names if isinstance(names, tuple) else [names]:
                lines.setdefault(name, _place(code, line))
    return lines


def _describe(name: str, value: object) -> Iterator[tuple[str, str]]:
    """Yield the name and the text of a variable, and those of its entries or attributes."""
    yield name, _text(value)
    if type(value) is dict and len(value) <= _MOST_ENTRIES:
        yield from ((f"{name}[{key!r}]", _text(x)) for key, x in value.items() if type(key) is str)
    elif _is_of_script(value):
        attributes = object.__getattribute__(value, "__dict__")
        if len(attributes) <= _MOST_ENTRIES:
            yield from ((f"{name}.{key}", _text(x)) for key, x in list(attributes.items()))


def _is_of_script(value: object) -> bool:
    """Return whether an object is a namespace, or an instance of one of the script's classes."""
    kind = type(value)  # `isinstance` would wake up lazy proxies.
    if kind in (argparse.Namespace, SimpleNamespace):
        return True
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return bool(file and not is_library(file) and kind.__dictoffset__)


def _text(value: object) -> str:
    try:
        return _read(value)
    except Exception:  # A variable may hold anything, and looking at it must not fail the script.
        return _OTHER


def _read(value: Any) -> str:
    kind = type(value)
    if value is None or issubclass(kind, int | float | np.number | np.bool_):
        return str(value)
    if kind is list:
        return f"a list of {len(value)}"
    tensor = getattr(sys.modules.get("torch"), "Tensor", None)
    if kind is tensor and value.ndim == 0 and not value.is_meta:
        return str(value.item())
    if kind in (dict, OrderedDict) and value and all(type(x) is tensor for x in value.values()):
        # This runs after every step, so it reads only two of a state dict's tensors.
        return WEIGHTS + digest_of([next(iter(value.values())), next(reversed(value.values()))])
    return _OTHER
