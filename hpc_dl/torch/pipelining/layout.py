"""Assign layers to stages and stages to ranks, and split batches into micro-batches."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_leaves, tree_map

from hpc_dl.errors import OptionError, UnsupportedError
from hpc_dl.torch.pipelining.outputs import with_entries
from hpc_dl.torch.pipelining.schedules import ScheduleSpec
from hpc_dl.world import Mesh

#: A batch for a model: a tensor, several positional inputs, or a mapping of keyword inputs.
ModelInput = torch.Tensor | Sequence[object] | Mapping[str, object]
#: The keyword by which Transformers' losses take the number of labels in the full batch.
_LABEL_COUNT = "num_items_in_batch"


class StageLayout(NamedTuple):
    """The assignment of layer calls to stages, and of stages to ranks."""

    mesh: Mesh
    schedule: ScheduleSpec
    starts: Sequence[int]
    """The layer calls with which the stages start; the first is 0."""
    microbatches: int

    @property
    def own(self) -> list[int]:
        """The stages on this rank."""
        ranks = self.mesh.pipeline_size
        return self.schedule.stages_of(self.mesh.pipeline_rank, ranks, len(self.starts))

    @property
    def last(self) -> int:
        """The number of the last stage."""
        return len(self.starts) - 1

    def stage_of(self, call: int) -> int:
        """Return the stage that contains a layer call."""
        return sum(start <= call for start in self.starts) - 1

    def rank_of(self, stage: int) -> int:
        """Return the rank within the pipeline that owns a stage."""
        return self.schedule.rank_of(stage, self.mesh.pipeline_size)

    def calls_of(self, stage: int, calls: int) -> range:
        """Return the range of layer calls in a stage, given the number of all calls."""
        ends = [*self.starts[1:], calls]
        return range(self.starts[stage], ends[stage])

    def following(self, example: Sequence[str], names: Sequence[str]) -> "StageLayout":
        """Return the layout for a pass that may call other layers, as in evaluation mode.

        Args:
            example: the layers that were called when the model was split.
            names: the layers that are called now.

        Raises:
            UnsupportedError: a layer is called outside the stage that has its parameters.
        """
        if list(names) == list(example):
            return self
        owners = {name: self.stage_of(number) for number, name in enumerate(example)}
        stages = [owners.get(name, 0) for name in names]
        if stages != sorted(stages) or len(set(stages)) != len(self.starts):
            differing = ", ".join(sorted({*names} ^ {*example})) or "their order"
            raise UnsupportedError(
                f"the model calls other layers than it did when it was split ({differing}), and "
                "they no longer run stage by stage. Call pipeline() with the mode and the "
                "example_inputs in which the model uses all its layers, and keep a layer that "
                "always runs in every stage"
            )
        return self._replace(starts=[stages.index(stage) for stage in range(len(self.starts))])


def tensors_in(batch: Any) -> list[torch.Tensor]:
    """Return the per-sample tensors in nested tuples, lists and mappings."""
    found = []
    for leaf in tree_leaves(_without_count(batch)):
        if isinstance(leaf, torch.Tensor):
            found.append(leaf)
        elif isinstance(leaf, Mapping):
            found += tensors_in(dict(leaf))
    return found


def has_label_count(batch: Any) -> bool:
    """Return whether a batch gives the model the number of labels that its loss is divided by."""
    return isinstance(batch, Mapping) and batch.get(_LABEL_COUNT) is not None


def with_share_of_count(batch: Any, parts: float) -> Any:
    """Divide a batch's number of labels, since the micro-batches' losses are averaged."""
    if not has_label_count(batch):
        return batch
    return with_entries(batch, {_LABEL_COUNT: batch[_LABEL_COUNT] / parts})


def _without_count(batch: Any) -> Any:
    if isinstance(batch, Mapping) and _LABEL_COUNT in batch:
        return {key: x for key, x in batch.items() if key != _LABEL_COUNT}
    return batch


def map_tensors(function: Callable[[torch.Tensor], torch.Tensor], batch: Any) -> Any:
    """Apply a function to the tensors in nested tuples, lists and mappings."""

    def visit(leaf: Any) -> Any:
        if isinstance(leaf, Mapping):  # pytree does not know it: BatchEncoding, for example
            return with_entries(leaf, map_tensors(function, dict(leaf)))
        return function(leaf) if isinstance(leaf, torch.Tensor) else leaf

    return tree_map(visit, batch)


def batch_size(batch: Any) -> int:
    """Return the number of samples in a batch.

    Raises:
        OptionError: its tensors differ in their first dimension.
    """
    sizes = {len(x) if x.ndim else 0 for x in tensors_in(batch)}
    if not sizes:
        raise OptionError(
            f"a batch or target of type {type(batch).__name__} cannot be split into micro-batches; "
            "pass a tensor, or tensors in a tuple, list or mapping"
        )
    if len(sizes) != 1 or 0 in sizes:
        shapes = [tuple(x.shape) for x in tensors_in(batch)]
        raise OptionError(
            f"a batch has tensors of the shapes {shapes}: to split it into micro-batches, the "
            "first dimension of each has to be the number of samples"
        )
    return sizes.pop()


def divide(batch: Any, microbatches: int) -> list[Any]:
    """Split a batch's tensors along their first dimension; other values are repeated.

    Raises:
        OptionError: the batch cannot be split into equal micro-batches.
    """
    if batch is None:
        return [None] * microbatches
    if microbatches == 1 and tensors_in(batch):
        return [batch]
    size = batch_size(batch)
    if size % microbatches:
        raise OptionError(
            f"a batch of {size} samples cannot be divided into {microbatches} equal "
            f"micro-batches; use a batch size that is a multiple of {microbatches}, or change "
            "microbatches=. To leave out a short last batch, give a ShardedSampler draws= with a "
            "multiple of the global batch size, or a DataLoader drop_last=True"
        )
    rows = size // microbatches

    def part(start: int) -> Any:
        found = map_tensors(lambda x: x[start : start + rows] if x.ndim else x, batch)
        return with_share_of_count(found, microbatches)

    return [part(start) for start in range(0, size, rows)]


def first_microbatches(batch: Any, count: int, microbatches: int) -> Any:
    """Return the first ``count`` micro-batches of a batch as one batch."""
    found = map_tensors(lambda x: x[: len(x) // microbatches * count] if x.ndim else x, batch)
    return with_share_of_count(found, microbatches / count)


def repeated(batch: Any, count: int) -> Any:
    """Return the concatenation of ``count`` copies of a batch."""
    found = map_tensors(lambda x: torch.cat([x] * count) if x.ndim else x, batch)
    return with_share_of_count(found, 1 / count)


def check_target(x: Any, target: Any) -> None:
    """Check that the targets match the batch, before any rank waits for another.

    Raises:
        OptionError: the number of targets is not a multiple of the number of samples.
    """
    if target is not None and batch_size(target) % batch_size(x):
        raise OptionError(
            f"step() got {batch_size(x)} samples and {batch_size(target)} targets: pass the same "
            "number of both"
        )
