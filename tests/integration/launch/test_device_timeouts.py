"""The time limits of an accelerator's backend, and the waits that they must not end."""

import re

import pytest
import simulator
from launches import TIMEOUT, Launch

pytestmark = [pytest.mark.system, pytest.mark.needs("mpirun"), pytest.mark.accelerator]

#: Each argument names a way to train. Rank 0 pauses between two of its steps, for longer than the
#: timeout of the device's collectives.
VALIDATION = """
from datetime import timedelta
import torch
import torch.distributed as dist
from torch import nn
import hpc_dl.torch as hvd
from hpc_dl.comm.torch import communicator
from hpc_dl.sync import reducer

SHORT, LONG = timedelta(seconds=2), timedelta(minutes=10)
PAUSE = 4  # torch's watchdog looks once per second.
reducer.OVERLAP_BYTES = 1
backends, make_backend = [], communicator.make_backend

def record_backend(name, store, rank, size, timeout, *arguments):
    assert timeout is None, f"{timeout} instead of torch's default"
    backends.append(make_backend(name, store, rank, size, timeout, *arguments))
    return backends[-1]

def set_timeouts(timeout):
    torch.accelerator.synchronize()
    hvd.barrier()
    for group in (*backends, *dist.distributed_c10d._world.pg_map):
        group.set_timeout(timeout)

communicator.make_backend = record_backend
hvd.init()
device = hvd.device()
x = torch.ones(4, 4, device=device)

def layers(*more):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), *more, nn.Linear(4, 4))

def data_parallel(norm=nn.BatchNorm1d, in_backward=lambda: None, **options):
    model = layers(norm(4)).to(device)
    hvd.broadcast_parameters(model.state_dict())
    sgd = torch.optim.SGD(model.parameters(), 0.01)
    optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), **options)
    def step():
        optimizer.zero_grad()
        hidden = model[0](x)
        hidden.register_hook(lambda _: in_backward() and None)
        model[1:](hidden).sum().backward()
        optimizer.step()
    return step

def ddp_hook():
    dist.is_initialized() or hvd.init(process_group=True)
    model = nn.parallel.DistributedDataParallel(layers().to(device))
    model.register_comm_hook(*hvd.comm_hook(compression="int8"))
    return lambda: model(x).sum().backward()

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList([layers(), layers()])

    def forward(self, x):
        for block in self.blocks:
            x = block(x)
        return {"loss": x.square().mean()}

def parallelized(use, **layout):
    plan = {"blocks.*.0": "colwise", "blocks.*.1": "rowwise"}
    model = hvd.parallelize(Net(), hvd.mesh(**layout), tp_plan=plan)
    return lambda: use(model)

def pipelined(frozen=False):
    model = layers().to(device)
    model[0].requires_grad_(not frozen)
    stage = hvd.pipeline(model, microbatches=2, example_inputs=x, mesh=hvd.mesh(pipeline=2))
    optimizers = []
    if trained := [p for p in stage.parameters() if p.requires_grad]:
        sgd = torch.optim.SGD(trained, 0.01)
        optimizers.append(hvd.DistributedOptimizer(sgd, process_set=stage.mesh.data))
    def step():
        stage.step(x, x, nn.functional.mse_loss)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    return step

def validate():
    if RANK == 0 and is_due:
        time.sleep(PAUSE)

CASES = {
    "buckets": lambda: data_parallel(groups=3),
    "zero": lambda: data_parallel(shard="gradients"),
    "sync_batch_norm": lambda: data_parallel(hvd.SyncBatchNorm),
    "local_sgd": lambda: data_parallel(strategy="local_sgd:every=1"),
    "fsdp": lambda: parallelized(lambda model: model.step({"x": x}), shard=2),
    "fsdp_call": lambda: parallelized(lambda model: model(x=x)["loss"].backward(), shard=2),
    "tensor": lambda: parallelized(lambda model: model.evaluate({"x": x}), tensor=2),
    "tensor_call": lambda: parallelized(lambda model: model.eval()(x=x), tensor=2),
    "ddp_hook": ddp_hook,
    "pipeline": pipelined,
    "frozen_stage": lambda: pipelined(frozen=True),
    "barrier_in_step": lambda: data_parallel(in_backward=lambda: (validate(), hvd.barrier())),
    "in_step": lambda: data_parallel(in_backward=validate),
}
for case in sys.argv[1:]:
    step, is_due = CASES[case](), False
    for _ in range(4):  # Steady steps skip most agreements.
        step()
    set_timeouts(SHORT)
    is_due = True
    if not case.endswith("in_step"):
        validate()
    step()
    set_timeouts(LONG)
    print("passed", case, flush=True)
"""

#: The last rank dies when the others are about to connect their GPUs.
LOST_WHILE_CONNECTING = """
import signal, threading
from datetime import timedelta
if RANK > 2: raise ValueError("not needed")
import torch
import hpc_dl.torch as hvd
from hpc_dl.comm.torch import fault_tolerant

fault_tolerant.START_TIMEOUT = timedelta(seconds=15)
make_group, helpers = fault_tolerant.make_process_group, []

def make_or_die(*arguments, **options):
    helpers.append(threading.current_thread())
    if RANK == 2:
        os.kill(os.getpid(), signal.SIGKILL)
    return make_group(*arguments, **options)

fault_tolerant.make_process_group = make_or_die
hvd.init()
weight = torch.nn.Parameter(torch.zeros(4, device=hvd.device()))
optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], 1.0), [("weight", weight)])

def step():
    optimizer.zero_grad()
    weight.sum().backward()
    optimizer.step()

step()
assert hvd.size() == 2 and len(helpers) == 2
helpers[0].join(40)
assert not helpers[0].is_alive(), "the first group is still connecting"
step()
assert weight.tolist() == [-2] * 4
print("passed", flush=True)
"""


@pytest.fixture(autouse=True)
def _on_device(on_accelerator: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in on_accelerator.items():
        monkeypatch.setenv(name, value)


def passed(output: str) -> list[str]:
    """Return the cases that rank 0 has completed."""
    return re.findall(r"\[0\] passed (\w+)", output)


@pytest.mark.promise("Ranks wait for a validation without a limit")
def test_ranks_wait_on_the_host_while_one_validates(launch: Launch, on_accelerator) -> None:
    done = launch(VALIDATION, "buckets")
    assert (done.code, passed(done.out)) == (0, ["buckets"]), done.err


@pytest.mark.slow
def test_only_a_pause_within_a_step_times_out(
    launch: Launch, on_accelerator: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC", "100")
    cases = ["zero", "sync_batch_norm", "local_sgd", "fsdp", "fsdp_call", "tensor", "tensor_call"]
    cases += ["ddp_hook", "pipeline", "barrier_in_step"]
    done = launch(VALIDATION, *cases, "in_step", options=("--max-restarts", 0))
    assert passed(done.out) == cases, done.err
    assert done.code != 0
    if on_accelerator[simulator.DEVICE] != "sim":
        assert re.search("a collective timed out in NCCL.*--hang-timeout", done.err)


@pytest.mark.slow
def test_the_other_replicas_of_a_mesh_wait_on_the_host(launch: Launch, on_accelerator) -> None:
    cases = ["pipeline", "frozen_stage", "tensor", "fsdp_call"]
    done = launch(VALIDATION, *cases, ranks=4, options=("--max-restarts", 0))
    assert (done.code, passed(done.out)) == (0, cases), done.err


@pytest.mark.slow
def test_a_rank_that_is_lost_while_nccl_connects_leaves_no_thread(
    launch: Launch, on_accelerator: dict[str, str]
) -> None:
    """The hang timeout lifts the limit of collectives, but must not lift that of connecting."""
    if on_accelerator[simulator.DEVICE] == "sim":
        pytest.skip("the simulator can be aborted while it connects")
    options = "--elastic", "1:3", "--hang-timeout", TIMEOUT, "--max-restarts", 0
    done = launch(LOST_WHILE_CONNECTING, ranks=3, options=options)
    assert (done.code, done.out.count("passed")) == (0, 2), done.err
