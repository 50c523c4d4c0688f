"""Validators for the options of strategies. Each raises ``OptionError``."""

from hpc_dl.errors import OptionError


def at_least(least: int, **options: float) -> None:
    """Check that each option is at least ``least``."""
    for name, value in options.items():
        if not value >= least:
            raise OptionError(f"{name}={value:g}; valid: {least} or more")


def fraction(**options: float) -> None:
    """Check that each option is in (0, 1]."""
    for name, value in options.items():
        if not 0 < value <= 1:
            raise OptionError(f"{name}={value:g}; valid: above 0, up to 1")


def momentum(**options: float) -> None:
    """Check that each option is in [0, 1)."""
    for name, value in options.items():
        if not 0 <= value < 1:
            raise OptionError(f"{name}={value:g}; valid: from 0 to below 1")


def positive(**options: float) -> None:
    """Check that each option is greater than 0."""
    for name, value in options.items():
        if not value > 0:
            raise OptionError(f"{name}={value:g}; valid: above 0")


def one_of(valid: tuple[str, ...], **options: str) -> None:
    """Check that each option is one of ``valid``."""
    for name, value in options.items():
        if value not in valid:
            raise OptionError.unknown(name, value, valid)
