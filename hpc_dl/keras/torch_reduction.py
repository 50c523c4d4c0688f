"""Reduce the gradients of Keras optimizers on the torch backend."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Protocol

import numpy as np
import torch

from hpc_dl.comm import Op
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.protocol import Array
from hpc_dl.compress import Policy
from hpc_dl.core.arrays import Parameter, host_view, is_host_device
from hpc_dl.core.step_clock import clock
from hpc_dl.errors import MismatchError, UnsupportedError
from hpc_dl.keras.device_rows import DeviceRows, DeviceRowStep, take_rows
from hpc_dl.sync import Traffic
from hpc_dl.sync.chunks import ChunkedReduction, Chunks, Steps, backward_chunks
from hpc_dl.sync.options import Gradient, GradientOptions, compresses_on_device, group_names
from hpc_dl.sync.parameters import DeferredReplicaGuard, unwrap_variable
from hpc_dl.sync.reducer import DENSE
from hpc_dl.sync.reducers import AllReduceStep, Reducers
from hpc_dl.sync.traffic import sum_traffic
from hpc_dl.sync.zero.reduce_scatter import FindRows, RowReduction, RowStep
from hpc_dl.torch.compression import NoneCompressor
from hpc_dl.torch.memory import to_dense
from hpc_dl.torch.sync.bucket_layout import as_tensor, described, device_buffers
from hpc_dl.torch.sync.chunk_hooks import ChunkHooks, Gradients, can_hook
from hpc_dl.world import Group, ProcessSet
from hpc_dl.world.collectives import allreduce_now

# FOLD IN:
# Reduce the gradients of Keras on torch while its ``train_step`` computes them.
#
# The optimizer gets them only after backward, in ``apply``. If they are not those that hooks have
# sent, on any rank, all reduce them again, and from then on after backward.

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


class GradientReduction:
    """Combines the gradients of one optimizer over the ranks, step after step."""

    def __init__(self, group: Group, options: GradientOptions, label: str):
        """Prepare; the ranks agree on the gradients in the first step.

        Args:
            label: names the optimizer in error messages.
        """
        self._options = options
        given = options.compression
        self._policy = given if isinstance(given, Policy) else DENSE
        self._compressor = NoneCompressor if isinstance(given, Policy) else given
        self.reducers = Reducers(
            group, label, options.op, options.predivide, self._policy, every_step=True
        )
        self.find_rows: FindRows | None = None
        """Where the ranks have divided the optimizer, this one gets only its rows of gradients."""
        self.shard: str | None = None
        """What they have divided."""
        how = options.op, options.predivide, self._policy
        self._rows = RowReduction(group, self.reducers.label, *how, reuses_memory=True)
        self._device_rows = DeviceRows(group, self.reducers.label, *how)
        self._begun = Steps()
        self._backward = OverlappedBackward(options.process_set, self.reducers.label)

    def watching(self, variables: Sequence[Gradient]) -> AbstractContextManager[None]:
        """Return a context in which backward starts to reduce the gradients of these variables."""
        # A class of Horovod's kind decides by itself what is sent; and after a loss the ranks would
        # disagree on how much of a step they have sent.
        is_elastic = isinstance(self.reducers.group.comm, ElasticCommunicator)
        if is_elastic or self._compressor is not NoneCompressor:
            return nullcontext()
        return self._backward.watching(self, variables)

    def __call__(
        self, gradients: Sequence[Gradient], guard: DeferredReplicaGuard, step: Any = None
    ) -> list[Any]:
        """Return the combined gradients, None for those that are None.

        Their memory is that of the buckets: the next step overwrites them.

        Args:
            step: the number of the optimizer's step, where compression depends on it.

        Raises:
            MismatchError: on all ranks, if they reduce different gradients.
            ReplicaDivergenceError: on all ranks, if their variables differ.
        """
        self.reducers.set_step(None if step is None else int(step))
        results = self._backward.reduce(self, gradients)
        if guard.due():
            guard.compare((g.name, host_view(_tensor(g.source).detach().cpu())) for g in gradients)
        return [results.get(g.name) for g in gradients]

    def traffic(self) -> Traffic:
        """Return steps, bytes sent and seconds waited so far."""
        return sum_traffic(
            [self.reducers.compression.traffic(), self._rows.traffic, self._device_rows.traffic]
        )

    def reduce_now(self, gradients: Sequence[Gradient]) -> Results:
        """Reduce gradients that are complete; return those that are not None, by name."""
        results: Results = {}
        present = [g for g in gradients if g.value is not None]
        for device in dict.fromkeys(g.value.device for g in present):
            here = [g for g in present if g.value.device == device]
            pairs = [self._compressor.compress(self.prepared(g.value)) for g in here]
            sent = [g._replace(value=tensor) for g, (tensor, _) in zip(here, pairs, strict=True)]
            reduced = self.begin(sent).reduce([g.value for g in sent])
            contexts = [context for _, context in pairs]
            results |= self.results_of(sent, reduced, contexts)
        return results

    def chunks_of(self, gradients: Sequence[Gradient]) -> Chunks:
        """Return the chunks of gradients like these."""
        return backward_chunks([g.value.nbytes for g in gradients], self._policy)

    def begin(self, gradients: Sequence[Gradient]) -> ChunkedReduction:
        """Begin a step for gradients like these, which are on one device."""
        parameters = tuple(described(g.name, g.value) for g in gradients)
        return self._begun.begin(parameters, partial(self._make_step, gradients, parameters))

    def _make_step(
        self, gradients: Sequence[Gradient], parameters: tuple[Parameter, ...]
    ) -> ChunkedReduction:
        chunks, device = self.chunks_of(gradients), gradients[0].value.device
        if self.find_rows is not None and self._scatters(device):
            self.reducers.agree_once(parameters)
            rows = [self.find_rows(g.source) for g in gradients]
            if not is_host_device(device):
                return DeviceRowStep(self._device_rows, parameters, chunks, rows, device)
            return RowStep(self._rows, parameters, chunks, rows, _on_host)
        names, variables = [g.name for g in gradients], [g.source for g in gradients]
        rank = self.reducers.group.comm.rank
        on_host = is_host_device(device) or not compresses_on_device(self._policy, rank)
        return AllReduceStep(
            self.reducers,
            parameters,
            chunks,
            lambda place, gradient: as_tensor(place).copy_(gradient.reshape(-1)),
            groups=group_names(self._options.groups, names, variables),
            device=device,
            make_buffers=None if on_host else partial(device_buffers, device),
        )

    def _scatters(self, device: torch.device) -> bool:
        """Return whether this rank receives only its own rows of the gradients."""
        return self.find_rows is not None and (is_host_device(device) or self.shard == "gradients")

    def results_of(
        self, gradients: Sequence[Gradient], reduced: Sequence[Any], contexts: Sequence[Any] = ()
    ) -> Results:
        """Return what a step has given as tensors like these, or as their rows, by name.

        Args:
            contexts: what a class of Horovod's kind has returned with each.
        """
        results, rank = {}, self.reducers.group.comm.rank
        for number, (g, values) in enumerate(zip(gradients, reduced, strict=True)):
            own = as_tensor(values).to(g.value.device, g.value.dtype)
            if not self._scatters(g.value.device):
                own = own.view(g.value.shape)
                own = self._compressor.decompress(own, contexts[number]) if contexts else own
                if self.find_rows is not None:
                    own = take_rows(own, self.find_rows(g.source), rank)
            results[g.name] = own
        return results

    def prepared(self, gradient: torch.Tensor) -> torch.Tensor:
        """Return what is sent of a gradient."""
        tensor = to_dense(gradient.detach())
        return tensor if self._options.predivide == 1 else tensor / self._options.predivide


def _on_host(gradient: torch.Tensor) -> Array:
    return host_view(gradient.contiguous())


def _tensor(variable: Any) -> torch.Tensor:
    """Return the torch parameter inside a Keras variable."""
    tensor: torch.Tensor = variable if isinstance(variable, torch.Tensor) else variable.value
    return tensor
