"""Strategies, state broadcasts and Adasum on an accelerator: results, waits and host traffic."""

import logging
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch_training import OPTIMIZERS, batch, equal_on_all_ranks, furthest, loss_of, model

import hpc_dl.torch as hvd
from hpc_dl.comm.base import warn_once
from hpc_dl.strategies import flat
from hpc_dl.strategies.local_sgd import LocalSgd
from hpc_dl.strategies.periodic import Periodic
from hpc_dl.sync import chunks, reducer
from hpc_dl.sync import reducer_cache as reducers

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

ON_DEVICE = [
    "local_sgd:every=2",
    "post_local:every=2,start=1",
    "diloco:every=2",
    "fedavg:every=2,fraction=0.5",
    "easgd:every=2",
    "allreduce:delayed=1",
    "allreduce:weighted=true",
]


@pytest.fixture(autouse=True, scope="module")
def world():
    hvd.init()


@pytest.fixture
def warnings(caplog, monkeypatch):
    """Return a function that lists this test's log lines about copies through the host."""
    warn_once.cache_clear()
    logger = logging.getLogger("hpc_dl.comm")
    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    monkeypatch.setattr(logger, "propagate", False)
    return lambda: [message for message in caplog.messages if "through the host" in message]


class Training:
    """A small model with its batches, all on one device."""

    def __init__(self, device, optimizer="sgd", dtype=torch.float64, **options):
        self.net = model(dtype, device=device)
        own = OPTIMIZERS[optimizer](list(self.net.parameters()))
        self.optimizer = hvd.DistributedOptimizer(own, self.net.named_parameters(), **options)
        rows = 4 + hvd.rank()
        self.batches = [batch(10 * step + hvd.rank(), rows, dtype, device) for step in range(8)]
        self.counts_samples = "strategy" in options

    def run(self, start, stop):
        for x, y in self.batches[start:stop]:
            self.optimizer.zero_grad()
            if self.counts_samples:
                self.optimizer.count_samples(len(x))
            loss_of(self.net, x, y).backward()
            self.optimizer.step()
        return self

    def finish(self):
        self.optimizer.finish()
        return self.net

    @property
    def nbytes(self):
        return sum(p.nbytes for p in self.net.parameters())


@pytest.mark.parametrize("strategy", ON_DEVICE)
def test_rounds_use_device_collectives_and_never_wait(strategy, device, counted, warnings):
    training = Training(device, strategy=strategy).run(0, 4)
    with counted() as c:
        training.run(4, 8)
    assert (c.syncs, c.to_host, c.to_device) == (0, 0, 0), c
    assert c.collectives == {"allreduce": 4 if strategy.startswith("allreduce") else 2}
    assert (
        furthest(training.finish(), Training("cpu", strategy=strategy).run(0, 8).finish()) < 1e-12
    )
    assert not warnings()


@pytest.mark.parametrize("compression", ["bf16", "int8"])
def test_compressed_rounds_stay_on_the_device(compression, device, counted):
    options = {"strategy": "diloco:every=2", "compression": compression, "dtype": torch.float32}
    training = Training(device, **options).run(0, 4)
    with counted() as c:
        training.run(4, 8)
    assert c.syncs == 0, c
    assert c.to_host < 100, c  # flags
    assert furthest(training.finish(), Training("cpu", **options).run(0, 8).finish()) < 1e-2
    assert equal_on_all_ranks(training.net)


def test_weighted_allreduce_overlaps_backward_and_waits_once(device, counted, monkeypatch):
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 900)
    monkeypatch.setattr(reducers, "DEVICE_BUCKET_BYTES", 1000)
    monkeypatch.setattr(reducer, "OVERLAP_BYTES", 1)
    strategy = "allreduce:weighted=true"
    training = Training(device, strategy=strategy).run(0, 3)
    x, y = training.batches[3]
    training.optimizer.zero_grad()
    training.optimizer.count_samples(len(x))
    with counted() as backward:
        loss_of(training.net, x, y).backward()
    with counted() as step:
        training.optimizer.step()
    assert backward.collectives["allreduce"] > 1
    assert backward.syncs == 0, backward
    assert (step.syncs, step.to_host, step.collectives["allreduce"]) == (1, 1, 0), step
    assert (
        furthest(training.finish(), Training("cpu", strategy=strategy).run(0, 4).finish()) < 1e-12
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["diloco", "sparseloco"])
def test_fragments_travel_on_the_device_without_a_wait(name, device, counted, warnings):
    options = {"strategy": f"{name}:every=2,fragments=2,delay=1", "dtype": torch.float32}
    training = Training(device, **options).run(0, 4)
    with counted() as c:
        training.run(4, 8)
    assert c.syncs == 0, c
    assert c.to_host < 100, c  # flags
    assert c.collectives == {"allreduce" if name == "diloco" else "allgather": 4}
    assert furthest(training.finish(), Training("cpu", **options).run(0, 8).finish()) < 1e-4
    assert equal_on_all_ranks(training.net)
    assert not warnings()


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["diloco:every=2,delay=2", "allreduce:delayed=1"])
def test_a_state_saved_on_the_device_resumes_anywhere(strategy, device):
    saved = Training(device, strategy=strategy).run(0, 3)
    states = hvd.allgather_object(saved.optimizer.rank_state())
    replica = states[0]["replica"]
    values = [*replica.values()]
    if "transfer" in replica:
        values = [replica["transfer"][key]["0"] for key in ("sent", "average")]
    assert sum(isinstance(value, np.ndarray) for value in values) == 2
    assert not any(isinstance(value, torch.Tensor) for value in values)
    resumed = [Training(place, strategy=strategy) for place in (device, "cpu")]
    for training in resumed:
        training.net.load_state_dict(saved.net.state_dict())
        training.optimizer.load_rank_states(states, hvd.rank(), hvd.size())
        state = saved.optimizer.state_dict()
        state["state"] = {
            k: {n: x.clone() for n, x in v.items()} for k, v in state["state"].items()
        }
        training.optimizer.load_state_dict(state)
    expected = saved.run(3, 6).finish()
    for training in resumed:
        assert furthest(training.run(3, 6).finish(), expected) < 1e-12


def test_a_strategy_of_the_user_gets_numpy_arrays(device, counted, warnings):
    """This holds for a subclass of a strategy that runs on the device, too."""
    seen = set()

    class Runner(Periodic):
        def due(self, steps):
            return True

        def merge(self, learned, weights):
            seen.update(map(type, (learned, weights, self.common)))
            return super().merge(learned, weights)

    @dataclass(frozen=True)
    class Own(LocalSgd):
        def begin(self, setting):
            return Runner(setting)

    training = Training(device, strategy=Own()).run(0, 2)
    with counted() as c:
        training.run(2, 3)
    assert (c.syncs, c.to_host, c.to_device) == (1, training.nbytes, training.nbytes), c
    assert seen == {np.ndarray}
    assert len(warnings()) == (hvd.rank() == 0)
    on_device = Training(device, strategy="local_sgd:every=1").run(0, 3)
    assert furthest(training.finish(), on_device.finish()) < 1e-12


@pytest.mark.parametrize("strategy", ["gossip", "parameter_server"])
def test_strategies_with_messages_wait_once_per_step(strategy, device, counted, warnings):
    training = Training(device, strategy=strategy).run(0, 2)
    with counted() as c:
        training.run(2, 4)
    training.finish()
    assert (c.syncs, c.to_host) == (2, 2 * training.nbytes), c
    assert [f"{strategy!r}" in line for line in warnings()] == [True] * (hvd.rank() == 0)


def test_ranks_with_and_without_an_accelerator_meet_on_the_host(device, warnings):
    mixed = Training("cpu" if hvd.rank() else device, strategy="local_sgd:every=2").run(0, 4)
    on_host = Training("cpu", strategy="local_sgd:every=2").run(0, 4)
    assert furthest(mixed.finish(), on_host.finish()) < 1e-12
    assert ["some ranks" in line for line in warnings()] == [True] * (hvd.rank() == 0)


def test_nonzero_parts_are_found_with_one_wait(device, counted):
    parts = torch.tensor([0.0, 0.0, 0.0, 0.5], device=device).split([2, 2, 0])
    with counted() as c:
        found = flat.any_nonzero(parts)
    assert found == [False, True, False]
    assert c.syncs == 1, c


def test_a_fused_optimizer_skips_an_overflow_on_the_device(device, counted):
    net = model(torch.float32, device=device)
    fused = torch.optim.AdamW(net.parameters(), fused=True)
    optimizer = hvd.DistributedOptimizer(fused, strategy="local_sgd:every=1")
    scaler, data = torch.amp.GradScaler(device.type), batch(hvd.rank(), 4, torch.float32, device)
    for factor in (1.0, float("inf") if hvd.rank() else 1.0):
        with counted() as c:
            optimizer.zero_grad()
            scaler.scale(factor * loss_of(net, *data)).backward()
            scaler.step(optimizer)
            scaler.update()
    optimizer.finish()
    assert c.syncs == 0, c
    assert equal_on_all_ranks(net)


# --- broadcasts, commits and Adasum -----------------------------------------------------


def test_parameters_are_broadcast_in_one_collective_for_each_dtype(device, counted):
    def make(seed):
        torch.manual_seed(seed)
        layers = torch.nn.Sequential(torch.nn.Conv2d(2, 3, 2), torch.nn.BatchNorm2d(3))
        layers[1].num_batches_tracked += seed
        return layers.to(device, memory_format=torch.channels_last).state_dict()

    state = make(hvd.rank())
    with counted() as c:
        hvd.broadcast_parameters(state, root_rank=1)
    assert (c.syncs, c.to_host, c.collectives) == (0, 0, {"broadcast": 2}), c
    for name, expected in make(1).items():
        assert torch.equal(state[name], expected), name


@pytest.mark.parametrize("all_on_device", [True, False])
def test_optimizer_state_is_broadcast_from_the_device(all_on_device, device, counted, warnings):
    def trained(place, steps):
        net = model(device=place)
        optimizer = torch.optim.AdamW(net.parameters())
        for step in range(steps):
            loss_of(net, *batch(step, 4, torch.float64, place)).backward()
            optimizer.step()
        return optimizer

    place = device if all_on_device or hvd.rank() == 0 else torch.device("cpu")
    optimizer = trained(place, 0 if hvd.rank() else 2)
    with counted() as c:
        hvd.broadcast_optimizer_state(optimizer)
    if all_on_device:
        assert (c.syncs, c.to_host, c.to_device, c.collectives) == (0, 0, 0, {"broadcast": 1}), c
    assert len(warnings()) == (not all_on_device and hvd.rank() == 0)
    # This compares the devices, too: the step counts stay on the host.
    expected = trained(place, 2).state_dict()["state"]
    torch.testing.assert_close(optimizer.state_dict()["state"], expected)


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["none", "fp8"])
@pytest.mark.parametrize("options", [{}, {"strategy": "diloco:every=2"}], ids=str)
def test_a_commit_stays_on_the_device(options, compression, device, counted):
    training = Training(device, "adam", compression=compression, **options).run(0, 3)
    state = hvd.elastic.TorchState(training.net, training.optimizer)
    with counted() as c:
        state.commit()
    assert (c.syncs, c.to_host) == (0, 0), c
    first = [p.detach().clone() for p in training.run(3, 6).net.parameters()]
    state.restore()
    assert all(map(torch.equal, training.run(3, 6).net.parameters(), first))
    if options:
        training.finish()


def test_adasum_runs_on_the_device(device, counted):
    training = Training(device, op=hvd.Adasum).run(0, 2)  # The replica guard checks these steps.
    with counted() as c:
        training.run(2, 3)
    assert (c.syncs, c.to_host) == (0, 0), c
    assert furthest(training.net, Training("cpu", op=hvd.Adasum).run(0, 3).net) < 1e-12
    zero_on_one_rank = torch.full((3,), float(hvd.rank() == 1), device=device)
    assert hvd.allreduce(zero_on_one_rank, op=hvd.Adasum).tolist() == [1.0] * 3


@pytest.fixture
def over_mpi():
    pytest.importorskip("mpi4py")
    hvd.shutdown()
    hvd.init("mpi:cuda=stage")
    yield
    hvd.shutdown()
    hvd.init()


@pytest.mark.usefixtures("over_mpi")
def test_strategies_over_mpi_go_through_the_host(device, warnings):
    shared = Training(device, strategy="hogwild").run(0, 3).finish()
    assert equal_on_all_ranks(shared)
    assert furthest(shared, model()) > 0
    nets = [
        Training(place, strategy="diloco:every=2").run(0, 4).finish() for place in (device, "cpu")
    ]
    assert furthest(*nets) < 1e-12
    assert len(warnings()) == 2 * (hvd.rank() == 0)
