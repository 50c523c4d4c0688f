"""The ``training`` flags of the tracked torch modules, which ``state_dict`` leaves out."""

from collections.abc import Iterator, Mapping
from typing import Any

from hpc_dl.checkpoint.script_checks.resume import Resume
from hpc_dl.checkpoint.state.tracked import TrackedObjects

#: The entry of a manifest's settings with each model's flags: at the start, and at the save.
_MODES = "modes"


class TrainingModes:
    """Records the modes in the manifests, and restores them.

    Args:
        tracked: The tracked objects.
        settings: Receives the modes. Its values are replaced and never modified, because a
            background save may be reading them.
    """

    def __init__(self, tracked: TrackedObjects, settings: dict[str, Any]):
        self._tracked = tracked
        self._settings = settings
        self._models: dict[str, Any] = {}
        self._initial: dict[str, dict[str, bool]] = {}
        """The flags that the script has set before its first restore."""
        self._of_step: dict[str, bool] = {}
        """The flag of each model's root at the last step."""
        settings[_MODES] = {}

    def before_restore(self) -> None:
        """Note how the script has set up its models."""
        self._models = dict(self._tracked.modules())
        for name, part in self._models.items():
            self._initial.setdefault(name, _flags(part.plain()))
        self.end_step()

    def end_step(self) -> None:
        """Note that a resumed script would continue at this point, with these modes."""
        self._of_step = {name: part.thing.training for name, part in self._models.items()}

    def before_save(self) -> None:
        """Record the modes, unless the script has switched them since the step.

        Scripts often save between ``eval()`` and ``train()``, and a restart would skip the latter.
        """
        self._settings[_MODES] = {
            name: {"initial": self._initial[name], "saved": _flags(part.plain())}
            for name, part in self._models.items()
            if part.thing.training == self._of_step[name]
        }

    def restore(self, resume: Resume) -> None:
        """Set the saved modes, except of a model that the script now sets up in other ones."""
        for name, modes in resume.settings.get(_MODES, {}).items():
            if modes["initial"] == self._initial.get(name):
                part = self._models[name]
                # `train()` may be overridden to convert the weights, which are restored already.
                for module in part.thing.modules():  # This includes wrappers, such as DDP.
                    module.training = modes["saved"][""]
                _set_flags(part.plain(), modes["saved"])
        self.end_step()


def _flags(model: Any) -> dict[str, bool]:
    """Return the flag of the root, and those that differ from their parent's, by name."""
    found = {"": model.training}
    for name, module, parent in _submodules(model):
        if module.training != parent.training:
            found[name] = module.training
    return found


def _set_flags(model: Any, flags: Mapping[str, bool]) -> None:
    model.training = flags[""]
    for name, module, parent in _submodules(model):
        module.training = flags.get(name, parent.training)


def _submodules(model: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield each submodule with its name and its parent, which comes before it."""
    modules = dict(model.named_modules())
    for name, module in modules.items():
        if name:
            yield name, module, modules[name.rpartition(".")[0]]
