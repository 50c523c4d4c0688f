"""What one rank's training script does, with the public API only."""

import copy
import math
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.compress import only
from hpc_dl.strategies import Travels, make

from . import training_problem as problem
from .training_problem import Batch, Model, Options


class Unchanged:
    """A compressor in Horovod's style, for which each gradient is reduced by itself."""

    @staticmethod
    def compress(tensor):
        return tensor, None

    @staticmethod
    def decompress(tensor, context):
        return tensor


COMPRESSIONS = {
    None: hvd.Compression.none,
    "horovod": Unchanged,
    "topk": [only("*", "topk:ratio=1", min_bytes=0, min_ndim=0)],
}
STRATEGIES = {
    "weighted": "allreduce:weighted=true",
    "local_sgd": "local_sgd:every={every}",
    "post_local": f"post_local:every={{every}},start={problem.POST_LOCAL_START}",
    "diloco": f"diloco:every={{every}},lr={problem.OUTER_LR},momentum={problem.OUTER_MOMENTUM}",
}


class Stage(NamedTuple):
    """A stage of training, which has its own optimizer."""

    options: Options
    optimizer: Any
    scheduler: Any


class Script:
    """One rank of a job. ``Reference`` has the same methods, and says what they must do."""

    def __init__(self, frozen: frozenset[str]):
        self.model = Model(seed=hvd.rank())
        self.model.freeze(frozen)
        hvd.broadcast_parameters(self.model.state_dict(), root_rank=0)
        self.stages: list[Stage] = []
        """The optimizers that the script holds. The last one trains."""
        self.checkpoint: Checkpointer | None = None
        self._is_synchronized = False

    @property
    def options(self) -> Options:
        return self.stages[-1].options

    @property
    def optimizer(self) -> Any:
        return self.stages[-1].optimizer

    def weights(self) -> dict[str, torch.Tensor]:
        return self.model.state_dict()

    # --- optimizers ---------------------------------------------------------------------

    def add_optimizer(self, options: Options, keep_previous: bool) -> None:
        optimizer = hvd.DistributedOptimizer(
            problem.make_optimizer(self.model, options),
            self.model.named_parameters(),
            compression=COMPRESSIONS[options.compression],
            backward_passes_per_step=options.passes,
            groups=options.buckets,
            strategy=options.strategy and STRATEGIES[options.strategy].format(every=options.every),
            shard=options.shard,
        )
        stage = Stage(options, optimizer, problem.make_scheduler(optimizer, options))
        self.stages = [self.stages[-1], stage] if keep_previous else [stage]

    def switch_optimizer(self) -> None:
        self.stages.reverse()

    # --- a step -------------------------------------------------------------------------

    def zero_grad(self, owner: str, set_to_none: bool) -> None:
        (self.model if owner == "model" else self.optimizer).zero_grad(set_to_none=set_to_none)
        self._is_synchronized = False

    def backward(self, batch: Batch) -> None:
        if self.options.uneven:
            self.optimizer.count_samples(batch.rows(hvd.rank(), self.options))
        self.model.backward(batch, hvd.rank(), self.options)
        self._is_synchronized = False

    def clip(self, synchronize: bool) -> None:
        strategy = self.options.strategy
        spec = strategy and STRATEGIES[strategy].format(every=self.options.every)
        # A strategy that sends gradients refuses `synchronize`.
        if synchronize and not (spec and make(spec).travels is Travels.GRADIENT):
            self.optimizer.synchronize()
            self._is_synchronized = True
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), problem.MAX_NORM)

    def step(self) -> None:
        with self.optimizer.skip_synchronize() if self._is_synchronized else nullcontext():
            self.optimizer.step()
        self._is_synchronized = False
        if (scheduler := self.stages[-1].scheduler) is not None:
            scheduler.step()

    def finish(self) -> None:
        self.optimizer.finish()

    # --- between steps ------------------------------------------------------------------

    def evaluate(self, batch: Batch) -> None:
        """Compute a loss and forces, and average the loss. Training must not notice."""
        self.model.eval()
        x = batch.inputs(hvd.rank(), self.options).requires_grad_()
        loss = self.model(x)
        loss.backward(inputs=[x])
        hvd.allreduce(loss.detach())
        self.model.train()

    def freeze(self, layers: frozenset[str]) -> None:
        self.model.freeze(layers)

    def load_weights(self, seed: int) -> None:
        self.model.load_state_dict(Model(seed).state_dict())

    def state_dicts(self) -> dict[str, Any] | None:
        """Return what rank 0 would pass to ``torch.save``."""
        if self.options.shard:
            self.optimizer.consolidate_state_dict()
        if hvd.rank() != 0:
            return None
        return copy.deepcopy({name: x.state_dict() for name, x in self._saved_objects().items()})

    def load_state_dicts(self, saved: dict[str, Any]) -> None:
        for name, thing in self._saved_objects().items():
            thing.load_state_dict(copy.deepcopy(saved[name]))
        self._is_synchronized = False

    def _saved_objects(self) -> dict[str, Any]:
        objects = {"model": self.model, "optimizer": self.optimizer}
        if (scheduler := self.stages[-1].scheduler) is not None:
            objects["scheduler"] = scheduler
        return objects

    # --- checkpoints --------------------------------------------------------------------

    def open_checkpoints(self, folder: Path, rolls_back: bool) -> int:
        """Track the current stage, resume it, and return the number of its checkpoint."""
        if self.checkpoint is not None:
            # The next stage has begun, so the state no longer belongs to the last step of this one.
            self.checkpoint.holds_saves = True
            self.checkpoint.close()
        self.checkpoint = Checkpointer(
            folder,
            every_steps=10**6,
            on_divergence="rollback" if rolls_back else "warn",
            max_rollbacks=10**6,
            spike_factor=None,
        )
        self.checkpoint.track(**self._saved_objects())
        return self.checkpoint.restore() or 0

    def report_step(self, number: int) -> None:
        # The loop must ask. It need not obey, since every batch after a rollback is a new one.
        self.checkpoint.skips(number)
        self.checkpoint.step(number)

    def save(self, number: int) -> None:
        self.checkpoint.skips(number)
        self.checkpoint.save(number)

    def restore(self) -> None:
        self.checkpoint.restore()
        self.zero_grad("optimizer", set_to_none=True)

    def diverge(self, batch: Batch, number: int) -> None:
        """Take a step with a gradient of NaN on the last rank, which must be rolled back."""
        starts = []

        def train(done: int) -> None:
            starts.append(done)
            if len(starts) == 1:
                self.zero_grad("optimizer", set_to_none=True)
                scale = math.nan if hvd.rank() == hvd.size() - 1 else 1.0
                self.model.backward(batch, hvd.rank(), self.options, scale)
                self.step()
                self.report_step(number)
                self.checkpoint.check(number)

        self.checkpoint.run(train)
        assert len(starts) == 2, "the run was not rolled back"

    def end(self) -> None:
        """Reach the end of a script that has not called ``finish``."""
        self.checkpoint.holds_saves = True  # The model knows only the saves that it asks for.
        self.checkpoint.close()
        self.checkpoint = None
        hvd.shutdown()

    def crash(self) -> None:
        """Let a pending save end, and leave the directory as an exception does."""
        if self.checkpoint is not None:
            self.checkpoint.wait()
            with suppress(KeyboardInterrupt), self.checkpoint:
                raise KeyboardInterrupt
