"""Each rank's residual stays bounded, even if the ranks' gradients differ for ever."""

from dataclasses import dataclass

import numpy as np
import pytest

from hpc_dl.compress import TensorCodec, Unit, error_feedback, make, names
from hpc_dl.compress.compatibility import error_compounds
from hpc_dl.sync.exchange import make_exchange
from hpc_dl.testing import run_threads

pytestmark = pytest.mark.system

UNIT = Unit.single("weight", (32, 64))
STEPS = 320
#: These send so little by default that their residuals would take thousands of steps to level off.
DENSER = {
    "dgc": "dgc:ratio=0.1",
    "eden": "eden:warmup=0",  # The warm-up would fill the first quarter.
    "randomk": "randomk:ratio=0.1",
    "sketch": "sketch:ratio=0.5,keep=0.1",
}
SPECS = [DENSER.get(name, name) for name in names() if name not in ("none", "signsgd")]


@pytest.mark.slow
@pytest.mark.parametrize("spec", [*SPECS, "sketch:kind=projection,ratio=0.5"])
@pytest.mark.parametrize(
    "kind", ["int8", *(pytest.param(x, marks=pytest.mark.slow) for x in ("fp32", "bf16"))]
)
def test_the_residual_levels_off(spec, kind):
    def main(comm):
        exchange = make_exchange(comm, UNIT, error_feedback(make(spec), kind))
        # As at a minimum with unequal data, the ranks pull in opposite directions.
        pull = (-1) ** comm.rank * np.random.default_rng(9).choice(np.float32([-1, 1]), UNIT.size)
        rng = np.random.default_rng(comm.rank)
        norms = []
        for step in range(STEPS):
            exchange.run(pull + rng.standard_normal(UNIT.size, np.float32), step)
            norms.append(np.linalg.norm(exchange.residual.load()))
        return np.reshape(norms, (4, -1)).mean(1)

    # From the second quarter to the last, a random walk grows 1.5-fold, and a drift 2.3-fold.
    for quarters in run_threads(2, main):
        assert quarters[3] <= 1.25 * quarters[1], quarters


@pytest.mark.parametrize(
    "spec",
    [
        *("bf16", "int8", "fp8", "int4", "qsgd", "terngrad", "natural", "onebit", "topk"),
        *("eden:warmup=0", "eden:warmup=0,error_feedback=off", "qsgd:error_feedback=fp32"),
    ],
)
def test_the_compressors_whose_error_compounds_are_known(spec):
    unit = Unit.single("weight", (32, 64))
    passes = np.random.default_rng(0).normal(0.1, 1, (2, 64, unit.size)).astype(np.float32)
    exact = passes.sum(1).mean(0)

    def error(comm, parts):
        exchange = make_exchange(comm, unit, make(spec))
        total = np.zeros(unit.size, np.float32)
        for number, part in enumerate(parts):
            total += part
            exchange.run(total, number)
        return np.linalg.norm(total - exact) / np.linalg.norm(exact)

    once = run_threads(2, lambda comm: error(comm, [passes[comm.rank].sum(0)]))[0]
    in_each_pass = run_threads(2, lambda comm: error(comm, passes[comm.rank]))[0]
    assert error_compounds(make(spec)) == (in_each_pass > max(2 * once, 0.06)), (once, in_each_pass)


def test_a_codec_that_holds_a_tensor_may_keep_state():
    torch = pytest.importorskip("torch")
    from hpc_dl.compress.device.tensor_codec import is_immutable

    @dataclass(frozen=True)
    class Holder(TensorCodec):
        held: object = None
        name = "holder"

        def payload_size(self, shape):
            return 0

        def encode(self, x):
            return x.new_empty(0, dtype=torch.uint8)

        def decode(self, payload, shape):
            return torch.zeros(shape)

    for held in (torch.zeros(1), (1, (torch.zeros(1),)), torch.Generator(), torch.nn.Linear(1, 1)):
        assert not is_immutable(Holder(held))
        assert not is_immutable(Holder(Holder(held)))
    for held in (None, 1.5, "text", (1, 2), torch.float16, Holder(1)):
        assert is_immutable(Holder(held))
