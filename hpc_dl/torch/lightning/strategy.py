"""The Lightning strategy ``"hpc_dl"``, which uses this package's all-reduce and compression.

The launcher starts the ranks, each with one device. Optimizers are wrapped by
``hvd.DistributedOptimizer``, and Lightning's own collectives use the same communicator.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from typing import Any

import torch
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parameter import is_lazy
from torchmetrics import Metric

import hpc_dl.torch as hvd
from hpc_dl.core.import_hooks import when_imported
from hpc_dl.core.text import plural
from hpc_dl.errors import OptionError
from hpc_dl.strategies import make
from hpc_dl.torch.backend.default_group import make_default_group
from hpc_dl.torch.lightning.package import STANDALONE, DDPStrategy, is_a, pl
from hpc_dl.torch.lightning.patches import intercept_strategy, keep_sigterm_local
from hpc_dl.world import current

#: The reductions, by their names in Lightning and torch.
_OPS = {
    "mean": hvd.Average,
    "avg": hvd.Average,
    "sum": hvd.Sum,
    "min": hvd.Min,
    "max": hvd.Max,
    "product": hvd.Product,
}


#: `_Strategy` is combined with the ``DDPStrategy`` of each of Lightning's two packages.
_Base: Any = object


class _Strategy(_Base):
    """Replaces the launcher, the DDP wrapper and the collectives of Lightning's ``DDPStrategy``."""

    strategy_name = "hpc_dl"
    optimizers: list[Any]
    parallel_devices: list[torch.device]

    def __init__(
        self,
        compression: Any = hvd.Compression.none,
        strategy: Any = None,
        communicator: Any = None,
        broadcast_buffers: bool | None = None,
    ):
        """Configure the strategy; the ranks connect when the Trainer is created.

        Args:
            compression: The gradient compression, as in ``hvd.DistributedOptimizer``.
            strategy: The synchronization strategy, as in ``hvd.DistributedOptimizer``.
            communicator: The communicator, as in ``hvd.init``.
            broadcast_buffers: Whether rank 0's buffers replace those of the other ranks before each
                step and each validation, as under DDP. By default they do, except that with
                ``compression`` or ``strategy`` they are sent only before validation.
        """
        super().__init__()
        self._arguments = (compression, strategy, communicator, broadcast_buffers)
        self._options = {"compression": compression, "strategy": strategy}
        self._communicator = communicator
        self.ranks_wait = make(strategy).repeatable
        """Whether ranks wait for each other at fixed steps."""
        if broadcast_buffers and not self.ranks_wait:
            raise OptionError(
                f"broadcast_buffers=True needs a collective in every step, but with strategy="
                f"{strategy!r} ranks do not wait for each other; leave one of them out"
            )
        self._is_allreduce = make(strategy) == make(None)
        is_plain = compression in (hvd.Compression.none, None, "none") and self._is_allreduce
        self._broadcasts_in_steps = is_plain if broadcast_buffers is None else broadcast_buffers
        self._broadcasts_in_validation = broadcast_buffers is not False
        self._validation_is_starting = False
        self._buffer_owners: list[tuple[str, torch.nn.Module]] = []
        self._buffers_are_due = True
        self._param_groups: list[list[dict[str, Any]]] = []
        """The list of groups that each wrapped optimizer shares with the module's own."""
        self._trains = False
        """Whether a loss is being computed."""
        self._accumulates = False
        self._passes = 0
        """Backward passes whose gradients are not reduced yet."""
        self._reduced: set[Any] = set()
        """Optimizers whose gradients were reduced after their last step."""

    # --- the job --------------------------------------------------------------------------

    def set_world_ranks(self) -> None:
        """Connect the ranks; Lightning calls this while it creates the Trainer.

        Raises:
            OptionError: the job already uses another communicator, or the Trainer's ``devices`` do
                not match the ranks on this node.
        """
        hvd.init(self._communicator)
        ddp = import_module(_ddp_class(self).__module__)
        ddp.rank_zero_only.rank = ddp.utils_rank_zero_only.rank = hvd.rank()
        name, wanted = current().comm.name, self._communicator
        if isinstance(wanted, str) and wanted.partition(":")[0] not in ("auto", name):
            raise OptionError(
                f"communicator={wanted!r}, but hvd.init() has started the job over {name!r}; name "
                "it in one place"
            )
        devices: list[torch.device] = self.parallel_devices
        here = hvd.local_size()
        if devices[0].type == "cpu" and len(devices) not in (1, here):
            raise OptionError(
                f"Trainer(devices={len(devices)}), but this node has {plural(here, 'rank')}; "
                f"leave devices out, or start as many: hpc-dl launch -n {len(devices)} SCRIPT"
            )
        # A launcher may show each rank only its own GPU; then one device is right.
        if devices[0].type != "cpu" and len(devices) < min(
            here, self.accelerator.auto_device_count()
        ):
            raise OptionError(
                f"Trainer(devices={len(devices)}), but this node has {here} ranks, which would "
                "share GPUs; leave devices out, so that each rank gets its own"
            )
        # Scripts compute the global batch size from `trainer.num_devices` and `trainer.num_nodes`.
        self.parallel_devices = [devices[rank % len(devices)] for rank in range(here)]
        self.num_nodes = hvd.cross_size()

    def _configure_launcher(self) -> None:
        """Start no processes: the job's launcher has started all ranks."""

    def setup_distributed(self) -> None:
        """Create the default process group, for modules that use ``torch.distributed``."""
        import_module(_ddp_class(self).__module__).reset_seed()
        make_default_group(self.root_device.type)

    def setup(self, trainer: Any) -> None:
        """Move the model to its device, and create the optimizers."""
        keep_sigterm_local(trainer)
        super(_ddp_class(self), self).setup(trainer)

    def teardown(self) -> None:
        """Move the model and the optimizers to the CPU."""
        super(_ddp_class(self), self).teardown()

    @property
    def global_rank(self) -> int:
        return hvd.rank()

    @property
    def local_rank(self) -> int:
        return hvd.local_rank()

    @property
    def node_rank(self) -> int:
        return hvd.cross_rank()

    @property
    def world_size(self) -> int:
        return hvd.size()

    @property
    def is_distributed(self) -> bool:
        """Whether the Trainer gives each rank its share of the samples."""
        return True

    @property
    def distributed_sampler_kwargs(self) -> dict[str, int]:
        return {"num_replicas": hvd.size(), "rank": hvd.rank()}

    @property
    def root_device(self) -> torch.device:
        devices: list[torch.device] = self.parallel_devices
        return devices[hvd.local_rank() % len(devices)]

    # --- model and optimizers -------------------------------------------------------------

    def _setup_model(self, model: torch.nn.Module) -> torch.nn.Module:
        if is_a(self._layer_sync, "TorchSyncBatchNorm"):
            hvd.SyncBatchNorm.convert_sync_batchnorm(model)
        for module in model.modules():
            # Metrics use the same communicator as the gradients.
            if isinstance(module, Metric) and module.dist_sync_fn is None:
                module.dist_sync_fn = gather_state
                module.distributed_available_fn = hvd.is_initialized
        ignored = getattr(model, "_ddp_params_and_buffers_to_ignore", ())
        tensors = {**model.state_dict(), **dict(model.named_buffers())}
        hvd.broadcast_parameters({k: v for k, v in tensors.items() if k not in ignored}, 0)
        # Running statistics do not affect a training step, so validation is early enough for them.
        self._buffer_owners = [
            (name, module)
            for name, module in model.named_modules()
            if module._buffers and not isinstance(module, _BatchNorm)
        ]
        return model

    def setup_optimizers(self, trainer: Any) -> None:
        """Create the module's optimizers, and wrap them in ``hvd.DistributedOptimizer``."""
        super().setup_optimizers(trainer)
        named = list(self.lightning_module.named_parameters())
        wrapped = []
        for optimizer in self.optimizers:
            own = {id(p) for group in optimizer.param_groups for p in group["params"]}
            names = [(name, p) for name, p in named if id(p) in own]
            complete = names if len(names) == len(own) else None
            wrapped.append(hvd.DistributedOptimizer(optimizer, complete, **self._options))
            if not hasattr(optimizer, "optimizer"):
                # `LearningRateMonitor` unwraps this to tell optimizers apart and match schedulers.
                wrapped[-1].optimizer = optimizer
        self.optimizers = wrapped
        self._param_groups = [optimizer.param_groups for optimizer in wrapped]

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Load the optimizers, including the groups that a fine-tuning callback has restored."""
        # `BaseFinetuning` assigns a new list of groups, of which neither the gradient reduction nor
        # the schedulers would know.
        for optimizer, shared in zip(self.optimizers, self._param_groups, strict=False):
            assigned, optimizer.param_groups = optimizer.param_groups, shared
            for group in assigned[len(shared) :]:
                optimizer.add_param_group(group)
        super().load_optimizer_state_dict(checkpoint)

    def _broadcast_buffers(self, owners: Sequence[tuple[str, torch.nn.Module]]) -> None:
        """Send rank 0's buffers of some modules, with one collective per device and dtype."""
        ignored = getattr(self.lightning_module, "_ddp_params_and_buffers_to_ignore", ())
        kinds = defaultdict[Any, list[torch.Tensor]](list)
        for prefix, module in owners if hvd.size() > 1 else ():
            for name, buffer in module.named_buffers(prefix, recurse=False):
                if name not in ignored and buffer.layout is torch.strided and not is_lazy(buffer):
                    kinds[buffer.device, buffer.dtype].append(buffer.data)
        for buffers in kinds.values():
            flat = torch.cat([buffer.reshape(-1) for buffer in buffers])
            hvd.broadcast_(flat.view(torch.uint8), 0, name="buffers")
            parts = flat.split([buffer.numel() for buffer in buffers])
            for buffer, values in zip(buffers, parts, strict=True) if hvd.rank() else ():
                buffer.copy_(values.view(buffer.shape))

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's ``training_step``."""
        if self._broadcasts_in_steps and self._buffers_are_due:
            self._broadcast_buffers(self._buffer_owners)
        self._buffers_are_due = not self._accumulates
        self._trains = True
        try:
            return super().training_step(*args, **kwargs)
        finally:
            self._trains = False

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        """Accumulate gradients within this context, without reducing them."""
        self._accumulates = True
        try:
            yield
        finally:
            self._accumulates = False

    def pre_backward(self, closure_loss: torch.Tensor) -> None:
        """Inform the optimizers whether this pass is the last one before a reduction."""
        self._passes += 1
        for optimizer in self.optimizers:
            if self._is_allreduce and optimizer in self._reduced and _has_gradients(optimizer):
                optimizer.synchronize()  # This pass adds to them, and then the sum is reduced.
            optimizer.set_backward_passes_per_step(self._passes + self._accumulates)

    def post_backward(self, closure_loss: torch.Tensor) -> None:
        """Record which optimizers have reduced their gradients."""
        if not self._accumulates:
            self._passes = 0
            self._reduced.update(self.optimizers)

    def optimizer_step(self, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        """Take a step of one optimizer."""
        result = super().optimizer_step(optimizer, *args, **kwargs)
        self._reduced.discard(optimizer)
        return result

    def finish(self) -> None:
        """Give all ranks the same weights. Collective: every rank must call it."""
        for optimizer in self.optimizers:
            optimizer.finish(self.lightning_module)

    def on_validation_start(self) -> None:
        """Let all ranks validate the model that rank 0 saves."""
        self.finish()
        self._validation_is_starting = True

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's ``validation_step``."""
        # As late as DDP does it: weight averaging swaps in other buffers when the epoch starts.
        if self._broadcasts_in_validation and self._validation_is_starting:
            self._broadcast_buffers(list(self.lightning_module.named_modules()))
        self._validation_is_starting = False
        return super().validation_step(*args, **kwargs)

    def on_train_end(self) -> None:
        self.finish()

    # --- collectives ----------------------------------------------------------------------

    def _begin_collective(self) -> None:
        """Prepare for a collective, for which all ranks must wait for each other."""
        if self.ranks_wait:
            return
        if self._trains:
            raise OptionError(
                f"a collective in training_step, such as log(sync_dist=True), but with strategy="
                f"{self._options['strategy']!r} ranks do not wait for each other: log without it, "
                "or after the epoch"
            )
        self.finish()

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """All-reduce a tensor; any other object is returned unchanged.

        Raises:
            OptionError: The reduction is unknown.
        """
        if not isinstance(tensor, torch.Tensor):
            return tensor
        self._begin_collective()
        if _is_subgroup(group):
            return super().reduce(tensor, group, reduce_op)
        name = str(getattr(reduce_op, "name", reduce_op)).lower()
        if name not in _OPS:
            raise OptionError.unknown("reduce_op", name, _OPS)
        if _OPS[name] is hvd.Average and not tensor.is_floating_point():
            # Counts of samples, for example, whose mean must not be rounded.
            return hvd.allreduce(tensor.to(torch.get_default_dtype()), op=hvd.Average)
        result = hvd.allreduce(tensor, op=_OPS[name])
        if tensor.requires_grad or tensor.is_inference() != torch.is_inference_mode_enabled():
            return result
        return tensor.copy_(result)  # DDP reduces in place.

    def barrier(self, name: str | None = None) -> None:
        """Wait for all ranks."""
        self._begin_collective()
        hvd.barrier()

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the object of rank ``src``."""
        self._begin_collective()
        return hvd.broadcast_object(obj, src)

    def all_gather(
        self, tensor: torch.Tensor, group: Any = None, sync_grads: bool = False
    ) -> torch.Tensor:
        """Stack the tensors of all ranks, which must have the same shape.

        Args:
            sync_grads: let gradients flow back to the ranks.
        """
        self._begin_collective()
        if _is_subgroup(group):
            return super().all_gather(tensor, group, sync_grads)  # type: ignore[no-any-return]
        return hvd.allgather((tensor if sync_grads else tensor.detach())[None])


class HpcDlStrategy(_Strategy, DDPStrategy):
    """Data-parallel training on the job's ranks; ``Trainer(strategy="hpc_dl")`` uses the defaults.

    When ``backward`` returns, gradients are final and the same on all ranks, as under DDP.
    ``compression`` and ``strategy`` are those of ``hvd.DistributedOptimizer``, ``communicator`` is
    that of ``hvd.init``, and ``broadcast_buffers`` is that of DDP.

    Unlike ``strategy="ddp"``, it also reduces parameters that are unfrozen during training.

    Under an asynchronous strategy, the ranks do not take their steps together.
    ``log(sync_dist=True)`` in ``training_step`` is then an error, and the job can stop only between
    epochs.
    """


def _register(package: Any, kind: type) -> None:
    description = "the ranks, all-reduce and compression of hpc_dl"
    package.strategies.StrategyRegistry.register("hpc_dl", kind, description, override=True)


def _support_standalone_package(package: Any) -> None:
    """Let ``pytorch_lightning``, whose Trainer accepts only its own classes, use the strategy."""
    kind = type("HpcDlStrategy", (_Strategy, package.strategies.DDPStrategy), {})
    _register(package, kind)

    def convert(strategy: Any) -> None:
        if type(strategy) is HpcDlStrategy:  # In place, since the script may keep a reference.
            strategy.__class__ = kind
            _Strategy.__init__(strategy, *strategy._arguments)

    intercept_strategy.install(convert)


_register(pl, HpcDlStrategy)
if pl.__name__ != STANDALONE:
    when_imported(STANDALONE, _support_standalone_package)


def _ddp_class(strategy: object) -> Any:
    """Return the ``DDPStrategy`` class of the Lightning package that a strategy belongs to."""
    return next(kind for kind in type(strategy).__mro__ if kind.__name__ == "DDPStrategy")


def _is_subgroup(group: Any) -> bool:
    return group is not None and group is not torch.distributed.group.WORLD


def _has_gradients(optimizer: Any) -> bool:
    return any(p.grad is not None for group in optimizer.param_groups for p in group["params"])


def gather_state(state: torch.Tensor, group: Any = None) -> list[torch.Tensor]:
    """Return a metric's tensor of each rank; their first dimensions may differ."""
    rows = state if state.dim() else state[None]
    lengths = hvd.allgather(torch.tensor([len(rows)], device="cpu")).tolist()
    parts = hvd.allgather(rows).split(lengths)
    return [part if state.dim() else part[0] for part in parts]
