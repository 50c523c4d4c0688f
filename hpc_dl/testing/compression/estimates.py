"""Tests of a compressor's accuracy, wire size, reproducibility and isolation."""

import importlib
import random
import sys
from typing import Any

import numpy as np
import pytest

from hpc_dl.comm import Communicator
from hpc_dl.compress import Scheme, Unit, error_feedback
from hpc_dl.core.arrays import host_view
from hpc_dl.sync.exchange import make_exchange
from hpc_dl.sync.exchange.volume import bytes_per_rank
from hpc_dl.testing import run_threads
from hpc_dl.testing.compression.suite import (
    UNIT,
    Claims,
    Suite,
    assert_nothing_lost,
    assert_same_everywhere,
    noise,
    run_steps,
    unit_for,
)
from hpc_dl.testing.same import assert_same_bytes

#: Repetitions over which the mean is taken.
REPEATED = 150
#: Elements before and after a bucket.
MARGIN = 16


class EstimatesConformance(Suite):
    """End-to-end tests of accuracy and wire size."""

    def test_error_feedback_loses_nothing(
        self, scheme: Scheme, claims: Claims, steps: range
    ) -> None:
        """The sum of all averages and of the residuals is the sum of the mean gradients."""
        if scheme.residual == "off" or not claims.telescopes:
            pytest.skip("there is no residual, or it decays")
        for size in self.sizes:
            traces = run_steps(scheme, size, noise(), steps)
            assert_same_everywhere(traces)
            assert_nothing_lost(scheme, claims, traces)

    def test_error_is_as_small_as_claimed(
        self, scheme: Scheme, claims: Claims, steps: range
    ) -> None:
        if claims.error is None:
            pytest.skip("no bound is claimed")
        bare = error_feedback(scheme, "off")
        for size in self.sizes:
            traces = run_steps(bare, size, noise(), steps)
            for i in range(len(steps)):
                given = [t.given[i].astype(np.float64) for t in traces]
                error = np.linalg.norm(traces[0].outs[i] - np.mean(given, axis=0))
                assert error <= claims.error * np.mean([np.linalg.norm(g) for g in given])

    def test_mean_of_many_is_the_gradient(
        self, scheme: Scheme, claims: Claims, steps: range
    ) -> None:
        """The error must shrink like that of independent draws, in size and direction."""
        if not claims.unbiased:
            pytest.skip("not claimed to be unbiased")
        unit = unit_for((17, 13), (5,))
        gradient = noise(unit)
        numbers = range(steps[0], steps[0] + REPEATED)
        for size in (1, 2):
            traces = run_steps(
                error_feedback(scheme, "off"), size, lambda r, _: gradient(r, 0), numbers, unit
            )
            true = np.mean([gradient(r, 0).astype(np.float64) for r in range(size)], axis=0)
            errors = np.stack(traces[0].outs) - true
            variance = errors.var(axis=0).sum() / REPEATED
            tiny = 1e-12 * np.square(true).sum()
            assert np.square(errors.mean(axis=0)).sum() <= 2 * variance + tiny
            along = errors @ true / np.linalg.norm(true)
            bound = 4 * along.std() / np.sqrt(REPEATED) + np.sqrt(tiny)
            assert abs(along.mean()) <= bound, "biased along the gradient"

    def test_bytes_on_the_wire(self, scheme: Scheme, claims: Claims) -> None:
        """The theoretical payload must account for at least 95% of the bytes sent."""
        if not claims.wire_is_known:
            pytest.skip("the data decide on the number of bytes")
        unit = Unit.single("weight", (200, 300))
        first = scheme.warmup + 1000  # After any ramp.
        for size in self.sizes:
            traces = run_steps(scheme, size, noise(unit), range(first, first + 2), unit)
            sent = np.mean([t.sent for t in traces])
            wanted = self.bytes_in_theory(scheme, unit, size)
            assert 0.95 * sent <= wanted
            assert sent >= 0.9 * wanted, "payload_bytes() says more than is sent"

    @staticmethod
    def bytes_in_theory(scheme: Scheme, unit: Unit, size: int) -> float:
        """Return the bytes that each of ``size`` ranks sends for a unit."""
        return bytes_per_rank(scheme.compressor, unit, size)


class SamenessConformance(Suite):
    """End-to-end tests of reproducibility across runs, ranks and frameworks, and of isolation."""

    def test_same_seed_same_bytes(self, scheme: Scheme, steps: range) -> None:
        for size in self.sizes:
            one, two = (run_steps(scheme, size, noise(), steps, seed=7) for _ in range(2))
            assert_same_everywhere(one)
            for a, b in zip(one, two, strict=True):
                assert_same_bytes(a.outs, b.outs)
                assert a.sent == b.sent
                for key, array in a.saved[-1].items():
                    assert_same_bytes(array, b.saved[-1][key], key)

    @pytest.mark.parametrize("framework", ["torch", "tensorflow"])
    def test_same_bytes_from(self, scheme: Scheme, steps: range, framework: str) -> None:
        pytest.importorskip(framework, reason=f"{framework} is not installed")
        library = sys.modules[framework]

        def tensor(rank: int, number: int) -> Any:
            make = library.from_numpy if framework == "torch" else library.constant
            x = make(noise()(rank, number))
            # Computed by the framework, like the gradient of a layer.
            return host_view(x * 2)

        size = self.sizes[-1]
        plain = run_steps(scheme, size, lambda *a: noise()(*a) * np.float32(2), steps[:2])
        for a, b in zip(plain, run_steps(scheme, size, tensor, steps[:2]), strict=True):
            assert_same_bytes(a.outs, b.outs)

    def test_global_generators_do_not_change(self, scheme: Scheme, steps: range) -> None:
        try:
            torch = importlib.import_module("torch")
        except ImportError:
            torch = None

        def states() -> list[Any]:
            found = [random.getstate(), repr(np.random.get_state())]
            return found + ([torch.get_rng_state().tolist()] if torch is not None else [])

        before = states()
        run_steps(scheme, self.sizes[-1], noise(), steps)
        assert states() == before

    def test_only_the_bucket_changes(self, scheme: Scheme, steps: range) -> None:
        """A reduction must not write outside its bucket."""

        def main(comm: Communicator) -> None:
            exchange = make_exchange(comm, UNIT, scheme)
            memory = np.full(UNIT.size + 2 * MARGIN, 42, np.float32)
            bucket = memory[MARGIN:-MARGIN]
            for number in steps:
                bucket[:] = noise()(comm.rank, number)
                exchange.run(bucket, number)
                assert (memory[:MARGIN] == 42).all()
                assert (memory[-MARGIN:] == 42).all()
                for array in exchange.state.values():
                    assert not np.shares_memory(array, memory), (
                        "the state shares memory with the bucket"
                    )

        run_threads(self.sizes[-1], main)
