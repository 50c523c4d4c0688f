"""Run this rank's pipeline stages on the micro-batches of a batch, with torch's schedules."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch

from hpc_dl.comm import Op
from hpc_dl.errors import HpcDlError, OptionError, UnsupportedError
from hpc_dl.torch.collectives import allreduce
from hpc_dl.torch.pipelining.batch_means import BatchMeans
from hpc_dl.torch.pipelining.forward_pass import ForwardPass, ForwardTrace
from hpc_dl.torch.pipelining.layout import StageLayout, divide, has_label_count, tensors_in
from hpc_dl.torch.pipelining.loss_check import Loss, LossCheck
from hpc_dl.torch.pipelining.microbatches import Microbatches
from hpc_dl.torch.pipelining.outputs import computed
from hpc_dl.torch.pipelining.patches import multiplying_scaler
from hpc_dl.torch.pipelining.router_loss import RouterLoss
from hpc_dl.torch.pipelining.schedules import Action, forward_order
from hpc_dl.torch.pipelining.shards import FullySharded
from hpc_dl.torch.pipelining.side_effects import Hooks, wrapping_hooks
from hpc_dl.torch.pipelining.ties import TiedWeights, Weight
from hpc_dl.torch.pipelining.tracing import forked_rng, rng_states
from hpc_dl.torch.pipelining.transfers import DynamicStage, Groups, StageMessage, Transfers


class RandomStreams:
    """An RNG stream for each stage and micro-batch, seeded from the global generator.

    The ranks of a pipeline usually have the same seed, so that they draw the same batches. If the
    model used the global generators directly, stages would draw equal dropout masks, and the
    generators would drift apart, after which one rank's inputs no longer match another's labels.
    """

    def __init__(self, device: torch.device, replica: int):
        self._device = device
        self._replica = replica
        self._seed = 0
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
        """Seed the generators for a micro-batch and a stage's first call, equally on all ranks."""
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
    """The state that a rank keeps from step to step, for its programs to use."""

    device: torch.device
    streams: RandomStreams
    means: BatchMeans
    check: LossCheck


class Program:
    """Base class for running a split model's stages on one kind of batch."""

    layout: StageLayout
    trace: ForwardTrace | None = None
    router: RouterLoss | None = None

    def run(self, stage: int, number: int, received: StageMessage, x: Any, rank: RankState) -> Any:
        """Return the `StageMessage` for the next stage, or in the last stage the model's output.

        Args:
            number: the index of the micro-batch ``x``.
        """
        raise NotImplementedError

    def has_loss(self, stage: int) -> bool:
        """Return whether a layer of a stage computes a term of the loss."""
        return False

    def recomputing(self, stage: int, number: int) -> AbstractContextManager[None]:
        """Return the context in which activation checkpointing can recompute a stage's layers."""
        return nullcontext()

    def end(self) -> None:
        """Free the activations that were kept for the backward passes of a step."""


class Splitter:
    """A model that has been split into stages, by names or by tracing."""

    model: torch.nn.Module
    """The model without the parameters of other ranks."""
    layout: StageLayout
    weights: Sequence[Weight]
    """The parameters of the full model."""
    forward: ForwardPass | None = None
    example: ForwardTrace | None = None

    def program(self, microbatch: Any) -> Program:
        """Return the program for a batch; no rank waits for another."""
        raise NotImplementedError

    def follow(self, trainable: Mapping[str, bool]) -> None:
        """Apply the ``requires_grad`` changes that any rank has made, by parameter name."""


class Stages:
    """This rank's stages, and torch's schedule for them."""

    def __init__(self, splitter: Splitter, groups: Groups, device: torch.device, is_global: bool):
        """Create the schedule. Collective: every rank of the pipeline must call it.

        Args:
            is_global: whether the losses are terms of the loss of all replicas' batches.

        Raises:
            OptionError: the schedule does not support this model or number of micro-batches.
        """
        model = splitter.model
        layout = splitter.layout
        self._layout = layout
        self._groups = groups
        self._device = device
        self._is_global = is_global
        self._forward = splitter.forward
        means = BatchMeans(device, layout.mesh.data_size, is_global)
        check = LossCheck(model, splitter.forward, means, device, layout.microbatches)
        if splitter.example is not None:
            check.plan(splitter.example)
        self.rank = RankState(device, RandomStreams(device, layout.mesh.data_rank), means, check)
        self.fsdp = FullySharded(model)
        if self.fsdp.modules and layout.schedule.splits_backward:
            raise OptionError(
                f"schedule={layout.schedule.name!r} computes the weight gradients outside of "
                "FSDP's hooks; use '1f1b', 'gpipe' or 'interleaved'"
            )
        self.ties = TiedWeights(
            model, splitter.weights, layout, groups.device, bool(self.fsdp.modules)
        )
        self.refusal: HpcDlError | None = None
        """The reason why the last stage could not compute the loss in the latest pass."""
        self.scaler_in_loss: torch.amp.GradScaler | None = None
        """The scaler that the loss function has called in the latest step."""
        self._program = Program()
        self._transfers = Transfers(layout, groups, device, ())
        self._inputs: list[Any] = []
        self._weights: Sequence[float] = ()
        self._targets: list[Any] = []
        self._loss_fn: Loss = own_loss
        self._scaler: torch.amp.GradScaler | None = None
        self._losses: list[torch.Tensor] = []
        self._stages = [self._make_stage(splitter, stage) for stage in layout.own]
        self._schedule = layout.schedule.make(self._stages, layout.microbatches, _computed_loss)

    def _make_stage(self, splitter: Splitter, stage: int) -> DynamicStage:
        number = torch.empty(1, dtype=torch.int64, device="meta")
        token = torch.empty(1, device="meta", requires_grad=True)
        weights = [w.find(splitter.model)[1] for w in splitter.weights if stage in w.stages]
        made = DynamicStage(
            _StageModule(partial(self._compute, stage), weights),
            stage,
            len(self._layout.starts),
            self._device,
            input_args=(token if stage else number,),
            output_args=(token,),
            group=self._groups.device,
        )
        made.around_backward = self._around_backward
        return made

    @contextmanager
    def _batch(
        self, program: Program, batch: Microbatches, targets: list[Any], with_replicas: bool
    ) -> Iterator[None]:
        """Prepare a pass over some micro-batches, and free its state afterwards."""
        mesh = self._layout.mesh
        means = self.rank.means
        replicas = mesh.data_size if with_replicas else 1
        add = partial(allreduce, name="model.loss counts", op=Op.SUM, process_set=mesh.data)
        total = add if replicas > 1 else None
        inputs, self._weights = batch
        self._program = program
        self._inputs = inputs
        self._targets = targets
        self.ties.begin()
        try:
            if (router := program.router) is not None:
                router.begin(len(inputs), replicas, total)
                if len(inputs) > 1 and router.is_used(inputs[0]):
                    self._count_choices(router)
            parts = zip(inputs, targets, strict=True)
            leaves = [tensors_in(x) + tensors_in(target) for x, target in parts]
            means.begin(leaves, total, self._weights)
            yield
            self.ties.end()
            self.fsdp.reshard()
        finally:
            self._inputs = []
            self._targets = []
            self._loss_fn = own_loss
            self._scaler = None
            program.end()
            means.begin(())

    def _count_choices(self, router: RouterLoss) -> None:
        router.is_counting = True
        try:
            with torch.no_grad():
                self._forward_only(lambda output: None, is_weighted=False)
        finally:
            router.is_counting = False
            torch.clear_autocast_cache()  # It holds copies of the weights without gradients.

    def _run(self, stage: int, number: int, received: StageMessage) -> Any:
        if self._program.router is not None:
            self._program.router.weight = self._weights[number]
        output = self._program.run(stage, number, received, self._inputs[number], self.rank)
        self.rank.streams.note_use()
        return output

    def _reweighting(self, stage: int, number: int) -> AbstractContextManager[None]:
        is_needed = stage == self._layout.last or self._program.has_loss(stage)
        if not is_needed:
            return nullcontext()
        return self.rank.means.microbatch(number, is_last=stage == self._layout.last)

    # --- training -------------------------------------------------------------------------

    def train(
        self,
        program: Program,
        batch: Microbatches,
        x: Any,
        target: Any,
        loss_fn: Loss,
        scaler: torch.amp.GradScaler | None,
    ) -> torch.Tensor:
        """Compute the gradients of a batch; return its loss on the last stage, and else zero.

        Args:
            batch: the micro-batches of ``x``.
        """
        layout = self._layout
        count = self._layout.microbatches
        is_early = layout.schedule.stages_per_rank == 1 and self._device.type == "cpu"
        losses = self._losses = []
        numbers = torch.arange(count, device="cpu")
        # A script's loss function may weight the replicas itself, and they need not step together.
        with_replicas = self._is_global or loss_fn is own_loss
        with self._batch(program, batch, divide(target, count), with_replicas):
            self._loss_fn = loss_fn
            self._scaler = scaler
            self.rank.check.begin(loss_fn)
            self._transfers = Transfers(layout, self._groups, self._device, batch.inputs, is_early)
            for stage in self._stages:
                stage.transfers = self._transfers
            try:
                with self.fsdp.step():
                    # Stages receive the index of a micro-batch, since torch can split only tensors.
                    self._schedule.step(numbers, target=numbers, microbatch=numbers)
            except RuntimeError as error:
                # Torch adds the arguments' shapes to errors of the model, and hides their type.
                cause = error.__cause__
                if isinstance(cause, HpcDlError) and "Failed to run stage backward" in str(error):
                    raise cause from None
                if cause is None or "failed to run forward" not in str(error):
                    raise
                raise cause from None
            self.fsdp.reshard()
            self.ties.after_step()
            self._transfers.finish()
            try:
                self.rank.check.finish(program.trace, x, target, loss_fn, self.refusal is None)
            except UnsupportedError as error:
                self.refusal = error  # All ranks raise it.
        return sum(losses, torch.zeros(1, device=self._device))

    def _compute(self, stage: int, token: torch.Tensor, number: int) -> torch.Tensor:
        """Return the token for the next stage, or in the last stage its term of the loss."""
        received = self._transfers.take(stage, number, token)
        # Torch expects a gradient for its input even if the stage's result does not depend on it.
        link = (
            token[:0].sum() if stage else torch.zeros((), device=self._device, requires_grad=True)
        )
        if stage != self._layout.last:
            with self._reweighting(stage, number):
                message = self._run(stage, number, received)
            token = self._transfers.put(stage, number, message) + link
            is_final = stage == 0 and number == len(self._inputs) - 1
            return self.ties.attach(token) if is_final else token
        try:
            loss = weighted(self._loss(number, received), self._weights[number])
            loss = loss.reshape(1) / len(self._inputs)
        except (OptionError, UnsupportedError) as error:
            # Finish the schedule, so that no rank is left waiting. Then all ranks raise this.
            self.refusal = self.refusal or error
            loss = torch.zeros(1, device=self._device)
        self._losses.append(loss.detach())
        loss = loss.float() + link
        return loss if self._scaler is None else self._scaler.scale(loss)

    def _loss(self, number: int, received: StageMessage) -> torch.Tensor:
        means = self.rank.means
        check = self.rank.check
        trace = self._program.trace
        with self._reweighting(self._layout.last, number):
            output = self._run(self._layout.last, number, received)
            if trace is not None:
                check.record(number, trace, output)
            means.on_product = self._note_scaler
            try:
                with self._forward.hooks.showing_missing() if self._forward else nullcontext():
                    loss = computed(self._loss_fn(output, self._targets[number]), "loss_fn")
            finally:
                means.on_product = None
        self.rank.streams.note_use()
        if means.is_reweighted and not means.is_enabled:  # The weights would be applied twice.
            return self._loss(number, received)
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            raise OptionError(
                f"loss_fn returns {_describe(loss)}; a pipeline needs the average loss of a "
                "micro-batch, a tensor with one value"
            )
        is_exact = means.is_reweighted or has_label_count(self._inputs[number])
        is_own = loss is getattr(output, "loss", None)
        if trace is None and not (is_own or (self._is_global and self._loss_fn is own_loss)):
            check.record(number, None, output)
        elif trace is None and not is_exact and self._layout.mesh.data_rank == 0:
            means.warn(
                "the model's loss is not a mean that cross_entropy computes outside of "
                "torch.compile"
            )
        return loss

    def _note_scaler(self) -> None:
        """Notice if the multiplication being intercepted is that of ``GradScaler.scale``.

        Subclasses such as FSDP's ``ShardedGradScaler`` exchange their overflows themselves.
        """
        if (scaler := multiplying_scaler()) is None:
            return
        if self._scaler is not None:
            raise OptionError(  # An operator would swallow UnsupportedError, which is a TypeError.
                "loss_fn calls GradScaler.scale(), and step(scaler=...) would scale the loss "
                "again; return the unscaled loss"
            )
        if type(scaler).__module__.startswith("torch."):
            self.scaler_in_loss = scaler

    @contextmanager
    def _around_backward(self, stage: int, number: int, is_deferred: bool) -> Iterator[None]:
        is_final = number == len(self._inputs) - 1
        self.fsdp.before_backward(is_final, is_final and stage == self._layout.own[0])
        if is_final and stage == 0 and not is_deferred:
            self.ties.before_last_backward()
        with self._program.recomputing(stage, number):
            yield

    # --- forward only ---------------------------------------------------------------------

    def predict(
        self, program: Program, batch: Microbatches, keep: Callable[[Any], Any], is_loss: bool
    ) -> list[Any]:
        """Return ``keep(output)`` of each micro-batch on the last stage's rank, and else nothing.

        Args:
            is_loss: whether the outputs are for a loss, which all replicas compute together.
        """
        with self._batch(program, batch, [None] * len(batch.inputs), is_loss and self._is_global):
            return self._forward_only(keep, is_weighted=True)

    def _forward_only(self, keep: Callable[[Any], Any], is_weighted: bool) -> list[Any]:
        layout, count = self._layout, len(self._inputs)
        transfers = Transfers(layout, self._groups, self._device, self._inputs)
        owners = [layout.rank_of(stage) for stage in range(len(layout.starts))]
        outputs = []
        for action, stage, number in forward_order(owners, count, layout.mesh.pipeline_rank):
            if action is Action.SEND:
                transfers.send_activations(stage, number, now=True)
            elif action is Action.RECEIVE:
                transfers.receive_activations(stage, number, now=True)
            else:
                received = transfers.take(stage, number, None)
                with self._reweighting(stage, number) if is_weighted else nullcontext():
                    output = self._run(stage, number, received)
                if stage == layout.last:
                    outputs.append(keep(output))
                else:
                    transfers.put(stage, number, output)
        transfers.finish()
        return outputs


class _StageModule(torch.nn.Module):
    """The layers of one stage as a module."""

    def __init__(
        self, compute: Callable[[torch.Tensor, int], torch.Tensor], weights: Sequence[torch.Tensor]
    ):
        super().__init__()
        self._compute = compute
        self._weights = weights

    def parameters(self, recurse: bool = True) -> Iterator[Any]:
        """Yield this stage's parameters, for schedules that defer the weight gradients."""
        return iter(self._weights)

    def forward(self, token: torch.Tensor, microbatch: torch.Tensor) -> torch.Tensor:
        """Run this stage's forward pass on a micro-batch."""
        return self._compute(token, int(microbatch))


def own_loss(output: Any, target: Any) -> torch.Tensor:
    """Return the loss that a model has computed.

    Raises:
        OptionError: its output has none.
    """
    loss = output.get("loss") if isinstance(output, Mapping) else getattr(output, "loss", None)
    if loss is None:
        raise OptionError(
            "the model's output has no loss; add labels to the batch, or pass a loss function"
        )
    return loss  # type: ignore[no-any-return]


def weighted(loss: torch.Tensor, weight: float) -> torch.Tensor:
    """Multiply the loss of a micro-batch by its weight; that of a filler may be NaN."""
    if not weight:
        return torch.where(torch.zeros_like(loss, dtype=torch.bool), loss, 0.0)
    return loss if weight == 1 else loss * weight


def _computed_loss(loss: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """Return the loss unchanged: the last stage has already computed it from the real target."""
    return loss


def _describe(x: Any) -> str:
    if isinstance(x, torch.Tensor):
        return f"a tensor of shape {tuple(x.shape)}"
    return f"a {type(x).__name__}"


# --- tools for programs -------------------------------------------------------------------


def user_hooks(modules: Iterable[torch.nn.Module], before: bool = True) -> Hooks:
    """Return the script's forward hooks on modules, and with ``before`` also its pre-hooks."""
    tables: list[dict[int, Any]] = []
    for module in modules:
        tables.append(module._forward_hooks)
        if before:
            tables.append(module._forward_pre_hooks)
    return [
        (hooks, key, hook)
        for hooks in tables
        for key, hook in hooks.items()
        if (getattr(getattr(hook, "func", hook), "__module__", None) or "").partition(".")[0]
        not in ("torch", "transformers", "peft", "hpc_dl")
    ]


def hooks_if(found: Hooks, condition: Callable[[], bool]) -> AbstractContextManager[None]:
    """Return a context in which the given hooks are called only while a condition holds."""
    return wrapping_hooks(found, lambda key, hook, *args: hook(*args) if condition() else None)
