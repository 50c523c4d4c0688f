"""The `Pipeline` object that scripts train, evaluate and save, and its process group."""

import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch

from hpc_dl.checkpoint.parts.tensor_subclasses import is_dtensor
from hpc_dl.cluster.key_file import find_key
from hpc_dl.comm import Op, ThreadsCommunicator
from hpc_dl.comm.mailbox import PeerFailedError
from hpc_dl.comm.torch.devices import has_nccl2
from hpc_dl.comm.torch.failures import LAUNCHER_GRACE
from hpc_dl.comm.torch.store import dist
from hpc_dl.core.arrays import NAME_IN_MODEL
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
from hpc_dl.torch.parameters import MICROBATCHES
from hpc_dl.torch.pipelining.layout import (
    ModelInput,
    batch_size,
    check_target,
    divide,
    map_tensors,
    tensors_in,
)
from hpc_dl.torch.pipelining.loss_check import Loss
from hpc_dl.torch.pipelining.microbatches import (
    Batch,
    Microbatches,
    count_samples,
    filler,
    split,
    warn_of_unclear_count,
    why_indivisible,
)
from hpc_dl.torch.pipelining.outputs import computed, join
from hpc_dl.torch.pipelining.patches import (
    find_scalers,
    guard_save_pretrained,
    share_overflows,
    shares_overflows,
)
from hpc_dl.torch.pipelining.shards import local, squared_norm
from hpc_dl.torch.pipelining.side_effects import ObjectSnapshot
from hpc_dl.torch.pipelining.stages import Program, Splitter, Stages, own_loss, weighted
from hpc_dl.torch.pipelining.transfers import Groups
from hpc_dl.torch.sync.clipping import divided_pipelines, reduce_local_gradients
from hpc_dl.torch.sync.patches import reduce_before_clipping
from hpc_dl.torch.sync.synchronizer import GradientSynchronizer
from hpc_dl.training.compiled_names import renamed_like
from hpc_dl.world import Mesh, ProcessSet, allgather_object, broadcast_object, current

_EQUALLY_OFTEN = (
    "All ranks must call step() and evaluate() equally often: give a ShardedSampler "
    "remainder='drop' or 'pad', or pass an empty batch on a rank that has no more. "
    "evaluate(loader) takes any number of batches on each rank"
)


class Pipeline:
    """This rank's stages of a pipeline-parallel model, as returned by ``hvd.pipeline``.

    ``step``, ``evaluate`` and calling the pipeline are collective: every rank of a pipeline must
    make the same calls with the same batch. Parameters keep the names they have in the full model.
    """

    def __init__(self, splitter: Splitter, device: torch.device, is_global: bool = False):
        """Connect the stages of a model that has been split. Scripts call ``hvd.pipeline`` instead.

        Args:
            device: the device on which this rank computes.
            is_global: whether ``step`` and ``evaluate`` return the loss of all replicas' batches.
        """
        module = splitter.model
        layout = splitter.layout
        self.module = module
        """The model, holding only the parameters of this rank's stages."""
        self.mesh = layout.mesh
        self.microbatches = layout.microbatches
        self._splitter = splitter
        self._layout = layout
        self._device = device
        self._is_global = is_global
        self._group = connect(self.mesh, device)
        is_host = device.type == "cpu" or self.mesh.pipeline_size == 1
        host = self._group if is_host else connect(self.mesh, torch.device("cpu"))
        if not is_host:
            # NCCL creates a group's communicator at its first use, which all members must join. In
            # a step that would be a fused send and receive, which a frozen stage never issues.
            dist.broadcast(
                torch.zeros(1, device=device), dist.get_global_rank(self._group, 0), self._group
            )
        groups = Groups(self._group, host, find_key(dist.get_world_size()))
        self._stages = Stages(splitter, groups, device, is_global)
        guard_save_pretrained(module)
        self._trainable: list[tuple[str, torch.Tensor, bool]] = []
        for weight in splitter.weights:
            if self.mesh.pipeline_rank in weight.ranks(layout):
                p = weight.find(module)[1]
                self._trainable += [(name, p, p.requires_grad) for name in weight.names]
                setattr(p, MICROBATCHES, self.microbatches)
                if self.mesh.pipeline_size > 1:
                    setattr(p, NAME_IN_MODEL, weight.names[0])
        self._is_sharded = any(is_dtensor(p) for _, p, _ in self._trainable)
        if self.mesh.pipeline_size > 1:
            divided_pipelines.add(self)
            reduce_before_clipping.install()

    # --- training and evaluation ----------------------------------------------------------

    def step(
        self,
        x: ModelInput,
        target: object = None,
        loss_fn: Loss | None = None,
        scaler: torch.amp.GradScaler | None = None,
    ) -> torch.Tensor:
        """Run forward and backward on a batch, and accumulate the gradients.

        The loss is that of this rank's replica. With the model's own loss, the replicas are
        weighted by their numbers of labels, and with a ``loss_fn`` equally, as in DDP. If you pass
        ``num_items_in_batch``, it must be the number of labels on all replicas divided by
        ``mesh.data_size``.

        In steps 1, 10, 100 and so on, the last stage checks the loss. It compares the average over
        as many micro-batches as fit in 256 MiB, and at least two, with the loss of their
        concatenation. A difference in step 1 or 10 is an error, unless it comes from a sum, which
        is exact if you divide it by the average count of the micro-batches. Any other difference,
        or a failure to compare, logs a warning. The check waits for the device, and calls
        ``loss_fn`` a few more times. What those calls change in variables and random number
        generators is undone, but what they print or log is not. A loss that a layer or a language
        model computes itself is not checked.

        The load-balancing loss of a mixture of experts is that of the full batch, which costs one
        more forward pass without gradients. A gradient that a layer injects with a custom autograd
        function is added once per micro-batch.

        Args:
            x: the model's input: a tensor, a tuple of tensors, or a mapping of keyword inputs.
            target: the second argument of ``loss_fn``; the first is the model's output. It is split
                like ``x``, and may be None.
            loss_fn: returns the mean loss of a micro-batch. A mean that ``cross_entropy``,
                ``nll_loss`` or ``total / mask.sum()`` computes, here or in the model, is weighted
                by the micro-batch's share of the labels. The default is the model's own ``loss``.
            scaler: scales the loss for the backward pass. From then on, its ``unscale_`` and
                ``step`` are collective and see the overflows of all stages.

        Returns:
            The unscaled mean loss, on every rank of the pipeline.

        Raises:
            OptionError: the batch cannot be split into equal micro-batches.
            MismatchError: the ranks of the pipeline passed batches of different shapes.
            UnsupportedError: the loss needs a tensor that the last stage cannot compute, or it
                differs from that of the full batch.
        """
        check_target(x, target)
        if scaler is not None:
            self._share_overflows(scaler)
        if self._is_global and target is None and loss_fn is None:
            batch = self._of_any_size(x, "step")
        else:
            batch = Microbatches.equal(divide(x, self.microbatches))
        loss_fn = loss_fn or own_loss
        with self._pass(batch, loss_fn) as program:
            return self._loss_of(self._stages.train(program, batch, x, target, loss_fn, scaler))

    def _of_any_size(self, x: Any, method: str) -> Microbatches:
        """Split a batch that may differ in size from those of the other data-parallel ranks."""
        inputs, sizes = split(x, self.microbatches)
        if self.mesh.data_size > 1:
            warn_of_unclear_count(x)
        if not (average := self._average_samples(sum(sizes), method)):
            raise OptionError(f"{method}() got a batch without samples on every rank; skip it")
        return Microbatches.weighted(inputs, sizes, average)

    def _average_samples(self, samples: int, method: str) -> float:
        """Return the average number of samples of the data-parallel ranks.

        This runs on the host and precedes FSDP's collectives, so a rank that makes another call
        causes an error instead of a deadlock.
        """
        if self.mesh.data_size == 1:
            return samples
        own = [samples, method == "step", method == "evaluate"]
        total, stepping, evaluating = self._reduce_over_replicas(own, Op.SUM)
        if stepping + evaluating != self.mesh.data_size:
            raise MismatchError(f"a mesh does not support hvd.join(). {_EQUALLY_OFTEN}")
        if stepping and evaluating:
            raise MismatchError(
                f"some ranks called step() while others called evaluate(). {_EQUALLY_OFTEN}"
            )
        return total / self.mesh.data_size

    def _reduce_over_replicas(self, numbers: list[int], op: Op) -> list[int]:
        """All-reduce integers over the data-parallel ranks, on the host."""
        if self.mesh.data_size == 1:
            return numbers
        own = torch.tensor(numbers, device="cpu")
        try:
            total = allreduce(own, name="model.step or evaluate", op=op, process_set=self.mesh.data)
        except MismatchError as error:
            error.add_note(_EQUALLY_OFTEN)
            raise
        return total.tolist()

    def _share_overflows(self, scaler: torch.amp.GradScaler) -> None:
        # The ranks that shard a stage see different parts of its gradients, too.
        among = self.mesh._all if self._is_sharded else self.mesh.pipeline
        is_alone = self.mesh.pipeline_size == 1 and not self._is_sharded
        maximum = None if is_alone else partial(allreduce, op=Op.MAX, process_set=among)
        share_overflows(scaler, self._device, maximum)

    def _adopt_scaler(self, used: torch.amp.GradScaler | None, loss_fn: Loss | None) -> None:
        """Find this rank's counterpart of the scaler that the last stage's loss has called."""
        found = [used] if used else find_scalers(ObjectSnapshot([loss_fn], values=False).objects)
        if any(count != 1 for count in self._from_all(len(found))):
            raise OptionError(
                "loss_fn calls GradScaler.scale(), but only the last stage runs loss_fn, and the "
                "other stages cannot tell which of their scalers it means. Return the unscaled "
                "loss, and pass the scaler to every rank's step(x, target, loss_fn, scaler=scaler)"
            )
        self._share_overflows(found[0])

    @contextmanager
    def _pass(self, batch: Microbatches, loss_fn: Loss | None = None) -> Iterator[Program]:
        """Yield the program for a batch, and keep the ranks consistent before and after it."""
        stages, kind, microbatch = self._stages, self._device.type, batch.inputs[0]
        changed = {name: not was for name, p, was in self._trainable if p.requires_grad != was}
        shapes = [tuple(x.shape) for x in tensors_in(microbatch)]
        autocast = torch.is_autocast_enabled(kind) and str(torch.get_autocast_dtype(kind))
        self._wait_for(self.mesh.tensor)
        found = self._from_all(((batch.weights, shapes, autocast), changed))
        if any(other != found[0][0] for other, _ in found):
            ranks = zip(self.mesh.pipeline.ranks, found, strict=True)
            each = "; ".join(f"rank {r}: {len(n)} of {shape}" for r, ((n, shape, _), _) in ranks)
            raise MismatchError(
                f"the ranks of a pipeline have different micro-batches ({each}), or differ in "
                "autocast. All of them need the same batch: give the sampler mesh.data_rank and "
                "mesh.data_size, and use the same seed"
            )
        if loss_fn is not None and not self._is_global:  # Otherwise, they have compared batches.
            self._wait_for_replicas()
        if changed := {name: flag for _, part in found for name, flag in part.items()}:
            self._splitter.follow(changed)
            stages.ties.follow(changed)
            self._trainable = [(name, p, p.requires_grad) for name, p, _ in self._trainable]
        self.note_unfrozen()
        program, streams = self.prepare(microbatch), stages.rank.streams
        stages.refusal = stages.scaler_in_loss = None
        with naming_lost_ranks(self.mesh), streams.forked():
            yield program
        refusal = stages.refusal
        scaler = stages.scaler_in_loss
        is_new = scaler is not None and not shares_overflows(scaler)
        ends = self._from_all((streams.is_used, is_new, refusal and (type(refusal), str(refusal))))
        if any(is_used for is_used, _, _ in ends):
            streams.advance()
        for error, message in filter(None, (error for _, _, error in ends)):
            raise refusal or error(message)
        if any(is_new for _, is_new, _ in ends):
            self._adopt_scaler(scaler, loss_fn)

    def _wait_for(self, ranks: ProcessSet | None) -> None:
        """Wait on the host for some ranks, which may be busy for longer than NCCL's timeout."""
        if ranks is not None and self._device.type != "cpu":
            ranks.group().none_joined()  # Ranks that have joined take part in this agreement.

    def _wait_for_replicas(self) -> None:
        """Wait on the host for all stages of the replicas with which this step reduces gradients.

        A stage that waited for them only in its backward pass would leave its neighbors in NCCL.
        """
        if self.mesh.data_size == 1 or self._device.type == "cpu":
            return
        if self._stages.fsdp.modules:
            self._wait_for(self.mesh.data)
        elif self.mesh.pipeline_size > 1:  # Without an optimizer, a replica may step alone.
            for owner in self._synchronizers():
                if owner.combines:
                    self._wait_for(owner.options.process_set)
        self._from_all(None)  # A frozen stage has waited for no replica.

    def note_unfrozen(self) -> None:
        """Prepare FSDP for the gradients of parameters that were frozen; ``step`` does this."""
        self._stages.fsdp.note_unfrozen()

    def _from_all(self, value: Any) -> list[Any]:
        """Exchange a small object within the pipeline, on the host."""
        if self.mesh.pipeline_size == 1:
            return [value]
        return allgather_object(value, "pipeline", self.mesh.pipeline)

    @torch.no_grad()
    def __call__(self, x: ModelInput) -> Any:
        """Run the forward pass without gradients.

        Returns:
            The model's output on the rank with the last stage, and None on the other ranks. The
            outputs of the micro-batches are concatenated, and scalars such as a loss are averaged.
        """
        with self._predicting(x, lambda output: output, is_loss=False) as output:
            return output

    @contextmanager
    def _predicting(self, x: Any, keep: Callable[[Any], Any], is_loss: bool) -> Iterator[Any]:
        is_whole = self.microbatches == 1 or (isinstance(x, Mapping) and _is_padding_free(x))
        batch = Microbatches.equal(divide(x, self._parts_of(1 if is_whole else batch_size(x))))
        with self._pass(batch) as program:
            outputs = self._stages.predict(program, batch, keep, is_loss)
            yield join(outputs) if self.has_result else None

    def _parts_of(self, samples: int) -> int:
        """Return the number of micro-batches for a forward-only pass over a batch of any size."""
        count = math.gcd(self.microbatches, samples)
        if not self._is_sharded or self.mesh.data_size == 1 or self.microbatches == 1:
            return count
        # FSDP gathers weights in every forward pass, so its ranks must run equally many.
        rests = torch.tensor([count % n for n in range(1, self.microbatches + 1)], device="cpu")
        largest = allreduce(rests, op=Op.MAX, process_set=self.mesh.data).tolist()
        return max(n for n, rest in enumerate(largest, 1) if not rest)

    @torch.no_grad()
    def evaluate(
        self, x: ModelInput, target: object = None, metric: Loss | None = None
    ) -> torch.Tensor:
        """Compute a loss or another scalar metric of a batch, without gradients.

        Returns:
            ``metric(output, target)``, or without a metric the model's own loss, on every rank of
            the pipeline.
        """

        def keep(output: Any) -> Any:  # The logits of a full batch are large.
            is_unused = metric is None and isinstance(output, Mapping)
            return {"loss": output.get("loss")} if is_unused else output

        if self._is_global and target is None and metric is None:
            loss = self._own_loss(self._of_any_size(x, "evaluate"))
            with naming_lost_ranks(self.mesh):
                return self._loss_of(loss)
        value = torch.zeros(1, device=self._device)
        with self._predicting(x, keep, is_loss=True) as output:
            if self.has_result:
                try:
                    value = computed((metric or own_loss)(output, target), "metric")
                except (OptionError, UnsupportedError) as error:
                    self._stages.refusal = error
                self._stages.rank.streams.note_use()
        with naming_lost_ranks(self.mesh):
            return self._loss_of(torch.as_tensor(value).to(self._device, torch.float32))

    def _own_loss(self, batch: Microbatches) -> torch.Tensor:
        """Return this data-parallel rank's term of the model's loss; zero before the last stage."""
        stages, zero = self._stages, torch.zeros(1, device=self._device)

        def keep(output: Any) -> torch.Tensor:
            try:
                return computed(own_loss(output, None), "the model").float().reshape(1)  # type: ignore[no-any-return]
            except (OptionError, UnsupportedError) as error:
                stages.refusal = error
                return zero

        with self._pass(batch) as program:
            losses = stages.predict(program, batch, keep, is_loss=True)
        return sum(map(weighted, losses, batch.weights), zero) / len(batch.weights)

    @torch.no_grad()
    def _evaluate_all(self, batches: Iterable[Batch]) -> torch.Tensor:
        """Return the model's loss on all batches of all ranks, which may have different numbers."""
        remaining = filter(count_samples, batches)
        x = next(remaining, None)
        fillers = [self._any_filler(x)] * self.microbatches, [0] * self.microbatches
        total, counts = torch.zeros(2, 1, device=self._device)
        while True:
            inputs, sizes = fillers if x is None else split(x, self.microbatches)
            if not (average := self._average_samples(sum(sizes), "evaluate")):
                break
            loss = self._own_loss(Microbatches.weighted(inputs, sizes, average))
            count = self._stages.rank.means.count
            count = torch.full_like(loss, average * self.mesh.data_size) if count is None else count
            total, counts = total + torch.where(count != 0, loss, 0.0) * count, counts + count
            x = next(remaining, None)
        with naming_lost_ranks(self.mesh):
            return self._loss_of(total) / self._loss_of(counts)

    def _any_filler(self, x: Batch | None) -> Batch:
        """Return a filler for a batch; a rank without any batch gets that of another rank."""
        found, data = None if x is None else filler(x), self.mesh.data
        own = [-1 if x is None else current().comm.rank, x is None]
        root, is_lacking = self._reduce_over_replicas(own, Op.MAX)
        if root < 0:
            raise OptionError("evaluate() got no samples on any rank; pass at least one batch")
        if is_lacking:
            found = broadcast_object(map_tensors(torch.Tensor.cpu, found), root, process_set=data)
            found = map_tensors(lambda y: y.to(self._device), found)
        assert found is not None
        return found

    def clip_grad_norm_(self, max_norm: float) -> torch.Tensor:
        """Clip the gradients by their 2-norm over the full model, across all stages.

        Returns:
            The norm before clipping, on every rank of the pipeline.
        """
        if self._layout.schedule.stages_per_rank != 1:
            self._finish_reductions()
        reduce_local_gradients(self.parameters())  # The step may have had too few passes.
        gradients = [p.grad for p in self.parameters() if p.grad is not None]
        squares = squared_norm(gradients, self._device)
        if self.mesh.pipeline_size > 1:
            squares = allreduce(squares, op=Op.SUM, process_set=self.mesh.pipeline)
        norm = squares.sqrt()[0]
        factor = (max_norm / (norm + 1e-6)).clamp(max=1.0)
        if shards := [local(x) for x in gradients if is_dtensor(x)]:
            torch._foreach_mul_(shards, factor)
        for gradient in gradients:
            if not is_dtensor(gradient):
                gradient.mul_(factor)
        return norm

    def _finish_reductions(self) -> None:
        """Let each ``DistributedOptimizer`` of these parameters reduce its gradients now.

        With several stages on a rank, or separate weight gradients, it cannot tell which backward
        pass is the last, and waits for its ``step``.
        """
        for owner in self._synchronizers():
            owner.synchronize_for_clipping()

    def _synchronizers(self) -> list[GradientSynchronizer]:
        """Return the synchronizer of each ``DistributedOptimizer`` of these parameters."""
        owners = [x for x in current().optimizers if isinstance(x, GradientSynchronizer)]
        by_parameter = {id(p): owner for owner in owners for _, p in owner.named}
        # The order of the parameters is the same on all replicas.
        found = dict.fromkeys(by_parameter.get(id(p)) for p in self.parameters())
        return [owner for owner in found if owner is not None]

    @property
    def has_result(self) -> bool:
        """Whether this rank has the last stage."""
        return self._layout.last in self._layout.own

    def _loss_of(self, value: torch.Tensor) -> torch.Tensor:
        """Broadcast a scalar from the last stage's rank to all ranks of the pipeline."""
        value = value.detach().float().reshape(1)
        if self.mesh.pipeline_size > 1:
            last = self._layout.rank_of(self._layout.last)
            dist.broadcast(value, dist.get_global_rank(self._group, last), self._group)
        if self._is_global and self.mesh.data_size > 1:
            value = allreduce(value, name="model.loss", op=Op.AVERAGE, process_set=self.mesh.data)
        return value[0]

    def prepare(self, microbatch: ModelInput) -> Program:
        """Trace or probe the model for a new kind of micro-batch; ``step`` does this itself.

        Raises:
            UnsupportedError: the model's layers no longer fit the stages.
        """
        return self._splitter.program(microbatch)

    # --- the interface of a module --------------------------------------------------------

    def parameters(self) -> Iterator[torch.nn.Parameter]:
        """Yield this rank's parameters. Tied weights belong to the first stage."""
        return (p for _, p in self.named_parameters())

    def named_parameters(self) -> Iterator[tuple[str, torch.nn.Parameter]]:
        """Yield this rank's parameters with their names in the full model."""
        copies = self._stages.ties.copies()
        return ((name, p) for name, p in self.module.named_parameters() if id(p) not in copies)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's parameters and buffers, keyed by their names in the full model."""
        return self.module.state_dict()

    def full_state_dict(self) -> dict[str, Any] | None:
        """Gather the full model's state dict in host memory. Collective: every rank must call it.

        Returns:
            The state dict on the first rank of the first pipeline, and None on all other ranks.
        """
        state = self.state_dict()
        if self._is_sharded:
            self._wait_for(self.mesh.tensor)
            self._wait_for(self.mesh.data)
        is_first = 0 in self.mesh.pipeline.ranks
        whole: dict[int, Any] = {}  # by id, since tied weights have several names
        for name, x in state.items():
            if is_dtensor(x):
                if id(x) not in whole:
                    gathered = x.full_tensor()
                    whole[id(x)] = x, gathered.cpu() if is_first else None
                state[name] = whole[id(x)][1]
        if not is_first:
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
        state = renamed_like(state, own)
        self.module.load_state_dict({name: x for name, x in state.items() if name in own})

    def train(self, mode: bool = True) -> "Pipeline":
        """Set the model to training mode, or to evaluation mode if ``mode`` is false."""
        self.module.train(mode)
        return self

    def eval(self) -> "Pipeline":
        """Set the model to evaluation mode."""
        return self.train(False)


def _is_padding_free(batch: Batch) -> bool:
    return "input_ids" in batch and why_indivisible(batch) is not None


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
        elif backend == "nccl" and has_nccl2():
            backend = "nccl-lazy"  # Otherwise a transfer would wait for those with other peers.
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
