"""Keep a prediction's result in memory, and give it to every rank."""

import math
from collections import deque
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np

from hpc_dl.comm.protocol import Array
from hpc_dl.core import resources
from hpc_dl.core.text import size_text
from hpc_dl.errors import DataError
from hpc_dl.prediction.outputs import (
    Copier,
    FromTensor,
    Outputs,
    Path,
    map_arrays,
    size_of,
    unflatten,
)
from hpc_dl.prediction.team import Team

#: The bytes that a rank receives in one all-gather, unless one batch of every rank takes more.
ROUND_BYTES = 4 << 20
#: The size of the result is extrapolated once a rank has this many batches.
_SAMPLED_BATCHES = 7


class _Form(NamedTuple):
    """The shape and dtype of one batch of an array."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize


class Gathering:
    """Collects the outputs of this rank's batches."""

    def __init__(self, team: Team):
        self._team = team
        self._numbers: list[int] = []
        self._columns: dict[Path, deque[Any]] = {}
        self._bytes = 0
        self._smallest = math.inf
        self._available = resources.memory() or math.inf

    def add(self, outputs: Outputs) -> None:
        """Keep the outputs of a batch."""
        self._numbers.append(outputs.number)
        for path, column in outputs.columns.items():
            self._columns.setdefault(path, deque()).append(column)
        size = size_of(outputs)
        self._bytes += size
        self._smallest = min(self._smallest, size)

    def check_size(self, batches: int, is_last: bool) -> None:
        """Raise a `DataError` if the ranks of this node cannot each hold the whole result.

        Those of the job's ``batches`` that this rank has not seen are assumed to be as small as its
        smallest.
        """
        seen = len(self._numbers)
        if not seen or (seen < _SAMPLED_BATCHES and not is_last):
            return
        size = self._bytes + (batches - seen) * self._smallest
        ranks = self._team.comm.local_size
        if size * ranks > self._available:
            raise DataError(
                f"predict(): the result takes at least {size_text(size)} on each of this node's "
                f"{ranks} rank(s), and {size_text(self._available)} of memory are available; pass "
                "to='DIRECTORY' to write it to Parquet files, or return smaller outputs"
            )

    def result(self, first: Outputs, copier: Copier) -> Any:
        """Return the outputs of all batches, in the structure of ``first``. Collective."""

        def restore(array: Array) -> Any:
            is_tensor = isinstance(array, FromTensor)
            return copier.restore(array.view(np.ndarray)) if is_tensor else array

        numbers = self._team.allgather("batches", self._numbers)
        columns = {}
        for path, example in first.columns.items():
            own = self._columns.pop(path, deque())
            if isinstance(example, list):
                batches = _in_order(numbers, self._team.allgather("lists", own))
                columns[path] = [map_arrays(x, restore) for batch in batches for x in batch]
                continue
            arrays = [restore(x.view(type(example))) for x in self._gather_arrays(own, numbers)]
            # Padding would change the values, so the samples of a ragged output stay apart.
            is_ragged = len(arrays) > 1
            columns[path] = [x for batch in arrays for x in batch] if is_ragged else arrays[0]
        return unflatten(first.template, columns)

    def _gather_arrays(self, own: deque[Array], numbers: Sequence[Sequence[int]]) -> list[Array]:
        """Return one array with all samples, or one for each batch if trailing shapes vary.

        The batches travel in rounds, and ``own`` is emptied meanwhile, so that the peak memory
        hardly exceeds the result.
        """
        team = self._team
        distinct: dict[_Form, _Form] = {}  # Equal objects are then pickled only once.
        own_forms = [_Form(x.shape, x.dtype) for x in own]
        forms = team.allgather("shapes", [distinct.setdefault(x, x) for x in own_forms])
        ordered = _in_order(numbers, forms)
        if len({x.shape[1:] for x in ordered}) == 1:
            ends = list(accumulate((x.shape[0] for x in ordered), initial=0))
            dtype = np.result_type(*{x.dtype for x in ordered})
            result = [np.empty((ends[-1], *ordered[0].shape[1:]), dtype)]
            targets = [result[0][begin:end] for begin, end in pairwise(ends)]
        else:
            result = targets = [np.empty(*x) for x in ordered]
        for steps in _rounds(forms):
            parts = [own.popleft().reshape(-1).view(np.uint8) for _ in own_forms[steps]]
            message = np.concatenate([np.empty(0, np.uint8), *parts]).view(np.ndarray)
            received = team.run("outputs", partial(team.comm.allgather, message))
            for data, its_numbers, its_forms in zip(received, numbers, forms, strict=True):
                offset = 0
                for number, form in zip(its_numbers[steps], its_forms[steps], strict=True):
                    targets[number][...] = np.ndarray(form.shape, form.dtype, data.data, offset)
                    offset += form.nbytes
        return result


def _in_order(numbers: Sequence[Sequence[int]], values: Sequence[Sequence[Any]]) -> list[Any]:
    """Sort the values that each rank has for its batches by the numbers of these."""
    by_number: dict[int, Any] = {}
    for its_numbers, its_values in zip(numbers, values, strict=True):
        by_number.update(zip(its_numbers, its_values, strict=True))
    return [by_number[number] for number in range(len(by_number))]


def _rounds(forms: Sequence[Sequence[_Form]]) -> Iterator[slice]:
    """Yield the positions of the batches that each rank sends in one all-gather."""
    largest = max(x.nbytes for its_forms in forms for x in set(its_forms))
    count = max(1, ROUND_BYTES // max(1, largest * len(forms)))
    for begin in range(0, max(map(len, forms)), count):
        yield slice(begin, begin + count)
