"""Predicted compression ratios against the exchanges' counters, and the warning of low ones."""

import numpy as np
import pytest
import torch

import hpc_dl.torch as hvd
from hpc_dl.compress import Unit, make, names
from hpc_dl.compress.chunked_topk import ChunkedTopK
from hpc_dl.compress.scheme import scheme_of
from hpc_dl.sync import savings
from hpc_dl.sync.auto.measure import LATE, measure_work
from hpc_dl.sync.exchange import make_exchange
from hpc_dl.sync.savings import low_ratio_warning, traffic_ratio
from hpc_dl.sync.traffic import allreduce_bytes
from hpc_dl.testing import run_threads
from unit.compress.test_tensor_codec import RowSigns
from unit.sync.test_hierarchical import device  # noqa: F401
from unit.torch.test_outer_optimizers import on_ranks

pytestmark = pytest.mark.system

SCHEMES = {name: make(name) for name in names() if name != "threshold"}
SCHEMES |= {"sparseloco": scheme_of(ChunkedTopK()), "plugin": scheme_of(RowSigns())}


@pytest.fixture(autouse=True)
def _no_earlier_warnings(monkeypatch):
    monkeypatch.setattr(savings, "_warned", set())


def counted_ratio(scheme, size, unit, where=None):
    def main(comm):
        x = np.random.default_rng(comm.rank).standard_normal(unit.size, np.float32)
        exchange = make_exchange(comm, unit, scheme, device=where)
        return exchange.run(x if where is None else torch.from_numpy(x), LATE)

    return allreduce_bytes(4 * unit.size, size) / np.mean(run_threads(size, main))


@pytest.mark.slow
@pytest.mark.parametrize("size", [4, 8, pytest.param(65, marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", SCHEMES)
def test_the_predicted_ratio_is_that_of_the_counters(name, size):
    scheme, unit = SCHEMES[name], Unit.single("w", (256, 256))
    predicted = traffic_ratio(scheme.compressor, size, [unit])
    assert predicted == pytest.approx(counted_ratio(scheme, size, unit), rel=0.03)


@pytest.mark.parametrize("name", ["int4", "onebit", "natural", "topk", "sparseloco", "plugin"])
def test_the_prediction_includes_the_padding_of_small_buckets(name, device):  # noqa: F811
    scheme, unit = SCHEMES[name], Unit.single("w", (2, 1024))
    predicted = traffic_ratio(scheme.compressor, 8, [unit], resident=device is not None)
    assert predicted == pytest.approx(counted_ratio(scheme, 8, unit, device), rel=0.04)


@pytest.mark.parametrize("resident", [False, True])
@pytest.mark.parametrize("size", [7, 100])
@pytest.mark.parametrize("name", ["sparseloco", "plugin"])
def test_two_phases_of_a_tensor_codec_can_be_timed(name, size, resident):
    where = torch.device("cpu") if resident else None
    cost = measure_work(SCHEMES[name], size, 50_000, where, runs=1, resident=resident)
    assert [call.name for call in cost.calls] == ["alltoall", "allgather"]


@pytest.mark.parametrize("size", [2, 4, 5, 8, 64, 512, 8192])
def test_methods_that_hold_get_no_warning(size):
    for name in ("bf16", "int8", "eden", "int4", "powersgd", "sparseloco", "plugin"):
        assert low_ratio_warning(SCHEMES[name].compressor, size, resident=True) is None


@pytest.mark.parametrize(
    ("compressor", "shape", "better"),
    [
        (make("terngrad").compressor, (1024, 1024), "compression='fp8'"),
        (make("threshold").compressor, (1024, 1024), "compression='fp8'"),
        (ChunkedTopK(density=0.125), (64, 128), "fewer, larger workers"),
    ],
)
def test_the_warning_names_a_better_setting(compressor, shape, better):
    units = [Unit.single("w", shape)]
    assert f"Use {better}" in low_ratio_warning(compressor, 512, units)
    assert low_ratio_warning(compressor, 2, units) is None


@pytest.mark.parametrize(("name", "last"), [("demo", 8), ("topk", 9), ("dgc", 9)])
def test_sparsifiers_get_a_warning_while_over_four_ranks_gather(name, last):
    sizes = (4, 5, last, last + 2, 8192)
    assert [n for n in sizes if low_ratio_warning(SCHEMES[name].compressor, n)] == [5, last]


def test_the_warning_explains_why_a_plugin_with_state_gathers():
    class Stateful(RowSigns):
        def __init__(self):
            self.scales = {}

    assert "without state" in low_ratio_warning(Stateful(), 8)


def test_a_plugin_that_refuses_slices_is_predicted_to_gather():
    class Whole(RowSigns):
        def payload_size(self, shape):
            return {(64, 64): 4096}[shape]

    assert traffic_ratio(Whole(), 8, [Unit.single("w", (64, 64))]) == pytest.approx(1, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [None, "diloco:every=2,fragments=2"])
@pytest.mark.parametrize(("rows", "warnings"), [(1, 1), (64, 0)])
def test_a_job_warns_once_of_its_own_parameters(strategy, rows, warnings, caplog):
    """A single row cannot be sliced, so all ranks gather it."""

    def main(rank):
        weights = torch.nn.ParameterList(torch.ones(rows, n // rows) for n in (1 << 15, 1 << 17))
        optimizer = hvd.DistributedOptimizer(
            torch.optim.SGD(weights.parameters(), lr=0.1),
            weights.named_parameters(),
            compression=RowSigns(),
            strategy=strategy,
        )
        for _ in range(2):
            optimizer.zero_grad()
            sum(w.sum() for w in weights).backward()
            optimizer.step()
        if strategy:
            optimizer.finish()

    on_ranks(6, main)
    assert caplog.text.count("instead of 4.0 on 6 workers") == warnings
    assert caplog.text.count("compression ratio") == warnings
