"""Keep a checkpoint from overriding the constants of a script's optimizers and schedulers.

A saved state cannot tell an edited learning rate from one that a schedule has changed. Each
manifest therefore records the values with which the script created these objects.
"""

import copy
import json
import logging
import math
import sys
import warnings
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from hpc_dl.checkpoint.parts import part_of
from hpc_dl.checkpoint.script_checks.resume import Resume
from hpc_dl.checkpoint.script_checks.untracked import share_parameters
from hpc_dl.checkpoint.state.tracked import TrackedObjects
from hpc_dl.core.text import shortened
from hpc_dl.errors import CheckpointError
from hpc_dl.runs.experiment import FIT, Relation, how_to_accept
from hpc_dl.training.omissions import RESIZE_REFUSED, warn_of_omission

log = logging.getLogger("hpc_dl.checkpoint")

#: The entries of a manifest's settings that hold constants, each by the object's name.
_KINDS = ("optimizers", "schedulers", "rates")
#: Options that choose an optimizer's kernels, and often follow the device.
_KERNEL_OPTIONS = ("foreach", "fused", "capturable", "differentiable")
#: The entries of a scheduler's state that follow from its steps, or from the optimizer's rates.
_SCHEDULER_PROGRESS = ("last_epoch", "_step_count", "_last_lr", "base_lrs")
_TORCH_SCHEDULERS = "torch.optim.lr_scheduler"
_NEW_RUN = "start a new run in another directory"


class Change(NamedTuple):
    """A constant that the script has changed since the checkpoint. All fields are JSON."""

    kind: str
    owner: str
    """The name of the tracked object."""
    group: int
    key: str
    old: Any
    new: Any

    @property
    def name(self) -> str:
        """The name for ``may_change``, such as ``optimizer.lr``."""
        # The rate of a Keras model's own optimizer is also one of the settings of its ``fit``.
        if self.kind == "rates" and "/" in self.owner:
            return FIT
        return self._label

    @property
    def _label(self) -> str:
        key = [part for part in self.key.split(".") if not part.isdigit()][-1]
        return f"{self.owner}.{'lr' if key == 'initial_lr' else key.lstrip('_')}"

    def __str__(self) -> str:
        return f"{self._label} from {self.old} to {self.new}"


class Constants:
    """Compares the script's constants with those of a checkpoint, and applies accepted changes.

    Args:
        tracked: The tracked objects.
        settings: Receives the constants that are in effect, which the manifests record. Its values
            are replaced and never modified, because a background save may be reading them.
    """

    def __init__(self, tracked: TrackedObjects, settings: dict[str, Any]):
        self._tracked = tracked
        self._settings = settings
        self._own: dict[str, Any] = {kind: {} for kind in _KINDS}
        """The constants of this script."""
        self._initial_states: dict[str, Any] = {}
        """The state of each scheduler before the first restore."""
        settings.update(self._own)

    def record(self, size: int, replaces: bool) -> None:
        """Record the constants of newly tracked objects, or of all if this ``replaces`` them."""
        for kind, found in self._describe(with_keras=replaces).items():
            self._own[kind] = found if replaces else found | self._own[kind]
            self._settings[kind] = found if replaces else found | self._settings[kind]
        if replaces or "ranks" not in self._own:
            self._own["ranks"] = self._settings["ranks"] = size
        if replaces:
            self._initial_states = {
                name: copy.deepcopy(part_of(name, scheduler).state())
                for name, scheduler in self._tracked.schedulers().items()
            }

    def extended_optimizers(self) -> Iterator[str]:
        """Yield the optimizers that have gained a parameter group since they were recorded."""
        for name, optimizer in self._tracked.optimizers().items():
            initial = self._own["optimizers"].get(name, {}).get("groups")
            if initial and len(optimizer.param_groups) > len(initial):
                yield name

    def _describe(self, with_keras: bool = True) -> dict[str, Any]:
        rates = self._keras_rates() if with_keras else {}
        return {
            "optimizers": {
                name: {"class": type(optimizer).__name__, "groups": _options_of(optimizer)}
                for name, optimizer in self._tracked.optimizers().items()
            },
            "schedulers": {
                name: dict(_constants_of(scheduler.state_dict()))
                for name, scheduler in self._tracked.schedulers().items()
            },
            "rates": {name: float(variable.numpy()) for name, variable in rates.items()},
        }

    def _keras_rates(self) -> dict[str, Any]:
        """Return the rate variables of Keras optimizers, the only option that these restore."""
        module = sys.modules.get("hpc_dl.checkpoint.parts.on_keras")
        return {} if module is None else module.learning_rates(self._tracked.by_path())

    # --- comparing ------------------------------------------------------------------------

    def review(self, resume: Resume, batch_advice: str = "") -> list[Change]:
        """Return the changes to `apply` to the objects, which have loaded the checkpoint.

        Args:
            resume: The checkpoint, and what the user accepts.
            batch_advice: How to keep the steps per epoch, if a trainer has found them changed.

        Raises:
            CheckpointError: A change is not accepted or cannot be applied, or a schedule would
                lose its place in the data.
        """
        decision = resume.decision
        self._check_classes(resume.settings)
        recorded_size = resume.settings.get("ranks", resume.saved_size)
        ratio = self._own["ranks"] / recorded_size
        changes = [x for x in self._changes(resume.settings) if not _follows_size(x, ratio)]
        self._check_places(resume, changes, batch_advice)
        if decision.start is Relation.ACCEPTED:  # The old function has set the next rate.
            for name, scheduler in self._tracked.schedulers().items():
                changes += [x for x in _function_changes(name, scheduler) if not self._obstacle(x)]
        if not changes:
            return []
        listed = shortened(list(dict.fromkeys(map(str, changes))))
        refused = list(dict.fromkeys(x.name for x in changes if not decision.accepts(x.name)))
        if refused and (decision.start is Relation.RESTART or (resume.is_elastic and ratio != 1)):
            message = f"the script has changed {listed}, but a restart keeps the saved values"
            warn_of_omission("overridden", message, rank=0)
            return []
        if refused and decision.start is not Relation.ACCEPTED:
            raise CheckpointError(
                f"the script has changed {listed} since this checkpoint was saved. For another "
                f"experiment, use another directory. To continue with the new values, "
                f"{how_to_accept(refused)}"
            )
        for change in changes:
            if obstacle := self._obstacle(change):
                raise CheckpointError(
                    f"the script has changed {change}, which cannot take effect because "
                    f"{obstacle}. Restore the former value, or {_NEW_RUN}"
                )
        log.info("continuing with the script's values: %s", listed)
        return changes

    def _check_classes(self, saved: Mapping[str, Any]) -> None:
        for name, new in self._own["optimizers"].items():
            old = saved.get("optimizers", {}).get(name, new)
            keys = [[set(group) for group in x["groups"]] for x in (old, new)]
            # A wrapper has the keys of the optimizer within it, or none.
            if old["class"] != new["class"] and all(keys) and keys[0] != keys[1]:
                raise CheckpointError(
                    f"{name!r} has changed from {old['class']} to {new['class']}, which cannot use "
                    f"the saved state. To change the optimizer, {_NEW_RUN}; "
                    "hpc_dl.checkpoint.load() gives it the weights of this one"
                )

    def _changes(self, saved: Mapping[str, Any]) -> Iterator[Change]:
        """Yield the constants that differ from the saved ones, and that the restore has lost."""
        old = dict(_flattened(saved))
        loaded = dict(_flattened(self._describe()))
        for place, new in _flattened(self._own):
            if place in old and new not in (old[place], loaded.get(place, new)):
                yield Change(*place, old[place], new)

    def _check_places(self, resume: Resume, changes: Sequence[Change], advice: str) -> None:
        """Refuse a schedule that counts steps, if both it and the steps per epoch have changed."""
        samplers = self._tracked.samplers()
        batches = [
            (samplers[name], old["batch"], use.global_batch)
            for name, old in resume.settings.get("batches", {}).items()
            if name in samplers
            if old.get("has_budget") == (use := samplers[name]._use()).has_budget
        ]
        resized = [(sampler, old, new) for sampler, old, new in batches if old != new]
        if not (resized or advice) and (batches or resume.saved_size == resume.size):
            return
        for name, scheduler in self._tracked.schedulers().items():
            steps = _steps_of(scheduler)
            if resized and steps <= resized[0][0].epoch + 1 and steps < resume.step:
                continue  # It counts epochs.
            own = [x for x in changes if x.kind == "schedulers" and x.owner == name]
            own += _function_changes(name, scheduler)
            if refused := [x for x in own if not resume.accepts_loss(x.name)]:
                is_resized = resume.saved_size != resume.size
                cause = RESIZE_REFUSED if is_resized else "the batch size has changed"
                advice = advice or _batch_advice(resume, resized)
                raise CheckpointError(
                    f"{cause}: with other steps per epoch, the schedule would lose its place in "
                    f"the data ({shortened(refused)}). {advice}. To continue the new schedule at "
                    "the old step number instead, "
                    f"{how_to_accept(list(dict.fromkeys(x.name for x in refused)))}"
                )

    def _obstacle(self, change: Change) -> str:
        """Return why a change cannot be applied, or an empty string."""
        if change.kind == "rates":
            return ""
        if change.kind == "optimizers" and isinstance(change.new, bool):
            return "it selects another algorithm than that of the saved state"
        if change.kind == "optimizers" and not change.key.endswith("lr"):
            return ""
        drivers = self._drivers(self._optimizer_of(change))
        if len(drivers) > 1:
            return f"several objects set the learning rate ({shortened(list(drivers))})"
        for name, driver in drivers.items():
            # The arguments of any other ``step`` are unknown, so it cannot be replayed.
            step = getattr(type(driver), "step", None)
            if name not in self._initial_states or step.__module__ != _TORCH_SCHEDULERS:
                return f"{name!r} does not take its steps like torch's schedulers"
        return ""

    def _optimizer_of(self, change: Change) -> Any:
        if change.kind == "schedulers":
            return self._tracked.schedulers()[change.owner].optimizer
        return self._tracked.optimizers()[change.owner]

    def _drivers(self, optimizer: Any) -> dict[str, Any]:
        """Return the tracked schedulers of an optimizer, including those of other libraries."""
        things = self._tracked.by_path() | self._tracked.schedulers()
        optimizers = self._tracked.optimizers()
        return {
            name: thing
            for name, thing in things.items()
            if name not in optimizers and hasattr(thing, "step")
            if share_parameters(getattr(thing, "optimizer", None), optimizer)
        }

    # --- applying -------------------------------------------------------------------------

    def apply(self, resume: Resume, changes: Sequence[Change]) -> None:
        """Put the result of `review` into effect, and record the constants that now hold."""
        if not changes:
            for kind in _KINDS:
                self._settings[kind] = self._settings[kind] | resume.settings.get(kind, {})
            self._settings["ranks"] = resume.settings.get("ranks", resume.saved_size)
            return
        self._settings.update(self._own)
        plateau = getattr(sys.modules.get(_TORCH_SCHEDULERS), "ReduceLROnPlateau", ())
        replayed: dict[str, Any] = {}
        for change in changes:
            if change.kind == "rates":
                variable = self._keras_rates()[change.owner]
                variable.assign(_rescaled(float(variable.numpy()), change))
                continue
            drivers = self._drivers(self._optimizer_of(change))
            replayable = {k: x for k, x in drivers.items() if not isinstance(x, plateau)}
            if change.kind == "schedulers" or change.key.endswith("lr"):
                replayed |= replayable
            if change.kind == "optimizers":
                self._set_option(change)
            elif not replayable:
                key = change.key.partition(".")[0]
                initial = self._initial_states[change.owner]["state"][key]
                setattr(drivers[change.owner], key, copy.deepcopy(initial))
        for name, scheduler in replayed.items():
            self._replay(name, scheduler)

    def _set_option(self, change: Change) -> None:
        groups = self._tracked.optimizers()[change.owner].param_groups
        for group in groups[change.group : change.group + 1]:  # A pipeline stage may have fewer.
            if change.key != "lr":
                _assign(group, change.key, change.new)
            if change.key in ("lr", "initial_lr"):
                _assign(group, "lr", _rescaled(float(group["lr"]), change))

    def _replay(self, name: str, scheduler: Any) -> None:
        """Advance the script's own schedule to the restored position.

        Most schedulers derive each rate from the previous one, so new constants alone do not do.
        """
        steps = _steps_of(scheduler)
        part_of(name, scheduler).load(self._initial_states[name])
        for owner, optimizer in self._tracked.optimizers().items():
            if share_parameters(optimizer, scheduler.optimizer):
                initial = self._own["optimizers"][owner]["groups"]
                for group, options in zip(optimizer.param_groups, initial, strict=False):
                    for key in (key for key in options if key.endswith("lr")):
                        _assign(group, key, options[key])
        try:
            with warnings.catch_warnings(action="ignore"):  # No optimizer step precedes these.
                for _ in range(steps - _steps_of(scheduler)):
                    scheduler.step()
        except ValueError as error:
            raise CheckpointError(
                f"the script's schedule {name!r} cannot reach the restored step {steps} ({error}). "
                f"Make it longer, or {_NEW_RUN}"
            ) from error


def _flattened(settings: Mapping[str, Any]) -> Iterator[tuple[tuple[str, str, int, str], Any]]:
    """Yield each constant with the first four fields of its `Change`."""
    for name, optimizer in settings.get("optimizers", {}).items():
        for number, group in enumerate(optimizer["groups"]):
            for key, value in group.items():
                if key != "lr" or "initial_lr" not in group:  # A scheduler has replaced it.
                    yield ("optimizers", name, number, key), value
    for name, constants in settings.get("schedulers", {}).items():
        for key, text in constants.items():
            try:
                yield ("schedulers", name, 0, key), json.loads(text)
            except ValueError:
                if not text.endswith(" more]"):  # Stored runs may have abridged a long list.
                    yield ("schedulers", name, 0, key), text
    for name, rate in settings.get("rates", {}).items():
        yield ("rates", name, 0, "learning_rate"), rate


def _follows_size(change: Change, ratio: float) -> bool:
    """Return whether a rate has been scaled with the world size, or with its square root."""
    olds, news = ([x] if not isinstance(x, list) else x for x in (change.old, change.new))
    if len(olds) != len(news) or not all(isinstance(x, float) for x in olds + news):
        return False
    return ratio != 1 and any(
        all(math.isclose(a * factor, b, rel_tol=1e-5) for a, b in zip(olds, news, strict=True))
        for factor in (ratio, math.sqrt(ratio))
    )


def _function_changes(name: str, scheduler: Any) -> Iterator[Change]:
    """Yield a change if the function of a ``LambdaLR`` does not reproduce the restored rate."""
    for inner in getattr(scheduler, "_schedulers", ()):
        yield from _function_changes(name, inner)
    if not isinstance(scheduler, sys.modules[_TORCH_SCHEDULERS].LambdaLR):
        return
    step = scheduler.last_epoch
    groups = zip(scheduler.lr_lambdas, scheduler.base_lrs, scheduler.get_last_lr(), strict=True)
    for function, base, saved in groups if step > 0 else ():
        factor = function(step)
        rate = float(base * factor)
        # A function that ignores its argument follows something else, such as the sampler.
        if not math.isclose(rate, saved, rel_tol=1e-6) and factor != function(step - 1):
            yield Change("schedulers", name, 0, "lr_lambda", f"{float(saved):g}", f"{rate:g}")
            return


def _batch_advice(resume: Resume, resized: Sequence[tuple[Any, float, float]]) -> str:
    """Return the sentence that names the batch size which continues a schedule."""
    if not resized:
        factor = f"{resume.saved_size}/{resume.size}"
        return f"Keep the global batch: multiply the batch size of each rank by {factor}"
    sampler, old, _ = resized[0]
    if sampler._use().has_budget:
        return f"Keep the global budget: pass budget={old / sampler.size:g}"
    advice = f"batch_size={old} with global_batch=True"
    if sampler.size == 1:
        advice = f"batch_size={old}"
    elif old % sampler.size == 0:
        advice = f"batch_size={old // sampler.size}, or {advice}"
    return f"Keep the global batch: pass {advice}"


def _steps_of(scheduler: Any) -> int:
    # A ``ChainedScheduler`` does not count, but all of its members do.
    counting = scheduler if hasattr(scheduler, "last_epoch") else scheduler._schedulers[0]
    return int(counting.last_epoch)


def _rescaled(rate: float, change: Change) -> float:
    """Return the new base rate, reduced as much as training has reduced the old one."""
    return float(change.new * (rate / change.old) if change.old else change.new)


def _assign(group: dict[str, Any], key: str, value: Any) -> None:
    if hasattr(group.get(key), "fill_"):  # A compiled or captured step refers to the tensor.
        group[key].fill_(value)
    else:
        group[key] = tuple(value) if isinstance(value, list) else value


def _options_of(optimizer: Any) -> list[dict[str, Any]]:
    """Return the numeric options of each parameter group, as JSON."""
    groups = []
    for group in getattr(optimizer, "param_groups", ()):
        options: dict[str, Any] = {}
        for key, value in group.items():
            if key in ("lr", "initial_lr") and hasattr(value, "fill_"):
                options[key] = float(value)
            elif isinstance(key, str) and key not in _KERNEL_OPTIONS and _is_numeric(value):
                options[key] = list(value) if isinstance(value, tuple) else value
        groups.append(options)
    return groups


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
            yield path, f"[{', '.join(map(str, state))}]"
        else:
            yield from _constants_of(dict(enumerate(state)), path)
    elif isinstance(state, int | float | str):
        yield path, str(state)


def _is_numeric(value: object) -> bool:
    values = value if isinstance(value, tuple) else [value]
    return all(isinstance(x, int | float) and math.isfinite(x) for x in values)
