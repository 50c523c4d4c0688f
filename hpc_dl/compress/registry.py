"""The registry of compressors: look them up by name, and create schemes from spec strings.

Other packages register compressors as entry points in the group ``hpc_dl.compressors``, which map a
compressor's name to its class.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any

from hpc_dl.cluster.launcher_env import rank_label
from hpc_dl.compress.base import Compressor
from hpc_dl.compress.scheme import (
    Scheme,
    error_feedback,
    momentum_correction,
    scheme_of,
    warmup,
)
from hpc_dl.core.plugins import Registry, typed_options, typed_value
from hpc_dl.core.spec import Spec, check_options
from hpc_dl.errors import OptionError

GROUP = "hpc_dl.compressors"

#: Name of a built-in compressor -> module and class. Each has options to test in
#: ``tests/unit/compress/test_conformance.py``, and a row in ``docs/reference/compression.md``,
#: which ``tests/unit/compress/test_abilities.py`` prints.
BUILT_IN: dict[str, tuple[str, str]] = {
    "none": ("casts", "NoCompression"),
    "fp16": ("casts", "Float16"),
    "bf16": ("casts", "BFloat16"),
    "fp8": ("fp8", "Float8"),
    "int8": ("levels", "Int8"),
    "int4": ("levels", "Int4"),
    "eden": ("eden", "Eden"),
    "qsgd": ("levels", "Qsgd"),
    "terngrad": ("terngrad", "TernGrad"),
    "natural": ("natural", "Natural"),
    "signsgd": ("signs", "SignSgd"),
    "onebit": ("signs", "OneBit"),
    "topk": ("topk", "TopK"),
    "threshold": ("topk", "Threshold"),
    "randomk": ("randomk", "RandomK"),
    "dgc": ("topk", "Dgc"),
    "powersgd": ("powersgd", "PowerSgd"),
    "sketch": ("sketch", "Sketch"),
    "demo": ("demo", "Demo"),
}


class _Required(str):
    """The type of ``REQUIRED``, which is compared by identity."""


#: Marks options that have no default.
REQUIRED = _Required("required")

#: The options that every scheme accepts besides those of its compressor, with their help texts.
SCHEME_OPTIONS = {
    "error_feedback": "fp32, bf16, int8 or off: keep the compression error, stored in this type",
    "momentum": "apply momentum before compression; the optimizer must have none",
    "warmup": "number of initial steps that are sent uncompressed; by default 100 for eden",
    "unchecked": "true: allow it even where it is known to harm training",
}


def _check(name: str, kind: type[Compressor]) -> None:
    """Reject a plugin whose instances cannot be hashed, compared and shared."""
    if getattr(kind, "name", None) != name:
        raise ValueError(f"its name is {getattr(kind, 'name', None)!r}, its entry point's {name!r}")
    if not (dataclasses.is_dataclass(kind) and kind.__dataclass_params__.frozen):
        raise TypeError(f"{kind.__name__} is not a frozen dataclass; write @dataclass(frozen=True)")


COMPRESSORS: Registry[Compressor] = Registry(
    Compressor,  # type: ignore[type-abstract]
    "hpc_dl.compress",
    BUILT_IN,
    group=GROUP,
    kind="compression",
    rank_label=rank_label,
    check=_check,
)
names = COMPRESSORS.names


def find(name: str) -> type[Compressor]:
    """Return a compressor's class.

    Raises:
        OptionError: No compressor has this name.
    """
    if name == "auto":
        raise OptionError(
            "compression 'auto' takes no options and applies to all gradients; where a single "
            f"compressor is required, name one of: {', '.join(names())}"
        )
    if name not in BUILT_IN and name not in COMPRESSORS.plugins:
        raise OptionError.unknown("compression", name, [*names(), "auto"])
    return COMPRESSORS.find(name)


def options_of(kind: type[Compressor]) -> dict[str, Any]:
    """Return a compressor's options and their defaults, ``REQUIRED`` where there is none."""
    every: tuple[dataclasses.Field[Any], ...] = dataclasses.fields(kind)  # type: ignore[arg-type]
    return {field.name: _default(field) for field in every if field.init}


def _default(field: dataclasses.Field[Any]) -> Any:
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    return REQUIRED if field.default is dataclasses.MISSING else field.default


def make(spec: str | Mapping[str, Any] | Spec) -> Scheme:
    """Create a scheme from a spec string or a mapping.

    Args:
        spec: ``name:key=value,key=value``, or a mapping with a ``name`` and options. Valid options
            are the compressor's own and those in ``SCHEME_OPTIONS``.

    Raises:
        OptionError: The name or an option is unknown, or a value is invalid.

    >>> make("topk:ratio=0.01,error_feedback=bf16").residual
    'bf16'
    """
    spec = COMPRESSORS.spec_of(spec)
    kind = find(spec.name)
    known = options_of(kind)
    check_options(spec, "compression", {*known, *SCHEME_OPTIONS})
    # An option of the compressor hides the scheme's option of the same name.
    own = {
        key: value
        for key, value in spec.options.items()
        if key in known or key not in SCHEME_OPTIONS
    }
    missing = [key for key, value in known.items() if value is REQUIRED and key not in own]
    if missing:
        form = ",".join(f"{key}=VALUE" for key in missing)
        raise OptionError(
            f"compression {spec.name!r} needs {', '.join(missing)}; write {spec.name}:{form}"
        )
    scheme = scheme_of(kind(**typed_options(kind, own)))
    scheme_options = {key: value for key, value in spec.options.items() if key not in own}
    if "error_feedback" in scheme_options:
        scheme = error_feedback(scheme, _residual(scheme_options["error_feedback"]))
    if "momentum" in scheme_options:
        scheme = momentum_correction(
            scheme, typed_value(float, "momentum", scheme_options["momentum"])
        )
    if "warmup" in scheme_options:
        scheme = warmup(scheme, typed_value(int, "warmup", scheme_options["warmup"]))
    if "unchecked" in scheme_options:
        is_unchecked = typed_value(bool, "unchecked", scheme_options["unchecked"])
        scheme = scheme._replace(checked=not is_unchecked)
    return scheme


def _residual(value: Any) -> str:
    if isinstance(value, bool):
        return "fp32" if value else "off"
    return str(value)
