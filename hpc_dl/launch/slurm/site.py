"""Load site profiles, the TOML files that hold the job settings of a cluster."""

import os
import re
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from importlib.resources import files
from pathlib import Path
from typing import Any

from hpc_dl.core.text_encoding import encoding_of
from hpc_dl.errors import OptionError
from hpc_dl.launch.slurm.settings import Settings, check, combine

#: The profile for clusters without one of their own.
DEFAULT = "generic-cpu"
#: The settings that each select a file in ``slurm/presets``.
PRESETS = ("fabric", "gpu_vendor")


@dataclass(frozen=True)
class Site:
    """A site profile.

    Args:
        name: The profile's name.
        about: A one-line description of the cluster.
        settings: The settings that it defines, including those of its presets.
        own: The settings without those of the presets. Defaults to ``settings``.
        containers: For each container runtime, the settings that differ in jobs that use it.
    """

    name: str
    about: str
    settings: Mapping[str, Any]
    own: Mapping[str, Any] | None = None
    containers: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    def for_job(self, given: Mapping[str, Any], in_container: bool) -> dict[str, Any]:
        """Return the profile's settings with the presets and the runtime that a job selects."""
        own = self.settings if self.own is None else self.own
        if in_container:
            runtime = given.get("container", own.get("container", Settings.container))
            own = combine(own, self.containers.get(runtime, {}))
        return _with_presets({**own, **{key: given[key] for key in PRESETS if key in given}})


def _with_presets(own: Mapping[str, Any]) -> dict[str, Any]:
    """Return a profile's settings on top of those of its fabric and its GPU vendor."""
    folder = files("hpc_dl.slurm") / "presets"
    paths = [folder / f"{own[key]}.toml" for key in PRESETS if own.get(key)]
    presets = combine(*(check(tomllib.loads(path.read_text("utf-8")), str(path)) for path in paths))
    merged = combine(presets, own)
    for key, entries in presets.items():
        if isinstance(entries, tuple) and own.get(key):  # Only an empty list removes the preset's.
            merged[key] = (*(entry for entry in entries if entry not in own[key]), *own[key])
    return merged


def own_folder(environ: Mapping[str, str] = os.environ) -> Path:
    """Return the XDG directory of the user's profiles."""
    home = environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    return Path(home) / "hpc_dl" / "sites"


def sites() -> dict[str, Path]:
    """Return the profiles by name. The user's profiles override the built-in ones."""
    folders = (Path(str(files("hpc_dl.slurm"))) / "sites", own_folder())
    return {path.stem: path for folder in folders for path in sorted(folder.glob("*.toml"))}


def load(name: str) -> Site:
    """Load a site profile.

    Args:
        name: One of `sites`, or the path of a file.

    Raises:
        OptionError: The profile does not exist, is not valid TOML, or has an invalid setting.
    """
    known = sites()
    path = Path(name) if "/" in name or name.endswith(".toml") else known.get(name)
    if path is None:
        raise OptionError.unknown("site", name, [*known, f"a file, or a name in {own_folder()}"])
    source = f"site profile {path}"
    text = ""
    try:
        text = _text(path.read_bytes())
        values = tomllib.loads(text)
    except OSError as error:
        raise OptionError(f"{source}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise OptionError(f"{source} is not UTF-8 text ({error}); save it as UTF-8") from error
    except ValueError as error:
        place = re.search(r"at line (\d+)", str(error))
        line = text.split("\n")[int(place[1]) - 1].rstrip("\r") if place else ""
        raise OptionError(
            f"{source} is not valid TOML: {error}: {line!r}; strings need quotes, as in partition "
            '= "main"'
        ) from error
    about = str(values.pop("about", ""))
    _refuse_settings(values.get("environment"), source)
    containers = _read_containers(values.pop("containers", {}), source)
    own = check(values, source)
    return Site(path.stem, about, _with_presets(own), own, containers)


def _read_containers(sections: object, source: str) -> dict[str, dict[str, Any]]:
    """Validate the ``[containers.RUNTIME]`` sections of a profile."""
    if not isinstance(sections, dict) or not all(isinstance(x, dict) for x in sections.values()):
        raise OptionError(
            f"{source}: containers needs a section for each runtime, such as "
            '[containers.apptainer]; to select a runtime, write container = "apptainer"'
        )
    found = {}
    for runtime, values in sections.items():
        where = f"{source}, [containers.{runtime}]"
        check({"container": runtime}, where)
        _refuse_settings(values.get("environment"), where)
        found[runtime] = check(values, where)
    return found


def _text(content: bytes) -> str:
    """Decode a file as UTF-8, or as its byte order mark says."""
    return content.decode(encoding_of(content))


def _refuse_settings(variables: object, source: str) -> None:
    """Reject settings below ``[environment]``, where TOML would treat them as variables."""
    known = {setting.name for setting in fields(Settings)}
    given = variables if isinstance(variables, Mapping) else {}
    if misplaced := [name for name in given if name.replace("-", "_") in known]:
        raise OptionError(
            f"{source}: {', '.join(misplaced)} is below the line [environment], which holds only "
            "variables; move it above that line. To set a variable of this name, write "
            f'setup = ["export {misplaced[0]}=..."]'
        )
