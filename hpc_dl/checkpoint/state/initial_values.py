"""Keep a restore from undoing an accepted change to a tracked dict, such as ``vars(args)``.

A saved value cannot tell whether it is configuration or progress. Each manifest therefore records
digests of the values with which the script has started: one that training has left unchanged
belongs to the script.
"""

import copy
import logging
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import xxhash

from hpc_dl.checkpoint.format.containers import items_of
from hpc_dl.checkpoint.format.tree import is_scalar
from hpc_dl.checkpoint.script_checks.resume import Resume
from hpc_dl.core.text import shortened
from hpc_dl.runs.experiment import Relation

log = logging.getLogger("hpc_dl.checkpoint")

#: The entry of a manifest's settings with the digests, by path.
_INITIAL_VALUES = "initial_values"
#: A larger dict, such as a vocabulary, is data, and would swell every manifest.
_MOST_KEYS = 1000


class _Entry(NamedTuple):
    """An entry of a tracked dict, as the script has created it."""

    keys: tuple[Any, ...]
    value: Any
    constant: Any
    """A copy of the value if it has a digest, because a restore overwrites lists in place."""
    digest: str
    """Empty for a dict, and for tensors, which may be random."""

    @property
    def path(self) -> str:
        return "/".join(map(str, self.keys))


class InitialValues:
    """Remembers the entries of the tracked dicts, and puts back those that the user has changed.

    Args:
        things: The tracked objects by name.
        settings: Receives the digests. Its values are replaced and never modified, because a
            background save may be reading them.
    """

    def __init__(self, things: dict[str, Any], settings: dict[str, Any]):
        self._things = things
        self._settings = settings
        self._entries: list[_Entry] | None = None
        settings[_INITIAL_VALUES] = {}

    def before_restore(self) -> None:
        """Note the entries before the first restore."""
        if self._entries is None:
            self._entries = [entry for entry in _entries(self._things) if len(entry.keys) > 1]
            self._settings[_INITIAL_VALUES] = {x.path: x.digest for x in self._entries if x.digest}

    def after_restore(self, resume: Resume, rank: int) -> None:
        """Put back the new entries and the changed constants, if the change is accepted."""
        earlier = resume.settings.get(_INITIAL_VALUES, {})
        digests = dict(earlier)
        taken = []
        overridden = []
        for entry in self._entries or ():
            *outer, key = entry.keys
            container = _find(self._things, outer)
            if container is None:
                continue
            path = entry.path
            if key not in container:
                # The saved run has removed an entry that it had started with.
                if resume.may_gain_state and path not in earlier:
                    container[key] = copy.deepcopy(entry.constant) if entry.digest else entry.value
                    taken.append(path)
            elif entry.digest and earlier.get(path, entry.digest) != entry.digest:
                if resume.decision.start is not Relation.ACCEPTED:
                    continue
                if _digest(container[key]) == earlier[path]:
                    container[key] = copy.deepcopy(entry.constant)
                    digests[path] = entry.digest
                    taken.append(path)
                elif _digest(container[key]) != entry.digest:
                    overridden.append(path)
            if entry.digest and key in container:
                digests.setdefault(path, entry.digest)
        self._settings[_INITIAL_VALUES] = digests
        if taken and rank == 0:
            log.warning("continuing with the script's initial values of %s", shortened(taken))
        if overridden and rank == 0:
            log.warning(
                "the script starts %s with other values, but training has changed them since, so "
                "they keep the saved ones",
                shortened(overridden),
            )


def _entries(container: dict[Any, Any], outer: tuple[Any, ...] = ()) -> Iterator[_Entry]:
    """Yield the entries of nested dicts, each dict before its contents."""
    for key, value in container.items():
        keys = (*outer, key)
        digest = _digest(value) if outer and len(container) <= _MOST_KEYS else ""
        yield _Entry(keys, value, copy.deepcopy(value) if digest else None, digest)
        if isinstance(value, dict):
            yield from _entries(value, keys)


def _find(container: Any, keys: list[Any]) -> dict[Any, Any] | None:
    """Return a nested dict, or None if the checkpoint has something else in its place."""
    for key in keys:
        container = container.get(key) if isinstance(container, dict) else None
    return container if isinstance(container, dict) else None


def _digest(value: Any) -> str:
    if isinstance(value, Mapping) or not _is_literal(value):
        return ""
    # The order of a set differs between processes.
    text = repr(sorted(map(repr, value)) if isinstance(value, set | frozenset) else value)
    return xxhash.xxh3_64_hexdigest(ascii(text).encode())


def _is_literal(value: Any) -> bool:
    items = items_of(value)
    return is_scalar(value) if items is None else all(_is_literal(x) for _, x in items)
