"""Reweight the mean loss of each micro-batch, so that their average is the mean over the batch.

Averaging the micro-batches' losses is right only if they all have the same denominator. They do
not with ignored labels, class weights or a loss mask. The batch's denominator is needed before the
first backward pass, when the other micro-batches have not run yet. So the operations that derive
the labels from the batch (shifting, flattening, masking) are recorded, and replayed on the other
micro-batches.

Data-parallel replicas also add up their counts, with one all-reduce per mean. So that none can wait
for another, they make a fixed number of these in a step, whatever their losses compute. On a mesh
they agree on that number in the first step. The replicas of ``hvd.pipeline`` share only the count
of the first cross-entropy. Nothing is read from the device.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import compress
from typing import Any, NamedTuple

import torch
from torch._subclasses.fake_tensor import FakeTensor
from torch.overrides import TorchFunctionMode, _get_current_function_mode, _pop_mode_temporarily
from torch.utils._pytree import tree_map, tree_map_only
from torch.utils.weak import WeakIdKeyDictionary

from hpc_dl.errors import MismatchError
from hpc_dl.torch.pipelining.tracing import (
    LABEL_LOSSES,
    is_random,
    mutated,
    storage_owner,
    tensors_of,
)
from hpc_dl.training.dynamo import inlined

log = logging.getLogger("hpc_dl")
_DIVISIONS = {"div", "div_", "divide", "true_divide", "__truediv__", "__itruediv__"}
_PRODUCTS = {"mul", "mul_", "multiply", "__mul__", "__rmul__", "__imul__"}
_TO_PYTHON = {"item", "tolist", "__int__", "__float__"}
_SELECTIONS = {"__getitem__", "masked_select"}
_COUNTS = {"sum", "count_nonzero"}
#: The operations that may follow the counts in a denominator: arithmetic, conversions, and guards
#: against zero.
_GUARDS = {
    *("add", "add_", "__radd__", "__iadd__", *_PRODUCTS, "to", "type_as", "float", "double"),
    *("clamp", "clamp_", "clamp_min", "clamp_min_", "clip", "maximum"),
}
_CONCATENATIONS = {"cat", "concat", "concatenate"}
_SPLITS = {"unbind": 1, "select": 1, "narrow": 1, "split": 2, "chunk": 2}  # position of ``dim``

#: Returns the denominator of a mean, given its labels or its mask.
Count = Callable[[torch.Tensor], torch.Tensor]
#: Tensors of a replay, by the id of the recorded tensor that each one replaces.
Values = dict[int, torch.Tensor]


class _Op(NamedTuple):
    """A recorded call of a torch function."""

    func: Any
    args: Any
    kwargs: Any
    outputs: list[torch.Tensor]
    mutated: list[torch.Tensor]

    @property
    def name(self) -> str:
        return getattr(self.func, "__name__", "")

    @property
    def inputs(self) -> list[torch.Tensor]:
        return tensors_of((self.args, self.kwargs))

    @property
    def mask(self) -> torch.Tensor | None:
        """The boolean mask by which this call selects rows, if any."""
        index = self.args[1] if self.name in _SELECTIONS and len(self.args) == 2 else None
        index = index[0] if isinstance(index, tuple) and index else index
        return index if isinstance(index, torch.Tensor) and index.dtype == torch.bool else None

    def dim(self, position: int) -> Any:
        """Return the argument ``dim``, which defaults to 0."""
        return self.kwargs.get("dim", self.args[position] if len(self.args) > position else 0)

    def applied_to(self, x: torch.Tensor) -> torch.Tensor:
        """Replay this call with ``x`` as its first input."""
        return _replay([self], {id(self.inputs[0]): x})[id(self.outputs[0])]

    def selects_samples(self, rows: int) -> bool:
        """Return whether this takes some samples out of a micro-batch with ``rows`` samples."""
        if self.name == "__getitem__":
            index = self.args[1]
            index = index[0] if isinstance(index, tuple) and index else index
            is_first = isinstance(index, int | slice) and index != slice(None)
        elif (at := _SPLITS.get(self.name)) is not None:
            is_first = self.dim(at) == 0
        else:
            return False
        return is_first and self.inputs[0].shape[:1] == (rows,)


class BatchMeans(TorchFunctionMode):
    """Reweights label losses, ``total / mask.sum()`` and means of ``x[mask]`` in micro-batches."""

    def __init__(self, device: torch.device, replicas: int, is_global: bool):
        """Start without a batch.

        Args:
            is_global: whether a replica's loss is weighted by its share of all replicas' labels,
                or only the gradient of its first cross-entropy.
        """
        super().__init__()
        self._device = device
        self._replicas = replicas
        self._is_global = is_global
        self._sum: Count | None = None
        """The all-reduce over the replicas; None once it has been done in this step."""
        self._rounds: dict[bool, int] = {} if is_global else {True: 1, False: 1}
        """The number of all-reduces in a step, with and without gradients."""
        self._round = 0
        """The number of all-reduces so far in this step."""
        self._of_all: dict[int, torch.Tensor] = {}
        """The count of all replicas, by the number of the mean within a micro-batch."""
        self._weights: Sequence[float] = ()
        self._weight = 1.0
        self._ranks = 1
        self.count: torch.Tensor | None = None
        """The denominator of the first mean for the whole batch, if there is one."""
        self._is_alone = self._is_last = True
        self.is_enabled = True
        """False once the loss function has been seen to weight the micro-batches itself."""
        self.on_product: Callable[[], None] | None = None
        """A callback for every multiplication; set only while the loss function runs."""
        self._batch: Sequence[Sequence[torch.Tensor]] = ()
        self._totals: dict[Any, torch.Tensor | None] = {}
        self._warned: set[str] = set()
        self._reset(())

    def _reset(self, leaves: Sequence[torch.Tensor]) -> None:
        self._leaves, self._tape = leaves, list[_Op]()
        self._recorded = {id(x) for x in leaves}
        self._from_model = WeakIdKeyDictionary()
        self._masks = WeakIdKeyDictionary()
        """The boolean mask that has selected the rows of a tensor."""
        self._is_training = torch.is_grad_enabled()
        self._means = 0
        self._has_read_count = False
        self.is_reweighted = False

    def begin(
        self,
        batch: Sequence[Sequence[torch.Tensor]],
        total: Count | None = None,
        weights: Sequence[float] | None = None,
    ) -> None:
        """Start a batch, given the input and target tensors of each of its micro-batches.

        Args:
            total: sums a tensor over the replicas.
            weights: the factors by which the caller multiplies the micro-batches' losses. A
                reweighted mean is divided by its factor, and those with 0 are not counted.
        """
        self._batch = batch
        self._totals = {}
        self._sum = total
        self._of_all = {}
        self._round = 0
        self._weights = weights or [1.0] * len(batch)
        self._ranks = 1 if total is None else self._replicas
        # To combine several batches, evaluation needs the count even of a single micro-batch.
        needs_count = self._is_global and not torch.is_grad_enabled()
        self._is_alone = len(batch) == 1 and total is None and not needs_count
        if batch:
            self.count = None
        self._reset(())

    @contextmanager
    def microbatch(self, number: int, is_last: bool = True) -> Iterator[None]:
        """Reweight the means that are computed in this context.

        Args:
            is_last: whether this is the last stage, the only one that involves the replicas.
        """
        self._reset(self._batch[number])
        total, self._sum = self._sum, self._sum if is_last else None
        self._is_last, self._weight = is_last, self._weights[number]
        try:
            with self:
                yield
        except MismatchError:
            self._sum = None  # All ranks raise this, at different rounds.
            raise
        finally:
            self._tape = []
            if self._sum is not None:
                self._finish_rounds(self._sum)
            self._sum = None if is_last else total

    def _finish_rounds(self, total: Count) -> None:
        """Make the remaining all-reduces of a step: other replicas may have found more means."""
        while self._has_round(total, (False, False)):
            total(torch.zeros(3, device=self._device))

    def _has_round(self, total: Count, kinds: tuple[bool, bool]) -> bool:
        """Return whether the replicas make another all-reduce in this step.

        Args:
            kinds: whether this replica has arrived at a label loss, or at another mean.
        """
        self._round += 1
        if self._is_training in self._rounds:
            return self._round <= self._rounds[self._is_training]
        arrived = int(total(torch.tensor(kinds, dtype=torch.int64, device="cpu")).max())
        if 0 < arrived < self._ranks:
            self.warn("the loss consists of different means on different ranks")
        if not arrived:
            self._rounds[self._is_training] = max(self._round - 1, 1)
        return arrived > 0

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Let the operations in this context run without the overhead of the mode."""
        if _get_current_function_mode() is not self:
            yield
            return
        with _pop_mode_temporarily():
            yield

    @inlined
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.compiler.is_compiling():  # A graph cannot depend on the other micro-batches.
            return func(*args, **kwargs)
        name = getattr(func, "__name__", "")
        if self.on_product is not None and name in _PRODUCTS:
            self.on_product()
        if not self.is_enabled or self._is_alone:
            return func(*args, **kwargs)
        if func in LABEL_LOSSES:
            if args[1].is_floating_point() or kwargs.get("reduction", "mean") != "mean":
                result = func(*args, **kwargs)
                return self._selected(_Op(func, args, kwargs, [result], []), result)
            return self._label_loss(func, args, kwargs)
        if name in _DIVISIONS | _PRODUCTS and len(args) == 2:
            args = self._scaled(name, args)
        elif name in _TO_PYTHON and self.on_product is not None:
            self._has_read_count |= self._is_batch_scalar(args[0])
        result = func(*args, **kwargs)
        op = _Op(func, args, kwargs, tensors_of(result), mutated(func, args, kwargs))
        self._record(op)
        return self._selected(op, result)

    # --- the means ------------------------------------------------------------------------

    def _label_loss(self, func: Any, args: Any, kwargs: Any) -> Any:
        loss, labels = func(*args, **kwargs), args[1]
        if kwargs.get("size_average") is False or not self._is_loss(loss):
            return loss
        weight, ignored = kwargs.get("weight"), kwargs.get("ignore_index", -100)

        def count(labels: torch.Tensor) -> torch.Tensor:
            kept = labels != ignored
            if weight is None:
                return torch.sum(kept)
            return torch.sum(weight.detach().float()[labels.long() * kept] * kept)

        return self._weighted(loss, labels, count, is_label_loss=True)

    def _selected(self, op: _Op, result: Any) -> Any:
        """Follow the rows that a mask selects, and reweight their mean."""
        if not isinstance(result, torch.Tensor):
            return result
        if (mask := op.mask) is not None:
            self._masks[result] = mask
            return result
        if not self._masks:
            return result
        rows = next((x for x in op.inputs if x in self._masks), None)
        if rows is None:
            return result
        is_mean = op.name == "mean" or op.kwargs.get("reduction") in ("mean", "batchmean")
        if is_mean and self._is_loss(result):
            return self._weighted(result, self._masks[rows], torch.sum)
        if op.name in _CONCATENATIONS and not op.dim(1):  # No single mask selects these rows.
            return result
        if result.shape[:1] == rows.shape[:1] or result.shape == (rows.numel(),):
            self._masks[result] = self._masks[rows]
        return result

    def _weighted(
        self, loss: torch.Tensor, labels: torch.Tensor, count: Count, is_label_loss: bool = False
    ) -> torch.Tensor:
        """Multiply a mean by its count over the average count of the micro-batches."""
        if (total := self._total(labels, count)) is None:
            return loss
        of_all, ranks = self._with_replicas(total, is_label_loss)
        # Activation checkpointing must not see these operations: it recomputes without them.
        with torch.autograd.graph.saved_tensors_hooks(lambda x: x, lambda x: x):
            dtype = torch.promote_types(loss.dtype, torch.float32)
            own = count(labels).to(dtype)
            term = torch.where(own != 0, loss, 0.0)
            if not self._weight:
                return term
            term = term.mul(own * (len(self._batch) / self._weight))
            weighted = term / (of_all.to(dtype) / ranks)
            if ranks > 1 and not self._is_global:
                weighted = weighted + torch.where(total != 0, term / total - weighted, 0.0).detach()
            return weighted.to(loss.dtype)

    def _with_replicas(self, total: torch.Tensor, is_label_loss: bool) -> tuple[torch.Tensor, int]:
        """Return the count of the current mean on several replicas, and their number."""
        found = total
        ranks = 1
        if self._ranks > 1 and self._is_last and (is_label_loss or self._is_global):
            if self._means not in self._of_all:
                self._of_all[self._means] = self._exchange(total.float(), is_label_loss)
            found, ranks = self._of_all[self._means], self._ranks
        if self.count is None:
            self.count = found
        return found, ranks

    def _exchange(self, total: torch.Tensor, is_label_loss: bool) -> torch.Tensor:
        # Without the other counts, the replicas are weighted by their numbers of samples.
        share = sum(self._weights) / len(self._weights) / self._ranks
        estimate = total / (share or 1.0)
        kinds = is_label_loss, not is_label_loss
        if self._sum is None or not self._has_round(self._sum, kinds):
            if self._is_global:
                self.warn("the loss has a mean that it did not have in the first micro-batch")
            return estimate
        # The other entries count the replicas that have arrived at a mean of each kind.
        found = self._sum(torch.stack([total, *(torch.full_like(total, x) for x in kinds)]))
        return torch.where(found[1 if is_label_loss else 2] == self._ranks, found[0], estimate)

    def _scaled(self, name: str, args: Any) -> Any:
        """Return the operands of a product or quotient, with the batch's count as a divisor."""
        loss, factor = args
        if name in _PRODUCTS and not self._is_loss(loss):
            factor, loss = args
        if not self._is_loss(loss):
            return args
        is_count = self._is_batch_scalar(factor)
        is_number = isinstance(factor, int | float)
        if name in _DIVISIONS and is_count and (parts := self._denominator(factor)) is not None:
            whole = self._whole(factor, *parts)
            return args if whole is None else (loss, whole)
        if self.on_product is not None and (is_count or (is_number and self._has_read_count)):
            self.is_enabled = False
        return args

    def _denominator(self, x: torch.Tensor) -> tuple[list[_Op], list[_Op]] | None:
        """Return the counts in a scalar and the operations on them; None if it has other terms."""
        needed, counts, guards = {id(x)}, [], []
        for op in reversed(self._history(x)):
            if not any(id(y) in needed for y in (*op.outputs, *op.mutated)):
                continue
            # Constants are repeated too, because counts may have been added to them in place.
            is_constant = not any(self._leaves_in(y, self._history(y)) for y in op.inputs)
            if is_constant or (op.name in _GUARDS and not any(y.ndim for y in op.outputs)):
                guards.append(op)
                needed.update(id(y) for y in op.inputs if not y.ndim)
            elif op.name in _COUNTS:
                counts.append(op)
            else:
                return None
        return (counts[::-1], guards[::-1]) if counts else None

    def _whole(self, x: torch.Tensor, counts: list[_Op], guards: list[_Op]) -> torch.Tensor | None:
        """Return this micro-batch's share of the full batch's denominator, if that is known."""
        values = {}
        ranks = 1
        for op in counts:
            if (total := self._total(op.inputs[0], op.applied_to)) is None:
                return None
            of_all, ranks = self._with_replicas(total, is_label_loss=False)
            if of_all.dtype != total.dtype:
                of_all = of_all if total.is_floating_point() else of_all.round()
                # The sum over the ranks may be too large for a 16-bit type.
                of_all = of_all.to(total.dtype) if total.element_size() > 2 else of_all
            values[id(op.outputs[0])] = of_all.clone()
        if not self._weight:
            return torch.ones_like(x)
        return _replay(guards, values)[id(x)] / (len(self._batch) * ranks / self._weight)

    def _total(self, x: torch.Tensor, count: Count) -> torch.Tensor | None:
        """Return the sum of ``count(x)`` over all micro-batches, or None if it is not known."""
        if self._depends_on_model(x):
            return None
        ops = self._history(x)
        if not (leaves := self._leaves_in(x, ops)):
            return None
        # For another micro-batch, a replay would select the wrong samples or labels.
        if any(op.selects_samples(len(self._leaves[0])) or "unique" in op.name for op in ops):
            return None
        # A loss function may skip means, such as those of the classes that a micro-batch lacks.
        self._means += 1
        if not self._weight:
            self.is_reweighted = True
            return torch.zeros_like(count(x))
        key = self._means, _signature(x, ops, self._leaves)
        if key not in self._totals:
            counts = []
            try:
                for other in compress(self._batch, self._weights):
                    # Cloned, because the operations may modify them.
                    values = {id(self._leaves[i]): other[i].clone() for i in leaves}
                    counts.append(count(_replay(ops, values)[id(x)]))
                self._totals[key] = torch.stack(counts).sum()
            except (RuntimeError, IndexError):
                self._totals[key] = None
        self.is_reweighted |= self._totals[key] is not None
        return self._totals[key]

    def warn(self, reason: str) -> None:
        """Report once that a model's own loss, which `LossCheck` cannot repeat, is not weighted."""
        is_split = len(self._batch) > 1 or (self._is_global and self._ranks > 1)
        if reason in self._warned or not is_split:
            return
        self._warned.add(reason)
        log.warning(
            "%s, so it is weighted by the numbers of samples, not of labels, as in gradient "
            "accumulation. That is exact only for a mean over samples of one size",
            reason,
        )

    # --- the recorded operations ----------------------------------------------------------

    def _record(self, op: _Op) -> None:
        if not op.outputs and not op.mutated:
            return
        if is_random(op.func) or any(map(self._depends_on_model, op.inputs)):
            new = [x for x in op.outputs if id(x) not in self._recorded]
            for x in (*new, *map(storage_owner, op.mutated)):
                self._from_model[x] = True
        else:
            self._tape.append(op)
            self._recorded.update(map(id, op.outputs))

    def _depends_on_model(self, x: torch.Tensor) -> bool:
        if isinstance(x, FakeTensor) or x.requires_grad:
            return True
        if x in self._from_model or storage_owner(x) in self._from_model:
            return True
        return id(x) not in self._recorded and (x.is_floating_point() or x.is_complex())

    def _is_loss(self, x: Any) -> bool:
        """Return whether a value may be a term of the loss, rather than a statistic or a metric."""
        if not isinstance(x, torch.Tensor) or x.ndim or isinstance(x, FakeTensor):
            return False
        return x.requires_grad if self._is_training else self._depends_on_model(x)

    def _is_batch_scalar(self, x: Any) -> bool:
        if not isinstance(x, torch.Tensor) or x.ndim or self._depends_on_model(x):
            return False
        return bool(self._leaves_in(x, self._history(x)))

    def _history(self, x: torch.Tensor) -> list[_Op]:
        """Return the recorded operations that the current value of a tensor depends on."""
        needed, storages, ops = {id(x)}, {id(storage_owner(x))}, []
        for op in reversed(self._tape):
            writes = any(id(storage_owner(y)) in storages for y in op.mutated)
            if writes or any(id(y) in needed for y in op.outputs):
                ops.append(op)
                needed.update(map(id, op.inputs))
                storages.update(id(storage_owner(y)) for y in op.inputs)
        return ops[::-1]

    def _leaves_in(self, x: torch.Tensor, ops: Sequence[_Op]) -> tuple[int, ...]:
        used = {id(x), *(id(y) for op in ops for y in op.inputs)}
        return tuple(i for i, leaf in enumerate(self._leaves) if id(leaf) in used)


def _signature(x: torch.Tensor, ops: Sequence[_Op], leaves: Sequence[torch.Tensor]) -> str:
    """Describe how a tensor is derived, in a form that is the same for every micro-batch."""
    known = (*leaves, *(y for op in ops for y in op.outputs))
    names = {id(y): f"%{number}" for number, y in enumerate(known)}

    def describe(value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return names.get(id(value), id(value))
        if isinstance(value, slice):
            return [describe(y) for y in (value.start, value.stop, value.step)]
        return value

    return repr(tree_map(describe, (x, [(op.name, op.args, op.kwargs) for op in ops])))


def _replay(ops: Sequence[_Op], values: Values) -> Values:
    """Repeat recorded operations on other tensors, and add their outputs to ``values``."""

    def current(x: torch.Tensor) -> torch.Tensor:
        return values.get(id(x), x)

    for op in ops:
        values |= {id(x): x.clone() for x in op.mutated if id(x) not in values}
        args, kwargs = tree_map_only(torch.Tensor, current, (op.args, op.kwargs))
        if op.name in ("view", "reshape") and args[0].numel() != op.inputs[0].numel():
            # This micro-batch has another number of samples than the recorded shape.
            args, kwargs = (args[0], (-1, *op.outputs[0].shape[1:])), {}
        outputs = tensors_of(op.func(*args, **kwargs))
        values.update(zip(map(id, op.outputs), outputs, strict=False))
    return values
