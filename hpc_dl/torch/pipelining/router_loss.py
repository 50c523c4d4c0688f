"""The load-balancing loss of Transformers' mixtures of experts, for the full batch.

The loss is ``experts * sum(f * P)``, where ``f`` is each expert's share of the routing choices and
``P`` its mean probability, both over all layers and tokens. It is not a mean over micro-batches.
But ``f`` has no gradient, so once ``f`` of the full batch is known, the loss is a sum over tokens.
With several micro-batches, the choices are therefore counted in a forward pass without gradients
before the step. Stages pass on two sums per expert instead of their router logits.
"""

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from hpc_dl.errors import UnsupportedError
from hpc_dl.torch.pipelining.patches import router_losses, wrapping_router_losses

#: Receives the router logits of all layers, the number of choices per token, and the mask.
Replacement = Callable[[Sequence[torch.Tensor], int, torch.Tensor | None], torch.Tensor]


def statistics(
    logits: Sequence[torch.Tensor], top_k: int, mask: torch.Tensor | None
) -> torch.Tensor:
    """Return each expert's number of choices and its sum of probabilities, shape (2, experts)."""
    sums = []
    for x in logits:
        probabilities = x.reshape(-1, x.shape[-1]).softmax(-1)
        chosen = torch.zeros_like(probabilities, dtype=torch.float32)
        chosen.scatter_(1, probabilities.topk(top_k).indices, 1.0)
        both = torch.stack([chosen, probabilities.float()])
        sums.append((both if mask is None else both * mask.reshape(-1, 1)).sum(1))
    return torch.stack(sums).sum(0)


def loss_term(probabilities: torch.Tensor, choices: torch.Tensor, top_k: int) -> torch.Tensor:
    """Return some tokens' share of the load-balancing loss, given the batch's expert counts."""
    rows = choices.sum() / top_k
    return len(choices) * (choices / rows * probabilities / rows).sum()


class RouterLoss:
    """The full-batch load-balancing loss, which replaces the model's own during a pass."""

    def __init__(self, model: torch.nn.Module):
        self._functions = router_losses(model)
        self._is_known = {s: _is_switch_loss(f) for s, f in self._functions.items()}
        configs = (vars(module).get("config") for module in model.modules())
        self._configs = list({id(config): config for config in configs}.values())
        self._choices: torch.Tensor | None = None
        self._sum: Callable[[torch.Tensor], torch.Tensor] | None = None
        self._microbatches = 1
        self._replicas = 1
        self._is_counted = False
        self.is_counting = False
        """Whether the current pass only counts the choices."""
        self.weight = 1.0
        """The factor by which the current micro-batch's loss will be multiplied."""

    def is_used(self, inputs: Any) -> bool:
        """Return whether the model computes the loss for a batch."""
        wanted = inputs.get("output_router_logits") if isinstance(inputs, Mapping) else None
        if wanted is None:
            wanted = any(getattr(c, "output_router_logits", False) for c in self._configs)
        return bool(wanted and self._functions)

    def begin(
        self, microbatches: int, replicas: int, total: Callable[[torch.Tensor], torch.Tensor] | None
    ) -> None:
        """Reset the counts of routing choices for a new batch.

        Args:
            total: sums a tensor over the replicas.
        """
        self._choices = None
        self._sum = total
        self._is_counted = False
        self._microbatches = microbatches
        self._replicas = replicas

    def loss(self, sums: torch.Tensor, top_k: int) -> torch.Tensor:
        """Return a micro-batch's loss, scaled so that the average is the loss of the batch."""
        if self._choices is None and self._microbatches > 1 and not self.is_counting:
            raise UnsupportedError(
                "the model computes a load-balancing loss that neither its config nor the batch "
                "asks for; set output_router_logits=True in one of them"
            )
        choices = sums[0].detach() * bool(self.weight)  # The tokens of a filler do not count.
        if self.is_counting or self._choices is None:
            self._choices = choices if self._choices is None else self._choices + choices
        if not (self.is_counting or self._is_counted):
            self._is_counted = True
            self._choices = self._choices if self._sum is None else self._sum(self._choices)
        scale = self._microbatches * self._replicas / (self.weight or 1.0)
        return scale * loss_term(sums[1], self._choices, top_k)

    @contextmanager
    def replaced(self, replacement: Replacement) -> Iterator[None]:
        """Let the model call another function for its loss in this context."""

        def wrap(source: Any, function: Any) -> Any:
            def call(*args: Any, **kwargs: Any) -> Any:
                given = inspect.signature(function).bind(*args, **kwargs)
                given.apply_defaults()
                logits = given.args[0]
                if not isinstance(logits, tuple):
                    return function(*args, **kwargs)
                if not self._is_known[source]:
                    raise UnsupportedError(
                        f"the load-balancing loss of {source.__name__} is not that of the Switch "
                        "Transformer, and cannot be computed for the full batch from its "
                        "micro-batches; turn off output_router_logits"
                    )
                return replacement(logits, *given.args[2:])

            return call

        with wrapping_router_losses(self._functions, wrap):
            yield


def _is_switch_loss(function: Any) -> bool:
    """Return whether a model's function computes the same as `loss_term`; each model has a copy."""
    if len(inspect.signature(function).parameters) != 4:
        return False
    logits = tuple(torch.arange(48.0, device="cpu").square().sin().mul(3).view(2, 6, 4))
    for mask in (None, torch.tensor([[1, 1, 0], [1, 0, 0]], device="cpu")):
        choices, probabilities = statistics(logits, 2, mask)
        try:
            with torch.device("cpu"):
                found = function(logits, 4, 2, mask)
            if not torch.allclose(found, loss_term(probabilities, choices, 2), rtol=1e-4):
                return False
        except (RuntimeError, TypeError, ValueError):
            return False
    return True
