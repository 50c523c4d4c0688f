"""Tests of state: it can be saved and loaded, and steps with NaN or infinity do not change it."""

import copy
import itertools
import warnings
from collections.abc import Callable
from typing import ClassVar

import numpy as np
import pytest

from hpc_dl.cluster.signing import dumps, loads
from hpc_dl.comm import Communicator
from hpc_dl.compress import Floats, Scheme, make, names
from hpc_dl.sync.exchange import make_exchange
from hpc_dl.testing import run_threads
from hpc_dl.testing.compression.suite import (
    UNIT,
    Claims,
    Gradients,
    Suite,
    Trace,
    assert_same_everywhere,
    constant,
    noise,
    run_steps,
)
from hpc_dl.testing.same import assert_same_bytes

#: Indices in the first parameter, which the first rank sums, and in the last one.
PLACES = (11, UNIT.segments[-1].stop - 1)


class StateConformance(Suite):
    """Tests of saving and loading compressors, schemes and the state of an exchange."""

    def test_copies_are_equal(self, scheme: Scheme) -> None:
        for again in (loads(dumps(scheme)), copy.deepcopy(scheme), copy.copy(scheme)):
            assert again == scheme
            assert hash(again) == hash(scheme)
            assert again.describe() == scheme.describe()

    def test_description_makes_the_same(self, scheme: Scheme) -> None:
        if scheme.name in names():
            assert make(scheme.describe()) == scheme

    def test_state_is_by_parameter(self, scheme: Scheme) -> None:
        """State that is keyed by bucket would be lost when the buckets change."""
        one, two = (scheme.compressor.init(UNIT) for _ in range(2))
        known = {segment.name for segment in UNIT.segments}
        for key, array in one.items():
            assert any(key.endswith(f".{name}") for name in known), (
                f"{key!r} must end with a dot and the name of a parameter"
            )
            assert_same_bytes(array, two[key])
            assert not np.shares_memory(array, two[key])

    def test_resumed_run_equals_uninterrupted_run(self, scheme: Scheme, steps: range) -> None:
        half = len(steps) // 2
        for size in self.sizes:
            through = run_steps(scheme, size, noise(), steps)
            saved = [loads(dumps(t.saved[half - 1])) for t in through]
            resumed = run_steps(scheme, size, noise(), steps[half:], start=saved)
            for a, b in zip(through, resumed, strict=True):
                assert_same_bytes(a.outs[half:], b.outs)
                assert a.saved[-1].keys() == b.saved[-1].keys()
                for key, array in a.saved[-1].items():
                    assert_same_bytes(array, b.saved[-1][key], f"{key} differs")

    def test_state_follows_the_loss_scale(
        self, scheme: Scheme, claims: Claims, steps: range
    ) -> None:
        """Residuals and momenta are rescaled; the compressor's own state must not need that."""
        if not claims.follows_loss_scale:
            pytest.skip("not claimed to follow the loss scale")

        def main(comm: Communicator) -> list[Floats]:
            exchange, scale, outs = make_exchange(comm, UNIT, scheme), 1.0, []
            for number, factor in zip(steps, itertools.cycle((8.0, 0.25))):
                bucket = noise()(comm.rank, number) * np.float32(scale)
                exchange.run(bucket, number)
                outs.append(bucket / np.float32(scale))
                exchange.rescale(factor)
                scale *= factor
            return outs

        size = self.sizes[-1]
        unscaled = run_steps(scheme, size, noise(), steps)[0].outs
        np.testing.assert_allclose(run_threads(size, main)[0], unscaled, claims.rounding, 1e-5)

    def test_saved_arrays_are_copies(self, scheme: Scheme, steps: range) -> None:
        """A later step must not change saved arrays."""
        one = run_steps(scheme, 2, noise(), steps[:1])
        two = run_steps(scheme, 2, noise(), steps[:3])
        for a, b in zip(one, two, strict=True):
            for key, array in a.saved[0].items():
                assert_same_bytes(array, b.saved[0][key], f"{key} was changed")


def _with_bad_value(value: float, place: int, bad_rank: int, bad_step: int) -> Gradients:
    """Return gradients with a bad value on one rank in one step."""
    good = noise()

    def gradient(rank: int, number: int) -> Floats:
        x = good(rank, number)
        if rank == bad_rank and number == bad_step:
            x[place] = value
        return x

    return gradient


def assert_no_trace(with_it: list[Trace], without: list[Trace], at: int) -> None:
    """Assert that the step with index ``at`` changed no state on any rank.

    Args:
        with_it: The traces of all ranks in a run with that step.
        without: The traces of a run without it.
    """
    used = np.zeros(UNIT.size, bool)
    for segment in UNIT.segments:
        used[segment.offset : segment.stop] = True
    for seen, wanted in zip(with_it, without, strict=True):
        # NaN between the parameters would stay there and spoil all later steps.
        assert_same_bytes(np.isnan(seen.outs[at]), used, "where the bad step is NaN")
        outs, saved = list(seen.outs), list(seen.saved)
        if at:
            for key, array in saved[at - 1].items():
                assert_same_bytes(saved[at][key], array, f"{key} has changed")
        del outs[at], saved[at]
        assert_same_bytes(outs, wanted.outs)
        for mine, same in zip(saved, wanted.saved, strict=True):
            for key, array in same.items():
                assert_same_bytes(mine[key], array, f"{key} differs afterwards")
        assert_same_bytes(seen.residual, wanted.residual, "flush() differs afterwards")


class NotFiniteConformance(Suite):
    """Tests that a step with NaN or infinity leaves residuals, momentum and state unchanged."""

    sizes: ClassVar[tuple[int, ...]] = (1, 2, 3, 4)

    def check(
        self, scheme: Scheme, steps: range, at: int, gradients: Callable[[int], Gradients]
    ) -> None:
        """Compare a run with the bad step of index ``at`` to a run without it.

        Args:
            gradients: Returns the gradients for a given world size.
        """
        others = [number for number in steps if number != steps[at]]
        for size in self.sizes:
            with warnings.catch_warnings():
                warnings.simplefilter("error")
                with_it = run_steps(scheme, size, gradients(size), steps)
            assert_same_everywhere(with_it)
            assert_no_trace(with_it, run_steps(scheme, size, noise(), others), at)

    @pytest.mark.parametrize(
        ("value", "at", "place"),
        [(np.nan, 0, PLACES[1]), (np.inf, 1, PLACES[0]), (-np.inf, 2, PLACES[1])],
    )
    def test_step_that_is_not_finite_changes_nothing(
        self, scheme: Scheme, steps: range, value: float, at: int, place: int
    ) -> None:
        """No state changes, on the rank with the bad gradient or on any other."""
        self.check(
            scheme, steps, at, lambda size: _with_bad_value(value, place, size - 1, steps[at])
        )

    def test_warmup_step_that_is_not_finite_changes_nothing(self, scheme: Scheme) -> None:
        warming = scheme._replace(warmup=3)
        self.check(warming, range(4), 1, lambda size: _with_bad_value(np.nan, PLACES[0], 0, 1))

    @pytest.mark.parametrize("value", [3e38, -3e38])
    def test_gradients_near_infinity(self, scheme: Scheme, steps: range, value: float) -> None:
        """Values whose sum may overflow count as infinite."""

        def gradients(rank: int, number: int) -> Floats:
            return constant(value)(0, 0) if number == steps[1] else noise()(rank, number)

        self.check(scheme, steps, 1, lambda size: gradients)
