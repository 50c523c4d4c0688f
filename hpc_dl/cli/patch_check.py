"""Print the adapters and patches that do not fit the installed libraries, for ``hpc-dl doctor``."""

import json
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec

from hpc_dl.core.patching import declared
from hpc_dl.errors import MissingComponentError

#: The modules that declare patches.
MODULES = (
    *("core.patches", "stopping.children", "health.instrumentation", "launch.rank.lightning"),
    *("torch.patches", "torch.sync.patches", "torch.parallel.patches", "torch.pipelining.patches"),
    *("launch.rank.attachment", "launch.rank.lightning_guard", "torch.lightning.patches"),
    *("tensorflow.patches", "keras.patches", "keras.callbacks.patches", "keras.jax.patches"),
    *("checkpoint.rehearsal.patches", "checkpoint.script_checks.patches"),
    *("checkpoint.parts.patches", "keras.fitting.patches"),
)
#: For each adapter, the libraries of which it needs one.
_FRAMEWORKS = {
    "torch": ("torch",),
    "torch.lightning": ("lightning", "pytorch_lightning"),
    "tensorflow": ("tensorflow",),
    "keras": ("keras",),
    "keras.jax": ("jax",),
}
#: For each library, the adapter that its scripts import.
_ADAPTERS = {
    "torch": "torch",
    "tensorflow": "tensorflow",
    "keras": "keras",
    "tf_keras": "tensorflow.keras",
    "lightning": "lightning",
    "pytorch_lightning": "lightning",
    "transformers": "transformers",
}
_REMEDY = "Upgrade hpc_dl, or install the versions that docs/reference/versions.md lists as tested"


def main() -> None:
    """Print a JSON list with an entry for each problem.

    An entry says whether jobs fail, gives the message, and for an adapter also its name.
    """
    _imports("torch._dynamo")  # It loads Triton, which can crash if TensorFlow precedes it.
    # The modules of one adapter fail with the same error.
    failed: dict[str, tuple[bool, str] | tuple[bool, str, str]] = {}
    for library, adapter in _ADAPTERS.items():
        if find_spec(library) is None:
            continue
        try:
            import_module(library)
            import_module(f"hpc_dl.{adapter}")
        except Exception as error:
            failed.setdefault(repr(error), _explain(adapter, error))
    for name in MODULES:
        try:
            import_module(f"hpc_dl.{name}")
        except Exception as error:
            if _has_frameworks(name):
                failed.setdefault(repr(error), _explain(name, error))
    unfit = list(failed.values())
    unfit += [
        (patch.required, patch.explain(name))
        for patch in declared
        for name in patch.modules
        if _imports(name.partition(".")[0]) and patch.problem(name)
    ]
    print(json.dumps(unfit))


def _explain(module: str, error: Exception) -> tuple[bool, str, str]:
    """Return the entry for one of our modules that cannot be imported."""
    name = f"hpc_dl.{module}"
    cause = error.__cause__ or error
    if isinstance(cause, ModuleNotFoundError) and cause.name in ("torch", "tensorflow", "jax"):
        # Keras and Transformers are often installed for another framework than their default.
        remedy = "Install it, or set KERAS_BACKEND" if module == "keras" else "Install it"
        return False, f"needs {cause.name}, which is not installed. {remedy}", name
    if isinstance(error, MissingComponentError) and ". " in str(error):
        return True, str(error), name  # Its last sentence is the remedy.
    return True, f"importing it raised {error!r}. {_REMEDY}", name


def _has_frameworks(module: str) -> bool:
    """Return whether the libraries that one of our modules needs can be imported."""
    return all(
        any(_imports(library) for library in libraries)
        for adapter, libraries in _FRAMEWORKS.items()
        if module.startswith(f"{adapter}.")
    )


def _imports(name: str) -> bool:
    """Try to import a module. A library that is missing or broken needs no patch."""
    with suppress(Exception):
        import_module(name)
        return True
    return False


if __name__ == "__main__":
    main()
