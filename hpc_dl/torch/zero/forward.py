"""Wait during a forward pass for the weights that the ranks still exchange."""

from collections import defaultdict

import torch

from hpc_dl.torch.zero.weights import Weights


class ForwardWaits:
    """Lets each module wait for its weights when it is called.

    Some modules read the weights of others that they do not call, as MultiheadAttention does. So
    what was never called leaves its weights to the nearest module around it that was.
    """

    def __init__(self, weights: Weights):
        """Begin without a model."""
        self._weights = weights
        # Modules are known by their paths, as hooks that refer to a model would keep it alive.
        self._own: dict[str, set[int]] = {}
        """The buffers that have the weights of each module."""
        self._called = set[str]()
        self._needed: dict[str, set[int]] = {}
        """The buffers for which a module waits."""

    def add(self, model: torch.nn.Module) -> None:
        """Let a model and its modules wait."""
        # A compiled graph must not capture the all-gathers of one particular step.
        before = torch.compiler.disable(lambda path, module, _: self._before(path, module.training))
        for path, module in model.named_modules(prefix=str(len(self._own))):
            self._own[path] = self._weights.buffers_of(module.parameters(recurse=False))
            module.register_forward_pre_hook(lambda m, x, path=path: before(path, m, x))
        model.register_state_dict_pre_hook(lambda *_: self._weights.wait())

    def _before(self, path: str, trains: bool) -> None:
        self._called.add(path)
        # In evaluation torch's layers have fast paths, which call fewer modules.
        self._weights.wait(self._needed.get(path, ()) if trains else None)

    def begin(self) -> None:
        """Return after a step when all weights are here for which no module will wait."""
        needed = defaultdict[str, set[int]](set)
        for path, numbers in self._own.items():
            while path and path not in self._called:
                path = path.rpartition(".")[0]
            needed[path] |= numbers
        needed.pop("", None)
        self._needed = needed
        self._weights.wait(self._weights.pending - set().union(*needed.values()))
