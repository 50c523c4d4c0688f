"""The simulator's backend: its results, and that it reports planted orders that hang NCCL."""

import copy
import threading

import pytest
import simulator
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from waiting import wait_until

import hpc_dl.torch as hvd

pytestmark = [pytest.mark.system, pytest.mark.ranks(2, device="sim")]
planted = pytest.mark.parametrize("planted", [True, False])


@pytest.fixture(scope="module", autouse=True)
def _process_group(device, tmp_path_factory):
    hvd.init()
    if hvd.size() != 2:
        pytest.skip("needs two ranks")
    path = hvd.broadcast_object(str(tmp_path_factory.mktemp("store") / "store"))
    store = dist.FileStore(path, 2)
    dist.init_process_group("cpu:gloo,sim:simccl", store=store, rank=hvd.rank(), world_size=2)
    yield
    dist.destroy_process_group()


@pytest.fixture
def groups(device):
    """Two communicators that are already connected."""
    made = [dist.new_group(backend="simccl") for _ in range(2)]
    for group in made:
        dist.all_reduce(torch.ones(1, device=device), group=group)
    yield made
    for group in made:
        dist.destroy_process_group(group)


def assert_reported(planted: bool, text: str) -> None:
    faults = simulator.take_faults()
    assert bool(faults) == planted, faults
    assert all(text in fault for fault in faults), faults


def test_collectives(device, counted) -> None:
    rank = hvd.rank()
    x = torch.arange(4.0, device=device) + 10 * rank
    average, from_last, whole = x.clone(), x.clone(), x.new_empty(8)
    part, swapped = x.new_empty(2), x.new_empty(4)
    with counted() as counts:
        dist.all_reduce(average, dist.ReduceOp.AVG)
        dist.broadcast(from_last, 1, async_op=True).wait()
        dist.all_gather_single(whole, x)
        dist.reduce_scatter_single(part, x)
        dist.all_to_all_single(swapped, x)
    assert counts.syncs == 0
    assert counts.collectives.total() == 5
    assert average.tolist() == [5, 6, 7, 8]
    assert from_last.tolist() == [10, 11, 12, 13]
    assert whole.tolist() == [0, 1, 2, 3, 10, 11, 12, 13]
    assert part.tolist() == [[10, 12], [14, 16]][rank]
    assert swapped.tolist() == [[0, 1, 10, 11], [2, 3, 12, 13]][rank]


def test_ddp_never_synchronizes(device, counted) -> None:
    earlier = simulator.contexts()  # Other tests may have used a tensor of another rank's device.
    model = DistributedDataParallel(nn.Linear(3, 3).to(device))
    x = torch.full((2, 3), hvd.rank() + 1.0, device=device)
    for _ in range(3):  # The second step rebuilds the buckets.
        model.zero_grad()
        with counted() as counts:
            model(x).sum().backward()
    assert (counts.syncs, counts.collectives) == (0, {"allreduce": 1}), counts
    assert model.module.weight.grad.unique().tolist() == [3]
    assert set(simulator.contexts()) == {device.index, *earlier}


def test_the_autograd_thread_counts_as_the_caller_of_backward(device, groups) -> None:
    """DDP and SyncBatchNorm use two communicators from both threads."""
    torch.manual_seed(0)
    alone = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1), nn.Tanh())
    model = nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(alone), groups[0]).to(device)
    parallel = DistributedDataParallel(model, process_group=groups[1])
    for x in torch.randn(2, 6, 3):
        alone(x).mean().backward()
        parallel(x.chunk(2)[hvd.rank()].to(device)).mean().backward()
    torch.testing.assert_close(model[0].weight.grad.cpu(), alone[0].weight.grad)
    torch.testing.assert_close(model[1].running_var.cpu(), alone[1].running_var)


@planted
def test_a_result_needs_wait(device, planted) -> None:
    x = torch.ones(3, device=device)
    work = dist.all_reduce(x, async_op=True)
    if not planted:
        work.wait()
    x + 1
    work.wait()
    assert_reported(planted, "is not ordered after WRITE")


@planted
def test_threads_with_different_communicators_must_be_ordered(device, groups, planted) -> None:
    x, y, done = torch.ones(1, device=device), torch.ones(1, device=device), threading.Lock()
    done.acquire()
    thread = threading.Thread(target=lambda: (dist.all_reduce(x, group=groups[0]), done.release()))
    thread.start()
    if not planted:
        thread.join()
    done.acquire()  # A lock does not count as an order.
    dist.all_reduce(y, group=groups[1])
    thread.join()
    assert_reported(planted, "unordered threads")


@planted
def test_ranks_must_use_communicators_in_the_same_order(
    device, groups, planted, monkeypatch
) -> None:
    monkeypatch.setattr("simulator.transport.DEADLOCK_SECONDS", 0)
    x = torch.ones(1, device=device)
    if planted:
        with pytest.raises(dist.DistBackendError, match="deadlock"):
            dist.all_reduce(x, group=groups[hvd.rank()])
    else:
        for group in groups:
            dist.all_reduce(x, group=group)
    assert_reported(planted, "different orders")


@pytest.mark.parametrize("order", ["both send first", "in turn", "one batch", "two batches"])
def test_send_and_recv_share_a_stream(device, groups, order) -> None:
    peer = 1 - hvd.rank()
    x, y = torch.full((3,), hvd.rank(), device=device), torch.full((3,), -1, device=device)
    calls = [dist.P2POp(dist.isend, x, peer, groups[0]), dist.P2POp(dist.irecv, y, peer, groups[0])]
    if order == "in turn" and hvd.rank():
        calls.reverse()
    if "batch" in order:
        batches = [calls] if order == "one batch" else [[call] for call in calls]
        works = [work for batch in batches for work in dist.batch_isend_irecv(batch)]
    else:
        works = [call.op(call.tensor, peer, call.group) for call in calls]
    for work in works:
        work.wait()
    assert y.tolist() == [peer] * 3
    assert_reported(order in ("both send first", "two batches"), "different orders")


def test_ranks_must_issue_the_same_collective(device, groups) -> None:
    with pytest.raises(dist.DistBackendError, match="expects allreduce"):
        dist.all_reduce(torch.ones(1 + hvd.rank(), device=device), group=groups[0])
    assert_reported(True, "mismatched calls")


def test_abort_ends_a_collective_and_leaves_garbage(device, groups) -> None:
    x = torch.ones(3, device=device)
    issued = groups[0]._get_backend(device)._get_sequence_number_for_group
    before = issued()

    def abort() -> None:
        wait_until(lambda: issued() > before, 60)
        groups[0].abort()

    if hvd.rank() == 0:
        aborting = threading.Thread(target=abort)
        aborting.start()
        dist.all_reduce(x, group=groups[0])
        aborting.join()
        assert x.isnan().all()
        with pytest.raises(dist.DistBackendError, match="aborted"):
            dist.all_reduce(x, group=groups[0])
    groups[0].abort()
    dist.all_reduce(torch.ones(1))  # on the host
    dist.all_reduce(x.fill_(1), group=groups[1])
    assert x.tolist() == [2] * 3


def test_events_measure_a_slow_link(device) -> None:
    from simulator.simccl import slow_link

    start, end = (torch.Event(device, enable_timing=True) for _ in range(2))
    start.record()
    with slow_link(bytes_per_second=1):
        dist.all_reduce(torch.ones(250, device=device), async_op=True).wait()
    end.record()
    end.synchronize()
    assert start.elapsed_time(end) >= 1000 * 1000
