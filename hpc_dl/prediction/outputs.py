"""Check the outputs of a batch, and copy them to the host."""

import sys
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.core.arrays import host_view
from hpc_dl.core.text import plural
from hpc_dl.errors import DataError, UnsupportedError

#: The keys that lead to an output, through the tuples and dicts around it.
type Path = tuple[Any, ...]
#: An output, which has one entry for each sample.
type Column = Array | list[Any]


class FromTensor(np.ndarray[Any, Any]):
    """Marks an array that the function has returned as a tensor, and that becomes one again."""


class Copier:
    """Copies arrays and eager tensors to the host, as NumPy arrays."""

    def copy(self, tensor: Any) -> Array:
        """Return a copy, which may be incomplete until the next `fence` has been awaited.

        The function may overwrite its output in the next step, and a view would keep a much larger
        tensor alive, or a loader's shared memory.
        """
        return np.array(host_view(tensor), order="C")

    def fence(self) -> Callable[[], None] | None:
        """Return a function that waits for the copies since the last call, if any is pending."""
        return None

    def restore(self, array: Array) -> Any:
        """Return the tensor for an array that `copy` has marked as `FromTensor`."""
        return array


class Kind(NamedTuple):
    """The properties of an output that must be the same in every batch."""

    container: str
    dtype: str = ""
    ndim: int = 0

    def __str__(self) -> str:
        details = f" of {self.dtype} with {plural(self.ndim, 'dimension')}" if self.ndim else ""
        return f"{self.container}{details}"


_LIST = Kind("a list")
_NONE = Kind("None")


class Outputs(NamedTuple):
    """The outputs of one batch, on the host."""

    number: int
    rows: int
    columns: dict[Path, Column]
    kinds: dict[Path, Kind]
    """Also has the outputs that are None."""
    template: Any
    """The tuples and dicts around the outputs, with None in their places."""

    def copied(self) -> "Outputs":
        """Return a copy, so that the pinned memory of a transfer can be used again."""
        columns = {path: map_arrays(x, lambda a: a.copy()) for path, x in self.columns.items()}
        return self._replace(columns=columns)


def name_of(path: Path) -> str:
    """Return the name of an output in messages, such as ``output['logits']``."""
    return "output" + "".join(f"[{key!r}]" for key in path)


def flatten(result: object, number: int, rows: int | None, copier: Copier) -> Outputs:
    """Copy the result of the user's function, and check that it has an entry for each sample.

    Args:
        number: The batch.
        rows: Its number of samples, or None if the first output decides that.

    Raises:
        DataError: An output has no entry for each sample, or cannot be copied.
    """
    try:
        return _flatten(result, number, rows, copier)
    except DataError as error:
        if (path := _tuple_of_length(result, rows, ())) is None:
            raise
        # The usual collate_fn for detection gives the targets as a tuple.
        raise DataError(
            f"{error}. If the tuple {name_of(path)} has one entry for each sample, return it as a "
            "list"
        ) from None


def _tuple_of_length(value: object, length: int | None, path: Path) -> Path | None:
    """Return the path of a tuple that has been taken for so many outputs, if there is one."""
    members: Iterable[tuple[Any, object]] = value.items() if isinstance(value, dict) else ()
    if isinstance(value, tuple) and not _is_text(value):
        if len(value) == length:
            return path
        members = enumerate(value)
    found = (_tuple_of_length(member, length, (*path, key)) for key, member in members)
    return next((x for x in found if x is not None), None)


def _flatten(result: object, number: int, rows: int | None, copier: Copier) -> Outputs:
    columns: dict[Path, Column] = {}
    kinds: dict[Path, Kind] = {}
    values: dict[Path, Any] = {}
    template = _split(result, (), values)
    for path, value in values.items():
        if value is None:
            kinds[path] = _NONE
            continue
        columns[path] = _column(value, path, number, copier)
        kinds[path] = _kind(columns[path])
    for path, column in columns.items():
        if rows is None:
            rows = len(column)
        if len(column) != rows:
            advice = "return one entry for each sample, along the first dimension"
            if isinstance(column, list):
                advice += ". A list is one output, so put several outputs into a tuple"
            raise DataError(
                f"predict(): batch {number} has {plural(rows, 'sample')}, but {name_of(path)} has "
                f"{plural(len(column), 'row')}; {advice}"
            )
    return Outputs(number, rows or 0, columns, kinds, template)


def _split(value: Any, path: Path, values: dict[Path, Any]) -> Any:
    """Put the outputs into ``values``, and return the template around them."""
    if isinstance(value, tuple) and not _is_text(value):
        return tuple([_split(x, (*path, key), values) for key, x in enumerate(value)])
    if not hasattr(value, "__array__") and isinstance(value, Mapping):
        return {key: _split(x, (*path, key), values) for key, x in value.items()}
    values[path] = value
    return None


def _is_text(value: tuple[Any, ...]) -> bool:
    """Return whether this is a tuple of strings, which is how torch collates a field of text."""
    return bool(value) and all(isinstance(x, str | bytes) for x in value)


def _column(value: Any, path: Path, number: int, copier: Copier) -> Column:
    try:
        if isinstance(value, list | tuple):
            return [_copy_entry(x, copier) for x in value]
        if not hasattr(value, "__array__"):
            raise _no_rows(path, number, f"of type {type(value).__name__}")
        array = copier.copy(value)
    except UnsupportedError as error:
        raise DataError(f"predict(): {name_of(path)} of batch {number}: {error}") from error
    if array.ndim == 0:
        raise _no_rows(path, number, "a scalar")
    return _column(array.tolist(), path, number, copier) if array.dtype.hasobject else array


def _copy_entry(value: Any, copier: Copier) -> Any:
    if isinstance(value, str | int | float | np.generic):
        return value
    if hasattr(value, "__array__"):
        return copier.copy(value)
    return _map_members(value, lambda x: _copy_entry(x, copier))


def _map_members(value: Any, function: Callable[[Any], Any]) -> Any:
    """Apply a function to the members of a list, tuple or dict, and return anything else as is."""
    if isinstance(value, dict):
        return {key: function(x) for key, x in value.items()}
    if isinstance(value, list):
        return [function(x) for x in value]
    if isinstance(value, tuple):
        return getattr(value, "_make", tuple)(map(function, value))
    return value


def map_arrays(value: Any, function: Callable[[Array], Any]) -> Any:
    """Apply a function to an array, or to those within lists, tuples and dicts."""
    if isinstance(value, np.ndarray):
        return function(value)
    return _map_members(value, lambda x: map_arrays(x, function))


def _no_rows(path: Path, number: int, what: str) -> DataError:
    return DataError(
        f"predict(): {name_of(path)} of batch {number} is {what}; return tensors, arrays or lists "
        "with one entry for each sample, alone or in a tuple or dict. For a loss, pass "
        "reduction='none'"
    )


def _kind(column: Column) -> Kind:
    if isinstance(column, list):
        return _LIST
    return _array_kind(isinstance(column, FromTensor), column.dtype, column.ndim)


@cache
def _array_kind(is_tensor: bool, dtype: np.dtype[Any], ndim: int) -> Kind:
    name = {"U": "str", "S": "bytes"}.get(dtype.kind, dtype.name)  # The width of text may vary.
    return Kind("a tensor" if is_tensor else "an array", name, ndim)


def check_kinds(outputs: Outputs, first: Outputs) -> None:
    """Raise a `DataError` if a batch has other outputs than the first one."""
    if outputs.kinds == first.kinds:
        return
    paths = {**outputs.kinds, **first.kinds}
    path = next(x for x in paths if outputs.kinds.get(x) != first.kinds.get(x))
    raise DataError(
        f"predict(): {name_of(path)} is {outputs.kinds.get(path, 'missing')} in batch "
        f"{outputs.number}, but {first.kinds.get(path, 'missing')} in batch {first.number}; return "
        "the same outputs for every batch. Only their trailing shapes may vary"
    )


def unflatten(template: Any, columns: Mapping[Path, Any], path: Path = ()) -> Any:
    """Put columns into the places that their paths name."""
    if isinstance(template, tuple):
        return tuple(unflatten(x, columns, (*path, key)) for key, x in enumerate(template))
    if isinstance(template, dict):
        return {key: unflatten(x, columns, (*path, key)) for key, x in template.items()}
    return columns.get(path)


def size_of(outputs: Outputs) -> int:
    """Return the approximate bytes that the outputs of a batch take in memory."""
    return sum(map(_size, outputs.columns.values()))


def _size(value: Any) -> int:
    if isinstance(value, np.ndarray):
        return value.nbytes
    if isinstance(value, list | tuple | dict):
        return sum(map(_size, value.values() if isinstance(value, dict) else value))
    return sys.getsizeof(value)
