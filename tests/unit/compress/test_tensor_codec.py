"""Plugins in plain torch, and SparseLoCo's codec, which is written as one."""

import math
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import pytest
import torch

from hpc_dl.compress import Reduction, TensorCodec, Unit, only, policy_of
from hpc_dl.compress.chunked_topk import ChunkedTopK
from hpc_dl.compress.compatibility import device_support
from hpc_dl.compress.device import has_kernels
from hpc_dl.compress.scheme import error_feedback, scheme_of
from hpc_dl.errors import OptionError
from hpc_dl.strategies.codecs import ArrayCodec, ErrorFeedback
from hpc_dl.sync.auto.cost import SimulatedCommunicator
from hpc_dl.sync.exchange import make_exchange
from hpc_dl.testing import run_threads
from hpc_dl.testing.compression import Claims, CompressorConformance
from hpc_dl.testing.compression.suite import UNIT, noise, run_steps
from unit.compress.test_resident import CPU, assert_like_the_host

pytestmark = pytest.mark.system


@dataclass(frozen=True)
class RowSigns(TensorCodec):
    """Takes the liberties that a codec has: it overwrites its input, and views bytes as floats."""

    name: ClassVar[str] = "row_signs"
    reduction: ClassVar[Reduction] = Reduction.TWO_PHASE
    summary: ClassVar[str] = "a byte for each sign, and a scale for each row"

    def payload_size(self, shape: tuple[int, ...]) -> int:
        return 4 * math.prod(shape[:-1]) + math.prod(shape)

    def encode(self, x: torch.Tensor) -> torch.Tensor:
        assert x.numel()
        assert x.isfinite().all()
        negative = (x < 0).view(-1).view(torch.uint8)
        return torch.cat([x.abs_().mean(-1).view(-1).view(torch.uint8), negative])

    def decode(self, payload: torch.Tensor, shape: tuple[int, ...]) -> torch.Tensor:
        scales = payload[: -math.prod(shape)].view(torch.float32)[:, None]
        negative = payload[-math.prod(shape) :].view(len(scales), -1).bool()
        return torch.where(negative, -scales, scales).view(shape)


def round_trip(codec: TensorCodec, x: torch.Tensor) -> torch.Tensor:
    payload = codec.encode(x.clone())
    assert len(payload) == codec.payload_size(tuple(x.shape))
    return codec.decode(payload, tuple(x.shape))


class TestConformance(CompressorConformance):
    sizes = (1, 3)

    @pytest.fixture(params=[RowSigns(), ChunkedTopK(chunk=500)], ids=lambda codec: codec.name)
    def compression(self, request: pytest.FixtureRequest) -> Any:
        return request.param

    @pytest.fixture
    def claims(self, compression: TensorCodec) -> Claims:  # type: ignore[override]
        return Claims(telescopes=compression.error_decay == 1)


@pytest.mark.slow
class TestConformanceInTwoPhases(TestConformance):
    sizes = (8,)


def test_the_exchange_follows_the_recurrence_of_sparseloco() -> None:
    codec, size = ChunkedTopK(chunk=256, error_decay=0.5), 3
    traces = run_steps(scheme_of(codec), size, noise(), range(3))
    for segment in (s for s in UNIT.segments if s.size):
        errors = [torch.zeros(segment.shape)] * size
        for number in range(3):
            updates = [torch.from_numpy(segment.of(noise()(r, number))) for r in range(size)]
            errors = [0.5 * error + update for error, update in zip(errors, updates, strict=True)]
            sent = [round_trip(codec, error) for error in errors]
            errors = [error - part for error, part in zip(errors, sent, strict=True)]
            for trace, error in zip(traces, errors, strict=True):
                np.testing.assert_allclose(segment.of(trace.outs[number]), sum(sent) / size, 1e-6)
                np.testing.assert_array_equal(segment.of(trace.saved[number]["residual"]), error)


@pytest.mark.slow
@pytest.mark.parametrize(("residual", "size"), [("fp32", 3), ("bf16", 6), ("off", 6)])
def test_the_resident_exchange_equals_that_on_the_host(residual: str, size: int) -> None:
    assert_like_the_host(error_feedback(ChunkedTopK(chunk=500), residual), size, wires=(4,))


def test_tensors_give_the_same_result_over_a_communicator_without_streams() -> None:
    scheme = scheme_of(RowSigns())

    def main(comm: Any) -> np.ndarray:
        exchange = make_exchange(comm, UNIT, scheme, device=CPU)
        for number in range(2):
            exchange.run(torch.from_numpy(x := noise()(comm.rank, number)), number)
        return x

    wanted = run_steps(scheme, 2, noise(), range(2))[0].outs[-1]
    np.testing.assert_array_equal(run_threads(2, main), [wanted, wanted])
    assert has_kernels(RowSigns())
    assert device_support(RowSigns) == "on the device"


@pytest.mark.parametrize("resident", [False, True])
def test_a_bucket_takes_one_allgather(resident: bool) -> None:
    comm, x = SimulatedCommunicator(4, resident), noise()(0, 0)
    exchange = make_exchange(comm, UNIT, scheme_of(RowSigns()), device=CPU if resident else None)
    sent = exchange.run(torch.from_numpy(x) if resident else x, 0)
    comm.close()
    assert [call[0] for call in comm.calls] == ["allgather"]
    assert sent == 3 * (RowSigns().payload_bytes(UNIT, 4) + 1)


def test_point_to_point_messages_get_error_feedback_with_decay() -> None:
    codec, unit = ChunkedTopK(error_decay=0.5), Unit.single("w", (20, 10))
    arrays = ArrayCodec(unit, np.float32, policy_of(only("*", codec, 0, 0)), 0)
    feedback, error = ErrorFeedback(arrays), torch.zeros(unit.size)
    for number in range(3):
        gradient = noise(unit)(0, number)
        error = 0.5 * error + torch.from_numpy(gradient)
        sent = round_trip(codec, error)
        error -= sent
        np.testing.assert_array_equal(arrays.decode(feedback.encode(gradient)), sent)


@pytest.mark.parametrize(
    ("members", "message"),
    [
        ({"encode": lambda self, x: x.view(-1)}, r"Bad.encode returned a torch.float32 tensor"),
        ({"encode": lambda self, x: x.byte()[0]}, r"payload_size\(\(37, 29\)\) = 1221 elements"),
        ({"encode": lambda self, x: x.numpy()}, "Bad.encode returned a ndarray"),
        ({"encode": lambda self, x, key: x}, r"define encode\(self, x\)"),
        ({"decode": lambda self, payload, shape: torch.zeros(29)}, r"of shape \(37, 29\) on cpu"),
        ({"decode": lambda self, payload, shape: None}, "Bad.decode returned None"),
        ({"payload_size": lambda self, shape: 2.5}, "returned 2.5; it must return the number of"),
        ({"error_decay": 1.5}, "error_decay=1.5; give a number from 0 to 1"),
    ],
)
def test_a_mistake_in_a_plugin_is_named(members: dict[str, Any], message: str) -> None:
    kind = type("Bad", (RowSigns,), {"__module__": __name__, **members})
    with pytest.raises(OptionError, match=message):
        run_steps(scheme_of(kind()), 1, noise(), range(1))


@pytest.mark.parametrize("density", [1e-4, 0.01, 1 / 16, 0.3, 1])
@pytest.mark.parametrize("size", [1, 7, 256, 257, 1000])
def test_each_chunk_keeps_its_share_of_the_largest_entries(density: float, size: int) -> None:
    x = torch.randn(size, generator=torch.Generator().manual_seed(size))
    decoded = round_trip(ChunkedTopK(density, chunk=256, bits=8), x)
    for given, got in zip(x.split(256), decoded.split(256), strict=True):
        kept = given.abs().topk(max(1, round(len(given) * density))).indices
        wanted = torch.zeros_like(given).index_copy_(0, kept, given[kept])
        assert torch.equal(got.sign(), wanted.sign())
        torch.testing.assert_close(got, wanted, atol=0.03, rtol=0.01)


@pytest.mark.parametrize(("bits", "error"), [(1, 0.2), (2, 0.13), (4, 0.04)])
@pytest.mark.parametrize("scale", [1e-30, 1, 1e28])
def test_quantization_error_is_independent_of_the_scale(
    bits: int, error: float, scale: float
) -> None:
    x = torch.randn(4, 4096, generator=torch.Generator().manual_seed(0))
    decoded = round_trip(ChunkedTopK(bits=bits), x * scale) / scale
    assert all(len(row.abs().unique()) <= 1 + 2 ** (bits - 1) for row in decoded)
    kept = x * (decoded != 0)
    assert (decoded - kept).norm() < error * kept.norm()


def test_an_entry_takes_a_byte_with_the_defaults_and_padding_is_free() -> None:
    codec = ChunkedTopK()
    assert codec.payload_size((8, 4096)) == 8 * (256 + 4)
    assert codec.payload_size((4096 + 128,)) == 256 + 8 + 2 * 4
    assert codec.payload_size((128,)) == 8 + 4


@pytest.mark.parametrize(
    "options", [{"density": 0}, {"chunk": 0}, {"bits": 9}, {"bits": 1.5}, {"error_decay": 2}]
)
def test_options_out_of_range_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(OptionError, match=f"{next(iter(options))}="):
        ChunkedTopK(**options)
