"""Send activations and their gradients between stages, whatever their shapes are in a step.

Torch's ``PipelineStage`` needs fixed shapes and keeps receive buffers for a full batch. So torch's
stages exchange only a token of one element, which is never sent and merely connects the autograd
graphs. The real tensors replace it in the operations that the stages hand to torch's schedule.
Their shapes travel ahead of them on the host, so nothing waits for the device. They are sent for
the first micro-batch, and again whenever the shapes of the inputs change.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import groupby
from typing import Any, NamedTuple

import torch
from torch.distributed.pipelining import PipelineStage

from hpc_dl.cluster.signing import dumps, loads
from hpc_dl.comm.torch.store import dist
from hpc_dl.errors import UnsupportedError
from hpc_dl.torch.pipelining.layout import StageLayout, tensors_in

#: The point-to-point operations that a stage returns to its schedule.
Ops = list[Any]
#: The gradients of a stage's outputs by index. They are filled in before its backward pass.
Gradients = dict[int, torch.Tensor]


class Groups(NamedTuple):
    """The process groups of a pipeline's ranks."""

    device: Any
    host: Any
    key: bytes
    """The key of the default process group's ranks, which need not have called ``hvd.init``."""


class StageMessage(NamedTuple):
    """The data that a stage passes to the next for one micro-batch."""

    tensors: Sequence[torch.Tensor] = ()
    note: Any = None
    """A small object, which is sent only together with the shapes."""


@dataclass(frozen=True)
class TensorSpec:
    """The metadata of a tensor. It is not a tuple, so that pytree treats it as a leaf."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    requires_grad: bool

    @classmethod
    def of(cls, x: torch.Tensor) -> "TensorSpec":
        """Return the metadata of a tensor."""
        return cls(tuple(x.shape), x.dtype, x.requires_grad)

    def fits(self, x: torch.Tensor) -> bool:
        """Return whether a tensor can be sent in place of the described one."""
        is_same = (tuple(x.shape), x.dtype) == (self.shape, self.dtype)
        return is_same and self.requires_grad >= x.requires_grad


class _Sent(torch.autograd.Function):
    """An autograd function from a tensor to a token; its gradient arrives from a later stage."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, gradients: Gradients, index: int) -> torch.Tensor:
        ctx.gradients = gradients
        ctx.index = index
        return torch.zeros(1, device=x.device)

    @staticmethod
    def backward(ctx: Any, _: torch.Tensor) -> Any:
        return ctx.gradients.get(ctx.index), None, None


class _Received(torch.autograd.Function):
    """An autograd function from a token to the received tensors, which keeps their gradients."""

    @staticmethod
    def forward(
        ctx: Any,
        token: torch.Tensor,
        tensors: list[torch.Tensor],
        gradients: Gradients,
        wanted: Any,
    ) -> Any:
        ctx.gradients = gradients
        ctx.wanted = wanted
        ctx.mark_non_differentiable(*(x for i, x in enumerate(tensors) if i not in wanted))
        return tuple(tensors)

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        ctx.gradients.update({i: gradients[i] for i in ctx.wanted})
        return torch.zeros(1, device=gradients[0].device), None, None, None


def token_of(x: torch.Tensor, gradients: Gradients, index: int) -> torch.Tensor:
    """Return a zero whose backward pass gives ``x`` the gradient ``gradients[index]``."""
    token: torch.Tensor = _Sent.apply(x, gradients, index)
    return token


class Transfers:
    """The transfers of one pass. All dictionaries are keyed by the stage that sends activations.

    Args:
        inputs: the micro-batches, which all ranks of the pipeline have.
        is_early: start each transfer as soon as its shape is known, to overlap it with compute.
            Torch's schedules post a receive when they need its tensors, and Gloo sends nothing
            before that. This requires a single stage per rank, so that neighbors send tensors of
            one kind each, in micro-batch order. It is not used with NCCL, which serializes the
            operations with a peer, so that early receives would block the sends.
    """

    def __init__(
        self,
        layout: StageLayout,
        groups: Groups,
        device: torch.device,
        inputs: Sequence[Any],
        is_early: bool = False,
    ):
        self._layout = layout
        self._groups = groups
        self._device = device
        self._is_early = is_early
        self._leaders: list[int] = []
        """For each micro-batch, the first of the consecutive ones that have its shapes."""
        for _, same in groupby(inputs, lambda batch: [x.shape for x in tensors_in(batch)]):
            self._leaders += [len(self._leaders)] * len(list(same))
        self._headers: dict[tuple[int, int], tuple[list[TensorSpec], Any]] = {}
        self._values: dict[tuple[int, int], list[torch.Tensor]] = {}
        self._gradients: dict[tuple[int, int], Gradients] = {}
        self._receives: dict[tuple[int, int], Ops] = {}
        self._sends: Ops = []

    # --- computing ------------------------------------------------------------------------

    def put(self, stage: int, number: int, message: StageMessage) -> torch.Tensor:
        """Store a stage's outputs for a micro-batch, and return their autograd token.

        Raises:
            UnsupportedError: their shapes differ from those for earlier inputs of the same shapes.
        """
        tensors = message.tensors
        if number == self._leaders[number]:
            self._headers[stage, number] = list(map(TensorSpec.of, tensors)), message.note
            self._send_header(stage, number)
        specs = self._header(stage, number)[0]
        if len(specs) != len(tensors) or not all(map(TensorSpec.fits, specs, tensors)):
            raise UnsupportedError(
                f"stage {stage} sends {list(map(TensorSpec.of, tensors))} for micro-batch "
                f"{number}, but {specs} for the first. The shapes and dtypes may depend only on "
                "the shapes of the inputs; pad the tensors, or change split="
            )
        self._values[stage, number] = [x.detach().contiguous() for x in tensors]
        token = torch.zeros(1, device=self._device, requires_grad=True)
        if torch.is_grad_enabled():
            gradients = self._gradients[stage, number] = {}
            for index, x in enumerate(tensors):
                if x.requires_grad:
                    token = token + token_of(x, gradients, index)
            if self._is_early:
                self._receives[stage, number] = start(self._gradient_receives(stage, number))
        return token

    def take(self, stage: int, number: int, token: torch.Tensor | None) -> StageMessage:
        """Return a stage's inputs for a micro-batch, connected to the token of torch's stage."""
        if stage == 0:
            return StageMessage()
        key = stage - 1, number
        self.wait(*key)
        tensors, (specs, note) = self._values.pop(key), self._header(*key)
        if token is None:
            return StageMessage(tensors, note)
        gradients = self._gradients.setdefault(key, {})
        if self._is_local(stage - 1):
            del self._gradients[key]
        if wanted := [i for i, spec in enumerate(specs) if spec.requires_grad]:
            tensors = _Received.apply(token, tensors, gradients, wanted)
        return StageMessage(tensors, note)

    def wait(self, stage: int, number: int) -> None:
        """Wait for the activations or gradients whose receives this object has started."""
        for work, _ in self._receives.pop((stage, number), ()):
            work.wait()

    def finish(self) -> None:
        """Wait until the sends that this object has started are complete."""
        for work, _ in self._sends:
            work.wait()
        self._sends = []

    # --- the operations for the schedule --------------------------------------------------

    def receive_activations(self, stage: int, number: int, now: bool = False) -> Ops:
        """Return the receives of a stage's outputs, unless they are started here."""
        if number == self._leaders[number]:
            self._receive_header(stage, number)
        if self._is_early:
            for other, leader in enumerate(self._leaders):
                if leader == number:
                    self._receives[stage, other] = start(self._activation_receives(stage, other))
        elif now:
            self._receives[stage, number] = start(self._activation_receives(stage, number))
        else:
            return self._activation_receives(stage, number)
        return []

    def send_activations(self, stage: int, number: int, now: bool = False) -> Ops:
        """Return the sends of a stage's outputs, unless they are started here."""
        return self._send(self._values.pop((stage, number)), stage + 1, now)

    def receive_gradients(self, stage: int, number: int) -> Ops:
        """Return the receives of the gradients of a stage's outputs, unless they have started."""
        return [] if self._is_early else self._gradient_receives(stage, number)

    def send_gradients(self, stage: int, number: int) -> Ops:
        """Return the sends of the gradients of a stage's outputs, unless they are started here."""
        found = self._gradients.pop((stage, number))
        tensors = [
            found[i].contiguous() if i in found else self._empty(spec).zero_()
            for i, spec in enumerate(self._header(stage, number)[0])
            if spec.requires_grad
        ]
        return self._send(tensors, stage, now=False)

    def _activation_receives(self, stage: int, number: int) -> Ops:
        specs = self._header(stage, number)[0]
        tensors = self._values[stage, number] = list(map(self._empty, specs))
        return self._ops(dist.irecv, tensors, stage)

    def _gradient_receives(self, stage: int, number: int) -> Ops:
        gradients, specs = self._gradients.pop((stage, number)), self._header(stage, number)[0]
        gradients.update(
            {i: self._empty(spec) for i, spec in enumerate(specs) if spec.requires_grad}
        )
        return self._ops(dist.irecv, list(gradients.values()), stage + 1)

    def _send(self, tensors: Sequence[torch.Tensor], stage: int, now: bool) -> Ops:
        ops = self._ops(dist.isend, tensors, stage)
        if not (now or self._is_early):
            return ops
        self._sends += start(ops)
        return []

    def _ops(self, op: Any, tensors: Sequence[torch.Tensor], stage: int) -> Ops:
        return [dist.P2POp(op, x, self._peer(stage), self._groups.device) for x in tensors]

    def _empty(self, spec: TensorSpec) -> torch.Tensor:
        return torch.empty(spec.shape, dtype=spec.dtype, device=self._device)

    def _peer(self, stage: int) -> int:
        return int(dist.get_global_rank(self._groups.device, self._layout.rank_of(stage)))

    def _is_local(self, stage: int) -> bool:
        return self._layout.rank_of(stage) == self._layout.rank_of(stage + 1)

    # --- the shapes -----------------------------------------------------------------------

    def _header(self, stage: int, number: int) -> tuple[list[TensorSpec], Any]:
        return self._headers[stage, self._leaders[number]]

    def _send_header(self, stage: int, number: int) -> None:
        if self._is_local(stage):
            return
        header = dumps(self._headers[stage, number], key=self._groups.key)
        data = torch.frombuffer(bytearray(header), dtype=torch.uint8)
        for x in (torch.tensor([len(data)], device="cpu"), data):
            # Tag 0 is that of the tensors, which on CPUs use the same group.
            work = dist.isend(x, self._peer(stage + 1), self._groups.host, stage + 1)
            self._sends.append((work, x))

    def _receive_header(self, stage: int, number: int) -> None:
        size = torch.empty(1, dtype=torch.int64, device="cpu")
        dist.recv(size, self._peer(stage), self._groups.host, stage + 1)
        data = torch.empty(int(size), dtype=torch.uint8, device="cpu")
        dist.recv(data, self._peer(stage), self._groups.host, stage + 1)
        self._headers[stage, number] = loads(data.numpy().data, key=self._groups.key)


def start(ops: Ops) -> Ops:
    """Start operations; return each with its tensor, which must stay alive until it completes."""
    return [(op.op(op.tensor, op.peer, op.group, op.tag), op.tensor) for op in ops]


class DynamicStage(PipelineStage):
    """A ``PipelineStage`` whose transfers are those of a `Transfers` object."""

    transfers: Transfers
    """The transfers of the current step."""
    around_backward: Callable[[int, int, bool], AbstractContextManager[None]]
    """A context factory for a backward pass, given the stage, the micro-batch, and whether it
    computes only the deferred weight gradients."""

    def _get_init_p2p_neighbors_ops(self) -> Ops:
        # To connect the stages, torch 2.9 sends an int64 and receives a float32. NCCL's behavior is
        # undefined if the sizes differ.
        stage: Any = super()  # torch 2.16 neither has nor calls this method.
        ops: Ops = stage._get_init_p2p_neighbors_ops()
        for op in ops:
            op.tensor = op.tensor.float()
        return ops

    # No token is ever received, and since 2.16 torch has a buffer only during a receive.
    # So a stage creates the tokens and their gradients itself, whatever rank its neighbors are on.

    def _retrieve_recv_activations(self, fwd_chunk_id: int) -> tuple[torch.Tensor]:
        return (torch.zeros(1, device=self.device, requires_grad=True),)

    def _retrieve_recv_grads(self, bwd_chunk_id: int) -> tuple[torch.Tensor]:
        return (torch.zeros(1, device=self.device),)

    def set_local_fwd_input(self, prev_stage_outputs: Any, mb_index: int) -> None:
        """Ignore the token of the previous stage, which is on this rank."""

    def set_local_bwd_input(self, next_stage_bwd_outputs: Any, mb_index: int) -> None:
        """Ignore the token's gradient from the next stage, which is on this rank."""

    def get_fwd_recv_ops(self, fwd_chunk_id: int) -> Ops:
        """Return the receives for the inputs of a micro-batch."""
        if self.is_first:
            return []
        return self.transfers.receive_activations(self.stage_index - 1, fwd_chunk_id)

    def get_fwd_send_ops(self, fwd_chunk_id: int) -> Ops:
        """Return the sends for the results of a micro-batch."""
        if self.is_last:
            return []
        return self.transfers.send_activations(self.stage_index, fwd_chunk_id)

    def get_bwd_recv_ops(self, bwd_chunk_id: int) -> Ops:
        """Return the receives for the gradients of a micro-batch's results."""
        if self.is_last:
            return []
        return self.transfers.receive_gradients(self.stage_index, bwd_chunk_id)

    def get_bwd_send_ops(self, bwd_chunk_id: int) -> Ops:
        """Return the sends for the gradients of a micro-batch's inputs."""
        if self.is_first:
            return []
        return self.transfers.send_gradients(self.stage_index - 1, bwd_chunk_id)

    def backward_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        """Compute the gradients of a micro-batch."""
        self.transfers.wait(self.stage_index, bwd_chunk_id)
        with self.around_backward(self.stage_index, bwd_chunk_id, False):
            return super().backward_one_chunk(bwd_chunk_id, *args, **kwargs)

    def backward_weight_one_chunk(self, bwd_chunk_id: int, *args: Any, **kwargs: Any) -> Any:
        """Compute the weight gradients, for schedules that defer them."""
        with self.around_backward(self.stage_index, bwd_chunk_id, True):
            return super().backward_weight_one_chunk(bwd_chunk_id, *args, **kwargs)
