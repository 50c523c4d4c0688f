"""Find the classes that spec strings name: built in, or from packages that are installed.

Compressors and strategies have one `Registry` each. Another package offers a class with an entry
point in the registry's group, whose name is the one in the spec string.
"""

import importlib
import importlib.metadata
import logging
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any, Generic, TypeVar, get_type_hints

from hpc_dl.core.spec import Spec, parse
from hpc_dl.errors import OptionError

T = TypeVar("T")


class Registry(Generic[T]):
    """All classes of one kind, by name.

    Args:
        base: the class that they derive from.
        package: where ``base`` can be imported from; it holds the modules of the built-in ones.
        built_in: name -> module in ``package``, and class.
        group: the group of entry points through which other packages offer theirs.
        kind: what one is called in the option that names it, as in ``compression``.
        rank_label: names this process, as in ``rank 0``, which alone warns of broken plugins.
        check: called with the name and the class of a plugin; raises if the class is unfit.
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
        self._base, self._package, self._built_in = base, package, built_in
        self._group, self._kind = group, kind
        self._rank_label, self._check = rank_label, check

    def names(self) -> list[str]:
        """Return all names, the built-in ones first."""
        return [*self._built_in, *sorted(self.plugins)]

    def find(self, name: str) -> type[T]:
        """Return the class of this name.

        Raises:
            OptionError: there is none.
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
        """Read ``name:key=value,key=value``, or a mapping with ``name`` and options.

        Raises:
            OptionError: the text has another form, or the mapping no name.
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
        """The classes of other packages. One that cannot be used is logged and left out."""
        level = logging.WARNING if self._rank_label() == "rank 0" else logging.DEBUG
        found: dict[str, type[T]] = {}
        for entry in importlib.metadata.entry_points(group=self._group):
            try:
                loaded = self._checked(entry.name, entry.load())
                if found.setdefault(entry.name, loaded) is not loaded:
                    other = found[entry.name]
                    raise ValueError(f"{other.__module__}.{other.__qualname__} has that name, too")
            except Exception as error:
                logging.getLogger(self._package).log(
                    level,
                    "the %s %r of %s is not available: %s: %s",
                    self._base.__name__.lower(),
                    entry.name,
                    entry.dist.name if entry.dist is not None else entry.value,
                    type(error).__name__,
                    error,
                )
        return found

    def _checked(self, name: str, found: Any) -> type[T]:
        base = self._base.__name__
        if not (isinstance(found, type) and issubclass(found, self._base)):
            raise TypeError(f"{found!r} is no subclass of {self._package}.{base}")
        if name in self._built_in:
            raise ValueError(f"{name!r} is the name of a built-in {base.lower()}")
        self._check(name, found)
        return found


def typed_options(kind: type, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options as the dataclass ``kind`` takes them.

    Raises:
        OptionError: a value has another type than the field.
    """
    hints = get_type_hints(kind)
    return {key: typed_value(hints[key], key, value) for key, value in options.items()}


def typed_value(wanted: Any, key: str, value: Any) -> Any:
    """Accept an int for a float; refuse anything else of another type.

    Raises:
        OptionError: the value of the option ``key`` is refused.
    """
    if wanted is float and type(value) is int:
        return float(value)
    if wanted in (bool, int, float, str) and type(value) is not wanted:
        raise OptionError(f"option {key}={value!r}: give a {wanted.__name__}")
    return value
