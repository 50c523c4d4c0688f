"""A cache of reducers for adapters that pass lists of gradients, such as Keras and TensorFlow.

Buckets are planned the first time that a set of gradients appears. All ranks must see that set in
the same step; otherwise they raise an error that names the first gradient that differs.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from hpc_dl.comm import Op
from hpc_dl.comm.base import uninterrupted
from hpc_dl.compress import Policy
from hpc_dl.core.arrays import BucketLayout, Parameter
from hpc_dl.sync import Reducer
from hpc_dl.sync.chunks import ChunkedReduction, Chunks
from hpc_dl.sync.optimizer_compression import OptimizerCompression
from hpc_dl.sync.options import Names
from hpc_dl.sync.parameters import ParameterSpec, check_parameters
from hpc_dl.sync.reducer import BUCKET_BYTES, DENSE, DEVICE_BUCKET_BYTES, make_reducer
from hpc_dl.sync.step_end import StepEnd
from hpc_dl.world.calls import CallSignature
from hpc_dl.world.group import Group


class ReducerCache:
    """Holds one ``Reducer`` for each set of gradients that an optimizer or tape has reduced."""

    def __init__(
        self,
        group: Group,
        label: str,
        op: Op,
        scale: float = 1.0,
        policy: Policy = DENSE,
        every_step: bool = False,
    ):
        """Create an empty cache.

        Args:
            label: Names the optimizer. It must be unique, and the same on all ranks.
            scale: A factor applied to the result.
            policy: The compression of each gradient.
            every_step: Whether ``finish`` ends every training step, so that steps can be recorded.
        """
        self.group = group
        self._given_label = label
        self.label = group.name(label, None)
        self._op = op
        self._scale = scale
        self._known: dict[tuple[tuple[Parameter, ...], tuple[Names, ...], Any], CachedReducer] = {}
        self._generation = group.generation
        self._agreed: set[tuple[Parameter, ...]] = set()
        self._step: int | None = None
        self.compression = OptimizerCompression(group, policy)
        """The compression state, traffic counters and compression guard of all reducers."""
        self._end = StepEnd(group, self.compression, records=every_step)

    def set_step(self, number: int | None) -> None:
        """Set the optimizer's step number; with None, the default, steps are counted here."""
        self._step = number

    def find(
        self,
        parameters: tuple[Parameter, ...],
        groups: tuple[Names, ...] = (),
        device: Any = None,
        make_buffers: Callable[[BucketLayout], list[Any]] | None = None,
    ) -> "CachedReducer":
        """Return the buckets for a set of gradients. Collective: every rank must call it.

        Args:
            groups: Names of gradients that must share a bucket.
            device: The ``torch.device`` of the gradients. With ``make_buffers``, buckets are
                compressed there.
            make_buffers: Allocates a flat buffer for each bucket of a layout. The default is the
                host memory in which the communicator reduces fastest.

        Raises:
            MismatchError: On all ranks, the first time that they pass different gradients.
            OptionError: On all ranks, if any has loaded the state of another model.
        """
        self._follow_new_ranks()
        key = (parameters, groups, device)
        if key not in self._known:
            with uninterrupted(self.group.comm):
                self._known[key] = self._make(parameters, groups, device, make_buffers)
        found = self._known[key]
        self.compression.attach_reducer(found.reducer)
        return found

    def finish(self, reducer: Reducer, began: float | None = None) -> None:
        """Reduce the remaining buckets of a reducer, wait for the results, and end the step.

        With ``compression="auto"``, all reducers are rebuilt in the step that decides. By the next
        step some ranks may have joined, and could not take part in that.

        Args:
            began: When this rank reached the reduction, if it has synchronized with the others
                since.
        """
        compression = self.compression
        device = reducer.device
        began = time.perf_counter() if began is None else began
        self._end.end_backward(device)
        reducer.finish()
        if self._end.finish(
            lambda: [p for bucket in reducer.layout.buckets for p in bucket.parameters],
            BUCKET_BYTES if device is None else DEVICE_BUCKET_BYTES,
            device,
            began,
            lambda: compression.flush_residuals(reducer.views(), self._op, self._scale),
        ):
            compression.detach_reducers()
            known, self._known = self._known, {}
            for key, buckets in known.items():
                with uninterrupted(self.group.comm):
                    self._known[key] = self._make(*key, buckets.make_buffers)

    def _follow_new_ranks(self) -> None:
        """Discard all reducers if new ranks have been admitted, since those have none."""
        generation = self.group.generation
        if generation != self._generation:
            self._generation = generation
            self.label = self.group.name(self._given_label, None)
            self.compression.detach_reducers()
            self._known.clear()
            self._agreed.clear()

    def agree(self, parameters: tuple[Parameter, ...]) -> str:
        """Check that all ranks reduce the same gradients, and return a digest of them.

        Raises:
            MismatchError: On all ranks; names the first gradient that differs.
        """
        self.group.agree(CallSignature("plan", self.label))
        policy = self.compression.policy
        specs = [ParameterSpec(p.name, p.shape, policy.describe_type(p.dtype)) for p in parameters]
        return check_parameters(self.group, specs)

    def agree_once(self, parameters: tuple[Parameter, ...]) -> None:
        """Call ``agree`` the first time only, for gradients that need no buckets.

        Raises:
            OptionError: On all ranks, if any has loaded the state of another model.
        """
        self._follow_new_ranks()
        if parameters not in self._agreed:
            with uninterrupted(self.group.comm):
                self.agree(parameters)
                self.compression.check_loaded()
            self._agreed.add(parameters)

    def _make(
        self,
        parameters: tuple[Parameter, ...],
        groups: tuple[Names, ...],
        device: Any,
        make_buffers: Callable[[BucketLayout], list[Any]] | None,
    ) -> "CachedReducer":
        digest = self.agree(parameters)
        number = len(self._known)
        call = CallSignature("reduce", f"{self.label}.{number}.{digest}", op=self._op.value)
        reducer = make_reducer(
            self.group.comm,
            parameters,
            self._op,
            BUCKET_BYTES if make_buffers is None else DEVICE_BUCKET_BYTES,
            policy=self.compression.policy,
            groups=groups,
            scale=self._scale,
            make_buffers=make_buffers,
            agree=lambda: self.compression.agree(call),
            confirm=self.group.confirm,
            skip_agreement=lambda: self.group.skip_agreement(call.name),
            clock=None if self._step is None else lambda: int(self._step or 0),
            device=None if make_buffers is None else device,
        )
        self.compression.add_reducer(call.name, reducer)
        self._agreed.add(parameters)
        views, place = reducer.views(), reducer.layout.place()
        places = tuple(BucketView(place[p.name][0], views[p.name]) for p in parameters)
        buckets = CachedReducer(reducer, places, self.compression, make_buffers)
        self.group.register(call.name, buckets)
        return buckets


class BucketView(NamedTuple):
    """A gradient's bucket number, and its flat view into that bucket."""

    bucket: int
    view: Any


@dataclass(frozen=True, eq=False)
class CachedReducer:
    """A reducer, and the views of its gradients in their original order."""

    reducer: Reducer
    places: tuple[BucketView, ...]
    compression: OptimizerCompression
    make_buffers: Callable[[BucketLayout], list[Any]] | None

    def reduce_zeros(self) -> None:
        """Contribute zeros to the next bucket, on a rank that has joined."""
        self.compression.attach_reducer(self.reducer)
        self.reducer.reduce_zeros()

    def finish_with_zeros(self) -> None:
        """Send the rest of an interrupted step, before this rank joins."""
        self.reducer.finish_with_zeros()


class BucketedAllReduce(ChunkedReduction):
    """All-reduces one step's gradients in buckets, and returns views that the next step reuses."""

    def __init__(
        self,
        reducers: ReducerCache,
        parameters: Sequence[Parameter],
        chunks: Chunks,
        copy: Callable[[Any, Any], object],
        **where: Any,
    ):
        """Find the buckets. Collective: every rank must call it.

        Args:
            copy: Called as ``copy(view, gradient)`` to write a gradient into its bucket.
            where: Further arguments of ``ReducerCache.find``.
        """
        super().__init__(parameters, chunks)
        order = [number for chunk in chunks for number in chunk]
        found = reducers.find(tuple(parameters[n] for n in order), **where)
        self._reducers = reducers
        self._reducer = found.reducer
        self._copy = copy
        self._places = dict(zip(order, found.places, strict=True))

    def _add(self, numbers: Sequence[int], gradients: Sequence[Any]) -> None:
        for number, gradient in zip(numbers, gradients, strict=True):
            place = self._places[number]
            if gradient is None:
                place.view[:] = 0
            else:
                self._copy(place.view, gradient)
            self._reducer.ready(place.bucket)

    def _finish(self) -> list[Any]:
        self._reducers.finish(self._reducer)
        return [self._places[number].view for number in range(len(self._places))]
