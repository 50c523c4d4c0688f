"""The supported versions of the frameworks, and the errors that name them."""

import json
import re
import sys
from contextlib import suppress
from pathlib import Path

from hpc_dl.errors import MissingComponentError, UnsupportedError

#: For each module, its name in messages and its oldest supported release.
SUPPORTED = {
    "torch": ("PyTorch", (2, 6)),
    "tensorflow": ("TensorFlow", (2, 20)),
    "keras": ("Keras", (3, 10)),
    "tf_keras": ("tf_keras", (2, 20)),
    "jax": ("JAX", (0, 9)),  # for several ranks
    "horovod": ("Horovod", (0, 26)),
}
#: Each major version of these has had another API, so a later one is refused too.
_ONE_MAJOR_VERSION = ("tensorflow", "keras", "tf_keras")


def release_of(version: str) -> tuple[int, int] | None:
    """Return the major and minor number of a version, or None if it has none.

    Sites often build from a release branch, so a pre-release counts as its release.

    >>> release_of("2.6.0a0+df5bbc0")
    (2, 6)
    """
    found = re.match(r"(\d+)\.(\d+)", version)
    return None if found is None else (int(found[1]), int(found[2]))


def _version(module: str) -> str:
    return str(getattr(sys.modules.get(module), "__version__", ""))


def is_older(module: str, minimum: tuple[int, int]) -> bool:
    """Return whether a module is imported, and older than the release ``minimum``."""
    release = release_of(_version(module))
    return release is not None and release < minimum


def check_versions(*modules: str) -> None:
    """Reject unsupported versions of these modules, as far as they are imported.

    Raises:
        MissingComponentError: A version is too old, or has an unsupported major version.
    """
    for module in modules:
        label, (major, minor) = SUPPORTED[module]
        release = release_of(_version(module))
        if release is None:
            continue
        is_capped = module in _ONE_MAJOR_VERSION
        if release >= (major, minor) and (release[0] == major or not is_capped):
            continue
        wanted = f">={major}.{minor}"
        if is_capped:
            wanted += f",<{major + 1}"
        if module == "horovod":
            remedy = "Load another module of your site, or run `hpc-dl horovod build`"
        else:
            remedy = f"Load another module of your site, or run `pip install '{module}{wanted}'`"
        raise MissingComponentError(
            f"{label} {_version(module)} is not supported; hpc_dl needs {label} {wanted}. {remedy}"
        )


def require_version(module: str, minimum: tuple[int, int], feature: str) -> None:
    """Refuse a feature that needs a later release of an imported module.

    Raises:
        UnsupportedError: The module is older than ``minimum``.
    """
    if is_older(module, minimum):
        raise UnsupportedError(
            f"{feature} needs {SUPPORTED[module][0]} {minimum[0]}.{minimum[1]} or newer, and this "
            f"is {_version(module)}; upgrade it, or load a newer module of your site"
        )


def tensorflow_cuda_version(build_info: str, home: Path | None) -> str | None:
    """Return the CUDA version of the TensorFlow in a folder, or None for other builds.

    Args:
        build_info: The text of its ``python/platform/build_info.py``.
    """
    found = re.search(r"['\"]cuda_version['\"]\s*[:,]\s*['\"]([\d.]+)['\"]", build_info)
    if found is None and home is not None and re.search(r"is_cuda_build\W+True", build_info):
        # TensorFlow 2.22 names the version only in the metadata of its wheel.
        with suppress(OSError):
            for file in home.parent.glob("tensorflow-*.dist-info/METADATA"):
                found = re.search(r"NVIDIA CUDA :: (\d+)", file.read_text(errors="replace"))
    return found[1] if found else None


def horovod_compiled_for(home: Path | None) -> dict[str, str]:
    """Return the version of each framework that the Horovod in a folder was compiled against."""
    try:
        data = json.loads((home / "metadata.json").read_text()) if home else {}
    except (OSError, ValueError):
        return {}
    names = {"pytorch": "torch", "tensorflow": "tensorflow"}
    return {names[name]: str(version) for name, version in data.items() if name in names}
