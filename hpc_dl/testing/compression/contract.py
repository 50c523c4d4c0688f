"""Tests of a compressor's methods, and of gradients of unusual length and magnitude."""

import math
import warnings

import numpy as np
import pytest

from hpc_dl.compress import (
    AllReduced,
    Codec,
    Floats,
    Reduction,
    Scheme,
    Sparsifier,
    Step,
    TensorCodec,
    Unit,
)
from hpc_dl.testing.compression.suite import (
    UNIT,
    Claims,
    Gradients,
    Suite,
    Trace,
    assert_nothing_lost,
    assert_same_everywhere,
    constant,
    noise,
    run_steps,
)
from hpc_dl.testing.same import assert_same_bytes

LENGTHS = (1, 7, 8, 1000, 1025, 3001)
STEP = Step(5, 0, 1, 0)
#: The reduction classes of ``AllReduced``.
SUMMED = {Reduction.LINEAR, Reduction.GLOBAL_SCALE, Reduction.MULTI_ROUND}
ODD_LENGTHS = (1, 2, 9, 1023, 1025, 2500)
#: A magnitude below the normal numbers of float32.
DENORMAL = 1e-40


def _data(length: int) -> tuple[Floats, Floats]:
    rng = np.random.default_rng(length)
    x, residual = rng.standard_normal((2, length)).astype(np.float32)
    return x, residual


def _data_of(unit: Unit) -> tuple[Floats, Floats]:
    return noise(unit)(0, 0), noise(unit)(1, 0)


def _assert_whole(sent: Floats, residual: Floats, whole: Floats, claims: Claims) -> None:
    error = np.linalg.norm((sent.astype(np.float64) + residual) - whole)
    assert error <= claims.rounding * (np.linalg.norm(sent) + np.linalg.norm(whole))


class ContractConformance(Suite):
    """Tests that call ``encode``, ``select`` and ``rounds`` directly."""

    def test_declarations(self, scheme: Scheme) -> None:
        compressor = scheme.compressor
        assert compressor.name
        assert compressor.summary
        assert "\n" not in compressor.summary
        wanted = {
            AllReduced: SUMMED,
            Codec: {Reduction.TWO_PHASE},
            Sparsifier: {Reduction.GATHER},
            TensorCodec: {Reduction.GATHER, Reduction.TWO_PHASE},
        }
        (kind,) = [kind for kind in wanted if isinstance(compressor, kind)]
        assert compressor.reduction in wanted[kind]
        assert hash(compressor) == hash(compressor)  # Frozen, so schemes can be compared.

    def test_payload_is_smaller_than_float32(self, scheme: Scheme) -> None:
        for unit in (UNIT, Unit.single("w", (200, 300))):
            for size in (2, 3, 8):
                assert 0 < scheme.compressor.payload_bytes(unit, size) <= 4 * unit.size
        assert scheme.compressor.payload_bytes(Unit.single("w", (1,)), 2) < 4096

    def test_tensor_codec(self, scheme: Scheme) -> None:
        """Payloads have the declared size, and decoding them is deterministic."""
        codec = scheme.compressor
        if not isinstance(codec, TensorCodec):
            pytest.skip("not a TensorCodec")
        from hpc_dl.compress.device import TensorKernels  # It imports torch.

        kernels = TensorKernels(codec)  # It checks sizes, shapes and dtypes.
        for shape in ((), (1, 1), (37, 29), (8, 4, 2), *((length,) for length in LENGTHS)):
            x, _ = _data(math.prod(shape))
            payload = kernels.encode_array(x.reshape(shape))
            values = kernels.decode_array(payload, shape)
            assert np.isfinite(values).all()
            assert_same_bytes(kernels.decode_array(payload, shape), values)

    def test_codec(self, scheme: Scheme, claims: Claims) -> None:
        codec = scheme.compressor
        if not isinstance(codec, Codec):
            pytest.skip("not a Codec")
        for length in LENGTHS:
            x, residual = _data(length)
            x_before, residual_before = x.copy(), residual.copy()
            payload = codec.encode(x, 3)
            assert payload.dtype == np.uint8
            assert payload.ndim == 1
            assert len(payload) == np.ceil(codec.payload_bytes(Unit.single("w", (length,)), 1))
            assert_same_bytes(x, x_before)
            assert_same_bytes(codec.encode(x, 3), payload)
            out, added = np.full(length, np.nan, np.float32), residual.copy()
            codec.decode(payload, out)
            codec.decode_add(payload, added)
            np.testing.assert_allclose(added, residual + out, 1e-6, 1e-6)

            payload = codec.encode_with_residual(x, residual, 3)
            assert len(payload) > 0
            codec.decode(payload, out)
            assert_same_bytes(x, x_before)
            _assert_whole(out, residual, x_before + residual_before, claims)

    def test_codec_accepts_the_largest_numbers(self, scheme: Scheme, claims: Claims) -> None:
        codec = scheme.compressor
        if not isinstance(codec, Codec):
            pytest.skip("not a Codec")
        x, residual = _data(3001)
        x *= np.float32(claims.largest / 10)
        residual *= np.float32(claims.largest / 10)
        out = np.empty_like(x)
        codec.decode(codec.encode_with_residual(x, residual, 3), out)
        assert np.isfinite(out).all()
        assert np.isfinite(residual).all()

    def test_sparsifier(self, scheme: Scheme, claims: Claims) -> None:
        sparsifier = scheme.compressor
        if not isinstance(sparsifier, Sparsifier):
            pytest.skip("not a Sparsifier")
        for unit in (*(Unit.single("w", (length,)) for length in LENGTHS), UNIT):
            x, residual = _data_of(unit)
            x_before, whole = x.copy(), x + residual
            for chosen in (
                sparsifier.select(x, sparsifier.init(unit), unit, STEP),
                sparsifier.select_with_residual(x, residual, sparsifier.init(unit), unit, STEP),
            ):
                assert chosen.indices.dtype == np.int32
                assert chosen.values.dtype == np.float32
                assert chosen.indices.shape == chosen.values.shape
                assert (np.diff(chosen.indices) > 0).all()
                assert ((chosen.indices >= 0) & (chosen.indices < unit.size)).all()
                assert_same_bytes(x, x_before)
            if claims.telescopes:
                total, sent = np.zeros_like(whole), np.full_like(whole, np.nan)
                total[chosen.indices] = chosen.values
                sparsifier.restore(total, sent, unit)
                np.testing.assert_allclose(residual + sent, whole, 1e-5, 1e-5)

    def test_rounds(self, scheme: Scheme, claims: Claims) -> None:
        """With a single rank, the average equals the transmitted gradient."""
        compressor = scheme.compressor
        if not isinstance(compressor, AllReduced):
            pytest.skip("not AllReduced")
        for unit in (*(Unit.single("w", (length,)) for length in LENGTHS), UNIT):
            x = noise(unit)(0, 0)
            before = x.copy()
            for residual in (None, np.full_like(x, np.nan)):
                out = np.full_like(x, np.nan)
                state = compressor.init(unit)
                for wanted in compressor.rounds(x, out, residual, state, unit, STEP):
                    assert wanted.op in ("average", "sum", "max")
                    assert wanted.buffer.flags.c_contiguous
                    assert wanted.buffer.flags.writeable
                    assert wanted.buffer.size > 0
                    for mine in (x, out, residual):
                        assert mine is None or not np.shares_memory(wanted.buffer, mine)
                assert_same_bytes(x, before)
                assert np.isfinite(out).all()
                if residual is not None:
                    for part in unit.segments:
                        _assert_whole(part.of(out), part.of(residual), part.of(x), claims)
                    both, again = x.copy(), np.full_like(x, np.nan)
                    state = compressor.init(unit)
                    for _ in compressor.rounds(both, again, both, state, unit, STEP):
                        pass
                    for part in unit.segments:
                        assert_same_bytes(part.of(again), part.of(out))
                        assert_same_bytes(part.of(both), part.of(residual))


class EdgesConformance(Suite):
    """End-to-end tests with edge-case gradients, on one to three ranks."""

    def run(
        self,
        scheme: Scheme,
        claims: Claims,
        size: int,
        gradients: Gradients,
        steps: range,
        unit: Unit = UNIT,
    ) -> list[Trace]:
        """Run steps, and check that results are finite, replicated, and add up to the inputs."""
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            traces = run_steps(scheme, size, gradients, steps, unit)
        assert_same_everywhere(traces)
        for trace in traces:
            for array in (*trace.outs, *(a for saved in trace.saved for a in saved.values())):
                assert np.isfinite(array).all()
        if scheme.residual != "off" and claims.telescopes:
            assert_nothing_lost(scheme, claims, traces, unit)
        return traces

    @pytest.mark.parametrize("length", ODD_LENGTHS)
    def test_lengths(self, scheme: Scheme, claims: Claims, steps: range, length: int) -> None:
        """Test lengths below the world size, and lengths that end in a partial block or byte."""
        unit = Unit.single("weight", (length,))
        for size in self.sizes if length < 1000 else self.sizes[-1:]:
            self.run(scheme, claims, size, noise(unit), steps[:2], unit)

    def test_no_elements(self, scheme: Scheme, steps: range) -> None:
        for unit in (Unit((), 0), Unit.single("weight", (0, 3))):
            for size in self.sizes:
                for trace in run_steps(scheme, size, noise(unit), steps, unit):
                    assert trace.sent == [0] * len(steps)

    def test_zeros(self, scheme: Scheme, claims: Claims, steps: range) -> None:
        for size in self.sizes:
            (first, *_) = self.run(scheme, claims, size, constant(0), steps[:2])
            for out in first.outs:
                assert not out.any() or not claims.keeps_zeros

    def test_zero_rows(self, scheme: Scheme, claims: Claims, steps: range) -> None:
        """Adam turns any error in an unused row of an embedding into a full-sized update."""
        if not claims.keeps_zero_rows:
            pytest.skip("not claimed to keep zero rows")
        table = UNIT.segments[-1]

        def gradients(rank: int, number: int) -> Floats:
            x = noise()(rank, number)
            table.of(x)[::3] = 0
            return x

        for size in self.sizes:
            for out in self.run(scheme, claims, size, gradients, steps)[0].outs:
                assert not table.of(out)[::3].any()

    def test_zeros_stay_between_parameters(
        self, scheme: Scheme, claims: Claims, steps: range
    ) -> None:
        """Nonzero padding would stay in the bucket and be sent with the next gradient."""
        used = np.zeros(UNIT.size, bool)
        for segment in UNIT.segments:
            used[segment.offset : segment.stop] = True
        assert not used.all()
        for size in self.sizes:
            for out in self.run(scheme, claims, size, noise(), steps)[0].outs:
                assert not out[~used].any()

    @pytest.mark.parametrize("value", [1.0, -3e-3])
    def test_constant_gradients(
        self, scheme: Scheme, claims: Claims, steps: range, value: float
    ) -> None:
        for size in self.sizes:
            self.run(scheme, claims, size, constant(value), steps[:2])

    def test_denormal(self, scheme: Scheme, claims: Claims, steps: range) -> None:
        for size in self.sizes:
            for gradients in (constant(DENORMAL), noise(scale=DENORMAL)):
                traces = self.run(scheme, claims, size, gradients, steps[:2])
                for out in traces[0].outs if claims.keeps_zeros else ():
                    assert np.abs(out).max() < 1e-15

    def test_large(self, scheme: Scheme, claims: Claims, steps: range) -> None:
        """Averages must stay finite for gradients whose sums of squares overflow."""
        for size in self.sizes:
            self.run(scheme, claims, size, noise(scale=claims.largest / 100), steps[:2])

    def test_large_beside_small(self, scheme: Scheme, claims: Claims, steps: range) -> None:
        def gradients(rank: int, number: int) -> np.ndarray:
            x = noise()(rank, number) * np.float32(1e-20)
            for segment in UNIT.segments:
                x[segment.offset : segment.stop : 97] = min(1e20, claims.largest)
            return x

        for size in self.sizes:
            self.run(scheme, claims, size, gradients, steps[:2])
