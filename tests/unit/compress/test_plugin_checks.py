"""A wrong compressor plugin gets an error that names the wrong part."""

import warnings
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest

from hpc_dl.compress import AllReduced, Codec, Compressor, Round, Sparse, Sparsifier, levels
from hpc_dl.compress.scheme import scheme_of
from hpc_dl.errors import OptionError
from hpc_dl.testing.compression.suite import Claims, assert_nothing_lost, noise, run_steps

FIRST = np.arange(4, dtype=np.int32)


def average(self: Any, x: Any, out: Any, *_: Any) -> Any:
    out[:] = x
    yield Round(out, "average")


RIGHT: dict[type, dict[str, Any]] = {
    Compressor: {},
    Codec: {
        "encode": lambda self, x, key: x.view(np.uint8),
        "decode": lambda self, payload, out: np.copyto(out, payload.view(np.float32)),
    },
    Sparsifier: {"select": lambda self, x, *_: Sparse(FIRST, x[FIRST])},
    AllReduced: {"rounds": average},
}


def train(base: type, changes: dict[str, Any]) -> Any:
    parts = {"name": "mine", "payload_bytes": lambda self, unit, size: 32, **RIGHT[base], **changes}
    namespace = {"__module__": __name__, **{k: v for k, v in parts.items() if v is not None}}
    kind: Any = dataclass(frozen=True)(type("Mine", (base,), namespace))
    scheme = scheme_of(kind())
    return scheme, run_steps(scheme, 2, noise(), range(2))


@pytest.mark.parametrize("base", [Codec, Sparsifier, AllReduced])
def test_the_smallest_plugins_work(base: type) -> None:
    train(base, {})


@pytest.mark.parametrize(
    "changes",
    [
        {"select": lambda self, x, *_: Sparse(FIRST, np.round(x[FIRST]))},
        {"select": lambda self, x, *_: Sparse(FIRST, x[:4])},
        {
            "select": lambda self, x, *_: Sparse(FIRST, x[FIRST] / 2),
            "restore": lambda self, total, out, unit: np.multiply(total, 2, out=out),
        },
    ],
    ids=["rounded", "view", "transformed"],
)
def test_the_residual_of_a_sparsifier_is_all_that_it_did_not_send(changes: dict[str, Any]) -> None:
    scheme, traces = train(Sparsifier, changes)
    assert traces[0].outs[0][FIRST].any()
    assert_nothing_lost(scheme, Claims(), traces)


@pytest.mark.parametrize(
    ("base", "part", "wrong", "message"),
    [
        (Compressor, "name", "mine", "derive from Codec, Sparsifier or AllReduced"),
        (Codec, "name", None, "Mine has no name"),
        (Codec, "payload_bytes", None, r"define payload_bytes\(self, unit, size\)"),
        (Codec, "init", lambda self, unit: None, "dict of NumPy arrays"),
        (Codec, "encode", lambda self, x, key: x, "float32.*flat uint8"),
        (Codec, "decode", lambda self, payload: None, r"define decode\(self, payload, out\)"),
        (Codec, "decode", lambda self, payload, out: payload, "did not write"),
        (Sparsifier, "select", None, r"define select\(self, x, state, unit, step\)"),
        (Sparsifier, "select", lambda self, x: None, "has other arguments"),
        (Sparsifier, "payload_bytes", lambda *_: None, "returned None"),
        (Sparsifier, "select", lambda _, x, *a: (FIRST, x[:4]), r"tuple.*Sparse\(indices"),
        (Sparsifier, "select", lambda _, x, *a: Sparse(np.arange(4), x[:4]), "int64.*int32"),
        (Sparsifier, "select", lambda *_: Sparse(FIRST, np.ones(4)), "float64.*float32"),
        (Sparsifier, "select", lambda _, x, *a: Sparse(FIRST[::-1], x[:4]), "ascending"),
        (Sparsifier, "select", lambda _, x, *a: Sparse(FIRST - 1, x[:4]), "outside x"),
        (AllReduced, "rounds", lambda *_: None, "not a generator"),
        (AllReduced, "rounds", lambda _, x, *a: iter([(x, "sum")]), r"yield Round\(buffer"),
        (AllReduced, "rounds", lambda _, x, *a: iter([Round(x, "mean")]), "the op 'mean'"),
        (AllReduced, "rounds", lambda _, x, *a: iter([Round(x, "sum")]), "did not write"),
    ],
)
def test_a_mistake_is_named(base: type, part: str, wrong: Any, message: str) -> None:
    with pytest.raises(OptionError, match=message):
        train(base, {part: wrong})


def test_small_steps_do_not_overflow_without_numba() -> None:
    with warnings.catch_warnings(action="error"):
        _, _, reach, _ = levels._range(np.float32([1e-3, -2e-3]), levels.L2, np.float32(7), True)
    assert reach == 7
