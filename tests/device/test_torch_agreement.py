"""The agreement of a step on a device: it hides behind backward, and still catches deviations."""

import threading
import time
from contextlib import suppress
from functools import partial

import pytest
import torch
from torch import nn
from torch_training import batch, furthest, model
from waiting import wait_until

import hpc_dl.torch as hvd
from hpc_dl.comm.queue import on_comm_thread
from hpc_dl.comm.torch.devices import BucketSums
from hpc_dl.errors import MismatchError
from hpc_dl.training.shares import in_hand
from hpc_dl.world import Group, current

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

#: The replica guard checks steps 1, 2, 10 and 100, and the step monitor compares step 5.
WARMUP, STEADY = 5, 101
TIMEOUT = 20


@pytest.fixture(autouse=True)
def _world(device, monkeypatch):
    """Use several buckets, and no agreements that the clock schedules."""
    hvd.init()
    current().group.forget_disagreement()  # Named calls of other tests may have ended the posts.
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.DEVICE_BUCKET_BYTES", 64)
    monkeypatch.setattr("hpc_dl.sync.reducer.OVERLAP_BYTES", 0)
    monkeypatch.setattr("hpc_dl.sync.step_monitor.StepMonitor.end_step", lambda _: None)


class Training:
    """A model with batch norm, whose backward pass calls ``in_backward`` near its end."""

    def __init__(self, device, steps):
        self.device = device
        self.net = model(width=4).insert(1, nn.BatchNorm1d(4, dtype=torch.float64)).to(device)
        sgd = torch.optim.SGD(self.net.parameters(), lr=0.01, momentum=0.9)
        self.optimizer = hvd.DistributedOptimizer(sgd, self.net.named_parameters())
        self.steps = 0
        self.in_backward = lambda: None
        self.combine = lambda loss: loss
        for _ in range(steps):
            self.step()

    def loss(self, layers=slice(1, None)):
        self.steps += 1
        x, y = batch(10 * self.steps + hvd.rank(), 4, torch.float64, self.device)
        self.optimizer.zero_grad()
        hidden = self.net[0](x)
        hidden.register_hook(lambda _: self.in_backward() and None)
        return self.combine((self.net[layers](hidden)[:, :3] - y).square().mean())

    def step(self, **options):
        loss = self.loss(**options)
        loss.backward()
        self.optimizer.step()
        loss.item()  # This hangs after a collective that another rank has not issued.


class Latency:
    """Keeps the answer of each posted agreement back until ``end`` is called."""

    def __init__(self, monkeypatch):
        self.blocking = []
        """The calls whose agreement has blocked the script."""
        self._answers = threading.Semaphore(0)
        exchange = Group._exchange_rows

        def delayed(group, row, call):
            rows = exchange(group, row, call)
            if on_comm_thread():
                assert self._answers.acquire(timeout=TIMEOUT), "backward waits for the answer"
            else:
                self.blocking.append(call.what)
            return rows

        monkeypatch.setattr(Group, "_exchange_rows", delayed)

    def end(self):
        self._answers.release()


def note_buckets(monkeypatch, sent):
    """Append for each bucket that is sent whether the communication thread has sent it."""
    start = BucketSums.start
    monkeypatch.setattr(BucketSums, "start", lambda *x: (start(*x), sent.append(on_comm_thread())))


def test_a_latency_shorter_than_backward_costs_no_wait(device, monkeypatch):
    control, training = Training("cpu", WARMUP + 3), Training(device, WARMUP)
    comm, latency, sent, events = current().comm, Latency(monkeypatch), [], []
    note_buckets(monkeypatch, sent)

    def in_backward():
        before = len(sent)
        latency.end()
        wait_until(comm._queue.idle, TIMEOUT)
        events.append((before, len(sent) > 1))

    training.in_backward = in_backward
    before = current().group.calls
    for _ in range(3):
        sent.clear()
        training.step()
    # Backward has filled several buckets without the answer, which has then sent them at once.
    assert events == [(0, True)] * 3
    assert latency.blocking == []
    assert current().group.calls - before == 3
    assert furthest(control.net, training.net) < 1e-10


@pytest.mark.parametrize("other", ["the same group", "another communicator"])
def test_no_collective_overtakes_a_held_bucket(other, device, monkeypatch):
    """Only rank 0 holds its buckets. The simulator reports collectives that cross."""
    training, sums, second = Training(device, 0), [], current().comm.split(0)
    add_up = partial(hvd.allreduce, op=hvd.Sum) if other == "the same group" else second.allreduce
    training.in_backward = lambda: sums.append(add_up(torch.ones(3, device=device)))
    for _ in range(WARMUP):
        training.step()
    exchange = Group._exchange_rows

    def delayed(*arguments):
        rows = exchange(*arguments)
        time.sleep(0.1 if hvd.rank() == 0 and on_comm_thread() else 0)
        return rows

    monkeypatch.setattr(Group, "_exchange_rows", delayed)
    training.step()
    monkeypatch.setattr(Group, "_exchange_rows", exchange)
    second.close()
    assert torch.stack(sums).unique().tolist() == [2]
    assert furthest(Training("cpu", WARMUP + 1).net, training.net) < 1e-10


def test_beside_other_process_groups_no_bucket_is_held(device, monkeypatch):
    training, threads = Training(device, WARMUP), []
    exchange = Group._exchange_rows
    note_buckets(monkeypatch, threads)
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(Group, "_exchange_rows", lambda *x: (time.sleep(0.1), exchange(*x))[1])
    training.step()
    assert set(threads) == {False}


@pytest.mark.timeout(100)
@pytest.mark.parametrize("bucket_bytes", [64, 1 << 20])
def test_the_agreement_of_a_second_optimizer_blocks_no_bucket(bucket_bytes, device, monkeypatch):
    """Rank 0 completes no gradient of the second one before it waits for the first one's sum."""
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.DEVICE_BUCKET_BYTES", bucket_bytes)

    def train(device):
        net = nn.ParameterList(torch.ones(3, dtype=torch.float64) for _ in range(5)).to(device)
        optimizers = [
            hvd.DistributedOptimizer(torch.optim.SGD(part, lr=0.01), backward_passes_per_step=2)
            for part in ([net[4], net[3], net[0]], [net[2], net[1]])
        ]
        for step in range(WARMUP + 4):
            net.zero_grad()
            for skipped in ((0, 2), (0,)) if hvd.rank() == 0 and step > WARMUP else ((), ()):
                x = torch.full((3,), 1.0 + hvd.rank(), dtype=torch.float64).to(device)
                for number, p in enumerate(net):
                    x = x if number in skipped else x * p
                x.sum().backward()
            for optimizer in optimizers:
                optimizer.step()
        return net

    assert furthest(train(device), train("cpu")) < 1e-10


def test_batch_mean_adds_one_agreement_in_forward(device, monkeypatch):
    monkeypatch.setattr(in_hand, "is_divided", True)
    monkeypatch.setattr(in_hand, "weight", 1.0 + hvd.rank())
    trainings = Training("cpu", 0), Training(device, 0)
    for training in trainings:
        training.combine = hvd.batch_mean
        for _ in range(WARMUP):
            training.step()
    trainings[0].step()
    latency, before = Latency(monkeypatch), current().group.calls
    training.in_backward = latency.end
    training.step()
    assert latency.blocking == ["allreduce"]
    assert current().group.calls - before == 2
    assert furthest(*(x.net for x in trainings)) < 1e-10


@pytest.mark.parametrize("how", ["twice", "compiled"])
def test_batch_mean_has_the_derivatives_that_it_has_on_cpus(how, device, monkeypatch):
    monkeypatch.setattr(in_hand, "is_divided", True)

    def loss_of(x):
        return (x * hvd.batch_mean(x.square(), count=1 + hvd.rank())).sum()

    results = []
    for where in ("cpu", device, device):  # The last pass skips its agreement.
        x = (torch.arange(3.0) + hvd.rank()).to(where).requires_grad_()
        if how == "twice":
            (gradient,) = torch.autograd.grad(loss_of(x), x, create_graph=True)
            gradient.square().sum().backward()
        else:
            torch.compile(loss_of, backend="aot_eager", fullgraph=True)(x).backward()
        results.append(x.grad.cpu())
    torch.testing.assert_close(results[1:], results[:1] * 2)


# --- deviations of rank 0, after many steady steps -------------------------------------------


@pytest.fixture(params=[WARMUP, pytest.param(STEADY, marks=pytest.mark.slow)])
def steps(request):
    return request.param


def skips_layers(training):
    training.step(layers=slice(1, 4 if hvd.rank() == 0 else None))


def skips_backward(training):
    loss = training.loss()
    if hvd.rank():
        loss.backward()
    training.optimizer.step()


def joins(training):
    for _ in range(2 * hvd.rank()):
        training.step()
    assert hvd.join() == 1
    hvd.broadcast_parameters(training.net.state_dict(), root_rank=1)
    hvd.broadcast_optimizer_state(training.optimizer, root_rank=1)


def starts_a_named_call_earlier(training):
    ones = torch.ones(3, device=training.device)
    if hvd.rank():
        training.step()
    handle = hvd.allreduce_async(ones, name="metric", op=hvd.Sum)
    if hvd.rank() == 0:
        training.step()
    assert hvd.synchronize(handle).tolist() == [2] * 3


def test_harmless_deviations_give_the_result_of_cpus(device):
    nets = []
    for where in ("cpu", device):
        training = Training(where, STEADY)
        # After the named call, the ranks agree on every collective.
        for deviate in (skips_layers, skips_backward, joins, starts_a_named_call_earlier):
            current().group.forget_disagreement()
            for _ in range(3):
                training.step()
            deviate(training)
        current().group.forget_disagreement()
        nets.append(training.net)
    assert furthest(*nets) < 1e-9


def changes_its_rate(training):
    training.optimizer.param_groups[0]["lr"] *= 1 + hvd.rank()
    training.step()


def leaves_the_loop(training):
    if hvd.rank():
        training.step()
    hvd.barrier()


@pytest.mark.parametrize(
    ("deviate", "message"),
    [
        (changes_its_rate, "different learning rates"),
        (leaves_the_loop, "rank 0: barrier.*rank 1: reduce.*left a loop early"),
    ],
)
def test_a_mismatch_raises_on_all_ranks(deviate, message, steps, device):
    training = Training(device, steps)
    with pytest.raises(MismatchError, match=message):
        deviate(training)


@pytest.mark.parametrize("bucket_bytes", [64, 1 << 20])
def test_a_rank_joins_after_an_error_in_its_backward(bucket_bytes, steps, device, monkeypatch):
    """The others send all buckets and the batch norm statistics without another agreement."""
    monkeypatch.setattr("hpc_dl.torch.sync.buckets.DEVICE_BUCKET_BYTES", bucket_bytes)
    training = Training(device, steps)
    training.in_backward = lambda: 1 / hvd.rank()
    with suppress(ZeroDivisionError):
        for _ in range(2):
            training.step()
    assert hvd.join() == 1
    means = hvd.allgather(training.net[1].running_mean[None])
    assert torch.equal(*means)


def test_a_rank_that_hangs_is_reported(steps, device, monkeypatch, caplog):
    training = Training(device, steps)
    monkeypatch.setattr(current().comm.watchdog, "warn_seconds", 0.2 if hvd.rank() else 0.0)
    comm, note = current().comm, torch.zeros(1).numpy()

    def release_once_reported():
        wait_until(lambda: "reduce" in caplog.text, TIMEOUT)
        comm.send(note, 0)

    if hvd.rank() == 0:
        comm.recv(note, 1)
    else:
        threading.Thread(target=release_once_reported).start()
    training.step()
    assert hvd.rank() == 0 or "reduce" in caplog.text
