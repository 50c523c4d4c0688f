"""Parse the pickle format as data, without unpickling it.

Nothing that a file names is imported or called. A name becomes a `Name`, and an object becomes a
`InertObject` of its name, arguments and state.
"""

import pickletools
from collections.abc import Container
from typing import Any, NamedTuple

_LITERALS = {
    *("BININT", "BININT1", "BININT2", "LONG1", "BINFLOAT", "NONE"),
    *("SHORT_BINUNICODE", "BINUNICODE", "BINUNICODE8", "SHORT_BINBYTES", "BINBYTES", "BINBYTES8"),
}
_CONSTANTS = {"NEWTRUE": True, "NEWFALSE": False, "EMPTY_TUPLE": ()}
_TUPLES = {"TUPLE1": 1, "TUPLE2": 2, "TUPLE3": 3}
#: The name of the `InertObject` that stands for a persistent ID.
PERSISTENT = "persistent"


class Name(NamedTuple):
    """A reference to a class, a function or a constant."""

    module: str
    name: str


class InertObject:
    """An inert description of an object."""

    def __init__(self, name: str, arguments: tuple[Any, ...]):
        self.name = name
        self.arguments = arguments
        self.state: Any = None


def parse(data: bytes, allowed: Container[Name]) -> Any:
    """Return the value in a binary pickle. A ``torch.Size`` becomes a tuple.

    Args:
        data: The pickle.
        allowed: The names that it may refer to.

    Raises:
        ValueError: It is damaged, or has another name or an unsupported opcode.

    >>> parse(b"\\x80\\x02]q\\x00(K\\x01Ne.", ())
    [1, None]
    """
    try:
        return _parse(data, allowed)
    except (LookupError, TypeError, AttributeError) as error:
        raise ValueError(f"it is damaged: {error!r}") from error


def _parse(data: bytes, allowed: Container[Name]) -> Any:
    stack: list[Any] = []
    outer: list[list[Any]] = []
    memo: dict[Any, Any] = {}
    argument: Any
    for opcode, argument, _ in pickletools.genops(data):
        op = opcode.name
        if op in ("MEMOIZE", "BINPUT", "LONG_BINPUT"):
            memo[len(memo) if argument is None else argument] = stack[-1]
        elif op in ("BINGET", "LONG_BINGET"):
            stack.append(memo[argument])
        elif op in _LITERALS or op in _CONSTANTS:
            stack.append(_CONSTANTS.get(op, argument))
        elif op in ("EMPTY_LIST", "EMPTY_DICT"):
            stack.append([] if op == "EMPTY_LIST" else {})
        elif op == "MARK":
            outer.append(stack)
            stack = []
        elif op in ("TUPLE", "APPENDS", "SETITEMS"):
            items, stack = stack, outer.pop()
            _collect(op, items, stack)
        elif op in _TUPLES:
            _collect("TUPLE", _pop(stack, _TUPLES[op]), stack)
        elif op in ("APPEND", "SETITEM"):
            _collect(op + "S", _pop(stack, 1 if op == "APPEND" else 2), stack)
        elif op in ("GLOBAL", "STACK_GLOBAL"):
            name = Name(*(argument.split(" ", 1) if op == "GLOBAL" else _pop(stack, 2)))
            if name not in allowed:
                raise ValueError(f"it refers to {name.module}.{name.name}, which is not allowed")
            stack.append(name)
        elif op in ("REDUCE", "NEWOBJ"):
            stack.append(_describe(*_pop(stack, 2)))
        elif op == "BUILD":
            state = stack.pop()
            if isinstance(stack[-1], InertObject):
                stack[-1].state = state
        elif op == "BINPERSID":
            stack.append(InertObject(PERSISTENT, stack.pop()))
        elif op not in ("PROTO", "FRAME", "STOP"):
            raise ValueError(f"it has the opcode {op}, which is not allowed")
    return stack[-1]


def _pop(stack: list[Any], count: int) -> list[Any]:
    return [stack.pop() for _ in range(count)][::-1]


def _collect(op: str, items: list[Any], stack: list[Any]) -> None:
    if op == "TUPLE":
        stack.append(tuple(items))
    elif op == "APPENDS":
        stack[-1].extend(items)
    else:
        stack[-1].update(zip(items[::2], items[1::2], strict=True))


def _describe(name: Name, arguments: tuple[Any, ...]) -> Any:
    if name == ("torch", "Size"):
        return tuple(*arguments)
    if name == ("collections", "OrderedDict"):
        return dict(*arguments)
    return InertObject(name.name, arguments)
