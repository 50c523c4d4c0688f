"""Keep the proxies of reduced gradients out of the way of further backward passes."""

import threading
import weakref
from collections.abc import Callable, Collection, Iterable
from functools import partial

import torch
from torch.autograd import Variable
from torch.utils.hooks import RemovableHandle

from hpc_dl.torch.zero.gradient import ShardedGradient


class OpenGradients:
    """Sharded gradients to which a further backward pass of the same step may add.

    Any pass may turn out to be the last one, so a script must find proxies in ``p.grad`` after each
    of them. Autograd cannot accumulate into a proxy, so they are removed when the next pass reaches
    its first parameter.
    """

    def __init__(self, on_pass: Callable[[Collection[torch.Tensor]], None]):
        """Start without open gradients.

        Args:
            on_pass: a method that is called at the start of a further pass, with the parameters
                whose gradients the script has kept. It is referenced weakly.
        """
        self._on_pass = weakref.WeakMethod(on_pass)
        self._shown: dict[torch.Tensor, torch.Tensor] = {}
        self._hidden: dict[torch.Tensor, torch.Tensor] = {}
        self._hooks: dict[torch.Tensor, RemovableHandle] = {}
        self._lock = threading.RLock()  # Autograd has a thread for each device.

    def open(self, parameters: Iterable[torch.Tensor]) -> None:
        """Allow a further pass to add to the gradients of these parameters."""
        learning = [p for p in parameters if p.requires_grad]
        self._shown = {p: p.grad for p in learning if isinstance(p.grad, ShardedGradient)}
        self._hidden = {}
        for p in learning if self._shown else ():
            if p not in self._hooks:
                # The garbage collector cannot see a cycle through a hook.
                self._hooks[p] = p.register_hook(partial(_call, weakref.WeakMethod(self._hide)))

    def close(self) -> None:
        """Leave the gradients as they are: the step has ended, or a pass has added to them."""
        self._shown, self._hidden = {}, {}

    def _hide(self) -> None:
        with self._lock:
            shown, self._shown = self._shown, {}
            if not shown or (on_pass := self._on_pass()) is None:
                return
            kept = {p: proxy for p, proxy in shown.items() if p.grad is proxy}
            on_pass(kept)
            for p in kept:
                p.grad = None
            self._hidden = kept
            Variable._execution_engine.queue_callback(self._restore)

    def _restore(self) -> None:
        """Undo ``_hide`` after ``autograd.grad``, which runs hooks but accumulates nothing."""
        with self._lock:
            if self._hidden:
                self._shown, self._hidden = self._hidden, {}
                for p, proxy in self._shown.items():
                    p.grad = proxy


def _call(method: "weakref.WeakMethod[Callable[[], None]]", _: torch.Tensor) -> None:
    if (alive := method()) is not None:
        alive()
