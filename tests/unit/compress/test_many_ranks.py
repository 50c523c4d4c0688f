"""Torch codecs and sparsifiers on enough ranks for two phases: bytes, operators and state."""

import math
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

import numpy as np
import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from hpc_dl.comm import Op
from hpc_dl.comm.base import warn_once
from hpc_dl.compress import Reduction, TensorCodec, make
from hpc_dl.compress.chunked_topk import ChunkedTopK
from hpc_dl.compress.scheme import scheme_of
from hpc_dl.core.arrays import Parameter, plan
from hpc_dl.sync.bucket_compression import BucketCompression, compression_unit
from hpc_dl.sync.exchange import make_exchange, tensor_codec, two_phase
from hpc_dl.sync.exchange.volume import bytes_per_rank
from hpc_dl.sync.rank_state import state_of_rank
from hpc_dl.sync.reducer import DEVICE_BUCKET_BYTES
from hpc_dl.sync.savings import low_ratio_warning
from hpc_dl.testing import run_threads
from hpc_dl.testing.compression.suite import (
    Claims,
    assert_nothing_lost,
    assert_same_everywhere,
    noise,
    run_steps,
    unit_for,
)

pytestmark = pytest.mark.system

FLOAT32 = np.dtype(np.float32)
UNIT = unit_for((99, 29), (5,), (0, 3), (), (8, 4, 2), (128, 33))
CHUNKS = ChunkedTopK(0.25, 64, error_decay=1)


@dataclass(frozen=True)
class RowSigns(TensorCodec):
    """The plugin in the manual."""

    name: ClassVar[str] = "row_signs"
    reduction: ClassVar[Reduction] = Reduction.TWO_PHASE

    def payload_size(self, shape):
        return 4 * math.prod(shape[:-1]) + math.ceil(math.prod(shape) / 8)

    def encode(self, x):
        scales = x.abs().mean(-1).view(-1)
        signs = torch.nn.functional.pad(x.view(-1) < 0, (0, -x.numel() % 8)).view(-1, 8)
        packed = (signs << torch.arange(8, device=x.device)).sum(1).to(torch.uint8)
        return torch.cat([scales.view(torch.uint8), packed])

    def decode(self, payload, shape):
        rows = math.prod(shape[:-1])
        scales = payload[: 4 * rows].view(torch.float32)
        bits = payload[4 * rows :, None] >> torch.arange(8, device=payload.device) & 1
        signs = 1 - 2 * bits.view(-1)[: math.prod(shape)].view(rows, -1)
        return (signs * scales[:, None]).view(shape)


class Unconnected:
    """One rank of a job over NCCL, whose collectives leave their outputs as aborted ones do."""

    has_device_streams = True

    def __init__(self, size):
        self.rank, self.size = size // 2, size

    def allgather_into(self, *_):
        pass

    alltoall_into = allgather_into


class Operators(TorchDispatchMode):
    """Counts torch's operators, including views, which launch no kernel."""

    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += 1
        return function(*args, **(kwargs or {}))


def compressor_of(given):
    return make(given).compressor if isinstance(given, str) else given


@pytest.mark.parametrize("compressor", [ChunkedTopK(0.125), RowSigns()])
def test_traffic_does_not_grow_with_the_ranks(compressor):
    unit = unit_for(*[(768, 768), (768,), (3072, 768)] * 2)
    for size in (*range(2, 17), 64, 100, 512, 4096):
        most = 2.4 if 6 <= size <= 512 else 3.01  # Four ranks gather three payloads and flags.
        assert bytes_per_rank(compressor, unit, size) <= most * compressor.payload_bytes(unit, size)


@pytest.mark.parametrize("given", [CHUNKS, RowSigns(), "topk:ratio=0.1", "dgc:ratio=0.1"])
@pytest.mark.parametrize("size", [4, 9])
def test_the_calculated_bytes_are_sent_and_nothing_is_lost(given, size):
    scheme = scheme_of(compressor_of(given))
    traces = run_steps(scheme, size, noise(UNIT), range(3), UNIT)
    assert_same_everywhere(traces)
    assert_nothing_lost(scheme, Claims(), traces, UNIT)
    assert any(trace.saved[-1]["server"].any() for trace in traces) == (size > 4)
    sent = np.mean([trace.sent for trace in traces])
    calculated = bytes_per_rank(scheme.compressor, UNIT, size)
    if isinstance(given, str):  # A shard in which the ranks have selected little sends less.
        assert 0.6 * calculated <= sent <= 1.02 * calculated
    else:
        assert sent == pytest.approx(calculated, abs=1)


@pytest.mark.parametrize("spec", ["topk", "topk:ratio=0.01", "dgc", "demo"])
def test_eight_ranks_apply_every_entry_that_a_sparsifier_selects(spec):
    """A second selection would make existing jobs train much worse."""
    unit = unit_for((128, 128))
    traces = run_steps(make(spec), 8, noise(unit), range(1), unit)
    assert not any(trace.saved[-1]["server"].any() for trace in traces)


@pytest.mark.parametrize("flat", [False, True])
@pytest.mark.parametrize("shapes", [[(40, 30), (7,)], [(7, 64)]], ids=["uneven", "empty shards"])
def test_both_phases_have_error_feedback(shapes, flat, monkeypatch):
    if flat:
        monkeypatch.setattr(two_phase, "BATCHED_RANKS", 1)
        monkeypatch.setattr(tensor_codec, "EXTRA_VALUES", 0)
    codec, size, unit = ChunkedTopK(0.25, 64, error_decay=0.5), 8, unit_for(*shapes)
    traces = run_steps(scheme_of(codec), size, noise(unit), range(3), unit)

    def send(error, x):
        sent = codec.decode(codec.encode(error.mul_(0.5).add_(x)), tuple(x.shape))
        error -= sent
        return sent

    for segment in unit.segments:
        server, *errors = torch.zeros(size + 1, *segment.shape)
        for number in range(3):
            updates = [torch.from_numpy(segment.of(trace.given[number])) for trace in traces]
            wanted = send(server, sum(map(send, errors, updates)) / size)
            np.testing.assert_allclose(segment.of(traces[0].outs[number]), wanted, atol=1e-6)


def operators_of_a_round(codec, size):
    """Count the operators that exchange a narrow Llama of 32 layers, which fits one bucket."""
    width = 64
    square, wide = (width, width), (3 * width, width)
    layer = [*[square] * 4, wide, wide, wide[::-1], (width,), (width,)]
    shapes = [(1000, width), *layer * 32, (width,), (1000, width)]
    parameters = [Parameter(str(i), shape, FLOAT32) for i, shape in enumerate(shapes)]
    assert len(parameters) == 291
    operators = Operators()
    for bucket in plan(parameters, DEVICE_BUCKET_BYTES).buckets:
        x, unit = torch.zeros(bucket.size), compression_unit(bucket)
        exchange = make_exchange(Unconnected(size), unit, scheme_of(codec), device=x.device)
        with operators:
            exchange.run(x, 0)
    return operators.count


@pytest.mark.parametrize("codec", [ChunkedTopK(0.125), RowSigns()], ids=lambda codec: codec.name)
def test_a_bucket_of_291_tensors_on_64_ranks_take_under_1000_operators(codec):
    assert operators_of_a_round(codec, 64) < 1000


def test_an_aborted_collective_is_not_decoded_and_leaves_no_trace():
    class Checked(RowSigns):
        def decode(self, payload, shape):
            assert payload.any()
            return super().decode(payload, shape)

    for size in (2, 8):
        x = torch.from_numpy(noise(UNIT)(0, 0))
        exchange = make_exchange(Unconnected(size), UNIT, scheme_of(Checked()), device=x.device)
        exchange.run(x, 0)
        assert x[0].isnan()
        assert not any(array.any() for array in exchange.arrays().values())


def test_a_plugin_that_vmap_rejects_gives_the_same_result_and_a_warning(caplog):
    class Branching(RowSigns):
        def encode(self, x):
            payload = super().encode(x)
            assert not x.zero_().any()
            return payload

    warn_once.cache_clear()
    unit = unit_for((128, 33))
    batched = run_steps(scheme_of(RowSigns()), 8, noise(unit), range(2), unit)
    assert "vmap" not in caplog.text
    looped = run_steps(scheme_of(Branching()), 8, noise(unit), range(2), unit)
    np.testing.assert_allclose(looped[0].outs, batched[0].outs, 1e-5)
    assert caplog.text.count("Branching.encode runs once for each payload") == 1


def test_a_plugin_gets_the_mean_of_its_payloads_unless_it_asks_for_two_phases():
    """A second encoding would change the results of the plugins of 0.3.0."""

    class Released(RowSigns):
        reduction = TensorCodec.reduction

    codec, shape = Released(), (128, 33)
    unit = unit_for(shape)
    (segment,), traces = unit.segments, run_steps(scheme_of(codec), 8, noise(unit), range(1), unit)
    given = [torch.from_numpy(segment.of(trace.given[0])) for trace in traces]
    mean = sum(codec.decode(codec.encode(x), shape) for x in given) / 8
    np.testing.assert_allclose(segment.of(traces[0].outs[0]), mean, atol=1e-6)
    assert "Reduction.TWO_PHASE" in low_ratio_warning(codec, 8)


def test_a_plugin_that_rejects_slices_gets_whole_parameters_and_a_warning(caplog):
    class Square(RowSigns):
        def encode(self, x):
            return super().encode(x.view(64, 64))

    warn_once.cache_clear()
    unit, scheme = unit_for((64, 64)), scheme_of(Square())
    assert_nothing_lost(scheme, Claims(), run_steps(scheme, 8, noise(unit), range(2), unit), unit)
    assert caplog.text.count("Square fails on a slice") == 1


@pytest.mark.parametrize("size", [2, 8])
def test_a_plugin_with_state_encodes_each_whole_gradient_once(size):
    @dataclass(frozen=True)
    class Recording(RowSigns):
        seen: list = field(default_factory=list, compare=False)

        def encode(self, x):
            self.seen.append(x.clone())
            return super().encode(x)

    def main(comm):
        codec, unit = Recording(), unit_for(*[(16, 32)] * 8)
        x = noise(unit)(comm.rank, 0)
        make_exchange(comm, unit, scheme_of(codec)).run(x.copy(), 0)
        np.testing.assert_array_equal(torch.stack(codec.seen), [s.of(x) for s in unit.segments])

    run_threads(size, main)


# --- state ----------------------------------------------------------------------------

LAYOUT = plan([Parameter("w", (24, 32), FLOAT32), Parameter("b", (16,), FLOAT32)], 1 << 20)
GRADIENTS = noise(compression_unit(LAYOUT.buckets[0]))


def resume(states, size, numbers):
    """Return the averages of some steps, and each rank's state after them."""

    def main(comm):
        compression = BucketCompression(comm, LAYOUT, [scheme_of(CHUNKS)])
        compression.load_state_dict(state_of_rank(states, comm.rank, size, Op.AVERAGE))
        buckets = [GRADIENTS(comm.rank, number) for number in numbers]
        for bucket in buckets:
            compression.run(0, bucket)
        return buckets, compression.state_dict()

    outs, saved = zip(*run_threads(size, main), strict=True)
    return outs[0], saved


def states_of_the_release():
    """Return the ``state_dict`` that 0.3.0 gave on six ranks, after two steps with ``CHUNKS``."""
    states = [{"w": {}, "b": {}} for _ in range(6)]
    with np.load(Path(__file__).parents[2] / "golden/tensor_codec_state_0.3.0.npz") as stored:
        for path, value in stored.items():
            rank, name, key = path.split("/")
            states[int(rank)][name][key] = value
    return states


def unsent(states):
    def total(name):
        return sum(s[name]["residual"] / len(states) + s[name].get("server", 0) for s in states)

    return np.concatenate([total("w"), total("b")])


def test_two_phases_resume_exactly():
    _, saved = resume([], 6, range(2))
    assert all(state["w"]["server"].any() for state in saved)
    outs, states = resume([], 6, range(4))
    np.testing.assert_equal(resume(saved, 6, range(2, 4)), (outs[2:], states))


@pytest.mark.parametrize("sizes", [(6, 8, 2, 7), (8,)])
def test_residuals_of_the_release_survive_resuming_and_resizing(sizes):
    states = states_of_the_release()
    for number, size in enumerate(sizes):
        owed = unsent(states) + sum(GRADIENTS(rank, number) for rank in range(size)) / size
        (out,), states = resume(states, size, [number])
        np.testing.assert_allclose(out + unsent(states), owed, atol=1e-5)
