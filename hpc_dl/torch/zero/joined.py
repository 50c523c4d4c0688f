"""Let ranks that have joined update their rows with the gradients that the others have.

Between the reduction and the step a script may clip gradients or unscale them, of which a rank that
has run out of batches sees nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np
import torch

from hpc_dl.core.arrays import host_view, torch_view
from hpc_dl.torch.memory import to_dense

if TYPE_CHECKING:
    from hpc_dl.torch.zero.parameters import ShardedParameters


class GradientsForJoined(Protocol):
    """Gives ranks that have joined what the others have, in a call that all have agreed on."""

    def prepare(self) -> Callable[[], None]:
        """Return what the other ranks call for the gradients that they have now."""

    def receive(self) -> None:
        """Take it, on a rank that has joined."""


class WholeGradients:
    """Sends gradients that each rank has as a whole."""

    def __init__(self, sharded: ShardedParameters):
        """Serve the ranks that have divided these parameters."""
        self._sharded = sharded

    def prepare(self) -> Callable[[], None]:
        """Return what sends the present gradients, if a rank has joined."""
        gradients = [p.grad for _, p in self._sharded.numbered()]

        def send() -> None:
            if (root := self._sharded.group.first_present) is not None:
                self._exchange(gradients, root)

        return send

    def receive(self) -> None:
        """Give the pieces of this rank their rows."""
        root = self._sharded.group.first_present
        assert root is not None
        self._sharded.set_gradients(self._exchange([], root))

    def _exchange(
        self, own: list[torch.Tensor | None], root: int
    ) -> dict[torch.Tensor, torch.Tensor | None]:
        comm, found = self._sharded.group.comm, dict[torch.Tensor, torch.Tensor | None]()
        parameters = [p for _, p in self._sharded.numbered()]
        exist = np.array([g is not None for g in own] or [False] * len(parameters), np.uint8)
        for number, exists in enumerate(comm.broadcast(exist, root).tolist()):
            p = parameters[number]
            found[p] = None
            if exists:
                data = np.empty(p.nbytes, np.uint8)
                if comm.rank == root and (gradient := own[number]) is not None:
                    dense = to_dense(gradient)
                    data = host_view(dense.detach().cpu().contiguous().view(-1).view(torch.uint8))
                data = comm.broadcast(data, root)
                if not own and self._sharded.held(p):
                    values: torch.Tensor = torch_view(data)
                    found[p] = torch.empty_like(p).copy_(values.view(p.dtype).view(p.shape))
        return found


class _Change(NamedTuple):
    """A call that has changed gradients in place, on all ranks alike."""

    parameter: torch.Tensor
    call: Any
    """One of torch's operators; None: a whole gradient is added, see ``add_gradient``."""
    args: tuple[Any, ...]
    options: dict[str, Any]


class ChangedGradients:
    """Sends what was done with gradients of which each rank has some rows.

    Ranks that have joined do the same with theirs.
    """

    def __init__(self, sharded: ShardedParameters):
        """Begin with nothing changed."""
        self._sharded = sharded
        self._changes: list[_Change] = []

    def __bool__(self) -> bool:
        """Return whether there are changes that have not been sent."""
        return bool(self._changes)

    def forget(self) -> None:
        """Begin anew, with other gradients."""
        self._changes = []

    def note(self, p: torch.Tensor, call: Any, *args: Any, **options: Any) -> None:
        """Note that a gradient is changed by one of torch's operators."""
        if self._sharded.agreement.is_settled:  # No rank has joined, so save the copies.
            return
        kept = tuple(x.clone() if isinstance(x, torch.Tensor) else x for x in args)
        self._changes.append(_Change(p, call, kept, options))

    def note_added(self, p: torch.Tensor, gradient: torch.Tensor, adds: bool) -> None:
        """Note that a whole gradient is added, or takes the place of the one before."""
        self._changes.append(_Change(p, None, (gradient, adds), {}))

    def prepare(self) -> Callable[[], None]:
        """Return what sends the changes since the last call, if a rank has joined."""
        changes, self._changes = self._changes, []
        absent = [number for number, p in self._sharded.numbered() if p.grad is None]
        return partial(self._send, changes, absent)

    def _send(self, changes: list[_Change], absent: list[int]) -> None:
        group = self._sharded.group
        if group.first_present is not None:
            numbers = {p: number for number, p in self._sharded.numbered()}
            sent = [
                (
                    numbers[p],
                    "" if call is None else call.name().removeprefix("aten::"),
                    [x.cpu() if isinstance(x, torch.Tensor) else x for x in args],
                    options,
                )
                for p, call, args, options in changes
            ]
            group.tell_joined((absent, sent))

    def receive(self) -> None:
        """Change this rank's rows as the others have changed theirs."""
        absent, changes = self._sharded.group.tell_joined()
        parameters = [p for _, p in self._sharded.numbered()]
        for number in absent:  # The script has removed it.
            self._sharded.drop_gradient(parameters[number])
        for number, name, sent, options in changes:
            device = parameters[number].device
            args: list[Any] = [x.to(device) if isinstance(x, torch.Tensor) else x for x in sent]
            if not name:
                self._sharded.add_gradient(parameters[number], *args)
                continue
            operator, _, overload = name.partition(".")
            call = getattr(getattr(torch.ops.aten, operator), overload or "default")
            self._sharded.change_gradient(parameters[number], call, args, options)
