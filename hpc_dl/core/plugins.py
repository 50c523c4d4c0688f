"""Registries that resolve spec strings to built-in classes or to entry-point plugins.

Compressors and strategies each have a `Registry`. A third-party package provides a class through an
entry point in the registry's group, under the name that spec strings use.
"""

import importlib
import importlib.metadata
import logging
import sys
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any, get_type_hints

from hpc_dl.core.spec import Spec, parse
from hpc_dl.errors import OptionError


class Registry[T]:
    """Maps names to the built-in and plugin classes of one kind.

    Args:
        base: Their base class.
        package: The package that exports ``base`` and contains the built-in modules.
        built_in: Maps each name to a module in ``package`` and a class in that module.
        group: The entry-point group of plugins.
        kind: The option that selects a class, such as ``compression``, for error messages.
        rank_label: Returns a label such as ``rank 0``. Only rank 0 warns about broken plugins.
        check: Validates a plugin, given its name and class, and raises if it is unusable.
    """

    def __init__(
        self,
        base: type[T],
        package: str,
        built_in: Mapping[str, tuple[str, str]],
        *,
        group: str,
        kind: str,
        rank_label: Callable[[], str],
        check: Callable[[str, type[T]], None] = lambda name, found: None,
    ) -> None:
        self._base = base
        self._package = package
        self._built_in = built_in
        self._group = group
        self._kind = kind
        self._rank_label = rank_label
        self._check = check

    def names(self) -> list[str]:
        """Return all names, the built-in ones first."""
        return [*self._built_in, *sorted(self.plugins)]

    def find(self, name: str) -> type[T]:
        """Return the class registered as ``name``.

        Raises:
            OptionError: The name is unknown.
        """
        if name in self._built_in:
            module, attribute = self._built_in[name]
            found: type[T] = getattr(
                importlib.import_module(f"{self._package}.{module}"), attribute
            )
            return found
        if name not in self.plugins:
            raise OptionError.unknown(self._kind, name, self.names())
        return self.plugins[name]

    def spec_of(self, given: str | Mapping[str, Any] | Spec) -> Spec:
        """Parse ``name:key=value,key=value``, or a mapping with ``name`` and options.

        Raises:
            OptionError: The string is malformed, or the mapping has no name.
        """
        if isinstance(given, Spec):
            return given
        if isinstance(given, str):
            return parse(given)
        options = dict(given)
        name = options.pop("name", None)
        if not isinstance(name, str):
            raise OptionError(
                f"{self._kind}={given!r}: a mapping needs a 'name'; {', '.join(self.names())}"
            )
        return Spec(name, options)

    @cached_property
    def plugins(self) -> Mapping[str, type[T]]:
        """The classes from other packages. Unusable ones are logged and skipped."""
        level = logging.WARNING if self._rank_label() == "rank 0" else logging.DEBUG
        found: dict[str, type[T]] = {}
        for entry in importlib.metadata.entry_points(group=self._group):
            try:
                loaded = self._checked(entry.name, entry.load())
                if found.setdefault(entry.name, loaded) is not loaded:
                    other = found[entry.name]
                    raise ValueError(f"{other.__module__}.{other.__qualname__} has that name, too")
            except Exception as error:
                provider = entry.dist.name if entry.dist is not None else entry.value
                logging.getLogger(self._package).log(
                    level,
                    "the %s %r of %s is not available: %s: %s",
                    self._base.__name__.lower(),
                    entry.name,
                    provider,
                    type(error).__name__,
                    error,
                )
        return found

    def _checked(self, name: str, found: Any) -> type[T]:
        base = self._base.__name__
        if not (isinstance(found, type) and issubclass(found, self._base)):
            raise TypeError(f"{found!r} is not a subclass of {self._package}.{base}")
        if name in self._built_in:
            raise ValueError(f"{name!r} is the name of a built-in {base.lower()}")
        self._check(name, found)
        return found


def typed_options(kind: type, options: Mapping[str, Any]) -> dict[str, Any]:
    """Check and convert options to the field types of the dataclass ``kind``.

    Raises:
        OptionError: A value has the wrong type.
    """
    hints = get_type_hints(kind)
    return {key: typed_value(hints[key], key, value) for key, value in options.items()}


def typed_value(wanted: Any, key: str, value: Any) -> Any:
    """Check the type of the option ``key``, and convert an int where a float is expected.

    Raises:
        OptionError: The value has the wrong type.
    """
    if wanted is float and type(value) is int and abs(value) <= sys.float_info.max:
        return float(value)
    if wanted in (bool, int, float, str) and type(value) is not wanted:
        raise OptionError(f"option {key}={value!r}: give a {wanted.__name__}")
    return value
