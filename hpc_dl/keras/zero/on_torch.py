"""All-gather sharded Keras variables in place on the torch backend."""

from collections.abc import Sequence
from typing import Any

import keras
import torch

from hpc_dl.core.step_clock import clock
from hpc_dl.keras.zero.weights import ROWS, VariableShard
from hpc_dl.sync.parameters import unwrap_variable
from hpc_dl.sync.zero.replicas import Replicas
from hpc_dl.torch.zero.weights import Weights
from hpc_dl.world import CallSignature, Group


class TorchWeights:
    """``ShardedWeights`` for the torch backend, built on the PyTorch adapter's weight buffers."""

    def __init__(self, group: Group, label: str):
        """Start without buffers. ``label`` is the name of the optimizer."""
        self._group = group
        self._label = label
        self._weights = Weights(group, label)
        self._names: dict[torch.Tensor, str] = {}
        self._ranks: int | None = None
        self.in_background = False

    def follow(self, replicas: Replicas) -> None:
        """Let ``replicas`` decide which rank sends each shard, in an elastic job."""
        self._weights.senders = replicas.senders

    def divide(self, parts: Sequence[VariableShard], ranks: int) -> None:
        """Switch to these shards."""
        self._ranks = ranks
        self._weights.divide({_native(part.whole): part.rows for part in parts if part.rows}, ranks)

    def cut(self, whole: Any, first: int, stop: int) -> Any:
        """Return a variable that is a view of these rows."""
        made = keras.Variable(torch.zeros(0), dtype=whole.dtype, trainable=False, name=ROWS)
        _show(made, _rows(_native(whole), first, stop))
        return made

    def prepare(self, parts: Sequence[VariableShard]) -> None:
        """Move the variables into flat buffers in the first step, and check them in later ones.

        Raises:
            HpcDlError: The script has moved or converted the model since the first step.
        """
        self.wait()
        if not self._names:
            divided = {_native(part.whole): part for part in parts if part.rows}
            self._names = {p: part.whole.name for p, part in divided.items()}
            self._weights.add({p: part.rows for p, part in divided.items()}, self._ranks)
            for part in parts:
                if part.own is not part.whole and part.mine is not None:
                    _show(part.own, _rows(_native(part.whole), *part.mine[1:]))
        self._weights.check_places(self._names)

    def gather(self, parts: Sequence[VariableShard]) -> None:
        """All-gather the shards in place."""
        if self.in_background:
            self._weights.start_gathering()
        else:
            call = CallSignature("gather", f"{self._label}.weights")
            with clock.reducing():
                self._group.run(call, self._weights.gather_all)

    def check_received(self) -> None:
        """Do nothing: each variable waits when it is read."""

    def wait(self, variable: Any = None) -> None:
        """Wait until one variable, or all of them, hold the weights of the last step."""
        if self._weights.pending:
            weights = self._weights
            weights.wait(None if variable is None else weights.buffers_of([_native(variable)]))


def _native(variable: Any) -> torch.Tensor:
    tensor: torch.Tensor = unwrap_variable(variable)
    return tensor


def _rows(p: torch.Tensor, first: int, stop: int) -> torch.Tensor:
    return p.detach()[first:stop] if p.ndim else p.detach().reshape(1)[:0]


def _show(variable: Any, values: torch.Tensor) -> None:
    """Make a Keras variable a view of a tensor."""
    variable._value = torch.nn.Parameter(values, requires_grad=False)
    variable._shape = tuple(values.shape)
    variable._ndim = values.ndim
