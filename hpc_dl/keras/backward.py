"""Reduce the gradients of Keras on torch while its ``train_step`` computes them.

The optimizer gets them only after backward, in ``apply``. If they are not those that hooks have
sent, on any rank, all reduce them again, and from then on after backward.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

import numpy as np
import torch

from hpc_dl.comm import Op
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import MismatchError, UnsupportedError
from hpc_dl.sync.chunks import ChunkedReduction, Chunks
from hpc_dl.sync.options import Gradient
from hpc_dl.sync.parameters import unwrap_variable
from hpc_dl.torch.sync.chunk_hooks import ChunkHooks, Gradients, can_hook
from hpc_dl.world import ProcessSet
from hpc_dl.world.collectives import allreduce_now

Results = dict[str, Any]


class Reduction(Protocol):
    """Reduces the gradients of one optimizer."""

    shard: str | None
    """What the ranks have divided."""

    def chunks_of(self, gradients: Sequence[Gradient]) -> Chunks:
        """Return the chunks of gradients like these."""

    def begin(self, gradients: Sequence[Gradient]) -> ChunkedReduction:
        """Begin a step for gradients like these."""

    def prepared(self, gradient: torch.Tensor) -> torch.Tensor:
        """Return what is sent of a gradient."""

    def results_of(self, gradients: Sequence[Gradient], reduced: Sequence[Any]) -> Results:
        """Return what a step has given as tensors like these, by name."""

    def reduce_now(self, gradients: Sequence[Gradient]) -> Results:
        """Reduce gradients that are complete."""


class OverlappedBackward:
    """The backward passes of one optimizer."""

    def __init__(self, process_set: ProcessSet, label: str):
        """Begin; ``label`` is the same on all ranks."""
        self._process_set, self._label = process_set, label
        self._group = process_set.group()
        self._hooks: ChunkHooks | None = None
        self._variables: Sequence[Gradient] = ()
        """Those of this step, with their values in the place of gradients."""
        self._step: ChunkedReduction | None = None
        self._has_all_ranks = True
        self._final_since: int | None = None
        """The number of joins at the last step, if hooks have seen its gradients on all ranks."""
        self._has_failed = False

    @contextmanager
    def watching(self, reduction: Reduction, variables: Sequence[Gradient]) -> Iterator[None]:
        """Send the gradients of these variables when backward has them."""
        named = [g._replace(value=unwrap_variable(g.source)) for g in variables]
        tensors = [g.value for g in named]
        chunks = reduction.chunks_of(named)
        if len(chunks) == 1 or self._hooks is not None or not can_hook(tensors):
            yield
            return

        def send(number: int, gradients: Gradients) -> bool:
            if number == 0:
                self._step = self._begin(reduction)
            if self._step is None:
                return False
            self._step.add(
                number, [None if g is None else reduction.prepared(g) for g in gradients]
            )
            return reduction.shard == "gradients"

        self._variables = named
        self._hooks = hooks = ChunkHooks(tensors, chunks, send)
        try:
            yield
        finally:
            hooks.remove()
            self._hooks = self._step = None

    def _begin(self, reduction: Reduction) -> ChunkedReduction | None:
        """Return the reduction of this step; None: it follows backward."""
        # Ranks that have joined make the calls of a sharded step in one go; see ``JoinedRank``.
        with clock.reducing():
            self._has_all_ranks = reduction.shard is None or self._group.none_joined()
        # Until a step has shown that hooks see the final gradients, they only watch.
        is_safe = reduction.shard == "gradients" or self._final_since == self._group.joins
        return reduction.begin(self._variables) if is_safe and self._has_all_ranks else None

    def reduce(self, reduction: Reduction, gradients: Sequence[Gradient]) -> Results:
        """Return the combined gradients that ``apply`` has got, by name.

        Raises:
            MismatchError: on all ranks, if only some have a gradient.
            UnsupportedError: on all ranks, if gradients that are gone would be needed again.
        """
        hooks, self._hooks = self._hooks, None
        if hooks is not None:
            hooks.remove()
        if hooks is None or not hooks.sent or not self._has_all_ranks:
            return reduction.reduce_now(gradients)
        is_same = [id(g.source) for g in gradients] == [id(g.source) for g in self._variables]
        values = [g.value for g in gradients] if is_same else [None] * len(self._variables)
        hooks.flush(values)
        is_changed = not is_same or hooks.first_changed(values) is not None
        step, self._step = self._step, None
        if step is None:
            results = reduction.reduce_now(gradients)
        else:
            if reduction.shard != "gradients":
                is_changed, step.is_mixed = is_changed or step.is_mixed, False
            results = reduction.results_of(self._variables, step.finish())
        ranks, changed, *present = self._count(
            [True, is_changed or self._has_failed, *hooks.present]
        )
        counts = {g.name: count for g, count in zip(self._variables, present, strict=True)}
        if not changed:
            _check_presence(counts, ranks)
        if reduction.shard == "gradients":
            if changed:
                raise UnsupportedError(
                    f"{self._label}: gradients were computed again after backward had reduced "
                    "them (shard='gradients'). Activation checkpoints with use_reentrant=True do "
                    "that for shared layers; give them False, or use shard='optimizer'"
                )
            return {name: result for name, result in results.items() if counts[name]}
        is_final = not changed and min(present) == ranks
        self._final_since = self._group.joins if is_final else None
        if step is None or is_final:
            return results
        self._has_failed = True
        return reduction.reduce_now(gradients)

    def _count(self, flags: Sequence[bool]) -> list[int]:
        """Return on how many ranks each is true."""
        counts = np.array(flags, np.int32)
        with clock.reducing():
            allreduce_now(counts, Op.SUM, 1.0, f"{self._label}.backward", self._process_set)
        return [int(count) for count in counts]


def _check_presence(counts: Mapping[str, int], ranks: int) -> None:
    """Refuse gradients that only some of the ranks have."""
    for name, count in counts.items():
        if 0 < count < ranks:
            raise MismatchError(
                f"{count} of {ranks} ranks have a gradient for {name!r}; use the same layers in a "
                "step on all ranks"
            )
