"""The versions of TensorFlow and Keras that the adapters support."""

import re
import sys

from hpc_dl.errors import MissingComponentError

#: For each module, its name in messages and its oldest supported release. Later releases with the
#: same major version are accepted.
SUPPORTED = {
    "tensorflow": ("TensorFlow", (2, 17)),
    "keras": ("Keras", (3, 7)),
    "tf_keras": ("tf_keras", (2, 17)),
}


def check_versions(*modules: str) -> None:
    """Reject unsupported versions of these modules, as far as they are imported.

    Raises:
        MissingComponentError: A version is too old, or has another major version.
    """
    for module in modules:
        label, (major, minor) = SUPPORTED[module]
        version = str(getattr(sys.modules.get(module), "__version__", ""))
        found = re.match(r"(\d+)\.(\d+)", version)
        if found is None or (int(found[1]) == major and int(found[2]) >= minor):
            continue
        works = ", ".join(f"{name} >={a}.{b},<{a + 1}" for name, (a, b) in SUPPORTED.values())
        raise MissingComponentError(
            f"{label} {version} is not supported; the supported versions are {works}. Run `pip "
            f"install '{module}>={major}.{minor},<{major + 1}'`. For a script written for Keras 2, "
            "install tf_keras beside Keras 3 and set TF_USE_LEGACY_KERAS=1"
        )
