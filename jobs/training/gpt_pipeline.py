"""A GPT whose layers lie on several ranks; none ever holds the whole model."""

from collections.abc import Iterable
from typing import Any, cast

import torch
from torch import Tensor

import hpc_dl.torch as hvd
from hpc_dl.jobs.models.gpt_torch import GPT, Block, Cache, Past, Sizes
from hpc_dl.world import Mesh


def divide(
    sizes: Sizes,
    dropout: float,
    shape: tuple[int, int],
    microbatches: int,
    mesh: Mesh,
    device: torch.device,
) -> Any:
    """Return a pipeline whose module has this rank's layers of a new model.

    Args:
        sizes: those of the whole model.
        dropout: see `GPT`.
        shape: that of a batch: texts, and tokens in each.
        microbatches: into how many parts it is divided.
        mesh: that of the pipeline.
        device: of this rank.
    """
    make: Any = hvd.pipeline  # mypy may take it for the module of this name
    batch = torch.zeros(shape, dtype=torch.int64, device=device)
    return make(
        lambda: GPT(sizes, dropout), microbatches=microbatches, example_inputs=batch, mesh=mesh
    )


class GPTOnRanks:
    """Continues texts; all ranks of the pipeline call it alike, and get the same logits."""

    def __init__(self, model: GPT, mesh: Mesh):
        """Divide the work as the layers are divided.

        Args:
            model: has the weights of this rank's layers alone.
            mesh: that of the pipeline.
        """
        self.sizes, self._model, self._ranks = model.sizes, model.eval(), mesh.pipeline
        self._own = {name for name, _ in model.named_parameters()}

    def extend(self, tokens: Tensor, cache: Cache | None) -> tuple[Tensor, Cache]:
        """Return the logits after the last of some tokens; see `GPT.extend`."""
        model, (before, past) = self._model, cache or (0, [])
        tokens = tokens.to(model.wte.weight.device)  # which a rank without its values has, too
        hidden = torch.empty(*tokens.shape, self.sizes.width, device=tokens.device)
        present = list[Past]()
        for rank in self._ranks.ranks:
            if rank == hvd.rank():
                if "wte.weight" in self._own:
                    hidden = model.embed(tokens, before)
                for number, block in enumerate(cast(Iterable[Block], model.h)):
                    if f"h.{number}.ln_1.weight" in self._own:
                        known = past[len(present)] if past else None
                        hidden, own = block.extend(hidden, known)
                        present.append(own)
            if rank != self._ranks.ranks[-1]:
                hidden = hvd.broadcast(hidden, rank, process_set=self._ranks)
        logits = torch.empty(len(tokens), self.sizes.vocabulary, device=tokens.device)
        if "ln_f.weight" in self._own:
            logits = model.predict(hidden[:, -1])
        logits = hvd.broadcast(logits, self._ranks.ranks[-1], process_set=self._ranks)
        return logits, Cache(before + tokens.shape[1], present)
