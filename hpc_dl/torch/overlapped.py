"""Give ``allreduce:weighted=true`` the gradients of torch while backward computes them."""

from collections.abc import Sequence

import torch
from torch.autograd import Variable

from hpc_dl.core.arrays import is_device_tensor
from hpc_dl.strategies.session import StrategySession
from hpc_dl.torch.host_copies import copy_to_host
from hpc_dl.torch.memory import as_real, to_dense
from hpc_dl.torch.sync.chunk_hooks import ChunkHooks, Gradients, can_hook


class EarlyGradients:
    """Watches the backward pass of one step."""

    def __init__(self, session: StrategySession, parameters: Sequence[torch.Tensor]):
        """Hook the parameters, if the strategy can take gradients early."""
        self._session, self._parameters = session, parameters
        self._copies: dict[int, torch.Tensor | None] = {}
        """Of what was sent: a script may change its gradients meanwhile."""
        self._flush_is_queued = False
        self._hooks: ChunkHooks | None = None
        if (chunks := session.chunks) is not None and can_hook(parameters):
            self._chunks = chunks
            self._hooks = ChunkHooks(parameters, chunks, self._send, self._queue_flush)

    def _send(self, number: int, gradients: Gradients) -> bool:
        copies = [None if g is None else _values(g).clone() for g in gradients]
        self._copies.update(zip(self._chunks[number], copies, strict=True))
        present = [x for x in copies if x is not None]
        sent = iter(present if self._session.is_on_device else copy_to_host(present))
        self._session.add_chunk(number, [None if x is None else next(sent) for x in copies])
        return False

    def _queue_flush(self) -> None:
        if not self._flush_is_queued:
            self._flush_is_queued = True
            Variable._execution_engine.queue_callback(self._flush)

    def _flush(self) -> None:
        """Send the rest, so that all ranks have made the same calls before the script's next."""
        self._flush_is_queued = False
        # Reentrant checkpoints call backward() within backward().
        if self._hooks is not None and torch._C._current_autograd_node() is None:
            self._hooks.flush()

    def are_final(self) -> bool:
        """Return whether the parameters have the gradients that backward has given."""
        gradients = [p.grad for p in self._parameters]
        if self._hooks is None or len(self._copies) < len(gradients):
            return False
        if self._hooks.first_changed(gradients) is not None:
            return False
        # The values, too: changes through `.data`, and those of a GradScaler, leave the version.
        pairs = [
            (copy, _values(gradient))
            for number, gradient in enumerate(gradients)
            if gradient is not None and (copy := self._copies[number]) is not None
        ]
        if pairs and is_device_tensor(pairs[0][0]):  # torch.equal would wait for each pair.
            return bool(torch.stack([(copy == now).all() for copy, now in pairs]).all())
        return all(torch.equal(copy, now) for copy, now in pairs)

    def remove(self) -> None:
        """Remove the hooks."""
        if self._hooks is not None:
            self._hooks.remove()
            self._hooks = None


def _values(gradient: torch.Tensor) -> torch.Tensor:
    return as_real(to_dense(gradient.detach())).contiguous()
