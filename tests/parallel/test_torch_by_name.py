"""Named collectives match in any order on real communicators, beside training and on devices."""

import itertools
import random
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from named_programs import check_program
from torch_training import batch, furthest, loss_of, model

import hpc_dl.torch as hvd
from hpc_dl.checkpoint import Checkpointer
from hpc_dl.world import current

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.ranks(2, comm="horovod", suite="system"),
    pytest.mark.ranks(2, device="sim", suite="system"),
    pytest.mark.ranks(3, comm=("torch", "horovod", "mpi:node_size=1"), suite="slow"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
    pytest.mark.ranks(2, comm="horovod", device=("mock", "gpu"), suite="slow"),
]


@pytest.fixture(autouse=True)
def _world(monkeypatch):
    """Use several buckets, which are sent during backward."""
    hvd.init()
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.DEVICE_BUCKET_BYTES", 256)
    monkeypatch.setattr("hpc_dl.sync.reducer.OVERLAP_BYTES", 0)
    yield
    current().group.forget_disagreement()  # Other tests count the agreements of this group.


def total():
    return sum(range(hvd.size()))


def start_sum(name, device):
    x = torch.full((3,), float(hvd.rank()), device=device)
    return hvd.allreduce_async_(x, name=name, op=hvd.Sum)


def meet_on_nccl():
    """Release a rank that is starting a call, as limits.md asks before a restore or a save."""
    if current().comm.has_device_streams:
        hvd.barrier()


def train(device, directory, steps, at_place=lambda step: None):
    """Train with checkpoints, and call ``at_place`` between all calls and within backward."""
    net = model(torch.float32, device=device)
    step = 0
    for p in net.parameters():
        p.register_hook(lambda _: at_place(step))
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    optimizer = hvd.DistributedOptimizer(optimizer, net.named_parameters())
    at_place(step)
    hvd.broadcast_parameters(net.state_dict(), 0)
    at_place(step)
    with Checkpointer(directory).track(model=net, optimizer=optimizer) as checkpoint:
        at_place(step)
        meet_on_nccl()
        checkpoint.restore()
        for step in range(1, steps + 1):
            optimizer.zero_grad()
            at_place(step)
            loss_of(net, *batch(10 * step + hvd.rank(), 4, torch.float32, device)).backward()
            at_place(step)
            optimizer.step()
            at_place(step)
            checkpoint.step(step)
        at_place(step)
        meet_on_nccl()
        checkpoint.save(steps)
        at_place(step)
    return net


@pytest.mark.promise("Named asynchronous collectives match in any order")
def test_random_programs(device):
    def to_device(array):
        return array if torch.device(device).type == "cpu" else torch.from_numpy(array).to(device)

    for seed in range(40):
        check_program(seed, to_device)


def test_an_optimizer_of_the_scripts_own_equals_one_process(device):
    """Hooks send the gradients of the layers that a rank uses, and step() sends the others."""

    def make():
        torch.manual_seed(0)
        return torch.nn.ModuleList(torch.nn.Linear(3, 3) for _ in range(5)).to(device)

    def loss(layers, step, rank):
        x = torch.full((3,), 1.0 + rank, device=device)
        for layer in random.Random(10 * step + rank).sample(list(layers), 3):
            x = layer(x).tanh()
        return x.sum()

    def send(p):
        handles[p] = hvd.allreduce_async_(p.grad, name=names[p])

    ours, alone = make(), make()
    names = {p: name for name, p in ours.named_parameters()}
    optimizer = torch.optim.SGD([*ours.parameters(), *alone.parameters()], lr=0.1)
    for p in names:
        p.grad = torch.zeros_like(p)
        p.register_post_accumulate_grad_hook(send)
    for step in range(6):
        handles = {}
        optimizer.zero_grad(set_to_none=False)
        loss(ours, step, hvd.rank()).backward()
        for p in names.keys() - handles.keys():
            send(p)
        for handle in handles.values():
            hvd.synchronize(handle)
        (sum(loss(alone, step, rank) for rank in range(hvd.size())) / hvd.size()).backward()
        optimizer.step()
    assert furthest(ours, alone) < 1e-5


@pytest.mark.parametrize("first_step", [0, 4], ids=["from the start", "from a later step"])
def test_calls_at_any_place_leave_training_unchanged(first_step, device, tmp_path, monkeypatch):
    if first_step and current().comm.has_device_streams:
        pytest.skip("The stand-ins for GPUs block the host, which is the stall in limits.md.")
    monkeypatch.setattr("hpc_dl.world.by_name.IDLE_SECONDS", 0.001)
    directory = hvd.broadcast_object(tmp_path)
    expected = train(device, directory / "alone", 7)
    own = random.Random(hvd.rank())
    names = own.sample([f"metric {number}" for number in range(20)], 20)
    places = itertools.count()
    handles = []

    def at_place(step):
        if step < first_step:
            return
        # Rank 0 makes its first call late in backward, and the others theirs after it.
        first_place = first_step and (8 if hvd.rank() else 5)
        place = next(places)
        if names and place >= first_place and (place == first_place or own.random() < 0.3):
            handles.append(start_sum(names.pop(), device))

    net = train(device, directory / "with calls", 7, at_place)
    handles += [start_sum(name, device) for name in names]
    assert [hvd.synchronize(handle).tolist() for handle in handles] == [[total()] * 3] * 20
    assert furthest(net, expected) == 0


def test_hooks_may_change_their_order_once_buckets_skip_their_agreements(device):
    def run(has_calls):
        def send(name):
            # From the fifth step on, each rank leaves some calls to the end of the step.
            if has_calls and (step < 4 or own.random() < 0.5):
                handles[name] = start_sum(name, device)

        own = random.Random(hvd.rank())
        net = model(torch.float32, device=device)
        named = dict(list(net.named_parameters())[::2])
        for name, p in named.items():
            p.register_hook(lambda _, name=name: send(name))
        optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
        optimizer = hvd.DistributedOptimizer(optimizer, net.named_parameters())
        for step in range(8):
            handles = {}
            optimizer.zero_grad()
            loss = loss_of(net, *batch(10 * step + hvd.rank(), 4, torch.float32, device))
            loss.backward()
            loss.item()
            optimizer.step()
            handles |= {name: start_sum(name, device) for name in named if name not in handles}
            assert all(hvd.synchronize(handle)[0].item() == total() for handle in handles.values())
        return net

    assert furthest(run(has_calls=False), run(has_calls=True)) == 0


def test_a_name_is_free_after_synchronize_although_the_device_lags_behind(device):
    handles = []
    for _ in range(3):
        handles.append(start_sum("loss", device))
        result = hvd.synchronize(handles[-1])
    assert result.tolist() == [total()] * 3


def test_a_parked_call_keeps_the_inference_mode_of_its_caller(device):
    def infer():
        with torch.inference_mode():
            return start_sum("inference", device)

    calls = [infer, lambda: start_sum("training", device)]
    for handle in [call() for call in (reversed(calls) if hvd.rank() else calls)]:
        assert hvd.synchronize(handle).tolist() == [total()] * 3


def test_a_call_completes_while_a_rank_waits_in_another_communicator(device):
    other = current().comm.split(0)
    if hvd.rank() == 0:
        handle = start_sum("early", device)
        hvd.barrier()
    else:
        hvd.barrier()
        handle = start_sum("early", device)
        assert hvd.synchronize(handle).tolist() == [total()] * 3
    other.barrier()
    assert hvd.synchronize(handle).tolist() == [total()] * 3
    other.close()


def test_a_second_thread_averages_values_during_training(tmp_path):
    directory = hvd.broadcast_object(tmp_path)
    expected = train("cpu", directory / "alone", 11)
    own = random.Random(hvd.rank())

    def log(number):
        time.sleep(own.random() / 500)
        return hvd.allreduce(torch.tensor(number + hvd.rank()), name="speed", op=hvd.Sum).item()

    with ThreadPoolExecutor(1) as pool:
        logged = pool.map(log, range(100))
        net = train("cpu", directory / "with a thread", 11)
        assert list(logged) == [number * hvd.size() + total() for number in range(100)]
    assert furthest(net, expected) == 0
