"""The state of a Trainer as parts of a checkpoint, and the order in which it is restored.

Lightning's own ``dump_checkpoint`` and ``restore_*`` methods handle the model, the data module,
callbacks, loops, schedulers and the precision plugin. Optimizers use the `Checkpointer`'s own
format, which includes each rank's compression state.
"""

import copy
import logging
import math
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import PurePath
from typing import Any

import torch

from hpc_dl.checkpoint.divergence.buffers import BufferSlot, buffer_slots
from hpc_dl.checkpoint.divergence.unsaved_state import remove_param_groups
from hpc_dl.checkpoint.parts import Part, generators, part_of
from hpc_dl.checkpoint.parts.on_torch import loading_any_names
from hpc_dl.core.text import plural
from hpc_dl.runs.experiment import Decision
from hpc_dl.torch.lightning.best_files import BestFiles
from hpc_dl.torch.lightning.hidden_state import LIBRARIES
from hpc_dl.torch.lightning.loaders import TrainLoaders
from hpc_dl.torch.lightning.metrics import EpochMetrics
from hpc_dl.torch.lightning.migration import migrate
from hpc_dl.torch.lightning.objects import decode, encode
from hpc_dl.torch.lightning.package import is_a
from hpc_dl.torch.lightning.unsaved_tensors import CarriedGradients, TensorAttributes
from hpc_dl.torch.trainer_constants import TrainerConstants
from hpc_dl.training.compiled_names import uncompiled_keys, uncompiled_name

log = logging.getLogger("hpc_dl")

#: Entries of Lightning's checkpoint whose objects the script creates again at every start.
_RECREATED = ("hyper_parameters", "hparams_", "datamodule_h", "lr_schedulers")
_BATCHES = "epoch_loop.batch_progress"


class OptimizersPart:
    """A Trainer's optimizers, which do not exist yet when the checkpoint is read."""

    averages_residuals = True

    def __init__(self, trainer: Any):
        self._trainer = trainer
        self._state: Any = {}
        self._rank_states: tuple[Sequence[Any], int, int] = ((), 0, 1)

    def _part(self) -> Part:
        return part_of("optimizers", list(self._trainer.optimizers))

    def state(self) -> Any:
        """Return the state of each optimizer."""
        return self._part().state()

    def rank_state(self) -> Any:
        """Return this rank's compression state."""
        return self._part().rank_state()

    def load(self, state: Any) -> None:
        """Keep the state for `apply`."""
        self._state = state

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        """Keep the per-rank states for `apply`."""
        self._rank_states = states, rank, size

    @property
    def has_all_groups(self) -> bool:
        """Whether the optimizers have as many parameter groups as the saved ones."""
        saved = [len(state["shapes"]) for state in self._state.values()]
        return saved == [len(optimizer.param_groups) for optimizer in self._trainer.optimizers]

    def apply(self) -> None:
        """Load the optimizers."""
        part = self._part()
        part.load(self._state)
        part.load_rank_states(*self._rank_states)

    def release(self) -> None:
        """Free the saved state."""
        self._state = {}
        self._rank_states = ((), 0, 1)


class TrainerPart:
    """The state of a Trainer except for its optimizers. It is saved between batches or epochs.

    `load` only keeps the state. `restore_modules`, `start_training` and, within an epoch,
    `restore_epoch` apply it as the Trainer reaches the respective point.
    """

    #: A rehearsal skips the notes on how to resume, which differ between a first and a later start.
    _not_compared = (
        "loaders|metrics|attributes|constants"
        "|lightning/(loops|hyper_parameters|callbacks/(ModelCheckpoint|Timer).*)"
    )

    def __init__(self, trainer: Any, replay: bool = False):
        self._trainer = trainer
        self._connector = trainer._checkpoint_connector
        self._loop = trainer.fit_loop
        self._warned: set[str] = set()
        self.optimizers = OptimizersPart(trainer)
        self.loaders = TrainLoaders(trainer, replay, self._warn_of_difference)
        self.metrics = EpochMetrics(trainer)
        self.best_files = BestFiles(trainer)
        self.gradients = CarriedGradients(trainer, self._warn_of_difference)
        self._tensors = TensorAttributes(trainer, self._warn_of_difference)
        self.saved: Mapping[str, Any] = {}
        """The state that was read, until training has resumed."""
        self.decision = Decision()
        """The relation between this start and `saved`."""
        self._constants: TrainerConstants | None = None
        self._rank_states: Sequence[Any] = ()
        self._rank = 0
        self._is_reading = False
        self._generators: Any = None
        self._weights: dict[str, Any] = {}
        self._initial_modes: dict[str, bool] = {}
        self._initial_attributes: dict[str, Any] = {}
        self._saved_attributes: dict[str, Any] = {}
        self._groups_before_epoch: list[int] = []
        self._initial_groups: list[int] = []

    def _warn(self, message: str) -> None:
        if self._trainer.is_global_zero and message not in self._warned:
            self._warned.add(message)
            log.warning("%s", message)

    def _warn_of_difference(self, reason: str) -> None:
        self._warn(f"the resumed run may differ from an uninterrupted one: {reason}")

    # --- saving ---------------------------------------------------------------------------

    @property
    def tracked_model(self) -> torch.nn.Module:
        """The module whose attributes a rollback restores."""
        module: torch.nn.Module = self._trainer.lightning_module
        return module

    def _weights_being_read(self) -> Mapping[str, Any]:
        is_read = self._is_reading and self.saved
        return uncompiled_keys(self.saved["lightning"].get("state_dict", {})) if is_read else {}

    def buffer_slots(self, prefix: str) -> Iterator[BufferSlot]:
        """Yield the buffers to check for NaN; while a checkpoint is read, its own values."""
        saved = self._weights_being_read()
        for path, holder, key in buffer_slots(self.tracked_model):
            name = uncompiled_name(path)
            if isinstance(saved.get(name), torch.Tensor):
                yield BufferSlot(prefix + name, saved, name)
            else:
                yield BufferSlot(prefix + name, holder, key)

    def _parameters(self) -> dict[str, torch.nn.Parameter]:
        return uncompiled_keys(dict(self.tracked_model.named_parameters()))

    def named_parameters(self) -> Iterator[tuple[str, Any]]:
        """Yield the parameters to check for NaN; while a checkpoint is read, its own values."""
        saved = self._weights_being_read()
        for name, p in self._parameters().items():
            value: Any = saved.get(name)
            is_saved = isinstance(value, torch.Tensor) and value.is_floating_point()
            yield name, torch.nn.Parameter(value, p.requires_grad) if is_saved else p

    def start_epoch(self) -> None:
        """Record which parameter groups exist before the hooks of an epoch add any."""
        self._groups_before_epoch = [len(x.param_groups) for x in self._trainer.optimizers]

    def state(self) -> dict[str, Any]:
        """Return Lightning's checkpoint, and the training state that it leaves out."""
        trainer = self._trainer
        dumped = self._connector.dump_checkpoint(weights_only=False)
        self.best_files.note_checkpoint()
        dumped.pop("hpc_dl_run", None)  # A submitted job adds it, but the manifest names the run.
        dumped["optimizer_states"] = []
        dumped["loops"]["fit_loop"]["state_dict"].pop("combined_loader", None)  # It is per rank.
        names = {id(p): name for name, p in self._parameters().items()}
        modes = {key: getattr(owner, name) for key, owner, name in self._modes()}
        # A run that has reached `max_time` continues if the limit is raised.
        timers = [x.time_remaining() for x in trainer.callbacks if is_a(x, "Timer")]
        timed_out = any(left is not None and left <= 0 for left in timers)
        return {
            "lightning": self._encode(dumped),
            "ranks": trainer.world_size,
            "constants": self._constants.describe() if self._constants else "",
            "should_stop": bool(trainer.should_stop) and not timed_out,
            "modes": {k: v for k, v in modes.items() if self._initial_modes.get(k) != v},
            "groups": [
                [[names.get(id(p)) for p in group["params"]] for group in optimizer.param_groups]
                for optimizer in trainer.optimizers
            ],
            "groups_before_epoch": self._groups_before_epoch,
            "attributes": {
                name: value
                for name, value in self._attributes().items()
                if value != self._initial_attributes.get(name, 0)
            },
        }

    def rank_state(self) -> dict[str, Any]:
        """Return this rank's position in the data, its metrics, and its tensor attributes."""
        epochs = self._loop.epoch_progress.current
        loaders = self.loaders.state(within_epoch=epochs.started > epochs.processed)
        unsaved = {"tensors": self._tensors.state(), "gradients": self.gradients.state()}
        return self._encode({"loaders": loaders, "metrics": self.metrics.state(), **unsaved})

    def _encode(self, state: Mapping[str, Any]) -> dict[str, Any]:
        left_out: list[str] = []
        encoded = encode(state, left_out)
        for entry in left_out:
            if not entry.startswith(_RECREATED):
                self._warn(
                    f"checkpoints leave out {entry}, so a resumed run will not have it; store "
                    "tensors, numbers, strings, or containers or dataclasses of these instead"
                )
        return encoded

    def _modes(self) -> Iterator[tuple[str, Any, str]]:
        """Yield the flags that fine-tuning changes, as (key, owner, attribute)."""
        for name, p in self._parameters().items():
            yield f"{name}.requires_grad", p, "requires_grad"
        for name, module in uncompiled_keys(dict(self.tracked_model.named_modules())).items():
            for flag in ("training", "track_running_stats"):
                if hasattr(module, flag):
                    yield f"{name}.{flag}", module, flag

    def _attributes(self) -> dict[str, float]:
        """Return the numbers, and the lengths of containers, in the user's module and callbacks."""
        found = {}
        for owner in (self._trainer.lightning_module, *self._trainer.callbacks):
            if type(owner).__module__.partition(".")[0] in LIBRARIES:
                continue
            for name, value in vars(owner).items():
                is_container = isinstance(value, list | dict | set | deque)
                if not name.startswith("_") and (is_container or type(value) in (int, float)):
                    found[f"{type(owner).__name__}.{name}"] = len(value) if is_container else value
        return found

    def warn_of_lost_attributes(self) -> None:
        """Name the attributes that training had changed, and that are back at their first value."""
        saved, self._saved_attributes = self._saved_attributes, {}
        now, initial = self._attributes(), self._initial_attributes
        owners = {
            type(x).__name__ for x in (self._trainer.lightning_module, *self._trainer.callbacks)
        }
        lost = [
            name
            for name, value in saved.items()
            if name.partition(".")[0] in owners
            and value != now.get(name, 0)
            and now.get(name, 0) in (0, initial.get(name))
        ]
        if lost:
            self._warn_of_difference(
                f"training had changed {', '.join(lost)}, which checkpoints do not include; if it "
                "affects the results, save it in on_save_checkpoint or a callback's state_dict"
            )

    # --- reading --------------------------------------------------------------------------

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Context for ``Checkpointer.restore``, which postpones the restored RNG state.

        The script must see the same random numbers during its setup as at its first start, for
        example to split its data in the same way.
        """
        self._initial_attributes = self._attributes()
        before, self._is_reading = generators().rank_state(), True
        try:
            yield
        finally:
            self._is_reading, self._generators = False, generators().rank_state()
            generators().load_rank_states([before], 0, 1)
        if self.saved:
            self.saved, self._rank_states = migrate(
                self.saved, self._rank_states, self._warn_of_difference
            )

    def load(self, state: Mapping[str, Any]) -> None:
        """Keep the state until the Trainer is ready for it."""
        self.saved = state

    def load_rank_states(self, states: Sequence[Any], rank: int, size: int) -> None:
        """Keep the per-rank states until the Trainer is ready for them."""
        self._rank_states = states
        self._rank = rank

    # --- restoring ------------------------------------------------------------------------

    @property
    def _is_resized(self) -> bool:
        return bool(self.saved["ranks"] != self._trainer.world_size)

    @property
    def is_within_epoch(self) -> bool:
        """Whether the checkpoint that was read continues an epoch whose start hooks have run."""
        epochs = self.saved["lightning"]["loops"]["fit_loop"]["epoch_progress"]["current"]
        return bool(epochs["started"] > epochs["processed"])

    @contextmanager
    def _loaded(self) -> Iterator[dict[str, Any]]:
        """Give Lightning a fresh copy of its checkpoint, since hooks may modify it."""
        saved = self.saved["lightning"]
        checkpoint = decode({key: value for key, value in saved.items() if key != "state_dict"})
        weights = saved.get("state_dict", {}).items()
        checkpoint["state_dict"] = {k: v if torch.is_tensor(v) else decode(v) for k, v in weights}
        checkpoint["optimizer_states"] = []
        _keep_best_models(self._trainer, checkpoint.get("callbacks", {}))
        self._connector._loaded_checkpoint = checkpoint
        try:
            with loading_any_names(self.tracked_model):  # after `on_load_checkpoint`
                yield checkpoint
        finally:
            self._connector._loaded_checkpoint = {}

    def rewind(self) -> None:
        """Undo the changes of training that loading a checkpoint does not, before a rollback."""
        trainer = self._trainer
        epoch_loop = self._loop.epoch_loop
        trainer.should_stop = False
        for progress in (
            self._loop.epoch_progress,
            epoch_loop.batch_progress,
            epoch_loop.automatic_optimization.optim_progress,
            epoch_loop.manual_optimization.optim_step_progress,
        ):
            progress.reset()
        self.metrics.results.clear()
        trainer._logger_connector.reset_metrics()
        for key, owner, name in self._modes():
            setattr(owner, name, self._initial_modes.get(key, getattr(owner, name)))
        for optimizer, count in zip(trainer.optimizers, self._initial_groups, strict=False):
            if hasattr(optimizer, "_synchronizer"):  # An exception may have interrupted its step.
                optimizer._synchronizer.discard_step()
            optimizer.zero_grad()
            remove_param_groups(optimizer, count)

    def restore_modules(self) -> None:
        """Restore the model, data module and callbacks, where Lightning does for ``ckpt_path``."""
        with self._loaded() as checkpoint:
            self._connector.restore_model()
            self._connector.restore_datamodule()
            self._connector.restore_callbacks()
        self.best_files.note_checkpoint()
        self._weights = checkpoint["state_dict"]  # As `on_load_checkpoint` has left them.
        # As for `ckpt_path`, this skips the sanity check.
        self._loop.epoch_loop.val_loop.restarting = True

    def start_training(self, original: Callable[[], None]) -> None:
        """Wrap the ``on_train_start`` hooks, and restore the training state if there is one."""
        self._initial_modes = {key: getattr(owner, name) for key, owner, name in self._modes()}
        self._initial_groups = [len(x.param_groups) for x in self._trainer.optimizers]
        if self._constants is None:  # After a rollback, the objects no longer have the script's.
            self._constants = _constants_of(self._trainer)
        if not self.saved:
            original()
            self._tensors.start()
            return
        within_epoch = self.is_within_epoch
        self._restore_training(within_epoch)
        original()
        self._tensors.start()
        if self._trainer.should_stop and self._loop._can_stop_early:
            self._warn(
                f"the run had stopped early at step {self._trainer.global_step}, and does not "
                "continue; to train on, set trainer.should_stop = False in on_train_start"
            )
        if not within_epoch:
            self._reload_modules(hooks_ran=False)
            self.loaders.resume_between_epochs()
            self._finish()

    def _restore_training(self, within_epoch: bool) -> None:
        trainer = self._trainer
        saved = self.saved
        with self._loaded():
            self._connector.restore_training_state()
        _clear_restart_flags(self._loop)
        if within_epoch:  # The epoch starts again; see `restore_epoch`.
            for epochs in (self._loop.epoch_progress.total, self._loop.epoch_progress.current):
                epochs.ready = epochs.started = epochs.processed
        trainer.should_stop = trainer.strategy.broadcast(saved["should_stop"])
        self._add_groups(saved["groups_before_epoch"] if within_epoch else None)
        for callback in trainer.callbacks:
            # Its `on_train_end` reads this even if its last epoch ran before the restart.
            if is_a(callback, "StochasticWeightAveraging"):
                callback._accumulate_grad_batches = trainer.accumulate_grad_batches
        self._reload_modules(hooks_ran=False)
        if not within_epoch or self.optimizers.has_all_groups:
            self.optimizers.apply()
        states = [decode(state["loaders"]) for state in self._rank_states]
        self.loaders.load(states, self._rank, self._is_resized)
        if not within_epoch:
            return
        if self._is_resized and "loader" not in self.decision.may_change:
            self.loaders.check_resize(saved["ranks"])
        # The hooks of the epoch may read the latest values.
        self.metrics.load(decode(self._own["metrics"]))
        if self._is_resized:
            self._warn_of_difference(
                f"the checkpoint was saved within an epoch on {plural(saved['ranks'], 'rank')}, "
                f"and the job now has {trainer.world_size}, so some samples of this epoch may be "
                "repeated or skipped, and its metrics are approximate"
            )

    def repeat_epoch_hooks(self, original: Callable[[], None]) -> None:
        """Run the ``on_train_epoch_start`` hooks of an interrupted epoch again.

        They may set up things that no checkpoint has, such as the accumulation factor or a list for
        the epoch's outputs. Whatever they change in the saved state is then restored once more.
        """
        # `on_train_start` may have replaced the saved learning rates on purpose.
        rates = [copy.deepcopy(group.get("lr")) for group in self._groups()]
        self.start_epoch()
        keeps_rates = self.optimizers.has_all_groups
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "The provided params to be frozen already exist")
            original()
        self._reload_modules(hooks_ran=True)
        self._add_groups(None)
        self.optimizers.apply()
        for group, rate in zip(self._groups(), rates if keeps_rates else (), strict=False):
            if isinstance(group.get("lr"), torch.Tensor):
                group["lr"].copy_(torch.as_tensor(rate))
            elif rate is not None:
                group["lr"] = rate

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._trainer.optimizers for group in optimizer.param_groups]

    def _reload_modules(self, hooks_ran: bool) -> None:
        """Undo what hooks, and the strategy's broadcast from rank 0, did to the restored state."""
        module = self._trainer.lightning_module
        default: Any = next(k for k in type(module).__mro__ if k.__name__ == "ModelHooks")
        has_hook = type(module).on_train_epoch_start is not default.on_train_epoch_start
        with self._loaded() as checkpoint:
            if hooks_ran and has_hook:
                self._connector.restore_model()
            else:
                checkpoint["state_dict"] = self._weights
                self._trainer.strategy.load_model_state_dict(
                    checkpoint, strict=module.strict_loading
                )
            self._connector.restore_callbacks()
            if hooks_ran:
                self._connector.restore_datamodule()
                self._connector.restore_lr_schedulers()
        self._restore_modes()

    def restore_epoch(self, original: Callable[[Any], None], fetcher: Any) -> None:
        """Wrap the start of the epoch loop, and move it to the first batch that is not done."""
        epoch_loop = self._loop.epoch_loop
        epoch_loop._restarting = True  # The loop then leaves it to us to call `iter`.
        original(fetcher)
        loops = decode(self.saved["lightning"]["loops"]["fit_loop"])
        batches = loops[_BATCHES]
        done = batches["current"]["completed"]
        before, now = self.loaders.global_batches(self.saved["ranks"])
        if before != now:  # Keep the number of samples, rounded down to optimizer steps.
            done = done * before // now
            done = min(done, self._trainer.num_training_batches - 1)
            done -= done % self._trainer.accumulate_grad_batches
        batches["current"] = dict.fromkeys(batches["current"], done)
        batches["is_last_batch"] = False
        epoch_loop.load_state_dict(loops, prefix="epoch_loop.")
        _clear_restart_flags(self._loop)
        # Lightning resets the accumulators of metrics in what it takes for the first batch.
        self._trainer._logger_connector._first_loop_iter = False if done else None
        self.loaders.resume_within_epoch(done, is_rebatched=before != now)
        self._finish()

    def abandon_epoch(self) -> None:
        """Finish restoring, if training ends before the interrupted epoch continues."""
        self._add_groups(None)
        self.optimizers.apply()
        self._finish()

    @property
    def _own(self) -> Any:
        return self._rank_states[self._rank % len(self._rank_states)]

    def _finish(self) -> None:
        assert self._constants is not None
        trainer = self._trainer
        # A finished run has no place in the data to lose, so any job may load it.
        is_finished = self._loop.epoch_progress.current.processed == trainer.max_epochs or (
            trainer.should_stop and self._loop._can_stop_early
        )
        size = 0 if is_finished else self.saved["ranks"]
        self._constants.resume(self.saved["constants"], trainer.global_step, self.decision, size)
        self._saved_attributes = self.saved["attributes"]
        self.metrics.load(decode(self._own["metrics"]))
        self._tensors.load(decode(self._own["tensors"]))
        self.gradients.load(self._own["gradients"])
        generators().load_rank_states([self._generators], 0, 1)
        self.optimizers.release()
        self.saved = {}
        self._rank_states = ()
        self._weights = {}

    def _restore_modes(self) -> None:
        modes = uncompiled_keys(self.saved["modes"])
        for key, owner, name in self._modes():
            if key in modes:
                setattr(owner, name, modes[key])

    def _add_groups(self, counts: Sequence[int] | None) -> None:
        """Add the parameter groups that hooks had added, up to ``counts`` for each optimizer."""
        parameters = self._parameters()
        pairs = zip(self._trainer.optimizers, self.saved["groups"], strict=False)
        for number, (optimizer, groups) in enumerate(pairs):
            for names in groups[len(optimizer.param_groups) : counts[number] if counts else None]:
                found = [parameters.get(uncompiled_name(name or "")) for name in names]
                if any(p is None for p in found):
                    break  # Loading the optimizer reports the mismatch.
                optimizer.add_param_group({"params": found})


def _constants_of(trainer: Any) -> TrainerConstants:
    configs = trainer.lr_scheduler_configs
    # Under manual optimization, the script decides when a scheduler steps.
    is_manual = not trainer.lightning_module.automatic_optimization
    counts_steps = is_manual or any(x.interval == "step" for x in configs)
    batches = trainer.num_training_batches if counts_steps else math.inf
    schedulers = [x.scheduler for x in configs]
    steps = batches / trainer.accumulate_grad_batches
    return TrainerConstants(trainer.optimizers, schedulers, steps)


def _keep_best_models(trainer: Any, states: Mapping[str, Any]) -> None:
    """Let ``ModelCheckpoint`` load its scores although the logger has started a new version.

    It would drop them because its directory has changed, and take the next model for the best.
    """
    for callback in trainer.callbacks:
        state = states.get(callback.state_key) if is_a(callback, "ModelCheckpoint") else None
        if state and state.get("dirpath") and callback.dirpath:
            old, new = PurePath(state["dirpath"]), PurePath(callback.dirpath)
            if (old.parent.parent, old.name) == (new.parent.parent, new.name):
                state["dirpath"] = callback.dirpath


def _clear_restart_flags(loop: Any) -> None:
    """Turn off Lightning's corrections for checkpoints from the middle of a batch or a hook."""
    loop._restarting = loop._loaded_from_state_dict = loop._resuming_from_checkpoint = False
    for inner in vars(loop).values():
        if is_a(inner, "_Loop"):
            _clear_restart_flags(inner)
