"""The simulated accelerator: what it computes and counts, and that it reports planted races.

The tests without the mark ``simulated`` also run on real GPUs, where they check the simulator's
model of CUDA.
"""

import queue
import threading

import mock_gpus
import pytest
import simulator
import torch
from torch import nn

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

simulated = pytest.mark.skipif(not simulator.is_installed(), reason="tests the simulator itself")


def assert_reported(planted: bool, text: str) -> None:
    faults = simulator.take_faults()
    assert [text in fault for fault in faults] == [True] * planted, faults


# --- races ---------------------------------------------------------------------------------------

planted = pytest.mark.parametrize("planted", [True, False])


@pytest.mark.promise("a simulated accelerator that detects stream races")
@simulated
@planted
def test_a_stream_must_wait_for_its_input(device, planted) -> None:
    side, x = torch.Stream(device), torch.ones(9, device=device)
    if not planted:
        side.wait_stream(torch.accelerator.current_stream())
    with side:
        x * 2
    torch.accelerator.synchronize()
    assert_reported(planted, "is not ordered after WRITE")


@simulated
@planted
def test_memory_that_another_stream_uses_needs_record_stream(device, planted) -> None:
    side, x = torch.Stream(device), torch.ones(9, device=device)
    side.wait_stream(torch.accelerator.current_stream())
    with side:
        x * 2
    if not planted:
        x.record_stream(side)
    del x
    torch.zeros(9, device=device)
    torch.accelerator.synchronize()
    assert_reported(planted, "REUSE")


@simulated
@planted
def test_the_host_must_not_change_pinned_memory_during_a_copy(device, planted) -> None:
    pinned = torch.ones(4).pin_memory()
    pinned.to(device, non_blocking=True)
    if not planted:
        torch.accelerator.synchronize()
    pinned.zero_()
    torch.accelerator.synchronize()
    assert_reported(planted, "WROTE pinned memory")


@simulated
def test_a_copy_to_pinned_memory_arrives_when_the_host_has_waited(device) -> None:
    pinned = torch.zeros(2).pin_memory()
    pinned.copy_(torch.ones(2, device=device), non_blocking=True)
    assert pinned.tolist() == [0, 0]
    assert pinned.to(device, non_blocking=True).tolist() == [1, 1]
    assert pinned.tolist() == [1, 1]


@simulated
@pytest.mark.parametrize("signal", ["lock", "event", "queue", "join"])
def test_a_wait_counts_for_the_threads_that_follow_the_waiting_one(device, signal) -> None:
    side, x = torch.Stream(device), torch.ones(9, device=device)
    lock, event, items = threading.Lock(), threading.Event(), queue.SimpleQueue()
    lock.acquire()

    def wait() -> None:
        torch.accelerator.synchronize(device)
        lock.release(), event.set(), items.put(None)

    thread = threading.Thread(target=wait)
    thread.start()
    {"lock": lock.acquire, "event": event.wait, "queue": items.get, "join": thread.join}[signal]()
    with side:
        x * 2
    thread.join()
    torch.accelerator.synchronize()
    assert_reported(signal == "lock", "only another thread waited")


# --- counts --------------------------------------------------------------------------------------

SYNCS = {
    "item": (lambda x: x.sum().item(), True),
    "to the host": (lambda x: x.cpu(), True),
    "from pageable memory": (lambda x: torch.tensor([1.0], device=x.device), True),
    "mask": (lambda x: x[x > 0], True),
    "assignment by mask": (lambda x: x.index_put_([x > 0], x + 1), True),
    "unique": (lambda x: x.unique(), True),
    "error check": (lambda x: torch.linalg.cholesky(x.diag()), True),
    "repeats": (lambda x: x.repeat_interleave(x.long()), True),
    "known repeats": (lambda x: x.repeat_interleave(x.long(), output_size=4), False),
    "no error check": (lambda x: torch.linalg.cholesky_ex(x.diag()), False),
    "where": (lambda x: torch.where(x > 0, x, 0).topk(2), False),
    "assignment by index": (lambda x: x.index_put_([x.long()], x + 1), False),
    "non-blocking": (lambda x: x.to("cpu", non_blocking=True), False),
}


@pytest.mark.parametrize("name", SYNCS)
def test_operators_synchronize_as_in_cuda(device, counted, name) -> None:
    if mock_gpus.IS_ACTIVE and name in ("mask", "assignment by mask", "unique", "repeats"):
        pytest.skip("the mock GPUs skip the CUDA code of this operator")
    call, synchronizes = SYNCS[name]
    x = torch.ones(4, device=device)
    with counted() as counts:
        call(x)
    assert (counts.syncs > 0) == synchronizes, counts


@simulated
def test_bytes_are_counted_with_their_source_line(device, counted) -> None:
    with counted() as counts:
        torch.ones(8).pin_memory().to(device, non_blocking=True)[:2].cpu()
    assert (counts.pinned, counts.to_device, counts.to_host, counts.syncs) == (32, 32, 8, 1)
    assert "test_torch_simulator.py:" in str(counts)


def test_tensors_must_share_a_device(device) -> None:
    x = torch.ones(4, device=device)
    with pytest.raises(RuntimeError, match="same device"):
        x + torch.ones(4)
    with pytest.raises(TypeError):
        x.numpy()


# --- training ------------------------------------------------------------------------------------


def trained(device, make_optimizer) -> torch.Tensor:
    torch.manual_seed(0)
    layers = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten()
    model = nn.Sequential(*layers, nn.LayerNorm(36), nn.Linear(36, 3))
    model.to(device, memory_format=torch.channels_last)
    optimizer = make_optimizer(model.parameters())
    for _ in range(2):
        x, y = torch.randn(5, 1, 8, 8).to(device), torch.randint(3, (5,)).to(device)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    return torch.cat([p.detach().cpu().flatten() for p in model.parameters()])


@simulated
@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.AdamW])
@pytest.mark.parametrize("option", ["foreach", "fused"])
def test_training_gives_the_bits_of_the_cpu(device, kind, option) -> None:
    results = [trained(d, lambda p: kind(p, 0.01, **{option: True})) for d in (device, "cpu")]
    assert torch.equal(*results)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_autocast_follows_the_policies_of_cuda(device, dtype) -> None:
    x = torch.randn(2, 2, 80, 64, device=device, requires_grad=True)
    weight = torch.randn(2, 2, 3, 3, device=device)
    with torch.autocast(device.type, dtype):
        low = nn.functional.conv2d(x, weight)
        attention = nn.functional.scaled_dot_product_attention(x, x, x, is_causal=True)
        loss = nn.functional.cross_entropy(low[0, 0], low[0, 0].argmax(1))
        wide = [nn.functional.layer_norm(low, [62]), low.softmax(-1), low.sum(), loss]
    assert {low.dtype, attention.dtype} == {dtype}
    assert {each.dtype for each in wide} == {torch.float32}
    torch.testing.assert_close(low.float(), nn.functional.conv2d(x, weight), atol=0.1, rtol=0.02)
    (loss + attention.mean()).backward()
    assert x.grad.isfinite().all()


def test_a_fused_optimizer_skips_an_overflow_without_a_sync(device, counted) -> None:
    weight = nn.Parameter(torch.ones(3, device=device))
    optimizer = torch.optim.SGD([weight], 0.5, fused=True)
    scaler = torch.amp.GradScaler(device.type, init_scale=4)
    with counted() as counts:
        for factor in (float("inf"), 1):
            optimizer.zero_grad()
            scaler.scale(weight.sum() * factor).backward()
            scaler.step(optimizer)
            scaler.update()
    assert (counts.syncs, scaler.get_scale(), weight.tolist()) == (0, 2, [0.5] * 3)


def test_sparse_gradients(device) -> None:
    weights = []
    for place in (device, "cpu"):
        torch.manual_seed(0)
        table = nn.Embedding(9, 2, sparse=True).to(place)
        for rows in ([1, 1, 4], [4, 7]):
            table(torch.tensor(rows, device=place)).square().sum().backward()
        assert table.weight.grad.coalesce().indices().tolist() == [[1, 4, 7]]
        assert table.weight.grad.cpu().to(place).to_dense().device == table.weight.device
        torch.optim.SGD(table.parameters(), 0.1).step()
        torch.optim.SparseAdam(table.parameters()).step()
        weights.append(table.weight.detach().cpu())
    torch.testing.assert_close(*weights)


@simulated
def test_each_device_has_its_own_generator(device) -> None:
    def draw(**options) -> list[float]:
        return nn.functional.dropout(torch.rand(16, device=device, **options)).tolist()

    torch.manual_seed(3)
    host, before = torch.get_rng_state(), torch.sim.get_rng_state_all()
    first = draw()
    after = torch.sim.get_rng_state_all()
    changed = [
        i for i, pair in enumerate(zip(before, after, strict=True)) if not torch.equal(*pair)
    ]
    assert changed == [device.index]
    assert torch.equal(host, torch.get_rng_state())
    torch.sim.set_rng_state(before[device.index])
    assert draw() == first
    own = [torch.Generator(device).manual_seed(5) for _ in range(2)]
    assert torch.equal(*(torch.randperm(9, device=device, generator=each) for each in own))
    with pytest.raises(RuntimeError, match="device type for generator"):
        draw(generator=torch.Generator())
