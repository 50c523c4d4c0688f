"""The installer of all patches of other libraries.

A patch is a function that changes a module. It is declared at module level, with the names that it
depends on::

    @patch(
        "torchmetrics.metric",
        replaces=["Metric.sync"],
        reads=["jit_distributed_available", "torch.distributed:is_initialized"],
        feature="metrics that cover all ranks",
    )
    def check_metrics(module: Any, callback: Callable[[object], None]) -> None:
        module.Metric.sync = ...

    check_metrics.install(print)

``install`` never raises. If a name is missing or the function fails, the library stays as it was,
and an optional patch logs one warning. A patch that correctness needs is declared with
``required=True``, and its feature calls ``require()`` when it is used.

``import torch`` loads this module, so it imports only modules that are loaded anyway.
"""

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial, reduce
from importlib import import_module
from types import ModuleType
from typing import Any

from hpc_dl.core.import_hooks import warn_on_first_rank, when_imported
from hpc_dl.errors import UnsupportedError

#: The patches of all modules that have been imported, whether or not they are installed.
declared: list["Patch"] = []
_ABSENT = object()


@dataclass(eq=False)
class Patch:
    """A declared patch. `patch` describes the fields."""

    apply: Callable[..., None]
    modules: Sequence[str]
    replaces: Sequence[str]
    reads: Sequence[str]
    feature: str
    required: bool
    only_if: Callable[[], bool] | None
    is_installed: bool = False
    problems: dict[str, str] = field(default_factory=dict)
    """For each module that has been tried, why the patch does not fit, or an empty string."""

    def install(self, *arguments: Any) -> None:
        """Call the function with each module, once it is imported. Later calls do nothing."""
        if not self.is_installed:
            self.is_installed = True
            for name in self.modules:
                when_imported(name, partial(self._apply, name, arguments))

    def require(self, package: str = "") -> None:
        """Check that the patch fits the imported libraries, or only the top-level ``package``.

        This imports the patched module, in case it has moved. Repeated calls are cheap.

        Raises:
            UnsupportedError: The patch does not fit.
        """
        for name in self.modules:
            library = name.partition(".")[0]
            if library in sys.modules and package in ("", library) and self.problem(name):
                raise UnsupportedError(self.explain(name))

    def problem(self, name: str) -> str:
        """Import a module, and return why the patch does not fit it, or an empty string."""
        if name not in self.problems:
            missing = self._missing(name) if self._is_needed() else ""
            self.problems.setdefault(name, missing)  # The import may have applied the patch.
        return self.problems[name]

    def explain(self, name: str) -> str:
        """Return the message for a module that the patch does not fit."""
        library = name.partition(".")[0]
        version = getattr(sys.modules.get(library), "__version__", "as installed")
        return (
            f"hpc_dl cannot provide {self.feature} with {library} {version}: "
            f"{self.problems[name]}. Upgrade hpc_dl, or install the version that "
            "docs/reference/versions.md lists as tested"
        )

    def _is_needed(self) -> bool:
        return self.only_if is None or self.only_if()

    def _missing(self, name: str) -> str:
        for target in (*self.replaces, *self.reads):
            try:
                getattr(*locate(name, target))
            except (ImportError, AttributeError):
                path = target.replace(":", ".") if ":" in target else f"{name}.{target}"
                return f"{path} is missing"
        return ""

    def _apply(self, name: str, arguments: tuple[Any, ...], module: ModuleType) -> None:
        before = []
        try:
            if not self._is_needed():
                return
            if not (problem := self._missing(name)):
                places = [locate(name, target) for target in self.replaces]
                before = [(owner, key, vars(owner).get(key, _ABSENT)) for owner, key in places]
                self.apply(module, *arguments)
        except Exception as error:
            problem = f"patching {name} raised {error!r}"
            for owner, key, value in before:
                _restore(owner, key, value)
        self.problems[name] = problem
        if problem and not self.required:
            warn_on_first_rank(self.explain(name))


def patch(
    *modules: str,
    replaces: Sequence[str] = (),
    reads: Sequence[str] = (),
    feature: str,
    required: bool = False,
    only_if: Callable[[], bool] | None = None,
) -> Callable[[Callable[..., None]], Patch]:
    """Declare a function as a patch. It takes a module, and the arguments of ``install``.

    Args:
        modules: The module to patch. Several, such as ``keras`` and ``tf_keras``, are patched
            independently of each other.
        replaces: The attributes that the function replaces, as ``Class.method`` within the module,
            or as ``other.module:Class.method``, which imports that module.
        reads: The private names that the patch only uses, in the same form. Attributes of
            instances cannot be checked.
        feature: What is lost without the patch. It completes "hpc_dl cannot provide ...".
        required: Whether a missing patch is an error in ``require()``, instead of a warning.
        only_if: Returns False for versions or backends that do not need the patch.
    """

    def declare(apply: Callable[..., None]) -> Patch:
        declared.append(Patch(apply, modules, replaces, reads, feature, required, only_if))
        return declared[-1]

    return declare


def locate(module: str, target: str) -> tuple[Any, str]:
    """Return the module or class that owns a patch's target, and the name of the attribute."""
    other, _, path = target.rpartition(":")
    *owners, name = path.split(".")
    return reduce(getattr, owners, import_module(other or module)), name


def _restore(owner: object, name: str, value: object) -> None:
    if vars(owner).get(name, _ABSENT) is value:
        return
    if value is _ABSENT:  # It was inherited.
        delattr(owner, name)
    else:
        setattr(owner, name, value)
