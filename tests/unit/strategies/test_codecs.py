"""Arrays encoded for one receiver: nothing is lost, and both ends have the same weights."""

import numpy as np
import pytest

from hpc_dl.compress import Segment, Unit, only, policy_of
from hpc_dl.strategies.codecs import ArrayCodec, DeltaCodec, ErrorFeedback

pytestmark = pytest.mark.system


UNIT = Unit((Segment("a", (64, 40), 0), Segment("b", (0,), 2560), Segment("c", (37,), 2560)), 2597)
EACH = pytest.mark.parametrize(
    "compression",
    [
        "none",
        "fp16",
        "bf16",
        "fp16:error_feedback=fp32",
        "fp8",
        "int8",
        "int4",
        "qsgd",
        "natural",
        "onebit",
        "topk:ratio=0.1",
        "threshold",
    ],
)


def _codec(compression: str, dtype: str = "f4") -> ArrayCodec:
    return ArrayCodec(UNIT, dtype, policy_of([only("*", compression, 0, 0)]), rank=0)


def _values(seed: int) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(UNIT.size).astype("f4")


@pytest.mark.slow
@EACH
def test_the_received_sum_and_the_residual_are_the_whole_sum(compression: str) -> None:
    sender, receiver = ErrorFeedback(_codec(compression)), _codec(compression)
    sent, received = np.zeros(UNIT.size), np.zeros(UNIT.size)
    for step in range(20):
        sent += _values(step)
        received += receiver.decode(sender.encode(_values(step)).copy())
    residual = sender.residual if len(sender.residual) else 0
    np.testing.assert_allclose(received + residual, sent, atol=1e-3)


@EACH
def test_both_delta_codecs_have_equal_weights_that_converge(compression: str) -> None:
    start, weights = _values(0), _values(1)
    sender, receiver = (
        DeltaCodec(_codec(compression), start),
        DeltaCodec(_codec(compression), start),
    )
    for _ in range(60):
        receiver.decode(sender.encode(weights).copy())
        assert sender.known.tobytes() == receiver.known.tobytes()
    assert np.linalg.norm(sender.known - weights) < 0.2 * np.linalg.norm(start - weights)


@EACH
def test_a_gradient_that_is_not_finite_is_received_as_nan_and_leaves_the_residual(
    compression: str,
) -> None:
    sender, receiver = ErrorFeedback(_codec(compression)), _codec(compression)
    sender.encode(_values(0))
    residual, bad = sender.residual.copy(), _values(1)
    bad[3] = np.nan
    assert np.isnan(receiver.decode(sender.encode(bad).copy())[3])
    np.testing.assert_array_equal(sender.residual, residual)


@pytest.mark.parametrize("compression", ["fp16", "bf16"])
def test_values_too_large_for_16_bits_are_sent_in_parts(compression: str) -> None:
    sender, receiver = ErrorFeedback(_codec(compression)), _codec(compression)
    gradient = np.zeros(UNIT.size, "f4")
    gradient[:2] = 3e5, -1e5
    received = sum(receiver.decode(sender.encode(gradient * (n == 0)).copy()) for n in range(6))
    np.testing.assert_allclose(received, gradient, rtol=1e-3)


def test_without_compression_values_are_exact() -> None:
    for dtype in ("f4", "f8"):
        codec, values = _codec("none", dtype), _values(0).astype(dtype)
        assert codec.exact
        np.testing.assert_array_equal(codec.decode(codec.encode(values)), values)
