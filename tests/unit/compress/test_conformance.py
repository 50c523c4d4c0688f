"""Every built-in compressor passes the suite, with several options and types of residual."""

import inspect
import subprocess
import sys
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest

from hpc_dl.compress import (
    Bytes,
    Codec,
    Compressor,
    Floats,
    Round,
    Scheme,
    Sparsifier,
    State,
    Step,
    Unit,
    make,
    names,
)
from hpc_dl.compress.casts import Float16
from hpc_dl.compress.scheme import scheme_of
from hpc_dl.testing.compression import Claims, CompressorConformance
from hpc_dl.testing.compression.suite import noise, run_steps

pytestmark = pytest.mark.system

#: Options to test, beside the defaults.
VARIANTS: dict[str, tuple[str, ...]] = {
    "fp16": ("error_feedback=fp32",),
    "bf16": ("error_feedback=fp32",),
    "fp8": ("block=64", "error_feedback=bf16"),
    "int8": ("block=64,stochastic=true", "error_feedback=int8"),
    "int4": ("stochastic=true", "error_feedback=int8", "block=64,error_feedback=off"),
    "eden": ("bits=2,average_bits=4,error_feedback=int8", "average_bits=1,error_feedback=off"),
    "qsgd": ("bits=2", "bits=8,norm=l2,block=64", "error_feedback=fp32"),
    "terngrad": ("clip=0", "error_feedback=bf16"),
    "natural": ("error_feedback=fp32",),
    "signsgd": ("scale=0.01,error_feedback=fp32",),
    "onebit": ("error_feedback=bf16", "error_feedback=int8,warmup=2"),
    "topk": (
        "ratio=0.1,error_feedback=bf16",
        "ratio=0.3,sample=false,error_feedback=int8",
        "ratio=0.05,momentum=0.9",
        "error_feedback=off",
    ),
    "threshold": ("value=0.5,error_feedback=bf16", "value=0.1"),
    "randomk": ("ratio=0.2,error_feedback=int8", "ratio=0.1,scale=true,error_feedback=off"),
    "dgc": ("ratio=0.05,momentum=0.5,ramp=3,clip=1", "ratio=0.02,error_feedback=bf16"),
    "powersgd": ("rank=2,iterations=2", "warm_start=false", "rank=1,error_feedback=int8"),
    "sketch": ("kind=projection,ratio=0.2", "ratio=0.2,keep=0.05,error_feedback=bf16"),
    "demo": ("decay=1", "k=8,decay=1,error_feedback=bf16", "error_feedback=off"),
}
#: One compressor of each family. CI runs their defaults, and `make test-all` all of `SPECS`.
IN_CI = ("bf16", "fp8", "eden", "onebit", "topk", "powersgd")
SPECS = [
    pytest.param(
        f"{name}:{options}" if options else name,
        marks=[] if name in IN_CI and not options else pytest.mark.slow,
    )
    for name in names()
    for options in ("", *VARIANTS.get(name, ()))
]

#: Claims that hold for all options of a compressor.
CLAIMS: dict[str, Claims] = {
    "none": Claims(error=1e-6),
    "fp16": Claims(error=1e-3, rounding=2.0**-10, largest=6e4),
    "bf16": Claims(error=1e-2, rounding=2.0**-7),
    "fp8": Claims(error=0.05),
    "int8": Claims(error=0.02),
    "int4": Claims(error=0.25),
    "eden": Claims(error=0.9, unbiased=True, telescopes=False),
    "qsgd": Claims(unbiased=True),
    "natural": Claims(unbiased=True, error=0.5),
    "signsgd": Claims(keeps_zeros=False),
    "threshold": Claims(wire_is_known=False),
}
#: These have no code for zero, or mix the rows of a matrix.
FILL_ZERO_ROWS = {"signsgd", "onebit", "powersgd", "sketch", "demo"}


def claims_of(scheme: Scheme) -> Claims:
    claims = CLAIMS.get(scheme.name, Claims())
    claims = claims._replace(keeps_zero_rows=scheme.name not in FILL_ZERO_ROWS)
    compressor: Any = scheme.compressor
    clips_norm = scheme.name == "dgc" and compressor.clip
    has_absolute_option = scheme.name in ("signsgd", "threshold") or clips_norm
    claims = claims._replace(follows_loss_scale=not has_absolute_option)
    if scheme.name == "terngrad" and compressor.clip == 0:
        return claims._replace(unbiased=True)
    if scheme.name in ("int8", "int4") and compressor.stochastic:
        return claims._replace(unbiased=True, error=None)
    if scheme.name == "randomk" and compressor.scale:
        return claims._replace(unbiased=True)
    if scheme.name == "demo":
        return claims._replace(telescopes=compressor.decay == 1)
    return claims


class TestBuiltIn(CompressorConformance):
    @pytest.fixture(params=SPECS)
    def compression(self, request: pytest.FixtureRequest) -> str:
        return str(request.param)

    @pytest.fixture
    def claims(self, scheme: Scheme) -> Claims:
        return claims_of(scheme)


def test_every_name_has_variants() -> None:
    assert set(VARIANTS) | {"none"} >= set(names())


# --- the suite itself -------------------------------------------------------------------


@dataclass(frozen=True)
class Rounding(Codec):
    """A correct compressor: float16."""

    name: ClassVar[str] = "rounding"
    summary: ClassVar[str] = "float16"
    needs_feedback: ClassVar[bool] = True

    def payload_bytes(self, unit: Unit, size: int) -> float:
        return 2 * unit.size

    def encode(self, x: Floats, key: int) -> Bytes:
        return x.astype(np.float16).view(np.uint8)

    def decode(self, payload: Bytes, out: Floats) -> None:
        out[:] = payload.view(np.float16)


class DropsResidual(Rounding):
    """Clears its residual."""

    def encode_with_residual(self, x: Floats, residual: Floats, key: int) -> Bytes:
        payload = super().encode_with_residual(x, residual, key)
        residual.fill(0)
        return payload


class DrawsGlobally(Rounding):
    """Uses the global random generator."""

    def encode(self, x: Floats, key: int) -> Bytes:
        noise = np.random.standard_normal(len(x))
        return (x + 1e-2 * noise).astype(np.float16).view(np.uint8)


class UnderstatesBytes(Rounding):
    """Sends twice the bytes of ``payload_bytes``."""

    def payload_bytes(self, unit: Unit, size: int) -> float:
        return unit.size


class ChangesInput(Rounding):
    """Changes the array that it encodes."""

    def encode(self, x: Floats, key: int) -> Bytes:
        x *= np.float32(0.5)
        return super().encode(x, key)


class IsBiased(Rounding):
    """Returns three quarters of each value."""

    def decode(self, payload: Bytes, out: Floats) -> None:
        out[:] = payload.view(np.float16) * np.float16(0.75)


class FailsOnZeros(Rounding):
    """Divides by the largest magnitude, which may be zero."""

    def encode(self, x: Floats, key: int) -> Bytes:
        largest = np.abs(x).max()
        return super().encode(x / largest * largest, key)


class HasHiddenState(Rounding):
    """Depends on a counter outside of its state."""

    seen: ClassVar[list[int]] = []

    def encode(self, x: Floats, key: int) -> Bytes:
        self.seen.append(key)
        return super().encode(x * np.float32(1 + len(self.seen) / 100), key)


class HidesNan(Float16):
    """Replaces NaN by zero."""

    def rounds(
        self, x: Floats, out: Floats, residual: Floats | None, state: State, unit: Unit, step: Step
    ) -> Generator[Round]:
        yield from super().rounds(np.nan_to_num(x), out, residual, state, unit, step)


BROKEN = [
    (DropsResidual, "test_error_feedback_loses_nothing"),
    (DropsResidual, "test_codec"),
    (DrawsGlobally, "test_global_generators_do_not_change"),
    (DrawsGlobally, "test_zero_rows"),
    (DrawsGlobally, "test_same_seed_same_bytes"),
    (DrawsGlobally, "test_resumed_run_equals_uninterrupted_run"),
    (UnderstatesBytes, "test_bytes_on_the_wire"),
    (UnderstatesBytes, "test_codec"),
    (ChangesInput, "test_codec"),
    (IsBiased, "test_error_is_as_small_as_claimed"),
    (IsBiased, "test_mean_of_many_is_the_gradient"),
    (FailsOnZeros, "test_zeros"),
    (HasHiddenState, "test_same_seed_same_bytes"),
    (HasHiddenState, "test_resumed_run_equals_uninterrupted_run"),
    (HasHiddenState, "test_step_that_is_not_finite_changes_nothing"),
    (HidesNan, "test_step_that_is_not_finite_changes_nothing"),
]


def call(kind: type[Compressor], test: str) -> None:
    """Run one test of the suite, as pytest would."""
    method = getattr(CompressorConformance(), test)
    values = {
        "scheme": scheme_of(kind()),
        "claims": Claims(error=0.2, unbiased=True, largest=1e4, keeps_zero_rows=True),
        "steps": range(4),
        "value": np.nan,
        "at": 1,
        "place": 11,
    }
    method(**{name: values[name] for name in inspect.signature(method).parameters})


@pytest.mark.parametrize(
    "test", sorted({test for _, test in BROKEN} - {"test_mean_of_many_is_the_gradient"})
)
def test_the_suite_passes_a_correct_compressor(test: str) -> None:
    call(Rounding, test)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "test"), BROKEN)
def test_the_suite_finds(kind: type[Compressor], test: str) -> None:
    with pytest.raises((AssertionError, RuntimeWarning)):
        call(kind, test)


def test_a_class_without_variants_gets_a_clear_error(tmp_path: Path) -> None:
    test = tmp_path / "test_mine.py"
    test.write_text(
        "from hpc_dl.testing.compression import CompressorConformance\n"
        "class TestMine(CompressorConformance):\n    pass\n"
    )
    command = [sys.executable, "-m", "pytest", "-q", "-x", "-p", "no:cacheprovider", str(test)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert "TestMine does not say what to test; define a fixture" in done.stdout
    assert "Traceback" not in done.stdout + done.stderr


# --- bytes ------------------------------------------------------------------------------

#: Least ratio of float32 bytes to the bytes that a rank sends.
RATIOS = {
    "none": 1,
    "fp16": 2,
    "bf16": 2,
    "int8": 3.95,
    "fp8": 3.95,
    "natural": 3.95,
    "int4": 7.5,
    "qsgd": 7.5,
    "onebit": 30,
    "signsgd": 31,
    "topk:ratio=0.01": 48,
    "topk:ratio=0.01,sample=false": 48,
    "randomk:ratio=0.01": 95,
    "dgc:ratio=0.01": 48,
    "powersgd:rank=4": 60,
}


@pytest.mark.parametrize(("spec", "least"), RATIOS.items())
def test_ratio(spec: str, least: float) -> None:
    """In theory, and of the bytes that two ranks send; sampled selections differ by step."""
    scheme, size = make(spec), 2
    unit = Unit.single("weight", (500, 700))
    assert 4 * unit.size / scheme.compressor.payload_bytes(unit, size) >= least
    each = size - 1 if isinstance(scheme.compressor, Sparsifier) else 2 * (size - 1) / size
    steps = range(4)
    sent = np.mean([t.sent for t in run_steps(scheme, size, noise(unit), steps, unit)])
    assert each * 4 * unit.size / sent >= least
