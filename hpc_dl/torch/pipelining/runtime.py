"""The `Pipeline` object that scripts train, evaluate and save, and its process group."""

import math
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple

import torch
from torch._subclasses.fake_tensor import FakeTensor
from torch.utils._pytree import tree_leaves

from hpc_dl.comm import Op, ThreadsCommunicator
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.torch.failures import LAUNCHER_GRACE
from hpc_dl.comm.torch.store import dist
from hpc_dl.errors import (
    CheckpointError,
    HpcDlError,
    MismatchError,
    MissingComponentError,
    OptionError,
    UnsupportedError,
)
from hpc_dl.torch.backend.default_group import make_default_group
from hpc_dl.torch.collectives import allreduce
from hpc_dl.torch.patches import share_overflows
from hpc_dl.torch.pipelining.batch_means import BatchMeans
from hpc_dl.torch.pipelining.forward_pass import ForwardPass, Inputs
from hpc_dl.torch.pipelining.layout import StageLayout, batch_size, check_target, divide, tensors_in
from hpc_dl.torch.pipelining.loss_check import Loss, LossCheck
from hpc_dl.torch.pipelining.outputs import computed, join
from hpc_dl.torch.pipelining.stages import RandomStreams, RankState, Stages
from hpc_dl.world import Mesh, allgather_object, broadcast_object, current

#: The number of recent input shapes whose traces, and whose receive buffers, are kept.
_KEPT_TRACES, _KEPT_SCHEDULES = 256, 8


class Pipeline:
    """This rank's stages of a pipeline-parallel model, as returned by ``hvd.pipeline``.

    ``step``, ``evaluate`` and calling the pipeline are collective: every rank of a pipeline must
    make the same calls with the same batch. Parameters keep the names they have in the full model.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        forward: ForwardPass,
        layout: StageLayout,
        parameters: Mapping[int, Sequence[torch.nn.Parameter]],
        group: Any,
        device: torch.device,
    ):
        """Wrap a module that has been split. Scripts call ``hvd.pipeline`` instead.

        Args:
            module: the model without the parameters of other ranks.
            forward: runs a stage of the model's forward pass.
            layout: the assignment of layers to stages, and of stages to ranks.
            parameters: the parameters of each stage on this rank.
            group: the process group of the pipeline.
            device: the device on which this rank computes.
        """
        self.module = module
        """The model, holding only the parameters of this rank's stages."""
        self.mesh, self.microbatches = layout.mesh, layout.microbatches
        self._layout, self._group, self._device = layout, group, device
        streams = RandomStreams(device, layout.mesh.data_rank)
        means = BatchMeans()
        check = LossCheck(forward, means, device, layout.microbatches)
        self._rank = RankState(forward, parameters, group, device, streams, means, check)
        self._stages: dict[Any, Stages] = {}
        self._scheduled: list[Stages] = []
        """The stages that have a schedule. Both collections end with the most recently used."""
        self._example: list[str] | None = None
        """The layers that the model calls for the example inputs."""
        self._trainable = [
            (name, p, p.requires_grad)
            for name, p in module.named_parameters(remove_duplicate=False)
        ]

    # --- training and evaluation ----------------------------------------------------------

    def step(
        self, x: Any, target: Any, loss_fn: Loss, scaler: torch.amp.GradScaler | None = None
    ) -> torch.Tensor:
        """Run forward and backward on a batch, and accumulate the gradients.

        Args:
            x: the model's input: a tensor, a tuple of tensors, or a mapping of keyword inputs.
            target: the second argument of ``loss_fn``; the first is the model's output. It is split
                like ``x``, and may be None.
            loss_fn: returns the mean loss of a micro-batch. A mean that ``cross_entropy``,
                ``nll_loss`` or ``total / mask.sum()`` computes, here or in the model, is weighted
                by the micro-batch's share of the labels.
            scaler: scales the loss for the backward pass. From then on, its ``unscale_`` and
                ``step`` are collective and see the overflows of all stages.

        Returns:
            The unscaled mean loss, on every rank of the pipeline.

        Raises:
            OptionError: the batch cannot be split into equal micro-batches.
            MismatchError: the ranks of the pipeline passed batches of different shapes.
            UnsupportedError: the loss needs a tensor that the last stage cannot compute.
        """
        check_target(x, target)
        if scaler is not None:
            maximum = partial(allreduce, op=Op.MAX, process_set=self.mesh.pipeline)
            share_overflows(scaler, self._device, maximum if self.mesh.pipeline_size > 1 else None)
        with self._pass(divide(x, self.microbatches)[0], self.microbatches) as stages:
            self._scheduled = [*(other for other in self._scheduled if other is not stages), stages]
            if len(self._scheduled) > _KEPT_SCHEDULES:
                self._scheduled.pop(0).free_schedule()
            return self._from_last(stages.train(x, target, loss_fn, scaler))

    @contextmanager
    def _pass(self, microbatch: Any, count: int) -> Iterator[Stages]:
        """Yield the stages for a batch, and keep the ranks consistent before and after it."""
        stages = self.prepare(microbatch)
        changed = {name: not was for name, p, was in self._trainable if p.requires_grad != was}
        found = self._from_all(((count, stages.transfers), changed))
        if any(sent != found[0][0] for sent, _ in found):
            shapes = self._from_all([tuple(x.shape) for x in tensors_in(microbatch)])
            ranks = zip(self.mesh.pipeline.ranks, found, shapes, strict=True)
            each = "; ".join(f"rank {r}: {n} of {shape}" for r, ((n, _), _), shape in ranks)
            raise MismatchError(
                f"the ranks of a pipeline have different micro-batches ({each}), or differ in "
                "autocast. All of them need the same batch: give the sampler mesh.data_rank and "
                "mesh.data_size, and use the same seed"
            )
        if changed := {name: flag for _, part in found for name, flag in part.items()}:
            # Freezing or unfreezing decides which gradients the other stages must send.
            for name, flag in changed.items():
                attrgetter(name)(self.module).requires_grad_(flag)
            self._trainable = [(name, p, p.requires_grad) for name, p, _ in self._trainable]
            self._stages.clear()
            stages = self.prepare(microbatch)
        streams = self._rank.streams
        with naming_lost_ranks(self.mesh), streams.forked():
            yield stages
        refusal, stages.refusal = stages.refusal, None
        ends = self._from_all((streams.is_used, refusal and (type(refusal), str(refusal))))
        if any(is_used for is_used, _ in ends):
            streams.advance()
        for kind, message in filter(None, (error for _, error in ends)):
            raise refusal or kind(message)

    def _from_all(self, value: Any) -> list[Any]:
        """Exchange a small object within the pipeline, on the host."""
        if self.mesh.pipeline_size == 1:
            return [value]
        return allgather_object(value, "pipeline", self.mesh.pipeline)

    @torch.no_grad()
    def __call__(self, x: Any) -> Any:
        """Run the forward pass without gradients.

        Returns:
            The model's output on the rank with the last stage, and None on the other ranks. The
            outputs of the micro-batches are concatenated, and scalars such as a loss are averaged.
        """
        with self._predicting(x) as (_, output):
            return output

    @contextmanager
    def _predicting(self, x: Any) -> Iterator[tuple[Stages, Any]]:
        batches = divide(x, math.gcd(self.microbatches, batch_size(x)))
        with self._pass(batches[0], len(batches)) as stages:
            outputs = stages.predict(batches)
            yield stages, join(outputs) if self.has_result else None

    @torch.no_grad()
    def evaluate(self, x: Any, target: Any, metric: Loss) -> torch.Tensor:
        """Compute a loss or another scalar metric of a batch, without gradients.

        Returns:
            ``metric(output, target)``, on every rank of the pipeline.
        """
        value = torch.zeros(1, device=self._device)
        with self._predicting(x) as (stages, output):
            if self.has_result:
                try:
                    value = computed(metric(output, target), "metric")
                except (OptionError, UnsupportedError) as error:
                    stages.refusal = error
                self._rank.streams.note_use()
        with naming_lost_ranks(self.mesh):
            return self._from_last(torch.as_tensor(value).to(self._device, torch.float32))

    def clip_grad_norm_(self, max_norm: float) -> torch.Tensor:
        """Clip the gradients by their 2-norm over the full model, across all stages.

        Call ``optimizer.synchronize()`` first if a rank has several stages, or if the schedule
        computes weight gradients separately (``interleaved``, ``zero-bubble``, ``zbv``).

        Returns:
            The norm before clipping, on every rank of the pipeline.
        """
        gradients = [p.grad for p in self.parameters() if p.grad is not None]
        squares = torch.zeros(1, device=self._device)
        # Use only operations that the proxies of sharded gradients support.
        for gradient in gradients:
            dtype = torch.promote_types(gradient.dtype, torch.float32)
            squares += torch.linalg.vector_norm(gradient, 2.0, dtype=dtype).float().square()
        norm = allreduce(squares, op=Op.SUM, process_set=self.mesh.pipeline).sqrt()[0]
        factor = (max_norm / (norm + 1e-6)).clamp(max=1.0)
        for gradient in gradients:
            gradient.mul_(factor)
        return norm

    @property
    def has_result(self) -> bool:
        """Whether this rank has the last stage."""
        return self._layout.last in self._layout.own

    def _from_last(self, value: torch.Tensor) -> torch.Tensor:
        """Broadcast a scalar from the last stage's rank to all ranks of the pipeline."""
        value = value.detach().float().reshape(1)
        if self.mesh.pipeline_size > 1:
            last = self._layout.rank_of(self._layout.last)
            dist.broadcast(value, dist.get_global_rank(self._group, last), self._group)
        return value[0]

    def prepare(self, microbatch: Any) -> Stages:
        """Trace the model for micro-batches of this shape, and return the cached stages.

        ``step`` calls this when it sees a new shape.

        Raises:
            UnsupportedError: the model cannot be traced, or its layers no longer fit the stages.
        """
        kind = self._device.type
        named = dict(microbatch) if isinstance(microbatch, Mapping) else None
        key = (
            self.module.training,
            torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None,
            *((tuple(x.shape), x.dtype) for x in tensors_in(microbatch)),
            *(named or ()),
            *(x for x in tree_leaves(named or microbatch) if x is None or isinstance(x, bool)),
        )
        stages = self._stages.pop(key, None)
        if stages is None:
            trace = self._rank.forward.retrace(Inputs(microbatch))
            if self._example is None:
                self._example = [call.layer for call in trace.calls]
                self._rank.check.plan(trace)
            stages = Stages(self._rank, trace, self._layout.following(self._example, trace))
        self._stages[key] = stages
        if len(self._stages) > _KEPT_TRACES:
            del self._stages[next(iter(self._stages))]
        return stages

    # --- the interface of a module --------------------------------------------------------

    def parameters(self) -> Iterator[torch.nn.Parameter]:
        """Yield this rank's parameters."""
        return self.module.parameters()

    def named_parameters(self) -> Iterator[tuple[str, torch.nn.Parameter]]:
        """Yield this rank's parameters with their names in the full model."""
        return self.module.named_parameters()

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's parameters and buffers, keyed by their names in the full model."""
        return self.module.state_dict()

    def full_state_dict(self) -> dict[str, Any] | None:
        """Gather the full model's state dict in host memory. Collective: every rank must call it.

        Returns:
            The state dict on the first rank of the first pipeline, and None on all other ranks.
        """
        state = self.state_dict()
        if self.mesh.data_rank:
            return None
        with naming_lost_ranks(self.mesh):
            return gather_state(state, self.mesh, self._group, self._device)

    def save_pretrained(self, save_directory: str | os.PathLike[str], **kwargs: Any) -> None:
        """Save a Transformers model with the weights of all stages.

        Collective: every rank must call it. Rank 0 gathers the model in host memory and passes the
        arguments to the model's own ``save_pretrained``.

        Raises:
            CheckpointError: rank 0 could not save the model. Raised on all ranks.
        """
        save: Any = self.module.save_pretrained
        state, failure = self.full_state_dict(), None
        if state is not None:
            try:
                save(save_directory, state_dict=state, **kwargs)
            except Exception as error:
                failure = error
        message = broadcast_object(failure and f"{type(failure).__name__}: {failure}", 0)
        if message is not None:
            raise CheckpointError(
                f"cannot save the model in {save_directory}: {message}"
            ) from failure

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load this rank's entries of a state dict, which may be that of the full model."""
        own = self.module.state_dict().keys()
        self.module.load_state_dict({name: x for name, x in state.items() if name in own})

    def train(self, mode: bool = True) -> "Pipeline":
        """Set the model to training mode, or to evaluation mode if ``mode`` is false."""
        self.module.train(mode)
        return self

    def eval(self) -> "Pipeline":
        """Set the model to evaluation mode."""
        return self.train(False)


# --- the process group --------------------------------------------------------------------


def connect(mesh: Mesh, device: torch.device) -> Any:
    """Return the process group of this rank's pipeline. Collective: every rank must call it.

    Torch creates subgroups only if a default process group exists. If the script has none, this
    creates one, which lasts until the job ends.

    Args:
        device: the device of the tensors that are sent.
    """
    if not (dist.is_available() and dist.is_gloo_available()):
        raise MissingComponentError(
            "a pipeline needs torch.distributed and Gloo, but this PyTorch was built without "
            "them; run `pip install torch`"
        )
    if isinstance(current().comm, ThreadsCommunicator):
        raise UnsupportedError(
            "ranks that are threads have no process group; start the pipeline with `hpc-dl launch`"
        )
    make_default_group(device.type)
    ranks = allgather_object(dist.get_rank())
    if dist.get_world_size() != len(ranks) or len(set(ranks)) != len(ranks):
        raise HpcDlError(
            f"the script's process group of torch.distributed has {dist.get_world_size()} ranks, "
            f"and hpc_dl {len(ranks)}: a pipeline needs the same in both. Leave out "
            "init_process_group(), and pipeline() creates the group"
        )
    cache, key = mesh.pipeline.group().cache, ("pipeline", device.type)
    everyone, group = cache.get(key, (None, None))
    if everyone is not dist.group.WORLD:  # also if the script has replaced it since
        members = [ranks[rank] for rank in mesh.pipeline.ranks]
        backend = dist.get_default_backend_for_device(device)
        if device.type == "cpu":
            backend = "gloo"  # HPC_DL_DDP_BACKEND's backend has no sends of its own.
        # Only the members synchronize, so the cost does not grow with the number of pipelines.
        group = dist.new_group(members, backend=backend, use_local_synchronization=True)
        cache[key] = dist.group.WORLD, group
    return group


@contextmanager
def naming_lost_ranks(mesh: Mesh) -> Iterator[None]:
    """After a broken connection, give the launcher time to report which rank failed.

    Raises:
        PeerFailedError: the launcher has not terminated this rank.
    """
    try:
        yield
    except RuntimeError as error:
        is_lost = "gloo" in str(error) or isinstance(error, dist.DistBackendError)
        if not is_lost or isinstance(error, HpcDlError):
            raise
        time.sleep(LAUNCHER_GRACE)
        ranks = ", ".join(str(rank) for rank in mesh.pipeline.ranks if rank != current().comm.rank)
        raise PeerFailedError(
            f"rank {current().comm.rank}: a rank of its pipeline ({ranks}) has ended; its error is "
            "the cause. Start the same command again to resume from the last checkpoint "
            f"({str(error).splitlines()[0]})"
        ) from None


# --- saving -------------------------------------------------------------------------------


class _TensorSpec(NamedTuple):
    shape: tuple[int, ...]
    dtype: torch.dtype
    first_name: str
    """Tied weights appear under several names, and are sent once."""


def gather_state(
    state: Mapping[str, Any], mesh: Mesh, group: Any, device: torch.device
) -> dict[str, Any] | None:
    """Return the entries of all stages in host memory on the pipeline's first rank, else None."""
    names: dict[Any, str] = {}

    def describe(name: str, x: Any) -> Any:
        if not isinstance(x, torch.Tensor):
            return x
        key = x.data_ptr(), x.shape, x.stride(), x.dtype
        return _TensorSpec(tuple(x.shape), x.dtype, names.setdefault(key, name))

    own = {name: describe(name, x) for name, x in state.items()}
    everything = allgather_object(own, process_set=mesh.pipeline)
    ranks = dist.get_process_group_ranks(group)
    if mesh.pipeline_rank:
        for name in names.values():
            dist.send(state[name].to(device).contiguous(), ranks[0], group)
        return None
    whole: dict[str, Any] = {}
    for rank, specs in zip(ranks, everything, strict=True):
        for name, spec in specs.items():
            if not isinstance(spec, _TensorSpec):
                whole[name] = spec
            elif spec.first_name != name:
                whole[name] = whole[spec.first_name]
            elif rank == ranks[0]:
                whole[name] = state[name].to("cpu", copy=True)
            else:
                received = torch.empty(spec.shape, dtype=spec.dtype, device=device)
                dist.recv(received, rank, group)
                whole[name] = received.cpu()
    return whole


def guard_save_pretrained(model: torch.nn.Module) -> None:
    """Prevent ``save_pretrained`` of a split model from writing a model with missing weights."""
    for module in model.modules():
        if hasattr(type(module), "save_pretrained") and _is_incomplete(module):
            save: Any = module.save_pretrained
            vars(module)["save_pretrained"] = partial(_save_if_given, save)


def _is_incomplete(model: torch.nn.Module) -> bool:
    attributes = (x for module in model.modules() for x in vars(module).values())
    return any(isinstance(x, FakeTensor) for x in attributes)


def _save_if_given(save: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    # Gathering here would hang the usual `if rank == 0: model.save_pretrained(...)`.
    if kwargs.get("state_dict") is None and len(args) < 3:
        raise UnsupportedError(
            "save_pretrained() of a pipeline's module would save only this rank's layers. Call "
            "save_pretrained() of the pipeline itself, on every rank"
        )
    return save(*args, **kwargs)
