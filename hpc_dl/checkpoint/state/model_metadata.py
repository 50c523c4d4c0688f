"""Model metadata for exports: class names, and the configuration of a Transformers model."""

import json
import logging
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Self

from hpc_dl.cluster.launcher_env import real_path
from hpc_dl.core.files import replace_file
from hpc_dl.core.hub import CONFIG, GENERATION_CONFIG
from hpc_dl.core.retries import retry
from hpc_dl.errors import CheckpointError, OptionError
from hpc_dl.training.compiled_names import uncompiled, uncompiled_keys

log = logging.getLogger("hpc_dl.checkpoint")

#: A file in the run directory: a JSON list of class names, indexed by label.
CLASSES = "classes.json"
#: The subdirectory of a run directory that holds the trained model in Transformers' format.
MODEL = "model"
#: The key in a manifest's facts for the `ModelDescription` of each tracked model.
MODELS_KEY = "models"
#: The key in a manifest's facts for the result of `describe_parameters` for each torch module.
PARAMETERS_KEY = "parameters"
#: The key in a manifest's facts for the script's optimizer options and batch sizes.
SETTINGS_KEY = "settings"


class FrozenBase(NamedTuple):
    """The pretrained weights of a model that never change, and that checkpoints leave out."""

    folder: str
    """The directory from which they were read."""
    fingerprint: int
    """The hash of all weights in that directory."""
    names: frozenset[str] = frozenset()
    """Their names in the model."""

    def attach(self, model: object) -> None:
        """Declare that these are the frozen weights of a torch module."""
        vars(model)["_frozen_base"] = self

    @staticmethod
    def of(model: object) -> "FrozenBase | None":
        """Return what `attach` has declared for a module, if anything."""
        found: FrozenBase | None = getattr(model, "__dict__", {}).get("_frozen_base")
        return found


class ModelDescription(NamedTuple):
    """The information that rebuilds a Transformers model around its weights."""

    config: str
    """The text of ``config.json``."""
    generation_config: str | None = None
    """The text of ``generation_config.json``."""
    source: str | None = None
    """The directory or the name on the Hub from which the model was loaded."""
    architecture: str | None = None
    """The model's class; by default, the one that ``config`` names."""
    adapters: Mapping[str, Any] | None = None
    """The PEFT configurations, by the adapter's name."""
    base: Mapping[str, Any] | None = None
    """The ``folder`` and ``fingerprint`` of a `FrozenBase`, which holds the other weights."""
    unfrozen: Sequence[str] = ()
    """The trainable parameters of a PEFT model that are not its adapter's own."""

    @classmethod
    def read(cls, path: Path) -> Self:
        """Read a model's directory, or only its ``config.json``.

        Raises:
            OptionError: There is no such configuration.
        """
        folder, file = (path, path / CONFIG) if path.is_dir() else (path.parent, path)
        generation = folder / GENERATION_CONFIG
        try:
            config = file.read_text(encoding="utf-8-sig")
            settings = generation.read_text(encoding="utf-8-sig") if generation.exists() else None
        except (OSError, ValueError) as error:
            raise OptionError(
                f"{file} cannot be read ({error}); pass a model's directory or its {CONFIG}"
            ) from error
        return cls(config, settings, str(folder))


def describe_parameters(part: Any) -> dict[str, bool]:
    """Return whether each parameter of a tracked model is trained, by name and in order."""
    return {name: bool(p.requires_grad) for name, p in part.named_parameters()}


def describe_models(things: Mapping[Any, object], prefix: str = "") -> dict[str, Any]:
    """Return the `ModelDescription` of each Transformers model among tracked objects, as JSON."""
    found: dict[str, Any] = {}
    for name, thing in things.items() if "transformers" in sys.modules else ():
        if isinstance(thing, Mapping):
            found |= describe_models(thing, f"{prefix}{name}/")
            continue
        try:
            if (description := describe_model(thing)) is not None:
                found[f"{prefix}{name}"] = description._asdict()
        except (TypeError, ValueError) as error:  # Training does not depend on it.
            log.warning("%s: exporting it will need --config (%s)", name, error)
    return found


def describe_model(model: Any) -> ModelDescription | None:
    """Return the description of a Transformers model, or None for any other object."""
    model = uncompiled(model)
    model = uncompiled(getattr(model, "module", model))  # of DDP or a pipeline
    if not hasattr(getattr(model, "config", None), "to_json_string"):
        return None
    adapters = {name: x.to_dict() for name, x in getattr(model, "peft_config", {}).items()}
    base, unfrozen = FrozenBase.of(model), _unfrozen(model) if adapters else []
    if hasattr(model, "get_base_model"):
        model = model.get_base_model()
    # FSDP and users derive classes that Transformers does not know.
    known = (
        c.__name__
        for package in ("transformers.models.", "transformers_modules.")  # the latter: custom code
        for c in type(model).__mro__
        if c.__module__.startswith(package)
    )
    generation, source = getattr(model, "generation_config", None), model.config.name_or_path
    return ModelDescription(
        model.config.to_json_string(),
        None if generation is None else generation.to_json_string(),
        real_path(source) if source and Path(source).exists() else source or None,
        next(known, None),
        json.loads(json.dumps(adapters, default=sorted)),  # Their sets become lists.
        base and {"folder": base.folder, "fingerprint": base.fingerprint},
        unfrozen,
    )


def _unfrozen(model: Any) -> list[str]:
    """Return the trainable parameters whose names lack that of an adapter."""
    adapters = set(model.peft_config)
    named = uncompiled_keys(dict(model.named_parameters())).items()
    return [name for name, p in named if p.requires_grad and adapters.isdisjoint(name.split("."))]


def write_classes(run: Path, names: Sequence[str]) -> None:
    """Write the class names to the run directory.

    Raises:
        CheckpointError: It cannot be written.
    """
    text = json.dumps(list(names), indent=0, ensure_ascii=False)
    try:  # Bytes of a directory name that are not UTF-8 become JSON escapes.
        content = [text.encode(errors="backslashreplace"), b"\n"]
        retry(lambda: replace_file(run / CLASSES, content), run / CLASSES)
    except OSError as error:
        raise CheckpointError(
            f"{run / CLASSES} cannot be written ({error.strerror}); free some space, or pass "
            "another --run-dir"
        ) from error


def model_metadata(checkpoints: Path) -> dict[str, str]:
    """Return safetensors metadata: ``classes`` as a JSON list, if the run recorded them.

    Args:
        checkpoints: The ``checkpoints`` directory of a run.

    Raises:
        CheckpointError: The file of class names is corrupt.
    """
    folder = Path(real_path(checkpoints))
    path = folder.parent / CLASSES
    if folder.name != "checkpoints" or not path.exists():
        return {}
    try:
        return {"classes": json.dumps(json.loads(path.read_bytes()))}
    except (OSError, ValueError) as error:
        raise CheckpointError(f"{path} cannot be read ({error}); repair or remove it") from error
