"""Read a batch of tensors or arrays in host memory with one indexing operation for each.

torch's loader indexes every sample, and stacks the results. If no code of the script takes part in
that, ``index_select`` gives the same batch, and needs no seed. Nothing is cached, so the batches
follow a dataset that the script edits.
"""

from typing import Any

import numpy as np
import torch
from torch.overrides import has_torch_function_unary
from torch.utils import data
from torch.utils.data._utils.collate import default_collate_fn_map

_INDEX_TYPES = (list, tuple, range, np.ndarray, torch.Tensor)
#: From this size on, NumPy asks Linux for huge pages.
_LARGE_BYTES = 4 << 20
#: The alignment of torch's allocator, on which the rounding of some kernels depends.
_ALIGNMENT = 64


def has_default_collation(loader: data.DataLoader[Any]) -> bool:
    """Return whether a loader uses only torch's own functions to index and to collate samples."""
    # A script may register its own collation for a type, or replace a method of these classes.
    functions = [data.TensorDataset.__getitem__, data.Subset.__getitems__]
    return loader.collate_fn is data.default_collate and all(
        getattr(function, "__module__", "").startswith("torch.utils.data.")
        for function in (*functions, *default_collate_fn_map.values())
    )


def is_in_memory(dataset: Any) -> bool:
    """Return whether `read_rows` supports a dataset. A subclass may read its samples in any way."""
    kind = type(dataset)
    if kind is torch.Tensor:
        # Indices on an accelerator would have to be copied there, for which the host may wait. The
        # stack of larger samples keeps a channels-last layout.
        return bool(
            dataset.is_cpu
            and dataset.layout is torch.strided
            and not (dataset.requires_grad or dataset.is_nested or dataset.is_quantized)
            and (dataset.ndim <= 4 or dataset.is_contiguous())
        )
    if kind is data.TensorDataset:
        return all(type(x) is torch.Tensor and is_in_memory(x) for x in dataset.tensors)
    if kind is data.Subset:
        return type(dataset.indices) in _INDEX_TYPES and is_in_memory(dataset.dataset)
    if kind is np.ndarray:
        flags = dataset.flags
        is_numeric = dataset.dtype.kind in "biufc"
        return bool(is_numeric and flags.writeable and (dataset.ndim <= 4 or flags.c_contiguous))
    return False


def read_rows(dataset: Any, keys: Any) -> Any:
    """Return the batch that ``default_collate`` would, or None if it has to be read by samples.

    Args:
        dataset: Any map-style dataset.
        keys: The keys of the samples, as a list or an array.
    """
    if not is_in_memory(dataset):
        return None
    try:
        rows = np.asarray(keys)
        while type(dataset) is data.Subset:
            rows = _look_up(dataset.indices, rows)
            dataset = dataset.dataset
        index = torch.from_numpy(rows)
        if rows.ndim != 1:
            return None
        is_shared = data.get_worker_info() is not None
        if type(dataset) is data.TensorDataset:
            return [_select(tensor, index, is_shared) for tensor in dataset.tensors]
        if type(dataset) is np.ndarray:
            if has_torch_function_unary(index):  # Collation would use torch's default device.
                return None
            dataset = torch.from_numpy(dataset)
        return _select(dataset, index, is_shared)
    except Exception:
        # `index_select` refuses negative indices, other keys than integers, and some dtypes.
        # Reading by samples then gives torch's result, or its error.
        return None


def _look_up(indices: Any, rows: np.ndarray) -> np.ndarray:
    if isinstance(indices, list | tuple | range):
        return np.array([indices[row] for row in rows.tolist()])
    return np.asarray(indices).take(rows, 0)


def _select(tensor: torch.Tensor, index: torch.Tensor, is_shared: bool) -> torch.Tensor:
    """Copy rows into a new tensor.

    Args:
        is_shared: Use shared memory, as ``default_collate`` does, so that a worker sends no copy.
    """
    shape = index.shape[0], *tensor.shape[1:]
    size = shape[0] * tensor.nbytes // tensor.shape[0]
    if is_shared:
        storage = torch.UntypedStorage._new_shared(size)
    elif size >= _LARGE_BYTES:
        # malloc often returns a large batch to the kernel. With torch's small pages, faulting the
        # next one in would take several times as long as filling it.
        memory = np.empty(size + _ALIGNMENT, np.uint8)
        start = -memory.ctypes.data % _ALIGNMENT
        storage = torch.from_numpy(memory[start : start + size]).untyped_storage()
    else:
        return torch.index_select(tensor, 0, index)
    out = tensor.new_empty(0).set_(storage, 0, shape)  # type: ignore[call-overload]
    return torch.index_select(tensor, 0, index, out=out)
