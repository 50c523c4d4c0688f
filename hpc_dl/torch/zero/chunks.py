"""Let an optimizer update large parameters a chunk at a time, which stays in the cache."""

import math
from collections.abc import Iterator
from typing import Any

import torch

from hpc_dl.comm.kernels import share_bounds
from hpc_dl.core.arrays import is_host_device
from hpc_dl.sync.zero.partition import ALIGNMENT

#: The most elements of a chunk. Adam works on six tensors of this size.
ELEMENTS = 1 << 18


class CachedChunks:
    """Shows chunks of parameters to an optimizer of torch, during one step.

    On the host, each operation of a step goes through a whole tensor, and some allocate another
    one. For a large parameter each of them waits for memory; Adam takes more than twice as long.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, mixed_in: type):
        """Prepare for a step of an optimizer that updates each element by itself.

        Args:
            mixed_in: the class that calls this; the optimizer's own ones follow it.
        """
        self._optimizer = optimizer
        kinds = type(optimizer).__mro__
        own = next(k for k in kinds[kinds.index(mixed_in) + 1 :] if "step" in vars(k))
        # Others than torch's may keep a state elsewhere.
        self._applies = own.__module__.startswith("torch.optim.")
        self._groups: list[tuple[dict[str, Any], list[torch.Tensor]]] = []
        """What has chunks now, and its parameters."""
        self._cut: list[tuple[torch.Tensor, list[tuple[slice, torch.Tensor]]]] = []
        """The parameters that are cut, and their chunks."""

    def show(self) -> None:
        """Replace the parameters that have a gradient and a state."""
        for group in self._optimizer.param_groups:
            if self._applies and not group.get("fused") and not group.get("foreach"):
                self._groups.append((group, group["params"]))
                group["params"] = [x for p in group["params"] for x in self._chunks_of(p)]

    def _chunks_of(self, p: torch.Tensor) -> list[torch.Tensor]:
        # In its first step an optimizer makes the state, for whole parameters.
        state, gradient = self._optimizer.state.get(p), p.grad
        if not state or gradient is None or any(value is None for value in state.values()):
            return [p]
        if p.numel() <= ELEMENTS or not is_host_device(p.device):
            return [p]
        chunks: list[tuple[slice, torch.Tensor]] = []
        for rows in _cut(p.shape):
            chunk = torch.nn.Parameter(p.detach()[rows], p.requires_grad)
            chunk.grad = gradient[rows]
            self._optimizer.state[chunk] = {
                key: value[rows] if _has_rows(value, p) else _copy(value)
                for key, value in state.items()
            }
            chunks.append((rows, chunk))
        self._cut.append((p, chunks))
        return [chunk for _, chunk in chunks]

    def restore(self) -> None:
        """Show the parameters again, with the state that the chunks have now."""
        for group, parameters in self._groups:
            group["params"] = parameters
        for p, chunks in self._cut:
            whole = self._optimizer.state[p]
            for rows, chunk in chunks:
                for key, value in self._optimizer.state.pop(chunk).items():
                    kept = whole.get(key)
                    if not _has_rows(kept, p):
                        whole[key] = value  # such as the number of steps
                    elif value.data_ptr() != kept[rows].data_ptr():
                        kept[rows] = value
        self._groups, self._cut = [], []


def _cut(shape: torch.Size) -> Iterator[slice]:
    """Yield the rows of each chunk; it is aligned like the part of a rank."""
    width = math.prod(shape[1:])
    align = ALIGNMENT // math.gcd(ALIGNMENT, width)
    count = -(-shape[0] * width // ELEMENTS)
    for number in range(count):
        first, stop = share_bounds(shape[0], number, count, align)
        if stop > first:
            yield slice(first, stop)


def _has_rows(value: Any, p: torch.Tensor) -> bool:
    return isinstance(value, torch.Tensor) and value.ndim > 0 and value.shape == p.shape


def _copy(value: Any) -> Any:
    return value.clone() if isinstance(value, torch.Tensor) else value
