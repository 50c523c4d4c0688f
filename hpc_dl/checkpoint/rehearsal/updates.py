"""Record the first updates of a start without dropout, to compare them between world sizes."""

import random
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from hpc_dl.checkpoint.parts.generators import GeneratorPart, ProcessGenerators
from hpc_dl.checkpoint.rehearsal import script
from hpc_dl.checkpoint.rehearsal.batches import private_generators
from hpc_dl.checkpoint.rehearsal.fingerprints import fingerprint
from hpc_dl.checkpoint.rehearsal.records import Fingerprint, Update, write_event
from hpc_dl.checkpoint.state.pending_gradients import can_save_gradients
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.core.import_hooks import when_imported
from hpc_dl.errors import Interrupted
from hpc_dl.health.instrumentation import observed, watch_loaders, watch_steps
from hpc_dl.training.loaded_batches import NotedBatch
from hpc_dl.world import current, is_initialized

_DRAWS = "the training draws random numbers besides those of dropout"
_AUGMENTS = "the dataset or its collation may draw random numbers"
_COMPRESSES = "the gradients are compressed"
_SHARDS = "the gradients are sharded"
#: The functions of recurrent layers, whose only float argument is the rate of dropout.
_RECURRENT = ("lstm", "gru", "rnn_tanh", "rnn_relu")


class UpdateRecorder:
    """Records a rank's first ``count`` updates, and then ends the script."""

    def __init__(self, folder: Path, rank: int, count: int):
        self._folder = folder
        self._rank = rank
        self._remaining = count
        self.tracked: Iterable[TrackedObjects] = ()
        """The objects of the script's checkpointers. The recorder of the steps sets it."""
        self._readers: dict[int, Any] = {}
        """The datasets of the loaders that have yielded a batch with gradients enabled."""
        self._rows = 0
        self._random_states = ""
        """A hash of the generators' states when the last batch was read."""
        self._obstacle = ""
        self._is_16_bit = False
        self._weights: dict[int, Fingerprint] = {}
        """The parameters before each update that is under way, by the optimizer's ID."""

    def start(self, torch: Any) -> None:
        """Seed torch, turn dropout off, and follow the optimizers."""
        recorder = self

        class WithoutDropout(torch.overrides.TorchFunctionMode):
            def __torch_function__(
                self,
                function: Callable[..., Any],
                types: object,
                arguments: tuple[Any, ...] = (),
                options: dict[str, Any] | None = None,
            ) -> Any:
                return recorder._call(function, arguments, options or {})

        torch.manual_seed(0)
        hooks = sys.modules["torch.optim.optimizer"]
        hooks.register_optimizer_step_pre_hook(self._before_update)
        hooks.register_optimizer_step_post_hook(self._after_update)
        WithoutDropout().__enter__()

    def _call(
        self, function: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]
    ) -> Any:
        name = getattr(function, "__name__", "")
        if "training" in options and ("dropout" in name or name == "multi_head_attention_forward"):
            options = options | {"training": False}
        elif name == "scaled_dot_product_attention" and len(arguments) > 4:
            arguments = (*arguments[:4], 0.0, *arguments[5:])
        elif name == "scaled_dot_product_attention":
            options = options | {"dropout_p": 0.0}
        elif name in _RECURRENT:
            arguments = tuple(0.0 if isinstance(x, float) else x for x in arguments)
        result = function(*arguments, **options)
        torch = sys.modules["torch"]
        if type(result) is torch.Tensor and result.requires_grad:
            self._is_16_bit |= result.dtype in (torch.float16, torch.bfloat16)
        return result

    def add_batch(self, iterator: Any, batch: object) -> None:
        """Note a batch from the iterator of a torch ``DataLoader``."""
        if not sys.modules["torch"].is_grad_enabled():
            return
        self._readers[id(iterator._dataset)] = iterator._dataset
        self._rows += _rows_of(batch.batch if isinstance(batch, NotedBatch) else batch)
        self._random_states = self._read_random_states()

    def _read_random_states(self) -> str:
        things = [x for tracked in self.tracked for x in tracked.objects()]
        own = [x.rank_state() for x in things if isinstance(x, GeneratorPart)]
        return fingerprint([ProcessGenerators().rank_state(), *own]).text

    def _before_update(self, optimizer: Any, *_: object) -> None:
        if not can_save_gradients(optimizer):
            self._obstacle = _SHARDS
        self._weights[id(optimizer)] = self._fingerprint(optimizer, lambda p: p.detach())

    def _after_update(self, optimizer: Any, *_: object) -> None:
        # A `step` that calls that of its base class runs the hooks twice.
        if (weights := self._weights.pop(id(optimizer), None)) is None:
            return
        torch = sys.modules["torch"]
        gradients = self._fingerprint(
            optimizer, lambda p: torch.zeros_like(p) if p.grad is None else p.grad.to_dense()
        )
        self._obstacle = self._obstacle or self._find_obstacle()
        update = Update(
            gradients,
            weights,
            torch.initial_seed(),
            self._rows,
            script.current_line(),
            self._obstacle,
            self._is_16_bit,
        )
        write_event(self._folder, self._rank, "update", update)
        self._rows = 0
        self._remaining -= 1
        if not self._remaining:
            write_event(self._folder, self._rank, "stopped", None)
            raise Interrupted("the rehearsal ends this start after its first updates")

    def _fingerprint(self, optimizer: Any, read: Callable[[Any], Any]) -> Fingerprint:
        if self._obstacle == _SHARDS:  # Reading them could start a collective.
            return Fingerprint("")
        parameters = [p for group in optimizer.param_groups for p in group["params"]]
        return fingerprint([read(p) for p in parameters if p.requires_grad])

    def _find_obstacle(self) -> str:
        if self._random_states and self._random_states != self._read_random_states():
            return _DRAWS
        if _is_compressed():
            return _COMPRESSES
        return _AUGMENTS if any(map(self._may_draw, self._readers.values())) else ""

    def _may_draw(self, reader: Any) -> bool:
        """Return whether reading a batch draws random numbers, which workers would hide."""
        if private_generators([reader]):
            return True
        generators = ProcessGenerators()
        states = generators.rank_state()
        before = self._read_random_states()
        try:
            reader._collate([reader.dataset[0]] * 2)
        except Exception:  # It is another loader's dataset, or one with other keys.
            return True
        else:
            return before != self._read_random_states()
        finally:
            generators.load_rank_states([states], 0, 1)


def _is_compressed() -> bool:
    """Return whether a wrapped optimizer or a DDP model may change the gradients that it sends."""
    optimizers: Iterable[Any] = current().optimizers if is_initialized() else ()
    policies = [x.options.compression for x in optimizers if hasattr(x, "options")]
    ddp = observed.ddp and observed.ddp()
    has_hook = bool(getattr(ddp, "_comm_hooks", None))
    # A compressor in Horovod's style has no rules.
    return has_hook or any(getattr(x, "rules", True) or x.auto for x in policies)


def _rows_of(batch: object) -> int:
    """Return the length of the first array in a batch, or 0 if it has none."""
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    if isinstance(batch, list | tuple):
        return next(filter(None, map(_rows_of, batch)), 0)
    shape = getattr(batch, "shape", ())
    return int(shape[0]) if isinstance(shape, tuple) and shape else 0


#: The recorder of this process, if it has one.
running: UpdateRecorder | None = None


def record_updates(folder: Path, rank: int, count: int) -> None:
    """Start a recorder before the script, and give an unseeded script the same seed each time."""
    global running
    running = UpdateRecorder(folder, rank, count)
    random.seed(0)
    np.random.seed(0)
    watch_steps()
    watch_loaders()
    observed.on_batch = running.add_batch
    when_imported("torch", running.start)
