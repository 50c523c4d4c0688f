"""With ``HPC_DL_MEASURE_STEPS`` a run writes what ``hpc-dl plan --from`` needs."""

import threading
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from hpc_dl.arrays import Parameter
from hpc_dl.comm import Communicator, Op, streams
from hpc_dl.observe import step_times as record
from hpc_dl.reduce import Reducer
from hpc_dl.sync import reducer_cache as reducers_module
from hpc_dl.sync import step_end as step_meter
from hpc_dl.sync.auto import links, measure, step_recorder
from hpc_dl.sync.auto.step_recorder import FILE, MeasuredStep
from hpc_dl.sync.reducer_cache import ReducerCache
from hpc_dl.testing import run_threads
from hpc_dl.world import Group

PARAMETERS = tuple(Parameter(f"p{i}", (64, 100), np.dtype("float32")) for i in range(3))
#: Bytes a second between the two ranks, by their clocks.
BANDWIDTH = 1e7


class Clock(threading.local):
    """Each rank has its own, which moves only when it is told to."""

    now = 0.0

    def perf_counter(self) -> float:
        return self.now


@pytest.mark.parametrize("wanted", ["1", "0"])
def test_steps_are_recorded_without_waiting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, wanted: str
) -> None:
    monkeypatch.setenv(step_recorder.VARIABLE, wanted)
    monkeypatch.setenv("HPC_DL_RUN_DIR", str(tmp_path / "run"))
    monkeypatch.setattr(record, "run_folder", None)
    monkeypatch.setattr(step_recorder, "STEPS", 4)
    clock, finish = Clock(), Reducer.finish
    for module in (step_meter, reducers_module, step_recorder, measure, streams):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(step_meter, "end_step", lambda *_: None)  # by the real one

    def finish_slowly(reducer: Reducer) -> None:
        finish(reducer)
        clock.now += 0.05 - clock.now % 0.05

    def allreduce_slowly(comm: Communicator, x: np.ndarray, op: Op) -> None:
        comm.allreduce(x, op)
        clock.now += x.nbytes / BANDWIDTH

    memory = SimpleNamespace(zeros=measure.memory_of(None).zeros, allreduce=allreduce_slowly)
    monkeypatch.setattr(Reducer, "finish", finish_slowly)
    monkeypatch.setattr(links, "memory_of", lambda device: memory)

    def train(comm: Communicator) -> None:
        reducers = ReducerCache(Group(comm), "gradients", Op.AVERAGE, every_step=True)
        for _ in range(step_recorder.WARMUP + step_recorder.STEPS + 2):
            clock.now += 0.01 + 0.02 * comm.rank  # rank 0 waits for the other
            buckets = reducers.find(PARAMETERS)
            for place in buckets.places:
                buckets.reducer.ready(place.bucket)
            reducers.finish(buckets.reducer)

    run_threads(2, train)
    assert (tmp_path / "run" / FILE).exists() == (wanted == "1")
    if wanted == "1":
        found = MeasuredStep.read(tmp_path / "run" / FILE)
        assert (found.ranks, found.per_node, found.parameters) == (2, 2, PARAMETERS)
        assert (found.compute, found.step) == pytest.approx((0.03, 0.05))
        assert found.links.node_bandwidth == pytest.approx(BANDWIDTH)
        assert found.links.bandwidth == 0
