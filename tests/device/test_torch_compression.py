"""Gradient compression on an accelerator: counts per step, and results against the CPU's."""

import copy
import gc
import itertools
import logging
import threading
import time
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from same_training import gradient
from torch.nn.parallel import DistributedDataParallel
from torch_training import equal_on_all_ranks, furthest

import hpc_dl.torch as hvd
from hpc_dl.comm.base import warn_once
from hpc_dl.comm.torch.devices import DeviceCollectives
from hpc_dl.compress import Auto, Limits, Unit, make, policy_of, unchecked
from hpc_dl.compress.chunked_topk import ChunkedTopK
from hpc_dl.compress.device import _warn_once
from hpc_dl.compress.registry import BUILT_IN
from hpc_dl.sync import step_end as step_meter
from hpc_dl.sync.auto import choose, measure
from hpc_dl.sync.auto.cost import network_of_link
from hpc_dl.sync.auto.links import measure_links
from hpc_dl.sync.exchange import make_exchange
from hpc_dl.sync.step_monitor import StepMonitor, time_links
from hpc_dl.torch.ddp import reducer as ddp
from hpc_dl.world import current

pytestmark = [
    pytest.mark.system,
    pytest.mark.ranks(2, device="sim"),
    pytest.mark.ranks(2, device=("mock", "gpu"), suite="slow"),
]

SHAPES = ((180, 96), (180,), (90, 200), (130, 130))
MAIN = ("int8:error_feedback=fp32", "powersgd:rank=2", "topk:ratio=0.05")
OTHERS = ("int4", "fp8", "onebit", "signsgd", "dgc:ratio=0.05", "bf16:error_feedback=int8")
#: The replica guard reads the parameters after steps 1, 2 and 10, and DDP rebuilds its buckets.
WARMUP, STEPS = 3, 5


@pytest.fixture(scope="module", autouse=True)
def _process_group(tmp_path_factory, device):
    hvd.init()
    path = hvd.broadcast_object(str(tmp_path_factory.mktemp("ddp") / "store"))
    backend = dist.get_default_backend_for_device(device)
    store = dist.FileStore(path, hvd.size())
    dist.init_process_group(backend, store=store, rank=hvd.rank(), world_size=hvd.size())
    gc.freeze()  # A hook searches the objects that the process has created since.
    yield
    gc.unfreeze()
    dist.destroy_process_group()


@pytest.fixture(autouse=True)
def _world():
    hvd.init()


class Given(torch.nn.Module):
    """A model whose gradients are its inputs, so they are the same on every device."""

    def __init__(self, shapes=SHAPES):
        super().__init__()
        self.weights = torch.nn.ParameterList(torch.ones(shape) for shape in shapes)

    def forward(self, gradients):
        return sum((p * g).sum() for p, g in zip(self.weights, gradients, strict=True))


class Training:
    """SGD through ``DistributedOptimizer`` or ``comm_hook``, with all inputs on the device."""

    def __init__(self, compression, device, hook=False, make=None, shapes=SHAPES, **options):
        self.net = self.model = Given(shapes).to(device)
        self.optimizer = (make or torch.optim.SGD)(self.net.parameters(), lr=0.1)
        self.inputs = [
            [
                torch.from_numpy(gradient(shape, step, hvd.rank(), i)).to(device)
                for i, shape in enumerate(shapes)
            ]
            for step in range(STEPS)
        ]
        if "ChunkedTopK" in repr(compression):  # Among equal values, topk() chooses by the device.
            generator = torch.Generator().manual_seed(hvd.rank())
            for x in itertools.chain.from_iterable(self.inputs):
                x += torch.rand(x.shape, generator=generator).to(device)
        if hook:
            self.model = DistributedDataParallel(self.net, **{"bucket_cap_mb": 0.1} | options)
            self.state, function = hvd.comm_hook(compression)
            self.model.register_comm_hook(self.state, function)
        else:
            options |= {} if compression is None else {"compression": compression}
            named = self.net.named_parameters()
            self.optimizer = self.state = hvd.DistributedOptimizer(self.optimizer, named, **options)

    def take(self, steps):
        for step in steps:
            self.optimizer.zero_grad()
            self.model(self.inputs[step % STEPS]).backward()
            self.optimizer.step()
        return self


@pytest.fixture
def host_collectives(monkeypatch):
    """Record the collectives on the host, through which the ranks agree and exchange sizes."""
    calls, kind = [], type(current().comm)
    monkeypatch.setattr(StepMonitor, "end_step", lambda self: None)  # It runs every few seconds.

    def recording(name, original):
        return lambda self, *args: (calls.append(name), original(self, *args))[1]

    for name in ("_allgather_into_array", "_allgather", "_alltoall", "_allreduce"):
        monkeypatch.setattr(kind, name, recording(name, getattr(kind, name)))
    return calls


@pytest.mark.parametrize(
    ("spec", "hook"),
    [
        *((spec, False) for spec in MAIN + OTHERS),
        *((spec, True) for spec in MAIN),
        *((spec, hook) for spec in (ChunkedTopK(), "eden:warmup=0") for hook in (False, True)),
    ],
)
def test_a_step_neither_waits_nor_uses_the_host(spec, hook, device, counted, host_collectives):
    training = Training(unchecked(spec), device, hook).take(range(WARMUP))
    if hook and device.type == "cuda":  # DDP waits for its own timers in its first ten steps.
        training.take(range(10))
    host_collectives.clear()
    with counted() as c:
        training.take(range(WARMUP, STEPS))
    assert (c.syncs, c.to_host) == (0, 0), c
    # Stochastic codecs upload two numbers for each rank's random stream.
    assert c.to_device <= (16 * hvd.size() * (STEPS - WARMUP) if spec == "signsgd" else 0), c
    assert len(host_collectives) <= STEPS - WARMUP
    assert equal_on_all_ranks(training.net)
    # DDP has other buckets, and test_ddp_torch.py checks their results. eden rounds differently.
    if not hook and spec != "eden:warmup=0":
        on_cpu = Training(unchecked(spec), "cpu").take(range(STEPS))
        assert furthest(training.net, on_cpu.net) <= (1e-4 if "powersgd" in str(spec) else 1e-6)


@pytest.mark.parametrize("measured", [False, True])
@pytest.mark.usefixtures("no_blas_workspace")
def test_the_temporaries_of_eden_stay_under_four_buckets(measured, device):
    if device.type != "cuda":
        pytest.skip("needs the statistics of CUDA's allocator")
    unit = Unit.single("weight", (250, 999))
    exchange = make_exchange(current().comm, unit, make("eden:warmup=0"), device=device)
    bucket = torch.randn(unit.size, device=device)
    exchange.run(bucket, 0)
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    exchange.run(bucket, 1, measured)
    buckets = (torch.cuda.max_memory_allocated() - before) / bucket.nbytes
    print(f"peak of {buckets:.2f} buckets")
    assert buckets < 4


def test_two_phases_of_a_torch_codec_stay_on_the_device(device, counted, monkeypatch):
    monkeypatch.setattr("hpc_dl.sync.exchange.tensor_layout.prefers_two_phases", lambda *_: True)

    def first_largest(x, count, sorted):
        indices = x.sort(descending=True, stable=True).indices[:, :count]
        return SimpleNamespace(indices=indices)

    # The second phase selects among sums of a few levels, and topk() breaks ties by the device.
    monkeypatch.setattr(torch.Tensor, "topk", first_largest)
    spec = unchecked(ChunkedTopK())
    training = Training(spec, device).take(range(WARMUP))
    with counted() as c:
        training.take(range(WARMUP, STEPS))
    assert (c.syncs, c.to_host, c.to_device) == (0, 0, 0), c
    assert {"alltoall", "send"} & set(c.collectives)  # NCCL runs an all-to-all as sends.
    assert equal_on_all_ranks(training.net)
    assert furthest(training.net, Training(spec, "cpu").take(range(STEPS)).net) <= 1e-6


@pytest.mark.parametrize(("spec", "syncs"), [("threshold:value=2", 1), ("topk:ratio=0.6", 0)])
def test_only_a_data_dependent_size_is_read(spec, syncs, device, counted):
    training = Training(spec, device).take(range(WARMUP))
    with counted() as c:
        training.take([WARMUP])
    assert c.syncs <= syncs, c
    assert c.to_host <= 4 * syncs, c
    assert equal_on_all_ranks(training.net)


@pytest.mark.parametrize(("measured", "buckets"), [(False, 2.2), (True, 3.2)])
@pytest.mark.usefixtures("no_blas_workspace")
def test_top_k_needs_its_residual_and_one_working_copy(measured, buckets, device):
    bucket = torch.randn(1 << 18).to(device)
    torch.dot(bucket, bucket)  # Older versions of torch allocate a workspace once.
    gc.collect()
    before = torch.accelerator.memory_allocated()
    torch.accelerator.reset_peak_memory_stats()
    unit = Unit.single("w", tuple(bucket.shape))
    make_exchange(current().comm, unit, make("topk:ratio=0.01"), 0, bucket.device).run(
        bucket, 0, measured
    )
    assert torch.accelerator.max_memory_allocated() - before <= buckets * bucket.nbytes


def test_powersgd_takes_four_operators_for_each_further_matrix(device, counted):
    def kernels(spec, matrices):
        training = Training(spec, device, shapes=[(128, 128)] * matrices).take(range(WARMUP))
        with counted() as c:
            training.take([WARMUP])
        return c.kernels

    few, many = (kernels("powersgd:rank=8", n) - kernels("none", n) for n in (2, 6))
    # cuBLAS may split a product with a narrow result, and then adds the parts in a second kernel.
    assert many - few <= 4 * (6 if device.type == "cuda" else 4)


@pytest.mark.parametrize("spec", [*MAIN, ChunkedTopK()])
def test_an_overflow_on_one_rank_reaches_all_scalers_and_leaves_no_trace(spec, device):
    training = Training(spec, device).take(range(2))
    weights, before = copy.deepcopy(training.net), training.optimizer.compression_state()
    if hvd.rank() == 0:
        training.inputs[2][0][5, 5].fill_(torch.inf)
    scaler = torch.amp.GradScaler(device.type, init_scale=4.0)
    training.optimizer.zero_grad()
    scaler.scale(training.model(training.inputs[2])).backward()
    scaler.step(training.optimizer)
    scaler.update()
    assert scaler.get_scale() == 2.0
    assert furthest(training.net, weights) == 0
    for name, state in training.optimizer.compression_state().items():
        halved = {key: before[name][key] / 2 for key in state.keys() & {"residual", "server"}}
        np.testing.assert_equal(state, before[name] | halved | {"step": state["step"]})


def test_residuals_follow_the_loss_scale_without_a_synchronization(device, counted):
    training, scaler = Training("int4", device), torch.amp.GradScaler(device.type)
    scaler.scale(training.model(training.inputs[0])).backward()
    scaler.step(training.optimizer)
    with counted() as c:
        scaler.update()
    assert c.syncs == 0, c


def test_the_guard_reads_its_statistics_a_step_later(device, counted):
    policy = policy_of("onebit")._replace(limits=Limits(every=WARMUP + 1, min_cosine=0.99))
    training = Training(policy, device).take(range(WARMUP))
    with counted() as measured:
        training.take([WARMUP])
    with counted() as suspended:
        training.take([WARMUP + 1])
    assert measured.syncs == 0, measured
    assert suspended.syncs <= 1, suspended
    assert "alltoall" not in suspended.collectives
    assert furthest(training.net, Training(policy, "cpu").take(range(STEPS)).net) <= 1e-3


@pytest.mark.parametrize("kind", [hvd.OneBitAdam, hvd.OneBitLamb])
def test_one_bit_optimizers_do_not_wait_and_resume_exactly(kind, device, counted):
    def make(parameters, lr):
        return kind(parameters, lr=lr / 10, freeze_step=2, weight_decay=0.1)

    training = Training(None, device, make=make).take(range(WARMUP))
    with counted() as c:
        training.take(range(WARMUP, STEPS))
    assert (c.syncs, c.to_host, c.to_device) == (0, 0, 0), c
    on_cpu = Training(None, "cpu", make=make).take(range(STEPS))
    assert furthest(training.net, on_cpu.net) <= 1e-4
    saved, like = (each.optimizer.state_dict()["state"][0] for each in (training, on_cpu))
    assert {k: type(v) for k, v in saved.items()} == {k: type(v) for k, v in like.items()}

    resumed = Training(None, device, make=make)
    resumed.net.load_state_dict(training.net.state_dict())
    resumed.optimizer.load_state_dict(copy.deepcopy(training.optimizer.state_dict()))
    resumed.optimizer.load_compression_state(training.optimizer.compression_state())
    assert furthest(resumed.take([STEPS]).net, training.take([STEPS]).net) == 0


def test_payloads_that_a_communicator_takes_on_the_host_are_announced(device, caplog, monkeypatch):
    warn_once.cache_clear()
    monkeypatch.setattr(current().comm, "has_device_streams", False)
    with caplog.at_level(logging.WARNING, "hpc_dl"):
        for spec in MAIN:
            on_device, on_cpu = (Training(spec, d).take(range(2)).net for d in (device, "cpu"))
            assert furthest(on_device, on_cpu) <= 1e-4
    lines = [line for line in caplog.messages if "compressed gradients are copied" in line]
    assert len(lines) == (hvd.rank() == 0)


def test_a_compressor_without_kernels_says_once_that_it_uses_the_host(device, caplog):
    _warn_once.cache_clear()
    with caplog.at_level(logging.WARNING, "hpc_dl"):
        for hook in (True, False):
            assert equal_on_all_ranks(Training("randomk", device, hook).take(range(2)).net)
    lines = [line for line in caplog.messages if "'randomk' has no kernels" in line]
    assert len(lines) == (hvd.rank() == 0)


class ReducesInBackward(torch.nn.Identity):
    """Uses DDP's process group as torch's SyncBatchNorm does, whose kernels the simulator lacks."""

    def forward(self, x):
        x.register_hook(lambda grad: dist.all_reduce(grad.sum(0)))
        return x


def test_the_hook_issues_collectives_from_the_thread_of_backward(device, monkeypatch):
    """NCCL may hang if two threads use two communicators, here SyncBatchNorm's and the hook's."""
    issuing, backward, allreduce = set(), set(), DeviceCollectives.allreduce

    def recording(self, *args):
        issuing.add(threading.get_ident())
        return allreduce(self, *args)

    monkeypatch.setattr(DeviceCollectives, "allreduce", recording)
    torch.manual_seed(0)
    norm = ReducesInBackward if device.type == "sim" else torch.nn.SyncBatchNorm
    layers = [torch.nn.Linear(128, 128), norm(128), torch.nn.Tanh()]
    net = torch.nn.Sequential(*layers, *copy.deepcopy(layers)).to(device)
    net[0].weight.register_hook(lambda _: backward.add(threading.get_ident()))
    model = DistributedDataParallel(net, device_ids=[device], bucket_cap_mb=0.05)
    model.register_comm_hook(*hvd.comm_hook("powersgd"))
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    torch.manual_seed(hvd.rank())
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.randn(4, 128).to(device)).square().mean().backward()
        optimizer.step()
    assert issuing == backward
    assert equal_on_all_ranks(net)


# --- measurements ---------------------------------------------------------------------


@pytest.fixture
def link(device, monkeypatch):
    """Give the device a clock that only its collectives advance, by their bytes.

    As with NCCL, the host's clock shows that time only when the host has waited for an event.
    """
    link = SimpleNamespace(bandwidth=1e6, on_device=0.0, on_host=0.0)
    module = torch.get_device_module(device)
    make_event = module.Event

    class TimedEvent:
        def __init__(self):
            self._event = make_event()

        def record(self, stream):
            self._event.record(stream)
            self.time = link.on_device

        def query(self):
            return True

        def synchronize(self):
            self._event.synchronize()
            link.on_host = max(link.on_host, self.time)

        def elapsed_time(self, end):
            return 1e3 * (end.time - self.time)

    def slowed(original, passes):
        def call(self, x, *args):
            link.on_device += passes * (1 - 1 / hvd.size()) * x.nbytes / link.bandwidth
            return original(self, x, *args)

        return call

    def event(enable_timing=False):
        return TimedEvent() if enable_timing else make_event()

    monkeypatch.setattr(module, "Event", event)
    passes_of = {"allreduce": 2, "start_sum": 2, "allgather_into": 1, "alltoall_into": 1}
    for name, passes in passes_of.items():
        monkeypatch.setattr(
            DeviceCollectives, name, slowed(getattr(DeviceCollectives, name), passes)
        )
    clock = SimpleNamespace(perf_counter=lambda: link.on_host, process_time=time.process_time)
    for timing in (choose, ddp, measure, step_meter):
        monkeypatch.setattr(timing, "time", clock)
    monkeypatch.setattr(step_meter, "end_step", lambda *_: None)
    monkeypatch.setattr(choose, "RUNS", 1)
    return link


@pytest.mark.parametrize("hook", [False, True])
def test_auto_compresses_on_a_slow_link(hook, device, link, host_collectives):
    auto = Auto(("none", "fp16", "int8"), steps=3)
    training = Training(auto, device, hook, **{"bucket_cap_mb": 25} if hook else {})
    before = training.take(range(3)).state.traffic()
    assert before.wait_seconds == pytest.approx(before.bytes_dense / link.bandwidth, rel=0.02)
    before = training.take(range(3, 11)).state.traffic()
    after = training.take([11]).state.traffic()
    assert 0 < after.bytes_sent - before.bytes_sent < (after.bytes_dense - before.bytes_dense) / 3
    assert "_alltoall" not in host_collectives


@pytest.mark.parametrize(
    ("chosen", "ratio", "hook"),
    [
        *(("none", 1, False), ("bf16", 2, False), ("fp8", 4, False)),
        ("fp8", 4, True),
        pytest.param("none", 1, True, marks=pytest.mark.slow),
        pytest.param("bf16", 2, True, marks=pytest.mark.slow),
    ],
)
def test_auto_with_adam_times_all_candidates_and_trains_on_with_each(
    chosen, ratio, hook, device, link, monkeypatch
):
    offered = []

    def best(predictions, gain):
        offered.append(tuple(p.name for p in predictions))
        return predictions[offered[-1].index(chosen)]

    monkeypatch.setattr(choose, "best", best)
    monkeypatch.setattr(choose.Chooser, "_untimed_cast", lambda self, step: None)
    monkeypatch.setattr(measure, "REPEATS", 1)
    training = Training(Auto(steps=1), device, hook, torch.optim.AdamW, shapes=[(128, 128)])
    steps = 4 + make(chosen).warmup
    before = training.take(range(steps)).state.traffic()
    assert offered == [Auto().candidates] * (1 if chosen == "none" else 2)
    after = training.take([steps]).state.traffic()
    sent = after.bytes_sent - before.bytes_sent
    assert (after.bytes_dense - before.bytes_dense) / sent == pytest.approx(ratio, rel=0.2)
    assert equal_on_all_ranks(training.net)
    assert training.net.weights[0].isfinite().all()


def test_auto_does_not_wait_for_the_device_during_a_warmup(device, counted, monkeypatch):
    monkeypatch.setattr(StepMonitor, "end_step", lambda self: None)
    monkeypatch.setattr(choose, "measure_network", lambda *_: network_of_link(hvd.size(), 1e6, 0))
    monkeypatch.setattr(choose, "RUNS", 1)
    training = Training(Auto(("eden",), steps=1), device, make=torch.optim.AdamW).take(
        range(WARMUP)
    )
    with counted() as c:
        training.take(range(WARMUP, STEPS))
    assert c.syncs == 0, c


@pytest.mark.parametrize("resident", [False, True])
def test_auto_can_time_every_compressor_on_a_device(resident, device):
    for name in BUILT_IN.keys() - {"none"}:
        cost = measure.measure_work(make(name), 4, 4096, device, runs=1, resident=resident)
        assert sum(call.nbytes for call in cost.calls) > 0, name


def test_links_are_probed_on_the_path_of_the_gradients(device, link):
    group = hvd.global_process_set.group()
    links = measure_links(group.comm, device)
    if hvd.cross_size() == 1:
        assert links.node_bandwidth == pytest.approx(link.bandwidth)
    seconds = time_links(group, list(range(hvd.size())), 4096, device)
    assert seconds == pytest.approx((1 - 1 / hvd.size()) * 4096 / link.bandwidth)


@pytest.mark.slow
@pytest.mark.ranks(4, device="sim")
@pytest.mark.parametrize("hook", [False, True])
@pytest.mark.parametrize("spec", ["int8:error_feedback=fp32", "topk:ratio=0.05"])
def test_hierarchical_compression_stays_on_the_device(spec, hook, device, counted, monkeypatch):
    if hvd.size() < 4 or hvd.size() % 2:
        pytest.skip("needs at least two nodes of two ranks")
    monkeypatch.setattr(StepMonitor, "end_step", lambda self: None)
    monkeypatch.setenv("HPC_DL_HIERARCHICAL_COMPRESSION", "1")
    node, local = divmod(hvd.rank(), 2)
    topology = {"cross_rank": node, "local_rank": local, "local_size": 2, "_by_node": None}
    comm = ddp.connect(dist.group.WORLD) if hook else current().comm
    for name, value in (topology | {"cross_size": hvd.size() // 2}).items():
        monkeypatch.setattr(comm, name, value)
    trained = Training(spec, device, hook, bucket_cap_mb=25) if hook else Training(spec, device)
    trained.take(range(WARMUP))
    with counted() as c:
        trained.take(range(WARMUP, STEPS))
    assert c.syncs == 0, c
    assert comm._by_node is not None
    if not hook:  # DDP lays out its bucket differently.
        on_cpu = Training(spec, "cpu").take(range(STEPS))
        for p, q in zip(trained.net.parameters(), on_cpu.net.parameters(), strict=True):
            torch.testing.assert_close(p.cpu(), q)
    assert equal_on_all_ranks(trained.net)
