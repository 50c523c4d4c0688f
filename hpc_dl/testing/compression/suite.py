"""Base class and helpers of the compressor suite: declared claims, and multi-rank steps."""

from collections.abc import Callable, Sequence
from typing import ClassVar, NamedTuple, cast

import numpy as np
import pytest

from hpc_dl.comm import Communicator
from hpc_dl.compress import Array, Compressor, Floats, Scheme, Sparsifier, Unit, make
from hpc_dl.compress.policy import SchemeSpec
from hpc_dl.compress.scheme import scheme_of
from hpc_dl.core.arrays import Parameter, plan
from hpc_dl.sync.bucket_compression import compression_unit
from hpc_dl.sync.exchange import make_exchange
from hpc_dl.testing import run_threads
from hpc_dl.testing.same import assert_same_bytes

#: Differences that count as zero: int8 residuals hold nothing so small.
TINY = 1e-32

#: (rank, step) -> gradient.
Gradients = Callable[[int, int], Floats]


class Claims(NamedTuple):
    """Properties of a compressor that the conformance suite should check or waive."""

    error: float | None = None
    """Maximum error of one step without error feedback, relative to the gradient norms."""
    unbiased: bool = False
    """Whether the expected output equals the gradient, without error feedback."""
    keeps_zeros: bool = True
    """Whether zero gradients stay zero and tiny gradients stay tiny."""
    telescopes: bool = True
    """Whether the residual keeps everything that was not sent, without decay."""
    rounding: float = 2.0**-20
    """Relative error of the sums; larger than float32's if narrower types are summed."""
    largest: float = 1e28
    """Largest magnitude that the compressor can represent."""
    wire_is_known: bool = True
    """Whether ``payload_bytes`` is exact for any input."""
    keeps_zero_rows: bool = False
    """Whether a row that is zero on all ranks stays exactly zero beside nonzero rows."""
    follows_loss_scale: bool = False
    """Whether the unscaled results stay the same when the loss scale changes by powers of two."""


def unit_for(*shapes: tuple[int, ...]) -> Unit:
    """Return a unit like that of a bucket: aligned parameters with zeros between them."""
    float32 = np.dtype(np.float32)
    parameters = [Parameter(f"layer{i}.weight", s, float32) for i, s in enumerate(shapes)]
    (bucket,) = plan(parameters, 1 << 40).buckets
    return compression_unit(bucket)


#: Matrices and vectors, with padding after all but one, and a parameter without elements.
UNIT = unit_for((37, 29), (5,), (0, 3), (8, 4, 2), (64, 33))


def noise(unit: Unit = UNIT, scale: float = 1.0, seed: int = 0) -> Gradients:
    """Return normally distributed gradients, with a different scale for each parameter."""

    def gradient(rank: int, number: int) -> Floats:
        rng = np.random.default_rng([seed, rank, number])
        flat = np.zeros(unit.size, np.float32)
        for index, segment in enumerate(unit.segments):
            values = rng.standard_normal(segment.shape) * (scale * 2.0**-index)
            segment.of(flat)[...] = values
        return flat

    return gradient


def constant(value: float, unit: Unit = UNIT) -> Gradients:
    """Return gradients with the same value everywhere."""

    def gradient(rank: int, number: int) -> Floats:
        flat = np.zeros(unit.size, np.float32)
        for segment in unit.segments:
            segment.of(flat)[...] = value
        return flat

    return gradient


class Trace(NamedTuple):
    """One rank's inputs, outputs and state over several steps."""

    outs: list[Floats]
    sent: list[int]
    given: list[Floats]
    """The input of compression: gradients after clipping and momentum."""
    saved: list[dict[str, Array]]
    """The exchange's arrays, after each step."""
    residual: Floats
    """The residual that a flush adds to the next gradient."""


def run_steps(
    scheme: Scheme,
    size: int,
    gradients: Gradients,
    numbers: Sequence[int],
    unit: Unit = UNIT,
    seed: int = 0,
    start: Sequence[dict[str, Array]] | None = None,
) -> list[Trace]:
    """Average gradients over ranks, step after step; return the trace of each rank.

    Args:
        numbers: The step numbers.
        start: Each rank's initial saved arrays.
    """

    def main(comm: Communicator) -> Trace:
        exchange = make_exchange(comm, unit, scheme, seed)
        if start is not None:
            exchange.load_arrays(start[comm.rank])
        trace = Trace([], [], [], [], np.zeros(unit.size, np.float32))
        for number in numbers:
            bucket = gradients(comm.rank, number).copy()
            given = bucket.copy()
            if np.isfinite(given).all():
                scheme.compressor.prepare(given, size)
                if exchange.momentum is not None:
                    given += np.float32(scheme.momentum) * exchange.momentum
                if exchange.shared is not None:
                    beta = np.float32(scheme.shared_momentum)
                    given = (1 - beta) * given + beta * exchange.shared
            trace.given.append(given)
            trace.sent.append(exchange.run(bucket, number, measure=number % 2 == 1))
            trace.outs.append(bucket)
            trace.saved.append(exchange.arrays())
        exchange.flush(trace.residual)
        return trace

    return cast(list[Trace], run_threads(size, main))


def assert_same_everywhere(traces: Sequence[Trace]) -> None:
    """Assert that all ranks received bitwise identical results in each step."""
    for trace in traces[1:]:
        for number, (out, first) in enumerate(zip(trace.outs, traces[0].outs, strict=True)):
            assert_same_bytes(out, first, f"ranks differ after step {number}")


def assert_nothing_lost(
    scheme: Scheme, claims: Claims, traces: Sequence[Trace], unit: Unit = UNIT
) -> None:
    """Assert that the averages and residuals add up to the gradients."""
    averaged = np.sum([out.astype(np.float64) for out in traces[0].outs], axis=0)
    given = np.mean(
        [np.sum([g.astype(np.float64) for g in t.given], axis=0) for t in traces], axis=0
    )
    size = sum(_norm(x) for t in traces for x in (*t.outs, *t.given, t.residual)) / len(traces)
    bound = claims.rounding * size + _rounded_away(scheme, traces) + TINY
    residual = np.mean([t.residual.astype(np.float64) for t in traces], axis=0)
    assert _norm(averaged + residual - given) <= bound, "something was lost, or sent twice"
    assert _norm(averaged + saved_residual(scheme, traces, unit) - given) <= bound, (
        "flush() is not what is saved"
    )


def saved_residual(scheme: Scheme, traces: Sequence[Trace], unit: Unit) -> Array:
    """Return the mean of the ranks' saved residuals, plus the sum of those of the summing ranks."""
    last = [t.saved[-1] for t in traces]
    residual = np.mean([s["residual"].astype(np.float64) for s in last], axis=0)
    if "server" in last[0]:
        server = np.asarray(np.sum([s["server"] for s in last], axis=0, dtype=np.float32))
        if isinstance(scheme.compressor, Sparsifier):
            values = np.empty_like(server)
            scheme.compressor.restore(server, values, unit)
            server = values
        residual += server
    return residual


def _rounded_away(scheme: Scheme, traces: Sequence[Trace]) -> float:
    """Return a bound on the norm that is lost by rounding to the residuals' dtype."""

    def cost(values: Array) -> float:
        if scheme.residual == "bf16":
            return _norm(values) * 2.0**-8
        return float(np.abs(values).max(initial=0) * np.sqrt(values.size) / 250)

    if scheme.residual == "fp32":
        return 0.0
    steps = range(len(traces[0].saved))
    workers = sum(cost(t.saved[i]["residual"]) for t in traces for i in steps) / len(traces)
    servers = sum(
        cost(t.saved[i]["server"]) for t in traces for i in steps if "server" in t.saved[i]
    )
    return float(workers + servers)


def _norm(x: Array) -> float:
    return float(np.linalg.norm(x.astype(np.float64)))


class Suite:
    """Base class of the tests, with the fixtures that authors override, and derived ones."""

    sizes: ClassVar[tuple[int, ...]] = (1, 2, 3)
    """The world sizes to test."""

    @pytest.fixture
    def compression(self) -> SchemeSpec:
        """Return the spec string, compressor or scheme to test. Subclasses must override it."""
        pytest.fail(
            f"{type(self).__name__} does not say what to test; define a fixture "
            "`compression` in it that returns a spec string, a compressor or a scheme",
            pytrace=False,
        )

    @pytest.fixture
    def claims(self) -> Claims:
        """Return the compressor's claims."""
        return Claims()

    @pytest.fixture
    def scheme(self, compression: SchemeSpec) -> Scheme:
        """Return the scheme to test."""
        if isinstance(compression, Compressor | Scheme):
            return scheme_of(compression)
        return make(compression)

    @pytest.fixture
    def steps(self, scheme: Scheme) -> range:
        """Return the numbers of four steps after the warm-up."""
        return range(scheme.warmup, scheme.warmup + 4)
