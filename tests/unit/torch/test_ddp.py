"""Reduce the buckets of DDP, on ranks that are threads of one process."""

import gc
import weakref
from typing import NamedTuple

import numpy as np
import pytest
import torch

import hpc_dl.torch.ddp.reducer as ddp
from hpc_dl.comm import run_threads
from hpc_dl.compress import policy_of
from hpc_dl.torch.ddp.comm_hook import CommHookState, Shards, mark_state
from hpc_dl.torch.ddp.patches import find_owners
from hpc_dl.torch.ddp.reducer import connect

pytestmark = pytest.mark.system


class Ranks(NamedTuple):
    """What a reduction asks of a process group."""

    comm: object

    def size(self) -> int:
        return self.comm.size


class Bucket(NamedTuple):
    """A bucket as DDP passes it to hooks."""

    number: int
    given: list[torch.Tensor]
    values: torch.Tensor

    def index(self) -> int:
        return self.number

    def is_last(self) -> bool:
        return self.number == 1

    def parameters(self) -> list[torch.Tensor]:
        return self.given

    def buffer(self) -> torch.Tensor:
        return self.values


@pytest.fixture(autouse=True)
def _connect(monkeypatch):
    monkeypatch.setattr(ddp, "connect", lambda ranks: ranks.comm)


def reduction(comm, compression="onebit"):
    parameters = [torch.zeros(130, 140), torch.zeros(130), torch.zeros(200, 100)]
    named = list(zip("abc", parameters, strict=True))
    return parameters, ddp.DdpReduction(named, Ranks(comm), policy_of(compression), guard=False)


def step(parameters, reduced, value: float) -> list[torch.Tensor]:
    buckets = [
        Bucket(number, given, torch.full((sum(p.numel() for p in given),), value))
        for number, given in enumerate([parameters[2:], parameters[:2]])
    ]
    return [work.wait() for work in [reduced.start(bucket) for bucket in buckets]]


@pytest.mark.parametrize("saved_as", ["aa", "bb", None])
def test_a_hook_selects_only_the_state_of_its_own_shards(saved_as, caplog):
    state, residuals = CommHookState("onebit"), {"a": {"residual": np.ones(2, np.float32)}}
    state._shards = Shards("aa", True, 0, 1)
    saved = mark_state(residuals, saved_as and Shards(saved_as, True, 0, 2))
    selected = state.select_rank_state(saved)
    assert ("a" in selected) == (saved_as == "aa")
    state.load_rank_states([selected] * 2, 0, 1)
    assert ("a" in state.rank_state()) == (saved_as == "aa")
    assert ("sharded differently" in caplog.text) == (saved_as != "aa")


def test_each_bucket_is_averaged_where_it_lies():
    def rank_main(comm):
        parameters, reduced = reduction(comm)
        return [step(parameters, reduced, comm.rank + 1.0) for _ in range(3)]

    for results in run_threads(2, rank_main):
        for result in results[-1]:
            torch.testing.assert_close(result, torch.full_like(result, 1.5), rtol=0, atol=0.01)


def test_states_of_different_steps_are_an_error_on_all_ranks():
    def rank_main(comm):
        parameters, reduced = reduction(comm)
        step(parameters, reduced, 1.0)
        saved = reduced.state()
        step(parameters, reduced, 1.0)
        if comm.rank == 0:
            reduced.load(saved)
        with pytest.raises(RuntimeError, match=r"MismatchError: .* different states"):
            step(parameters, reduced, 1.0)

    run_threads(2, rank_main)


def test_the_search_for_the_owners_of_a_parameter_keeps_no_object_alive():
    """It sees all of the process; the garbage collector may not run for a long time."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    gc.disable()
    try:
        other = torch.nn.Linear(1, 1)
        freed = weakref.ref(other)
        assert find_owners(model.weight).optimizers == [optimizer]
        del other
        assert freed() is None
    finally:
        gc.enable()


def test_a_process_group_outlives_its_models():
    """A model that frees it has Python's lock, for which a thread of the group may wait."""

    class ProcessGroup:
        def size(self) -> int:
            return 1

    group = ProcessGroup()
    kept = weakref.ref(group)
    connect(group)
    del group
    assert kept() is not None
