"""Change environment variables for a library that has no other switch."""

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def temporary_variables(changed: dict[str, str]) -> Iterator[None]:
    """Temporarily set environment variables."""
    before = {name: os.environ.get(name) for name in changed}
    os.environ.update(changed)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
