"""One optimizer for the language job: Muon for the layers' matrices, and AdamW for the rest.

Liu et al., "Muon is scalable for LLM training", 2025, whose scaling of the update lets both share
one learning rate and weight decay.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.adamw import adamw

#: The default momentum of ``torch.optim.Muon``.
MOMENTUM = 0.95


def hidden_matrices(model: nn.Module) -> set[Tensor]:
    """Return the matrices of a model's layers, which excludes embeddings and the output layer."""
    stacks = [m for m in model.modules() if isinstance(m, nn.ModuleList)]
    tables = {p for m in model.modules() if isinstance(m, nn.Embedding) for p in m.parameters()}
    return {p for stack in stacks for p in stack.parameters() if p.ndim == 2 and p not in tables}


class MuonAdamW(torch.optim.Optimizer):
    """Applies torch's Muon to the groups with ``use_muon``, and torch's AdamW to the others."""

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 1e-3,
        betas: Sequence[float] = (0.9, 0.95),
        weight_decay: float = 0.1,
        momentum: float = MOMENTUM,
        use_muon: bool = False,
    ):
        """Create the optimizer; ``betas`` are AdamW's, and ``momentum`` is Muon's."""
        options = {"lr": lr, "betas": betas, "weight_decay": weight_decay, "momentum": momentum}
        super().__init__(params, {**options, "use_muon": use_muon})

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update the parameters that have gradients."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for group in self.param_groups:
            if params := [p for p in group["params"] if p.grad is not None]:
                (self._muon if group["use_muon"] else self._adamw)(group, params)
        return loss

    def _states(
        self, params: list[Tensor], name: str, new: Callable[[Tensor], Tensor] = torch.zeros_like
    ) -> list[Tensor]:
        for p in params:
            if name not in self.state[p]:
                self.state[p][name] = new(p)
        return [self.state[p][name] for p in params]

    def _muon(self, group: dict[str, Any], params: list[Any]) -> None:
        from torch.optim import _muon  # since torch 2.9

        _muon.muon(
            params,
            [p.grad for p in params],
            self._states(params, "momentum_buffer"),
            lr=group["lr"],
            weight_decay=group["weight_decay"],
            momentum=group["momentum"],
            nesterov=True,
            ns_coefficients=(_muon.DEFAULT_A, _muon.DEFAULT_B, _muon.DEFAULT_C),
            ns_steps=_muon.DEFAULT_NS_STEPS,
            eps=_muon.EPS,
            adjust_lr_fn="match_rms_adamw",
            has_complex=False,
        )

    def _adamw(self, group: dict[str, Any], params: list[Any]) -> None:
        adamw(
            params,
            [p.grad for p in params],
            self._states(params, "exp_avg"),
            self._states(params, "exp_avg_sq"),
            [],
            self._states(params, "step", lambda _: torch.zeros((), device="cpu")),
            amsgrad=False,
            beta1=group["betas"][0],
            beta2=group["betas"][1],
            lr=group["lr"],
            weight_decay=group["weight_decay"],
            eps=1e-8,
            maximize=False,
        )
