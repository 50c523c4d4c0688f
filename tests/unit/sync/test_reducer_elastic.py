"""Training steps that are reduced again after the loss of a rank."""

import threading
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from thread_members import MemberKilled, run_elastic_members

from hpc_dl.arrays import Parameter
from hpc_dl.comm import Op
from hpc_dl.comm.elastic.communicator import ElasticCommunicator
from hpc_dl.comm.protocol import Array
from hpc_dl.comm.tcp.member import Member
from hpc_dl.compress import Policy, Unit, policy_of
from hpc_dl.reduce import make_reducer
from hpc_dl.strategies.average import WeightedAverage
from hpc_dl.strategies.base import Setting
from hpc_dl.sync import reducer
from hpc_dl.world import Group

pytestmark = pytest.mark.system


SHAPES = [(40, 30), (30,), (50, 20), (7,)]
STEPS, LOST_AT = 7, 3


def reduced_steps(compression: str | None, within_step: bool) -> list[list[Array] | None]:
    """Return what each of three ranks gets in each step; the second is lost in one, or before."""
    complete = threading.Barrier(3)  # what a killed rank has sent last may be lost
    policy = Policy(()) if compression is None else policy_of(compression)
    parameters = [Parameter(str(i), shape, np.dtype("f4")) for i, shape in enumerate(SHAPES)]

    def work(comm: ElasticCommunicator, member: Member) -> list[Array]:
        sums = make_reducer(comm, parameters, Op.AVERAGE, 2000, policy=policy)
        random, results = np.random.default_rng(member.number), []
        for step in range(STEPS):
            if step == LOST_AT:
                complete.wait(60)
                if member.number == 1 and not within_step:
                    member.disconnect()
                    raise MemberKilled
            for bucket, buffer in enumerate(sums.buffers):
                buffer[:] = random.normal(size=len(buffer))
                if member.number == 1 and step == LOST_AT and bucket == 1:
                    complete.wait(60)
                    member.disconnect()
                    raise MemberKilled
                for _ in sums.layout.buckets[bucket].parameters:
                    sums.ready(bucket)
                if within_step and step == LOST_AT and bucket == 0 and member.number != 1:
                    complete.wait(60)
            sums.finish()
            results.append(np.concatenate(sums.buffers))
        return results

    return run_elastic_members(3, work)


@pytest.mark.slow
@pytest.mark.parametrize(
    "compression",
    [None, "fp16", "int8", "eden:warmup=0", "topk:ratio=0.1", "powersgd:rank=2", "onebit"],
)
def test_a_step_in_which_a_rank_is_lost_is_as_if_it_had_not_begun_it(
    compression: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reducer, "OVERLAP_BYTES", 1)  # the first bucket leaves before the loss
    first, lost, last = reduced_steps(compression, within_step=True)
    assert lost is None
    assert first is not None
    assert last is not None
    reference = reduced_steps(compression, within_step=False)[0]
    assert reference is not None
    for step in range(STEPS):
        np.testing.assert_array_equal(first[step], last[step])
        np.testing.assert_array_equal(first[step], reference[step])


def test_an_average_by_samples_leaves_out_the_samples_of_a_lost_rank() -> None:
    complete = threading.Barrier(3)
    unit = Unit.single("weight", (5,))

    def work(comm: ElasticCommunicator, member: Member) -> Array:
        model: Any = SimpleNamespace(unit=unit, dtype=np.float32)
        average = WeightedAverage(Setting(model, Group(comm), Policy(()), "test"))
        average.start(np.full(5, member.number, np.float32), weight=[1, 5, 3][member.number])
        complete.wait(60)
        if member.number == 1:
            member.disconnect()
            raise MemberKilled
        return average.result().values

    first, _, last = run_elastic_members(3, work)
    assert first is not None
    assert last is not None
    np.testing.assert_allclose(first, 6 / 4, rtol=1e-6)
    np.testing.assert_array_equal(first, last)
