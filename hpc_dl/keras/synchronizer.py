"""The backend-independent part of gradient synchronization for Keras optimizers."""

import math
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

import keras

from hpc_dl.comm import Op
from hpc_dl.core.heap import keep_free_heap
from hpc_dl.errors import OptionError
from hpc_dl.keras.backend import NAME, adapter, device, outside_graph
from hpc_dl.keras.onebit import SharedMomentum
from hpc_dl.sync import Saved, Traffic
from hpc_dl.sync.optimizer_compression import warn_of_unused_state
from hpc_dl.sync.options import Gradient, GradientOptions, is_overwritten_by_gradient, unique_names
from hpc_dl.sync.parameters import DeferredReplicaGuard
from hpc_dl.sync.rank_state import CHOICE_KEY, rename_state_keys
from hpc_dl.sync.reducer_cache import ReducerCache
from hpc_dl.sync.zero.reduce_scatter import FindRows
from hpc_dl.training.keras_api import inner_optimizer, is_keras2, optimized_variables
from hpc_dl.world import Group


class BackendReduction(Protocol):
    """The gradient reduction of a Keras backend; see ``make_reduction`` for the implementations."""

    reducers: ReducerCache

    def __call__(
        self, gradients: Sequence[Gradient], guard: DeferredReplicaGuard, step: Any = None
    ) -> list[Any]:
        """Return the reduced gradients, or this rank's rows of them. None stays None."""

    def watching(self, variables: Sequence[Gradient]) -> AbstractContextManager[None]:
        """Return a context in which backward starts to reduce the gradients of these variables."""

    def traffic(self) -> Traffic:
        """Return the steps taken, the bytes sent and the seconds spent waiting so far."""


class KerasSynchronizer:
    """Reduces the gradients of one optimizer, and keeps its compression state.

    An optimizer may outlive ``hvd.shutdown()``, so the backend's reduction is created in the first
    step of each process group. Compression state that is loaded earlier is kept until then.

    Args:
        label: The name of the optimizer in error messages.
        find_rows: With a sharded optimizer, returns the rows of a variable that each rank owns.
        shard: The ``shard`` argument of ``DistributedOptimizer``.
    """

    def __init__(
        self,
        optimizer: Any,
        options: GradientOptions,
        label: str,
        find_rows: FindRows | None = None,
        shard: str | None = None,
    ):
        self._find_rows = find_rows
        self._shard = shard
        self._optimizer = optimizer
        self._options = options
        self._label = label
        self._momentum = optimizer if isinstance(optimizer, SharedMomentum) else None
        self._reduction: BackendReduction | None = None
        self._group: Group | None = None
        self._guard: DeferredReplicaGuard | None = None
        self._names: dict[str, None] = {}
        self._saved: Saved = {}
        self._loss: float | None = None

    def combine(self, gradients: Sequence[Gradient]) -> list[Any]:
        """Return the reduced gradients, or this rank's rows of them. None stays None."""
        shared = self._prepare(gradients)
        step = None if self._momentum is None else self._momentum.iterations
        assert self._reduction is not None
        assert self._guard is not None
        reduced = self._reduction(shared, self._guard, step)
        results = dict(zip([g.name for g in shared], reduced, strict=True))
        if len(shared) < len(gradients):
            others = [g for g in gradients if is_overwritten_by_gradient(g.source)]
            results |= self._combine_maxima(others)
        return [results.get(g.name) for g in gradients]

    def watching(self, variables: Sequence[Gradient]) -> AbstractContextManager[None]:
        """Return a context in which backward starts to reduce the gradients of these variables."""
        if self._momentum is not None:  # A 1-bit step cannot be sent twice.
            return nullcontext()
        shared = self._prepare(variables)
        assert self._reduction is not None
        return self._reduction.watching(shared)

    def _prepare(self, gradients: Sequence[Gradient]) -> list[Gradient]:
        """Create the reduction if necessary, and return the gradients that it handles."""
        group = self._options.process_set.group()
        shared = [g for g in gradients if not is_overwritten_by_gradient(g.source)]
        self._names |= dict.fromkeys(g.name for g in shared)
        if self._momentum is not None:
            self._momentum.receive_momentum([g.source for g in shared])
        if self._group is not group:
            self._start(group, shared)
        return shared

    def _combine_maxima(self, gradients: Sequence[Gradient]) -> dict[str, Any]:
        """Reduce the gradients that overwrite their variables, by their maximum."""
        given = {g.name: g.value for g in gradients if g.value is not None}
        assert self._reduction is not None
        process_set = self._options.process_set
        # Use an explicit name, because a rank that has joined has not counted all calls. In a job
        # that admits new ranks, however, a graph would keep an outdated name.
        name = None if process_set.may_grow else f"{self._reduction.reducers.label}.maxima"
        maxima = adapter.grouped_allreduce(
            list(given.values()), op=Op.MAX, name=name, process_set=process_set
        )
        return dict(zip(given, maxima, strict=True))

    def _start(self, group: Group, shared: Sequence[Gradient]) -> None:
        """Create the reduction for a process group, and carry the compression state over."""
        self._names |= dict.fromkeys(variable_names(optimized_variables(self._optimizer)))
        saved = self._saved
        if self._group is not None and not saved:
            saved = self.compression_state()
            if self._group.comm.size != group.comm.size:
                warn_of_unused_state(saved)
                saved = {}
        self._group = group
        self._saved = {}
        keeps_repeats = self._shard is None and depends_on_repeats(self._optimizer)
        self._reduction = make_reduction(
            group, self._options, self._label, self._find_rows, self._shard, keeps_repeats
        )
        self._guard = DeferredReplicaGuard(group, self._options.guard)
        if "cpu" in device().lower():
            keep_free_heap(sum(_float32_bytes(g.source.shape) for g in shared))
        if self._momentum is not None and not saved:
            with outside_graph():
                momenta = self._momentum.momenta([g.source for g in shared])
            # Without a saved state, compression starts from the optimizer's momentum.
            saved = {
                g.name: {"shared": m.astype("float32").reshape(-1)}
                for g, m in zip(shared, momenta, strict=False)
            }
        self._load(saved)
        if self._loss is not None:
            self._reduction.reducers.compression.report_loss(self._loss)

    def _load(self, saved: Saved) -> None:
        """Load a compression state. If it belongs to other variables, all ranks raise an error."""
        assert self._reduction is not None
        reducers = self._reduction.reducers
        try:
            saved = rename_states(saved, list(self._names))
        except OptionError as error:
            reducers.compression.reject_state(str(error))
        else:
            reducers.compression.load_state_dict(saved)

    def traffic(self) -> Traffic:
        """Return the steps taken, the bytes sent and the seconds spent waiting so far."""
        if self._reduction is None:
            return Traffic(0, 0, 0.0)
        return self._reduction.traffic()

    def compression_state(self) -> Saved:
        """Return this rank's compression state, such as residuals, by variable.

        To resume with another world size, convert the states of all ranks with
        ``hpc_dl.reduce.reshard``.
        """
        if self._reduction is None:
            return self._saved
        return self._reduction.reducers.compression.state_dict()

    def load_compression_state(self, saved: Saved) -> None:
        """Load a state from ``compression_state``; ``{}`` clears all residuals.

        If the state belongs to another model, the next step raises an error on every rank: an
        ``OptionError``, or a ``MismatchError`` if only some ranks loaded it after the first step.
        """
        if not self._options.combines:
            warn_of_unused_state(saved)
        elif self._reduction is None:
            self._saved = saved
        else:
            self._load(saved)

    def rescale(self, factor: Any) -> None:
        """Multiply the residuals by a scalar tensor, the change of the loss scale."""
        if NAME == "torch":
            self._rescale(factor)
        else:
            from hpc_dl.tensorflow.host import call_for_effect

            call_for_effect(lambda value: self._rescale(float(value)), [factor], process_set=None)

    def _rescale(self, factor: Any) -> None:
        if self._reduction is not None:
            self._reduction.reducers.compression.rescale(factor)

    def report_loss(self, loss: float) -> None:
        """Report this rank's loss to the guard that suspends compression after a loss spike."""
        self._loss = float(loss)  # Kept for a reduction that is created later.
        if self._reduction is not None:
            self._reduction.reducers.compression.report_loss(self._loss)


def make_reduction(
    group: Group,
    options: GradientOptions,
    label: str,
    find_rows: FindRows | None = None,
    shard: str | None = None,
    keeps_repeats: bool = False,
) -> BackendReduction:
    """Create the gradient reduction of the current Keras backend."""
    if NAME == "torch":
        from hpc_dl.keras.torch_reduction import KerasTorchReduction

        return KerasTorchReduction(group, options, label, find_rows, shard)
    from hpc_dl.tensorflow.gradients import TensorFlowReduction

    return TensorFlowReduction(group, options, label, find_rows, shard, keeps_repeats)


def depends_on_repeats(optimizer: Any) -> bool:
    """Return whether an optimizer treats the repeated rows of a sparse gradient one by one.

    Keras squares or clips each occurrence of a row, so that their sum would give another update.
    """
    inner = inner_optimizer(optimizer)
    # Keras' own accumulation sums the rows.
    if NAME != "tensorflow" or getattr(inner, "gradient_accumulation_steps", None):
        return False
    clips = any(getattr(inner, name, None) for name in ("clipnorm", "clipvalue", "global_clipnorm"))
    # Keras 2 sums them after clipping, and SGD is linear in the gradient.
    return clips or not (is_keras2(inner) or isinstance(inner, keras.optimizers.SGD))


def _float32_bytes(shape: Any) -> int:
    """Return the size of a float32 gradient, or 0 if TensorFlow does not know its shape."""
    count = shape.num_elements() if hasattr(shape, "num_elements") else math.prod(shape)
    return 4 * int(count or 0)


def variable_names(variables: Sequence[Any]) -> list[str]:
    """Return the names by which ranks compare variables."""
    names = (getattr(v, "path", None) or getattr(v, "name", "variable") for v in variables)
    return unique_names([str(name) for name in names])


def rename_states(saved: Saved, names: Sequence[str]) -> Saved:
    """Rename the entries of a compression state to the current names of the variables.

    Keras changes the paths of variables when it loads a model: ``net/hidden/kernel`` in a model
    built in Python is ``hidden/kernel`` in the same model loaded from a file.

    Args:
        saved: The state, keyed by the names at the time of saving.
        names: The current names of all variables.

    Raises:
        OptionError: A saved name matches no variable, or several.
    """
    result: Saved = {}
    for old, state in saved.items():
        if old == CHOICE_KEY:
            result[old] = state
            continue
        found = [old] if old in names else [name for name in names if _same_end(old, name)]
        if len(found) != 1:
            raise OptionError(
                f"the compression state has a variable {old!r}, which matches "
                f"{', '.join(found) or 'none'} of the {len(names)} variables here "
                f"({', '.join(names[:3])}, ...); load a state of the same model"
            )
        result[found[0]] = rename_state_keys(state, old, found[0])
    return result


def _same_end(one: str, other: str) -> bool:
    return one.endswith(f"/{other}") or other.endswith(f"/{one}")
