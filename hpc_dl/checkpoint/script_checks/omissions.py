"""Warn of what a training script omits, so that it would not resume as its author expects.

The checks run at a restore, after the first step, at saves and at the end. None communicates.
"""

import math
import sys
import weakref
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from hpc_dl.checkpoint.script_checks import replicas
from hpc_dl.checkpoint.script_checks.accumulation import Accumulation
from hpc_dl.checkpoint.script_checks.stages import check_trial
from hpc_dl.checkpoint.script_checks.untracked import (
    has_scheduler,
    untracked_optimizers,
    untracked_schedulers,
)
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.core import samplers
from hpc_dl.core.omissions import warn_of_omission
from hpc_dl.core.samplers import Sampler, SamplerUse, live_samplers
from hpc_dl.core.text import shortened
from hpc_dl.health.instrumentation import observed
from hpc_dl.world import Group

#: Options that choose an optimizer's kernels, and often follow the device.
_KERNEL_OPTIONS = ("foreach", "fused", "capturable", "differentiable")
#: The entries of a scheduler's state that follow from its steps, or from the optimizer's rates.
_SCHEDULER_PROGRESS = ("last_epoch", "_step_count", "_last_lr", "base_lrs")
#: The setting that carries `samplers.has_unsalted_seeds` over to the later starts of a run.
_UNSALTED = "unsalted_seeds"
#: The numeric options of each parameter group.
Groups = list[dict[str, Any]]


class OmissionChecks:
    """Compares what a script does with what it tracks, and with the run that it resumes.

    Args:
        tracked: The tracked objects.
        group: The ranks of the job.
        settings: Receives the script's settings, which the manifests record. The saved state cannot
            tell an edited learning rate from one that a schedule has changed.
        accumulation: Tells whether a save would lose gradients.
    """

    def __init__(
        self,
        tracked: TrackedObjects,
        group: Group,
        settings: dict[str, Any],
        accumulation: Accumulation,
    ):
        # A reference cycle would keep the model on its GPU until the garbage collector runs.
        self._tracked: TrackedObjects = weakref.proxy(tracked)
        self._accumulation: Accumulation = weakref.proxy(accumulation)
        tracked.check_state = self.check_state
        self._group = group
        self._settings = settings
        # Values are replaced and never modified, because a background save may be reading them.
        settings.update(optimizers={}, batches={}, rates={}, schedulers={})
        settings[_UNSALTED] = samplers.has_unsalted_seeds
        observed.optimizers.clear()  # Those of an earlier stage matter only if they step again.
        self.awaits_step = True
        """Whether no step has followed the start or the last restore."""
        self._saves_are_steps = False
        """Whether the last save has shown training, which a script need not report otherwise."""
        self._resumes = False
        self._scheduled: list[str] = []
        self._counted = weakref.WeakKeyDictionary({x: use.counted for x, use in live_samplers()})
        self._passes: dict[str, int] = {}
        """How many batches of each tracked sampler make a step."""
        self._restored_step = 0
        self._saved_settings: Mapping[str, Any] = {}
        self._restored_options: dict[str, Groups] = {}
        self._restored_schedules: dict[str, dict[str, str]] = {}
        self._restored_rates: dict[str, float] = {}

    def _warn(self, kind: str, message: str) -> None:
        warn_of_omission(kind, message, self._group.comm.rank)

    def after_track(self) -> None:
        """Record the options that the script has given to newly tracked optimizers."""
        self._settings["optimizers"] = self._describe_optimizers() | self._settings["optimizers"]
        self._settings["schedulers"] = self._describe_schedulers() | self._settings["schedulers"]

    def before_restore(self) -> None:
        """Record how the script has set up its optimizers."""
        if not self._resumes and self.awaits_step:
            self._resumes = True
            self._settings["rates"] = self._keras_rates()
            self._settings["optimizers"] = self._describe_optimizers()
            self._settings["schedulers"] = self._describe_schedulers()
            # A scheduler that is created later may be given the step, as `last_epoch`.
            self._scheduled = [k for k, x in self._tracked.optimizers().items() if has_scheduler(x)]

    def _describe_optimizers(self) -> dict[str, Any]:
        return {
            name: {"class": type(optimizer).__name__, "groups": _options_of(optimizer)}
            for name, optimizer in self._tracked.optimizers().items()
        }

    def _describe_schedulers(self) -> dict[str, dict[str, str]]:
        kind = getattr(sys.modules.get("torch.optim.lr_scheduler"), "LRScheduler", ())
        return {
            name: dict(_constants_of(thing.state_dict()))
            for name, thing in self._tracked.by_path().items()
            if isinstance(thing, kind)
        }

    def _keras_rates(self) -> dict[str, float]:
        """Return the learning rates of Keras optimizers, the only option that these restore."""
        module = sys.modules.get("hpc_dl.checkpoint.parts.on_keras")
        return {} if module is None else module.learning_rates(self._tracked.by_path())

    def after_restore(self, step: int, settings: Mapping[str, Any]) -> None:
        """Record what was loaded; ``settings`` are those of the run that saved it."""
        self.awaits_step = True
        self._restored_step = step
        self._saved_settings = settings
        # Checkpoints without any settings are older than hvd.DataLoader.
        samplers.has_unsalted_seeds = settings.get(_UNSALTED, bool(settings))
        self._counted.update({x: use.counted for x, use in live_samplers()})
        for name, optimizer in self._tracked.optimizers().items():
            self._restored_options[name] = _options_of(optimizer)
        self._restored_rates = self._keras_rates()
        self._restored_schedules = self._describe_schedulers()
        # Now, because the first step may fail on the other optimizer's state.
        for name, old, new in self._in_both_runs("optimizers"):
            keys = [[set(group) for group in x["groups"]] for x in (old, new)]
            # A wrapper has the keys of the optimizer within it, or none.
            if old["class"] != new["class"] and all(keys) and keys[0] != keys[1]:
                self._warn(
                    "overridden",
                    f"{name!r} has changed from {old['class']} to {new['class']}, but restore() "
                    f"has loaded the state and the learning rate of {old['class']} into it. To "
                    "change the optimizer, start a new run in another directory",
                )
                self._restored_options.pop(name, None)

    def _in_both_runs(self, kind: str) -> Iterator[tuple[str, Any, Any]]:
        """Yield the name of each object, with its settings in the checkpoint and in this run."""
        saved = self._saved_settings.get(kind, {})
        return ((k, saved[k], own) for k, own in self._settings[kind].items() if k in saved)

    def after_first_step(self, step: int, synchronised: bool) -> None:
        """Check that the script has continued from the restored state, with its own settings."""
        self.awaits_step = False
        # A step that is derived from the epoch may be lower after a resize, but is not the first.
        if step <= 1 < self._restored_step:
            self._warn(
                "position",
                f"restore() returned step {self._restored_step}, but the loop continues with step "
                f"{step}, so each restart trains all steps again. Start counting at "
                "`step = checkpoint.restore() or 0`",
            )
        for name, sampler, use in self._tracked_samplers():
            self._passes[name] = use.counted - self._counted.get(sampler, 0)
            if use.has_uneven_steps and use.is_mid_epoch and not synchronised:
                self._warn(
                    "remainder",
                    f"{name!r} gives some ranks one batch fewer, but all must call "
                    "checkpoint.step() equally often, or the job fails at the end of an epoch. "
                    "Pass remainder='drop' or 'pad' when you create it",
                )
        self._check_options()
        self._check_schedulers()
        self._check_keras_rates()
        self._check_batches()

    def _check_options(self) -> None:
        optimizers = self._tracked.optimizers()
        for name, old, new in self._in_both_runs("optimizers"):
            if name not in optimizers or name not in self._restored_options:
                continue
            restored, used = self._restored_options[name], _options_of(optimizers[name])
            # The script may have set an option again since, as a hand-written schedule does.
            edits = {
                f"{key} from {before[key]} to {value}": None
                for before, wanted, loaded, now in zip(
                    old["groups"], new["groups"], restored, used, strict=False
                )
                for key, value in wanted.items()
                if before.get(key, value) != value and loaded.get(key) == now.get(key) != value
                if key != "lr" or "initial_lr" not in wanted
            }
            if edits:
                scheduler = " (and scheduler.base_lrs)" if name in self._scheduled else ""
                self._warn(
                    "overridden",
                    f"the script has changed {shortened(list(edits))}, but {name!r} trains with "
                    f"the checkpoint's values. Set the new ones{scheduler} after restore(), with "
                    "`for group in optimizer.param_groups: group[option] = value`, or start a new "
                    "run in another directory",
                )

    def _check_schedulers(self) -> None:
        used = self._describe_schedulers()
        for name, old, new in self._in_both_runs("schedulers"):
            loaded = self._restored_schedules.get(name, {})
            now = used.get(name, {})
            edits = [
                f"{key} from {old[key]} to {value}"
                for key, value in new.items()
                if key in old and old[key] == loaded.get(key) == now.get(key) != value
            ]
            if edits:
                self._warn(
                    "overridden",
                    f"the script has changed {shortened(edits)}, but {name!r} continues the "
                    "checkpoint's schedule. Start a new run in another directory. A run that is to "
                    "be extended can use a LambdaLR, whose function always comes from the script",
                )

    def _check_keras_rates(self) -> None:
        for name, old, new in self._in_both_runs("rates"):
            loaded = self._restored_rates.get(name, new)
            if new not in (old, loaded) and self._keras_rates().get(name) == loaded:
                self._warn(
                    "overridden",
                    f"the script has changed the learning rate from {old:g} to {new:g}, but "
                    f"{name!r} trains with the checkpoint's {loaded:g}. Set "
                    "optimizer.learning_rate after restore() or in a callback's on_epoch_begin, "
                    "or start a new run in another directory",
                )

    def _check_batches(self) -> None:
        self._record_batches()
        for name, old, new in self._in_both_runs("batches"):
            if old.get("has_budget") != new["has_budget"]:
                continue  # A budget cannot be compared with a number of samples.
            # The script may compensate with its batch size, or with gradient accumulation.
            before, now = old["batch"] * old["passes"], new["batch"] * new["passes"]
            if old["ranks"] != new["ranks"] and old["batch"] != new["batch"] and before != now:
                schedule = ", but the scheduler keeps its old constants" if self._scheduled else ""
                self._warn(
                    "batch",
                    f"the global batch of {name!r} has changed from {old['batch']} to "
                    f"{new['batch']} with the number of ranks. The steps per epoch change with "
                    f"it{schedule}. To keep it, divide the batch size or budget by the number of "
                    "ranks, or pass global_batch=True to the ShardedSampler",
                )

    def _record_batches(self) -> None:
        self._settings["batches"] = {
            name: {
                "ranks": sampler.size,
                "batch": use.global_batch,
                "has_budget": use.has_budget,
                "passes": self._passes[name],
            }
            for name, sampler, use in self._tracked_samplers()
            if self._passes.get(name)  # Otherwise it is for validation.
        }

    def _tracked_samplers(self) -> list[tuple[str, Sampler, SamplerUse]]:
        names = {id(thing): name for name, thing in self._tracked.by_path().items()}
        names |= {id(loader._sampler): names[id(loader)] for loader in self._tracked.loaders()}
        return [(names[id(x)], x, use) for x, use in live_samplers() if id(x) in names]

    def check_state(self, state: Mapping[str, Any]) -> None:
        """Name what is missing from a state that is about to be saved."""
        self._record_batches()  # The ranks of an elastic job may have changed.
        self._settings[_UNSALTED] = samplers.has_unsalted_seeds
        if self._group.comm.rank != 0:
            return
        for message in (
            *untracked_optimizers(self._tracked, state, self._resumes),
            *untracked_schedulers(self._tracked, state, self._scheduled),
        ):
            self._warn("untracked", message)
        for name, optimizer in self._tracked.optimizers().items():
            initial = self._settings["optimizers"].get(name, {}).get("groups")
            if self._resumes and initial and len(optimizer.param_groups) > len(initial):
                self._warn(
                    "groups",
                    f"add_param_group() has extended {name!r} since restore(), so a restart cannot "
                    "load this checkpoint. Create all groups before restore(), and freeze those "
                    "that begin later with requires_grad_(epoch >= first_epoch) in every epoch",
                )
        used = [use for x, use in live_samplers() if use.counted > self._counted.get(x, 0)]
        # Beside a sampler that is saved, another one may be for validation.
        is_saved = any(use.is_managed for use in used)
        if self._resumes and not is_saved and any(use.is_mid_epoch for use in used):
            self._warn(
                "untracked",
                "the ShardedSampler of the training loop is not tracked, so a resumed run repeats "
                "its batches. Add checkpoint.track(sampler=sampler) before restore(), or "
                "checkpoint.track(loader=loader) for an hvd.DataLoader",
            )

    def check_count(self) -> None:
        """Check that a ``save()`` without a step stores the number of completed steps."""
        # A loop over a loader resumes from the loader's position instead.
        if self._accumulation.has_uncounted_step() and not self._tracked.loaders():
            self._warn(
                "count",
                "checkpoint.save() follows training that checkpoint.step() has not counted, so "
                "restore() will return too low a step. Call step() before save(), or pass the "
                "number of completed steps",
            )

    def review_save(self) -> Callable[[Container[str]], None] | None:
        """Return a function that checks the tensors which the next save finds to differ."""
        # Before the first step, the script may not have broadcast its models yet.
        if self._group.comm.rank != 0 or (self.awaits_step and not self._saves_are_steps):
            return None
        modules = replicas.unguarded_parameters(self._tracked)
        return partial(replicas.warn_of_differences, modules) if modules else None

    def before_save(self, step: int, directory: Path) -> None:
        """Check that a save is no earlier trial's result, and that it loses no gradients."""
        is_untrained = self.awaits_step and step == self._restored_step
        self._saves_are_steps = not is_untrained
        first = next((x for _, x in self._tracked.named_parameters()), None)
        if first is not None:
            check_trial(directory, first, step if is_untrained else 0, self._group.comm.rank)
        if self._group.comm.rank == 0 and self._accumulation.is_under_way():
            self._warn(
                "accumulation",
                "this checkpoint lacks the gradients that were accumulated since the last update, "
                "so a run that resumes from it loses those batches. Call optimizer.step() before "
                "checkpoint.save(), and after the last batch",
            )

    def before_stop(self, loses_gradients: bool) -> None:
        """Check that a stop loses no gradients; the ranks may have agreed already that it does."""
        if self._group.comm.rank == 0 and (loses_gradients or self._accumulation.is_under_way()):
            self._warn(
                "accumulation",
                "the stop cannot wait any longer for an update, so the gradients that were "
                "accumulated since the last one are lost, and a resumed run lacks those batches. "
                "To avoid that, call checkpoint.step() only after optimizer.step()",
            )

    def at_end(self, step: int, saved: int | None) -> None:
        """Check that the last step of a run that ends normally has been saved."""
        if not self.awaits_step and step > (saved or 0):
            kept = "has saved nothing" if saved is None else f"the last save was of step {saved}"
            self._warn(
                "unsaved",
                f"training has ended after step {step}, but {kept}. Closing a Checkpointer does "
                "not save: add checkpoint.save() or checkpoint.save(step) after the loop",
            )


def _options_of(optimizer: Any) -> Groups:
    """Return the numeric options as JSON. Tensors are left out: reading one waits for its GPU."""
    return [
        {
            key: list(value) if isinstance(value, tuple) else value
            for key, value in group.items()
            if isinstance(key, str) and key not in _KERNEL_OPTIONS and _is_numeric(value)
        }
        for group in getattr(optimizer, "param_groups", ())
    ]


def _constants_of(state: object, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield the numbers and strings in a scheduler's state, and in those of its inner ones."""
    if isinstance(state, Counter):  # MultiStepLR's milestones
        state = sorted(state.elements())
    if isinstance(state, dict):
        for key, value in state.items():
            if key not in _SCHEDULER_PROGRESS:
                yield from _constants_of(value, f"{path}.{key}".lstrip("."))
    elif isinstance(state, list | tuple):
        if all(isinstance(x, int | float) for x in state):
            yield path, f"[{shortened([str(x) for x in state])}]"
        else:
            yield from _constants_of(dict(enumerate(state)), path)
    elif isinstance(state, int | float | str):
        yield path, str(state)


def _is_numeric(value: object) -> bool:
    values = value if isinstance(value, tuple) else [value]
    return all(isinstance(x, int | float) and math.isfinite(x) for x in values)
