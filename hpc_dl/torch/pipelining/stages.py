"""Run this rank's pipeline stages on the micro-batches of a batch, with torch's schedules."""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.distributed.pipelining import PipelineStage

from hpc_dl.comm.torch.store import dist
from hpc_dl.errors import HpcDlError, OptionError, UnsupportedError
from hpc_dl.torch.pipelining.batch_means import BatchMeans
from hpc_dl.torch.pipelining.forward_pass import Delivered, ForwardPass, ForwardTrace, Inputs, Stage
from hpc_dl.torch.pipelining.layout import StageLayout, divide, tensors_in
from hpc_dl.torch.pipelining.loss_check import Loss, LossCheck
from hpc_dl.torch.pipelining.outputs import computed
from hpc_dl.torch.pipelining.schedules import Action, forward_order
from hpc_dl.torch.pipelining.tracing import forked_rng, rng_states

#: The point-to-point operations that a stage returns to its schedule.
Ops = list[Any]


class RandomStreams:
    """Gives each stage and micro-batch its own random numbers, derived from the global generator.

    The ranks of a pipeline usually have the same seed, so that they draw the same batches. If the
    model used the global generators directly, stages would draw equal dropout masks, and the
    generators would drift apart, after which one rank's inputs no longer match another's labels.
    """

    def __init__(self, device: torch.device, replica: int):
        self._device, self._replica, self._seed = device, replica, 0
        self._seeded: list[torch.Tensor] = []
        self.is_used = False
        """Whether this rank has drawn random numbers in the current pass."""

    @contextmanager
    def forked(self) -> Iterator[None]:
        """Start a pass, after which the global generators are unchanged."""
        with forked_rng(self._device):
            self._seed, self.is_used = self.advance(), False
            yield

    @staticmethod
    def advance() -> int:
        """Draw a seed from the global generator, so that the next pass gets other streams."""
        return int(torch.randint(2**62, (), device="cpu"))

    def select(self, microbatch: int, call: int) -> None:
        """Switch to the stream of the stage that starts with a call; it is equal on all ranks."""
        seed = hash((self._seed, self._replica, microbatch, call)) % 2**63
        torch.default_generator.manual_seed(seed)
        if self._device.type != "cpu":
            with (module := torch.get_device_module(self._device)).device(self._device):
                module.manual_seed(seed)
        if not self.is_used:
            self._seeded = rng_states(self._device)

    def note_use(self) -> None:
        """Update ``is_used`` with the draws since the last ``select``."""
        self.is_used = self.is_used or not all(
            map(torch.equal, self._seeded, rng_states(self._device))
        )


class RankState(NamedTuple):
    """The state that the stages of a rank share for all batch shapes."""

    forward: ForwardPass
    parameters: Mapping[int, Sequence[torch.nn.Parameter]]
    """The parameters of each stage on this rank."""
    group: Any
    """The process group of the pipeline."""
    device: torch.device
    streams: RandomStreams
    means: BatchMeans
    check: LossCheck


class Stages:
    """This rank's stages, traced for micro-batches of one shape."""

    def __init__(self, rank: RankState, trace: ForwardTrace, layout: StageLayout):
        """Describe the stages for a trace of the model; no rank waits for another."""
        self.forward, self.trace, self.layout = rank.forward, trace, layout
        self._rank, self._group, self._device = rank, rank.group, rank.device
        self._own = {
            stage: Stage.of(trace, layout.calls_of(stage, trace), layout.starts)
            for stage in layout.own
        }
        sent = [trace.sent(start) for start in layout.starts[1:]]
        self.transfers = [[(tuple(x.shape), str(x.dtype)) for x in tensors] for tensors in sent]
        """The shapes and dtypes of the tensors that each stage sends to the next."""
        self._sent = dict(enumerate(sent))
        self.refusal: HpcDlError | None = None
        """The reason why the last stage could not compute the loss in the latest step."""
        self.delivered: dict[tuple[int, int], Delivered] = {}
        """The activations that the first layer has received, by stage and micro-batch."""
        self._inputs: list[Any] = []
        self._targets: list[Any] = []
        self._loss_fn: Loss | None = None
        self._scaler: torch.amp.GradScaler | None = None
        self._losses: list[torch.Tensor] = []
        self._torch_stages: list[PipelineStage] = []
        self._schedule: Any = None

    def make_schedule(self) -> None:
        """Create torch's schedule unless it exists.

        Raises:
            OptionError: the schedule does not support this number of micro-batches.
        """
        if self._schedule is None:
            self._torch_stages = [self._make_stage(stage) for stage in self.layout.own]
            self._schedule = self.layout.schedule.make(
                self._torch_stages, self.layout.microbatches, _computed_loss
            )

    def free_schedule(self) -> None:
        """Drop the schedule, whose stages hold receive buffers for a full batch."""
        self._torch_stages, self._schedule = [], None

    def _run(
        self, stage: int, number: int, received: Sequence[torch.Tensor], record: Any = None
    ) -> Any:
        """Run a stage on a micro-batch."""
        rank, inputs = self._rank, Inputs(self._inputs[number])
        reseed = partial(rank.streams.select, number)
        output, delivered = self.forward.run(
            self.trace, self._own[stage], received, inputs, reseed, rank.means.paused, record
        )
        if torch.is_grad_enabled():
            self.delivered[stage, number] = delivered
        rank.streams.note_use()
        return output

    def _reweighting(self, stage: int, number: int) -> Any:
        has_loss = any(call in self._own[stage].calls for call in self.trace.losses)
        is_needed = has_loss or stage == self.layout.last
        return self._rank.means.microbatch(number) if is_needed else nullcontext()

    # --- training -------------------------------------------------------------------------

    def train(
        self, x: Any, target: Any, loss_fn: Loss, scaler: torch.amp.GradScaler | None
    ) -> torch.Tensor:
        """Compute the gradients of a batch; return its loss on the last stage, and else zero."""
        microbatches = self.layout.microbatches
        self._inputs, self._targets = divide(x, microbatches), divide(target, microbatches)
        self._loss_fn, self._scaler, self.refusal = loss_fn, scaler, None
        parts = zip(self._inputs, self._targets, strict=True)
        self._rank.means.begin([tensors_in(x) + tensors_in(target) for x, target in parts])
        self._rank.check.begin(loss_fn)
        self.make_schedule()
        losses = self._losses = []
        numbers = torch.arange(microbatches)
        early = [stage for stage in self._torch_stages if isinstance(stage, EarlyTransfers)]
        try:
            for stage in early:
                stage.begin(microbatches)
            # Stages receive the index of a micro-batch, because torch can split only tensors.
            self._schedule.step(numbers, target=numbers, microbatch=numbers)
            for stage in early:
                stage.end()
            if self.refusal is None:
                self._rank.check.finish(self.trace, x, target, loss_fn)
        except RuntimeError as error:
            # Torch adds the shapes of the arguments to errors of the model, and hides their type.
            cause = error.__cause__
            if cause is None or "failed to run forward" not in str(error):
                raise
            raise cause from None
        finally:
            self._inputs, self._targets, self._loss_fn, self._scaler = [], [], None, None
            self.delivered.clear()
            self._rank.means.begin(())
        return sum(losses, torch.zeros(1, device=self._device))

    def compute(self, stage: int, number: int, received: Sequence[torch.Tensor]) -> Any:
        """Return the tensors for the next stage, or in the last stage its term of the loss."""
        if stage != self.layout.last:
            with self._reweighting(stage, number):
                sent = self._run(stage, number, received)
            # Schedules that split the backward pass detach these in place, which views forbid.
            is_split = self.layout.schedule.stages_per_rank != 1
            return tuple(
                x.clone(memory_format=torch.contiguous_format)
                if is_split and x._is_view()
                else x.contiguous()
                for x in sent
            )
        try:
            loss = self._loss(number, received).reshape(1) / len(self._inputs)
        except (OptionError, UnsupportedError) as error:
            # Finish the schedule, so that no rank is left waiting. Then all ranks raise this.
            self.refusal = self.refusal or error
            loss, unused = torch.zeros(1, device=self._device, requires_grad=True) * 0, received
        else:
            unused = received[len(received) - len(self._own[stage].carried_in) :]
        self._losses.append(loss.detach())
        for x in unused:  # The previous stage expects a gradient for everything that it has sent.
            if x.requires_grad:
                loss = loss + x.reshape(-1)[:0].sum().real.to(loss.dtype)
        return loss if self._scaler is None else self._scaler.scale(loss)

    def _loss(self, number: int, received: Sequence[torch.Tensor]) -> torch.Tensor:
        assert self._loss_fn is not None
        means, is_alone = self._rank.means, self.layout.mesh.pipeline_size == 1
        with means.microbatch(number):
            check = self._rank.check
            output = self._run(
                self.layout.last, number, received, check.recorder(number, self.trace)
            )
            check.record(number, self.trace, output)
            may_scale = is_alone and self._scaler is None
            means.on_product = (lambda: None) if may_scale else refuse_unshared_scaler
            try:
                loss = computed(self._loss_fn(output, self._targets[number]), "loss_fn")
            finally:
                means.on_product = None
        self._rank.streams.note_use()
        if means.is_reweighted and not means.is_enabled:  # The weights would be applied twice.
            return self._loss(number, received)
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            raise OptionError(
                f"loss_fn returns {_describe(loss)}; a pipeline needs the average loss of a "
                "micro-batch, a tensor with one value"
            )
        return loss

    def _make_stage(self, stage: int) -> PipelineStage:
        number = torch.empty(1, dtype=torch.int64, device="meta")
        loss = torch.empty(1, device="meta", requires_grad=True)
        is_early = self.layout.schedule.stages_per_rank == 1 and self._device.type == "cpu"
        kind = _EarlyStage if is_early else _Stage
        return kind(
            _StageModule(self, stage, self._rank.parameters[stage]),
            stage,
            len(self.layout.starts),
            self._device,
            input_args=self._sent[stage - 1] if stage else (number,),
            output_args=self._sent.get(stage, (loss,)),
            group=self._group,
        )

    # --- forward only ---------------------------------------------------------------------

    def predict(self, batches: Sequence[Any]) -> list[Any]:
        """Return the micro-batches' outputs on the last stage's rank, and else an empty list."""
        self._inputs = list(batches)
        self._rank.means.begin([tensors_in(x) for x in batches])
        try:
            return self._predict(len(batches))
        finally:
            self._inputs = []
            self._rank.means.begin(())

    def _predict(self, microbatches: int) -> list[Any]:
        layout, rank = self.layout, self.layout.mesh.pipeline_rank
        ranks = dist.get_process_group_ranks(self._group)
        owners = [layout.rank_of(stage) for stage in range(len(layout.starts))]
        outputs: dict[tuple[int, int], Any] = {}
        receives: dict[tuple[int, int], list[Any]] = {}
        sends = []
        for action, stage, number in forward_order(owners, microbatches, rank):
            if action is Action.COMPUTE:
                for work in receives.pop((stage - 1, number), ()):
                    work.wait()
                received = outputs.pop((stage - 1, number), ())
                with self._reweighting(stage, number):
                    outputs[stage, number] = self._run(stage, number, received)
            elif action is Action.SEND:
                dest = ranks[owners[stage + 1]]
                values = [x.contiguous() for x in outputs.pop((stage, number))]
                sends += [(dist.isend(x, dest, self._group), x) for x in values]
            else:
                expected = self._sent[stage]
                values = [
                    torch.empty(x.shape, dtype=x.dtype, device=self._device) for x in expected
                ]
                source = ranks[owners[stage]]
                outputs[stage, number] = tuple(values)
                receives[stage, number] = [dist.irecv(x, source, self._group) for x in values]
        for work, _ in sends:
            work.wait()
        return list(outputs.values())


class _Stage(PipelineStage):
    """A ``PipelineStage`` that supports activation checkpointing of its first layer."""

    def backward_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        """Compute the gradients of a micro-batch."""
        with self.submod.recomputing(bwd_chunk_id):  # type: ignore[operator]
            return super().backward_one_chunk(bwd_chunk_id, *args, **kwargs)

    def backward_weight_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        """Compute the weight gradients, for schedules that defer them."""
        with self.submod.recomputing(bwd_chunk_id):  # type: ignore[operator]
            return super().backward_weight_one_chunk(bwd_chunk_id, *args, **kwargs)


class EarlyTransfers(PipelineStage):
    """A stage that posts all of a step's receives at once, to overlap transfers with compute.

    Torch's schedules post a receive when they need its tensors, and Gloo sends nothing before that.
    The receive buffers exist anyway, so posting early costs no memory.

    This requires a single stage per rank, so that neighbors send tensors of one kind each, in
    micro-batch order. It is not used with NCCL, which serializes the operations with a peer, so
    that early receives would block the sends.
    """

    _microbatches = 0
    _forward: dict[int, Ops]
    """The pending receives, by micro-batch."""
    _backward: dict[int, Ops]
    _sent: Ops

    def begin(self, microbatches: int) -> None:
        """Start a step."""
        self._microbatches = microbatches
        self._forward, self._backward, self._sent = {}, {}, []

    def end(self) -> None:
        """Wait until all sends are complete."""
        for work, _ in self._sent:
            work.wait()
        self._sent = []

    def get_fwd_recv_ops(self, fwd_chunk_id: int) -> Ops:
        """Post the receives for the inputs and the gradients of all micro-batches."""
        if fwd_chunk_id == 0:
            self._forward = self._request(super().get_fwd_recv_ops)
            self._backward = self._request(super().get_bwd_recv_ops)
        return []

    def get_bwd_recv_ops(self, bwd_chunk_id: int) -> Ops:
        """Return no operations: the receives for the gradients are already posted."""
        return []

    def get_fwd_send_ops(self, fwd_chunk_id: int) -> Ops:
        """Send the results of a micro-batch."""
        return self._send(super().get_fwd_send_ops(fwd_chunk_id))

    def get_bwd_send_ops(self, bwd_chunk_id: int) -> Ops:
        """Send the gradients of a micro-batch."""
        return self._send(super().get_bwd_send_ops(bwd_chunk_id))

    def forward_one_chunk(self, fwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        """Wait for the inputs of a micro-batch, and compute it."""
        for work, _ in self._forward.pop(fwd_chunk_id):
            work.wait()
        return super().forward_one_chunk(fwd_chunk_id, *args, **kwargs)

    def backward_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        """Wait for the output gradients of a micro-batch, and run its backward pass."""
        for work, _ in self._backward.pop(bwd_chunk_id):
            work.wait()
        return super().backward_one_chunk(bwd_chunk_id, *args, **kwargs)

    def _request(self, ops: Callable[[int], Ops]) -> dict[int, Ops]:
        return {number: _start(ops(number)) for number in range(self._microbatches)}

    def _send(self, ops: Ops) -> Ops:
        self._sent += _start(ops)
        return []


def _start(ops: Ops) -> Ops:
    """Start operations; return each with its tensor, which must stay alive until it completes."""
    return [(op.op(op.tensor, op.peer, op.group, op.tag), op.tensor) for op in ops]


class _EarlyStage(_Stage, EarlyTransfers):
    """A stage that overlaps its transfers with compute."""


class _StageModule(torch.nn.Module):
    """The layers of one stage as a module."""

    def __init__(self, stages: Stages, stage: int, parameters: Sequence[torch.nn.Parameter]):
        super().__init__()
        self._stages, self._stage, self._own = stages, stage, parameters

    def parameters(self, recurse: bool = True) -> Iterator[torch.nn.Parameter]:
        """Yield this stage's parameters, for schedules that defer the weight gradients."""
        return iter(self._own)

    def recomputing(self, microbatch: int) -> Any:
        """Return a context in which activation checkpointing can recompute the first layer."""
        return self._stages.forward.delivering(
            self._stages.delivered.get((self._stage, microbatch))
        )

    def forward(self, *received: torch.Tensor, microbatch: torch.Tensor) -> Any:
        """Compute a micro-batch; see ``Stages.compute``."""
        return self._stages.compute(self._stage, int(microbatch), received if self._stage else ())


def refuse_unshared_scaler() -> None:
    """Raise an error if the multiplication being intercepted is that of ``GradScaler.scale``.

    Subclasses such as FSDP's ``ShardedGradScaler`` exchange their overflows themselves.
    """
    frame = sys._getframe(2)  # above the torch function mode
    if frame.f_code is not torch.amp.GradScaler.scale.__code__:
        return
    if type(frame.f_locals["self"]).__module__.startswith("torch."):
        raise OptionError(  # An operator would swallow UnsupportedError, which is a TypeError.
            "loss_fn calls GradScaler.scale(), but only the last stage runs loss_fn, so the stages "
            "would skip different steps and end up with different scales. Return the unscaled "
            "loss, and pass the scaler to every rank's step(x, target, loss_fn, scaler=scaler)"
        )


def _computed_loss(loss: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Return the loss unchanged: the last stage has already computed it from the real target."""
    return loss


def _describe(x: Any) -> str:
    if isinstance(x, torch.Tensor):
        return f"a tensor of shape {tuple(x.shape)}"
    return f"a {type(x).__name__}"
