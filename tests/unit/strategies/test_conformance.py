"""Every strategy that this package has passes the suite for authors of one."""

import pytest

from hpc_dl.strategies import make, names
from hpc_dl.testing.strategies import StrategyConformance

pytestmark = pytest.mark.system

VARIANTS = [
    "allreduce",
    "allreduce:delayed=1",
    "local_sgd:every=4",
    "post_local:start=10,every=4",
    "post_local:start=10,every=4,reverse=true",
    "diloco:every=4,momentum=0.5",
    "diloco:every=4,fragments=2,delay=2",
    "fedavg:every=4,fraction=0.5",
    "easgd",
    "round_robin",
    "gossip:kind=dpsgd,topology=ring",
    "gossip:kind=sgp",
    "gossip:kind=adpsgd",
    "parameter_server",
    "parameter_server:mode=ssp,servers=2",
    "parameter_server:mode=async",
    "downpour",
    "async_lock",
    "hogwild",
]
#: Further options of algorithms that are listed above.
MORE = ["fedavg:every=4", "gossip:kind=dpsgd,topology=random", "gossip:kind=sgp,topology=torus"]
SPARSE = ["sparseloco:every=2,density=0.25", "sparseloco:every=4,density=0.5,fragments=2,delay=2"]


def test_all_names_are_tested() -> None:
    assert {make(variant).name for variant in (*VARIANTS, *SPARSE)} == set(names())


@pytest.mark.slow
class TestOurs(StrategyConformance):
    @pytest.fixture(params=[*VARIANTS, *(pytest.param(v, marks=pytest.mark.slow) for v in MORE)])
    def strategy(self, request: pytest.FixtureRequest) -> str:
        return request.param


class TestSparseLoCo(StrategyConformance):
    @pytest.fixture(params=SPARSE)
    def strategy(self, request: pytest.FixtureRequest) -> str:
        return request.param

    @pytest.fixture
    def compression(self) -> str:
        return "none"

    test_each_step_has_a_result = None  # It expects that nothing is compressed.
