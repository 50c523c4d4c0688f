"""The default warm-up of ``eden``: what overrides it, how it is stored, and ``auto``.

``golden/eden_state_0.5.0.npz`` holds what 0.5.0 saved on two ranks after ``take(..., range(3))``,
its result of the next step, and its entry for the choice of ``auto``.
"""

import pickle
import threading
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from hpc_dl.comm import Op
from hpc_dl.compress import Auto, error_feedback, make, only, policy_of, warmup
from hpc_dl.compress.eden import Eden
from hpc_dl.compress.policy import shared_momentum
from hpc_dl.core.arrays import Parameter
from hpc_dl.errors import MismatchError, OptionError
from hpc_dl.sync import step_end
from hpc_dl.sync.auto import choose
from hpc_dl.sync.auto.cost import Collective, ExchangeCost, network_of_link
from hpc_dl.sync.exchange import hierarchical
from hpc_dl.sync.rank_state import CHOICE_KEY, reshard
from hpc_dl.sync.reducer_cache import ReducerCache
from hpc_dl.testing import run_threads
from hpc_dl.testing.strategies.suite import train
from hpc_dl.world import Group

pytestmark = pytest.mark.system

GOLDEN = Path(__file__).parents[2] / "golden" / "eden_state_0.5.0.npz"
SMALL = Parameter("w", (8, 160), np.dtype(np.float32))
WITH_EDEN = Auto(("none", "bf16", "int8", "eden"), steps=4)
#: The smallest matrix that the default rules compress.
LARGE = Parameter("w", (128, 128), np.dtype(np.float32))


def reducers_of(comm, compression, state=None):
    if not isinstance(compression, Auto):
        compression = only("*", compression, min_bytes=0)
    reducers = ReducerCache(Group(comm), "gradients", Op.AVERAGE, policy=policy_of(compression))
    if state is not None:
        reducers.compression.load_state_dict(state)
    return reducers


def take(reducers, steps, parameter=SMALL):
    """Return for each step whether it sent under a fifth of the bytes, and the last result."""
    compressed = []
    for step in steps:
        found = reducers.find((parameter,))
        view = found.places[0].view
        view[:] = np.random.default_rng([step, reducers.group.comm.rank]).normal(size=len(view))
        before = reducers.compression.traffic().bytes_sent
        reducers.finish(found.reducer)
        compressed.append(reducers.compression.traffic().bytes_sent - before < view.nbytes / 5)
    return compressed, view.copy()


def released(prefix):
    saved = defaultdict(dict)
    with np.load(GOLDEN) as arrays:
        for path in arrays:
            owner, name, key = path.split("/")
            if owner == prefix:
                saved[name][key] = arrays[path]
    return dict(saved)


@pytest.mark.parametrize(
    ("compression", "steps"),
    [
        ("eden", 100),
        ({"name": "eden", "bits": 2}, 100),
        (Eden(), 100),
        (error_feedback(Eden(), "bf16"), 100),
        ("eden:warmup=0", 0),
        ({"name": "eden", "warmup": 0}, 0),
        (warmup(Eden(), 0), 0),
        ("eden:warmup=3", 3),
    ],
)
def test_a_given_warmup_replaces_the_default(compression, steps):
    def main(comm):
        return take(reducers_of(comm, compression), range(steps + 2))[0]

    assert run_threads(2, main) == [[False] * steps + [True] * 2] * 2


def test_freeze_step_replaces_only_the_default():
    for scheme in (make("eden"), pickle.loads(pickle.dumps(make("eden"))), "eden:warmup=0"):
        assert shared_momentum(scheme, 0.9, 7).rules[0].scheme.warmup == 7
    with pytest.raises(OptionError, match="warmup=100 and freeze_step=7"):
        shared_momentum("eden:warmup=100", 0.9, 7)


@pytest.mark.parametrize(
    ("before", "after", "steps"),
    [
        ("eden", "eden", 100),
        ("eden:warmup=5", "eden", 5),
        ("eden:warmup=0", "eden", 0),
        ("eden", "eden:warmup=0", 0),
        ("eden:warmup=0", "eden:warmup=6", 6),
        ("int8", "eden", 100),
    ],
)
def test_a_stored_warmup_replaces_only_the_default(before, after, steps):
    def main(comm):
        first = reducers_of(comm, before)
        take(first, range(3))
        return take(reducers_of(comm, after, first.compression.state_dict()), range(3, 102))[0]

    assert run_threads(2, main) == [[step >= steps for step in range(3, 102)]] * 2


def test_a_state_of_0_5_0_gets_the_rest_of_the_default_warmup(caplog):
    def main(comm):
        return take(reducers_of(comm, "eden", released(str(comm.rank))), range(3, 102))[0]

    assert run_threads(2, main) == [[step >= 100 for step in range(3, 102)]] * 2
    assert not caplog.records


def test_a_state_of_0_5_0_continues_as_it_did_without_a_warmup():
    def main(comm):
        return take(reducers_of(comm, "eden:warmup=0", released(str(comm.rank))), [3])[1]

    for result in run_threads(2, main):
        np.testing.assert_allclose(result, released("next")["w"]["result"], atol=1e-5)


@pytest.mark.parametrize("size", [2, 3, 4])
def test_a_stored_warmup_lasts_through_later_saves(size, monkeypatch):
    if size == 4:
        monkeypatch.setenv("HPC_DL_HIERARCHICAL_COMPRESSION", "1")

    def main(comm):
        if size == 4:
            comm.cross_rank, comm.local_rank = divmod(comm.rank, 2)
            comm.local_size = comm.cross_size = 2
            assert hierarchical.find_node_split(comm, None) is not None
        state = reshard([released("0"), released("1")])
        state["w"]["warmup"] = np.array(0)
        state = reducers_of(comm, "eden", state).compression.state_dict()  # before any step
        compressed = []
        for step in range(3, 6):
            reducers = reducers_of(comm, "eden", state)
            compressed += take(reducers, [step], SMALL)[0]
            if step == 3:  # as when a layer is unfrozen
                reducers.compression.detach_reducers()
            state = reducers.compression.snapshot()()
        return compressed, int(state["w"]["warmup"])

    assert run_threads(size, main) == [([True] * 3, 0)] * size


def test_a_given_warmup_applies_to_a_state_of_0_5_0():
    def main(comm):
        return take(reducers_of(comm, "eden:warmup=4", released(str(comm.rank))), [3, 4])[0]

    assert run_threads(2, main) == [[False, True]] * 2


def test_ranks_with_different_stored_warmups_get_an_error():
    def main(comm):
        state = released(str(comm.rank))
        state["w"]["warmup"] = np.array(100 * comm.rank)
        with pytest.raises(MismatchError, match="warm-up of 100 steps"):
            take(reducers_of(comm, "eden", state), [3])

    run_threads(2, main)


@pytest.mark.parametrize(
    ("strategy", "rounds"),
    [
        ("allreduce:weighted=true", 100),
        ("local_sgd:every=8", 13),
        ("fedavg:every=20", 5),
        ("easgd:every=50", 2),
        ("diloco:every=101", 1),
    ],
)
def test_strategies_warm_up_for_the_rounds_of_a_hundred_steps(strategy, rounds):
    def weights(spec):
        rules = [only("*", spec, min_bytes=0)]
        return train(strategy, 2, lambda rank: 110, compression=rules, lr=1e-3)[0].flat.tolist()

    assert weights("eden") == weights(f"eden:warmup={rounds}") != weights("eden:warmup=1000")


# --- auto -----------------------------------------------------------------------------


@pytest.mark.parametrize("auto", [Auto(), Auto(("none", Eden()))])
def test_auto_keeps_the_choice_of_0_5_0_through_later_saves(auto, caplog):
    def main(comm):
        state, compressed = released("auto"), []
        for step in range(2):
            reducers = reducers_of(comm, auto, state)
            assert not reducers.compression.selector.deciding
            compressed += take(reducers, [step], LARGE)[0]
            state = reducers.compression.state_dict()
        return compressed, state[CHOICE_KEY]

    assert run_threads(2, main) == [([True, True], released("auto")[CHOICE_KEY])] * 2
    assert not caplog.records


@pytest.fixture
def slow_link(monkeypatch):
    """Make the link slow, and let the time of a step be the bytes that it has sent."""
    link = SimpleNamespace(reducers={})
    work = ExchangeCost(0.0, (Collective("alltoall", 1.0, "uint8"),))
    monkeypatch.setattr(choose, "measure_network", lambda *_: network_of_link(2, 1, 0))
    monkeypatch.setattr(choose, "measure_cast", lambda *_: 0.0)
    monkeypatch.setattr(choose, "measure_work", lambda *_: work)

    def now():
        return float(link.reducers[threading.get_ident()].compression.traffic().bytes_sent)

    for module in (choose, step_end):
        monkeypatch.setattr(module, "time", SimpleNamespace(perf_counter=now))
    monkeypatch.setattr(step_end, "end_step", lambda *_: None)

    def connect(reducers):
        link.reducers[threading.get_ident()] = reducers
        return reducers

    return connect


def test_auto_times_eden_after_its_warmup_and_keeps_it(slow_link):
    def main(comm):
        reducers = slow_link(reducers_of(comm, WITH_EDEN))
        compressed = take(reducers, range(50), LARGE)[0]
        resumed = reducers_of(comm, WITH_EDEN, reducers.compression.state_dict())
        compressed += take(reducers, range(50, 120), LARGE)[0]
        assert not reducers.compression.selector.deciding
        assert take(resumed, range(50, 120), LARGE)[0] == compressed[50:]
        return compressed

    assert run_threads(2, main) == [[False] * 105 + [True] * 15] * 2


@pytest.mark.parametrize("trials", [("int8", "eden"), ("eden", "bf16", "eden")])
def test_auto_warms_eden_up_once_whatever_else_it_tries(trials, slow_link, monkeypatch):
    def best(predictions, gain):
        name = next(turns[threading.get_ident()], "eden")
        return next(p for p in predictions if p.name == name)

    turns = defaultdict(lambda: iter(trials))
    monkeypatch.setattr(choose, "best", best)
    monkeypatch.setattr(choose.Chooser, "_untimed_cast", lambda self, step: None)

    def main(comm):
        return take(slow_link(reducers_of(comm, WITH_EDEN)), range(125), LARGE)[0]

    for compressed in run_threads(2, main):
        assert compressed.index(True) == 105
        assert all(compressed[115:])


@pytest.mark.parametrize("admitted_at", [2, 20, 107])
def test_auto_agrees_with_a_rank_that_is_admitted_meanwhile(admitted_at, slow_link, monkeypatch):
    generations = defaultdict(int)
    generation = property(lambda self: generations[threading.get_ident()])
    monkeypatch.setattr(Group, "generation", generation)

    def main(comm):
        reducers = slow_link(reducers_of(comm, WITH_EDEN))
        take(reducers, range(admitted_at), LARGE)
        generations[threading.get_ident()] += 1
        if comm.rank == 1:
            state = reducers.compression.state_dict()
            reducers = slow_link(reducers_of(comm, WITH_EDEN, state))
        take(reducers, [admitted_at], LARGE)
        deciding = np.array([reducers.compression.selector.deciding], np.int64)
        assert len(np.unique(comm.allgather_into_array(deciding))) == 1
        return take(reducers, range(admitted_at + 1, 120), LARGE)[0]

    first, second = run_threads(2, main)
    assert first == second
    assert first[-1]
